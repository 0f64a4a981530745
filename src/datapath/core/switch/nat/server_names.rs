//! Connections to ports 443 and 80 that a name may allow. Sites of one CDN share their addresses, so the edge process
//! holds such a connection until the container's shard has judged its TLS server name, or its HTTP host.

use std::net::SocketAddr;

use super::packet::OutboundPacket;
use super::state::{Nat, NatState};
use crate::core::conntrack::FlowKey;
use crate::core::edge::message::EdgeOrder;
use crate::core::edge::server_name::ServerNameCheck;
use crate::core::edge::{EdgeFlowId, FIRST_UNPRIVILEGED_PORT};
use crate::core::plan::{ForwardTarget, PortId};
use crate::core::policy::{Attempt, Direction, EndpointPolicy, HTTP_PORT, HTTPS_PORT, PolicyVerdict, is_public};
use crate::wire::frame::protocol;

impl Nat<'_> {
    /// Decides whether the edge process must read the TLS server name or HTTP host of a new connection, and hold the
    /// connection until the container's policy has judged that name.
    ///
    /// The SYN has passed the policy already, but perhaps only because its address came from the DNS answer for an
    /// allowed name. Other sites may share that address, so the name must be checked again.
    pub(super) fn needs_server_name(&self, packet: &OutboundPacket) -> bool {
        let OutboundPacket { arrival, egress, flow_key: FlowKey { inside, outside, .. }, .. } = *packet;
        let ForwardTarget::Port(port) = arrival.from else { return false };
        if ![HTTPS_PORT, HTTP_PORT].contains(&outside.port()) {
            return false;
        }

        // Rules by name do not apply to a port that a host of the cluster has published.
        if egress.binding(outside, protocol::TCP).is_some() {
            return false;
        }

        let by_address = self.judge_by_address(port, outside);
        let policy = self.plan.policy(port);
        // A rule that denies a name overrides one that allows the address.
        let has_denied_names = policy.is_some_and(EndpointPolicy::enforces_denied_names);
        let address_suffices = matches!(by_address, PolicyVerdict::Allow(_)) && !has_denied_names;
        !address_suffices || is_name_worth_reading(policy, inside, outside)
    }

    /// What the policy of the container at `port` says about a TCP connection to `server`, if no name is known.
    #[inline]
    fn judge_by_address(&self, port: PortId, server: SocketAddr) -> PolicyVerdict {
        let attempt = Attempt {
            direction: Direction::Egress,
            peer: server.ip(),
            mac: None,
            protocol: protocol::TCP,
            port: server.port(),
            names: &[],
        };
        self.plan.judge(port, &attempt)
    }

    /// Takes the name that the edge process has read. If the container is not attached again yet, the edge repeats it.
    pub(super) fn on_server_name(&mut self, flow: EdgeFlowId, name: Option<String>) {
        let Some(FlowKey { vni, inside, outside, .. }) = self.outside.flows.ends(flow) else { return };
        let holder = self.plan.network(vni).and_then(|network| network.neighbor(inside.ip()));
        if let Some(ForwardTarget::Port(port)) = holder.map(|holder| holder.target) {
            let check = ServerNameCheck { flow, container: inside, server: outside, name };
            self.outside.server_names.push((port, check));
        }
    }
}

/// Whether to read the name of a connection that its address already allows. Rules by name can then keep it alive when
/// the rule by address is removed. The exception is a source port below 1024, which the edge process does not preserve
/// for a connection that it holds.
#[inline]
fn is_name_worth_reading(policy: Option<&EndpointPolicy>, client: SocketAddr, server: SocketAddr) -> bool {
    policy.is_some_and(EndpointPolicy::has_name_rules)
        && is_public(server.ip())
        && client.port() >= FIRST_UNPRIVILEGED_PORT
}

impl NatState {
    #[inline]
    pub(crate) fn has_server_names(&self) -> bool {
        !self.server_names.is_empty()
    }

    /// Takes the names for the containers' shards, each with its container's TAP.
    pub(crate) fn take_server_names(&mut self) -> Vec<(PortId, ServerNameCheck)> {
        std::mem::take(&mut self.server_names)
    }

    /// Lets a held connection go on, or resets both of its sides.
    pub(crate) fn conclude(&mut self, check: &ServerNameCheck, is_allowed: bool) {
        let flow = check.flow;
        // Meanwhile, another connection may have got the id.
        if !self.flows.ends(flow).is_some_and(|key| key.inside == check.container && key.outside == check.server) {
            return;
        }

        self.orders.push(match is_allowed {
            true => EdgeOrder::ReleaseName { flow, name: check.name.clone() },
            false => EdgeOrder::End { flow },
        });
    }
}
