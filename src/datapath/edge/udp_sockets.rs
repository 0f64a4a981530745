//! The outer UDP sockets: one for each source port of a container, and one for each published port.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use rustix::net::{SocketType, bind, sockopt};

use super::handover_socket::{HandoverSocket, ago};
use super::quotas::{FlowInitiator, QuotaKey};
use super::shared::{EdgeContext, EdgeEventSource};
use super::socket::{self, address};
use super::source_ports::HostPorts;
use super::udp_activity::{DNS_SERVER_PORT, UdpActivity, eviction_time};
use super::udp_buffers::{BufferClaim, BufferSizer, BurstBufferPool};
use super::udp_drops::DropMeter;
use super::udp_options::{prepare_outer, set_fragmentation};
use super::udp_recv::ReceivedDatagrams;
use crate::core::collections::map::{SeededMap, map};
use crate::core::conntrack::{EvictionOrder, EvictionVictim, FlowRank, NAT_UDP_TIMEOUT, RoomRequest};
use crate::core::edge::fragmentation::Fragmentation;
use crate::core::edge::handover::{HandoverItem, UdpSocketOwner};
use crate::core::edge::message::{ContainerSocket, EdgeQuotaOwner, EdgeQuotaReached, EdgeReport};

/// A batch of so many messages, or bytes, is a backlog. Each is less than a third of the kernel's default buffer.
const UDP_BACKLOG_MESSAGES: usize = 16;
const UDP_BACKLOG_BYTES: usize = 32 << 10;

pub(super) type SocketVictim = EvictionVictim<u32, QuotaKey>;

/// All outer UDP sockets, by sequential numbers.
#[derive(Debug)]
pub(super) struct OuterUdpSockets {
    ports: SeededMap<u32, OuterUdpSocket>,
    /// The sockets of containers' ports.
    containers: SeededMap<ContainerSocket, u32>,
    /// The sockets of published ports, by listener.
    listeners: SeededMap<u32, u32>,
    next: u32,
    /// The number of sockets at each published port of the host.
    published: BTreeMap<u16, usize>,
    /// So many of the host's ports may go to containers' sockets.
    pub(super) max_container_sockets: usize,
    /// Of containers' sockets.
    eviction: EvictionOrder<u32, QuotaKey>,
    /// Who has last lost a socket that was in use, for the next report.
    pub(super) limit_reached: Option<EdgeQuotaReached>,
    /// The large receive buffers of containers' ports, and of published ports.
    pools: [BurstBufferPool; 2],
    sizer: BufferSizer,
    /// The sockets that were read since the last [`OuterUdpSockets::count_drops`].
    read: Vec<u32>,
}

#[derive(Debug)]
pub(super) struct OuterUdpSocket {
    pub(super) socket: OwnedFd,
    pub(super) owner: UdpSocketOwner,
    /// Whether the container's side has IPv6 addresses.
    pub(super) v6: bool,
    /// The socket's own address. The port is 0 until somebody needs the one that the kernel has chosen.
    at: SocketAddr,
    flows: usize,
    /// Of all its flows together.
    pub(super) activity: UdpActivity,
    fragmentation: Cell<Fragmentation>,
    drops: DropMeter,
    /// Whether the socket has had a backlog since the last [`OuterUdpSockets::count_drops`].
    backlogged: bool,
}

impl OuterUdpSocket {
    /// Sets the options, also for a socket from a handover, which may have others.
    fn new(socket: OwnedFd, owner: UdpSocketOwner, v6: bool, activity: UdpActivity) -> Option<OuterUdpSocket> {
        let Some(at) = address(&socket) else {
            tracing::warn!("the socket of {owner:?} is not an IP socket");
            return None;
        };
        if let Err(e) = prepare_outer(&socket, at.is_ipv6(), matches!(owner, UdpSocketOwner::Listener(_))) {
            tracing::warn!("cannot set the options of a UDP socket: {e}");
            return None;
        }
        let fragmentation = Cell::new(Fragmentation::AsNeeded);
        let drops = DropMeter::new(&socket);
        Some(OuterUdpSocket { socket, owner, v6, at, flows: 0, activity, fragmentation, drops, backlogged: false })
    }

    fn is_published(&self) -> bool {
        matches!(self.owner, UdpSocketOwner::Listener(_))
    }

    /// `None` for a published port, which is never evicted.
    fn rank(&self) -> Option<FlowRank<QuotaKey>> {
        let UdpSocketOwner::Container(container) = self.owner else { return None };
        Some(self.activity.rank(QuotaKey::Here(EdgeQuotaOwner::Container(container.at.ip()))))
    }

    /// Whether the socket gets what is sent to this address of the host.
    pub(super) fn is_at(&self, ip: IpAddr) -> bool {
        self.at.ip() == ip || self.at.ip().is_unspecified() && self.at.is_ipv6() == ip.is_ipv6()
    }

    /// Applies to the datagrams that are sent next.
    pub(super) fn set_fragmentation(&self, wanted: Fragmentation) {
        // An ICMP error of one family cannot be passed on to a container with the other.
        let is_mute = wanted == Fragmentation::Forbidden && self.v6 != self.at.is_ipv6();
        let wanted = if is_mute { Fragmentation::AsNeeded } else { wanted };
        if self.fragmentation.get() != wanted && set_fragmentation(&self.socket, self.at.is_ipv6(), wanted).is_ok() {
            self.fragmentation.set(wanted);
        }
    }
}

impl OuterUdpSockets {
    /// `memory` is the host's, in bytes.
    pub(super) fn new(memory: usize, seed: u64) -> OuterUdpSockets {
        OuterUdpSockets {
            ports: map(seed),
            containers: map(seed),
            listeners: map(seed),
            next: 0,
            published: BTreeMap::new(),
            max_container_sockets: usize::MAX,
            eviction: EvictionOrder::default(),
            limit_reached: None,
            pools: [memory; 2].map(BurstBufferPool::new),
            sizer: BufferSizer::probe().unwrap_or_default(),
            read: Vec::new(),
        }
    }

    pub(super) fn get(&self, number: u32) -> Option<&OuterUdpSocket> {
        self.ports.get(&number)
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut OuterUdpSocket> {
        self.ports.get_mut(&number)
    }

    /// The number of the host's socket that sends for a container's socket.
    pub(super) fn of_container(&self, from: ContainerSocket) -> Option<u32> {
        self.containers.get(&from).copied()
    }

    pub(super) fn fit_limit(&mut self, host_ports: &HostPorts) {
        self.max_container_sockets = host_ports.max_udp_sockets(self.published.keys().copied());
    }

    /// Whether another socket for a container leaves the host its share of the ports.
    pub(super) fn has_free_port(&self) -> bool {
        self.containers.len() < self.max_container_sockets
    }

    /// The socket that gives up its port to a new one of this container.
    pub(super) fn victim_for_port(&mut self, container: IpAddr, now: Instant) -> Option<SocketVictim> {
        let user = QuotaKey::Here(EdgeQuotaOwner::Container(container));
        self.victim(RoomRequest { user, flows: 0, now: eviction_time(now) })
    }

    /// The socket that gives up its place in the quota of connections to `user`.
    pub(super) fn victim_for_connection(&mut self, user: QuotaKey, shared: &EdgeContext) -> Option<SocketVictim> {
        if !shared.quotas.may_displace_container(user) {
            return None;
        }
        let now = eviction_time(shared.now);
        let victim = self.victim(RoomRequest { user, flows: shared.quotas.flows_of(user), now })?;
        // A VPN's only socket would find no place again once TCP has taken it.
        (!self.eviction.is_session_of_small_user(&victim.rank, now)).then_some(victim)
    }

    fn victim(&mut self, request: RoomRequest<QuotaKey>) -> Option<SocketVictim> {
        self.eviction.victim(request, self.containers.values().copied(), &|number| self.ports.get(&number)?.rank())
    }

    /// Records for `status` that `limit` is about to evict a socket, if that is still in use.
    pub(super) fn record_eviction(&mut self, victim: &SocketVictim, limit: usize, now: Instant) {
        if let QuotaKey::Here(by) = victim.rank.user
            && victim.rank.is_in_use(eviction_time(now))
        {
            let most = limit.try_into().unwrap_or(u32::MAX);
            self.limit_reached = Some(EdgeQuotaReached { by, most, udp: true });
        }
    }

    /// Opens the host's socket for the container's socket `from`, whose first peer is `to`. With `keep_port`, it gets
    /// the container's source port if that is free. `None` if the kernel refuses.
    pub(super) fn open_for_container(
        &mut self,
        from: ContainerSocket,
        to: SocketAddr,
        keep_port: bool,
        shared: &mut EdgeContext,
    ) -> Option<u32> {
        let wanted_port = if keep_port { Some(from.at.port()) } else { None };
        let socket = open_at(to.is_ipv6(), wanted_port).inspect_err(|e| shared.shortages.record_error(*e)).ok()?;
        let activity = UdpActivity::new(shared.now);
        let port = OuterUdpSocket::new(socket, UdpSocketOwner::Container(from), to.is_ipv6(), activity)?;
        let number = self.open(port, shared)?;

        // Enlarge the socket's buffers, except for DNS. Only so many sockets may have a large receive buffer, and
        // resolvers, which open a socket for each query, would take them from all others.
        if to.port() != DNS_SERVER_PORT {
            self.expect_bursts(number);
        }
        Some(number)
    }

    /// Takes over a socket that is bound to a published port.
    pub(super) fn listen(&mut self, listener: u32, socket: OwnedFd, v6: bool, shared: &mut EdgeContext) {
        let port = OuterUdpSocket::new(socket, UdpSocketOwner::Listener(listener), v6, UdpActivity::new(shared.now));
        if let Some(number) = port.and_then(|port| self.open(port, shared)) {
            self.expect_bursts(number);
        }
    }

    /// Gives a new socket its number.
    fn open(&mut self, port: OuterUdpSocket, shared: &mut EdgeContext) -> Option<u32> {
        let number = self.next;
        match port.is_published() {
            true => shared.watch_published(&port.socket, EdgeEventSource::Port(number)),
            false => shared.watch(&port.socket, EdgeEventSource::Port(number)).ok()?,
        }
        self.next = self.next.wrapping_add(1);
        self.insert(number, port);
        Some(number)
    }

    fn insert(&mut self, number: u32, port: OuterUdpSocket) {
        match port.owner {
            UdpSocketOwner::Container(container) => self.containers.insert(container, number),
            UdpSocketOwner::Listener(listener) => self.listeners.insert(listener, number),
        };
        match port.rank() {
            Some(rank) => self.eviction.on_added(number, rank),
            None => *self.published.entry(port.at.port()).or_default() += 1,
        }
        self.ports.insert(number, port);
    }

    /// Enlarges the buffers of a socket that is new to this process.
    fn expect_bursts(&mut self, number: u32) {
        let Some(port) = self.ports.get(&number) else { return };
        self.sizer.grow_send(&port.socket);
        let is_forced = port.is_published() && BufferSizer::is_large(&port.socket);
        self.claim_buffer(number, if is_forced { BufferClaim::Forced } else { BufferClaim::New });
    }

    fn claim_buffer(&mut self, number: u32, claim: BufferClaim) {
        let Some(port) = self.ports.get(&number) else { return };
        let loser = self.pools[usize::from(port.is_published())].claim(number, claim);
        if loser != Some(number) {
            self.sizer.grow_recv(&port.socket);
        }
        if let Some(loser) = loser.and_then(|loser| self.ports.get(&loser)) {
            self.sizer.shrink_recv(&loser.socket);
        }
    }

    /// Records what one read of a socket has returned. A large read shows a backlog, for which the socket claims a
    /// larger buffer.
    pub(super) fn record_batch(&mut self, number: u32, batch: &[ReceivedDatagrams<'_>]) {
        let Some(port) = self.ports.get_mut(&number) else { return };
        if port.drops.record_batch(batch.len()) {
            self.read.push(number);
        }
        if port.backlogged {
            return;
        }

        let bytes: usize = batch.iter().map(|message| message.bytes.len()).sum();
        if batch.len() >= UDP_BACKLOG_MESSAGES || bytes >= UDP_BACKLOG_BYTES {
            port.backlogged = true;
            self.claim_buffer(number, BufferClaim::Backlog);
        }
    }

    pub(super) fn count_drops(&mut self, shared: &mut EdgeContext) {
        for number in self.read.drain(..) {
            if let Some(port) = self.ports.get_mut(&number) {
                port.drops.sample(&port.socket, &mut shared.shortages);
                port.backlogged = false;
            }
        }
    }

    /// The sockets of containers that have one of these ports, which are in ascending order.
    pub(super) fn sockets_on_ports(&mut self, wanted: &[u16]) -> Vec<u32> {
        let mut found = Vec::new();
        for number in self.containers.values() {
            let Some(port) = self.ports.get_mut(number) else { continue };
            if port.at.port() == 0 {
                port.at = address(&port.socket).unwrap_or(port.at);
            }
            found.extend(wanted.binary_search(&port.at.port()).ok().map(|_| *number));
        }
        found
    }

    /// The number of a published port's socket.
    pub(super) fn listener(&self, listener: u32) -> Option<u32> {
        self.listeners.get(&listener).copied()
    }

    pub(super) fn listener_count(&self) -> usize {
        self.listeners.len()
    }

    /// Increments a socket's reference count.
    pub(super) fn hold(&mut self, number: u32) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.flows += 1;
        }
    }

    /// Decrements a socket's reference count. A container's socket is closed at 0.
    pub(super) fn release(&mut self, number: u32, shared: &mut EdgeContext) {
        let Some(port) = self.ports.get_mut(&number) else { return };
        port.flows -= 1;
        if let (0, UdpSocketOwner::Container(container)) = (port.flows, port.owner) {
            self.containers.remove(&container);
            self.remove(number, shared);
            shared.quotas.remove(FlowInitiator::Container(container.at.ip()), false);
        }
    }

    /// Closes a published port, which no flow uses any more.
    pub(super) fn close(&mut self, number: u32, shared: &mut EdgeContext) {
        if let Some(port) = self.remove(number, shared) {
            if let UdpSocketOwner::Listener(listener) = port.owner {
                self.listeners.remove(&listener);
            }
            shared.unwatch(&port.socket);
        }
    }

    fn remove(&mut self, number: u32, shared: &mut EdgeContext) -> Option<OuterUdpSocket> {
        let mut port = self.ports.remove(&number)?;
        if let Some(rank) = port.rank() {
            self.eviction.on_removed(rank);
        } else if let Some(sockets @ 2..) = self.published.remove(&port.at.port()) {
            self.published.insert(port.at.port(), sockets - 1);
        }
        port.drops.sample(&port.socket, &mut shared.shortages);
        self.pools[usize::from(port.is_published())].release(number);
        Some(port)
    }

    /// Gives all sockets to the new process.
    pub(super) fn give(&self, handover: &HandoverSocket) -> io::Result<()> {
        self.ports.iter().try_for_each(|(number, port)| {
            // The new process assumes the kernel's default.
            port.set_fragmentation(Fragmentation::AsNeeded);
            let item = HandoverItem::Port { port: *number, owner: port.owner, v6: port.v6 };
            handover.send_item(&item, &[port.socket.as_fd()])
        })
    }

    /// Takes a socket from the old process. `None` if that fails.
    pub(super) fn take(
        &mut self,
        number: u32,
        socket: OwnedFd,
        owner: UdpSocketOwner,
        v6: bool,
        shared: &mut EdgeContext,
    ) -> Option<()> {
        // The flows follow, with the times of their last datagrams.
        let port =
            OuterUdpSocket::new(socket, owner, v6, UdpActivity::inherited(ago(shared.now, NAT_UDP_TIMEOUT), false))?;
        shared.watch(&port.socket, EdgeEventSource::Port(number)).ok()?;
        if let UdpSocketOwner::Container(container) = owner {
            shared.quotas.keep(FlowInitiator::Container(container.at.ip()), false);
        }
        self.next = self.next.max(number.wrapping_add(1));
        self.insert(number, port);
        self.expect_bursts(number);
        Some(())
    }

    pub(super) fn report_known(&self, shared: &mut EdgeContext) {
        for port in self.ports.values() {
            if let UdpSocketOwner::Listener(listener) = port.owner {
                shared.link.report(&EdgeReport::Listening { listener, udp: true, at: port.at });
            }
        }
    }
}

/// Opens a socket for a container. Unless it gets `port`, the kernel chooses one at the first send.
fn open_at(v6: bool, port: Option<u16>) -> rustix::io::Result<OwnedFd> {
    let socket = socket::open(v6, SocketType::DGRAM)?;
    if v6 {
        // The same port of IPv4 stays free, for the container's other socket.
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    if let Some(port) = port {
        let any: IpAddr = if v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        // Without SO_REUSEADDR, this fails if any socket has the port at any address, so nobody loses datagrams by it.
        let _ = bind(&socket, &SocketAddr::new(any, port));
    }
    Ok(socket)
}
