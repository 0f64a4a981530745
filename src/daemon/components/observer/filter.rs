//! Tests connections and DNS queries against the conditions of `flows`.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use vxmesh_controlplane::tables::shown_name::stands_for;

use super::named::NamedParty;
use crate::api::conditions::{EndPattern, FlowConditions, Selector};
use crate::api::{self, PartyKind};

/// A shorter prefix of an id could be a name, such as `db`.
const MIN_ID_PREFIX_LEN: usize = 12;

/// One end of a connection, as a filter sees it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlowEnd<'a> {
    pub(super) named: Option<&'a NamedParty>,
    /// What an end without `named` is.
    pub(super) kind: Option<PartyKind>,
    /// The name that the container has asked for.
    pub(super) domain: Option<&'a str>,
    /// `None` stands for any address of `named`.
    pub(super) ip: Option<IpAddr>,
    pub(super) port: Option<u16>,
}

/// A connection or a DNS query, as a filter sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowView<'a> {
    pub(super) client: FlowEnd<'a>,
    pub(super) server: FlowEnd<'a>,
    /// The container behind `server`.
    pub(super) backend: Option<FlowEnd<'a>>,
    pub(super) protocol: u8,
    pub(super) has_failed: bool,
    /// The time since the last packet.
    pub(super) idle: Duration,
}

impl<'a> FlowView<'a> {
    pub(super) fn ends(&self) -> impl Iterator<Item = FlowEnd<'a>> + use<'a> {
        [self.client, self.server].into_iter().chain(self.backend)
    }

    pub(super) fn meets(&self, conditions: &FlowConditions) -> bool {
        let FlowConditions { from, to, endpoint, either, ports, protocols, since, refused, .. } = conditions;
        (!refused || self.has_failed)
            && since.is_none_or(|since| self.idle <= since)
            && has_protocol(protocols, self.protocol)
            && self.ends().any(|end| has_port(ports, &end))
            && from.as_ref().is_none_or(|from| self.end_matches(self.client, from))
            && to.as_ref().is_none_or(|to| self.ends().skip(1).any(|end| self.end_matches(end, to)))
            && endpoint.as_ref().is_none_or(|endpoint| self.ends().any(|end| self.end_matches(end, endpoint)))
            && either.iter().all(|selector| self.ends().any(|end| end.is(selector)))
    }

    fn end_matches(&self, end: FlowEnd, pattern: &EndPattern) -> bool {
        pattern.selector.as_ref().is_none_or(|selector| end.is(selector))
            && has_port(&pattern.ports, &end)
            && has_protocol(&pattern.protocols, self.protocol)
    }
}

impl FlowEnd<'_> {
    pub(super) fn is(&self, selector: &Selector) -> bool {
        match selector {
            Selector::Name(name) => self.has_name(name),
            Selector::Subdomains(suffix) => self.domain.is_some_and(|domain| domain.ends_with(suffix.as_str())),
            Selector::Subnet(net) => match (self.ip, self.named) {
                (None, Some(named)) => named.addresses.iter().any(|ip| net.contains(ip)),
                (ip, _) => ip.is_some_and(|ip| net.contains(&ip)),
            },
            Selector::Network(name) => self.is_on_network(name),
            Selector::Labels(wanted) => self.has_labels(wanted),
        }
    }

    fn has_name(&self, name: &str) -> bool {
        self.named.is_some_and(|named| is_party_name(name, &named.party) || is_further_name(name, named))
            || self.domain == Some(name)
            || self.kind.is_some_and(|kind| kind.name() == name)
    }

    fn is_on_network(&self, name: &str) -> bool {
        let Some(named) = self.named else { return false };
        let mut networks = named.party.network.iter().chain(&named.other_networks);
        networks.any(|network| network.eq_ignore_ascii_case(name))
    }

    /// Whether the end has all these labels. A key without a value matches any value.
    fn has_labels(&self, wanted: &[(String, Option<String>)]) -> bool {
        let Some(labels) = self.named.and_then(|named| named.labels.as_ref()) else { return false };
        wanted.iter().all(|(key, wanted_value)| {
            labels.get(key).is_some_and(|value| wanted_value.as_ref().is_none_or(|wanted| wanted == value))
        })
    }
}

/// Whether `name` is that of a party, of its service or of its host, or a prefix of its id.
fn is_party_name(name: &str, party: &api::Party) -> bool {
    let names = [Some(&party.name), party.service.as_ref(), party.node_name.as_ref()];
    names.into_iter().flatten().any(|own| own.eq_ignore_ascii_case(name))
        || name.len() >= MIN_ID_PREFIX_LEN && party.id.as_ref().is_some_and(|id| id.starts_with(name))
}

/// Whether `name` stands for a party, its service or its workload as DNS and the tables write them, or for an alias.
fn is_further_name(name: &str, named: &NamedParty) -> bool {
    let network = named.party.network.as_deref().unwrap_or_default();
    let mut names = named.aliases.iter().chain(&named.workload).chain(&named.party.service).chain([&named.party.name]);
    names.any(|own| stands_for(name, own, network))
}

fn has_port(ranges: &[RangeInclusive<u16>], end: &FlowEnd) -> bool {
    ranges.is_empty() || end.port.is_some_and(|port| ranges.iter().any(|range| range.contains(&port)))
}

fn has_protocol(protocols: &[u8], protocol: u8) -> bool {
    protocols.is_empty() || protocols.contains(&protocol)
}
