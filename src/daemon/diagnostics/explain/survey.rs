//! Makes the calls of an explanation while the hosts watch, and gathers what all of them have observed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::probe::{ProbeAnswer, ProbeSighting};
use vxmesh_datapath::wire::protocol::Protocol;

use super::route::TraceTarget;
use super::source::TraceSource;
use crate::api::probe::{ContainerState, InspectRequest, InterfaceState, ProbeQuery, ProbeWatchRequest, TapSightings};
use crate::daemon::Control;
use crate::daemon::shared::routes_out::RoutesOut;
use crate::host::inspect::container::RouteExit;
use crate::host::inspect::probe::{Probe, ProbeOutcome, late_outcome};
use crate::host::thread_pools::blocking;

/// Lets TCP repeat its SYN twice, and ARP give up.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// For a call that the tables say must fail.
const DOUBTED_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two calls. All at once would overflow a small backlog.
const PROBE_SPACING: Duration = Duration::from_millis(3);
const FIRST_SIGHTINGS_PAUSE: Duration = Duration::from_millis(50);

/// Counters of what an egress connection can lack, each with its words.
const EDGE_SHORTAGES: [(&str, &str); 3] = [
    ("outside_short_of_ports", "free source port"),
    ("outside_short_of_files", "file descriptor"),
    ("outside_short_of_memory", "memory"),
];

/// How a call leaves its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallPath {
    Tap,
    Loopback,
    /// By an interface that is not vxmesh's.
    Foreign(String),
    /// From this host to a published port of the host that is named.
    Ingress(String),
}

impl CallPath {
    /// The path of a container's packets that take `exit`. `interfaces` are its interfaces of vxmesh.
    pub(super) fn of(exit: &RouteExit, interfaces: &[InterfaceState]) -> CallPath {
        match exit {
            RouteExit::Loopback => CallPath::Loopback,
            RouteExit::Interface(name) if !interfaces.iter().any(|ours| ours.name.as_ref() == Some(name)) => {
                CallPath::Foreign(name.clone())
            }
            _ => CallPath::Tap,
        }
    }

    /// The host at which a call from outside enters.
    pub(super) fn entry_host(&self) -> Option<&str> {
        match self {
            CallPath::Ingress(host) => Some(host),
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct PlannedCall {
    pub(super) to: SocketAddr,
    pub(super) path: CallPath,
    /// The containers that may get it.
    pub(super) targets: Range<usize>,
    /// Whether the tables say that it fails.
    pub(super) is_expected_to_fail: bool,
    /// Whether further containers may get it, which are too many or out of sight.
    pub(super) has_more_targets: bool,
}

#[derive(Debug, Default)]
pub(super) struct SurveyPlan {
    pub(super) protocol: Protocol,
    pub(super) calls: Vec<PlannedCall>,
    pub(super) targets: Vec<TraceTarget>,
}

#[derive(Debug)]
pub(super) struct ObservedCall {
    /// The key of its sightings.
    pub(super) index: usize,
    pub(super) plan: PlannedCall,
    /// `None` if no socket could be opened.
    pub(super) client: Option<SocketAddr>,
    pub(super) outcome: ProbeOutcome,
    /// `None` if the client's TAP was not watched.
    pub(super) at_client: Option<ProbeSighting>,
    /// Whether the client's rules have reset it, because the server spoke before the call had named it.
    pub(super) lacks_server_name: bool,
}

#[derive(Debug)]
pub(super) struct ObservedTarget {
    pub(super) target: TraceTarget,
    /// The errors say why nothing is known.
    pub(super) seen: Result<TapSightings, String>,
    pub(super) state: Result<ContainerState, String>,
    /// The state before the calls, for UDP's counters.
    pub(super) before: Option<ContainerState>,
}

impl ObservedTarget {
    /// Whether its TAP was watched, and has seen nothing.
    pub(super) fn has_seen_no_call(&self) -> bool {
        self.seen.as_ref().is_ok_and(|seen| seen.is_empty())
    }

    /// What its TAP has seen of a call, if that has arrived.
    pub(super) fn sighting(&self, call: &ObservedCall) -> Option<&ProbeSighting> {
        self.seen.as_ref().ok()?.get(&call.index).filter(|sighting| sighting.request)
    }
}

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) protocol: Protocol,
    pub(super) calls: Vec<ObservedCall>,
    pub(super) targets: Vec<ObservedTarget>,
    /// What the edge process has lacked meanwhile. To a container, that looks like a dead server.
    pub(super) shortage: Option<&'static str>,
    /// This host's routes. They are read only if a call has found its destination unreachable.
    pub(super) routes_out: Option<RoutesOut>,
}

/// A watch on one host, with the targets that it is for; none for the client's own TAPs.
struct HostWatch {
    node: Option<NodeId>,
    targets: Vec<usize>,
    /// The error says why the host does not watch.
    id: Result<String, String>,
}

/// What one watch has seen at each of its TAPs, or why that is unknown. `None` is an endpoint without an open
/// interface.
type WatchSightings = Result<Vec<Option<TapSightings>>, String>;

/// What a host has found in one of its containers.
struct Inspection {
    /// The index of the target.
    target: usize,
    state: Result<ContainerState, String>,
}

impl Survey {
    /// Makes the test connections (calls) that `explain` has planned, from the container `source` or else from this
    /// host. Gathers what the hosts have seen of them at the TAPs (sightings), and the state of the target containers.
    pub(super) async fn run(control: &Arc<Control>, source: Option<&TraceSource>, plan: SurveyPlan) -> Survey {
        // Open the sockets (probes) first, because calls are recognized by their source address and port. Then ask the
        // hosts to watch their TAPs for them.
        let probes = open_probes(control, source, &plan).await;
        let mut survey = Survey::before_calls(plan, &probes);
        let watches = survey.prepare_hosts(control, source).await;

        // Make the calls, and note whether the edge runs out of a resource meanwhile. `silent` are the UDP sockets that
        // have no answer yet.
        let shortages_before = edge_shortage_counts(control);
        let start = Instant::now();
        let silent = survey.call(probes).await;
        survey.shortage = edge_shortage_since(control, shortages_before);

        // Packets may still be on their way, so poll the hosts with a backoff.
        let mut pause = FIRST_SIGHTINGS_PAUSE;
        while survey.is_under_way() && start.elapsed() < PROBE_TIMEOUT {
            sleep(pause).await;
            pause *= 2;
            let sightings = read_sightings(control, &watches, false).await;
            survey.record_all_sightings(&watches, sightings);
            survey.record_late_answers(&silent, start);
        }

        // The last reading ends the watches.
        let (sightings, inspections) = tokio::join!(read_sightings(control, &watches, true), survey.inspect(control));
        survey.record_all_sightings(&watches, sightings);
        survey.record_late_answers(&silent, start);
        for Inspection { target, state } in inspections {
            survey.targets[target].state = state;
        }

        if survey.calls.iter().any(|call| call.outcome == ProbeOutcome::Unreachable) {
            let control = control.clone();
            survey.routes_out = blocking(move || control.routes_out()).await.ok();
        }
        survey
    }

    /// A survey in which nothing has been observed yet. `probes` are the sockets of the plan's calls.
    fn before_calls(plan: SurveyPlan, probes: &[Result<Probe, ProbeOutcome>]) -> Survey {
        debug_assert_eq!(plan.calls.len(), probes.len());

        let mut calls = Vec::new();
        for (index, (plan, probe)) in plan.calls.into_iter().zip(probes).enumerate() {
            let client = probe.as_ref().ok().map(|probe| probe.client);
            let outcome = ProbeOutcome::Silent;
            calls.push(ObservedCall { index, plan, client, outcome, at_client: None, lacks_server_name: false });
        }

        let targets = plan.targets.into_iter().map(|target| ObservedTarget {
            target,
            seen: Ok(TapSightings::new()),
            state: Err(String::new()),
            before: None,
        });
        Survey { protocol: plan.protocol, calls, targets: targets.collect(), shortage: None, routes_out: None }
    }

    /// Begins the watches. For UDP, also reads the containers' counters, to compare them after the calls.
    async fn prepare_hosts(&mut self, control: &Arc<Control>, source: Option<&TraceSource>) -> Vec<HostWatch> {
        let needs_counters = self.protocol == Protocol::Udp && !self.calls.is_empty();
        let (watches, inspections) = tokio::join!(self.watch(control, source), async {
            if needs_counters { self.inspect(control).await } else { Vec::new() }
        });

        for inspection in inspections {
            self.targets[inspection.target].before = inspection.state.ok();
        }
        for watch in &watches {
            let nothing_yet = watch.id.clone().map(|_| Vec::new());
            self.record_sightings(watch, nothing_yet);
        }
        watches
    }

    /// The containers that may have got a call.
    pub(super) fn targets_of(&self, call: &ObservedCall) -> &[ObservedTarget] {
        &self.targets[call.plan.targets.clone()]
    }

    /// Whether the target at this index was watched, and has seen none of the calls that it may get. Its TAP also sees
    /// those of the other address family, for which the container is a second target.
    pub(super) fn has_missed_its_calls(&self, index: usize) -> bool {
        let mut calls = self.calls.iter().filter(|call| call.plan.targets.contains(&index));
        self.targets[index].seen.as_ref().is_ok_and(|seen| !calls.any(|call| seen.contains_key(&call.index)))
    }

    /// Whether a server has answered. A published TCP port accepts before any container is asked.
    pub(super) fn is_answered(&self, call: &ObservedCall) -> bool {
        match (&call.plan.path, self.protocol) {
            (CallPath::Ingress(_), Protocol::Tcp) => {
                self.targets_of(call).iter().any(|target| target.sighting(call).is_some_and(|seen| seen.established))
            }
            _ => matches!(call.outcome, ProbeOutcome::Answered(_)),
        }
    }

    /// Whether the target at this index has answered a call.
    pub(super) fn has_answered(&self, index: usize) -> bool {
        let mut calls = self.calls.iter().filter(|call| call.plan.targets.contains(&index));
        calls.any(|call| {
            let is_only_target = call.plan.targets.len() == 1;
            let seen = self.targets[index].sighting(call);
            let has_accepted = seen.is_some_and(|seen| seen.answer == Some(ProbeAnswer::Accept));
            (is_only_target || has_accepted) && self.is_answered(call)
        })
    }

    /// Whether packets may still be on their way, although the clients' sockets have said all.
    fn is_under_way(&self) -> bool {
        self.calls.iter().any(|call| self.may_yet_be_seen(call))
    }

    fn may_yet_be_seen(&self, call: &ObservedCall) -> bool {
        let targets = self.targets_of(call);
        if targets.iter().all(|target| target.seen.is_err()) {
            return false;
        }

        match (&call.plan.path, self.protocol, &call.outcome) {
            // A published TCP port accepts before any container is asked.
            (CallPath::Ingress(_), Protocol::Tcp, ProbeOutcome::Answered(_)) => !self.is_answered(call),
            (CallPath::Ingress(_) | CallPath::Tap, Protocol::Udp, ProbeOutcome::Silent) => {
                let is_dropped = call.at_client.as_ref().is_some_and(|seen| seen.dropped.is_some());
                !is_dropped && targets.iter().all(|target| target.sighting(call).is_none())
            }
            _ => false,
        }
    }

    /// The indices of the targets on each node; `None` is this one.
    fn by_node(&self) -> BTreeMap<Option<NodeId>, Vec<usize>> {
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for (index, observed) in self.targets.iter().enumerate() {
            nodes.entry(observed.target.node).or_default().push(index);
        }
        nodes
    }

    /// Asks this host to watch the source's TAPs, and the targets' hosts to watch theirs.
    async fn watch(&self, control: &Arc<Control>, source: Option<&TraceSource>) -> Vec<HostWatch> {
        if self.calls.is_empty() {
            return Vec::new();
        }

        let mut queries = Vec::new();
        if let Some(source) = source {
            let endpoints = source.interfaces.iter().map(|(endpoint, _)| endpoint.id).collect();
            queries.push(self.begin_watch(control, None, Vec::new(), endpoints));
        }
        for (node, targets) in self.by_node() {
            let endpoints = targets.iter().map(|index| self.targets[*index].target.id).collect();
            queries.push(self.begin_watch(control, node, targets, endpoints));
        }
        join_all(queries).await
    }

    async fn begin_watch(
        &self,
        control: &Arc<Control>,
        node: Option<NodeId>,
        targets: Vec<usize>,
        endpoints: Vec<Id>,
    ) -> HostWatch {
        // A call without a socket keeps its index in the list. No packet has the port 0.
        let no_client = SocketAddr::from(([0; 4], 0));
        let clients = self.calls.iter().map(|call| call.client.unwrap_or(no_client)).collect();

        let request =
            ProbeWatchRequest { endpoints, protocol: self.protocol, clients, are_clients: targets.is_empty() };
        let id = control.ask_about_probes(node, ProbeQuery::Watch(request)).await;
        HostWatch { node, targets, id }
    }

    /// Makes the test connections (calls) of `explain` side by side, and records their outcomes. `probes` has each
    /// call's socket, or the outcome if it has failed already. Returns the UDP sockets that have got no answer yet,
    /// each with its call's index.
    async fn call(&mut self, probes: Vec<Result<Probe, ProbeOutcome>>) -> Vec<(usize, UdpSocket)> {
        let mut running = Vec::new();
        for (call, probe) in self.calls.iter().zip(probes) {
            let PlannedCall { path, targets, is_expected_to_fail, .. } = &call.plan;
            let limit = if *is_expected_to_fail { DOUBTED_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
            // A published port is a proxy, which completes the handshake and may reset the connection only afterwards,
            // so the probe waits for that. A destination without known containers may be such a port too.
            let via_proxy = matches!(path, CallPath::Ingress(_)) || targets.is_empty();

            // Stagger the calls, since all at once would overflow a small listen backlog.
            let delay = PROBE_SPACING * call.index as u32;
            running.push(async move {
                sleep(delay).await;
                match probe {
                    Ok(probe) => probe.run(limit, via_proxy).await,
                    Err(outcome) => (outcome, None),
                }
            });
        }

        let mut silent = Vec::new();
        for (call, (outcome, socket)) in self.calls.iter_mut().zip(join_all(running).await) {
            call.outcome = outcome;
            if let Some(socket) = socket {
                silent.push((call.index, socket));
            }
        }
        silent
    }

    fn record_late_answers(&mut self, silent: &[(usize, UdpSocket)], start: Instant) {
        for (index, socket) in silent {
            let call = &mut self.calls[*index];
            if call.outcome == ProbeOutcome::Silent {
                call.outcome = late_outcome(socket, start);
            }
        }
    }

    fn record_all_sightings(&mut self, watches: &[HostWatch], sightings: Vec<WatchSightings>) {
        for (watch, seen) in watches.iter().zip(sightings) {
            self.record_sightings(watch, seen);
        }
    }

    /// Replaces what is known from one watch: about the calls at the client's TAPs, or about its targets.
    fn record_sightings(&mut self, watch: &HostWatch, seen: WatchSightings) {
        let is_at_client = watch.targets.is_empty();
        if is_at_client {
            for call in self.calls.iter_mut().filter(|call| call.plan.path == CallPath::Tap) {
                call.at_client = seen.as_ref().ok().map(|taps| {
                    let at_any_tap = taps.iter().flatten().find_map(|tap| tap.get(&call.index));
                    at_any_tap.cloned().unwrap_or_default()
                });
            }
        }

        for (place, index) in watch.targets.iter().enumerate() {
            self.targets[*index].seen = match seen.as_ref().map(|taps| taps.get(place)) {
                Ok(Some(Some(tap))) => Ok(tap.clone()),
                Ok(Some(None)) => Err("its interface is not open on its host".to_owned()),
                Ok(None) => Ok(TapSightings::new()),
                Err(why) => Err(why.clone()),
            };
        }
    }

    /// Has all hosts look into their targets at once.
    async fn inspect(&self, control: &Arc<Control>) -> Vec<Inspection> {
        let clients: BTreeSet<IpAddr> = self.calls.iter().filter_map(|call| Some(call.client?.ip())).into_set();
        let mut asked = Vec::new();
        for (node, targets) in self.by_node() {
            asked.push(self.inspect_host(control, node, targets, clients.iter().copied().collect()));
        }
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Asks one node for the state and the listening sockets of its containers that the test connections of `explain`
    /// may reach. Returns one inspection for each of `targets`, which are indices into `self.targets`.
    ///
    /// `node` is `None` for this node. `clients` are the addresses that the connections come from.
    async fn inspect_host(
        &self,
        control: &Arc<Control>,
        node: Option<NodeId>,
        targets: Vec<usize>,
        clients: Vec<IpAddr>,
    ) -> Vec<Inspection> {
        let protocol = self.protocol;
        let containers = targets.iter().map(|index| &self.targets[*index].target);
        let endpoints = containers.map(|target| (target.id, target.at.port())).collect();
        let query = ProbeQuery::Inspect(InspectRequest { endpoints, protocol, clients });
        let answer = control.ask_about_probes::<Vec<Result<ContainerState, String>>>(node, query).await;

        let mut inspections = Vec::new();
        // The answer has one state for each container, in the order of the request.
        for (place, target) in targets.into_iter().enumerate() {
            let state = match &answer {
                Ok(states) => states.get(place).cloned().unwrap_or(Err("its host returned no information".to_owned())),
                Err(why) => Err(why.clone()),
            };
            inspections.push(Inspection { target, state });
        }
        inspections
    }
}

fn edge_shortage_counts(control: &Control) -> [u64; EDGE_SHORTAGES.len()] {
    let counters = control.dataplane.counters();
    EDGE_SHORTAGES.map(|(counter, _)| counters.get(counter))
}

/// The words for the first thing that the edge process has lacked since the counts `before`.
fn edge_shortage_since(control: &Control, before: [u64; EDGE_SHORTAGES.len()]) -> Option<&'static str> {
    let risen = edge_shortage_counts(control).iter().zip(before).position(|(now, before)| *now > before)?;
    let (_, words) = EDGE_SHORTAGES[risen];
    Some(words)
}

/// Opens a socket for each planned call, in the source's namespace if there is a source. A call without a socket has
/// its outcome already.
async fn open_probes(
    control: &Arc<Control>,
    source: Option<&TraceSource>,
    plan: &SurveyPlan,
) -> Vec<Result<Probe, ProbeOutcome>> {
    let control = control.clone();
    let attachment = source.map(|source| source.attachment.clone());
    let destinations: Vec<SocketAddr> = plan.calls.iter().map(|call| call.to).collect();
    let protocol = plan.protocol;

    let opened = blocking(move || match attachment {
        Some(attachment) if !destinations.is_empty() => {
            control.namespace_of(&attachment)?.run(|| Ok(open_sockets(&destinations, protocol)))
        }
        _ => Ok(open_sockets(&destinations, protocol)),
    });
    match opened.await {
        Ok(probes) => probes,
        Err(why) => plan.calls.iter().map(|_| Err(ProbeOutcome::Untried(why.to_string()))).collect(),
    }
}

fn open_sockets(destinations: &[SocketAddr], protocol: Protocol) -> Vec<Result<Probe, ProbeOutcome>> {
    destinations.iter().map(|to| Probe::open(*to, protocol).map_err(ProbeOutcome::from)).collect()
}

async fn read_sightings(control: &Arc<Control>, watches: &[HostWatch], end: bool) -> Vec<WatchSightings> {
    let mut asked = Vec::new();
    for HostWatch { node, id, .. } in watches {
        asked.push(
            async move { control.ask_about_probes(*node, ProbeQuery::Sightings { watch: id.clone()?, end }).await },
        );
    }
    join_all(asked).await
}
