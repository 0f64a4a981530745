//! The hosts whose packets are queued, and the socket that each of their flows leaves by.
//!
//! A flow keeps its source port, since bonds, ECMP and the receiver's workers choose by it (RFC 7348 section 5). But a
//! socket's backlog does not say whose datagrams stand. So each host gets a twin of the flow's socket, which has
//! the same port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::backlog::StandingBacklog;
use super::socket_queue::UplinkQueue;
use crate::core::Now;

pub(super) const MAX_QUEUED_HOSTS: usize = 4096;
/// The most twins. Each is a descriptor, and costs two system calls in a millisecond.
pub(crate) const UPLINK_SOCKETS: usize = 64;
/// A host is not queued any more if nothing has waited for so long, and a queue is closed if nothing has come.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_millis(250);

/// By which socket a queue's packets leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UplinkSocket {
    /// It has the port of `flow_socket`, and sends to one host. `slot` is below [`UPLINK_SOCKETS`].
    Twin { slot: usize, flow_socket: usize },
    /// The flows' usual socket, for the hosts that have found no free twin.
    Flow(usize),
    /// That of the VXLAN port, for all hosts behind NAT.
    VxlanPort,
    /// Each packet by its flow's usual socket, at the rate of `--uplink`.
    Shaped,
}

#[derive(Debug, Default)]
pub(super) struct QueuedHostTable {
    hosts: BTreeMap<IpAddr, QueuedHost>,
    /// A bit for each slot that has a twin.
    taken_slots: u64,
}

#[derive(Debug)]
struct QueuedHost {
    is_behind_nat: bool,
    /// Bytes a second of one socket, when its backlog was noticed.
    rate: f64,
    waited_at: Now,
    /// By [`super::UplinkPacket::flow_socket`].
    sockets: BTreeMap<Option<usize>, UplinkSocket>,
}

impl UplinkSocket {
    /// Whether its backlog also has datagrams that were never queued.
    pub(super) fn is_shared(self) -> bool {
        matches!(self, UplinkSocket::Flow(_) | UplinkSocket::VxlanPort)
    }
}

impl QueuedHostTable {
    pub(super) fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// In order.
    pub(super) fn addresses(&self) -> impl ExactSizeIterator<Item = IpAddr> {
        self.hosts.keys().copied()
    }

    pub(super) fn sockets(&self) -> BTreeSet<UplinkSocket> {
        self.hosts.values().flat_map(|host| host.sockets.values()).copied().collect()
    }

    /// Begins to queue the host of `backlog`, unless it is queued already or the table is full.
    pub(super) fn open(&mut self, now: Now, backlog: &StandingBacklog) {
        if self.hosts.len() < MAX_QUEUED_HOSTS {
            let StandingBacklog { host, is_behind_nat, rate, .. } = *backlog;
            let queued = QueuedHost { is_behind_nat, rate, waited_at: now, sockets: BTreeMap::new() };
            self.hosts.entry(host).or_insert(queued);
        }
    }

    /// A guess for the first window of a socket, in bytes a second.
    pub(super) fn rate_per_socket(&self, host: IpAddr) -> f64 {
        self.hosts.get(&host).map_or(0.0, |host| host.rate)
    }

    /// The socket by which a flow leaves for `host`. Its first packet takes a twin, if one is free. `None` if the host
    /// is not queued.
    pub(super) fn socket_for(&mut self, host: IpAddr, flow_socket: Option<usize>) -> Option<UplinkSocket> {
        let host = self.hosts.get_mut(&host)?;
        let flow_socket = flow_socket.filter(|_| !host.is_behind_nat);

        let socket = host.sockets.entry(flow_socket).or_insert_with(|| {
            let Some(flow_socket) = flow_socket else { return UplinkSocket::VxlanPort };

            let slot = self.taken_slots.trailing_ones() as usize;
            if slot == UPLINK_SOCKETS {
                return UplinkSocket::Flow(flow_socket);
            }
            self.taken_slots |= 1 << slot;
            UplinkSocket::Twin { slot, flow_socket }
        });
        Some(*socket)
    }

    /// Removes the hosts that send by this socket, and returns them.
    pub(super) fn close_users_of(&mut self, socket: UplinkSocket) -> Vec<IpAddr> {
        let users = self.hosts.extract_if(.., |_, host| host.sockets.values().any(|used| *used == socket));
        users.map(|(address, _)| address).collect()
    }

    /// Forgets the sockets that carry nothing, and the hosts whose packets do not wait. Frees the slots of both.
    pub(super) fn close_idle<T>(&mut self, now: Now, queues: &BTreeMap<UplinkSocket, UplinkQueue<T>>) {
        // A host has waited as recently as any of its sockets.
        for host in self.hosts.values_mut() {
            host.sockets.retain(|_, socket| {
                let Some(queue) = queues.get(socket) else { return false };
                let waited_at = if queue.is_waiting { now } else { queue.waited_at };

                host.waited_at = host.waited_at.max(waited_at);
                queue.is_waiting || now < queue.polled_at + QUEUE_IDLE_TIMEOUT
            });
        }
        self.hosts.retain(|_, host| now < host.waited_at + QUEUE_IDLE_TIMEOUT);

        self.taken_slots = 0;
        for socket in self.sockets() {
            if let UplinkSocket::Twin { slot, .. } = socket {
                self.taken_slots |= 1 << slot;
            }
        }
    }
}
