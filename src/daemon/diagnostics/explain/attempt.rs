//! Plans the calls for one address of the destination, from the container's own route and from the tables.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use vxmesh_controlplane::tables::{EndpointRecord, NetworkRecord};
use vxmesh_datapath::core::policy::Direction;
use vxmesh_datapath::core::probe::{MAX_PROBE_TARGETS, MAX_PROBES};

use super::backends;
use super::multicast::GroupRoute;
use super::route::{NextHop, RouteLookup, ServiceOnNetwork, TraceTarget};
use super::rule_fix::attempt;
use super::source::TraceSource;
use super::steps::{StepFailed, StepKind, StepLog};
use super::survey::{CallPath, PlannedCall, SurveyPlan};
use crate::api::probe::InterfaceState;
use crate::daemon::Control;
use crate::daemon::shared::state::DaemonState;
use crate::host::inspect::container::RouteExit;

/// One address of the destination, with its part of the survey. Its first call goes to that address.
#[derive(Debug)]
pub(super) struct AddressAttempt {
    pub(super) to: SocketAddr,
    pub(super) exit: RouteExit,
    pub(super) steps: StepLog,
    /// Indices into the survey's calls.
    pub(super) calls: Range<usize>,
    /// Indices into the survey's targets.
    pub(super) targets: Range<usize>,
}

pub(super) struct AttemptPlanner<'a> {
    pub(super) control: &'a Control,
    pub(super) state: &'a DaemonState,
    pub(super) source: &'a TraceSource,
    /// One for each of the source's endpoints, if the container could be looked into.
    pub(super) interfaces: &'a [InterfaceState],
    /// Whether there is a port, an address from DNS, and a namespace to call from.
    pub(super) can_call: bool,
    pub(super) plan: SurveyPlan,
}

impl AttemptPlanner<'_> {
    /// Plans how `explain` tests one destination address of a container. Adds to `self.plan` the *targets*, which are
    /// the containers that may receive the traffic and will be watched, and the *calls*, which are test connections.
    /// Returns the steps checked so far, and the index ranges of the new calls and targets in the plan.
    ///
    /// `exit` is the route that the container's kernel has for `to`. `service` is given only if the user has named a
    /// service for which DNS returned no address; the route lookup is then skipped.
    pub(super) fn add(&mut self, to: SocketAddr, exit: RouteExit, service: Option<ServiceOnNetwork>) -> AddressAttempt {
        let first_call = self.plan.calls.len();
        let mut steps = StepLog::new(&self.control.options.name);

        let path = CallPath::of(&exit, self.interfaces);
        let mut has_route = exit != RouteExit::NoRoute;
        let group = GroupRoute::to(to.ip(), self.source, &self.control.plan.load());
        let hop = match (service, group) {
            (Some(service), _) => Ok(NextHop::Service(service, to)),
            (None, Some(group)) => {
                has_route = group.report(&mut steps, to, self.plan.protocol, &exit, self.interfaces);
                Ok(NextHop::Elsewhere)
            }
            (None, None) => self.route(&mut steps, to, &path, has_route),
        };
        // Backends can also be called directly if `to` is their virtual IP. A published port does not count: it leads
        // to a virtual IP, but is none itself.
        let is_vip = matches!(hop, Ok(NextHop::Service(_, vip)) if vip == to);

        let found_targets = hop.and_then(|hop| self.targets(&mut steps, hop));
        let is_expected_to_fail = found_targets.is_err();
        let targets = self.add_targets(found_targets.unwrap_or_default());

        // Call even if the tables predict a failure, because the real outcome counts more than the prediction.
        if self.can_call && has_route {
            // If the plan is full, further targets may have been left out.
            let has_more_targets = targets.end == MAX_PROBE_TARGETS;
            self.add_calls(
                PlannedCall { to, path, targets: targets.clone(), is_expected_to_fail, has_more_targets },
                is_vip,
            );
        }
        AddressAttempt { to, exit, steps, calls: first_call..self.plan.calls.len(), targets }
    }

    /// Returns the indices that `targets` have in the plan.
    fn add_targets(&mut self, targets: Vec<TraceTarget>) -> Range<usize> {
        let first = self.plan.targets.len();
        self.plan.targets.extend(targets);
        first..self.plan.targets.len()
    }

    /// One call to a virtual IP reaches one backend, and affinity or Maglev may keep it so. The others are called
    /// directly if they can be. Otherwise the call is repeated, which reaches all by round robin.
    fn add_calls(&mut self, first: PlannedCall, is_vip: bool) {
        let mut calls = vec![first.clone()];
        if first.targets.len() > 1 {
            for index in first.targets.clone() {
                let direct_call = if is_vip { self.direct_call(index) } else { None };
                calls.push(direct_call.unwrap_or_else(|| first.clone()));
            }
        }

        let room = MAX_PROBES - self.plan.calls.len();
        self.plan.calls.extend(calls.into_iter().take(room));
    }

    /// A call to the own address of the target at `index`. `None` if the source's rules refuse it: they may open the
    /// virtual IP, and not the backend's own address.
    fn direct_call(&self, index: usize) -> Option<PlannedCall> {
        let target = &self.plan.targets[index];
        let attempt = attempt(Direction::Egress, target.at, self.plan.protocol.number());
        let verdict = self.state.node.tables.judge(self.source.sending_interface(target.at.ip()), &attempt);
        if verdict.refusal().is_some() {
            return None;
        }

        let is_source = self.source.interfaces.iter().any(|(endpoint, _)| endpoint.id == target.id);
        let path = if is_source { CallPath::Loopback } else { CallPath::Tap };
        Some(PlannedCall {
            to: target.at,
            path,
            targets: index..index + 1,
            is_expected_to_fail: false,
            has_more_targets: false,
        })
    }

    /// Performs the `route` step of `explain`: finds where the source container's packets to `to` go, and logs the
    /// finding in `steps`. The container's own routing table (`path`, `has_route`) decides whether they reach vxmesh at
    /// all, and vxmesh's tables decide where they go from there.
    fn route(
        &self,
        steps: &mut StepLog,
        to: SocketAddr,
        path: &CallPath,
        has_route: bool,
    ) -> Result<NextHop, StepFailed> {
        let node = &self.state.node;
        let ip = to.ip();
        let name = &self.source.name;

        if *path == CallPath::Loopback {
            steps.ok(StepKind::Route, format!("{ip} is {name} itself, so these packets never leave the container"));
            // The container is its own target. For 127.0.0.1, which is in no subnet, any interface stands for it.
            let (endpoint, _) = self.source.interface_in_subnet_of(ip).unwrap_or(&self.source.interfaces[0]);
            return Ok(NextHop::Container(TraceTarget::new(node, endpoint, to)));
        }

        // The packets leave by an interface that is not vxmesh's, such as one on Docker's bridge.
        if let CallPath::Foreign(interface) = path {
            self.check_own_network_is_not_bypassed(steps, ip, interface)?;
            let is_overlay_address = node.tables.networks().any(|network| network.pool_of(ip).is_some());
            if !is_overlay_address {
                steps.ok(
                    StepKind::Route,
                    format!("{name} reaches {ip} through {interface}, which vxmesh does not manage"),
                );
                return Ok(NextHop::Elsewhere);
            }
            // The address is on an overlay network to which the container is not attached. The lookup says so.
        }

        let lookup =
            RouteLookup { node, plan: &self.control.plan.load(), now: self.control.now(), source: self.source };
        if !has_route {
            return Err(self.fail_without_route(steps, &lookup, to));
        }
        lookup.route(steps, to, self.plan.protocol)
    }

    /// Fails the `route` step if `ip` is on one of the container's overlay networks, although its packets leave by
    /// `interface`, which is not vxmesh's.
    fn check_own_network_is_not_bypassed(
        &self,
        steps: &mut StepLog,
        ip: IpAddr,
        interface: &str,
    ) -> Result<(), StepFailed> {
        let Some((_, network)) = self.source.interface_in_subnet_of(ip) else { return Ok(()) };
        let name = &self.source.name;
        let found = format!("{name} sends packets for {ip} through {interface} instead of network {}", network.name);
        Err(steps.fail_with_remedy(StepKind::Route, found, "check `ip route` in the container"))
    }

    /// Fails the `route` step of a container whose kernel has no route to `to`. That may be by design, as on an
    /// internal network: then vxmesh's `lookup` fails too, and has the better explanation.
    fn fail_without_route(&self, steps: &mut StepLog, lookup: &RouteLookup<'_>, to: SocketAddr) -> StepFailed {
        let mut lookup_steps = StepLog::new(&steps.here);
        if lookup.route(&mut lookup_steps, to, self.plan.protocol).is_err() {
            steps.append(lookup_steps);
            return StepFailed;
        }
        self.fail_for_lost_route(steps, to.ip(), self.source.interface_in_subnet_of(to.ip()))
    }

    /// The container should have a route to `ip`, and has none. `on_link` is its interface in the subnet of `ip`.
    fn fail_for_lost_route(
        &self,
        steps: &mut StepLog,
        ip: IpAddr,
        on_link: Option<&(EndpointRecord, NetworkRecord)>,
    ) -> StepFailed {
        let mut gateways = self.source.interfaces.iter().flat_map(|(endpoint, network)| endpoint.gateways(network));
        let via = match gateways.find(|gateway| gateway.is_ipv4() == ip.is_ipv4()) {
            Some(gateway) if on_link.is_none() => format!(" via {gateway}"),
            _ => String::new(),
        };

        let found = format!("{} has no route to {ip}", self.source.name);
        let remedy = format!("add a route{via} in the container, or restart or reattach the container");
        steps.fail_with_remedy(StepKind::Route, found, &remedy)
    }

    /// The containers behind `hop`, as many as the plan has room for. For a service, this is the `backend` step.
    fn targets(&self, steps: &mut StepLog, hop: NextHop) -> Result<Vec<TraceTarget>, StepFailed> {
        let room = MAX_PROBE_TARGETS - self.plan.targets.len();
        match hop {
            NextHop::Container(target) if room > 0 => Ok(vec![target]),
            NextHop::Container(_) | NextHop::Elsewhere => Ok(Vec::new()),
            NextHop::Service(service, vip) => self.ready_backends(steps, service, vip, room),
        }
    }

    /// The first `room` backends that take connections to `vip`. Fails if the service has no ready one.
    fn ready_backends(
        &self,
        steps: &mut StepLog,
        ids: ServiceOnNetwork,
        vip: SocketAddr,
        room: usize,
    ) -> Result<Vec<TraceTarget>, StepFailed> {
        let node = &self.state.node;
        let Some(service) = node.tables.get_service(&ids.service) else { return Ok(Vec::new()) };
        let network = node.tables.get_network(&ids.network).map_or("", |network| &network.name);

        let mut candidates = backends::of_service(self.control, self.state, service);
        candidates.retain(|backend| backend.network == network);
        backends::report(steps, &self.state.node, (service, network), &candidates)?;

        // Containers from before the network's second family have no address of it.
        let takes_any_family = vip.ip().is_unspecified();
        candidates.retain(|backend| {
            let has_family = backend.addresses.iter().any(|ip| takes_any_family || ip.is_ipv4() == vip.is_ipv4());
            backend.reason.is_none() && has_family
        });
        Ok(backends::targets(steps, node, &candidates, (vip, room)))
    }
}
