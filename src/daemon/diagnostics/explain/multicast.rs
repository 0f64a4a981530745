//! The `route` step for a multicast or broadcast address. Such packets stay on the network to which they are sent.

use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::tables::{NetworkRecord, listed};
use vxmesh_datapath::core::plan::Plan;
use vxmesh_datapath::wire::protocol::Protocol;

use super::source::TraceSource;
use super::steps::{StepKind, StepLog};
use crate::api::probe::InterfaceState;
use crate::host::inspect::container::RouteExit;

/// A container's way to a group address.
pub(super) struct GroupRoute<'a> {
    source: &'a TraceSource,
    /// The networks on which the container can send to the address. A program may choose any of them, as mDNS does.
    networks: Vec<&'a NetworkRecord>,
}

impl<'a> GroupRoute<'a> {
    /// `None` for a unicast address.
    pub(super) fn to(ip: IpAddr, source: &'a TraceSource, plan: &Plan) -> Option<GroupRoute<'a>> {
        let mut networks: Vec<_> = source.interfaces.iter().map(|(_, network)| network).collect();
        networks.retain(|network| plan.network(network.vni).is_some_and(|planned| planned.is_group(ip)));
        if networks.is_empty() { None } else { Some(GroupRoute { source, networks }) }
    }

    /// Adds the `route` rows. Returns whether to send a test datagram. It would take the container's route `exit`, so
    /// it shows something only if that leads to a network with `--opt multicast`.
    pub(super) fn report(
        &self,
        steps: &mut StepLog,
        to: SocketAddr,
        protocol: Protocol,
        exit: &RouteExit,
        interfaces: &[InterfaceState],
    ) -> bool {
        let group_exit = self.classify_exit(exit, interfaces);
        let forwarding_networks = listed(self.networks.iter().filter(|it| it.multicast()).map(|network| &network.name));
        if forwarding_networks.is_empty() {
            self.report_not_forwarded(steps, to.ip(), group_exit);
            return false;
        }

        let kind = group_kind(to.ip());
        steps
            .ok(StepKind::Route, format!("{kind} is forwarded on {forwarding_networks}, because of `--opt multicast`"));
        // Without a port, the user has not asked for TCP.
        if protocol == Protocol::Tcp && to.port() != 0 {
            let found = format!("TCP cannot connect to a {kind} address");
            steps.fail_with_remedy(StepKind::Route, found, &format!("use {to}/udp"));
            return false;
        }

        if matches!(group_exit, GroupExit::Network(network) if network.multicast()) {
            return true;
        }
        // The route leads elsewhere. That is no failure, because a program can choose the interface.
        let name = &self.source.name;
        let found = format!(
            "no test datagram was sent: programs in {name} must send on its interface on {forwarding_networks}"
        );
        steps.untried(StepKind::Connect, found);
        false
    }

    /// Adds the row for a container that has no network with `--opt multicast`.
    fn report_not_forwarded(&self, steps: &mut StepLog, ip: IpAddr, exit: GroupExit) {
        let networks = listed(self.networks.iter().map(|network| &network.name));
        let found = format!("{} is not forwarded to the containers on {networks}", group_kind(ip));
        let remedy = "use a network that was created with `--opt multicast`";

        // It may well work on such an interface, as on a macvlan network, so the step does not fail.
        if let GroupExit::UnmanagedInterface(ifname) = exit {
            let name = &self.source.name;
            let route = format!("{name} sends to {ip} through {ifname}, which vxmesh does not manage");
            steps.impaired(StepKind::Route, format!("{route}; {found}: {remedy}"));
        } else {
            steps.fail_with_remedy(StepKind::Route, found, remedy);
        }
    }

    /// `interfaces` has the state of each of the source's interfaces, in the same order.
    fn classify_exit<'e>(&'e self, exit: &'e RouteExit, interfaces: &[InterfaceState]) -> GroupExit<'e> {
        let RouteExit::Interface(ifname) = exit else { return GroupExit::NoInterface };
        let Some(index) = interfaces.iter().position(|state| state.name.as_ref() == Some(ifname)) else {
            return GroupExit::UnmanagedInterface(ifname);
        };
        let (_, network) = &self.source.interfaces[index];
        GroupExit::Network(network)
    }
}

/// Where the container's kernel sends a datagram for the group, unless a program chooses an interface.
#[derive(Clone, Copy)]
enum GroupExit<'a> {
    /// To one of the container's vxmesh networks.
    Network(&'a NetworkRecord),
    /// To an interface with this name, such as that of Docker's bridge.
    UnmanagedInterface(&'a str),
    /// There is no route, or the kernel names no interface.
    NoInterface,
}

fn group_kind(ip: IpAddr) -> &'static str {
    if ip.is_multicast() { "multicast" } else { "broadcast" }
}
