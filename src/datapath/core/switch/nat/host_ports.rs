//! Ports of this host that a rule opens to one container, although the egress deny list has them.
//!
//! The container's firewall cannot end such a flow when the rule goes: `allow any` still passes it, and so does a
//! container that has no rule left.

use std::sync::Arc;

use crate::core::conntrack::FlowKey;
use crate::core::plan::{Egress, ForwardTarget, Plan};
use crate::core::policy::EndpointPolicy;

/// Whether the deny list lets a container's flow out, or else a rule of the container.
pub(super) fn may_leave(plan: &Plan, egress: &Egress, from: Option<ForwardTarget>, flow_key: &FlowKey) -> bool {
    let FlowKey { inside, outside, protocol, .. } = *flow_key;
    if egress.rules.allow_from(inside.ip(), outside, protocol) {
        let sender = match from {
            Some(ForwardTarget::Port(tap)) => egress.rules.forward.sender(tap, inside.ip()),
            _ => inside.ip(),
        };
        return egress.rules.refusing_docker_rule(sender, outside, protocol).is_none();
    }

    let Some(ForwardTarget::Port(port)) = from else { return false };
    egress.rules.is_host_service(outside)
        && !egress.rules.is_guarded(outside, protocol)
        && plan.policy(port).is_some_and(|policy| policy.opens_host_port(protocol, outside.port()))
}

/// The container of a flow, if there is no packet to tell it.
pub(super) fn sender_of(plan: &Plan, flow_key: &FlowKey) -> Option<ForwardTarget> {
    Some(plan.network(flow_key.vni)?.neighbor(flow_key.inside.ip())?.target)
}

/// Whether a flow goes to a port of this host that is closed to its container.
pub(super) fn is_closed_host_port(plan: &Plan, flow_key: &FlowKey) -> bool {
    let egress = plan.network(flow_key.vni).and_then(|network| network.exit.as_deref());
    let Some(egress) = egress.filter(|egress| egress.rules.own.contains(&flow_key.outside.ip())) else { return false };
    // Just after a start, the container may not be attached again yet.
    let from = sender_of(plan, flow_key);
    from.is_some()
        && egress.binding(flow_key.outside, flow_key.protocol).is_none()
        && !may_leave(plan, egress, from, flow_key)
}

/// The policies of the last plan that open ports of the host. Only a change of one is worth a look at all flows.
#[derive(Default)]
pub(super) struct HostPolicies(Vec<Arc<EndpointPolicy>>);

impl HostPolicies {
    /// Takes the policies of a new plan. Returns whether one has changed or gone.
    pub(super) fn update(&mut self, plan: &Plan) -> bool {
        let present = plan.policies().filter(|policy| policy.has_host_rules()).cloned().collect();
        let before = std::mem::replace(&mut self.0, present);
        // Both are in the order of the TAPs.
        let mut present = self.0.iter();
        !before.iter().all(|old| present.any(|new| Arc::ptr_eq(old, new)))
    }
}
