//! The DNAT rules that lead a container's queries for its bridges' resolvers to ours. In nft's syntax, for each family,
//! resolver and protocol:
//!
//! ```text
//! table ip vxmesh-bridges {
//!     chain names {
//!         type nat hook output priority -101
//!         meta mark != 0x76786d73 ip daddr 10.89.0.1 udp dport 53 dnat to 127.0.0.11:53
//!     }
//! }
//! ```

use std::net::IpAddr;

use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::wire::frame::protocol;

use super::{DNS_NFT_CHAIN, nat_chain};
use crate::host::dns::address::RESOLVER_PORT;
use crate::host::error::Error;
use crate::host::net::nftables::Nftables;
use crate::host::net::nftables::message::*;

const BRIDGE_NFT_TABLE: &str = "vxmesh-bridges";
/// The SO_MARK of the daemon's own queries to a bridge's resolver, which the rules let pass.
pub(in crate::host::dns) const BRIDGE_QUERY_MARK: u32 = u32::from_be_bytes(*b"vxms");

/// Where the queries for a bridge's resolver go instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::host::dns) struct DnsRedirect {
    pub(in crate::host::dns) resolver: IpAddr,
    pub(in crate::host::dns) to: IpAddr,
    /// For UDP, and for TCP.
    pub(in crate::host::dns) ports: [u16; 2],
}

/// Replaces all rules in one transaction. Call this on a thread in the sandbox's namespace.
pub(in crate::host::dns) fn replace(redirects: &[DnsRedirect]) -> Result<(), Error> {
    let mut requests = Vec::new();
    for family in IpFamily::BOTH {
        let table = NftTable { family, name: BRIDGE_NFT_TABLE };
        let of_family: Vec<_> = redirects.iter().filter(|it| IpFamily::of(it.resolver) == family).collect();

        requests.push(table.deletion());
        if !of_family.is_empty() {
            requests.extend([table.creation(), nat_chain(table)]);
        }
        for redirect in of_family {
            let [udp, tcp] = redirect.ports;
            requests.extend([rule(table, redirect, protocol::UDP, udp), rule(table, redirect, protocol::TCP, tcp)]);
        }
    }
    Nftables::open()?.commit_dns_rules(&requests)
}

/// One DNAT rule, as the module's page shows it.
fn rule(table: NftTable, redirect: &DnsRedirect, protocol: u8, port: u16) -> Vec<u8> {
    let (_, destination_address) = address_fields(table.family);
    let expressions = [
        compare_meta(libc::NFT_META_MARK, libc::NFT_CMP_NEQ, &BRIDGE_QUERY_MARK.to_ne_bytes()),
        compare(destination_address, libc::NFT_CMP_EQ, &octets(redirect.resolver)),
        compare_protocol(libc::NFT_CMP_EQ, protocol),
        compare(DESTINATION_PORT, libc::NFT_CMP_EQ, &RESOLVER_PORT.to_be_bytes()),
        dnat(redirect.to, port),
    ];
    table.new_rule(DNS_NFT_CHAIN, &expressions)
}
