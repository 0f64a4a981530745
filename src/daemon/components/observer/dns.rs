//! A container's DNS queries, and the names that they give to addresses outside.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::dns::aliases::service_domain;
use vxmesh_controlplane::dns::{CLUSTER_DOMAIN, DnsSummary};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::Denial;

use super::filter::{FlowEnd, FlowView};
use super::named::{NamedParty, timestamp};
use crate::api::conditions::DNS_PROTOCOL;
use crate::api::{self, PartyKind};

/// The most addresses with names, for each container. Beyond it, the half that was used least recently goes.
const MAX_NAMED_ADDRESSES: usize = 2048;
/// The sites of a CDN share addresses.
const MAX_NAMES_PER_ADDRESS: usize = 16;
/// Beyond this many targets of SRV records, the oldest go.
const MAX_SERVICE_TARGETS: usize = 64;
const MAX_SHOWN_ADDRESSES: usize = 16;

/// The names by which a container knows addresses. They outlast the answer's TTL, as programs' caches and connections
/// do.
#[derive(Debug, Default)]
pub(super) struct AskedNames {
    addresses: HashMap<IpAddr, AddressNames>,
    /// The name and the target of each SRV record, the latest last.
    services: VecDeque<(Arc<str>, String)>,
}

#[derive(Debug, Default)]
struct AddressNames {
    /// Each name with the time from which it counts, the oldest first.
    names: Vec<(Now, Arc<str>)>,
    used: Now,
}

impl AskedNames {
    /// Records the SRV targets and the addresses of a DNS answer under the name that was asked for, so that later
    /// connections can be shown by name. Each list is bounded, and loses its oldest items.
    pub(super) fn learn(&mut self, answer: &DnsSummary, at: Now) {
        let name: Arc<str> = answer.name.as_str().into();

        for target in answer.service_targets.iter().take(MAX_SERVICE_TARGETS) {
            let service = (name.clone(), target.clone());
            self.services.retain(|known| *known != service);
            let excess = (self.services.len() + 1).saturating_sub(MAX_SERVICE_TARGETS);
            self.services.drain(..excess);
            self.services.push_back(service);
        }

        for ip in &answer.addresses {
            let known = self.addresses.entry(*ip).or_default();
            known.used = at;
            if known.names.last().is_none_or(|(_, last)| *last != name) {
                let excess = (known.names.len() + 1).saturating_sub(MAX_NAMES_PER_ADDRESS);
                known.names.drain(..excess);
                known.names.push((at, name.clone()));
            }
        }

        if self.addresses.len() > MAX_NAMED_ADDRESSES {
            self.evict_least_recently_used();
        }
    }

    fn evict_least_recently_used(&mut self) {
        let mut all: Vec<_> = self.addresses.drain().collect();
        all.order_by_key(|(_, known)| std::cmp::Reverse(known.used));
        self.addresses.extend(all.into_iter().take(MAX_NAMED_ADDRESSES / 2));
    }

    /// The name that a connection to `ip` has meant, if it began at that time: the last one asked for before.
    pub(super) fn name_of(&self, ip: IpAddr, began: Now) -> Option<Arc<str>> {
        let names = &self.addresses.get(&ip)?.names;
        names.iter().rfind(|(since, _)| *since <= began).or(names.first()).map(|(_, name)| name.clone())
    }

    /// All names that a program may need for a connection to `ip`. It may ask for several before it connects, or reach
    /// the address by an SRV record and then call the server by the service's domain, as apt does.
    pub(super) fn all_names_of(&self, ip: IpAddr) -> impl Iterator<Item = &str> {
        let asked = self.addresses.get(&ip).into_iter().flat_map(|known| &known.names);
        asked.flat_map(|(_, name)| {
            let services = self.services.iter().filter(move |(_, target)| **target == **name);
            services.flat_map(|(service, _)| service_domain(service).into_iter().chain([&**service])).chain([&**name])
        })
    }

    /// Keeps the names of an address that still has traffic.
    pub(super) fn touch(&mut self, ip: IpAddr, now: Now) {
        if let Some(known) = self.addresses.get_mut(&ip) {
            known.used = now;
        }
    }
}

/// An answered query, with its container.
#[derive(Clone, Debug)]
pub(super) struct NamedQuery {
    pub(super) client: Arc<NamedParty>,
    pub(super) at: Now,
    pub(super) answer: DnsSummary,
    /// Whether the name is not one of the cluster.
    pub(super) is_outside: bool,
    pub(super) denial: Option<Denial>,
    /// The text of `denial`.
    pub(super) refusal: Option<Arc<api::RefusingRule>>,
}

impl NamedQuery {
    /// Drops the addresses that are not shown.
    pub(super) fn abridged(mut self) -> NamedQuery {
        self.answer.addresses.truncate(MAX_SHOWN_ADDRESSES);
        self.answer.addresses.shrink_to_fit();
        self.answer.service_targets = Vec::new();
        self
    }

    /// The server is the name that was asked for. There is a view for each address of the answer, or one without.
    pub(super) fn views(&self, now: Now) -> impl Iterator<Item = FlowView<'_>> {
        let kind = if self.is_outside { Some(PartyKind::Outside) } else { None };
        let view_count = self.answer.addresses.len().max(1);
        let addresses = (0..view_count).map(move |index| self.answer.addresses.get(index).copied());
        addresses.map(move |ip| FlowView {
            client: FlowEnd { named: Some(&self.client), ..FlowEnd::default() },
            server: FlowEnd { domain: Some(self.plain_name()), kind, ip, ..FlowEnd::default() },
            backend: None,
            protocol: DNS_PROTOCOL,
            has_failed: self.answer.rcode != "NOERROR" || self.refusal.is_some(),
            idle: now.saturating_sub(self.at),
        })
    }

    /// The name as the program has written it, without the cluster's search domain.
    fn plain_name(&self) -> &str {
        let name = &self.answer.name;
        name.strip_suffix(CLUSTER_DOMAIN).and_then(|name| name.strip_suffix('.')).unwrap_or(name)
    }

    /// Converts to the API form. `epoch` is the zero of the data plane's clock.
    pub(super) fn show(&self, epoch: SystemTime) -> api::DnsQuery {
        let DnsSummary { name, record_type, rcode, addresses, .. } = self.answer.clone();
        api::DnsQuery {
            time: timestamp(epoch, self.at),
            node_name: self.client.party.node_name.clone().unwrap_or_default(),
            source: self.client.party.clone(),
            name,
            record_type,
            rcode,
            addresses,
            refusal: self.refusal.as_deref().cloned().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(name: &str, addresses: impl IntoIterator<Item = u32>) -> DnsSummary {
        let addresses = addresses.into_iter().map(|n| n.to_be_bytes().into()).collect();
        DnsSummary {
            name: name.into(),
            record_type: "A".into(),
            rcode: "NOERROR".into(),
            addresses,
            service_targets: Vec::new(),
        }
    }

    #[test]
    fn a_connection_has_the_name_that_was_asked_for_before_it_and_keeps_it_in_a_flood() {
        let (mut names, s, ip) = (AskedNames::default(), Now::from_secs, IpAddr::from([0, 0, 0, 1]));
        names.learn(&answer("a.example", [1]), s(10));
        names.learn(&answer("b.example", [1]), s(20));
        for n in 1..100 {
            names.touch(ip, s(20 + u64::from(n)));
            names.learn(&answer("flood.example", n * 100..n * 100 + 100), s(20 + u64::from(n)));
        }
        assert_eq!([15, 25].map(|at| names.name_of(ip, s(at)).unwrap().to_string()), ["a.example", "b.example"]);
        assert!(names.addresses.len() <= MAX_NAMED_ADDRESSES);
    }
}
