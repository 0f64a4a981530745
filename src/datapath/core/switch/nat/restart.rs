//! Keeps return paths over a restart of the daemon.
//!
//! A client's next packet would restore its path. But a client that only listens sends none, so the paths are saved
//! with the flows. Those that `kill -9` has lost are found by flooding and probing.

use std::convert::identity;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::packet::{EchoKind, OutboundPacket, outbound_key};
use super::state::{NAT_STARTUP_GRACE, Nat, NatState};
use crate::core::Now;
use crate::core::balance::{GeneratedFrame, reset};
use crate::core::edge::return_paths::SavedPathEntry;
use crate::core::edge::{HOST_MAC, HOST_V4, HOST_V6};
use crate::core::plan::{Egress, ForwardTarget};
use crate::core::stats::drops::DropReason;
use crate::core::switch::arrival::{FrameContext, FrameVerdict};
use crate::wire::frame::tcp;

/// A saved path, by its table. The format is frozen: new variants are appended, and their records come
/// last.
#[derive(Serialize, Deserialize)]
enum SavedReturnPath {
    Program(SavedPathEntry),
    RemoteClient(SavedPathEntry),
    /// The node ids of the VTEPs in the remote clients' paths. A host may have another address by the next start.
    Nodes(Vec<([u8; 32], IpAddr)>),
}

impl NatState {
    /// Serializes at most `limit` paths of each table.
    pub(crate) fn save_return_paths(&self, limit: usize, now: Now) -> Vec<u8> {
        let host_processes = self.host_processes.save(limit, now).map(SavedReturnPath::Program);
        let clients = self.remote_clients.save(limit, now).map(SavedReturnPath::RemoteClient);
        let mut clients = clients.peekable();
        let nodes = clients.peek().map(|_| SavedReturnPath::Nodes(self.nodes.clone()));

        let mut bytes = Vec::new();
        for record in host_processes.chain(clients).chain(nodes) {
            // Writing numbers and addresses to memory cannot fail.
            let _ = postcard::to_extend(&record, &mut bytes);
        }
        bytes
    }

    /// Restores paths, `elapsed` after they were saved. Returns their number, and whether all could be
    /// read.
    pub(crate) fn restore_return_paths(&mut self, mut bytes: &[u8], elapsed: Duration, now: Now) -> (usize, bool) {
        let mut restored = 0;
        while let Ok((record, rest)) = postcard::take_from_bytes(bytes) {
            restored += usize::from(match record {
                SavedReturnPath::Program(path) => self.host_processes.restore(&path, identity, elapsed, now),
                SavedReturnPath::RemoteClient(path) => {
                    self.remote_clients.restore(&path, |by| (by.ip(), by.port()), elapsed, now)
                }
                SavedReturnPath::Nodes(nodes) => {
                    self.nodes = nodes;
                    false
                }
            });
            bytes = rest;
        }
        (restored, bytes.is_empty())
    }

    /// A number that changes with each new path.
    pub(crate) fn return_path_serial(&self) -> u64 {
        self.host_processes.serial() + self.remote_clients.serial()
    }
}

impl Nat<'_> {
    /// Drops a reply that comes before this daemon has opened `vxmesh0`. The gateway's ICMP error would end a UDP
    /// exchange. `None` for any other packet.
    pub(super) fn drop_early_answer(&mut self, arrival: FrameContext, frame: &[u8]) -> Option<FrameVerdict> {
        let FrameContext { network, view, now, .. } = arrival;
        if !network.awaits_exit || now > NAT_STARTUP_GRACE {
            return None;
        }

        let (ports, _) = self.outside.ports(arrival, frame, EchoKind::Reply)?;
        let flow_key = outbound_key(network.vni, view, ports);
        let NatState { host_processes, remote_clients, .. } = self.outside;
        let is_answer = host_processes.has_client(&flow_key, now) || remote_clients.has_client(&flow_key, now);
        if is_answer { Some(FrameVerdict::Drop(DropReason::NoEdge)) } else { None }
    }

    /// Floods a reply to all hosts. Just after a start, this host does not know where the client entered. The right
    /// host forwards the reply, and the client's next packet restores the path.
    pub(super) fn flood_reply(&mut self, arrival: FrameContext, egress: &Egress) -> FrameVerdict {
        if !self.inside.flood.allow(arrival) {
            return FrameVerdict::Drop(DropReason::NoFlow);
        }
        self.inside.flood.targets.clear();
        let others = egress.hosts.iter().filter(|host| **host != self.plan.vtep && !egress.rules.own.contains(host));
        self.inside.flood.targets.extend(others.copied().map(ForwardTarget::Vtep));
        FrameVerdict::Flood
    }

    /// Probes for the host process behind a TCP segment to the gateway that has no return path: its connection began
    /// just before `kill -9`. `None` unless the segment is flooded to the other hosts.
    ///
    /// This host's kernel gets an empty segment with wrong numbers, and nothing of the container's. If
    /// it has the connection, it answers with an ACK (RFC 9293 section 3.10.7.4), which restores the path
    /// for the container's retransmission.
    pub(super) fn probe_host_process(&mut self, packet: &OutboundPacket) -> Option<FrameVerdict> {
        let OutboundPacket { arrival, egress, flow_key, segment } = *packet;
        let network = arrival.network;
        let is_established = segment.is_some_and(|segment| !segment.opens() && !segment.rst());
        let is_lost = is_established && network.is_gateway(flow_key.outside.ip());
        if !is_lost || !self.inside.replies.allow(arrival) {
            return None;
        }

        if let Some(port) = egress.host {
            let host: IpAddr = if flow_key.inside.is_ipv4() { HOST_V4.into() } else { HOST_V6.into() };
            let probe = (flow_key.inside, SocketAddr::new(host, flow_key.outside.port()));
            let mut frame = Vec::new();
            reset::write(&mut frame, (network.router_mac, HOST_MAC), probe, (0, 0, tcp::ACK));
            self.inside.notices.push(GeneratedFrame { vni: network.vni, target: ForwardTarget::Port(port), frame });
        }

        // Processes of all hosts appear as the gateway.
        let is_local = matches!(arrival.from, ForwardTarget::Port(_));
        if is_local && egress.hosts.len() > 1 { Some(self.flood_reply(arrival, egress)) } else { None }
    }
}
