//! Conntrack garbage collection. A sweep removes expired flows. A review revalidates all flows after a change of
//! backends. Both run in short steps, so that packets do not wait.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::balancer::{Balancer, FlowReview};
use super::context::{GeneratedFrame, SocketPair};
use super::flow::ConntrackEntry;
use super::reset;
use super::slab::FlowIndex;
use crate::core::Now;
use crate::core::plan::{BackendHealth, ForwardTarget, HostOutage, IngressTarget, NetworkPlan, Plan, Vip, VipBackend};
use crate::wire::frame::tcp::{ACK, RST};
use crate::wire::mac::Mac;
use crate::wire::vxlan::Vni;

/// How long the sweep takes for all flows.
const CONNTRACK_SWEEP_PERIOD: Duration = Duration::from_secs(10);
/// Flows in one step of the sweep.
const FLOWS_PER_SWEEP_STEP: FlowIndex = 1024;
/// Flows in one step of a review.
const FLOWS_PER_REVIEW_STEP: FlowIndex = 4096;
/// The maximum number of resets in one step of a review.
const MAX_RESETS_PER_STEP: usize = 256;
/// A draining backend does not wait for UDP flows that have been idle for this many seconds: UDP has no FIN.
const DRAIN_IDLE_SECS: u32 = 3;
/// Time between two steps of a review.
const REVIEW_STEP_INTERVAL: Duration = Duration::from_millis(1);

/// The fate of a flow after a review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlowFate {
    /// The flow stays, and its backend is valid in this version of the virtual IP.
    Keep(u64),
    /// The plan may be incomplete after a restart: decide later.
    Wait,
    /// The flow is removed, and its next packet starts a new one.
    Forget,
    /// The flow is removed, and both ends get a TCP reset.
    Reset,
}

impl Balancer {
    /// Starts a review of all flows if backends have changed, or containers are gone.
    /// [`Balancer::tick`] continues the review.
    pub fn replan(&mut self, plan: &Plan) {
        self.unopened.clone_from(&plan.unopened);

        let mut changed = false;
        self.services.retain(|(vni, ip), service| {
            let vip = plan.network(*vni).and_then(|network| network.vip(*ip));
            let version = vip.map_or(0, |vip| vip.version);
            changed |= version != service.version;
            service.version = version;
            // After a restart, the virtual IP may still be missing in the plan.
            vip.is_some() || self.grace.is_some()
        });
        if changed || self.flows.ports().any(|port| !plan.has_port(port)) {
            self.review();
        }
    }

    /// Decides the fate of a flow with the current plan. `again`: the client has retransmitted its SYN.
    pub(super) fn fate(&self, network: Option<&NetworkPlan>, flow: &ConntrackEntry, now: Now, again: bool) -> FlowFate {
        let there = network.is_some_and(|network| network.neighbor(flow.backend()).is_some());
        if !flow.has_service() && there {
            let is_stuck = network.is_some_and(|network| follows_port(network, flow, again));
            return if is_stuck { FlowFate::Forget } else { FlowFate::Keep(0) };
        }

        let vip = network.and_then(|network| service(network, flow));
        let backend = vip.filter(|_| there).and_then(|vip| vip.backend(flow.backend()));
        let unanswered = flow.state.is_opening();
        match (vip, backend) {
            (Some(vip), Some(backend)) if outlasts_stall(network, flow, backend) => FlowFate::Keep(vip.version),
            (Some(vip), Some(backend)) => fate_with_backend(flow, vip, backend, now, again),
            _ if self.awaits_backend(network, flow, now) => FlowFate::Wait,
            (Some(vip), None) if unanswered && !vip.is_down() => FlowFate::Forget,
            _ if flow.has_service() && flow.is_tcp() && !flow.state.is_closed() => FlowFate::Reset,
            _ => FlowFate::Forget,
        }
    }

    /// Whether a flow waits for a backend that the plan lacks, because the daemon has just started.
    fn awaits_backend(&self, network: Option<&NetworkPlan>, flow: &ConntrackEntry, now: Now) -> bool {
        if flow.version != 0 || self.grace.is_none_or(|end| end <= now) {
            return false;
        }

        // A connection cannot move, so it loses nothing by waiting. A UDP client would get no answers meanwhile.
        let can_move = !flow.has_connection()
            && network.is_some_and(|network| !flow.has_service() || service(network, flow).is_some());
        !can_move || self.unopened.contains(&(flow.vni, flow.backend()))
    }

    /// When to call [`Balancer::tick`] next.
    pub fn due(&self) -> Option<Now> {
        let review = self.sweep.review.as_ref().map(|review| review.next);
        let hand = if self.flows.len() > 0 { Some(self.sweep.next) } else { None };
        [review, hand, self.grace].into_iter().flatten().min()
    }

    /// Continues the sweep and the review. [`Balancer::notices`] returns the frames to send.
    pub fn tick(&mut self, plan: &Plan, now: Now) {
        if self.grace.is_some_and(|end| end <= now) {
            self.grace = None;
            self.review();
        }
        if self.sweep.next <= now {
            self.sweep_step(now);
        }
        if self.sweep.review.as_ref().is_some_and(|review| review.next <= now) {
            self.review_step(plan, now);
        }
    }

    /// Takes the frames to send since the last call.
    pub fn notices(&mut self) -> Vec<GeneratedFrame> {
        std::mem::take(&mut self.sweep.out)
    }

    #[inline]
    pub(crate) fn has_notices(&self) -> bool {
        !self.sweep.out.is_empty()
    }

    /// Resets all flows to these backends.
    pub(crate) fn reset_backends(&mut self, vni: Vni, backends: &[IpAddr]) {
        self.sweep.resetting.extend(backends.iter().map(|ip| (vni, *ip)));
        self.review();
    }

    /// Removes idle UDP flows to these backends, which will soon be detached. Connections continue until they close.
    pub(crate) fn drain_backends(&mut self, vni: Vni, backends: &[IpAddr]) {
        self.sweep.draining.extend(backends.iter().map(|ip| (vni, *ip)));
        self.review();
    }

    /// Starts a review of all flows.
    pub(super) fn review(&mut self) {
        match &mut self.sweep.review {
            Some(review) => review.again = true,
            None => self.sweep.review = Some(FlowReview { at: 0, next: Now::ZERO, again: false }),
        }
    }

    /// Does the next step of the sweep.
    fn sweep_step(&mut self, now: Now) {
        let end = self.flows.end();
        let from = if self.sweep.hand < end { self.sweep.hand } else { 0 };
        let to = from.saturating_add(FLOWS_PER_SWEEP_STEP).min(end);
        for id in from..to {
            if self.flows.get(id).is_some_and(|flow| flow.is_expired(now)) {
                self.expire(id);
            }
        }
        self.backoff.purge(now);
        // Wrap now. By the next step, new flows may have moved the end, and the hand would only ever chase those.
        self.sweep.hand = if to < end { to } else { 0 };
        self.sweep.next = now + CONNTRACK_SWEEP_PERIOD / end.div_ceil(FLOWS_PER_SWEEP_STEP).max(1);
    }

    /// Does the next step of the review.
    fn review_step(&mut self, plan: &Plan, now: Now) {
        let Some(mut review) = self.sweep.review.take() else { return };
        let end = self.flows.end();
        let to = review.at.saturating_add(FLOWS_PER_REVIEW_STEP).min(end);
        let before = self.sweep.out.len();
        while review.at < to && self.sweep.out.len() < before + MAX_RESETS_PER_STEP {
            self.review_flow(plan, review.at, now);
            review.at += 1;
        }

        review.next = now + REVIEW_STEP_INTERVAL;
        if review.at < end {
            self.sweep.review = Some(review);
        } else if review.again {
            self.sweep.review = Some(FlowReview { at: 0, next: now + REVIEW_STEP_INTERVAL, again: false });
        } else {
            self.sweep.resetting.clear();
            self.sweep.draining.clear();
        }
    }

    /// Checks one load-balanced flow during a sweep of the table, and keeps it, removes it, or resets both its ends. A
    /// flow ends if it has expired, or if its client or backend is gone from `plan`, the current forwarding state.
    fn review_flow(&mut self, plan: &Plan, id: FlowIndex, now: Now) {
        let Some(flow) = self.flows.get(id) else { return };
        if flow.is_expired(now) {
            return self.expire(id);
        }

        let network = plan.network(flow.vni);
        // The client has left the TAP that the flow came from.
        if is_abandoned(network, flow) {
            self.flows.remove(id);
            return;
        }

        // `load` names the backend that a service has chosen for the flow. If all flows to it are to be reset, only an
        // open TCP connection gets RSTs; any other is just removed.
        if flow.load().is_some_and(|backend| self.sweep.resetting.contains(&backend)) {
            match network.filter(|_| flow.is_tcp() && !flow.state.is_closed()) {
                Some(network) => self.reset_flow(network, id),
                None => drop(self.flows.remove(id)),
            }
            return;
        }

        // This backend is draining before it is detached. UDP has no FIN, so an idle flow counts as finished.
        let is_idle_udp = !flow.has_connection() && flow.age(now) >= DRAIN_IDLE_SECS;
        if is_idle_udp && flow.load().is_some_and(|backend| self.sweep.draining.contains(&backend)) {
            self.flows.remove(id);
            return;
        }

        self.review_backend(network, id, now);
    }

    /// Keeps a flow if its backend is still valid in `network`, and otherwise ends it. `network` is `None` if the plan
    /// does not have the flow's network.
    #[inline]
    fn review_backend(&mut self, network: Option<&NetworkPlan>, id: FlowIndex, now: Now) {
        let Some(flow) = self.flows.get(id) else { return };
        let is_retransmitted_syn = false;
        match (self.fate(network, flow, now, is_retransmitted_syn), network) {
            (FlowFate::Keep(version), _) => {
                let neighbor = network.and_then(|network| network.neighbor(flow.backend()));
                if let Some(vip) = network.and_then(|network| service(network, flow)) {
                    // This registers the virtual IP if it is new here, so that later plans are checked for its changes.
                    self.scheduler_state((flow.vni, vip.ip), version);
                }
                self.flows.confirm(id, version, neighbor.copied(), None);
            }
            // The plan may still be incomplete after a restart, so a later sweep decides.
            (FlowFate::Wait, _) => {}
            (FlowFate::Reset, Some(network)) => self.reset_flow(network, id),
            (FlowFate::Reset | FlowFate::Forget, _) => drop(self.flows.remove(id)),
        }
    }

    /// Removes a flow, and sends each end an RST on behalf of the other.
    pub(super) fn reset_flow(&mut self, network: &NetworkPlan, id: FlowIndex) {
        let Some(flow) = self.flows.remove(id) else { return };
        self.flows.stats.reset += 1;

        let client = network.client(flow.client(), flow.port());
        let backend = network.neighbor(flow.backend()).copied();
        if let Some(client) = client {
            let macs = (network.router_mac, client.mac);
            self.notify(&flow, client.target, macs, flow.to_client(), flow.numbers_to_client());
        }

        let shown = if flow.is_hairpin() { Some(network.router_mac) } else { client.map(|c| c.mac) };
        if let (Some(backend), Some(mac)) = (backend, shown) {
            let macs = (mac, backend.mac);
            self.notify(&flow, backend.target, macs, flow.to_backend(), flow.numbers_to_backend());
        }
    }

    fn notify(
        &mut self,
        flow: &ConntrackEntry,
        target: ForwardTarget,
        macs: (Mac, Mac),
        ends: SocketPair,
        (sequence, acknowledged): (u32, u32),
    ) {
        let mut frame = Vec::new();
        reset::write(&mut frame, macs, ends, (sequence, acknowledged, RST | ACK));
        self.sweep.out.push(GeneratedFrame { vni: flow.vni, target, frame });
    }
}

/// Whether the flow's client has left the TAP that the flow came from.
fn is_abandoned(network: Option<&NetworkPlan>, flow: &ConntrackEntry) -> bool {
    let Some(port) = flow.port() else { return false };
    let client = network.and_then(|network| network.client(flow.client(), Some(port)));
    client.is_none_or(|client| client.target != ForwardTarget::Port(port))
}

/// The service behind the flow's original destination: a virtual IP, or a host's published port.
pub(super) fn service<'a>(network: &'a NetworkPlan, flow: &ConntrackEntry) -> Option<&'a Arc<Vip>> {
    network.vip(flow.called()).or_else(|| {
        let ingress = published_target(network, flow)?;
        network.vip(ingress.to.ip()).filter(|_| ingress.vni == network.vni)
    })
}

/// Where the host's published port leads now, if the client has called one.
fn published_target(network: &NetworkPlan, flow: &ConntrackEntry) -> Option<IngressTarget> {
    let called = SocketAddr::new(flow.called(), flow.ports().1);
    network.exit.as_ref()?.binding(called, flow.protocol)
}

/// Whether a flow follows its published port to another container, as after the death of the first one's host.
/// `again`: the client has retransmitted its SYN.
fn follows_port(network: &NetworkPlan, flow: &ConntrackEntry, again: bool) -> bool {
    // A quiet UDP client has missed no reply yet, and would lose the datagram that shows the outage.
    let is_cut_off = !flow.has_connection() && network.outage_at(flow.backend()).is_some();
    if !flow.is_waiting(again) && !is_cut_off {
        return false;
    }

    let Some(target) = published_target(network, flow) else { return false };
    network.may_move_flow(flow.backend(), target.to.ip(), flow.has_had_reply())
}

/// Whether a flow waits for a backend whose host has stalled, however old its last reply is.
fn outlasts_stall(network: Option<&NetworkPlan>, flow: &ConntrackEntry, backend: &VipBackend) -> bool {
    backend.standing == BackendHealth::Silent
        && flow.has_had_reply()
        && network.and_then(|network| network.outage_at(backend.ip)) == Some(HostOutage::Stalled)
}

/// Decides the fate of a flow whose backend still belongs to the virtual IP.
fn fate_with_backend(flow: &ConntrackEntry, vip: &Vip, backend: &VipBackend, now: Now, again: bool) -> FlowFate {
    let connected = flow.has_connection();
    let unanswered = flow.state.is_opening() && !backend.is_usable();
    match backend.standing {
        BackendHealth::Unhealthy if !connected => FlowFate::Forget,
        BackendHealth::Silent if !flow.is_tcp() && !flow.is_answered(now) => FlowFate::Forget,
        _ if unanswered && again => FlowFate::Forget,
        // `Keep` with the flow's old version makes the next packet decide again: by then the flow
        // may have timed out, or the client may have sent a new SYN.
        BackendHealth::Silent if !connected => FlowFate::Keep(flow.version),
        _ if unanswered => FlowFate::Keep(flow.version),
        _ => FlowFate::Keep(vip.version),
    }
}
