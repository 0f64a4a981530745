//! The state of the edge process, on which `run`, `orders` and `handover` work.

use std::os::fd::OwnedFd;

use mio::Poll;

use super::descriptors::DescriptorBudget;
use super::host_addresses::HostAddressList;
use super::listeners::PublishedListeners;
use super::namespace::InnerSockets;
use super::ping::PingProxy;
use super::shared::{EdgeContext, EdgeEventSource};
use super::tcp::TcpProxy;
use super::udp::UdpProxy;
use super::udp_recv::UdpRecvBuffers;
use crate::core::edge::message::EdgeReport;

#[derive(Debug)]
pub(super) struct EdgeState {
    pub(super) poll: Poll,
    pub(super) inside: Vec<InnerSockets>,
    pub(super) tcp: TcpProxy,
    pub(super) listeners: PublishedListeners,
    pub(super) datagrams: UdpProxy,
    pub(super) inbox: UdpRecvBuffers,
    pub(super) pings: PingProxy,
    pub(super) shared: EdgeContext,
    pub(super) descriptors: DescriptorBudget,
    pub(super) host_addresses: HostAddressList,
    /// Set by `EdgeOrder::Stop`.
    pub(super) stopped: bool,
    /// A socket to the new process, which takes over.
    pub(super) next: Option<OwnedFd>,
    /// Sockets that had more datagrams than one turn allows.
    pub(super) full: Vec<EdgeEventSource>,
}

impl EdgeState {
    /// The sockets of all published ports.
    pub(super) fn port_sockets(&self) -> usize {
        self.listeners.count() + self.datagrams.ports.listener_count()
    }

    /// Gives connections the descriptors that published ports leave.
    pub(super) fn fit_connection_quota(&mut self) {
        let max = self.descriptors.connections(self.port_sockets());
        self.shared.quotas.set_limit(max);
    }

    /// Follows the host's range of ephemeral ports, of which containers' UDP sockets get only a part.
    pub(super) fn fit_udp_ports(&mut self) {
        self.datagrams.ports.fit_limit(&self.tcp.source_ports.ports);
    }

    /// Tells the daemon how many published ports fit, unless it knows.
    pub(super) fn report_port_room(&mut self) {
        let room = self.descriptors.port_room(self.port_sockets(), self.shared.quotas.total());
        if self.descriptors.reported.replace(room) != Some(room) {
            self.shared.link.report(&EdgeReport::PortRoom(room));
        }
    }
}
