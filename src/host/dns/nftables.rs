//! The DNAT rules for DNS in a sandbox whose engine uses nftables or iptables-nft, or that has rules about names. In
//! nft's syntax, it creates:
//!
//! ```text
//! table ip vxmesh {
//!     chain names {
//!         type nat hook output priority -101
//!         ip saddr != 127.0.0.11 ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:UDP_PORT
//!         ip saddr != 127.0.0.11 ip daddr 127.0.0.11 tcp dport 53 dnat to 127.0.0.11:TCP_PORT
//!     }
//!     chain policy {    # only under rules about names
//!         type filter hook input priority 0
//!         ip daddr 127.0.0.11 udp dport != UDP_PORT drop
//!         ip daddr 127.0.0.11 tcp dport != TCP_PORT drop    # for a reader of Docker's API, also `tcp dport != 2375`
//!     }
//! }
//! ```
//!
//! Applications send from 127.0.0.1. The daemon sends from 127.0.0.11, so its forwarded queries skip these rules, and
//! match the engine's.

pub(super) mod bridge;

use libc::c_int;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::wire::frame::protocol;

use super::address::{DOCKER_API_PORT, OtherPorts, RESOLVER_IP, RESOLVER_PORT};
use crate::host::error::{Error, failed};
use crate::host::net::nftables::Nftables;
use crate::host::net::nftables::message::*;

/// The table of Docker's rules.
const DOCKER_NFT_TABLE: NftTable = NftTable { family: IpFamily::V4, name: "docker-dns" };
/// Where iptables-nft keeps its table `nat`.
const IPTABLES_NAT_TABLE: NftTable = NftTable { family: IpFamily::V4, name: "nat" };
const DNS_NFT_TABLE: NftTable = NftTable { family: IpFamily::V4, name: "vxmesh" };
const DNS_NFT_CHAIN: &str = "names";
const FILTER_NFT_CHAIN: &str = "policy";
/// Just before Docker's chain.
const DNS_NFT_PRIORITY: c_int = libc::NF_IP_PRI_NAT_DST - 1;

impl Nftables {
    /// As [`Nftables::open`], if the engine or an earlier call has a table there.
    pub(super) fn in_use() -> Result<Option<Nftables>, Error> {
        let Some(nftables) = Nftables::open_if_in_kernel()? else { return Ok(None) };
        let is_in_use = nftables.is_of_engine()? || nftables.has_table(DNS_NFT_TABLE)?;
        Ok(is_in_use.then_some(nftables))
    }

    pub(super) fn is_of_engine(&self) -> Result<bool, Error> {
        self.has_table(DOCKER_NFT_TABLE)
    }

    /// Whether the engine's rule is the only one in the chain OUTPUT of iptables-nft. Then no rule of ours is in
    /// iptables, and no process needs to look. After an error, one must.
    pub(super) fn has_only_engines_iptables_rule() -> bool {
        Nftables::has_single_rule(IPTABLES_NAT_TABLE, "OUTPUT").unwrap_or(false)
    }

    /// Redirects the sandbox's queries to two ports, and filters the `others`. Replaces earlier rules in the same
    /// transaction.
    pub(super) fn dnat_to(self, [udp, tcp]: [u16; 2], others: OtherPorts) -> Result<(), Error> {
        let ports = [(protocol::UDP, udp), (protocol::TCP, tcp)];
        let mut requests = vec![DNS_NFT_TABLE.deletion(), DNS_NFT_TABLE.creation(), nat_chain(DNS_NFT_TABLE)];
        requests.extend(ports.map(|(protocol, port)| rule(protocol, port)));
        if others != OtherPorts::Open {
            let open_tcp = if others == OtherPorts::ClosedExceptApi { &[tcp, DOCKER_API_PORT][..] } else { &[tcp] };
            requests.extend([filter_chain(), filter_rule(protocol::UDP, &[udp]), filter_rule(protocol::TCP, open_tcp)]);
        }
        self.commit_dns_rules(&requests)
    }

    /// Leaves the queries to the engine.
    pub(super) fn withdraw(self) -> Result<(), Error> {
        self.commit_dns_rules(&[DNS_NFT_TABLE.deletion()])
    }

    /// A container's first query, or its stop, waits for this.
    fn commit_dns_rules(self, requests: &[Vec<u8>]) -> Result<(), Error> {
        let committed = self.commit(requests);
        self.close_in_background();
        committed.map_err(failed("cannot change the DNAT rule for DNS in the container's nftables"))
    }
}

fn nat_chain(table: NftTable) -> Vec<u8> {
    table.new_base_chain(DNS_NFT_CHAIN, "nat", libc::NF_INET_LOCAL_OUT, DNS_NFT_PRIORITY)
}

fn rule(protocol: u8, port: u16) -> Vec<u8> {
    let expressions = [
        compare(IPV4_SOURCE, libc::NFT_CMP_NEQ, &RESOLVER_IP.octets()),
        compare(IPV4_DESTINATION, libc::NFT_CMP_EQ, &RESOLVER_IP.octets()),
        compare(IPV4_PROTOCOL, libc::NFT_CMP_EQ, &[protocol]),
        compare(DESTINATION_PORT, libc::NFT_CMP_EQ, &RESOLVER_PORT.to_be_bytes()),
        dnat(RESOLVER_IP.into(), port),
    ];
    DNS_NFT_TABLE.new_rule(DNS_NFT_CHAIN, &expressions)
}

/// A filter, because NAT would leave the flows open that the container has begun before.
fn filter_chain() -> Vec<u8> {
    DNS_NFT_TABLE.new_base_chain(FILTER_NFT_CHAIN, "filter", libc::NF_INET_LOCAL_IN, libc::NF_IP_PRI_FILTER)
}

/// Drops what goes to another port of our address.
fn filter_rule(protocol: u8, open_ports: &[u16]) -> Vec<u8> {
    let mut expressions = vec![
        compare(IPV4_DESTINATION, libc::NFT_CMP_EQ, &RESOLVER_IP.octets()),
        compare(IPV4_PROTOCOL, libc::NFT_CMP_EQ, &[protocol]),
    ];
    expressions.extend(open_ports.iter().map(|port| compare(DESTINATION_PORT, libc::NFT_CMP_NEQ, &port.to_be_bytes())));
    expressions.push(drop_packet());
    DNS_NFT_TABLE.new_rule(FILTER_NFT_CHAIN, &expressions)
}
