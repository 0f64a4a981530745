//! Keeps the source ports of clients apart, so that a container's reply belongs to one flow only.
//!
//! Three tables hold clients: the edge process's flows, host processes, and remote clients. All three may show a client
//! as the gateway. And within one table, a flow to a virtual IP may end at the same backend as a direct flow.

use std::net::SocketAddr;

use super::state::{Nat, NatState};
use crate::core::conntrack::FlowKey;
use crate::core::edge::flows::with_next_client_ports;

/// The table that has a client's flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientTable {
    Edge,
    HostProcesses,
    RemoteClients,
}

impl Nat<'_> {
    /// Whether a new flow of the table `own` needs another source port, because a reply could belong to two flows.
    pub(super) fn is_client_port_taken(&self, own: ClientTable, flow_key: &FlowKey) -> bool {
        // NAT does not translate a ping's identifier. Of two pings with the same one, the later gets the replies.
        if !flow_key.is_connection() {
            return false;
        }

        // In other tables, any flow from this port counts, since it may not have its backend yet. Its own table lets a
        // client keep one port towards several servers, on which STUN and SIP rely.
        let NatState { flows, remote_clients, host_processes, handshakes, .. } = &*self.outside;
        let is_in_other_table = (own != ClientTable::Edge && flows.has_client(flow_key))
            || (own != ClientTable::HostProcesses && host_processes.has_client(flow_key, self.now))
            || (own != ClientTable::RemoteClients && remote_clients.has_client(flow_key, self.now));

        // The same ends may also be those of a container's egress, or of a connection that is older than this daemon.
        // Return paths know for themselves whether one of theirs with these ends gives way.
        is_in_other_table
            || flows.is_live(flow_key)
            || handshakes.is_taken(flow_key)
            || self.collides_at_backend(flow_key)
    }

    /// The key for a flow of the edge process, with another source port if its own is taken.
    pub(super) fn free_ingress_key(&self, flow_key: FlowKey) -> Option<FlowKey> {
        with_next_client_ports(flow_key).find(|candidate| !self.is_client_port_taken(ClientTable::Edge, candidate))
    }

    /// Whether a new flow may reach a backend with the same addresses and ports as a live flow of this host, because
    /// one of the two goes through a virtual IP. The balancer keeps two flows to virtual IPs apart by itself.
    fn collides_at_backend(&self, flow_key: &FlowKey) -> bool {
        let FlowKey { vni, protocol, inside, outside } = *flow_key;
        let Some(network) = self.plan.network(vni) else { return false };
        let Some(vip) = network.vip(inside.ip()) else {
            return self.inside.balancer.has_open_flow(vni, protocol, (inside, outside), self.now);
        };

        // Most clients have no other flow, which saves the look at each backend.
        let NatState { flows, host_processes, .. } = &*self.outside;
        if !flows.has_client(flow_key) && !host_processes.has_client(flow_key, self.now) {
            return false;
        }

        vip.backends.iter().any(|backend| {
            let port = vip.target_port_of(backend.ip, protocol, inside.port());
            let direct = FlowKey { inside: SocketAddr::new(backend.ip, port), ..*flow_key };
            flows.is_live(&direct) || host_processes.is_live(&direct, self.now)
        })
    }

    /// Forgets the flows that are over, but would still capture the replies to a new flow of the table `own`. `called`
    /// is that flow's key, and `seen` its key at the backend.
    pub(super) fn forget_earlier_flows(&mut self, own: ClientTable, called: &FlowKey, seen: &FlowKey) {
        let NatState { flows, remote_clients, host_processes, .. } = self.outside;
        if own != ClientTable::RemoteClients {
            remote_clients.forget(seen);
        }
        if own != ClientTable::HostProcesses {
            host_processes.forget(called);
        }
        if let Some(ended) = flows.find(seen).filter(|_| !flows.is_live(seen)) {
            flows.remove(ended);
        }

        // For a closed flow to this backend, the balancer would give the replies a virtual IP as their source.
        let FlowKey { vni, protocol, inside, outside } = *seen;
        let balancer = &mut self.inside.balancer;
        if called == seen && !balancer.has_open_flow(vni, protocol, (inside, outside), self.now) {
            balancer.make_room(vni, protocol, (inside, outside));
        }
    }
}
