//! The state of one published port on this host, for `vxmesh explain --from-outside`.

use std::net::IpAddr;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{InterfaceAddress, PortClosedReason, Protocol, PublishedPortState};

use super::{EdgeSupervisor, ports};
use crate::api::probe::HostPort;
use crate::daemon::shared::state::locked;
use crate::host::error::Error;

/// A host of Kubernetes has an address for each service.
const MAX_REPORTED_ADDRESSES: usize = 1024;

/// Why a port is closed on this host. A cause on this host sorts first, and is the one that is reported.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ClosedCause {
    /// Whether the port is served on another host instead.
    is_elsewhere: bool,
    reason: String,
}

impl ClosedCause {
    fn here(reason: String) -> ClosedCause {
        ClosedCause { is_elsewhere: false, reason }
    }

    fn of(reason: &PortClosedReason) -> ClosedCause {
        let is_elsewhere =
            matches!(reason, PortClosedReason::IdleHere | PortClosedReason::Elsewhere(_) | PortClosedReason::Shared(_));
        ClosedCause { is_elsewhere, reason: reason.to_string() }
    }
}

impl EdgeSupervisor {
    /// Reports at which of this host's addresses a published port is open, or else why it is closed. Blocks.
    pub(in crate::daemon) fn port_state(&self, port: u16, protocol: Protocol) -> Result<HostPort, Error> {
        let own_addresses = ports::own_addresses(&self.shared)?.all;
        let (mut port_states, advertised_ip, underlay_ip) = {
            let mut state = self.shared.lock();
            (state.node.tables.published_port_states(&own_addresses), state.vtep(), state.underlay.vtep)
        };
        port_states.retain(|state| state.port.published == Some(port) && state.port.protocol == protocol);

        // The report also lists the host's addresses, with these two first. They can differ behind NAT.
        let mut report = report_of_addresses(own_addresses, advertised_ip, underlay_ip);
        report.is_engines = self.is_forwarded_by_rootless_engine(&port_states);
        report.open_in_docker = self.open_in_docker(&report.addresses, port, protocol);
        self.add_open_addresses_or_cause(&mut report, port, protocol, &port_states);
        Ok(report)
    }

    /// Those of this host's `addresses` at which Docker itself publishes the port.
    fn open_in_docker(&self, addresses: &[IpAddr], port: u16, protocol: Protocol) -> Vec<IpAddr> {
        let mut of_docker = self.shared.lock().engine_ports.clone();
        of_docker.0.retain(|(at, published)| at.port() == port && *published == protocol);
        addresses.iter().copied().filter(|ip| of_docker.at(*ip).next().is_some()).collect()
    }

    /// Whether rootless Podman forwards one of these ports itself, instead of vxmesh.
    fn is_forwarded_by_rootless_engine(&self, port_states: &[PublishedPortState]) -> bool {
        let by_engine = self.shared.published_by_engine();
        port_states.iter().any(|state| state.bindings.is_ok() && by_engine.contains(&state.owner))
    }

    /// Adds to `report` the addresses at which the port is open, or else why it is closed.
    fn add_open_addresses_or_cause(
        &self,
        report: &mut HostPort,
        port: u16,
        protocol: Protocol,
        port_states: &[PublishedPortState],
    ) {
        // Several services or containers may publish the port. It is open if it is for any of them.
        let mut causes = Vec::new();
        for port_state in port_states {
            report.closed_by_rules.extend(port_state.closed_by_rules.iter().map(|socket| socket.at.ip()));
            match self.open_addresses(port_state) {
                Ok(addresses) => report.open.extend(addresses),
                Err(cause) => causes.push(cause),
            }
        }
        // A UDP port stays open for a while after its containers' hosts have become unreachable.
        if protocol == Protocol::Udp {
            report.open.extend(self.lingering_addresses(port));
        }

        if report.open.is_empty() {
            // A cause on this host sorts before "the port is served on another host", and is the one to report.
            let cause = causes.into_iter().min();
            let cause =
                cause.unwrap_or_else(|| ClosedCause::here("the host does not know about the port yet".to_owned()));
            report.is_elsewhere = cause.is_elsewhere;
            report.closed = Some(cause.reason);
        }
    }

    /// The addresses at which the port of one service or container is open here. It is closed if the tables want no
    /// socket on this host, or if a wanted socket could not be opened.
    fn open_addresses(&self, port_state: &PublishedPortState) -> Result<Vec<IpAddr>, ClosedCause> {
        let wanted_sockets = match &port_state.bindings {
            Ok(sockets) => sockets,
            Err(reason) => return Err(ClosedCause::of(reason)),
        };

        let failures = self.closed_ports(&port_state.owner);
        match failures.into_iter().find(|failure| failure.port == port_state.port) {
            Some(failure) => Err(ClosedCause::here(failure.reason)),
            None => Ok(wanted_sockets.iter().map(|(socket, _)| socket.at.ip()).collect()),
        }
    }

    /// The addresses at which a UDP port stays open for a while although its containers are out of reach. It may well
    /// work meanwhile.
    fn lingering_addresses(&self, port: u16) -> Vec<IpAddr> {
        let edge = locked(&self.state);
        let Some(running) = &edge.running else { return Vec::new() };
        running.lingering.keys().filter(|socket| socket.at.port() == port).map(|socket| socket.at.ip()).collect()
    }
}

/// A report that has only the host's addresses: first the VTEP, then the `local` underlay address, then the others of
/// that interface, then the rest.
fn report_of_addresses(mut own: Vec<InterfaceAddress>, vtep: IpAddr, local: IpAddr) -> HostPort {
    let underlay = own.iter().find(|(_, ip)| *ip == local).map(|(interface, _)| interface.clone());
    own.order_by_key(|(interface, ip)| (*ip != vtep, *ip != local, Some(interface) != underlay.as_ref()));

    let addresses = own.iter().map(|(_, ip)| *ip).take(MAX_REPORTED_ADDRESSES).collect();
    let on_underlay = own.iter().filter(|(interface, ip)| *ip == vtep || Some(interface) == underlay.as_ref()).count();
    HostPort { addresses, on_underlay, ..HostPort::default() }
}
