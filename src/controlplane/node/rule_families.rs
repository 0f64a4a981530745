//! Warns of a `deny` whose subnet has containers that stay reachable by their addresses of the other family.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use vxmesh_datapath::core::ipam::overlap;
use vxmesh_datapath::core::policy::{Action, Attempt, Direction, EndpointPolicy, Peer, Rule, Subject};
use vxmesh_datapath::wire::frame::protocol::{ICMP, TCP};
use vxmesh_datapath::wire::mac::Mac;

use super::NodeState;
use crate::compact::CollectBTree;
use crate::tables::{EndpointRecord, Id, NetworkRecord};

/// How many containers of a network are tried at each end. The others mostly have the same rules, and `policy ls` does
/// this for every subject.
const MAX_TRIED_CONTAINERS: usize = 16;
const MAX_TRIED_PORTS: usize = 16;
const LINK_LOCAL_SUBNET: &str = "fe80::/10";

/// An address that a `deny` misses, of a container or service that it covers.
struct OtherAddress<'a> {
    owner: &'a str,
    ip: IpAddr,
    /// The MAC from which `ip` is made, if it is link-local.
    mac: Option<Mac>,
}

impl NodeState {
    /// Whether a container has its link-local address, as far as that is known without looking inside. Docker turns
    /// IPv6 off on an interface without an IPv6 subnet, and the tables do not tell another host's engines apart.
    pub fn is_link_local_likely(&self, endpoint: &EndpointRecord) -> bool {
        let may_be_dockers = match self.attachments.get(&endpoint.id) {
            Some(attachment) => attachment.engine,
            None => endpoint.container.is_some() || endpoint.is_newcomer(),
        };
        !may_be_dockers || endpoint.addresses.iter().any(IpAddr::is_ipv6)
    }

    /// Returns a warning for each `deny` of a subnet among `rules`, and each network on which the other family leads
    /// around it. `subject` has the rules, or is about to get them.
    pub fn warnings_on_other_family(&self, subject: &Subject, rules: &[&Rule]) -> Vec<String> {
        if !rules.iter().any(|rule| denied_subnet(rule).is_some()) {
            return Vec::new();
        }
        let mut all: Vec<Rule> = rules.iter().copied().cloned().collect();
        all.sort_unstable();
        let added = self.tables.index_rules(subject, all);

        let mut warnings = BTreeMap::new();
        for endpoint in self.sample_endpoints(subject) {
            let Some(network) = self.tables.network_of(&endpoint) else { continue };
            let Some(policy) = self.tables.compile_policy_with(&endpoint, &added) else { continue };
            for &rule in rules {
                let Some(subnet) = denied_subnet(rule) else { continue };
                let others = self.other_addresses(network, &endpoint, subnet);
                if others.is_empty() {
                    continue;
                }

                let ports = self.ports_to_try(&endpoint, rules, rule);
                let is_open = |other: &&OtherAddress<'_>| self.is_open(&policy, &endpoint, rule, other, &ports);
                if let Some(open) = others.iter().find(is_open) {
                    warnings.entry((rule, network.id)).or_insert_with(|| warning(rule, network, open));
                }
            }
        }
        warnings.into_values().collect()
    }

    /// Some endpoints that obey `subject` on each of its networks, and the next container where it will get more.
    fn sample_endpoints(&self, subject: &Subject) -> Vec<EndpointRecord> {
        let mut by_network: BTreeMap<Id, Vec<EndpointRecord>> = BTreeMap::new();
        for endpoint in self.endpoints_obeying(subject) {
            let of_network = by_network.entry(endpoint.network).or_default();
            if of_network.len() < MAX_TRIED_CONTAINERS {
                of_network.push(endpoint.clone());
            }
        }

        let (networks, service) = match subject {
            Subject::Network(id) => (vec![*id], None),
            Subject::Service(id) => {
                (self.tables.get_service(id).map(|it| it.networks.clone()).unwrap_or_default(), Some(*id))
            }
            Subject::Endpoint(_) | Subject::Label(..) => (Vec::new(), None),
        };
        for network in networks.iter().filter_map(|id| self.tables.get_network(id)) {
            by_network.entry(network.id).or_default().push(EndpointRecord::newcomer(network, "", service));
        }
        by_network.into_values().flatten().collect()
    }

    /// The addresses of the other family that `own` can use, of the neighbors that have an address in `subnet`.
    fn other_addresses<'a>(
        &'a self,
        network: &'a NetworkRecord,
        own: &EndpointRecord,
        subnet: IpNet,
    ) -> Vec<OtherAddress<'a>> {
        if !network.pools.iter().any(|pool| overlap(pool.net, subnet)) {
            return Vec::new();
        }
        let is_ipv4 = subnet.addr().is_ipv4();
        let has_other_family = own.addresses.iter().any(|ip| ip.is_ipv4() != is_ipv4);
        let is_usable = |ip: &IpAddr| has_other_family && ip.is_ipv4() != is_ipv4;

        let mut others = Vec::new();
        let mut link_local = Vec::new();
        let neighbors = self.tables.endpoints_of(&network.id).filter(|neighbor| neighbor.id != own.id);
        let covered = neighbors.filter(|neighbor| neighbor.addresses.iter().any(|ip| subnet.contains(ip)));
        for neighbor in covered.take(MAX_TRIED_CONTAINERS) {
            let owner = &neighbor.name;
            let usable = neighbor.addresses.iter().copied().filter(is_usable);
            others.extend(usable.map(|ip| OtherAddress { owner, ip, mac: None }));
            if is_ipv4 && self.is_link_local_likely(own) && self.is_link_local_likely(neighbor) {
                link_local.push(OtherAddress { owner, ip: neighbor.mac.link_local().into(), mac: Some(neighbor.mac) });
            }
        }

        for service in self.tables.services().filter(|service| service.is_on(&network.id)) {
            let vips = || self.tables.vips(&service.id, &network.id).copied();
            if vips().any(|ip| subnet.contains(&ip)) {
                others.extend(vips().filter(is_usable).map(|ip| OtherAddress { owner: &service.name, ip, mac: None }));
            }
        }

        // Rules often come before any container does.
        if own.is_newcomer() && network.pools.iter().any(|pool| subnet.contains(&pool.net)) {
            let usable = own.addresses.iter().copied().filter(is_usable);
            others.extend(usable.map(|ip| OtherAddress { owner: "", ip, mac: None }));
        }
        others.extend(link_local);
        others
    }

    /// The protocols and ports that `deny` covers and that are most likely open: its first, and those of allow rules.
    fn ports_to_try(&self, endpoint: &EndpointRecord, added: &[&Rule], deny: &Rule) -> BTreeSet<(u8, u16)> {
        let denied = deny.target.ports;
        let own = self.tables.rule_sets_of(endpoint).flat_map(|(_, set)| set.rules()).chain(added.iter().copied());
        let allows = own.filter(|rule| rule.action == Action::Allow && rule.direction == deny.direction);

        let ports = [deny].into_iter().chain(allows).map(|rule| {
            let protocol = rule.target.ports.protocol.or(denied.protocol).unwrap_or(TCP);
            let first = rule.target.ports.range.or(denied.range).map_or(1, |(first, _)| first);
            (protocol, if protocol == ICMP { 0 } else { first })
        });
        ports.filter(|(protocol, port)| denied.contains(*protocol, *port)).take(MAX_TRIED_PORTS).into_set()
    }

    /// Whether `policy` lets through, at the address `other`, some connection that `deny` is meant to refuse.
    fn is_open(
        &self,
        policy: &EndpointPolicy,
        endpoint: &EndpointRecord,
        deny: &Rule,
        other: &OtherAddress<'_>,
        ports: &BTreeSet<(u8, u16)>,
    ) -> bool {
        ports.iter().any(|&(protocol, port)| {
            let direction = deny.direction;
            let attempt = Attempt { direction, peer: other.ip, mac: other.mac, protocol, port, names: &[] };
            let verdict = self.tables.judge_by(policy, endpoint, &attempt);
            // Another rule in a dry run completes only a dry run.
            if deny.dry_run { verdict.refusal().is_none() } else { verdict.passes() }
        })
    }
}

fn denied_subnet(rule: &Rule) -> Option<IpNet> {
    match rule.target.peer {
        Peer::Prefix(subnet) if rule.action == Action::Deny => Some(subnet),
        _ => None,
    }
}

/// It does not name the subject, so that many containers with one rule share a warning.
fn warning(rule: &Rule, network: &NetworkRecord, open: &OtherAddress<'_>) -> String {
    let name = &network.name;
    let family = if open.ip.is_ipv4() { "IPv4" } else { "IPv6" };
    let verb = if rule.direction == Direction::Egress { "be reached at" } else { "connect from" };
    let subnet = network.pool_of(open.ip).map_or(LINK_LOCAL_SUBNET.to_owned(), |pool| pool.net.to_string());
    let evasion = match open.owner {
        "" => format!("the containers on network {name} can still {verb} {subnet}"),
        owner => format!("{owner} can still {verb} {}", open.ip),
    };

    let needs_both = open.ip.is_ipv6() && open.mac.is_none();
    let subnets = if needs_both { format!("{subnet} and {LINK_LOCAL_SUBNET}") } else { subnet };
    format!(
        "the rule \"{rule}\" does not cover {family}, so {evasion}: deny a name, a label or network:{name} instead, or \
         also deny {subnets}"
    )
}
