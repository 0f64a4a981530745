//! Writes a filter with nftables. In nft's syntax, each family with rules gets:
//!
//! ```text
//! table ip vxmesh-rules {
//!     set peers0 { type ipv4_addr; flags interval; elements = { 172.18.0.1 } }
//!     chain refuse {
//!         meta l4proto tcp reject with tcp reset
//!         reject with icmp admin-prohibited
//!     }
//!     chain input {                              # and the other hooks alike
//!         type filter hook input priority -1
//!         iif lo accept
//!         ct direction reply accept
//!         ct state related,untracked accept      # ICMP errors, and neighbor discovery
//!         iif eth1 ip saddr @peers0 accept
//!         iif eth1 tcp dport 80-90 ip saddr @peers1 ct state invalid drop
//!         iif eth1 tcp dport 80-90 ip saddr @peers1 goto refuse
//!     }
//! }
//! ```

use std::net::IpAddr;
use std::ops::RangeInclusive;

use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::PortClass;
use vxmesh_datapath::wire::frame::protocol::{ICMP, ICMPV6, TCP, UDP};

use crate::host::error::{Error, failed};
use crate::host::helper::filter_rules::{AddressFilter, AddressRule, FORWARDED_REPLY_MARK, FilterHook};
use crate::host::net::nftables::Nftables;
use crate::host::net::nftables::message::*;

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

/// Replaces the filter in one transaction.
pub(super) fn install(nftables: &Nftables, filter: &AddressFilter) -> Result<(), Error> {
    let mut requests = Vec::new();
    for family in IpFamily::BOTH {
        if nftables.has_table(filter_table(family))? {
            requests.push(filter_table(family).deletion());
        }
        if filter.has_rules_for(family) {
            requests.extend(table_requests(filter, family));
        }
    }

    if requests.is_empty() {
        return Ok(());
    }
    nftables.commit(&requests).map_err(failed(format!("cannot write the nftables table {FILTER_TABLE}")))
}

pub(super) fn has_tables_of(nftables: &Nftables, filter: &AddressFilter) -> bool {
    IpFamily::BOTH.into_iter().all(|family| {
        nftables.has_table(filter_table(family)).is_ok_and(|has_table| has_table == filter.has_rules_for(family))
    })
}

/// The requests that create the table of one family.
fn table_requests(filter: &AddressFilter, family: IpFamily) -> Vec<Vec<u8>> {
    let table = filter_table(family);
    let mut requests = vec![table.creation(), table.new_chain(REFUSING_CHAIN)];
    requests.extend(refusing_rules(family).iter().map(|steps| table.new_rule(REFUSING_CHAIN, steps)));

    // A blocklist is the same for all ports, so rules share their sets.
    let mut sets: Vec<&[RangeInclusive<IpAddr>]> = Vec::new();
    for hook in filter.hooks(family) {
        let (chain, number) = match hook {
            FilterHook::Input => ("input", libc::NF_INET_LOCAL_IN),
            FilterHook::HostInput => ("host_input", libc::NF_INET_LOCAL_IN),
            FilterHook::Forward => ("forward", libc::NF_INET_FORWARD),
            FilterHook::Output => ("output", libc::NF_INET_LOCAL_OUT),
        };
        requests.push(table.new_base_chain(chain, "filter", number, libc::NF_IP_PRI_FILTER - 1));
        requests.extend(exemptions(hook).iter().map(|steps| table.new_rule(chain, steps)));

        for rule in filter.rules_at(hook, family) {
            let known = sets.iter().position(|set| *set == rule.peers);
            let set = format!("peers{}", known.unwrap_or(sets.len()));
            if known.is_none() {
                requests.extend(table.new_address_set(&set, sets.len() as u32, &rule.peers));
                sets.push(&rule.peers);
            }
            requests.extend(kernel_rules(rule, family, &set).iter().map(|steps| table.new_rule(chain, steps)));
        }
    }

    requests.extend(marking_chain(filter, family));
    requests
}

/// The requests for [`AddressFilter::marks_replies_from`].
fn marking_chain(filter: &AddressFilter, family: IpFamily) -> Vec<Vec<u8>> {
    let (table, chain) = (filter_table(family), "replies");
    let mut requests = Vec::new();
    for address in filter.marks_replies_from.iter().filter(|address| IpFamily::of(**address) == family) {
        let steps = [has_ct_direction(CT_DIRECTION_REPLY), was_sent_to(*address), set_mark_bits(FORWARDED_REPLY_MARK)];
        requests.push(table.new_rule(chain, &steps));
    }

    if !requests.is_empty() {
        requests.insert(0, table.new_base_chain(chain, "filter", libc::NF_INET_PRE_ROUTING, libc::NF_IP_PRI_MANGLE));
    }
    requests
}

fn filter_table(family: IpFamily) -> NftTable {
    NftTable { family, name: FILTER_TABLE }
}

/// The rules that tell a refused client at once.
fn refusing_rules(family: IpFamily) -> [Vec<Vec<u8>>; 2] {
    let code = if family == IpFamily::V4 { ICMP_PROHIBITED } else { ICMPV6_PROHIBITED };
    [
        vec![compare_protocol(libc::NFT_CMP_EQ, TCP), reject(libc::NFT_REJECT_TCP_RST, 0)],
        vec![reject(libc::NFT_REJECT_ICMP_UNREACH, code)],
    ]
}

/// The rules for the packets that always pass.
fn exemptions(hook: FilterHook) -> Vec<Vec<Vec<u8>>> {
    let mut conditions = vec![is_on_interface(hook, LOOPBACK_IFINDEX)];
    if hook.is_stateful() {
        conditions.push(has_ct_direction(CT_DIRECTION_REPLY));
        conditions.push(has_ct_state(CT_STATE_RELATED | CT_STATE_UNTRACKED));
    }
    conditions.into_iter().map(|condition| vec![condition, accept_packet()]).collect()
}

/// The expressions of the kernel's rules for one of ours, whose peers are in `set`.
fn kernel_rules(rule: &AddressRule, family: IpFamily, set: &str) -> Vec<Vec<Vec<u8>>> {
    let conditions = conditions(rule, family, set);
    let ending_in = |steps: &[Vec<u8>]| [&conditions, steps].concat();
    if rule.passes {
        return vec![ending_in(&[accept_packet()])];
    }

    // A packet that conntrack cannot place may be a late reply of an allowed connection, which a reset would end.
    let invalid = rule.hook.is_stateful().then(|| ending_in(&[has_ct_state(CT_STATE_INVALID), drop_packet()]));
    invalid.into_iter().chain([ending_in(&[go_to_chain(REFUSING_CHAIN)])]).collect()
}

fn conditions(rule: &AddressRule, family: IpFamily, set: &str) -> Vec<Vec<u8>> {
    let hook = rule.hook;
    let (source, destination) = address_fields(family);
    let (own, peer) = if hook == FilterHook::Output { (source, destination) } else { (destination, source) };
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
    steps
}

fn is_on_interface(hook: FilterHook, ifindex: u32) -> Vec<u8> {
    let key = if hook == FilterHook::Output { libc::NFT_META_OIF } else { libc::NFT_META_IIF };
    compare_meta(key, libc::NFT_CMP_EQ, &ifindex.to_ne_bytes())
}

fn is_to_ports(protocol: u8, ports: &RangeInclusive<u16>) -> [Vec<u8>; 3] {
    [
        compare_protocol(libc::NFT_CMP_EQ, protocol),
        compare(DESTINATION_PORT, libc::NFT_CMP_GTE, &ports.start().to_be_bytes()),
        compare(DESTINATION_PORT, libc::NFT_CMP_LTE, &ports.end().to_be_bytes()),
    ]
}
