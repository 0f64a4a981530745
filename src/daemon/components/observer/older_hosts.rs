//! Hosts of version 0.2 know neither workloads nor most conditions of `flows`. The host that asks them makes up for it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use super::directory::NameDirectory;
use super::filter::{FlowEnd, FlowView, is_further_name, is_party_name};
use super::named::NamedParty;
use super::search::{HostList, record_view};
use crate::api::conditions::{EndPattern, FlowConditions, Selector, protocol_number};
use crate::api::{self, Party, PartyKind, Verdict};

/// Version 0.2 reports this many forwarded links, and as many failed ones, and cuts the rest.
const MAX_LINKS_OF_0_2: usize = 500;

/// The cluster's endpoints by their ids.
#[derive(Default)]
pub(in crate::daemon) struct OlderHosts(HashMap<String, NamedParty>);

impl OlderHosts {
    pub(in crate::daemon) fn new(directory: &NameDirectory) -> OlderHosts {
        let mut endpoints = HashMap::new();
        directory.each_party(&mut |named| endpoints.extend(named.party.id.clone().map(|id| (id, named.clone()))));
        OlderHosts(endpoints)
    }

    fn named(&self, party: &Party) -> NamedParty {
        let known = party.id.as_ref().and_then(|id| self.0.get(id));
        known.cloned().unwrap_or_else(|| NamedParty::of(party.clone(), true))
    }

    fn workloads(&self, source: &Party, destination: &Party) -> api::Workloads {
        let [source_workload, destination_workload] = [source, destination].map(|party| self.named(party).workload);
        api::Workloads { source_workload, destination_workload }
    }

    /// Adds the workloads to a host's traffic, and says if it was cut.
    pub(in crate::daemon) fn complete_traffic(&self, host: &str, traffic: &mut api::TrafficReport) {
        for container in &mut traffic.containers {
            container.workload = self.named(&container.traffic.container).workload;
        }
        for report in &mut traffic.links {
            report.workloads = self.workloads(&report.link.source, &report.link.destination);
        }

        let forwarded = traffic.links.iter().filter(|report| report.link.fate.verdict == Verdict::Forwarded).count();
        if forwarded.max(traffic.links.len() - forwarded) >= MAX_LINKS_OF_0_2 {
            traffic.warnings.push(format!(
                "host {host} runs vxmesh 0.2, which only reports its {MAX_LINKS_OF_0_2} busiest links: upgrade it"
            ));
        }
    }

    /// A filter that such a host understands, and that passes all that meets the conditions.
    pub(in crate::daemon) fn filter(&self, conditions: &FlowConditions) -> api::FlowFilter {
        let from = self.filter_text(&conditions.from);
        let to = self.filter_text(&conditions.to);

        // The host may cut its list only if it tests all conditions itself.
        let is_whole = !conditions.exceeds_first_filter()
            && from.is_some() == conditions.from.is_some()
            && to.is_some() == conditions.to.is_some();
        let last = if is_whole { Some(conditions.max) } else { None };
        api::FlowFilter { from, to, refused: conditions.refused, last, after: None }
    }

    /// A pattern's address or name for version 0.2. `None` if that version would miss a party that has it.
    fn filter_text(&self, pattern: &Option<EndPattern>) -> Option<String> {
        match pattern.as_ref()?.selector.as_ref()? {
            Selector::Subnet(net) if net.prefix_len() == net.max_prefix_len() => Some(net.addr().to_string()),
            Selector::Name(name) => {
                let misses_a_party =
                    self.0.values().any(|named| is_further_name(name, named) && !is_party_name(name, &named.party));
                if misses_a_party { None } else { Some(name.clone()) }
            }
            _ => None,
        }
    }

    /// Applies all conditions to a host's answer to [`OlderHosts::filter`], and adds the workloads.
    pub(in crate::daemon) fn complete_flows(&self, conditions: &FlowConditions, list: &mut HostList<api::FlowReport>) {
        list.seen = conditions.selectors().map(|_| false).collect();
        list.items.retain(|report| self.with_view(&report.flow, |view| record_view(conditions, &mut list.seen, view)));
        for report in &mut list.items {
            report.workloads = self.workloads(&report.flow.source, &report.flow.destination);
        }
    }

    /// Rebuilds a filter's view from a flow in its API form, and returns what `test` says of it.
    fn with_view(&self, flow: &api::Flow, test: impl FnOnce(&FlowView) -> bool) -> bool {
        let Some((protocol, ports)) = flow.l4.first_key_value() else { return false };

        let client = self.named(&flow.source);
        let mut server = self.named(&flow.destination);
        if let Some(service) = &flow.destination_service {
            server.aliases.push(service.name.clone());
        }

        let client = flow_end(&client, flow.source.kind, flow.ip.source, ports.source_port);
        let server = flow_end(&server, flow.destination.kind, flow.ip.destination, ports.destination_port);
        test(&FlowView {
            client,
            server,
            backend: flow.ip.backend.map(|ip| FlowEnd { ip: Some(ip), ..server }),
            protocol: protocol_number(&protocol.to_ascii_lowercase()).unwrap_or_default(),
            has_failed: flow.fate.verdict != Verdict::Forwarded,
            idle: idle_time(flow),
        })
    }
}

fn flow_end(named: &NamedParty, kind: PartyKind, ip: IpAddr, port: Option<u16>) -> FlowEnd<'_> {
    FlowEnd { named: Some(named), kind: Some(kind), domain: None, ip: Some(ip), port }
}

/// The time since a flow's last packet, by the wall clock.
fn idle_time(flow: &api::Flow) -> Duration {
    let began = humantime::parse_rfc3339(&flow.time).ok();
    let age = began.and_then(|began| SystemTime::now().duration_since(began).ok());
    let duration = Duration::try_from_secs_f64(flow.duration_seconds).unwrap_or_default();
    age.unwrap_or_default().saturating_sub(duration)
}
