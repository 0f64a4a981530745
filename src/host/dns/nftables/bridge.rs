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

use libc::c_int;
use vxmesh_datapath::wire::frame::protocol;

use super::message::*;
use super::{DNS_NFT_CHAIN, Nftables, nat_chain};
use crate::host::dns::address::RESOLVER_PORT;
use crate::host::error::Error;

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
    let nftables = Nftables::open()?;
    let mut all = Vec::new();
    for family in [libc::NFPROTO_IPV4, libc::NFPROTO_IPV6] {
        // The kernel refuses to delete a missing table.
        let mut requests = [libc::NFT_MSG_NEWTABLE, libc::NFT_MSG_DELTABLE].map(own_table).to_vec();
        let of_family: Vec<_> = redirects.iter().filter(|redirect| family_of(redirect.resolver) == family).collect();
        if !of_family.is_empty() {
            requests.extend([own_table(libc::NFT_MSG_NEWTABLE), nat_chain(BRIDGE_NFT_TABLE)]);
        }
        for redirect in of_family {
            let [udp, tcp] = redirect.ports;
            requests.extend([rule(redirect, protocol::UDP, udp), rule(redirect, protocol::TCP, tcp)]);
        }

        // `struct nfgenmsg` begins with the family.
        for request in &mut requests {
            request[NFT_NLMSGHDR_LEN] = family as u8;
        }
        all.extend(requests);
    }
    nftables.commit(&all)
}

fn family_of(ip: IpAddr) -> c_int {
    if ip.is_ipv4() { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 }
}

fn own_table(kind: c_int) -> Vec<u8> {
    table(kind, BRIDGE_NFT_TABLE)
}

/// One DNAT rule, as the module's page shows it.
fn rule(redirect: &DnsRedirect, protocol: u8, port: u16) -> Vec<u8> {
    let destination_address = if redirect.resolver.is_ipv4() { IPV4_DESTINATION } else { IPV6_DESTINATION };
    let expressions = [
        compare_meta(libc::NFT_META_MARK, libc::NFT_CMP_NEQ, &BRIDGE_QUERY_MARK.to_ne_bytes()),
        compare(destination_address, libc::NFT_CMP_EQ, &octets(redirect.resolver)),
        compare_meta(libc::NFT_META_L4PROTO, libc::NFT_CMP_EQ, &[protocol]),
        compare(DESTINATION_PORT, libc::NFT_CMP_EQ, &RESOLVER_PORT.to_be_bytes()),
        dnat(family_of(redirect.to), &octets(redirect.to), port),
    ];
    new_rule(BRIDGE_NFT_TABLE, DNS_NFT_CHAIN, &expressions)
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
