//! The balancer's state, and the lookups that all its parts need.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::affinity::AffinityTable;
use super::attempts::{BackendBackoff, FlowAttempts};
use super::conntrack::{BalancerStats, Conntrack, SharedFlowState};
use super::context::{DnatRoute, GeneratedFrame, SocketPair};
use super::direct_clients::DirectClients;
use super::flow::ConntrackEntry;
use super::fragments::FragmentTracker;
use super::slab::FlowIndex;
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::conntrack::{FlowSide, FlowTuple};
use crate::core::limits::bounds;
use crate::core::limits::token_bucket::{KeyedRateLimiter, TokenRate};
use crate::core::plan::schedule::{hash_ip, mix};
use crate::core::plan::{NetworkPlan, PortId};
use crate::wire::vxlan::Vni;

const CONNTRACK_LIMIT: usize = bounds::MAX_FLOWS;

/// The rate limit for a container's new flows. A busy proxy opens some thousand flows a second. A SYN flood would keep
/// the workers of both hosts from other packets.
const NEW_FLOW_LIMIT: TokenRate = TokenRate::per_second(bounds::NEW_FLOW_RATE, 10_000);

/// The rate limit for a container's connections that are picked up in mid-stream. The others wait for their next
/// segment.
const FLOW_PICKUP_LIMIT: TokenRate = TokenRate::per_second(1000, 10_000);

/// The rate limit for a container's flows that are retried at another backend. Beyond it, the client gets the refusal.
const BACKEND_RETRY_LIMIT: TokenRate = TokenRate::per_second(5000, 1000);

/// The translation of a first fragment, which the later ones get too.
#[derive(Clone, Copy)]
pub(super) enum FragmentTranslation {
    Out(DnatRoute),
    In(SocketPair),
}

/// State of a virtual IP that has had flows.
pub(super) struct SchedulerState {
    pub(super) version: u64,
    /// Position of the next backend in the scheduler's table.
    pub(super) turn: u64,
}

/// The progress of the sweep and of the review.
#[derive(Default)]
pub(super) struct ConntrackSweep {
    pub(super) hand: FlowIndex,
    pub(super) next: Now,
    pub(super) review: Option<FlowReview>,
    /// Backends whose flows must be reset.
    pub(super) resetting: BTreeSet<(Vni, IpAddr)>,
    /// Backends that will soon be detached.
    pub(super) draining: BTreeSet<(Vni, IpAddr)>,
    pub(super) out: Vec<GeneratedFrame>,
}

pub(super) struct FlowReview {
    pub(super) at: FlowIndex,
    pub(super) next: Now,
    /// The plan has changed since the review began: another review must follow.
    pub(super) again: bool,
}

/// The flows of a shard's clients, and the state of the schedulers.
pub struct Balancer {
    pub(super) flows: Conntrack,
    pub(super) fragments: FragmentTracker<FragmentTranslation>,
    pub(super) affinity: AffinityTable,
    pub(crate) direct_clients: DirectClients,
    pub(super) new_flow_limiter: KeyedRateLimiter<PortId>,
    pub(super) pickup_limiter: KeyedRateLimiter<PortId>,
    pub(super) attempts: FlowAttempts,
    pub(super) backoff: BackendBackoff,
    pub(super) retries: KeyedRateLimiter<Option<PortId>>,
    pub(super) services: SeededMap<(Vni, IpAddr), SchedulerState>,
    pub(super) seed: u64,
    /// After a restart, the time until which the plan may be incomplete.
    pub(super) grace: Option<Now>,
    /// As in the last plan: the addresses of local endpoints whose TAPs are not open yet.
    pub(super) unopened: BTreeSet<(Vni, IpAddr)>,
    /// Saved flows of external clients. The edge process reports those that are still open, and the rest is then
    /// dropped.
    pub(super) unadopted: SeededMap<FlowTuple, ConntrackEntry>,
    pub(super) sweep: ConntrackSweep,
}

impl Balancer {
    /// `seed` keys the hash tables.
    pub fn new(seed: u64) -> Balancer {
        Balancer {
            flows: Conntrack::new(seed, CONNTRACK_LIMIT),
            fragments: FragmentTracker::new(seed),
            affinity: AffinityTable::new(seed),
            direct_clients: DirectClients::new(seed),
            new_flow_limiter: KeyedRateLimiter::new(seed, NEW_FLOW_LIMIT),
            pickup_limiter: KeyedRateLimiter::new(seed, FLOW_PICKUP_LIMIT),
            attempts: FlowAttempts::new(seed),
            backoff: BackendBackoff::new(seed),
            retries: KeyedRateLimiter::new(seed, BACKEND_RETRY_LIMIT),
            services: map::map(seed),
            seed,
            grace: None,
            unopened: BTreeSet::new(),
            unadopted: map::map(seed),
            sweep: ConntrackSweep::default(),
        }
    }

    /// Shares the limit of flows, and the backends' loads, with other shards. Call this before the first flow.
    pub(crate) fn share_limit(&mut self, of_host: SharedFlowState) {
        self.flows.loads.shared = Some(of_host.by_backend.clone());
        self.flows.of_host = of_host;
    }

    /// Whether packets on this network may belong to a flow.
    #[inline]
    pub fn is_busy(&self, network: &NetworkPlan) -> bool {
        self.flows.len() > 0 && (network.has_servers() || self.grace.is_some())
    }

    pub fn stats(&self) -> BalancerStats {
        self.flows.stats
    }

    /// The number of open flows to these backends.
    pub fn live(&self, vni: Vni, backends: &[IpAddr]) -> u64 {
        backends.iter().map(|ip| u64::from(self.flows.live(vni, *ip))).sum()
    }

    /// Looks up a packet's flow and sender, and removes the flow if it has expired. `opens`: the packet begins a
    /// connection, and so does not belong to a closed one.
    pub(super) fn live_flow(&mut self, tuple: &FlowTuple, opens: bool, now: Now) -> Option<(FlowIndex, FlowSide)> {
        let (id, sender) = self.flows.find(tuple)?;
        let flow = self.flows.get(id)?;
        if flow.is_expired(now) {
            self.expire(id);
            return None;
        }
        if sender == FlowSide::Client && opens && flow.state.is_closed() {
            match flow.state.is_time_wait() {
                true => self.flows.retire(id),
                false => drop(self.flows.remove(id)),
            }
            return None;
        }
        Some((id, sender))
    }

    /// Whether this 5-tuple belongs to a flow of any protocol that is neither closed nor expired.
    pub(crate) fn has_open_flow(&self, vni: Vni, protocol: u8, ends: SocketPair, now: Now) -> bool {
        let found = self.flows.find(&FlowTuple::between(vni, protocol, ends));
        let flow = found.and_then(|(id, _)| self.flows.get(id));
        flow.is_some_and(|flow| !flow.state.is_closed() && !flow.is_expired(now))
    }

    /// Removes the flow that has this 5-tuple in either direction.
    pub fn make_room(&mut self, vni: Vni, protocol: u8, ends: SocketPair) {
        if let Some((id, _)) = self.flows.find(&FlowTuple::between(vni, protocol, ends)) {
            self.expire(id);
        }
    }

    /// The backend of a client's flow to a virtual IP, or to a host's published port.
    pub fn backend_of(&self, vni: Vni, protocol: u8, (client, called): SocketPair) -> Option<IpAddr> {
        let flow = self.flow_of_client(vni, protocol, (client, called))?;
        Some(flow.backend()).filter(|backend| *backend != called.ip())
    }

    /// The source and destination of a client's flow as its backend sees them.
    pub(crate) fn ends_at_backend(&self, vni: Vni, protocol: u8, ends: SocketPair) -> Option<SocketPair> {
        Some(self.flow_of_client(vni, protocol, ends)?.to_backend())
    }

    fn flow_of_client(&self, vni: Vni, protocol: u8, ends: SocketPair) -> Option<&ConntrackEntry> {
        let (id, sender) = self.flows.find(&FlowTuple::between(vni, protocol, ends))?;
        self.flows.get(id).filter(|_| sender == FlowSide::Client)
    }

    /// The state of a virtual IP. From now on, [`Balancer::replan`] looks for its changes.
    pub(super) fn scheduler_state(&mut self, key: (Vni, IpAddr), version: u64) -> &mut SchedulerState {
        let seed = mix(self.seed ^ u64::from(key.0.get()));
        self.services.entry(key).or_insert(SchedulerState { version, turn: hash_ip(seed, key.1) })
    }

    pub(super) fn expire(&mut self, id: FlowIndex) {
        if let Some(flow) = self.flows.remove(id) {
            self.flows.stats.expired += u64::from(flow.has_service());
        }
    }
}
