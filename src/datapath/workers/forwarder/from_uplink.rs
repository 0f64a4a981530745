//! Frames that have waited for a full uplink. Only the common shard has any.

use std::mem;
use std::sync::Arc;

use super::ShardForwarder;
use crate::core::Now;
use crate::core::plan::Plan;
use crate::core::stats::drops::DropReason;
use crate::core::uplink::{UplinkMode, UplinkSocket, UplinkUser};
use crate::workers::sender::{MAX_UDP_GSO_BYTES, UnderlaySender};
use crate::workers::source_ports::twin_index;
use crate::workers::udp::VXLAN_PORT_SOCKET;
use crate::workers::uplink::{QueuedHosts, UplinkMessage, UplinkTarget};

impl ShardForwarder {
    /// Queues the packets of all shards, and sends what the kernel has room for.
    pub(crate) fn serve_uplink(&mut self, plan: &Plan, now: Now) {
        let published = self.shared.uplink.hosts.load_full().unwrap_or_default();
        let mut hosts = published.clone();
        self.take_uplink_messages(now, &mut hosts);

        if let Some(report) = self.uplink.serve(now, backlog_reader(&self.outbox.sender)) {
            self.shared.uplink.report.store(Some(Arc::new(report)));
        }
        self.count_uplink_drops();
        self.send_dequeued(plan, now);
        self.uplink.on_sent(now, backlog_reader(&self.outbox.sender));
        for index in self.uplink.output.closed.drain(..).filter_map(socket_index) {
            self.outbox.sender.close_twin(index);
        }

        // Last, so that the shards' next frames do not overtake those of a queue that was just closed.
        if !self.uplink.hosts().eq(hosts.backlogged.iter().copied()) {
            Arc::make_mut(&mut hosts).backlogged = self.uplink.hosts().collect();
        }
        if !Arc::ptr_eq(&hosts, &published) {
            self.shared.uplink.hosts.store(Some(hosts).filter(|hosts| **hosts != QueuedHosts::default()));
        }
    }

    fn take_uplink_messages(&mut self, now: Now, hosts: &mut Arc<QueuedHosts>) {
        for message in self.shared.uplink.take() {
            match message {
                UplinkMessage::Packets(packets) => {
                    for packet in packets {
                        self.uplink.push(now, hosts.is_shaped(packet.host), packet);
                    }
                }
                UplinkMessage::Backlog(backlog) => {
                    if hosts.settings.mode != UplinkMode::Off && !hosts.is_shaped(backlog.host) {
                        self.uplink.on_backlog(now, &backlog, self.shared.sent_bytes());
                    }
                }
                UplinkMessage::Settings(settings) => {
                    self.uplink.set_mode(now, settings.mode);
                    Arc::make_mut(hosts).settings = settings;
                }
            }
        }
    }

    fn count_uplink_drops(&mut self) {
        for packet in self.uplink.output.dropped.drain(..) {
            match packet.user {
                UplinkUser::Port(port) => self.counters.dropped_at(DropReason::UplinkFull, port),
                UplinkUser::Ingress | UplinkUser::Relay => self.counters.dropped(DropReason::UplinkFull),
            }
        }
    }

    /// Sends the packets that the uplink's scheduler has released: this host's own through the outbox, and relayed ones
    /// through the relay's queue. Meanwhile, the scheduler limits the size of a UDP_SEGMENT message.
    fn send_dequeued(&mut self, plan: &Plan, now: Now) {
        self.outbox.sender.message_bytes = self.uplink.message_bytes().min(MAX_UDP_GSO_BYTES);
        let mut sent = mem::take(&mut self.uplink.output.sent);
        let mut relayed_end = 0;

        for (socket, packet) in sent.drain(..) {
            let UplinkTarget::Relayed(to) = packet.target else {
                // Use the socket of the packet's queue, or else that of its flow, or else that of the VXLAN port.
                let sender = socket.and_then(socket_index).or(packet.flow_socket).unwrap_or(VXLAN_PORT_SOCKET);
                self.outbox.send_queued(plan, now, &packet, sender);
                continue;
            };

            // The relay sends from the inbox's memory, so copy the packet there. If that is full, flush before reusing
            // it.
            if relayed_end + packet.bytes.len() > self.inbox.memory.len() {
                self.relay.flush(now, &self.inbox.memory, &mut self.outbox.sender);
                relayed_end = 0;
            }
            let range = relayed_end..relayed_end + packet.bytes.len();
            self.inbox.memory[range.clone()].copy_from_slice(&packet.bytes);
            relayed_end = range.end;
            self.relay.push(to, packet.ecn, range);
        }

        // Put the empty vector back, to keep its allocation.
        self.uplink.output.sent = sent;
        self.flush(plan, now);
        self.outbox.sender.message_bytes = MAX_UDP_GSO_BYTES;
    }
}

/// The socket's index among the senders. Shaped packets have no socket in common.
fn socket_index(socket: UplinkSocket) -> Option<usize> {
    match socket {
        UplinkSocket::Twin { slot, flow_socket } => Some(twin_index(flow_socket, slot)),
        UplinkSocket::Flow(index) => Some(index),
        UplinkSocket::VxlanPort => Some(VXLAN_PORT_SOCKET),
        UplinkSocket::Shaped => None,
    }
}

fn backlog_reader(sender: &UnderlaySender) -> impl Fn(UplinkSocket) -> usize {
    |socket| socket_index(socket).map_or(0, |index| sender.backlog(index))
}
