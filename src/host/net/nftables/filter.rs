//! A firewall that judges packets by the other end's address. In nft's syntax, each family with rules gets:
//!
//! ```text
//! table ip vxmesh-rules {
//!     set peers0 { type ipv4_addr; flags interval; elements = { 172.18.0.1 } }
//!     chain refuse {
//!         ct state invalid drop                  # `ct` only with `FilterState::Stateful`
//!         meta l4proto tcp reject with tcp reset
//!         reject with icmp admin-prohibited
//!     }
//!     chain input {                              # and `output` alike
//!         type filter hook input priority -1
//!         iif lo accept
//!         ct direction reply accept
//!         ct state related,untracked accept      # ICMP errors, and neighbor discovery
//!         iif eth1 ip saddr @peers0 accept
//!         iif eth1 tcp dport 80-90 ip saddr @peers1 goto refuse
//!     }
//! }
//! ```
//!
//! Each packet of a connection's client is judged, so new rules also end the connections that they refuse. An `accept`
//! only ends our chain: the namespace's other firewalls still see the packet.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::PortClass;
use vxmesh_datapath::wire::frame::protocol::{ICMP, ICMPV6, TCP, UDP};

use super::connection::Nftables;
use super::message::*;
use crate::host::error::{Error, failed};

const FILTER_TABLE: &str = "vxmesh-rules";
const REFUSING_CHAIN: &str = "refuse";
const LOOPBACK_IFINDEX: u32 = 1;

/// The bits of `ct state`.
const CT_STATE_INVALID: u32 = 1;
const CT_STATE_RELATED: u32 = 1 << 2;
const CT_STATE_UNTRACKED: u32 = 1 << 6;
const CT_DIRECTION_REPLY: u8 = 1;
/// The codes for "administratively prohibited" in RFC 1812 and RFC 4443.
const ICMP_PROHIBITED: u8 = 13;
const ICMPV6_PROHIBITED: u8 = 1;

/// The first matching rule decides. Packets that none matches pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressFilter {
    pub(crate) inbound: Vec<AddressRule>,
    pub(crate) outbound: Vec<AddressRule>,
}

/// Whether replies pass any rule. That switches conntrack on for the whole namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilterState {
    Stateful,
    Stateless,
}

/// A condition that is `None` matches all packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressRule {
    pub(crate) ifindex: Option<u32>,
    /// This namespace's end of the connection.
    pub(crate) own_address: Option<IpAddr>,
    pub(crate) ports: Option<PortClass>,
    /// Of one family, sorted, and with gaps between them.
    pub(crate) peers: Vec<RangeInclusive<IpAddr>>,
    pub(crate) passes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Input,
    Output,
}

impl AddressRule {
    fn family(&self) -> Option<IpFamily> {
        Some(IpFamily::of(*self.peers.first()?.start()))
    }
}

impl AddressFilter {
    pub(crate) fn is_empty(&self) -> bool {
        self.inbound.is_empty() && self.outbound.is_empty()
    }

    /// Replaces the filter of the calling thread's namespace, in one transaction. An empty one needs no nftables.
    pub(crate) fn install(&self, state: FilterState) -> Result<(), Error> {
        let nftables = match Nftables::open() {
            Err(_) if self.is_empty() => return Ok(()),
            opened => opened?,
        };

        let mut requests = Vec::new();
        for family in IpFamily::BOTH {
            if nftables.has_table(filter_table(family)) {
                requests.push(filter_table(family).deletion());
            }
            if self.has_rules_for(family) {
                requests.extend(self.table_requests(family, state));
            }
        }
        if requests.is_empty() {
            return Ok(());
        }
        nftables.commit(&requests).map_err(failed(format!("cannot write the nftables table {FILTER_TABLE}")))
    }

    /// Whether the calling thread's namespace has this filter's tables, and no other of ours. A firewall that reloads
    /// may delete all tables.
    pub(crate) fn has_its_tables(&self) -> bool {
        let Ok(nftables) = Nftables::open() else { return self.is_empty() };
        IpFamily::BOTH.into_iter().all(|family| nftables.has_table(filter_table(family)) == self.has_rules_for(family))
    }

    fn has_rules_for(&self, family: IpFamily) -> bool {
        self.inbound.iter().chain(&self.outbound).any(|rule| rule.family() == Some(family))
    }

    /// The requests that create the table of one family.
    fn table_requests(&self, family: IpFamily, state: FilterState) -> Vec<Vec<u8>> {
        let table = filter_table(family);
        let mut requests = vec![table.creation(), table.new_chain(REFUSING_CHAIN)];
        requests.extend(refusing_rules(family, state).iter().map(|steps| table.new_rule(REFUSING_CHAIN, steps)));

        // A blocklist is the same for all ports, so rules share their sets.
        let mut sets: Vec<&[RangeInclusive<IpAddr>]> = Vec::new();
        for (hook, rules) in [(Hook::Input, &self.inbound), (Hook::Output, &self.outbound)] {
            let (chain, number) = match hook {
                Hook::Input => ("input", libc::NF_INET_LOCAL_IN),
                Hook::Output => ("output", libc::NF_INET_LOCAL_OUT),
            };
            requests.push(table.new_base_chain(chain, "filter", number, libc::NF_IP_PRI_FILTER - 1));
            requests.extend(exemptions(hook, state).iter().map(|steps| table.new_rule(chain, steps)));

            for rule in rules.iter().filter(|rule| rule.family() == Some(family)) {
                let known = sets.iter().position(|set| *set == rule.peers);
                let set = format!("peers{}", known.unwrap_or(sets.len()));
                if known.is_none() {
                    requests.extend(table.new_address_set(&set, sets.len() as u32, &rule.peers));
                    sets.push(&rule.peers);
                }
                requests.push(table.new_rule(chain, &rule_steps(rule, hook, family, &set)));
            }
        }
        requests
    }
}

fn filter_table(family: IpFamily) -> NftTable {
    NftTable { family, name: FILTER_TABLE }
}

/// The rules that tell a refused client at once. A packet that conntrack cannot place may be a late one of an allowed
/// connection, which a reset would end.
fn refusing_rules(family: IpFamily, state: FilterState) -> Vec<Vec<Vec<u8>>> {
    let code = if family == IpFamily::V4 { ICMP_PROHIBITED } else { ICMPV6_PROHIBITED };
    let mut rules = Vec::new();
    if state == FilterState::Stateful {
        rules.push(vec![has_ct_state(CT_STATE_INVALID), drop_packet()]);
    }
    rules.push(vec![compare_protocol(libc::NFT_CMP_EQ, TCP), reject(libc::NFT_REJECT_TCP_RST, 0)]);
    rules.push(vec![reject(libc::NFT_REJECT_ICMP_UNREACH, code)]);
    rules
}

/// The rules for the packets that always pass.
fn exemptions(hook: Hook, state: FilterState) -> Vec<Vec<Vec<u8>>> {
    let mut conditions = vec![is_on_interface(hook, LOOPBACK_IFINDEX)];
    if state == FilterState::Stateful {
        conditions.push(has_ct_direction(CT_DIRECTION_REPLY));
        conditions.push(has_ct_state(CT_STATE_RELATED | CT_STATE_UNTRACKED));
    }
    conditions.into_iter().map(|condition| vec![condition, accept_packet()]).collect()
}

/// The expressions of a rule whose peers are in `set`.
fn rule_steps(rule: &AddressRule, hook: Hook, family: IpFamily, set: &str) -> Vec<Vec<u8>> {
    let (source, destination) = address_fields(family);
    let (own, peer) = if hook == Hook::Input { (destination, source) } else { (source, destination) };
    let icmp = if family == IpFamily::V4 { ICMP } else { ICMPV6 };

    let mut steps = Vec::from_iter(rule.ifindex.map(|ifindex| is_on_interface(hook, ifindex)));
    steps.extend(rule.own_address.map(|ip| compare(own, libc::NFT_CMP_EQ, &octets(ip))));
    match &rule.ports {
        Some(PortClass::Tcp(ports)) => steps.extend(is_to_ports(TCP, ports)),
        Some(PortClass::Udp(ports)) => steps.extend(is_to_ports(UDP, ports)),
        Some(PortClass::Icmp) => steps.push(compare_protocol(libc::NFT_CMP_EQ, icmp)),
        Some(PortClass::Other) => steps.extend([TCP, UDP, icmp].map(|it| compare_protocol(libc::NFT_CMP_NEQ, it))),
        None => {}
    }

    steps.push(is_in_address_set(peer, family, set));
    steps.push(if rule.passes { accept_packet() } else { go_to_chain(REFUSING_CHAIN) });
    steps
}

fn is_on_interface(hook: Hook, ifindex: u32) -> Vec<u8> {
    let key = if hook == Hook::Input { libc::NFT_META_IIF } else { libc::NFT_META_OIF };
    compare_meta(key, libc::NFT_CMP_EQ, &ifindex.to_ne_bytes())
}

fn is_to_ports(protocol: u8, ports: &RangeInclusive<u16>) -> [Vec<u8>; 3] {
    [
        compare_protocol(libc::NFT_CMP_EQ, protocol),
        compare(DESTINATION_PORT, libc::NFT_CMP_GTE, &ports.start().to_be_bytes()),
        compare(DESTINATION_PORT, libc::NFT_CMP_LTE, &ports.end().to_be_bytes()),
    ]
}
