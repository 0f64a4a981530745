//! What gets around a container's guard, as problems of `status`.

use vxmesh_controlplane::tables::{Protocol, listed};

use super::super::needs::{BridgeNeeds, RuleReach};
use super::{BridgeGuard, ClientVerdicts};
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::net::netlink::{MovedTraffic, ReplyPorts, can_route_by_port};

const OWN_RULES_REMEDY: &str = "only a network has these rules, so give them to the container or its service";

impl BridgeGuard {
    /// The problem of the container `name` if a bridge leads around its egress rules.
    pub(in crate::daemon) fn egress_bypass(&self, name: &str, needs: &BridgeNeeds) -> Option<ActiveProblem> {
        let first = self.finder.bridges.first().filter(|_| needs.egress != RuleReach::Nowhere && !needs.is_paused)?;
        let (interface, remedy) = match self.uncovered_default_route(needs) {
            uncovered if self.has_own_way_out => (
                uncovered.unwrap_or(&first.attached.link.name),
                "vxmesh leaves the routes of a VPN or a gateway container alone, so keep the container off Docker's \
                 bridges",
            ),
            None => return None,
            Some(interface) if needs.ways_out.is_empty() => {
                (interface, "make that network internal, or connect the container to a vxmesh network that is not")
            }
            Some(interface) => (interface, OWN_RULES_REMEDY),
        };
        Some(codes::bypass_by_interface(name, format!("{interface:?}"), "rules", remedy))
    }

    /// The problem of the container `name` if a bridge leads around its ingress rules, or around a rate that it has.
    pub(in crate::daemon) fn other_bypass(
        &self,
        name: &str,
        needs: &BridgeNeeds,
        has_rate: bool,
    ) -> Option<ActiveProblem> {
        let interface = self.bridge_with_default_route.as_ref()?;
        let has_open_port = needs.ports.iter().any(|run| !run.address.is_loopback());
        let is_unfiltered = !self.has_bridge_within(needs.ingress);

        let (limit, remedy) = if needs.ingress != RuleReach::Nowhere && has_open_port && is_unfiltered {
            ("ingress rules", OWN_RULES_REMEDY)
        } else if has_rate && (!self.holds_egress(needs) || has_open_port) {
            match self.bridges_within(RuleReach::GatewayBridge).next() {
                Some(_) => ("rate", "restart the container, so that it no longer has an interface on Docker's bridge"),
                None => ("rate", "disconnect the container from that network, or make the network internal"),
            }
        } else {
            return None;
        };
        Some(codes::bypass_by_interface(name, format!("{interface:?}"), limit, remedy))
    }

    /// The problem of the container `name` if its filter, or the replies of its UDP ports, cannot be as they should.
    pub(in crate::daemon) fn shortcoming(&self, name: &str, needs: &BridgeNeeds) -> Option<ActiveProblem> {
        let has_udp_port = needs.ports.iter().any(|run| run.protocol == Protocol::Udp);
        let (effect, why) = match self.filter_error() {
            Some(why) if self.closed_ports.is_empty() => ("some connections there bypass its rules".to_owned(), &**why),
            Some(why) => (format!("its ports {} answer no client from outside", port_list(&self.closed_ports)), &**why),
            None if matches!(self.refused, ClientVerdicts::TooMany) && self.holds_ingress(needs) => (
                "its published ports are closed".to_owned(),
                "its ingress rules have thousands of subnets and hundreds of ports",
            ),
            None if self.moved == MovedTraffic::All && has_udp_port && !can_route_by_port() => (
                "its published UDP ports may not answer".to_owned(),
                "routing rules cannot name ports before Linux 4.17",
            ),
            None => return None,
        };
        Some(codes::bridge_unfiltered(name, effect, why))
    }
}

/// `80/tcp, 5000-5010/udp`.
fn port_list(ports: &[ReplyPorts]) -> String {
    listed(ports.iter().map(|(protocol, ports)| match ports.start() == ports.end() {
        true => format!("{}/{protocol}", ports.start()),
        false => format!("{}-{}/{protocol}", ports.start(), ports.end()),
    }))
}
