//! The NAT tables, and what the data plane asks about them. Only the common shard has flows here.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::host_ports::{HostPolicies, is_closed_host_port};
use super::udp_sources::move_to_published;
use crate::core::Now;
use crate::core::balance::FragmentTracker;
use crate::core::conntrack::{FlowKey, SharedFlowKeys};
use crate::core::edge::EdgeFlowId;
use crate::core::edge::flows::{NatStats, NatTable};
use crate::core::edge::handshakes::IngressHandshakes;
use crate::core::edge::message::{EdgeOrder, EdgeQuotaReached};
use crate::core::edge::return_paths::ReturnPaths;
use crate::core::edge::server_name::ServerNameCheck;
use crate::core::plan::{Egress, OtherFamilyLimits, Plan, PortId, UdpSourcePorts};
use crate::core::stand_in::{StandInLog, StandInUse, stand_in};
use crate::core::switch::overlay::OverlayState;
use crate::wire::frame::View;
use crate::wire::vxlan::Vni;

/// After its start, a daemon resets no unknown connections for this long.
pub(super) const NAT_STARTUP_GRACE: Duration = Duration::from_secs(60);

/// The switch's NAT state: for the edge process, for remote clients and for host processes.
pub struct NatState {
    pub(super) flows: NatTable,
    /// For each client that entered at another host: that host's VTEP, and the client's source port there.
    pub(super) remote_clients: ReturnPaths<(IpAddr, u16)>,
    /// Ingress SYNs that no container has answered yet.
    pub(super) handshakes: IngressHandshakes,
    /// The real addresses of this host's processes, which containers see as the gateway.
    pub(super) host_processes: ReturnPaths<SocketAddr>,
    pub(crate) stand_ins: StandInLog,
    /// Ports of first fragments. Later fragments have none, and follow the first.
    pub(super) fragments: FragmentTracker<(u16, u16)>,
    /// Limits of the edge process that were reached.
    pub(super) full: Vec<EdgeQuotaReached>,
    pub(super) orders: Vec<EdgeOrder>,
    /// Server names that have yet to go to their containers' shards.
    pub(super) server_names: Vec<(PortId, ServerNameCheck)>,
    /// Whether the edge process has reported all its flows. Until then, an unknown flow may be one
    /// of them.
    pub(super) complete: bool,
    /// Connections that were lost with an edge process, and whose containers still need a reset.
    pub(super) lost: Vec<EdgeFlowId>,
    /// Whether flows without a container wait for the end of [`NAT_STARTUP_GRACE`].
    has_stranded_flows: bool,
    /// The network that the last packet from outside has entered.
    pub(super) entered: Option<Vni>,
    /// The edge's TAP.
    pub(super) port: Option<PortId>,
    /// The TAP of `vxmesh0`.
    pub(super) host: Option<PortId>,
    /// The node id of each host, with the VTEP by which `remote_clients` knows it.
    pub(super) nodes: Vec<([u8; 32], IpAddr)>,
    /// As in the last plan that had egress.
    udp_sources: Arc<UdpSourcePorts>,
    /// Likewise.
    other_family: Arc<OtherFamilyLimits>,
    host_policies: HostPolicies,
}

/// Does NAT for one packet or report: the tables, with the networks that they translate for.
pub(in crate::core::switch) struct Nat<'a> {
    pub(crate) outside: &'a mut NatState,
    pub(crate) inside: &'a mut OverlayState,
    pub(crate) plan: &'a Plan,
    pub(crate) now: Now,
}

impl NatState {
    pub(crate) fn new(seed: u64) -> NatState {
        NatState {
            flows: NatTable::new(seed),
            remote_clients: ReturnPaths::new(seed),
            handshakes: IngressHandshakes::new(seed),
            host_processes: ReturnPaths::new(seed),
            stand_ins: StandInLog::default(),
            fragments: FragmentTracker::new(seed),
            full: Vec::new(),
            orders: Vec::new(),
            server_names: Vec::new(),
            complete: false,
            lost: Vec::new(),
            has_stranded_flows: false,
            entered: None,
            port: None,
            host: None,
            nodes: Vec::new(),
            udp_sources: Arc::default(),
            other_family: Arc::default(),
            host_policies: HostPolicies::default(),
        }
    }

    /// Makes this the state of one among several shards, which all get the same `udp_flows`.
    pub(crate) fn share(&mut self, mut udp_flows: SharedFlowKeys, seed: u64) {
        udp_flows.seed(seed);
        self.remote_clients.share_udp_flows(udp_flows.clone());
        self.flows.share_udp_flows(udp_flows);
    }

    /// Applies a new plan.
    pub(crate) fn replan(&mut self, plan: &Plan, now: Now) {
        self.port = plan.edge();
        self.host = plan.host();
        self.redirect_moved_hosts(plan);

        // A container's UDP flows move to its published port once that has opened.
        if let Some(Egress { udp_sources, .. }) = plan.exit() {
            let before = std::mem::replace(&mut self.udp_sources, udp_sources.clone());
            if before != *udp_sources {
                self.orders.extend(move_to_published(plan, &self.flows, &before, udp_sources));
            }
        }

        // A container's firewall cannot end the flows of a family that its rules close: it sees only the gateway.
        if let Some(Egress { other_family, .. }) = plan.exit()
            && std::mem::replace(&mut self.other_family, other_family.clone()) != *other_family
        {
            self.end_flows(self.flows.flows_beyond(other_family), now);
        }

        // End the flows to ports of the host that the new rules close.
        if self.host_policies.update(plan) {
            self.end_flows(self.flows.egress_flows(|flow_key| is_closed_host_port(plan, flow_key)), now);
        }

        self.end_stranded_flows(plan, now);
    }

    /// Closes the egress and ingress flows of containers that are gone. Otherwise their peers would wait for hours.
    pub(super) fn end_stranded_flows(&mut self, plan: &Plan, now: Now) {
        let stranded = self.flows.stranded(|vni, ip| {
            plan.network(vni).is_some_and(|network| network.neighbor(ip).is_some() || network.vip(ip).is_some())
        });

        // Just after a start, the plan may lack containers that still run. Only clients that can move do not wait.
        let (ending, waiting): (Vec<_>, Vec<_>) =
            stranded.into_iter().partition(|flow| now >= NAT_STARTUP_GRACE || self.can_move(plan, *flow));
        self.has_stranded_flows = !waiting.is_empty();
        self.end_flows(ending, now);
    }

    /// Whether a flow is that of an external UDP client, and its container is not about to get its TAP back.
    fn can_move(&mut self, plan: &Plan, flow: EdgeFlowId) -> bool {
        self.flows.udp_client(flow).is_some()
            && self.flows.ends(flow).is_some_and(|flow_key| !plan.awaits_tap(flow_key.vni, flow_key.inside.ip()))
    }

    /// Ends the flows that have waited in vain for their containers after a start.
    pub(crate) fn tick(&mut self, plan: &Plan, now: Now) {
        if self.has_stranded_flows && now >= NAT_STARTUP_GRACE {
            self.end_stranded_flows(plan, now);
        }
    }

    /// Remembers the own address of a flow's external client, in case the container does not see it.
    pub(super) fn record_client(&mut self, flow: EdgeFlowId, flow_key: &FlowKey, client: IpAddr, now: Now) {
        self.flows.record_client(flow, client);
        if flow_key.outside.ip() == stand_in(client) {
            self.stand_ins.add(StandInUse { protocol: flow_key.protocol, shown: flow_key.outside, client, at: now });
        }
    }

    pub(super) fn end_flows(&mut self, flows: Vec<EdgeFlowId>, now: Now) {
        for flow in flows {
            self.flows.end(flow, now);
            self.orders.push(EdgeOrder::End { flow });
        }
    }

    /// Updates return paths when a host's address has changed. Its processes, and its containers that use a published
    /// port, keep their connections.
    fn redirect_moved_hosts(&mut self, plan: &Plan) {
        let Some(egress) = plan.exit() else { return };
        if egress.nodes().eq(self.nodes.iter().copied()) {
            return;
        }

        let moved = egress.moved_hosts(&self.nodes);
        self.nodes = egress.nodes().collect();
        if !moved.is_empty() {
            self.remote_clients.redirect(|(vtep, port)| (*moved.get(&vtep).unwrap_or(&vtep), port));
        }
    }

    /// The edge's TAP.
    pub(crate) fn port(&self) -> Option<PortId> {
        self.port
    }

    /// When to probe lost connections, or to end stranded ones.
    #[inline]
    pub(crate) fn due(&self) -> Option<Now> {
        if !self.lost.is_empty() {
            return Some(Now::ZERO);
        }
        if self.has_stranded_flows { Some(NAT_STARTUP_GRACE) } else { None }
    }

    /// Whether there are return paths to other hosts.
    #[inline]
    pub(crate) fn has_remote_clients(&self) -> bool {
        !self.remote_clients.is_empty()
    }

    /// The network of the last frame from outside, after
    /// [`FrameVerdict::Tunnel`](crate::core::switch::FrameVerdict::Tunnel).
    pub fn entered(&self) -> Option<Vni> {
        self.entered
    }

    /// Whether a packet of the edge process belongs to a known flow.
    pub(crate) fn knows_flow(&self, view: &View) -> bool {
        EdgeFlowId::at(view.destination).is_some_and(|flow| self.flows.get(flow).is_some())
    }

    pub fn stats(&self) -> NatStats {
        self.flows.stats()
    }

    /// How often there was no room for the return path of a connection.
    pub(crate) fn return_paths_refused(&self) -> u64 {
        self.remote_clients.refused + self.host_processes.refused
    }

    /// The UDP flows that full tables have evicted while they were in use.
    pub(crate) fn evicted_in_use(&self) -> u64 {
        self.flows.evicted_in_use + self.remote_clients.evicted_in_use + self.host_processes.evicted_in_use
    }

    /// Takes the edge process's limits that were reached since the last call.
    pub(crate) fn take_full(&mut self) -> Vec<EdgeQuotaReached> {
        std::mem::take(&mut self.full)
    }

    #[inline]
    pub(crate) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    /// Takes the orders for the edge process since the last call. Send them before any frame.
    pub fn take_orders(&mut self) -> Vec<EdgeOrder> {
        std::mem::take(&mut self.orders)
    }

    /// Handles the exit of the edge process. Clients that entered at other hosts stay.
    pub(crate) fn lose_edge(&mut self, now: Now) {
        self.lost.extend(self.flows.lose_all(now));
        self.forget_edge();
    }

    /// Forgets what the edge process has reported, before the daemon connects to it again.
    pub(crate) fn forget_edge(&mut self) {
        self.flows.forget_live();
        self.orders.clear();
        self.complete = false;
    }
}
