//! Scheduling: chooses the backend of a new flow by round robin, least connections, Maglev or affinity.

use std::net::{IpAddr, SocketAddr};

use super::balancer::Balancer;
use super::conntrack::ConntrackFull;
use super::context::{DnatRoute, OriginalDestination, PacketContext};
use super::flow::{ConntrackEntry, FlowOrigin};
use crate::core::Now;
use crate::core::conntrack::{FlowSide, TcpSegment};
use crate::core::plan::schedule::{hash_ip, mix};
use crate::core::plan::{ForwardTarget, Neighbor, NetworkPlan, PortId, Scheduler, Vip, VipBackend};
use crate::core::stand_in::is_stand_in;
use crate::core::stats::drops::DropReason;
use crate::wire::vxlan::Vni;

/// The maximum number of backends that are tried for a new flow.
const MAX_SCHEDULING_TRIES: usize = 256;

/// A flow that needs a backend.
pub(super) struct NewFlow<'a> {
    pub(super) network: &'a NetworkPlan,
    pub(super) now: Now,
    pub(super) called: OriginalDestination<'a>,
    pub(super) opening: &'a FlowOrigin,
    /// Backends that have refused the flow.
    pub(super) refused: &'a [IpAddr],
}

impl NewFlow<'_> {
    /// The address that the client has dialed, or for a host's published port, the virtual IP or endpoint behind it.
    #[inline]
    fn destination(&self) -> SocketAddr {
        let (_, dialed_port) = self.opening.ports;
        self.called.behind.unwrap_or(SocketAddr::new(self.opening.called, dialed_port))
    }

    /// Whether only this host can judge the client, because `backend` would not see its address, and this host has not
    /// received the backend's rules yet.
    #[inline]
    fn awaits_rules_of(&self, backend: IpAddr) -> bool {
        let FlowOrigin { vni, port, client, .. } = *self.opening;
        let Some(egress) = self.network.exit.as_ref().filter(|egress| port == Some(egress.port)) else { return false };
        egress.other_family.awaits_rules(vni, backend) && (is_stand_in(client) || self.network.is_gateway(client))
    }

    /// A client that calls the virtual IP itself means the very port, and one of a published port the service there.
    fn backend_port(&self, backend: IpAddr, target: u16) -> u16 {
        let Some((_, vip)) = self.called.service.filter(|(_, vip)| !vip.former_ports.is_empty()) else { return target };

        let is_from_edge = self.network.exit.as_ref().is_some_and(|egress| self.opening.port == Some(egress.port));
        if is_from_edge || self.opening.called != vip.ip {
            vip.target_port_of(backend, self.opening.protocol, target)
        } else {
            target
        }
    }
}

/// The backends in the scheduler's table from the position `place` on, and then the fallback backends, which get only
/// what the others refuse.
#[inline]
fn backends_from(vip: &Vip, place: u64) -> impl Iterator<Item = IpAddr> {
    let regular = vip.around(place).take(MAX_SCHEDULING_TRIES);
    let fallback = vip.around_fallback(place).take(MAX_SCHEDULING_TRIES);
    regular.chain(fallback).map(|backend| backend.ip)
}

impl Balancer {
    /// Creates a flow for a packet that has none. A TCP flow needs a SYN.
    pub(super) fn open(
        &mut self,
        context: PacketContext,
        called: OriginalDestination,
        port: PortId,
        ports: (u16, u16),
        segment: Option<&TcpSegment>,
    ) -> Result<DnatRoute, DropReason> {
        let PacketContext { network, now, .. } = context;
        if segment.is_some_and(|segment| !segment.opens()) {
            return Err(DropReason::NoFlow);
        }
        if called.service.is_some_and(|(_, vip)| vip.is_down()) {
            return Err(DropReason::NoBackend);
        }
        if !self.new_flow_limiter.take(port, now, 1) {
            return Err(DropReason::FlowRate);
        }

        let opening = &context.opening(port, ports);
        self.begin(&NewFlow { network, now, called, opening, refused: &[] }, segment)
    }

    /// Begins a flow to a backend that has not refused it.
    pub(super) fn begin(&mut self, new: &NewFlow, segment: Option<&TcpSegment>) -> Result<DnatRoute, DropReason> {
        let NewFlow { network, now, called, opening, .. } = *new;
        let (flow, neighbor) = self.choose(new)?;
        let ends = flow.to_backend();
        let hairpin = flow.is_hairpin();

        let id = self.flows.insert(flow, now).map_err(|ConntrackFull| DropReason::FlowTableFull)?;
        self.flows.see(id, FlowSide::Client, segment, now);

        let service = called.service.map(|(_, vip)| vip);
        if let Some((vip, timeout)) = service.and_then(|vip| Some((vip, vip.affinity?))) {
            self.affinity.record((network.vni, vip.ip, opening.client), ends.1.ip(), now, timeout);
        }
        Ok(if hairpin { DnatRoute::Back(ends) } else { DnatRoute::Backend(neighbor, ends) })
    }

    /// Chooses the backend for a new load-balanced flow, and the source port that the backend will see. Returns the
    /// conntrack entry, not yet inserted, and the backend's MAC and location.
    ///
    /// Backends that have refused this flow are skipped. Those in backoff, because they have lately refused another
    /// flow, are tried last.
    fn choose(&mut self, new: &NewFlow) -> Result<(ConntrackEntry, Neighbor), DropReason> {
        let NewFlow { network, now, called, opening, refused } = *new;
        let destination = new.destination();

        // The scheduler may prefer one backend (by affinity or least connections). The others follow in the order of
        // its table. A published port may also lead to a single container, which is then the only candidate.
        let (preferred, others) = match called.service {
            Some((_, vip)) => {
                let (preferred, table_position) = self.run_scheduler(vip, opening, now);
                (preferred, Some(backends_from(vip, table_position)))
            }
            None => (Some(destination.ip()), None),
        };
        let candidates = preferred.into_iter().chain(others.into_iter().flatten());

        // `try_backend` sets this if a backend has no free source port for the flow.
        let mut has_port_clash = false;
        let mut previous = None;
        let mut in_backoff = Vec::new();
        for ip in candidates {
            // A backend may stand in the table several times in a row.
            let is_repeated = previous.replace(ip) == Some(ip);
            if is_repeated || refused.contains(&ip) || new.awaits_rules_of(ip) {
                continue;
            }

            let backend = SocketAddr::new(ip, new.backend_port(ip, destination.port()));
            if let Some(until) = self.backoff.until((network.vni, opening.protocol, backend), now) {
                in_backoff.push((until, backend));
            } else if let Some(chosen) = self.try_backend(new, backend, &mut has_port_clash) {
                return Ok(chosen);
            }
        }

        // Only backends in backoff are left. The one whose refusal is oldest may listen by now.
        in_backoff.sort_unstable();
        for (_, backend) in in_backoff {
            if let Some(chosen) = self.try_backend(new, backend, &mut has_port_clash) {
                return Ok(chosen);
            }
        }
        Err(if has_port_clash { DropReason::FlowClash } else { DropReason::NoBackend })
    }

    /// A flow to this backend. `None` if the backend is gone, or no source port is free. `clash` says that an earlier
    /// backend had no free port, and is updated.
    fn try_backend(
        &mut self,
        new: &NewFlow,
        backend: SocketAddr,
        clash: &mut bool,
    ) -> Option<(ConntrackEntry, Neighbor)> {
        let NewFlow { network, now, called, opening, .. } = *new;
        let neighbor = network.neighbor(backend.ip()).copied()?;
        let hairpin = opening.port.is_some_and(|port| neighbor.target == ForwardTarget::Port(port));
        let version = called.service.map_or(0, |(version, _)| version);
        let flow = ConntrackEntry::new(opening, backend, version, now);
        let mut flow = flow.of_kind(hairpin, called.service.map(|(_, vip)| vip.ip));
        flow.neighbor = Some(neighbor);

        // The first backend nearly always has a free port. At the others, only the client's own is tried.
        let has_port = self.allocate_source_port(&mut flow, !*clash, now);
        *clash = !has_port;
        if has_port { Some((flow, neighbor)) } else { None }
    }

    /// Applies the service's affinity or scheduler to a new flow. Returns the backend to try first, if one is
    /// preferred, and the position in the scheduler's table at which the search for another begins.
    fn run_scheduler(&mut self, vip: &Vip, opening: &FlowOrigin, now: Now) -> (Option<IpAddr>, u64) {
        let FlowOrigin { vni, client, ports, protocol, .. } = *opening;
        let service = self.scheduler_state((vni, vip.ip), vip.version);

        if vip.affinity.is_some() {
            // The client's address hashes to the same backend on all hosts. The affinity table is only needed to keep a
            // client with its backend after the set of backends has changed.
            let place = mix(hash_ip(0, client));
            let kept = self.affinity.find(&(vni, vip.ip, client), now);
            let kept = kept.filter(|ip| vip.backend(*ip).is_some_and(VipBackend::is_usable));
            return (kept.or_else(|| vip.backend_by_hash(place)), place);
        }

        if vip.scheduler == Scheduler::Maglev {
            let flow = u64::from(ports.0) << 32 | u64::from(ports.1) << 8 | u64::from(protocol);
            return (None, mix(hash_ip(0, client) ^ flow));
        }

        // Round robin: each new flow starts one position further in the table.
        service.turn = service.turn.wrapping_add(1);
        let place = service.turn;
        if vip.scheduler != Scheduler::LeastConn {
            return (None, place);
        }

        (self.least_loaded(vip, vni, place), place)
    }

    /// The backend with the fewest flows for its weight. Of several such, the next in turn from `place` on.
    #[inline]
    fn least_loaded(&self, vip: &Vip, vni: Vni, place: u64) -> Option<IpAddr> {
        // The new flow counts too, so that weights matter among idle backends.
        let loads =
            vip.around(place).map(|backend| (u64::from(self.flows.loads.of_host((vni, backend.ip))) + 1, backend));

        // Compares load / weight, by cross-multiplying.
        let (_, least) = loads
            .min_by(|(load_a, a), (load_b, b)| (load_a * u64::from(b.weight)).cmp(&(load_b * u64::from(a.weight))))?;
        Some(least.ip)
    }
}
