//! A shard's transmit queue to other VTEPs: segmentation, source port hashing, and batching for UDP GSO.
//!
//! Frames are read straight into the outbox's memory, and encapsulated into [`EncapBuffer`]. All datagrams leave at the
//! end of the batch, in as few sendmmsg calls as possible. A super-frame is segmented at once, so that the next frame
//! is read into memory that is still in the cache. Small frames of equal size to a VTEP leave as one UDP_SEGMENT
//! message, also across flows ([`arrange`]).

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use foldhash::fast::FixedState;

use super::encap::{EncapBuffer, Encapsulated, TunnelKey, margins};
use super::mmsg::UdpSendMessage;
use super::peer_traffic::VtepTrafficTable;
use super::sender::UnderlaySender;
use super::tap::Tap;
use super::udp::{SOURCE_PORTS_PER_SHARD, VXLAN_PORT_SOCKET, VXLAN_SOURCE_PORTS};
use super::uplink::{QueuedPacket, UplinkIntake, UplinkTarget, outer_headers};
use crate::core::Now;
use crate::core::plan::{NetworkPlan, Plan, PortId};
use crate::core::seal::{SealLayout, SealedRoute};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::switch::Encap;
use crate::core::uplink::UplinkUser;
use crate::wire::ecn::{self, Ecn};
use crate::wire::fragment::{cannot_shrink, forbids_fragments, split_ipv4};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::gso::Split;
use crate::wire::mac::Mac;
use crate::wire::nat::is_partial;
use crate::wire::partial::may_stay_partial;
use crate::wire::sealed;
use crate::wire::vnet::{self, Gso, Offload};
use crate::wire::vxlan::{self, Vni};

/// Room for one read: a virtio header, Ethernet, and the longest IP packet.
const TAP_READ_SLOT_BYTES: usize = Tap::HEADROOM + (1 << 16) + 64;
/// Room for a batch of ordinary frames, and for one more read.
const OUTBOX_BYTES: usize = (512 << 10) + TAP_READ_SLOT_BYTES;
/// Most frames that wait for the end of a batch.
const MAX_OUTBOX_FRAMES: usize = 256;
/// Number of source ports for all flows but TCP's. With fewer ports, more frames of one size can
/// share a message.
const NON_TCP_SOURCE_PORTS: usize = 2;

/// The frames into which one IPv4 packet was split.
type Fragments = Vec<Vec<u8>>;

/// A frame for other hosts, which lies in the outbox's slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutFrame<'a> {
    pub(super) vni: Vni,
    pub(super) encap: Encap,
    /// The shard that takes the frame at a host with several workers.
    pub(super) shard: ShardId,
    /// The TAP that the frame was read from. `None` for locally generated frames.
    pub(super) port: Option<PortId>,
    pub(super) len: usize,
    pub(super) view: &'a View,
    pub(super) offload: &'a Offload,
}

/// A frame that is larger than the path MTU to its VTEP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OversizedFrame {
    /// The TAP that the frame came from.
    pub(super) port: PortId,
    /// The frame; of a super-frame, its first segment.
    pub(super) frame: Vec<u8>,
    /// The largest inner IP packet that would fit.
    pub(super) mtu: u16,
}

/// The frame being read, and the frames waiting to be sent.
pub(super) struct Outbox {
    pub(super) sender: UnderlaySender,
    /// The encapsulated frames, and the encrypted sessions.
    pub(super) datagrams: EncapBuffer,
    pub(super) peers: VtepTrafficTable,
    pub(super) uplink: UplinkIntake,
    /// The outbox's shard. `None` on a host with one worker.
    shard: Option<ShardId>,
    hash: FixedState,
    /// Holds the frames as they were read.
    pub(super) memory: Vec<u8>,
    /// Where the next read goes.
    at: usize,
    /// Super-frames. All of them came before the frames in `queue`.
    gso_batches: Vec<GsoBatch>,
    queue: Vec<QueuedFrame>,
    /// Empty between batches, and kept to avoid allocations.
    ready: Vec<ReadyDatagram>,
    undiverted: Vec<IpAddr>,
    too_big: Vec<OversizedFrame>,
}

/// The datagrams of one super-frame, which the kernel takes as one message (UDP_SEGMENT).
#[derive(Clone, Debug)]
struct GsoBatch {
    /// Hash of the frame's flow.
    hash: u64,
    tunnel: TunnelKey,
    sender: usize,
    to: SocketAddr,
    ecn: Ecn,
    bytes: Range<usize>,
    /// Bytes of each datagram; the last may be shorter.
    size: usize,
    /// The first segment in the outbox's memory, for an ICMP error. The headers still have the
    /// length of the whole super-frame.
    head: Range<usize>,
    view: View,
    port: Option<PortId>,
    fragments: bool,
}

/// A frame in the outbox's memory.
#[derive(Clone, Debug)]
struct QueuedFrame {
    /// Hash of the frame's flow.
    hash: u64,
    sender: usize,
    tunnel: TunnelKey,
    ecn: Ecn,
    /// Position within the flow: see [`arrange`].
    step: usize,
    frame: Range<usize>,
    port: Option<PortId>,
    fragments: bool,
}

/// A datagram that is ready to leave.
#[derive(Clone, Debug)]
struct ReadyDatagram {
    sender: usize,
    to: SocketAddr,
    ecn: Ecn,
    /// The datagram's place in [`EncapBuffer`]. Neighbours in the queue adjoin.
    bytes: Range<usize>,
    /// Index of the frame in the queue.
    queued: usize,
}

/// What all packets have in common that one frame adds to the uplink's queues.
struct UplinkTemplate {
    user: UplinkUser,
    host: IpAddr,
    tunnel: TunnelKey,
    /// Hash of the frame's flow.
    flow: u64,
    flow_socket: Option<usize>,
    /// The bytes that encapsulation adds to each packet on the wire.
    overhead: usize,
}

impl UplinkTemplate {
    /// The queue's entry for `bytes`, which are the frame `out` or one of its segments.
    #[inline]
    fn packet(&self, out: &OutFrame<'_>, bytes: Box<[u8]>) -> QueuedPacket {
        let UplinkTemplate { user, host, tunnel, flow, flow_socket, overhead } = *self;
        let ecn = Ecn::from_tos(out.view.tos);
        let target = UplinkTarget::Frame { tunnel, port: out.port, fragments: needs_fragments(&bytes, out.view) };
        let wire_len = overhead + bytes.len();
        QueuedPacket { user, host, flow, flow_socket, ecn, bytes, wire_len, target }
    }
}

impl Outbox {
    pub(super) fn new(sender: UnderlaySender, datagrams: EncapBuffer, shard: Option<ShardId>, seed: u64) -> Outbox {
        Outbox {
            shard,
            sender,
            datagrams,
            peers: VtepTrafficTable::new(seed),
            uplink: UplinkIntake::default(),
            hash: FixedState::with_seed(seed),
            memory: vec![0; OUTBOX_BYTES],
            at: 0,
            gso_batches: Vec::new(),
            queue: Vec::with_capacity(MAX_OUTBOX_FRAMES),
            ready: Vec::new(),
            undiverted: Vec::new(),
            too_big: Vec::new(),
        }
    }

    /// The buffer for [`Tap::read`]; `None` if the batch is full.
    pub(super) fn slot(&mut self) -> Option<&mut [u8]> {
        if self.queue.len() >= MAX_OUTBOX_FRAMES {
            return None;
        }
        self.memory.get_mut(self.at..self.at + TAP_READ_SLOT_BYTES)
    }

    /// The virtio header and the frame of `len` bytes in the slot.
    pub(super) fn read(&mut self, len: usize) -> ([u8; Tap::HEADROOM], &mut [u8]) {
        let (header, frame) = self.memory[self.at..].split_at_mut(Tap::HEADROOM);
        let mut bytes = [0; Tap::HEADROOM];
        bytes.copy_from_slice(header);
        (bytes, &mut frame[..len])
    }

    /// The place in `memory` of the frame of `len` bytes in the slot.
    pub(super) fn range(&self, len: usize) -> Range<usize> {
        let start = self.at + Tap::HEADROOM;
        start..start + len
    }

    /// Keeps the frame of `len` bytes in the slot until [`Outbox::flush`]. The next read goes
    /// behind it.
    pub(super) fn keep(&mut self, len: usize) {
        self.at = self.range(len).end;
    }

    /// Puts a frame that is not from a TAP into the slot, so that [`Outbox::send`] can take it.
    /// `false` if the frame is too long.
    pub(super) fn fill(&mut self, plan: &Plan, now: Now, frame: &[u8]) -> bool {
        if self.slot().is_none() {
            self.flush(plan, now);
        }
        let Some(slot) = self.slot() else { return false };
        let Some(room) = slot[Tap::HEADROOM..].get_mut(..frame.len()) else { return false };
        room.copy_from_slice(frame);
        true
    }

    /// Queues the frame in the slot for each of these VTEPs. The frame leaves with
    /// [`Outbox::flush`] at the latest.
    pub(super) fn send(&mut self, plan: &Plan, now: Now, out: &OutFrame<'_>, to: &[IpAddr]) {
        let may_fragment = out.view.net == Net::V4 && !forbids_fragments(&self.memory[self.range(out.len)], out.view);
        if may_fragment && let Some(packets) = self.fragment(plan, out, to) {
            return self.send_fragments(plan, now, out, &packets, to);
        }
        self.send_whole(plan, now, out, to);
    }

    /// The fragments of the IPv4 packet in the slot, or of each of its segments, if it exceeds the path MTU to one of
    /// the VTEPs and its sender cannot be told so. Fragments of the outer packet would not do: the kernel knows nothing
    /// of a path MTU that only probes have found, and many firewalls drop them.
    #[inline(never)]
    fn fragment(&self, plan: &Plan, out: &OutFrame<'_>, to: &[IpAddr]) -> Option<Vec<Fragments>> {
        let OutFrame { view, offload, .. } = *out;
        let frame = &self.memory[self.range(out.len)];
        let network = plan.network(out.vni)?;
        let mtu = to.iter().map(|vtep| network.mtu_to(*vtep)).min()?;
        let len = offload.packet_len(view);
        if len <= usize::from(mtu) || !cannot_shrink(frame, view, len) {
            return None;
        }

        // Only the whole packet has a checksum, so no receiver could complete it later.
        let Some(gso) = offload.gso else {
            let mut packet = frame.to_vec();
            finish_checksum(&mut packet, out, || false);
            return Some(vec![split_ipv4(&packet, mtu)?]);
        };

        let split = Split::new(frame, view, gso)?;
        let mut segment = vec![0; split.segment_len()];
        let mut packets = Vec::new();
        for i in 0..split.segments() {
            let segment_len = split.write(i, &mut segment);
            packets.push(split_ipv4(&segment[..segment_len], mtu)?);
        }
        Some(packets)
    }

    /// Sends the fragments of `packets` in place of the frame `out`, as part of its flow.
    #[cold]
    fn send_fragments(&mut self, plan: &Plan, now: Now, out: &OutFrame<'_>, packets: &[Fragments], to: &[IpAddr]) {
        // One packet's fragments fit the frame's slot, but not all. So each packet leaves at once, and the next reuses
        // the slot. A flush would also free the memory before it, where frames for local TAPs may be waiting.
        let slot = self.at;
        for fragments in packets {
            for fragment in fragments {
                let range = self.range(fragment.len());
                self.memory[range].copy_from_slice(fragment);
                self.send_whole(plan, now, &OutFrame { len: fragment.len(), offload: &Offload::NONE, ..*out }, to);
            }
            self.send_all(plan, now);
            self.at = slot;
        }
    }

    /// As [`Outbox::send`], for a frame that is not to be fragmented.
    #[inline(always)]
    fn send_whole(&mut self, plan: &Plan, now: Now, out: &OutFrame<'_>, to: &[IpAddr]) {
        if self.uplink.hosts.is_none() {
            return self.send_now(plan, now, out, to);
        }
        let mut others = std::mem::take(&mut self.undiverted);
        others.extend(to.iter().filter(|vtep| !self.divert(plan, out, **vtep)));
        if !others.is_empty() {
            self.send_now(plan, now, out, &others);
        }
        others.clear();
        self.undiverted = others;
    }

    /// Diverts the frame that was just read to the daemon's fair queues for a congested or rate-limited uplink. Returns
    /// `false` if traffic to `vtep` is not queued, so that the caller must send the frame directly. Returns `true` if
    /// the frame was queued or dropped.
    #[inline(never)]
    fn divert(&mut self, plan: &Plan, out: &OutFrame<'_>, vtep: IpAddr) -> bool {
        // Queues are per underlay destination: the VTEP itself, its NAT, or its relay.
        let host = self.datagrams.sessions.next_hop(vtep);
        if !self.uplink.takes(host) {
            return false;
        }

        let template = self.uplink_template(plan, out, vtep, host);
        // Some VTEPs accept TCP segments whose checksum is left partial, which saves computing it.
        let takes_partial = plan.takes_partial_checksums(out.vni, vtep);
        match out.offload.gso {
            None => self.divert_whole(&template, out, takes_partial),
            // Unsegmented, 64 KiB would occupy a line of 20 Mbit/s for 26 ms, and be dropped as a whole.
            Some(gso) => self.divert_segments(&template, out, gso, takes_partial),
        }
        true
    }

    /// Classifies the frame `out` for the uplink's queues. `host` is the next hop to `vtep`.
    #[inline]
    fn uplink_template(&self, plan: &Plan, out: &OutFrame<'_>, vtep: IpAddr, host: IpAddr) -> UplinkTemplate {
        let tunnel = out.tunnel(plan, vtep);
        // The uplink is shared between containers. Frames that come from no TAP have one share together.
        let user = out.port.map_or(UplinkUser::Ingress, UplinkUser::Port);
        let flow = self.hash.hash_one(flow_of(out.view));
        let flow_socket = Some(self.flow_socket(flow, out));
        let (headroom, tailroom) = margins(self.datagrams.layout(tunnel));
        let overhead = outer_headers(host) + headroom + tailroom;
        UplinkTemplate { user, host, tunnel, flow, flow_socket, overhead }
    }

    /// Queues a copy of the ordinary frame in the slot for the uplink.
    #[inline]
    fn divert_whole(&mut self, template: &UplinkTemplate, out: &OutFrame<'_>, takes_partial: bool) {
        let frame = &self.memory[self.range(out.len)];
        let mut bytes = Box::<[u8]>::from(frame);
        finish_checksum(&mut bytes, out, || takes_partial);
        self.uplink.packets.push(template.packet(out, bytes));
    }

    /// Queues each segment of the GSO frame in the slot for the uplink.
    #[inline]
    fn divert_segments(&mut self, template: &UplinkTemplate, out: &OutFrame<'_>, gso: Gso, takes_partial: bool) {
        let frame = &self.memory[self.range(out.len)];
        let Some(mut split) = Split::new(frame, out.view, gso) else {
            self.sender.dropped(DropReason::BadOffload, 1);
            return;
        };
        if takes_partial {
            split = split.with_partial_checksums();
        }

        for i in 0..split.segments() {
            let mut segment = vec![0; split.segment_len()];
            let segment_len = split.write(i, &mut segment);
            segment.truncate(segment_len);
            self.uplink.packets.push(template.packet(out, segment.into()));
        }
    }

    /// The index of the socket that sends the flow with this hash: see [`sender_of`].
    #[inline(always)]
    fn flow_socket(&self, hash: u64, out: &OutFrame<'_>) -> usize {
        sender_of(hash, out.view, self.shard.and(Some(out.shard)))
    }

    /// Queues a frame that has waited for the uplink. `sender` is the index of its socket.
    pub(super) fn send_queued(&mut self, plan: &Plan, now: Now, packet: &QueuedPacket, sender: usize) {
        let QueuedPacket { flow: hash, ecn, ref bytes, target, .. } = *packet;
        let UplinkTarget::Frame { tunnel, port, fragments } = target else { return };
        if !self.fill(plan, now, bytes) {
            return;
        }
        let frame = self.range(bytes.len());
        self.keep(frame.len());

        // Many paths clear the outer header's mark.
        if ecn == Ecn::Ce {
            ecn::mark_congestion(&mut self.memory[frame.clone()]);
        }
        self.queue.push(QueuedFrame { hash, sender, tunnel, ecn, step: 0, frame, port, fragments });
    }

    /// Sends the frame that was last read into this outbox to each VTEP of `to`, bypassing the uplink's fair queues. An
    /// ordinary frame still waits for the flush, so that it can share a system call with others.
    fn send_now(&mut self, plan: &Plan, now: Now, out: &OutFrame<'_>, to: &[IpAddr]) {
        let OutFrame { len, view, offload, port, .. } = *out;
        if let Some(gso) = offload.gso {
            return self.send_super(plan, now, out, gso, to);
        }

        // Complete an offloaded checksum, unless all receivers accept a partial one.
        let frame = self.range(len);
        finish_checksum(&mut self.memory[frame.clone()], out, || {
            to.iter().all(|vtep| plan.takes_partial_checksums(out.vni, *vtep))
        });
        // Reserve the frame's bytes until the flush, or the next read would overwrite them.
        self.keep(len);

        // The flow's hash chooses the sending socket, and with it the outer source port.
        let hash = self.hash.hash_one(flow_of(view));
        let sender = self.flow_socket(hash, out);
        let ecn = Ecn::from_tos(view.tos);
        for vtep in to.iter().copied() {
            self.queue.push(QueuedFrame {
                hash,
                sender,
                tunnel: out.tunnel(plan, vtep),
                ecn,
                step: 0,
                frame: frame.clone(),
                port,
                fragments: needs_fragments(&self.memory[frame.clone()], view),
            });
        }
    }

    /// Sends all queued frames, and frees the memory. Each flow keeps its order.
    pub(super) fn flush(&mut self, plan: &Plan, now: Now) {
        self.send_all(plan, now);
        self.at = 0;
    }

    fn send_all(&mut self, plan: &Plan, now: Now) {
        if !self.gso_batches.is_empty() {
            self.send_gso_batches(now);
        }
        if !self.queue.is_empty() {
            self.send_queue(plan, now);
        }
        self.datagrams.clear();
    }

    /// Encapsulates and sends the queued ordinary (not GSO) frames. Consecutive datagrams of equal size to one
    /// destination leave as one UDP_SEGMENT message.
    fn send_queue(&mut self, plan: &Plan, now: Now) {
        // Sort the frames so that those that can share a message are adjacent. Each flow keeps its order.
        arrange(&mut self.queue);
        let mut ready = self.encapsulate(plan, now);

        let mut messages = Vec::with_capacity(ready.len());
        let mut at = 0;
        while let Some(first) = ready.get(at) {
            let size = first.bytes.len();
            let max_segments = self.sender.max_segments(first.to.ip(), size, now);
            // How many datagrams, from `first` on, fit into one message.
            let count = run(&ready[at..], max_segments);
            let bytes = first.bytes.start..ready[at + count - 1].bytes.end;

            let queued = &self.queue[first.queued];
            self.peers.count_sent(queued.tunnel.vtep, TrafficVolume::new(count, bytes.len()));
            messages.push(UdpSendMessage {
                sender: first.sender,
                to: first.to,
                ecn: first.ecn,
                bytes: self.datagrams.bytes(bytes),
                size,
                first: at,
                fragments: queued.fragments,
            });
            at += count;
        }

        // `send` numbers each message's datagrams upwards from its field `first`, so it returns indices of `ready`.
        let above_path_mtu = self.sender.send(now, &messages);
        for index in above_path_mtu {
            self.keep_oversized_frame(now, &ready[index]);
        }

        self.queue.clear();
        ready.clear();
        // Keep the allocation for the next batch.
        self.ready = ready;
    }

    /// Keeps the frame of a datagram that exceeds the path MTU, so that its container gets an ICMP error later.
    #[inline]
    fn keep_oversized_frame(&mut self, now: Now, refused: &ReadyDatagram) {
        let QueuedFrame { frame, tunnel, port, .. } = &self.queue[refused.queued];
        let mtu = inner_mtu(&mut self.sender, refused.to.ip(), self.datagrams.layout(*tunnel), now);
        let frame = self.memory[frame.clone()].to_vec();
        self.too_big.extend(too_big(*port, frame, mtu));
    }

    /// Turns the queued frames into datagrams, in their order. Counts those that cannot be sent as dropped.
    fn encapsulate(&mut self, plan: &Plan, now: Now) -> Vec<ReadyDatagram> {
        let mut ready = std::mem::take(&mut self.ready);
        debug_assert!(ready.is_empty());
        for (index, queued) in self.queue.iter().enumerate() {
            let written = self.datagrams.frame(now, queued.tunnel, &self.memory[queued.frame.clone()]);
            let checked = written
                .and_then(|written| check_encryption(plan, &self.datagrams, self.shard, queued.tunnel, written, 1));
            match checked {
                Ok(Encapsulated { range, route, .. }) => {
                    let (sender, to) = socket_and_destination(&self.sender, route, queued.sender, queued.tunnel.vtep);
                    ready.push(ReadyDatagram { sender, to, ecn: queued.ecn, bytes: range, queued: index });
                }
                Err(reason) => self.sender.dropped(reason, 1),
            }
        }
        ready
    }

    /// Sends the queue, to keep the order, and then segments the super-frame in the slot.
    fn send_super(&mut self, plan: &Plan, now: Now, out: &OutFrame<'_>, gso: Gso, to: &[IpAddr]) {
        let start = self.at + Tap::HEADROOM;
        if !self.queue.is_empty() {
            self.send_all(plan, now);
        }
        for vtep in to.iter().copied() {
            if self.datagrams.is_full() {
                self.send_gso_batches(now);
            }
            match self.segment(plan, now, start, out, gso, vtep) {
                Ok(batch) => {
                    self.at = batch.head.end;
                    self.gso_batches.push(batch);
                }
                Err((reason, segments)) => self.sender.dropped(reason, segments),
            }
        }
    }

    /// Splits the GSO frame at offset `start` of `self.memory` into segments, and encapsulates them for `vtep` in
    /// `self.datagrams`. Returns the description by which `send_gso_batches` sends them later. An error has the reason
    /// for the drop, and the number of lost segments.
    fn segment(
        &mut self,
        plan: &Plan,
        now: Now,
        start: usize,
        out: &OutFrame<'_>,
        gso: Gso,
        vtep: IpAddr,
    ) -> Result<GsoBatch, (DropReason, usize)> {
        let OutFrame { len, view, port, .. } = *out;
        let frame = &self.memory[start..start + len];
        let mut split = Split::new(frame, view, gso).ok_or((DropReason::BadOffload, 1))?;
        if plan.takes_partial_checksums(out.vni, vtep) {
            split = split.with_partial_checksums();
        }

        let segments = split.segments();
        let tunnel = out.tunnel(plan, vtep);
        let written = self.datagrams.segments(now, tunnel, &split);
        // A safeguard against plaintext that would leave an encrypted network.
        let checked =
            written.and_then(|written| check_encryption(plan, &self.datagrams, self.shard, tunnel, written, segments));
        let Encapsulated { range: bytes, size, route } = checked.map_err(|reason| (reason, segments))?;

        // The flow's hash selects the sending socket, and so the outer source port. A peer behind NAT overrides that.
        let hash = self.hash.hash_one(flow_of(view));
        let flow_socket = self.flow_socket(hash, out);
        let (sender, to) = socket_and_destination(&self.sender, route, flow_socket, vtep);

        let ecn = Ecn::from_tos(view.tos);
        // The first segment is kept for an ICMP error to quote, in case the path MTU is too small.
        let head = start..start + split.segment_len();
        let fragments = needs_fragments(&self.memory[head.clone()], view);
        Ok(GsoBatch { hash, tunnel, sender, to, ecn, bytes, size, head, view: *view, port, fragments })
    }

    /// Sends the pending GSO frames, which are already segmented and encapsulated. Each `GsoBatch` has the datagrams of
    /// one such frame, and leaves in as few UDP_SEGMENT messages as its path allows.
    fn send_gso_batches(&mut self, now: Now) {
        // Consecutive messages of one socket (`sender`) share a system call. The sort is stable, so each flow keeps its
        // order.
        self.gso_batches.sort_by_key(|batch| (batch.sender, batch.hash, batch.tunnel.vtep));

        let mut messages = Vec::with_capacity(self.gso_batches.len());
        for &GsoBatch { sender, to, tunnel, ecn, ref bytes, size, fragments, .. } in &self.gso_batches {
            let volume = TrafficVolume::new(bytes.len().div_ceil(size), bytes.len());
            self.peers.count_sent(tunnel.vtep, volume);

            let max_message_len = self.sender.max_segments(to.ip(), size, now) * size;
            for start in bytes.clone().step_by(max_message_len) {
                let datagrams = self.datagrams.bytes(start..bytes.end.min(start + max_message_len));
                messages.push(UdpSendMessage { sender, to, ecn, bytes: datagrams, size, first: start, fragments });
            }
        }

        let above_path_mtu = self.sender.send(now, &messages);
        self.keep_oversized_gso_frames(now, &above_path_mtu);

        self.gso_batches.clear();
        self.datagrams.clear();
    }

    /// Keeps the first segment of each GSO frame whose datagrams exceed the path MTU, so that its container gets one
    /// ICMP error later.
    ///
    /// `above_path_mtu` has the numbers of those datagrams. A message's datagrams are numbered upwards from its offset
    /// in `self.datagrams`, so each number lies within the `bytes` of its own batch.
    #[inline]
    fn keep_oversized_gso_frames(&mut self, now: Now, above_path_mtu: &[usize]) {
        for GsoBatch { to, bytes, head, view, tunnel, port, .. } in &self.gso_batches {
            if above_path_mtu.iter().any(|number| bytes.contains(number)) {
                let mtu = inner_mtu(&mut self.sender, to.ip(), self.datagrams.layout(*tunnel), now);
                let mut segment = self.memory[head.clone()].to_vec();
                // The headers still have the length of the whole GSO frame.
                view.put_end(&mut segment, head.len());
                self.too_big.extend(too_big(*port, segment, mtu));
            }
        }
    }

    /// Takes the frames that were too big since the last call.
    pub(super) fn take_too_big(&mut self) -> Vec<OversizedFrame> {
        std::mem::take(&mut self.too_big)
    }
}

impl<'a> OutFrame<'a> {
    /// `frame` is as the switch has left it, and may have another destination than `view`.
    pub(super) fn new(
        network: &NetworkPlan,
        port: Option<PortId>,
        frame: &[u8],
        view: &'a View,
        offload: &'a Offload,
    ) -> OutFrame<'a> {
        let len = frame.len();
        let shard = network.shard_for(Mac::read(frame).unwrap_or(view.dst));
        OutFrame { vni: network.vni, encap: network.encap(), shard, port, len, view, offload }
    }

    fn tunnel(&self, plan: &Plan, vtep: IpAddr) -> TunnelKey {
        TunnelKey { vni: self.vni, encap: self.encap.towards(plan, self.vni, vtep), vtep, shard: self.shard }
    }
}

/// A checksum stays partial where it may, as in the segments of super-frames. Otherwise the receiver could not coalesce
/// this frame with them.
#[inline(always)]
fn finish_checksum(frame: &mut [u8], out: &OutFrame<'_>, takes_partial: impl FnOnce() -> bool) {
    if let Some(partial) = out.offload.checksum
        && !(is_partial(out.offload, out.view) && may_stay_partial(frame, out.view) && takes_partial())
    {
        vnet::complete(frame, partial, out.view.end);
    }
}

/// Counts frames of encrypted networks that are about to leave. As a second safeguard, refuses a plaintext datagram
/// whose VXLAN header names an encrypted network.
fn check_encryption(
    plan: &Plan,
    datagrams: &EncapBuffer,
    shard: Option<ShardId>,
    tunnel: TunnelKey,
    written: Encapsulated,
    frames: usize,
) -> Result<Encapsulated, DropReason> {
    let shard = shard.unwrap_or(ShardId::COMMON);
    let frames = frames as u64;
    match tunnel.encap {
        Encap::Sealed => {
            if let Some(counters) = plan.encryption_counters(tunnel.vni) {
                counters.count_sealed(shard, frames);
            }
        }
        Encap::Plain | Encap::Tagged(_) => {
            // Take the VNI from the bytes that would leave, and not from `tunnel`, so that the check is independent.
            // Only an encrypted network has these counters.
            let first = datagrams.bytes(written.range.clone());
            let counters = vxlan::peek(first).and_then(|vni| plan.encryption_counters(vni));
            if let Some(counters) = counters {
                counters.count_clear_sent(shard, frames);
                return Err(DropReason::ClearLeaving);
            }
        }
    }
    Ok(written)
}

/// The sending socket and the destination address. To a peer behind NAT, datagrams leave from the VXLAN port.
fn socket_and_destination(
    sender: &UnderlaySender,
    route: Option<SealedRoute>,
    number: usize,
    vtep: IpAddr,
) -> (usize, SocketAddr) {
    match route {
        Some(SealedRoute { translated: true, to }) => (VXLAN_PORT_SOCKET, to),
        Some(SealedRoute { to, .. }) => (number, to),
        None => (number, sender.address(vtep)),
    }
}

/// The largest inner IP packet that reaches a VTEP.
fn inner_mtu(sender: &mut UnderlaySender, to: IpAddr, layout: Option<SealLayout>, now: Now) -> Option<u16> {
    let mtu = sender.inner_mtu(to, now)?;
    mtu.checked_sub(layout.map_or(0, |layout| sealed::OVERHEAD + layout.relay_overhead() as u16))
}

fn too_big(port: Option<PortId>, frame: Vec<u8>, mtu: Option<u16>) -> Option<OversizedFrame> {
    Some(OversizedFrame { port: port?, frame, mtu: mtu? })
}

/// Whether the outer packet must be fragmented if the path MTU is too small for a frame, or a GSO frame's segment.
/// For IPv4, that is left to do only where the kernel knows of a lower path MTU than the plan, as to a foreign VTEP.
#[inline]
fn needs_fragments(frame: &[u8], view: &View) -> bool {
    cannot_shrink(frame, view, frame.len().saturating_sub(View::L3))
}

/// The sending socket of a flow with this hash. TCP flows spread over all source ports, because
/// their data comes in super-frames, each of which is a message of its own. Most other frames are
/// small, and can only leave as one message if they share a source port.
///
/// A host with several workers names the receiving shard, `to`, by the source port.
fn sender_of(hash: u64, view: &View, to: Option<ShardId>) -> usize {
    let ports = if view.protocol == protocol::TCP { VXLAN_SOURCE_PORTS } else { NON_TCP_SOURCE_PORTS };
    let way = (hash % ports as u64) as usize;
    to.map_or(way, |shard| way % SOURCE_PORTS_PER_SHARD * ShardId::COUNT + shard.index())
}

/// [`View::flow`] packed into two words, which are hashed with one multiplication. Flows may collide.
#[inline(always)]
fn flow_of(view: &View) -> (u64, u64) {
    let addresses = low_bits(view.source).rotate_left(32) ^ low_bits(view.destination);
    let ports = u64::from(view.ports.0) << 16 | u64::from(view.ports.1);
    (addresses, u64::from(view.protocol) << 32 | ports)
}

#[inline(always)]
fn low_bits(ip: IpAddr) -> u64 {
    match ip {
        IpAddr::V4(ip) => u64::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits() as u64,
    }
}

/// Sorts the queue by VTEP, source port and size, because equal neighbours can leave as one
/// message. Each flow keeps its order.
///
/// Each flow is divided into steps. A new step begins where a frame is longer than the frame
/// before, or has another ECN mark. Within a step, the frames get no longer. The queue can
/// therefore be sorted by step, and then by size with the longest first, without changing the order
/// of any flow. The longest come first because only the last datagram of a message may be shorter
/// than the others. Sealed frames are longer by their tag, and are sorted apart.
fn arrange(queue: &mut [QueuedFrame]) {
    // A burst of one flow is in order already.
    if queue.is_sorted_by(are_alike) {
        return;
    }

    queue.sort_by_key(|queued| (queued.hash, queued.tunnel.vtep));
    for flow in queue.chunk_by_mut(|a, b| (a.hash, a.tunnel.vtep) == (b.hash, b.tunnel.vtep)) {
        number_steps(flow);
    }

    queue.sort_by_key(|queued| {
        let is_sealed = queued.tunnel.encap == Encap::Sealed;
        (queued.sender, queued.tunnel.vtep, is_sealed, queued.step, queued.ecn as u8, Reverse(queued.frame.len()))
    });
}

/// Whether two frames have the same flow, VTEP, ECN mark and length.
#[inline]
fn are_alike(a: &QueuedFrame, b: &QueuedFrame) -> bool {
    (a.hash, a.ecn, a.frame.len()) == (b.hash, b.ecn, b.frame.len()) && a.tunnel.vtep == b.tunnel.vtep
}

/// Divides the frames of one flow into the steps that [`arrange`] sorts by.
#[inline]
fn number_steps(flow: &mut [QueuedFrame]) {
    let mut step = 0;
    let mut previous_ecn = flow[0].ecn;
    let mut previous_len = flow[0].frame.len();
    for queued in flow {
        if queued.ecn != previous_ecn || queued.frame.len() > previous_len {
            step += 1;
        }
        queued.step = step;
        previous_ecn = queued.ecn;
        previous_len = queued.frame.len();
    }
}

/// How many of the first datagrams can leave as one message. The datagrams must adjoin in memory,
/// and have the same socket, destination, ECN mark and size. Only the last may be shorter.
fn run(ready: &[ReadyDatagram], max: usize) -> usize {
    let first = &ready[0];
    let size = first.bytes.len();
    let mut len = 1;
    let mut end = first.bytes.end;
    for next in ready.iter().take(max).skip(1) {
        let same = next.to == first.to && next.ecn == first.ecn && next.sender == first.sender;
        if !same || next.bytes.start != end || next.bytes.len() > size {
            break;
        }
        len += 1;
        end = next.bytes.end;
        if next.bytes.len() < size {
            break;
        }
    }
    len
}
