//! `vxmesh explain --from-outside`: calls a published port of each host from another host, so that the call passes the
//! host's firewall as a client's does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{Refusal, listed};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::probe::MAX_PROBES;
use vxmesh_datapath::wire::protocol::Protocol;

use super::calls::CallJudge;
use super::policy::PolicyJudge;
use super::publishers::{self, PortBackends};
use super::steps::{StepKind, StepLog};
use super::survey::{CallPath, ObservedCall, PlannedCall, Survey, SurveyPlan};
use super::{remedy, servers};
use crate::api::probe::{HostPort, ProbeQuery};
use crate::api::{self, Explanation, StepResult};
use crate::daemon::Control;
use crate::daemon::shared::docker_bridge::LEAVE_BRIDGE_BY_LABEL;
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::policy_view::closed_to;
use crate::host::error::Error;

const PORT_QUERY_TIMEOUT: Duration = Duration::from_secs(6);
/// A host is called at one address of each family.
const MAX_CALLED_ADDRESSES: usize = 2;
/// So many calls miss a backend that is chosen at random once in millions of times.
const MAX_CALLS_PER_BACKEND: usize = 16;
/// No further round of calls begins after this time. A host that has asked for the calls waits 25 s.
const MORE_CALLS_DEADLINE: Duration = Duration::from_secs(10);

/// A host at which clients enter.
#[derive(Clone, Debug)]
struct EntryHost {
    /// `None` for this host.
    node: Option<NodeId>,
    name: String,
    /// Where it is called.
    addresses: Vec<IpAddr>,
}

/// A host, with what it says about the port, or why it says nothing.
struct PortReport {
    host: EntryHost,
    state: Result<HostPort, String>,
}

impl PortReport {
    fn has_address(&self, ip: IpAddr) -> bool {
        self.host.addresses.contains(&ip) || self.state.as_ref().is_ok_and(|state| state.addresses.contains(&ip))
    }

    fn is_closed(&self) -> bool {
        self.state.as_ref().is_ok_and(|state| state.closed.is_some())
    }

    /// Whether the port belongs to other hosts, and Docker does not open it on this one either.
    fn is_only_elsewhere(&self) -> bool {
        self.state.as_ref().is_ok_and(|state| state.is_elsewhere && !is_open_in_docker(state, None))
    }
}

/// The published port that an explanation is about.
#[derive(Clone, Copy)]
struct IngressTrace<'a> {
    control: &'a Arc<Control>,
    port: u16,
    protocol: Protocol,
}

impl Control {
    /// Diagnoses for `explain` whether clients from outside can reach a published port: finds its backends in this
    /// host's tables, asks the hosts whether the port is open, and makes test connections to it. Checks all hosts, or
    /// only the one whose name or address is in the request.
    pub(in crate::daemon) async fn explain_ingress(
        self: &Arc<Self>,
        request: &api::ExplainIngress,
    ) -> Result<Explanation, Error> {
        let (named_host, port, protocol) = request.parts().map_err(Error::invalid)?;
        let named_address = named_host.as_ref().and_then(|host| host.parse::<IpAddr>().ok());
        let trace = IngressTrace { control: self, port, protocol };

        // An address selects its host only later, since only the hosts themselves know all their addresses.
        let hosts = match &named_host {
            Some(name) if named_address.is_none() => trace.members_named(name)?,
            _ => trace.members(),
        };

        // What this host's tables say is logged apart, since the test connections may disprove it. If they have no
        // backend for the port, and Docker does not publish it either, that is the whole explanation.
        let mut table_steps = StepLog::new(&self.options.name);
        let Ok(backends) = publishers::find(self, &mut table_steps, port, protocol) else {
            if table_steps.has_failures()
                && let Some(mut steps) = trace.find_ports_of_docker(hosts, named_address).await
            {
                // Docker's port may be an unrelated one, and the user may have meant a port of vxmesh.
                if let Some(hint) = publishers::hint_at_similar_ports(&self.lock().node.tables, port, protocol) {
                    steps.untried(StepKind::Route, format!("for vxmesh, {hint}"));
                }
                return Ok(steps.into_explanation_of_hosts());
            }
            return Ok(table_steps.into_explanation_of_hosts());
        };

        let mut steps = StepLog::new(&self.options.name);
        let is_host_named = named_host.is_some();
        let open_hosts =
            trace.find_hosts_with_open_port(&mut steps, &backends, hosts, named_address, is_host_named).await;
        trace.make_test_connections(&mut steps, &backends, open_hosts).await;

        // Each host has its own view of the backends. If a test connection has succeeded, a failure that this host's
        // tables predict is only a warning.
        if steps.has_passed(StepKind::Connect) {
            table_steps.overrule(StepResult::Impaired, ", as seen from this host");
        }
        steps.append(table_steps);
        remedy::add(self, &mut steps).await;
        Ok(steps.into_explanation_of_hosts())
    }

    /// Calls a published port of the member that asks for it.
    pub(super) async fn call_back(
        self: &Arc<Self>,
        peer: NodeId,
        (port, protocol): (u16, Protocol),
        mut addresses: Vec<IpAddr>,
    ) -> Explanation {
        addresses.retain(|ip| is_reachable_from_outside(*ip));
        addresses.truncate(MAX_CALLED_ADDRESSES);

        let mut steps = StepLog::new(&self.options.name);
        let Ok(backends) = publishers::find(self, &mut steps, port, protocol) else {
            return steps.into_explanation_of_hosts();
        };

        let entry = EntryHost { node: Some(peer), name: self.lock().node.machine.name_of(&peer), addresses };
        let mut steps = IngressTrace { control: self, port, protocol }.call(&backends, &[entry]).await;
        remedy::add(self, &mut steps).await;
        steps.into_explanation_of_hosts()
    }
}

impl IngressTrace<'_> {
    /// All hosts by name, each with its VTEP.
    fn members(self) -> Vec<EntryHost> {
        let machine = &self.control.lock().node.machine;
        let mut hosts = Vec::new();
        for id in machine.replica().others().chain([machine.me()]) {
            hosts.push(EntryHost {
                node: Some(id).filter(|id| *id != machine.me()),
                name: machine.name_of(&id),
                addresses: machine.replica().node(&id).map(|node| node.vtep).into_iter().collect(),
            });
        }
        hosts.order_by(|a, b| a.name.cmp(&b.name));
        hosts
    }

    /// The hosts with this name. Fails if there is none.
    fn members_named(self, name: &str) -> Result<Vec<EntryHost>, Error> {
        let mut hosts = self.members();
        hosts.retain(|host| host.name.eq_ignore_ascii_case(name));
        if hosts.is_empty() {
            return Err(
                Refusal::NotFound(format!("there is no host {name:?}: `vxmesh node ls` lists the hosts")).into()
            );
        }
        Ok(hosts)
    }

    /// The `port` step of `explain`: asks the hosts whether the published port is open, and returns those that can be
    /// called. `is_named` says that the user has named one host, and `address` is given if that was by its address.
    async fn find_hosts_with_open_port(
        self,
        steps: &mut StepLog,
        backends: &PortBackends,
        hosts: Vec<EntryHost>,
        mut address: Option<IpAddr>,
        mut is_named: bool,
    ) -> Vec<EntryHost> {
        let mut reports = self.ask_about_port(hosts).await;

        // Only the hosts know all their addresses. If none has the user's, all are checked as if none were named.
        if let Some(ip) = address {
            if reports.iter().any(|report| report.has_address(ip)) && is_reachable_from_outside(ip) {
                reports.retain(|report| report.has_address(ip));
            } else {
                let found = format!(
                    "{ip} is not an external address of any reachable host: if it is a NAT or load balancer, that hop \
                     was not checked"
                );
                steps.untried(StepKind::Port, found);
                address = None;
                is_named = false;
            }
        }

        // If clients can choose another host, a port that is served only elsewhere is a warning, not a failure.
        let may_use_other_host = !is_named && !reports.iter().all(PortReport::is_closed);
        // Nobody expects a container's own port on other hosts, so they get no row.
        if may_use_other_host && !backends.is_for_all_hosts {
            reports.retain(|report| !report.is_only_elsewhere());
        }

        let mut open_hosts = Vec::new();
        for report in reports {
            let Some(mut host) = self.judge_port(steps, report, address, may_use_other_host) else { continue };

            // Do not call a host behind NAT: from here, its private address may lead to another machine.
            if self.is_behind_nat(&host) {
                let found = "the host is behind NAT, so only clients in its own network can reach it".to_owned();
                steps.add(StepKind::Connect, &host.name, StepResult::Untried, found, None);
                continue;
            }

            host.addresses.retain(|ip| is_reachable_from_outside(*ip));
            open_hosts.push(host);
        }
        open_hosts
    }

    /// The `port` rows of the hosts on which Docker itself publishes the port. `None` if there is no such host.
    async fn find_ports_of_docker(self, hosts: Vec<EntryHost>, address: Option<IpAddr>) -> Option<StepLog> {
        let mut reports = self.ask_about_port(hosts).await;
        // An address that no host has may be a NAT in front of any of them.
        let address = address.filter(|ip| reports.iter().any(|report| report.has_address(*ip)));
        reports.retain(|report| address.is_none_or(|ip| report.has_address(ip)));

        let mut steps = None;
        for PortReport { host, state } in &reports {
            if state.as_ref().is_ok_and(|state| is_open_in_docker(state, address)) {
                let steps = steps.get_or_insert_with(|| StepLog::new(&self.control.options.name));
                steps.add(StepKind::Port, &host.name, StepResult::Untried, self.docker_bypass(), None);
            }
        }
        steps
    }

    fn docker_bypass(self) -> String {
        let IngressTrace { port, protocol, .. } = self;
        format!("Docker publishes {port}/{protocol} on its bridge, which bypasses vxmesh: {LEAVE_BRIDGE_BY_LABEL}")
    }

    async fn ask_about_port(self, hosts: Vec<EntryHost>) -> Vec<PortReport> {
        let IngressTrace { control, port, protocol } = self;
        let mut queries = Vec::new();
        for host in &hosts {
            queries.push(control.ask_about_probes::<HostPort>(host.node, ProbeQuery::Port { port, protocol }));
        }
        let answers = fan_out(queries, PORT_QUERY_TIMEOUT + control.max_request_slack()).await;

        let mut reports = Vec::new();
        for (host, answer) in hosts.into_iter().zip(answers) {
            let state = answer.unwrap_or_else(|| Err("the host does not answer".to_owned()));
            reports.push(PortReport { host, state });
        }
        reports
    }

    /// Judges one host's answer about a published port, and adds it to `steps` as the `port` row of `explain`. Returns
    /// the host with the addresses at which to test the port, or `None` if a test connection would show nothing new.
    ///
    /// `wanted` is the address that the user has named, if any. `may_use_other_host` says that the user has named no
    /// host, and that not all hosts have the port closed.
    fn judge_port(
        self,
        steps: &mut StepLog,
        PortReport { host, state }: PortReport,
        wanted: Option<IpAddr>,
        may_use_other_host: bool,
    ) -> Option<EntryHost> {
        let port = format!("{}/{}", self.port, self.protocol);
        let name = &host.name;

        let state = match state {
            Ok(state) => state,
            // The host could not be asked, but a test connection may still tell whether the port works.
            Err(why) => {
                let found = format!("cannot query port {port}: {why}");
                steps.add(StepKind::Port, name, StepResult::Untried, found, None);
                let addresses = wanted.map_or(host.addresses, |ip| vec![ip]);
                return Some(EntryHost { addresses, ..host });
            }
        };

        // vxmesh has the port only on other hosts, and leaves it to Docker on this one.
        if state.is_elsewhere && is_open_in_docker(&state, wanted) {
            steps.add(StepKind::Port, name, StepResult::Untried, self.docker_bypass(), None);
            return None;
        }

        if let Some(why) = &state.closed {
            // A port that belongs to other hosts, as with `mode=host`, is only a warning if clients can go there.
            let is_warning = state.is_elsewhere && may_use_other_host;
            report_closed_port(steps, name, &port, why, is_warning);
            return None;
        }

        // The container engine forwards the port, so its clients pass no TAP at which vxmesh could watch them.
        if state.is_engines {
            let found = format!("rootless Podman forwards {port} itself");
            steps.add(StepKind::Port, name, StepResult::Untried, found, None);
            return None;
        }

        let addresses = judge_open_port(steps, name, &port, &state, wanted)?;
        Some(EntryHost { addresses, ..host })
    }

    fn is_behind_nat(self, host: &EntryHost) -> bool {
        let machine = &self.control.lock().node.machine;
        machine.is_hidden(&host.node.unwrap_or(machine.me()))
    }

    /// Calls the other hosts from here, while one of them calls this host. If none can, this host calls itself, which
    /// checks all but its firewall.
    async fn make_test_connections(self, steps: &mut StepLog, backends: &PortBackends, hosts: Vec<EntryHost>) {
        let (this_host, others): (Vec<_>, Vec<_>) = hosts.into_iter().partition(|host| host.node.is_none());
        let (called, called_back) = tokio::join!(self.call(backends, &others), self.call_back(this_host.first()));
        steps.append(called);

        match called_back {
            Some(Ok(explanation)) => absorb(steps, explanation, others.is_empty()),
            Some(Err(why)) => {
                steps.append(self.call(backends, &this_host).await);
                let found = format!("the firewall on {} was not checked: {why}", self.control.options.name);
                steps.untried(StepKind::Connect, found);
            }
            None => {}
        }
    }

    /// Has another host call this one, if `this_host` is given. The error says why none has.
    async fn call_back(self, this_host: Option<&EntryHost>) -> Option<Result<Explanation, String>> {
        let IngressTrace { control, port, protocol } = self;
        let query = ProbeQuery::CallBack { port, protocol, addresses: this_host?.addresses.clone() };

        // The best caller is not behind NAT.
        let caller = {
            let machine = &control.lock().node.machine;
            machine.up().into_iter().min_by_key(|peer| machine.is_hidden(peer))
        };

        Some(match caller {
            Some(peer) => control.ask_about_probes(Some(peer), query).await,
            None => Err("there is no other host to test from".to_owned()),
        })
    }

    /// Calls the hosts from this one: each as often as there are backends, within the limit of calls. Other clients,
    /// weights or a hash may keep the calls from a backend, so more follow while all is well and one is left out.
    async fn call(self, backends: &PortBackends, hosts: &[EntryHost]) -> StepLog {
        let address_count = hosts.iter().map(|host| host.addresses.len()).sum::<usize>();
        let room_per_address = MAX_PROBES / 2 / address_count.max(1);
        let max_repeats = room_per_address.clamp(1, MAX_CALLS_PER_BACKEND * backends.ready().max(1));

        let mut repeats = backends.ready().clamp(1, max_repeats);
        let start = Instant::now();
        loop {
            let (mut steps, unreached) = self.call_each(backends, hosts, repeats).await;
            if unreached.is_empty() || steps.has_failures() {
                return steps;
            }
            if repeats == max_repeats || !backends.spreads_one_client || start.elapsed() > MORE_CALLS_DEADLINE {
                steps.untried(StepKind::Backend, format!("no test connection was seen at {}", listed(unreached)));
                return steps;
            }
            repeats = max_repeats.min(4 * repeats);
        }
    }

    /// Makes one round of test connections (calls) to the published port, `repeats` to each address of the hosts, while
    /// the backends' TAPs are watched. Returns the rows for the report of `explain`, and the ready backends that have
    /// got no call.
    async fn call_each(
        self,
        backends: &PortBackends,
        hosts: &[EntryHost],
        repeats: usize,
    ) -> (StepLog, BTreeSet<String>) {
        let options = &self.control.options;
        let mut steps = StepLog::new(&options.name);
        let (plan, targets_by_family) = self.plan_calls(&mut steps, backends, hosts, repeats);
        let mut survey = Survey::run(self.control, None, plan).await;

        // A call is recognized at a TAP by its source address and port. If NAT rewrites those, a backend that seems to
        // have got no call may have got one, so mark its observation as unknown. Each address family counts by itself:
        // a home has NAT for IPv4, and usually none for IPv6.
        if options.behind_nat || options.public_address().is_some() {
            let why = format!("NAT rewrites the source address of connections from host {}", options.name);
            for index in 0..survey.targets.len() {
                if survey.has_missed_its_calls(index) {
                    survey.targets[index].seen = Err(why.clone());
                }
            }
        }

        // Check the backends' interfaces and listeners first. A call that fails at a faulty one needs no other cause.
        let mut faulty = BTreeSet::new();
        for targets in targets_by_family.into_values() {
            faulty.extend(servers::judge(&mut steps, &survey, targets));
        }
        self.judge_calls(&mut steps, &survey, &faulty);
        (steps, unreached_backends(&survey))
    }

    /// Plans `repeats` test connections (calls) to the published port at each address of `hosts`. All calls of one
    /// address family may reach the same containers. The returned map has their range in the plan's targets, under
    /// `true` for IPv6.
    fn plan_calls(
        self,
        steps: &mut StepLog,
        backends: &PortBackends,
        hosts: &[EntryHost],
        repeats: usize,
    ) -> (SurveyPlan, BTreeMap<bool, Range<usize>>) {
        let mut plan = SurveyPlan { protocol: self.protocol, ..SurveyPlan::default() };
        let mut targets_by_family = BTreeMap::new();

        for host in hosts {
            for ip in &host.addresses {
                let targets = targets_by_family
                    .entry(ip.is_ipv6())
                    .or_insert_with(|| backends.add_targets(self.control, steps, *ip, &mut plan.targets));

                let to = SocketAddr::new(*ip, self.port);
                if plan.calls.len() + repeats > MAX_PROBES {
                    steps.add(
                        StepKind::Connect,
                        &host.name,
                        StepResult::Untried,
                        format!("{to} was not tested: there are too many addresses"),
                        None,
                    );
                    continue;
                }

                let call = PlannedCall {
                    to,
                    path: CallPath::Ingress(host.name.clone()),
                    targets: targets.clone(),
                    is_expected_to_fail: false,
                    has_more_targets: backends.has_more_than(targets.len()),
                };
                plan.calls.extend(vec![call; repeats]);
            }
        }
        (plan, targets_by_family)
    }

    /// The steps `policy` and `connect` for each address that was called. `faulty` are the targets whose fault has
    /// been named.
    fn judge_calls(self, steps: &mut StepLog, survey: &Survey, faulty: &BTreeSet<usize>) {
        let here = &self.control.options.name;
        let client = format!("host {here}");
        let judge = CallJudge { survey, client: &client, here, faulty };

        for calls in survey.calls.chunk_by(|a, b| a.plan.to == b.plan.to && a.plan.path == b.plan.path) {
            let refused = {
                let node = &self.control.lock().node;
                let rules = PolicyJudge { node, now: self.control.now(), source: None, name: None };
                rules.judge_calls(steps, survey, calls)
            };

            let (answered, unanswered): (Vec<_>, Vec<_>) = calls.iter().partition(|call| survey.is_answered(call));
            for call in unanswered {
                if !refused.contains(&call.index) {
                    judge.explain(steps, call);
                }
            }
            report_answered(steps, survey, &answered);
        }
    }
}

fn report_closed_port(steps: &mut StepLog, host: &str, port: &str, why: &str, is_warning: bool) {
    let found = format!("{port} is closed: {why}");
    if is_warning {
        steps.add(StepKind::Port, host, StepResult::Impaired, found, None);
    } else {
        let problem = format!("port {port} is closed on host {host}, so clients are refused there: {why}");
        steps.add(StepKind::Port, host, StepResult::Failed, found, Some(problem));
    }
}

/// Adds the row for a port that is open on `host`, and returns the addresses to call. The row is a failure if the port
/// is not open at the `wanted` address, or at none that other hosts can use.
fn judge_open_port(
    steps: &mut StepLog,
    host: &str,
    port: &str,
    state: &HostPort,
    wanted: Option<IpAddr>,
) -> Option<Vec<IpAddr>> {
    let places = listed(state.open.iter().map(IpAddr::to_string));
    let addresses = called_addresses(state, wanted);
    let closed_family = family_closed_by_rules(state, wanted).map(closed_to);

    if addresses.is_empty()
        && let Some(closed) = &closed_family
    {
        let problem = format!("port {port} on host {host} is {closed}: use a dual-stack network");
        steps.add(StepKind::Port, host, StepResult::Failed, format!("{port} is {closed}"), Some(problem));
        return None;
    }
    if addresses.is_empty() {
        let found = format!("{port} is only open on {places}");
        let problem = format!("port {port} on host {host} is only open on {places}: publish it without an address");
        steps.add(StepKind::Port, host, StepResult::Failed, found, Some(problem));
        return None;
    }

    let but_closed = closed_family.map(|closed| format!(", but {closed}")).unwrap_or_default();
    steps.add(StepKind::Port, host, StepResult::Ok, format!("{port} is open on {places}{but_closed}"), None);
    Some(addresses)
}

/// The family in which ingress rules close the port: at `wanted`, or else at any address that other hosts may call.
fn family_closed_by_rules(state: &HostPort, wanted: Option<IpAddr>) -> Option<IpFamily> {
    let mut addresses = match wanted {
        Some(ip) => vec![ip],
        None => callable_addresses(state, &state.closed_by_rules).collect(),
    };
    addresses.retain(|ip| is_bound_at(&state.closed_by_rules, *ip));
    addresses.first().copied().map(IpFamily::of)
}

/// The names of the ready backends that have got no call. A container is a target once for each address family.
fn unreached_backends(survey: &Survey) -> BTreeSet<String> {
    let mut unreached = BTreeSet::new();
    for name in survey.targets.iter().map(|observed| &observed.target.name) {
        let mut of_container = survey.targets.iter().filter(|observed| observed.target.name == *name);
        if of_container.all(|observed| observed.target.is_ready && observed.has_seen_no_call()) {
            unreached.insert(name.clone());
        }
    }
    unreached
}

/// Adds one row for the answered calls to one address of a host, with the containers that have got them.
fn report_answered(steps: &mut StepLog, survey: &Survey, calls: &[&ObservedCall]) {
    let Some(first) = calls.first() else { return };
    let Some(entry_host) = first.plan.path.entry_host() else { return };

    let mut reached = BTreeSet::new();
    for index in first.plan.targets.clone() {
        let observed = &survey.targets[index];
        if survey.has_answered(index) && calls.iter().any(|call| observed.sighting(call).is_some()) {
            reached.insert(&observed.target.name);
        }
    }

    let place = if reached.is_empty() { "a container".to_owned() } else { listed(reached) };
    let found = format!("{} forwards to {place}, tested from host {}", first.plan.to, steps.here);
    steps.add(StepKind::Connect, entry_host, StepResult::Ok, found, None);
}

/// Adds the rows of the host that has called this one. Its rows about containers matter only if they are the only ones,
/// or have a problem.
fn absorb(steps: &mut StepLog, mut explanation: Explanation, is_alone: bool) {
    // An explanation has one problem, and does not say of which row.
    let first_failed = explanation.steps.iter().position(|row| row.result == StepResult::Failed);
    let first_impaired = explanation.steps.iter().position(|row| row.result == StepResult::Impaired);
    let row_of_problem = first_failed.or(first_impaired);

    for (index, row) in explanation.steps.into_iter().enumerate() {
        let is_flawed = matches!(row.result, StepResult::Failed | StepResult::Impaired);
        if is_alone || is_flawed || StepKind::Connect.has_row(&row) {
            match row_of_problem == Some(index) {
                true => steps.add_row(row, explanation.problem.take(), explanation.command.take()),
                false => steps.add_row(row, None, None),
            }
        }
    }
}

/// The first address of each family at which a host's port is open, or `wanted` if it is open there.
fn called_addresses(state: &HostPort, wanted: Option<IpAddr>) -> Vec<IpAddr> {
    if let Some(ip) = wanted {
        return if is_bound_at(&state.open, ip) { vec![ip] } else { Vec::new() };
    }

    let open = callable_addresses(state, &state.open).filter(|ip| is_bound_at(&state.open, *ip));
    let first_ipv4 = open.clone().find(IpAddr::is_ipv4);
    let first_ipv6 = open.clone().find(IpAddr::is_ipv6);
    first_ipv4.into_iter().chain(first_ipv6).collect()
}

/// The host's addresses that other hosts may know. Those of bridges and of vxmesh0 mean nothing to them, unless one of
/// the port's `sockets` is bound to one.
fn callable_addresses<'a>(state: &'a HostPort, sockets: &'a [IpAddr]) -> impl Iterator<Item = IpAddr> + Clone + 'a {
    let on_underlay = state.addresses.iter().take(state.on_underlay);
    on_underlay.chain(sockets.iter().filter(|ip| !ip.is_unspecified())).copied()
}

/// Whether Docker publishes the port for other hosts: at `wanted`, if the user has named an address.
fn is_open_in_docker(state: &HostPort, wanted: Option<IpAddr>) -> bool {
    let mut addresses = state.open_in_docker.iter();
    addresses.any(|ip| is_reachable_from_outside(*ip) && wanted.is_none_or(|wanted| wanted == *ip))
}

/// Whether another host's call to `ip` would arrive at one of the port's `sockets`.
fn is_bound_at(sockets: &[IpAddr], ip: IpAddr) -> bool {
    is_reachable_from_outside(ip)
        && sockets.iter().any(|bound| *bound == ip || bound.is_unspecified() && bound.is_ipv4() == ip.is_ipv4())
}

/// Another host's word must not lead a call to this host's loopback, or to a cloud's metadata service.
fn is_reachable_from_outside(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}
