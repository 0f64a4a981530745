//! The DNAT rules for DNS in a sandbox whose engine uses nftables, as Docker 29 can, or that has rules about names. The
//! host may lack the nft and iptables commands, so this module speaks netlink (linux/netfilter/nf_tables.h). In nft's
//! syntax, it creates:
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
mod message;

use std::io::{self, Read};

use libc::c_int;
use socket2::{Domain, Protocol, Socket, Type};
use vxmesh_datapath::wire::frame::protocol;

use self::message::*;
use super::address::{DOCKER_API_PORT, OtherPorts, RESOLVER_IP, RESOLVER_PORT};
use crate::host::error::{Error, failed};

/// The table of Docker's rules.
const DOCKER_NFT_TABLE: &str = "docker-dns";
const DNS_NFT_TABLE: &str = "vxmesh";
const DNS_NFT_CHAIN: &str = "names";
const FILTER_NFT_CHAIN: &str = "policy";
/// Just before Docker's chain.
const DNS_NFT_PRIORITY: c_int = libc::NF_IP_PRI_NAT_DST - 1;

/// A connection to the nftables of one namespace.
pub(super) struct Nftables(Socket);

impl Nftables {
    /// Connects in the calling thread's namespace.
    pub(super) fn open() -> Result<Nftables, Error> {
        let netfilter = Some(Protocol::from(libc::NETLINK_NETFILTER));
        let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW.nonblocking(), netfilter);
        socket.map(Nftables).map_err(failed("cannot open a netlink socket for nftables"))
    }

    /// As [`Nftables::open`], if the engine or an earlier call has a table there.
    pub(super) fn in_use() -> Option<Nftables> {
        Nftables::open().ok().filter(|nftables| nftables.is_of_engine() || nftables.has_table(DNS_NFT_TABLE))
    }

    pub(super) fn is_of_engine(&self) -> bool {
        self.has_table(DOCKER_NFT_TABLE)
    }

    fn has_table(&self, name: &str) -> bool {
        self.send(&table(libc::NFT_MSG_GETTABLE, name)).is_ok()
    }

    /// Redirects the sandbox's queries to two ports, and filters the `others`. Replaces earlier rules in the same
    /// transaction.
    pub(super) fn dnat_to(&self, [udp, tcp]: [u16; 2], others: OtherPorts) -> Result<(), Error> {
        let ports = [(protocol::UDP, udp), (protocol::TCP, tcp)];
        let mut requests = vec![deletion(), table(libc::NFT_MSG_NEWTABLE, DNS_NFT_TABLE), nat_chain(DNS_NFT_TABLE)];
        requests.extend(ports.map(|(protocol, port)| rule(protocol, port)));
        if others != OtherPorts::Open {
            let open_tcp = if others == OtherPorts::ClosedExceptApi { &[tcp, DOCKER_API_PORT][..] } else { &[tcp] };
            requests.extend([filter_chain(), filter_rule(protocol::UDP, &[udp]), filter_rule(protocol::TCP, open_tcp)]);
        }
        self.commit(&requests)
    }

    /// Leaves the queries to the engine.
    pub(super) fn withdraw(&self) -> Result<(), Error> {
        self.commit(&[deletion()])
    }

    fn commit(&self, requests: &[Vec<u8>]) -> Result<(), Error> {
        let [begin, end] = [libc::NFNL_MSG_BATCH_BEGIN, libc::NFNL_MSG_BATCH_END].map(|kind| message(kind, 0, &[]));
        let sent = self.send(&[begin, requests.concat(), end].concat());
        sent.map_err(failed("cannot change the DNAT rule for DNS in the container's nftables"))
    }

    /// Sends requests, and returns the first error. The kernel answers before the call to send returns.
    fn send(&self, requests: &[u8]) -> io::Result<()> {
        self.0.send(requests)?;
        // Read only the header and the errno: the kernel truncates each message to the buffer.
        let mut answer = [0; NFT_NLMSGHDR_LEN + 4];
        loop {
            match (&self.0).read_exact(&mut answer) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            }
            if c_int::from(u16::from_ne_bytes([answer[4], answer[5]])) == libc::NLMSG_ERROR {
                let [.., a, b, c, d] = answer;
                return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])));
            }
        }
    }
}

/// Deletes our table. The kernel refuses to delete a missing table, so the first request makes it.
fn deletion() -> Vec<u8> {
    [libc::NFT_MSG_NEWTABLE, libc::NFT_MSG_DELTABLE].map(|kind| table(kind, DNS_NFT_TABLE)).concat()
}

fn nat_chain(table: &str) -> Vec<u8> {
    new_chain(table, DNS_NFT_CHAIN, "nat", libc::NF_INET_LOCAL_OUT, DNS_NFT_PRIORITY)
}

fn rule(protocol: u8, port: u16) -> Vec<u8> {
    let expressions = [
        compare(IPV4_SOURCE, libc::NFT_CMP_NEQ, &RESOLVER_IP.octets()),
        compare(IPV4_DESTINATION, libc::NFT_CMP_EQ, &RESOLVER_IP.octets()),
        compare(IPV4_PROTOCOL, libc::NFT_CMP_EQ, &[protocol]),
        compare(DESTINATION_PORT, libc::NFT_CMP_EQ, &RESOLVER_PORT.to_be_bytes()),
        dnat(libc::NFPROTO_IPV4, &RESOLVER_IP.octets(), port),
    ];
    new_rule(DNS_NFT_TABLE, DNS_NFT_CHAIN, &expressions)
}

/// A filter, because NAT would leave the flows open that the container has begun before.
fn filter_chain() -> Vec<u8> {
    new_chain(DNS_NFT_TABLE, FILTER_NFT_CHAIN, "filter", libc::NF_INET_LOCAL_IN, libc::NF_IP_PRI_FILTER)
}

/// Drops what goes to another port of our address.
fn filter_rule(protocol: u8, open_ports: &[u16]) -> Vec<u8> {
    let mut expressions = vec![
        compare(IPV4_DESTINATION, libc::NFT_CMP_EQ, &RESOLVER_IP.octets()),
        compare(IPV4_PROTOCOL, libc::NFT_CMP_EQ, &[protocol]),
    ];
    expressions.extend(open_ports.iter().map(|port| compare(DESTINATION_PORT, libc::NFT_CMP_NEQ, &port.to_be_bytes())));
    expressions.push(drop_packet());
    new_rule(DNS_NFT_TABLE, FILTER_NFT_CHAIN, &expressions)
}
