//! Frames that have waited for a full uplink. Only the common shard has any.

use std::mem;
use std::sync::Arc;

use super::ShardForwarder;
use crate::core::Now;
use crate::core::plan::Plan;
use crate::core::stats::drops::DropReason;
use crate::core::uplink::{UplinkSocket, UplinkUser};
use crate::dataplane::sender::MAX_UDP_GSO_BYTES;
use crate::dataplane::udp::{VXLAN_PORT_SOCKET, flow_sockets};
use crate::dataplane::uplink::{QueuedHosts, UplinkMessage, UplinkTarget};

impl ShardForwarder {
    /// Queues the packets of all shards, and sends what the kernel has room for.
    pub(crate) fn serve_uplink(&mut self, plan: &Plan, now: Now) {
        let ShardForwarder { shared, uplink: scheduler, outbox, .. } = self;
        let known = shared.uplink.hosts.load_full().unwrap_or_default();
        let mut changed: Option<QueuedHosts> = None;
        for message in shared.uplink.take() {
            let hosts = changed.as_ref().unwrap_or(&known);
            match message {
                UplinkMessage::Packets(packets) => {
                    packets.into_iter().for_each(|packet| scheduler.push(now, hosts.is_shaped(packet.host), packet));
                }
                UplinkMessage::Backlog(at) if hosts.is_shaped(at.host) => {}
                UplinkMessage::Backlog(at) => scheduler.open(now, at.host, at.is_behind_nat, at.rate),
                UplinkMessage::Limit(limit) => {
                    scheduler.limit = limit.as_ref().map(|limit| limit.rate);
                    changed = Some(QueuedHosts { limit, ..QueuedHosts::default() });
                }
            }
        }
        let first_own = flow_sockets(shared.is_sharded());
        let index = |socket| match socket {
            UplinkSocket::Own(number) => Some(first_own + number),
            UplinkSocket::VxlanPort => Some(VXLAN_PORT_SOCKET),
            UplinkSocket::Shaped => None,
        };
        if let Some(report) = scheduler.serve(now, |socket| index(socket).map_or(0, |at| outbox.sender.backlog(at))) {
            shared.uplink.report.store(Some(Arc::new(report)));
        }
        if changed.is_some() || !scheduler.hosts().eq(known.backlogged.iter().copied()) {
            let limit = changed.map_or_else(|| known.limit.clone(), |hosts| hosts.limit);
            let hosts = QueuedHosts { backlogged: scheduler.hosts().collect(), limit };
            shared.uplink.hosts.store((hosts != QueuedHosts::default()).then(|| Arc::new(hosts)));
        }

        for packet in self.uplink.output.dropped.drain(..) {
            match packet.user {
                UplinkUser::Port(port) => self.counters.dropped_at(DropReason::UplinkFull, port),
                _ => self.counters.dropped(DropReason::UplinkFull),
            }
        }
        self.outbox.sender.message_bytes = self.uplink.message_bytes().min(MAX_UDP_GSO_BYTES);
        let (mut sent, mut relayed_end) = (mem::take(&mut self.uplink.output.sent), 0);
        for (socket, packet) in sent.drain(..) {
            let UplinkTarget::Relayed(to) = packet.target else {
                self.outbox.send_queued(plan, now, &packet, socket.and_then(index));
                continue;
            };
            if relayed_end + packet.bytes.len() > self.inbox.memory.len() {
                self.relay.flush(now, &self.inbox.memory, &mut self.outbox.sender);
                relayed_end = 0;
            }
            let range = relayed_end..relayed_end + packet.bytes.len();
            self.inbox.memory[range.clone()].copy_from_slice(&packet.bytes);
            relayed_end = range.end;
            self.relay.push(to, packet.ecn, range);
        }
        self.uplink.output.sent = sent;
        self.flush(plan, now);
        self.outbox.sender.message_bytes = MAX_UDP_GSO_BYTES;
    }
}
