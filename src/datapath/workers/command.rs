//! Commands from the daemon to the shards, and events back. Each shard has a command queue; all share one event queue.
//!
//! A command queue is unbounded, but stays short even while its worker is stalled: a caller that expects a reply waits
//! for it, DNS responses follow from the worker's own turns, and peer updates, which other hosts can trigger at will,
//! collapse into one entry ([`PendingPeers`]). All other commands follow from what an administrator does.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::atomic::AtomicCell;
use crossbeam::channel;
use socket2::Socket;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::big_tcp::BigTcpFamilies;
use super::capture::CaptureQueue;
use super::edge::EdgeLink;
use super::shaping::PortLimits;
use super::source_ports::SourcePorts;
use super::tap::Tap;
use crate::core::balance::DirectClient;
use crate::core::connections::{
    AcceptedConnections, ConnectionCursor, ConnectionReport, ConnectionSnapshot, DeniedAttempt, SavedContainer,
};
use crate::core::edge::message::EdgeQuotaReached;
use crate::core::limits::bandwidth::Bandwidth;
use crate::core::plan::PortId;
use crate::core::seal;
use crate::core::stand_in::StandInUse;
use crate::core::stats::traffic::TrafficTotals;
use crate::core::switch::RefusedPacket;
use crate::wire::vxlan::Vni;

/// The serialized flows and the TAPs that are left at the end.
pub(super) type FlowsAndTaps = (Vec<u8>, Vec<(PortId, Tap)>);

/// The latest peers that the worker has not taken yet.
pub(super) type PendingPeers = AtomicCell<Option<Box<seal::SealConfig>>>;

/// From a shard to the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataplaneEvent {
    /// The port's interface is gone: somebody deleted it or its namespace. No worker
    /// reads it any more.
    PortGone(PortId),
    /// The container at this port receives slowly, and delays the others.
    PortSlow(PortId),
    /// The edge process has ended.
    EdgeGone,
    /// The edge process refuses flows, or ends old ones early.
    EdgeFull(EdgeQuotaReached),
    /// A container's packets to the outside are dropped. At most one event for each container and
    /// reason every ten seconds.
    Refused(RefusedPacket),
    /// A container's policy has refused a connection or a name. At most one event for each container and reason every
    /// ten seconds.
    Denied(DeniedAttempt),
}

/// From the daemon to a shard.
pub(super) enum ShardCommand {
    /// Serve this TAP.
    Add(PortId, Tap, PortLimits),
    /// Change a TAP's limits.
    Limit(PortId, PortLimits),
    /// Give the TAP back, if there is one, and forget its container.
    Remove(PortId, channel::Sender<Option<Tap>>),
    /// Give the TAP back, if there is one, and keep its container's connections for the next TAP with this number.
    Suspend(PortId, channel::Sender<Option<Tap>>),
    /// Report and reset the counters of a VM's packet socket.
    VmStats(PortId, channel::Sender<Option<(u64, u64)>>),
    /// Report the bandwidth limits for which frames of a TAP wait.
    ReachedRates(PortId, channel::Sender<Bandwidth>),
    /// Make sessions with these hosts.
    SetPeers(Arc<PendingPeers>),
    /// Switch to this receiving socket and these sending sockets.
    Rebind(Arc<Socket>, Arc<SourcePorts>),
    /// Forget all sessions and keys.
    RenewKeys(u64, Zeroizing<[u8; 32]>),
    /// Begin a handshake with this VTEP.
    Reconnect(IpAddr),
    /// Offer these addresses to other hidden hosts.
    LocalAddresses(Vec<IpAddr>),
    /// Send a frame of a network to a VTEP.
    Send(IpAddr, Vni, Vec<u8>),
    /// Send replies to `network verify` to this channel.
    VerifyReplies(channel::Sender<Vec<u8>>),
    /// Send DNS queries to this channel.
    DnsQueries(mpsc::Sender<(PortId, Vec<u8>)>),
    /// Send other hosts' path probes to this channel.
    Probes(mpsc::Sender<Vec<u8>>),
    /// Send the reports about connections to this channel.
    Reports(mpsc::Sender<Vec<ConnectionReport>>),
    /// List the next page of connections.
    Connections(ConnectionCursor, channel::Sender<(Vec<ConnectionSnapshot>, Option<ConnectionCursor>)>),
    /// Feed these captures, and no others.
    Capture(Vec<Arc<CaptureQueue>>),
    /// Coalesce TCP past 64 KiB in these address families.
    BigTcp(BigTcpFamilies),
    /// Write a frame to a TAP.
    WriteFrame(PortId, Vec<u8>),
    /// Report the state of all sessions.
    Sessions(channel::Sender<Vec<seal::SessionReport>>),
    /// Report the traffic with each VTEP.
    PeerTraffic(channel::Sender<Vec<(IpAddr, TrafficTotals)>>),
    /// Count the open flows to these backends.
    Flows(Vni, Vec<IpAddr>, channel::Sender<u64>),
    /// Reset all flows to these backends.
    ResetFlows(Vni, Vec<IpAddr>),
    /// List the clients that have lately connected to a server's own address.
    DirectClients(channel::Sender<Vec<DirectClient>>),
    /// List the latest clients that have got a stand-in.
    StandInUses(channel::Sender<Vec<StandInUse>>),
    /// List the accepted TCP connections in one of a container's tables.
    Accepted(PortId, usize, channel::Sender<AcceptedConnections>),
    /// Begin to reset them. Report whether any of the container's resets is still under way.
    ResetAccepted(PortId, usize, channel::Sender<bool>),
    /// Serialize flows for the next daemon.
    SaveFlows(usize, channel::Sender<Vec<u8>>),
    /// Take over flows that were saved this long ago. Report their number, and whether all could be read.
    RestoreFlows(Vec<u8>, Duration, channel::Sender<(usize, bool)>),
    /// Serialize at most so many connections and opened addresses of containers with rules. Without a limit, all of
    /// all containers.
    SaveConnections(Option<usize>, channel::Sender<Vec<u8>>),
    /// Take over those that were saved this long ago.
    RestoreConnections(Vec<SavedContainer>, Duration),
    /// Use this socket to the edge process, or none.
    SetEdge(Option<EdgeLink>),
    /// Read neither TAPs nor sockets any more. Frames of other shards still pass.
    Halt(channel::Sender<()>),
    /// Undo `Halt`.
    Resume,
    /// Forward the last frames of other shards, serialize all flows, give all TAPs back, and end.
    End(channel::Sender<FlowsAndTaps>),
    /// End without saving anything.
    Stop,
}
