//! Serves the daemon: reports all listeners and flows when it connects, then executes its orders.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{SendFlags, send};

use super::state::EdgeState;
use crate::core::edge::EdgeFlowId;
use crate::core::edge::inspector::NameInspector;
use crate::core::edge::message::{
    ContainerSocket, EdgeOrder, EdgeReport, EdgeShortage, EgressFailure, IngressMapping, encode,
};

impl EdgeState {
    /// Accepts a new daemon, and reports all listeners and flows to it.
    pub(super) fn greet(&mut self) {
        let shared = &mut self.shared;
        if !shared.link.accept() {
            return;
        }
        tracing::info!("a daemon has connected");
        if let Some(daemon) = &shared.link.daemon
            && let Err(e) = shared.watch_orders(daemon)
        {
            tracing::warn!("cannot register the daemon's connection with epoll: {e}");
            return shared.link.hang_up();
        }
        let flows = self.datagrams.flows.quotas.most().try_into().unwrap_or(u32::MAX);
        shared.link.report(&EdgeReport::Room { flows });
        self.listeners.report_known(shared);
        self.datagrams.report_known(shared);
        self.tcp.report_known(shared);
        // The new daemon binds every port that is not among the listeners above.
        self.descriptors.first_lost = None;
        self.descriptors.reported = None;
        self.report_port_room();
        self.shared.link.report(&EdgeReport::Complete);
    }

    /// Executes the orders that have arrived.
    pub(super) fn read_orders(&mut self) {
        while let Some((orders, mut socket)) = self.shared.link.read() {
            for order in orders {
                self.execute(order, &mut socket);
            }
            self.fit_connection_quota();
        }
    }

    /// Carries out one order of the daemon in the edge process. `socket` is the descriptor that came with the order's
    /// message, if any.
    fn execute(&mut self, order: EdgeOrder, socket: &mut Option<OwnedFd>) {
        let shared = &mut self.shared;
        match order {
            // New egress TCP connections.
            EdgeOrder::Connect { flow, from, to } => self.connect_tcp(flow, from, to),
            EdgeOrder::ConnectPrivileged { flow, from, to } => self.connect_from_low_port(flow, from, to, socket),

            // Connections whose data is held until the daemon has allowed their TLS server name or HTTP host.
            EdgeOrder::ConnectTls { flow, from, to } => {
                self.connect_tcp(flow, from, to);
                self.tcp.hold(flow, NameInspector::tls());
            }
            EdgeOrder::ConnectHttp { flow, from, to } => {
                self.connect_tcp(flow, from, to);
                self.tcp.hold(flow, NameInspector::http());
            }
            EdgeOrder::ReleaseName { flow, name } => self.tcp.release(flow, name.as_deref(), shared),

            // New egress UDP flows.
            EdgeOrder::Relay { flow, from, to } => self.relay_udp(flow, from, to),
            EdgeOrder::RelayFrom { flow, from, to, listeners, keep_port } => {
                self.relay_udp_preferring_published_port(flow, from, to, &listeners, keep_port);
            }
            // These ports of the host are about to be published, so egress flows must give them up.
            EdgeOrder::Vacate { ports } => self.datagrams.vacate(&ports, shared),

            // ICMP.
            EdgeOrder::Echo { flow, to, dont_fragment, request } => {
                self.pings.send_request(flow, to, dont_fragment, &request, shared);
            }
            // A container has refused a UDP datagram, whose payload began with `quote`. Tell its sender outside.
            EdgeOrder::PortUnreachable { flow, quote } => self.send_port_unreachable(flow, &quote),

            // Existing flows. A container's TCP keepalive is passed on as a probe of the peer outside.
            EdgeOrder::ProbePeer { flow } => self.tcp.probe_peer(flow, shared.now),
            // The daemon has chosen a backend for a client. Stored here, the choice survives the daemon's restart.
            EdgeOrder::Placed { flow, at } => self.store_backend(flow, at),
            EdgeOrder::End { flow } => self.end_flow(flow),
            EdgeOrder::Flush { vni, addresses } => self.flush_container(vni, &addresses, socket.take()),
            // The list of the host's addresses comes in parts, of which `first` and `last` mark the ends.
            EdgeOrder::HostAddresses { addresses, first, last } => {
                let lost_addresses = self.host_addresses.update(addresses, first, last);
                if !lost_addresses.is_empty() {
                    self.tcp.end_from(&lost_addresses, shared);
                    self.datagrams.end_from(&lost_addresses, shared);
                }
            }

            // Published ports. The daemon has bound their sockets.
            EdgeOrder::Listen { listener, udp, v6 } => self.open_published_port(listener, socket.take(), udp, v6),
            EdgeOrder::Unlisten { listener } => self.close_published_port(listener),

            // The process itself.
            EdgeOrder::Stop => self.stopped = true,
            // The socket leads to a new edge process, to which the event loop then hands everything over.
            EdgeOrder::HandOver => self.next = socket.take(),
            EdgeOrder::UdpGso { enabled } => self.datagrams.udp_gso = enabled,

            EdgeOrder::Ping { .. } | EdgeOrder::Release { .. } => {}
        }
    }

    /// Starts an egress TCP connection.
    fn connect_tcp(&mut self, flow: EdgeFlowId, from: ContainerSocket, to: SocketAddr) {
        self.close_reused_flow(flow);
        self.tcp.connect(flow, from, to, None, &mut self.datagrams, &mut self.shared);
    }

    /// Starts an egress TCP connection from a port below 1024. The daemon passes a `socket` that is bound to one,
    /// unless no such port is free.
    fn connect_from_low_port(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        socket: &mut Option<OwnedFd>,
    ) {
        self.close_reused_flow(flow);
        let Some(bound) = socket.take() else {
            self.shared.shortages.record(EdgeShortage::PrivilegedPorts);
            return self.shared.link.report(&EdgeReport::Failed { flow, failure: EgressFailure::Silence });
        };
        self.tcp.connect(flow, from, to, Some(bound), &mut self.datagrams, &mut self.shared);
    }

    /// Starts an egress UDP flow.
    fn relay_udp(&mut self, flow: EdgeFlowId, from: ContainerSocket, to: SocketAddr) {
        self.close_reused_flow(flow);
        let keep_port = false;
        self.datagrams.relay(flow, from, to, keep_port, &mut self.shared);
    }

    /// Starts an egress UDP flow whose source port on the host is one of the container's published ports (`listeners`),
    /// if one of them can carry it.
    fn relay_udp_preferring_published_port(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        listeners: &[u32],
        keep_port: bool,
    ) {
        self.close_reused_flow(flow);
        if !self.datagrams.relay_from_published(flow, from, to, listeners, &mut self.shared) {
            self.datagrams.relay(flow, from, to, keep_port, &mut self.shared);
        }
    }

    fn send_port_unreachable(&self, flow: EdgeFlowId, quote: &[u8]) {
        if let Some((own, peer)) = self.datagrams.outer_ends(flow) {
            self.pings.send_port_unreachable(own, peer, quote);
        }
    }

    /// An id does not show its protocol, so both proxies get the mapping, and ignore an unknown id.
    fn store_backend(&mut self, flow: EdgeFlowId, mapping: IngressMapping) {
        self.tcp.place(flow, mapping);
        self.datagrams.place(flow, mapping);
    }

    /// Ends a flow in whichever proxy has it.
    fn end_flow(&mut self, flow: EdgeFlowId) {
        self.tcp.end(flow, &mut self.shared);
        self.datagrams.end(flow, &mut self.shared);
        self.pings.end(flow, &mut self.shared);
    }

    /// Answers [`EdgeOrder::Flush`] on the socket `reply`.
    fn flush_container(&mut self, vni: u32, addresses: &[IpAddr], reply: Option<OwnedFd>) {
        let Some(reply) = reply else { return };
        // The kernel acknowledges data for a connection that is still in the accept queue.
        for inside in &self.inside {
            self.tcp.accept_inner(&inside.listener, &mut self.shared);
        }

        let mut message = Vec::new();
        encode(&self.tcp.flush(vni, addresses), &mut message);
        // This fails only if the daemon has stopped waiting.
        let _ = send(reply, &message, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
    }

    /// Serves a published port on `socket`, which the daemon has passed.
    fn open_published_port(&mut self, listener: u32, socket: Option<OwnedFd>, udp: bool, v6: bool) {
        let shared = &mut self.shared;
        match socket {
            Some(socket) if udp => {
                self.datagrams.unlisten(listener, shared);
                self.datagrams.ports.listen(listener, socket, v6, shared);
            }
            Some(socket) => self.listeners.open(listener, socket, v6, shared),
            // The kernel drops a passed descriptor that would exceed RLIMIT_NOFILE. Record the first listener that was
            // lost in this way, for a report to the daemon.
            None => self.descriptors.first_lost = self.descriptors.first_lost.or(Some(listener)),
        }
    }

    /// Closes a published TCP or UDP port. If its descriptor was lost, that is no longer reported.
    fn close_published_port(&mut self, listener: u32) {
        self.descriptors.first_lost.take_if(|lost| *lost == listener);
        self.listeners.close(listener, &mut self.shared);
        self.datagrams.unlisten(listener, &mut self.shared);
    }

    /// Closes an old flow whose id the daemon reuses.
    fn close_reused_flow(&mut self, flow: EdgeFlowId) {
        self.tcp.remove(flow, true, &mut self.shared);
        self.datagrams.remove(flow, &mut self.shared);
        self.pings.remove(flow);
    }
}
