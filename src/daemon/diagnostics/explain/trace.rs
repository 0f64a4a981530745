//! The explanation for a container, on its node: resolves the name, has each address called, and judges the results.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::core::probe::MAX_PROBE_TARGETS;
use vxmesh_datapath::wire::protocol::Protocol;

use super::attempt::{AddressAttempt, AttemptPlanner};
use super::calls::{self, CallJudge};
use super::lookup::Resolution;
use super::name::UnresolvedTarget;
use super::policy::{DestinationName, PolicyJudge};
use super::publishers::PortOfHost;
use super::route::ServiceOnNetwork;
use super::source::TraceSource;
use super::steps::{Fault, StepFailed, StepKind, StepLog};
use super::survey::{CallPath, ObservedCall, Survey, SurveyPlan};
use super::{interface, lookup, paths, publishers, rivals, server_names, servers};
use crate::api::probe::InterfaceState;
use crate::api::{Destination, StepResult};
use crate::daemon::Control;
use crate::host::error::Error;
use crate::host::inspect::container::{ContainerKernel, RouteExit};
use crate::host::inspect::probe::ProbeOutcome;
use crate::host::thread_pools::blocking;

/// Stands in for the virtual IP of a service whose name has no address. It is never called, and fits backends of either
/// family.
const NO_VIRTUAL_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// What the source container's kernel has.
struct SourceState {
    /// One for each of its endpoints.
    interfaces: Vec<InterfaceState>,
    /// Its route to each address of the destination.
    exits: Vec<RouteExit>,
}

impl SourceState {
    /// For a container that cannot be looked into.
    fn unknown(address_count: usize) -> SourceState {
        SourceState { interfaces: Vec::new(), exits: vec![RouteExit::Unknown; address_count] }
    }
}

/// One explanation in progress.
pub(super) struct PathTrace<'a> {
    pub(super) control: &'a Arc<Control>,
    pub(super) source: TraceSource,
    pub(super) to: Destination,
    pub(super) steps: StepLog,
    /// Whether vxmesh's resolver has given the destination's addresses. It is known after the `name` step.
    pub(super) is_resolved_by_vxmesh: bool,
}

impl PathTrace<'_> {
    /// Does the work of `explain` for a container on this host: resolves the destination, reads the container's
    /// interfaces and routes, and makes test connections ("calls") from it to each address. Every check adds a row to
    /// `self.steps`.
    pub(super) async fn run(&mut self) -> Result<(), StepFailed> {
        let resolution = self.resolve_destination().await;
        let addresses = match &resolution {
            Ok(resolution) => self.addresses_to_try(resolution),
            Err(StepFailed) => Vec::new(),
        };

        // Report on the source container even if the lookup has failed; only then return that failure.
        let source_state = self.look_inside(addresses.clone()).await;
        self.report_source(&source_state);
        self.report_rates().await;
        self.is_resolved_by_vxmesh = matches!(resolution, Ok(Resolution::Answer(_)));
        server_names::report_recent(self.control, &mut self.steps, &self.source, &self.to, &addresses).await;
        let resolution = resolution?;
        if self.name().is_some()
            && let Some(address) = addresses.first()
        {
            rivals::report_beside_docker(&mut self.steps, self.control, &self.source, &self.to.host, *address);
            let node = &self.control.lock().node;
            rivals::report_for_name(&mut self.steps, node, self.control.now(), &self.source, &self.to.host, *address);
        }

        // If the container's namespace cannot be inspected, go on with unknown routes.
        let (SourceState { interfaces, exits }, inspection_error) = match source_state {
            Ok(state) => (state, None),
            Err(why) => (SourceState::unknown(addresses.len()), Some(why.to_string())),
        };
        let routes = self.usable_routes(addresses, exits);

        // A call needs a port, an address, and the namespace. Without them, the path is checked in the tables only.
        // The address is lacking for a name that the tables know but DNS does not, as when its host is down.
        let has_address = !matches!(resolution, Resolution::Unresolved(_));
        let can_call = self.has_port() && has_address && inspection_error.is_none();
        let (attempts, plan) = self.plan_attempts(routes, &resolution, &interfaces, can_call);
        self.make_attempts(attempts, plan, &interfaces).await;

        self.report_missing_calls(has_address, inspection_error)
    }

    /// Adds a row for each interface of the source that its bandwidth limit holds back.
    async fn report_rates(&mut self) {
        let control = self.control.clone();
        let own = Vec::from_iter(self.source.interfaces.iter().map(|(endpoint, _)| endpoint.id));
        for note in blocking(move || Ok(control.held_back(&|id| own.contains(id)))).await.unwrap_or_default() {
            self.steps.impaired(StepKind::Source, note);
        }
    }

    /// The `name` step, which an address does not need.
    async fn resolve_destination(&mut self) -> Result<Resolution, StepFailed> {
        match self.to.host.parse::<IpAddr>() {
            Ok(ip) => Ok(Resolution::Addresses(vec![ip.to_canonical()])),
            Err(_) => lookup::resolve(self.control, &mut self.steps, &self.source, &self.to).await,
        }
    }

    /// If no call could be made, adds a row that says why. A name without an address fails the explanation, unless an
    /// earlier step has failed with a better cause.
    fn report_missing_calls(&mut self, has_address: bool, inspection_error: Option<String>) -> Result<(), StepFailed> {
        if !has_address && !self.steps.has_failures() {
            let problem =
                format!("DNS currently has no address for {}, but all other checks passed: try again", self.to.host);
            return Err(self.steps.fail(StepKind::Name, "no address in DNS", problem));
        }

        if self.to.is_icmp {
            self.steps.untried(StepKind::Connect, "no ping was sent: only the route and the rules were checked");
        } else if !self.has_port() {
            self.steps.untried(StepKind::Listener, format!("specify a port, as in {}", self.with_port(80)));
        } else if let Some(why) = inspection_error {
            self.steps.untried(StepKind::Connect, format!("cannot connect from {}: {why}", self.source.name));
        }
        Ok(())
    }

    fn has_port(&self) -> bool {
        let (port, _) = self.port();
        port != 0
    }

    /// The port is 0 if the user has named none.
    fn port(&self) -> (u16, Protocol) {
        self.to.port.unwrap_or((0, Protocol::Tcp))
    }

    /// The destination's addresses in order, as many as one survey can take.
    fn addresses_to_try(&mut self, resolution: &Resolution) -> Vec<IpAddr> {
        let mut addresses = match resolution {
            Resolution::Answer(addresses) | Resolution::Addresses(addresses) => addresses.clone(),
            Resolution::Unresolved(UnresolvedTarget::Away(ip)) => vec![*ip],
            Resolution::Unresolved(UnresolvedTarget::Service { .. }) => vec![NO_VIRTUAL_IP],
        };
        addresses.sort_unstable();
        addresses.dedup();

        if addresses.len() > MAX_PROBE_TARGETS {
            let left_out = addresses.len() - MAX_PROBE_TARGETS;
            addresses.truncate(MAX_PROBE_TARGETS);
            self.steps.untried(StepKind::Name, format!("{left_out} addresses were not tested: there are too many"));
        }
        addresses
    }

    /// Pairs the addresses with the container's routes to them. A program passes over the IPv6 addresses of a site if
    /// it has only IPv4, so those are left out, unless no address has a route.
    fn usable_routes(&self, addresses: Vec<IpAddr>, exits: Vec<RouteExit>) -> Vec<(IpAddr, RouteExit)> {
        debug_assert_eq!(addresses.len(), exits.len());

        let mut routes: Vec<_> = addresses.into_iter().zip(exits).collect();
        if routes.iter().any(|(_, exit)| *exit != RouteExit::NoRoute) {
            routes.retain(|(ip, exit)| *exit != RouteExit::NoRoute || self.source.has_family_of(*ip));
        }
        routes
    }

    /// Plans how `explain` tests the destination, but sends nothing yet. Returns an attempt for each address in
    /// `routes`, which holds that address's rows of the report. Also returns one plan for them all, with the test
    /// connections to make (only if `can_call`) and the containers to watch.
    fn plan_attempts(
        &self,
        routes: Vec<(IpAddr, RouteExit)>,
        resolution: &Resolution,
        interfaces: &[InterfaceState],
        can_call: bool,
    ) -> (Vec<AddressAttempt>, SurveyPlan) {
        let (port, protocol) = self.port();

        // If DNS has no address for a service, its backends are found by its id instead of by a route.
        let service = match *resolution {
            Resolution::Unresolved(UnresolvedTarget::Service { service, network }) => {
                Some(ServiceOnNetwork { service, network })
            }
            _ => None,
        };

        let state = self.control.lock();
        let plan = SurveyPlan { protocol, ..SurveyPlan::default() };
        let mut planner =
            AttemptPlanner { control: self.control, state: &state, source: &self.source, interfaces, can_call, plan };

        let mut attempts = Vec::new();
        for (ip, exit) in routes {
            attempts.push(planner.add(SocketAddr::new(ip, port), exit, service));
        }
        (attempts, planner.plan)
    }

    /// Makes the test connections (calls) that `explain` has planned, and checks the paths to the targets' hosts
    /// meanwhile. Adds the rows about the paths to the report, and then those of each attempt, which is one address of
    /// the destination.
    async fn make_attempts(
        &mut self,
        mut attempts: Vec<AddressAttempt>,
        plan: SurveyPlan,
        interfaces: &[InterfaceState],
    ) {
        let targets = plan.targets.clone();
        let (mut survey, paths) =
            tokio::join!(Survey::run(self.control, Some(&self.source), plan), paths::test(self.control, &targets));
        server_names::mark_refused_calls(self.control, &self.source, &self.to, &mut survey.calls).await;

        let mut are_all_answered = !survey.calls.is_empty();
        for attempt in &mut attempts {
            are_all_answered &= self.judge(attempt, &survey, interfaces);
        }

        // A refusal in one address family is only a warning if the other works, since most clients fall back to it.
        allow_fallback(&mut attempts, &survey);

        let leads_to_container =
            attempts.iter().any(|attempt| !attempt.targets.is_empty() && !attempt.to.ip().is_loopback());
        if paths.is_empty() && leads_to_container {
            self.steps.ok(StepKind::Path, "within this host");
        }
        for path in paths {
            // An answered call shows that the path carries traffic, whatever its own check has found.
            let mut on_node = (0..targets.len()).filter(|index| targets[*index].node == Some(path.node));
            let has_carried = are_all_answered || on_node.any(|index| survey.has_answered(index));
            path.report(&mut self.steps, has_carried);
        }

        for attempt in attempts {
            self.steps.append(attempt.steps);
        }
    }

    fn with_port(&self, port: u16) -> String {
        let host = &self.to.host;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// The state of the container's interfaces, and its route to each address.
    async fn look_inside(&self, addresses: Vec<IpAddr>) -> Result<SourceState, Error> {
        let control = self.control.clone();
        let source = self.source.clone();
        blocking(move || {
            let mut endpoints = Vec::new();
            for (endpoint, _) in &source.interfaces {
                let ifindex = control.lock().node.attachments.get(&endpoint.id).and_then(|attachment| attachment.index);
                endpoints.push((endpoint, ifindex));
            }

            control.namespace_of(&source.attachment)?.run(|| {
                let kernel = ContainerKernel::open()?;
                Ok(SourceState {
                    interfaces: endpoints
                        .iter()
                        .map(|(endpoint, ifindex)| kernel.interface(endpoint, *ifindex))
                        .collect(),
                    exits: addresses.iter().map(|ip| kernel.exit(*ip)).collect(),
                })
            })
        })
        .await
    }

    /// The `source` step. A fault fails it only later, if it concerns the destination.
    fn report_source(&mut self, inside: &Result<SourceState, Error>) {
        let name = &self.source.name;
        let addresses = self.source.interfaces.iter().map(|(endpoint, network)| {
            format!("{} on {}", listed(endpoint.addresses.iter().map(IpAddr::to_string)), network.name)
        });
        let addresses = addresses.collect::<Vec<_>>().join(", and ");

        match inside {
            Ok(inside) => match inside.interfaces.iter().find_map(|state| interface::fault(name, state, |_| true)) {
                Some(fault) => self.steps.impaired(StepKind::Source, fault.found),
                None => self.steps.ok(StepKind::Source, format!("{name} has {addresses}")),
            },
            Err(why) => {
                self.steps.untried(
                    StepKind::Source,
                    format!("{name} was assigned {addresses}, but cannot be inspected: {why}"),
                );
            }
        }
    }

    /// Adds the rows of `explain` for one address of the destination, after the test connections ("calls") were made.
    /// `survey` has what all hosts have observed of them, and `attempt` says which calls and target containers belong
    /// to this address. Returns whether all its calls were answered.
    fn judge(&self, attempt: &mut AddressAttempt, survey: &Survey, interfaces: &[InterfaceState]) -> bool {
        let calls = &survey.calls[attempt.calls.clone()];

        // Only the first call goes to the address as a program's would; the others probe its backends. If it was
        // answered, the failures that the tables have predicted are wrong. If not, the container's own interface may
        // be the cause.
        let answered_first = calls.first().filter(|call| survey.is_answered(call));
        if answered_first.is_some() {
            attempt.steps.overrule(StepResult::Ok, ", but the test connection succeeded");
        } else if let Some(fault) = self.source_fault(attempt, interfaces) {
            attempt.steps.fail(StepKind::Source, fault.found, fault.problem);
        }

        // Look for target containers with a fault, such as a closed port, and then for what has stopped each call.
        let faulty = servers::judge(&mut attempt.steps, survey, attempt.targets.clone());
        self.judge_calls(&mut attempt.steps, survey, calls, &faulty);
        if self.to.is_icmp {
            self.judge_ping(attempt, survey, interfaces);
        }

        let are_all_answered = calls.iter().all(|call| survey.is_answered(call));
        if let Some(call) = answered_first {
            self.report_answer(attempt, survey, call, are_all_answered && faulty.is_empty());
        }
        are_all_answered
    }

    /// Adds the `policy` rows for `calls`, and a `connect` row for each unanswered one whose failure has no row yet.
    /// `faulty` are the targets whose fault has been reported.
    fn judge_calls(&self, steps: &mut StepLog, survey: &Survey, calls: &[ObservedCall], faulty: &BTreeSet<usize>) {
        let refused = self.policy_judge(&self.control.lock().node).judge_calls(steps, survey, calls);

        let here = steps.here.clone();
        let judge = CallJudge { survey, client: &self.source.name, here: &here, faulty };
        for call in calls.iter().filter(|call| !survey.is_answered(call)) {
            let has_row = call.plan.is_expected_to_fail || refused.contains(&call.index);
            if !has_row {
                judge.explain(steps, call);
            }
        }
    }

    /// Adds the `policy` rows for a ping to one address, unless it would pass no TAP.
    fn judge_ping(&self, attempt: &mut AddressAttempt, survey: &Survey, interfaces: &[InterfaceState]) {
        if CallPath::of(&attempt.exit, interfaces) != CallPath::Tap || attempt.steps.has_failures() {
            return;
        }

        // No backend sees a ping to a virtual IP.
        let mut targets = survey.targets[attempt.targets.clone()].iter().map(|observed| &observed.target);
        let receiver = targets.find(|target| target.at == attempt.to);
        self.policy_judge(&self.control.lock().node).judge_ping(&mut attempt.steps, attempt.to.ip(), receiver);
    }

    fn policy_judge<'a>(&'a self, node: &'a NodeState) -> PolicyJudge<'a> {
        let name = self.name().map(|text| DestinationName::new(text, self.is_resolved_by_vxmesh));
        PolicyJudge { node, now: self.control.now(), source: Some(&self.source), name }
    }

    /// The destination's name. `None` if the user has given an address.
    fn name(&self) -> Option<&str> {
        Some(self.to.host.as_str()).filter(|host| host.parse::<IpAddr>().is_err())
    }

    /// Adds the `connect` row of `explain` for an address that has answered the test connection `call`.
    ///
    /// `is_faultless` says that no connection and no server has failed. Only then does a further row list the backends
    /// that no call has reached: otherwise that failure accounts for them.
    fn report_answer(&self, attempt: &mut AddressAttempt, survey: &Survey, call: &ObservedCall, is_faultless: bool) {
        let steps = &mut attempt.steps;
        let backends = attempt.targets.len();
        let unreached = attempt.targets.clone().filter(|index| !survey.has_answered(*index));
        let unreached: Vec<&String> = unreached.map(|index| &survey.targets[index].target.name).collect();

        let mut found = calls::answered(call, survey.protocol);
        if backends > 1 {
            found += &format!("; {} of {backends} backends answered", backends - unreached.len());
        }

        // With no known container behind it, the address may be a published port of another host. That host's proxy
        // completes a TCP handshake by itself, so the answer says nothing about the containers behind the port.
        let may_be_proxy = backends == 0 && survey.protocol == Protocol::Tcp;
        if may_be_proxy && let Some(port) = publishers::port_of_a_host(self.control, attempt.to) {
            report_answer_of_proxy(steps, attempt.to, &port, found);
        } else {
            steps.ok(StepKind::Connect, found);
        }

        if is_faultless && !unreached.is_empty() {
            steps.untried(StepKind::Backend, format!("no test connection was seen at {}", listed(unreached)));
        }
    }

    /// The fault of the interface that packets to an address need.
    fn source_fault(&self, attempt: &AddressAttempt, interfaces: &[InterfaceState]) -> Option<Fault> {
        let ip = attempt.to.ip();
        let on_link = self.source.interfaces.iter().position(|(_, network)| network.pool_of(ip).is_some());

        let mut needed = interfaces.iter().enumerate().filter(|(index, state)| match (on_link, &attempt.exit) {
            (_, RouteExit::Loopback) => false,
            (Some(on_link), _) => on_link == *index,
            (None, RouteExit::Interface(name)) => state.name.as_ref() == Some(name),
            (None, _) => true,
        });
        needed.find_map(|(_, state)| interface::fault(&self.source.name, state, |lost| lost.is_ipv4() == ip.is_ipv4()))
    }
}

/// Adds the rows for a connection that another host's proxy may have accepted at the published port `to`. `found`
/// describes the answer. What the answer does not prove counts as untried.
fn report_answer_of_proxy(steps: &mut StepLog, to: SocketAddr, port: &PortOfHost, found: String) {
    let hint = format!("trace it with `vxmesh explain --from-outside {to}`");
    steps.untried(
        StepKind::Backend,
        format!("the host accepts connections on a published port before they reach the container: {hint}"),
    );

    // The proxy accepts even while its host's daemon does not run, and nothing is forwarded then.
    if port.may_be_down {
        steps.untried(StepKind::Connect, found + ", but the port may belong to a host that is down");
    } else {
        steps.ok(StepKind::Connect, found);
    }
}

/// A TCP client that is refused at once goes on to the name's other address family. Many servers listen at 0.0.0.0
/// only, and many hosts have no IPv6.
fn allow_fallback(attempts: &mut [AddressAttempt], survey: &Survey) {
    if survey.protocol != Protocol::Tcp {
        return;
    }

    for (is_ipv6, other_family) in [(true, "IPv4"), (false, "IPv6")] {
        let (these, others): (Vec<_>, Vec<_>) =
            attempts.iter_mut().partition(|attempt| attempt.to.is_ipv6() == is_ipv6);
        let other_family_works = !others.is_empty() && others.iter().all(|attempt| works(attempt, survey));

        if other_family_works && these.iter().all(|attempt| is_refused_at_once(attempt, survey)) {
            let because = format!("; most programs fall back to {other_family}");
            for attempt in these {
                attempt.steps.overrule(StepResult::Impaired, &because);
            }
        }
    }
}

fn works(attempt: &AddressAttempt, survey: &Survey) -> bool {
    let calls = &survey.calls[attempt.calls.clone()];
    !attempt.steps.has_failures() && calls.iter().any(|call| survey.is_answered(call))
}

/// Whether all calls have failed without a wait, and not because of a broken interface.
fn is_refused_at_once(attempt: &AddressAttempt, survey: &Survey) -> bool {
    let calls = &survey.calls[attempt.calls.clone()];
    let has_broken_interface =
        attempt.steps.has_failed(StepKind::Source) || attempt.steps.has_failed(StepKind::Interface);
    !has_broken_interface
        && calls.iter().all(|call| matches!(call.outcome, ProbeOutcome::Refused | ProbeOutcome::Unreachable))
}
