//! Traffic history from the shards' reports: totals, the last minute's links, and recent connections. Each container
//! has a quota of its own, so a busy one cannot evict another's history.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use vxmesh_controlplane::dns::CLUSTER_DOMAIN;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::{
    ConnectionOutcome, ConnectionReport, ConnectionSnapshot, ConnectionStage, LinkTraffic, LocalEndpointKey,
    TrafficLink,
};
use vxmesh_datapath::core::stats::traffic::TrafficTotals;

use super::directory::NameDirectory;
use super::distinct_servers::DistinctServers;
use super::dns::{AskedNames, NamedQuery};
use super::named::{NamedParty, bare};
use super::parties::{FlowParties, NamedFlow, PeerNaming};
use crate::api::{self, PartyKind};

/// Link traffic is summed in time buckets of this length.
const LINK_BUCKET: Duration = Duration::from_secs(5);
const LINK_BUCKETS: u64 = 12;
/// Without a report for this long, a container's rates are shown as zero.
const RATE_MAX_AGE: Duration = Duration::from_secs(3);
/// Limits on retained connections: per container, with as many dropped ones besides, and in total.
const MAX_HISTORY_PER_CONTAINER: usize = 4000;
const MAX_HISTORY_FLOWS: usize = 16_000;
/// Limits on retained DNS queries: per container, and in total.
const MAX_QUERIES_PER_CONTAINER: usize = 1000;
const MAX_HISTORY_QUERIES: usize = 8000;
/// Beyond this many links without ports, a container's further peers without a workload are one.
const MAX_FOLDED_LINKS: usize = 256;
/// The most destinations that are kept of a container for `policy suggest`.
const MAX_CALLS_PER_CONTAINER: usize = 1024;
/// How long a connection or a query is kept after its report.
const FLOW_RETENTION: Duration = Duration::from_secs(3600);
/// How long a container is reported after it has overflowed the connection table.
const OVERFLOW_WARNING_TIME: Duration = Duration::from_secs(10);

/// A sliding window over a link's traffic.
#[derive(Debug, Default)]
struct LinkWindow {
    /// `(bucket number, sum)`, the oldest first.
    buckets: VecDeque<(u64, LinkTraffic)>,
    last_added: Now,
}

impl LinkWindow {
    fn add(&mut self, share: LinkTraffic, now: Now) {
        self.last_added = now;
        match self.buckets.back_mut() {
            Some((slot, sum)) if *slot == slot_of(now) => *sum += share,
            _ => self.buckets.push_back((slot_of(now), share)),
        }
    }

    /// Drops buckets older than a minute. Returns whether any are left.
    fn age(&mut self, now: Now) -> bool {
        self.buckets.retain(|(slot, _)| slot + LINK_BUCKETS >= slot_of(now));
        !self.buckets.is_empty()
    }

    fn sum(&self) -> LinkTraffic {
        let mut sum = LinkTraffic::default();
        for (_, share) in &self.buckets {
            sum += *share;
        }
        sum
    }
}

/// A link of the last minute.
#[derive(Debug)]
pub(super) struct RecentLink {
    pub(super) parties: FlowParties,
    pub(super) link: TrafficLink,
    pub(super) sum: LinkTraffic,
    /// The time since its last traffic was reported.
    pub(super) idle: Duration,
}

fn slot_of(now: Now) -> u64 {
    now.as_secs() / LINK_BUCKET.as_secs()
}

/// A retained connection or query. `number` rises with each one, and serves as the cursor of `flows`.
#[derive(Debug)]
struct Retained<T> {
    number: u64,
    at: Now,
    item: T,
}

fn retain<T>(queue: &mut VecDeque<Retained<T>>, max: usize, number: &mut u64, at: Now, item: T) {
    if queue.len() == max {
        queue.pop_front();
    }
    *number += 1;
    queue.push_back(Retained { number: *number, at, item });
}

/// Expires the containers' queues. Above `max` items in all, evicts from the longest.
fn evict<'a, T: 'a>(queues: impl Iterator<Item = &'a mut VecDeque<Retained<T>>>, max: usize, now: Now) {
    let mut queues: Vec<_> = queues.collect();
    let mut kept: usize = queues.iter().map(|queue| queue.len()).sum();
    while kept > max
        && let Some(most) = queues.iter_mut().max_by_key(|it| (it.len(), Reverse(it.front().map(|it| it.number))))
    {
        let quarter = most.len().div_ceil(4);
        kept -= most.drain(..quarter).count();
    }
    for queue in queues {
        queue.drain(..queue.partition_point(|kept| kept.at + FLOW_RETENTION < now));
        queue.shrink_to(queue.len() * 2);
    }
}

type LinkWindows = HashMap<(FlowParties, TrafficLink), LinkWindow>;

/// The last report of a container, from which its rates are computed.
#[derive(Debug, Default)]
struct LatestReport {
    traffic: TrafficTotals,
    span: Duration,
    arrived: Now,
}

impl LatestReport {
    fn bytes_per_second(&self, bytes: u64, now: Now) -> u64 {
        let is_current = now < self.arrived + RATE_MAX_AGE && !self.span.is_zero();
        if is_current { (bytes as f64 / self.span.as_secs_f64()) as u64 } else { 0 }
    }
}

#[derive(Debug, Default)]
struct ContainerHistory {
    /// The container as it was at its last report.
    own: Option<Arc<NamedParty>>,
    total: TrafficTotals,
    /// Failed outgoing connections.
    refused: u64,
    latest: LatestReport,
    open: usize,
    links: LinkWindows,
    /// The links that have found no room in `links`, without their ports.
    folded: LinkWindows,
    /// The traffic of clients whose own nodes report the links.
    served: LinkWindow,
    flows: VecDeque<Retained<NamedFlow>>,
    /// The connections that vxmesh has dropped. In `flows`, a burst of allowed ones would evict them unseen.
    dropped_flows: VecDeque<Retained<NamedFlow>>,
    /// When the connection table last had no room for this container's packets.
    crowded: Option<Now>,
    calls: BTreeSet<api::Call>,
    lacks_calls: bool,
    /// DNS belongs to the whole container, and is kept with its oldest endpoint.
    queries: VecDeque<Retained<NamedQuery>>,
    asked: AskedNames,
    /// When queries were last left out.
    queries_dropped_at: Option<Now>,
}

impl ContainerHistory {
    /// Begins to take in a report that covers `span`. Rates are computed from the latest report alone, so its traffic
    /// starts at zero, and `add_link` sums it up.
    fn begin_report(&mut self, container: Arc<NamedParty>, span: Duration, open_connections: usize, now: Now) {
        self.own = Some(container);
        self.latest = LatestReport { traffic: TrafficTotals::default(), span, arrived: now };
        self.open = open_connections;
    }

    /// Some packets have found no room in the connection table, so destinations may be missing.
    fn note_full_connection_table(&mut self, now: Now) {
        self.crowded = Some(now);
        self.lacks_calls = true;
    }

    /// Adds new traffic (`share`) to the container's totals, and to its `link` of the last minute: the row of the
    /// traffic report for these two parties. A link that finds no room is folded into a row with less detail.
    fn add_link(&mut self, parties: FlowParties, link: TrafficLink, share: LinkTraffic, now: Now) {
        self.total += share.traffic;
        self.latest.traffic += share.traffic;
        if is_refused(&link) {
            self.refused += share.connections;
        }

        // This container is the server, and the client's host reports the same traffic. Count it without a second row.
        if parties.is_duplicate() {
            self.served.add(share, now);
            return;
        }

        // Rules are suggested from the destinations of outgoing connections (calls). Protocol 0 stands for all
        // protocols and ports, so such a link makes that list incomplete.
        self.lacks_calls |= is_call(&link, &share) && link.protocol == 0;

        // `parties` has the server's name. Without it in the key, one site is one link, however its name was learned.
        let link = TrafficLink { server_name: None, ..link };

        // The number of rows is limited. Heavy or refused traffic has a higher limit, so that many small clients cannot
        // hide it.
        let deserves_link = share.deserves_link(link.outcome, self.links.len());
        let key = (parties, link);
        if deserves_link || self.links.contains_key(&key) {
            self.links.entry(key).or_default().add(share, now);
        } else {
            let key = self.folded_key(key);
            self.folded.entry(key).or_default().add(share, now);
        }
    }

    /// The key in `folded` for a link that has found no room. It loses its port, and its peer becomes the peer's
    /// workload. A peer without one stays while `folded` has room, and then becomes `outside` or `others`.
    fn folded_key(&self, (parties, link): (FlowParties, TrafficLink)) -> (FlowParties, TrafficLink) {
        let link = link.without_port();
        let anonymous = TrafficLink { peer: None, backend: None, ..link.clone() };
        if let Some(parties) = parties.with_workload() {
            return (parties, anonymous);
        }

        let has_peer = link.peer.is_some();
        let key = (parties, link);
        if has_peer && self.folded.len() >= MAX_FOLDED_LINKS && !self.folded.contains_key(&key) {
            let (parties, _) = key;
            return (parties.with_others(), anonymous);
        }
        key
    }

    fn add_calls(&mut self, calls: impl IntoIterator<Item = api::Call>) {
        for call in calls {
            if self.calls.len() < MAX_CALLS_PER_CONTAINER {
                self.calls.insert(call);
            } else if !self.calls.contains(&call) {
                self.lacks_calls = true;
            }
        }
    }

    /// Retains a connection under the number after `last_number`. Dropped connections have a bounded queue of their
    /// own, so that neither kind pushes the other out.
    fn add_flow(&mut self, flow: NamedFlow, last_number: &mut u64, now: Now) {
        let is_dropped = matches!(flow.connection.outcome, ConnectionOutcome::Dropped(_));
        if is_dropped {
            self.add_dropped_flow(flow, last_number, now);
        } else {
            retain(&mut self.flows, MAX_HISTORY_PER_CONTAINER, last_number, now, flow);
        }
    }

    /// A full queue loses its oldest quarter, except for the latest connection to each server in it.
    fn add_dropped_flow(&mut self, flow: NamedFlow, last_number: &mut u64, now: Now) {
        if self.dropped_flows.len() == MAX_HISTORY_PER_CONTAINER {
            let mut servers = DistinctServers::default();
            let oldest = self.dropped_flows.drain(..MAX_HISTORY_PER_CONTAINER / 4);
            let spared: Vec<_> = oldest.rev().filter(|kept| servers.insert(&kept.item.view(now))).collect();
            for kept in spared {
                self.dropped_flows.push_front(kept);
            }
        }
        retain(&mut self.dropped_flows, MAX_HISTORY_PER_CONTAINER, last_number, now, flow);
    }

    /// Records the made-up connection of a refused DNS query like a real one: among the destinations called, in the
    /// totals, and as a single flow.
    fn add_refused_query_flow(&mut self, flow: &NamedFlow, last_number: &mut u64, now: Now) {
        let link = flow.connection.link();
        let traffic = LinkTraffic { connections: 1, ..LinkTraffic::default() };
        self.add_calls(flow.parties.call(&link));
        self.add_link(flow.parties.clone(), link, traffic, now);
        self.add_dropped_flow(flow.clone(), last_number, now);
    }

    /// Retains a query under the number after `last_number`.
    fn add_query(&mut self, query: NamedQuery, last_number: &mut u64, now: Now) {
        retain(&mut self.queries, MAX_QUERIES_PER_CONTAINER, last_number, now, query.abridged());
    }

    /// Whether a refused query belongs to the same call as the one before: programs ask for A and AAAA together.
    fn is_aaaa_of_previous_query(&self, query: &NamedQuery) -> bool {
        self.queries.back().is_some_and(|Retained { item: last, .. }| {
            (last.denial, &last.answer.name) == (query.denial, &query.answer.name)
                && last.answer.record_type == "A"
                && query.answer.record_type == "AAAA"
        })
    }

    fn all_links(&self) -> impl Iterator<Item = (&FlowParties, &TrafficLink, &LinkWindow)> {
        self.links.iter().chain(&self.folded).map(|((parties, link), minute)| (parties, link, minute))
    }

    /// Sums this history up as the container's row in the traffic report: its present rates, its totals, and the bytes
    /// and refused connections of the last minute.
    fn show(&self, container: &NamedParty, now: Now) -> api::ContainerReport {
        let mut last_minute_bytes = self.served.sum().traffic.bytes();
        let mut refused = 0;
        for (_, link, minute) in self.all_links() {
            let sum = minute.sum();
            last_minute_bytes += sum.traffic.bytes();
            if is_refused(link) {
                refused += sum.connections;
            }
        }

        let traffic = api::ContainerTraffic {
            container: container.party.clone(),
            sent_bytes_per_second: self.latest.bytes_per_second(self.latest.traffic.sent.bytes, now),
            received_bytes_per_second: self.latest.bytes_per_second(self.latest.traffic.received.bytes, now),
            last_minute_bytes,
            amounts: self.total.into(),
            connections: self.open as u64,
            refused,
        };
        api::ContainerReport {
            traffic,
            workload: container.workload.clone(),
            container_id: container.container_id.clone(),
        }
    }
}

/// The time as of which a report's addresses are named. A removed container's final report may arrive when its name is
/// already gone, so that one looks a second back.
fn naming_time(report: &ConnectionReport, now: Now) -> Now {
    let is_final = report.span.is_zero();
    now.saturating_sub(if is_final { RATE_MAX_AGE / 3 } else { Duration::ZERO })
}

/// Names both ends of each link of `report`. Also returns the *calls*: the destinations of new outgoing connections.
fn name_links(naming: &PeerNaming<'_>, report: &ConnectionReport, at: Now) -> (Vec<FlowParties>, Vec<api::Call>) {
    let mut link_parties = Vec::with_capacity(report.links.len());
    let mut calls = Vec::new();
    for (link, traffic) in &report.links {
        let parties = naming.parties(link, at, at);
        // Protocol 0 stands for all protocols and ports, so what was called is unknown.
        if is_call(link, traffic) && link.protocol != 0 {
            calls.extend(naming.calls(&parties, link));
        }
        link_parties.push(parties);
    }
    (link_parties, calls)
}

fn is_call(link: &TrafficLink, share: &LinkTraffic) -> bool {
    link.outgoing && share.connections > 0
}

fn is_refused(link: &TrafficLink) -> bool {
    link.outgoing && link.outcome != ConnectionOutcome::Forwarded
}

/// Whether a query is for a name outside the cluster. The answer's first address decides; without one, the name's form.
fn is_outside_name(directory: &NameDirectory, query: &NamedQuery) -> bool {
    let name = &query.answer.name;
    match query.answer.addresses.first() {
        Some(ip) => !directory.is_inside(ip),
        None => name.contains('.') && !name.ends_with(CLUSTER_DOMAIN),
    }
}

/// The traffic history of current and removed containers.
#[derive(Debug)]
pub(super) struct TrafficHistory {
    pub(super) directory: NameDirectory,
    /// By the endpoint's id.
    containers: HashMap<Option<String>, ContainerHistory>,
    /// The number of the last connection that was kept.
    pub(super) number: u64,
}

impl TrafficHistory {
    /// Connections get numbers above `number`.
    pub(super) fn new(number: u64) -> TrafficHistory {
        TrafficHistory { directory: NameDirectory::default(), containers: HashMap::new(), number }
    }

    /// Adds the data plane's periodic traffic report about one local container to that container's history, with names
    /// in place of addresses. The report has single connections, and *links*: the totals of all connections that differ
    /// only in the client's port. Calls `ended` for each connection that has ended. Connections are numbered from
    /// `self.number`, the cursor by which the API pages through them.
    pub(super) fn take(&mut self, report: ConnectionReport, now: Now, ended: &mut dyn FnMut(&NamedFlow)) {
        // Name the addresses as of a time at which the container still existed.
        let named_at = naming_time(&report, now);
        let container = self.container_or_mac(report.owner, named_at);
        let naming = self.naming(&container, report.owner);
        let (link_parties, calls) = name_links(&naming, &report, named_at);
        let flows: Vec<_> = report.connections.into_iter().filter_map(|connection| naming.flow(connection)).collect();

        // Keep the DNS names of addresses that are still in use from expiring.
        self.refresh_dns_names(&container, &report.links, now);

        let history = self.containers.entry(container.party.id.clone()).or_default();
        history.begin_report(container, report.span, report.open, now);
        if report.unrecorded > 0 {
            history.note_full_connection_table(now);
        }

        // `calls` are the destinations of new outgoing connections, from which firewall rules are suggested.
        history.add_calls(calls);
        for (parties, (link, traffic)) in link_parties.into_iter().zip(report.links) {
            history.add_link(parties, link, traffic, now);
        }

        for flow in flows {
            if flow.connection.stage != ConnectionStage::Open {
                ended(&flow);
            }
            history.add_flow(flow, &mut self.number, now);
        }
    }

    /// Keeps the DNS names of the addresses with which the container `own` still has traffic.
    fn refresh_dns_names(&mut self, own: &NamedParty, links: &[(TrafficLink, LinkTraffic)], now: Now) {
        let Some(container) = self.containers.get_mut(&own.container_id) else { return };
        for ip in links.iter().filter_map(|(link, _)| link.peer) {
            container.asked.touch(ip, now);
        }
    }

    /// The local container that had this MAC at time `at`, or else an unknown party with the MAC as its name.
    fn container_or_mac(&self, owner: LocalEndpointKey, at: Now) -> Arc<NamedParty> {
        match self.directory.owner(owner, at) {
            Some(container) => container,
            None => Arc::new(NamedParty::of(bare(PartyKind::Unknown, owner.mac.to_string()), true)),
        }
    }

    /// Adds DNS queries to the history of the container `client`. `are_more` says that it made further queries, which
    /// were not logged.
    ///
    /// A query that a firewall rule has refused is also recorded as a dropped connection to that name, since the
    /// container would otherwise seem to have tried nothing. Returns these made-up connections. Both kinds are numbered
    /// from `self.number`, the cursor by which the API pages through them.
    pub(super) fn take_queries(
        &mut self,
        client: &Arc<NamedParty>,
        queries: Vec<NamedQuery>,
        are_more: bool,
        now: Now,
    ) -> Vec<NamedFlow> {
        let history = self.containers.entry(client.container_id.clone()).or_default();
        history.own.get_or_insert_with(|| client.clone());
        if are_more {
            history.queries_dropped_at = Some(now);
        }

        let mut refused = Vec::new();
        for mut query in queries {
            // Remember the addresses of names outside the cluster, so that connections to them can be shown by name.
            query.is_outside = is_outside_name(&self.directory, &query);
            if query.is_outside {
                history.asked.learn(&query.answer, query.at);
            }

            // Look up the rule that has refused the query, if any.
            query.refusal = query.denial.map(|denial| self.directory.rules.of(denial));
            // Programs ask for A and AAAA together, which counts as one connection.
            if let Some(flow) = NamedFlow::of_refused(&query)
                && !history.is_aaaa_of_previous_query(&query)
            {
                history.add_refused_query_flow(&flow, &mut self.number, now);
                refused.push(flow);
            }

            history.add_query(query, &mut self.number, now);
        }
        refused
    }

    fn naming<'a>(&'a self, own: &'a Arc<NamedParty>, owner: LocalEndpointKey) -> PeerNaming<'a> {
        let asked = self.containers.get(&own.container_id).map(|container| &container.asked);
        PeerNaming { directory: &self.directory, asked, own, vni: owner.vni }
    }

    /// Names a connection of a shard's table. `None` if another node reports it.
    pub(super) fn name(&self, connection: ConnectionSnapshot) -> Option<NamedFlow> {
        let own = self.directory.owner(connection.owner, connection.last)?;
        self.naming(&own, connection.owner).flow(connection)
    }

    /// What rules would have to allow for an outgoing connection.
    pub(super) fn calls_of(&self, flow: &NamedFlow) -> Vec<api::Call> {
        self.naming(flow.own(), flow.connection.owner).calls(&flow.parties, &flow.connection.link())
    }

    /// Expires old data.
    pub(super) fn expire(&mut self, now: Now) {
        let flows = self.containers.values_mut().flat_map(|past| [&mut past.flows, &mut past.dropped_flows]);
        evict(flows, MAX_HISTORY_FLOWS, now);
        evict(self.containers.values_mut().map(|past| &mut past.queries), MAX_HISTORY_QUERIES, now);

        let local: HashSet<_> = self.directory.local.iter().map(|named| &named.party.id).collect();
        self.containers.retain(|id, past| {
            past.links.retain(|_, minute| minute.age(now));
            past.folded.retain(|_, minute| minute.age(now));
            past.served.age(now);

            let is_active = local.contains(id) || past.all_links().next().is_some();
            if !is_active && past.queries.back().is_none_or(|last| now > last.at + LINK_BUCKET) {
                past.asked = AskedNames::default();
            }
            is_active || !past.flows.is_empty() || !past.dropped_flows.is_empty() || !past.queries.is_empty()
        });
    }

    /// The local containers, the oldest first, each with its total of failed outgoing connections.
    pub(super) fn containers(&self, now: Now) -> impl Iterator<Item = (api::ContainerReport, u64)> {
        self.directory.local.iter().map(move |named| match self.containers.get(&named.party.id) {
            Some(past) => (past.show(named, now), past.refused),
            None => (ContainerHistory::default().show(named, now), 0),
        })
    }

    /// The links of the last minute, but for those that another node reports.
    pub(super) fn links(&self, now: Now) -> Vec<RecentLink> {
        let all = self.containers.values().flat_map(ContainerHistory::all_links);
        let recent = all.map(|(parties, link, minute)| RecentLink {
            parties: parties.clone(),
            link: link.clone(),
            sum: minute.sum(),
            idle: now.saturating_sub(minute.last_added),
        });
        recent.collect()
    }

    /// The retained connections with numbers above `after`, in no particular order.
    pub(super) fn flows(&self, after: Option<u64>) -> impl Iterator<Item = &NamedFlow> {
        let all = self.containers.values().flat_map(|past| past.flows.iter().chain(&past.dropped_flows));
        all.filter(move |kept| Some(kept.number) > after).map(|kept| &kept.item)
    }

    /// The retained DNS queries with numbers above `after`, in no particular order.
    pub(super) fn queries(&self, after: Option<u64>) -> impl Iterator<Item = &NamedQuery> {
        let all = self.containers.values().flat_map(|past| &past.queries);
        all.filter(move |kept| Some(kept.number) > after).map(|kept| &kept.item)
    }

    /// The calls of the chosen containers, in no order.
    pub(super) fn calls(&self, is_chosen: &dyn Fn(&NamedParty) -> bool) -> api::Calls {
        let mut all = api::Calls { is_complete: true, ..Default::default() };
        for past in self.containers.values().filter(|past| past.own.as_deref().is_some_and(is_chosen)) {
            all.calls.extend(past.calls.iter().cloned());
            all.is_complete &= !past.lacks_calls;
        }
        all
    }

    /// The names of containers that have recently overflowed the connection table.
    pub(super) fn crowded(&self, now: Now) -> Vec<String> {
        self.names_with(|past| past.crowded, now)
    }

    /// The names of containers whose DNS queries were recently left out.
    pub(super) fn lacking_queries(&self, now: Now) -> Vec<String> {
        self.names_with(|past| past.queries_dropped_at, now)
    }

    fn names_with(&self, overflow: fn(&ContainerHistory) -> Option<Now>, now: Now) -> Vec<String> {
        let mut names = Vec::new();
        for named in self.directory.local.iter() {
            let overflowed_at = self.containers.get(&named.party.id).and_then(overflow);
            if overflowed_at.is_some_and(|at| now < at + OVERFLOW_WARNING_TIME) {
                names.push(named.party.name.clone());
            }
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::conditions::FlowConditions;
    use crate::daemon::components::observer::search::FlowSearch;
    use vxmesh_datapath::core::stats::drops::DropReason;
    use vxmesh_datapath::wire::frame::protocol::TCP;
    use vxmesh_datapath::wire::mac::Mac;
    use vxmesh_datapath::wire::vxlan::Vni;

    fn ended_connection(owner: LocalEndpointKey, outcome: ConnectionOutcome) -> ConnectionSnapshot {
        ConnectionSnapshot {
            owner,
            protocol: TCP,
            own: ([10, 0, 0, 2], 40_000).into(),
            peer: ([203, 0, 113, 5], 443).into(),
            backend: None,
            outgoing: true,
            outcome,
            denial: None,
            server_name: None,
            stage: ConnectionStage::Ended,
            is_reset: false,
            traffic: TrafficTotals::default(),
            began: Now::ZERO,
            last: Now::ZERO,
        }
    }

    #[test]
    fn nothing_is_left_of_a_removed_container_after_an_hour() {
        let owner = LocalEndpointKey { vni: Vni::new(1).unwrap(), mac: Mac([2; 6]) };
        let connection = ended_connection(owner, ConnectionOutcome::Forwarded);
        let links = vec![(connection.link(), LinkTraffic { connections: 1, ..LinkTraffic::default() })];
        let (connections, span) = (vec![connection], Duration::from_secs(1));
        let report = ConnectionReport { owner, span, links, connections, left_out: 0, unrecorded: 0, open: 0 };
        let mut history = TrafficHistory::new(0);
        history.take(report, span, &mut |_| {});

        history.expire(FLOW_RETENTION);
        assert_eq!(history.flows(None).count(), 1);

        history.expire(FLOW_RETENTION + 2 * span);
        assert!(history.containers.is_empty(), "{:?}", history.containers);
    }

    #[test]
    fn a_link_says_when_it_was_last_seen() {
        let owner = LocalEndpointKey { vni: Vni::new(1).unwrap(), mac: Mac([2; 6]) };
        let refused = ended_connection(owner, ConnectionOutcome::Dropped(DropReason::Policy));
        let mut history = TrafficHistory::new(0);
        for second in [3, 12] {
            let links = vec![(refused.link(), LinkTraffic { connections: 1, ..LinkTraffic::default() })];
            let span = Duration::from_secs(1);
            let report =
                ConnectionReport { owner, span, links, connections: Vec::new(), left_out: 0, unrecorded: 0, open: 0 };
            history.take(report, Now::from_secs(second), &mut |_| {});
        }

        let links = history.links(Now::from_secs(32));

        let [RecentLink { parties, link, sum, idle }] = &links[..] else { panic!("{links:?}") };
        assert_eq!(parties.link(link, *sum, *idle).last_seen_seconds, Some(20));
    }

    #[test]
    fn a_burst_of_allowed_connections_evicts_no_dropped_one() {
        let owner = LocalEndpointKey { vni: Vni::new(1).unwrap(), mac: Mac([2; 6]) };
        let connection = |outcome| ended_connection(owner, outcome);
        let dropped = ConnectionOutcome::Dropped(DropReason::Policy);
        let mut connections = vec![connection(ConnectionOutcome::Forwarded); MAX_HISTORY_PER_CONTAINER + 500];
        connections[0] = connection(dropped);

        let mut history = TrafficHistory::new(0);
        let span = Duration::from_secs(1);
        let report =
            ConnectionReport { owner, span, links: Vec::new(), connections, left_out: 0, unrecorded: 0, open: 0 };
        history.take(report, span, &mut |_| {});
        history.expire(span);

        assert_eq!(history.flows(None).count(), MAX_HISTORY_PER_CONTAINER + 1);
        assert!(history.flows(None).any(|flow| flow.connection.outcome == dropped));
    }

    #[test]
    fn a_burst_of_refusals_of_one_server_hides_no_other_from_the_full_list() {
        let owner = LocalEndpointKey { vni: Vni::new(1).unwrap(), mac: Mac([2; 6]) };
        let span = Duration::from_secs(1);
        let first = ended_connection(owner, ConnectionOutcome::Dropped(DropReason::Policy));
        let retry = ConnectionSnapshot { peer: ([203, 0, 113, 77], 443).into(), began: span, ..first.clone() };
        let mut connections = vec![retry; 2 * MAX_HISTORY_PER_CONTAINER - 1];
        connections[0] = first.clone();

        let mut history = TrafficHistory::new(0);
        let report =
            ConnectionReport { owner, span, links: Vec::new(), connections, left_out: 0, unrecorded: 0, open: 0 };
        history.take(report, span, &mut |_| {});

        for (last, has_first) in [(None, true), (Some(20), false)] {
            let query = api::FlowQuery { refused: true, last, ..Default::default() };
            let conditions = FlowConditions::new(&query).unwrap();
            let mut search = FlowSearch::new(&conditions);
            for flow in history.flows(None) {
                search.see(flow, flow.connection.began, [flow.view(span)]);
            }
            let list = search.finish(0, |flow| flow.connection.peer);
            assert!(list.left_out > 0);
            assert_eq!(list.items.contains(&first.peer), has_first, "{last:?}");
        }
    }
}
