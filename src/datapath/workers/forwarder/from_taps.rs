//! The transmit path: frames from the shard's TAPs.

use std::io::{self, IoSlice};
use std::net::IpAddr;

use super::{BatchEnd, MAX_TURN_BYTES, MAX_TURN_FRAMES, ShardForwarder, trace};
use crate::core::Now;
use crate::core::connections::{ConnectionKey, ObservedFrame, TapDirection, is_refused_flood};
use crate::core::frames::gateway_dns;
use crate::core::plan::{ForwardTarget, Plan, PortId};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::switch::FrameVerdict;
use crate::wire::frame::{self, View};
use crate::wire::vnet::{Header, Offload};
use crate::workers::mailbox::{HandoffAction, MailboxSource, PortIdentity};
use crate::workers::outbox::OutFrame;
use crate::workers::ports::payload;
use crate::workers::tap::Tap;

/// From this many frames on, a batch reads ahead with io_uring, as many frames as it has had so far.
const READ_AHEAD_AFTER_FRAMES: usize = 4;
/// Reading ahead costs one more copy, so it stops above this mean frame length.
const READ_AHEAD_MAX_MEAN_LEN: usize = 1600;

/// What one batch has read from its TAP so far.
#[derive(Default)]
struct TapBatch {
    frames: usize,
    bytes: usize,
    /// The time of the read that returned EAGAIN, if one did.
    found_empty_at: Option<Now>,
}

impl TapBatch {
    #[inline(always)]
    fn is_burst_of_small_frames(&self) -> bool {
        self.frames >= READ_AHEAD_AFTER_FRAMES && self.bytes <= self.frames * READ_AHEAD_MAX_MEAN_LEN
    }

    /// As many frames as the batch has had so far, within what is left of its budget.
    #[inline(always)]
    fn frames_to_read_ahead(&self) -> usize {
        self.frames.min(MAX_TURN_FRAMES - self.frames)
    }
}

/// The outcome of one attempt to read from a TAP.
enum TapRead {
    /// A frame of this length lies in the outbox's slot.
    Frame(usize),
    /// There is no frame to forward, but the next read may have one.
    Retry,
    End(BatchEnd),
}

impl ShardForwarder {
    /// Reads and forwards one batch of frames from TAP `id`: until the TAP is empty, the outbox (the buffer into whose
    /// slots frames are read) is full, or the budget of frames, bytes or time is spent. Returns whether the TAP is
    /// drained, may have more, or is gone.
    pub(crate) fn read(&mut self, plan: &Plan, now: Now, id: PortId) -> BatchEnd {
        let is_edge = plan.is_edge(id);
        let is_limited = self.ports.shapers.is_limited(id);
        // The frames of a paused container wait in its TAP. The command that ends the pause has it read again.
        if is_limited && self.ports.shapers.is_paused(id) {
            return BatchEnd::Drained;
        }

        // Frames for other shards use this TAP's queue in their mailboxes. Those of the host's own TAP are marked, so
        // that containers' ingress rules let them in.
        self.ports.handoff.source = MailboxSource::port(id);
        self.ports.handoff.is_of_own_host = plan.host() == Some(id);
        self.ports.write_timer.start_turn(now);

        let mut batch = TapBatch::default();
        let end = loop {
            if batch.frames == MAX_TURN_FRAMES || batch.bytes >= MAX_TURN_BYTES || self.ports.write_timer.is_over() {
                break BatchEnd::More;
            }
            let len = match self.read_into_slot(plan, now, id, &mut batch) {
                TapRead::Frame(len) => len,
                TapRead::Retry => continue,
                TapRead::End(end) => break end,
            };

            // The edge process reports each new client on a separate socket, and the client's first packet can only be
            // forwarded after that report.
            if is_edge {
                self.read_reports_if_flow_unknown(plan, now, len);
            }
            // The container's bandwidth limit may queue or drop the frame.
            if is_limited && self.shaper_holds(now, id, len) {
                continue;
            }
            self.check_and_forward(plan, now, id, len);
        };

        self.finish_reading(id, &batch, end);
        self.end_batch(plan, now, id);
        end
    }

    /// Reads the next frame of TAP `id` into a free slot of the outbox, the buffer for outgoing frames, and counts it
    /// in `batch`. Otherwise says why the batch ends: the TAP is `Drained` or `Gone`, or has `More` for a later batch.
    #[inline(always)]
    fn read_into_slot(&mut self, plan: &Plan, now: Now, id: PortId, batch: &mut TapBatch) -> TapRead {
        let Some(tap) = self.ports.tap(id) else { return TapRead::End(BatchEnd::Drained) };
        if is_known_empty(tap, batch) {
            return TapRead::End(BatchEnd::Drained);
        }
        let Some(slot) = self.outbox.slot() else { return TapRead::End(BatchEnd::More) };

        // In a burst of small frames, io_uring reads several ahead with one system call. `ahead.read` returns those
        // first, and otherwise reads the TAP itself.
        if batch.is_burst_of_small_frames() {
            let fetched = self.ahead.fetch(tap, batch.frames_to_read_ahead());
            self.counters.tap_reads_ahead.add(fetched);
        }

        match self.ahead.read(tap, slot) {
            Ok(len) => {
                batch.frames += 1;
                batch.bytes += len;
                TapRead::Frame(len)
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                batch.found_empty_at = Some(now);
                TapRead::End(BatchEnd::Drained)
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => TapRead::Retry,
            // For a VM, `tap` may be a packet socket. That fails with EINVAL for a UDP datagram with fragmentation
            // offload (UFO), which is then fragmented in software for the next reads.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                batch.frames += 1;
                self.fragment_ufo_datagram(plan, id, tap)
            }
            Err(_) => TapRead::End(BatchEnd::Gone),
        }
    }

    /// Fragments a VM's next frame in software: it is a UFO datagram, for which the kernel cannot write a virtio
    /// header. The next reads return the fragments.
    #[cold]
    fn fragment_ufo_datagram(&self, plan: &Plan, id: PortId, tap: &Tap) -> TapRead {
        let mtu = plan.port(id).map_or(0, |(network, _)| network.mtu);
        let Ok(is_fragmented) = tap.fragment_datagram(mtu) else { return TapRead::End(BatchEnd::Gone) };
        if !is_fragmented {
            self.counters.dropped(DropReason::BadOffload);
        }
        TapRead::Retry
    }

    /// Leaves unused read-ahead frames with the TAP for its next batch, credits what was read to its queue limit, and
    /// counts the batch.
    #[inline]
    fn finish_reading(&mut self, id: PortId, batch: &TapBatch, end: BatchEnd) {
        if let Some(tap) = self.ports.tap(id) {
            self.ahead.leave(tap);
            tap.record_read(batch.frames, batch.bytes, batch.found_empty_at);
        }
        if end == BatchEnd::More {
            self.counters.record_backlog(id);
        }
        self.counters.tap_reads.add(batch.frames);
        self.counters.tap_read_bytes.add(batch.bytes);
    }

    /// Whether the container's bandwidth limit queues or drops the frame of `len` bytes in the outbox's slot.
    #[inline(always)]
    fn shaper_holds(&mut self, now: Now, id: PortId, len: usize) -> bool {
        let (virtio_header, frame) = self.outbox.read(len);
        self.ports.shapers.holds_sent(now, id, virtio_header, frame)
    }

    /// Counts and flushes a batch of one TAP's frames.
    pub(super) fn end_batch(&mut self, plan: &Plan, now: Now, id: PortId) {
        let sent = std::mem::take(&mut self.sent);
        if let Some((network, _)) = plan.port(id) {
            network.meter.count_sent(self.shard, sent);
        }
        self.local_gro.flush(now, &mut self.ports, &mut self.outbox.memory);
        self.ports.handoff.is_of_own_host = false;
        self.flush(plan, now);
    }

    /// Processes a frame that a container has sent on TAP `id`: parses it, counts it, applies the container's firewall
    /// policy and forwards it. The frame has `len` bytes, and has just been read into the current slot of the outbox,
    /// the buffer for outgoing frames.
    #[inline(always)]
    pub(super) fn check_and_forward(&mut self, plan: &Plan, now: Now, id: PortId, len: usize) {
        let (virtio_header, frame) = self.outbox.read(len);
        let view = match View::parse(frame) {
            Ok(view) => view,
            Err(frame::Error::Malformed) => return self.counters.dropped(DropReason::Malformed),
            Err(frame::Error::NotEthernetII) => return self.counters.dropped(DropReason::EtherType),
        };
        let Ok(offload) = Header::from_bytes(virtio_header).check(&view) else {
            return self.counters.dropped(DropReason::BadOffload);
        };

        // A GSO frame counts as several packets. A connection counts payload bytes, and the network whole frames.
        let volume = payload(&view, &offload);
        self.sent += TrafficVolume { bytes: len as u64, ..volume };

        let observed = ObservedFrame { port: id, way: TapDirection::Sent, frame, view: &view, volume };
        self.ports.add_to_turn(&observed);

        // Nearly all frames belong to a known connection, and are only counted. Policy judges the others.
        if !self.ports.connections.count_known(now, observed) {
            // Rules by domain name need the addresses that the DNS resolver has given to the container, which may
            // connect while that answer still waits in this thread's queue.
            self.ports.record_dns_answers(&self.shared.queries[self.shard.index()], now);
            let is_from_router_or_host = false;
            if let Err(reason) = self.ports.connections.admit(plan, now, observed, is_from_router_or_host) {
                return self.record_refusal(plan, id, len, reason);
            }
        }

        if offload.gso.is_some() {
            self.counters.tap_super_reads.add(1);
            self.counters.tap_super_read_bytes.add(len);
        }
        self.forward(plan, now, id, len, &view, offload);
    }

    /// Asks the switch where a frame from TAP `id` goes, and carries out the verdict. The frame has `len` bytes, and
    /// lies in the current slot of the outbox, the buffer for outgoing frames.
    #[inline]
    pub(super) fn forward(&mut self, plan: &Plan, now: Now, id: PortId, len: usize, view: &View, offload: Offload) {
        // A packet capture shows the frame as it was before the switch rewrote it, together with the verdict: `hold`
        // saves a copy, and `sent` records it.
        let (_, frame) = self.outbox.read(len);
        let is_captured = self.ports.captures.are_on();
        if is_captured {
            self.ports.captures.hold(plan, id, frame);
        }

        let verdict = self.switch.from_port(plan, now, id, frame, view, &offload);
        trace::verdict(self.shard, id, view, verdict);

        // A frame for the common shard gets its final verdict there, and is recorded there.
        if is_captured && verdict != FrameVerdict::Common {
            self.ports.captures.sent(plan, id, verdict.reason());
        }

        match verdict {
            FrameVerdict::To(ForwardTarget::Port(to)) => self.send_to_local_port(plan, now, to, len, view, offload),
            FrameVerdict::To(ForwardTarget::Vtep(vtep)) => {
                let Some((network, _)) = plan.port(id) else { return };
                let (_, frame) = self.outbox.read(len);
                let out = OutFrame::new(network, Some(id), frame, view, &offload);
                self.outbox.send(plan, now, &out, &[vtep]);
            }
            // NAT has let in a packet from outside the overlay, for a container on another host.
            FrameVerdict::Tunnel(vtep) => self.tunnel_from_outside(plan, now, vtep, len, view, &offload),

            // The frame needs NAT, a gateway or flooding, which only the common shard does.
            FrameVerdict::Common => self.hand_to_common_shard(plan, id, len, offload),

            // DHCP requests bypass the sender's firewall rules, so that the gateway can answer them. One that would be
            // flooded to other containers must pass the rules after all.
            FrameVerdict::Flood if is_refused_flood(plan, id, view) => {
                self.record_drop(plan, id, len, view, DropReason::Policy);
            }
            FrameVerdict::Flood => self.flood(plan, now, id, len, view, offload),

            // A DNS query to the gateway, which the resolver answers.
            FrameVerdict::Question => {
                let (_, frame) = self.outbox.read(len);
                let queries = gateway_dns::queries(frame, view, offload.gso);
                self.dns_queries.extend(queries.into_iter().map(|query| (id, query)));
            }
            // The switch has written an answer to the sender: an ARP reply, say, or an ICMP error for a dropped frame.
            FrameVerdict::Reply(drop_reason) => {
                if let Some(reason) = drop_reason {
                    self.record_drop(plan, id, len, view, reason);
                }
                self.ports.write_from_router(now, id, self.switch.reply());
            }

            FrameVerdict::Drop(reason) => self.record_drop(plan, id, len, view, reason),
            // The switch has handled a `Consumed` frame itself. `Verified` is only for frames from other hosts.
            FrameVerdict::Consumed | FrameVerdict::Verified => {}
        }
    }

    /// Delivers the frame in the outbox's slot to the TAP `to` of this host, through GRO.
    #[inline(always)]
    fn send_to_local_port(&mut self, plan: &Plan, now: Now, to: PortId, len: usize, view: &View, offload: Offload) {
        // If the target is the edge process, it must get the order to open a flow before the flow's frames.
        self.send_edge_orders();
        self.counters.local_frames.add(1);
        self.counters.local_bytes.add(len);
        count_local(plan, self.shard, to, volume(len, view, &offload));

        let range = self.outbox.range(len);
        let memory = &mut self.outbox.memory;
        self.local_gro.push(now, &mut self.ports, memory, to, range, view, offload);
        // GRO may hold an ordinary frame to merge it with later ones, so its slot must be kept. A GSO super-frame has
        // been written at once, and its slot can be reused.
        if offload.gso.is_none() {
            self.outbox.keep(len);
        }
    }

    /// Sends the packet in the outbox's slot, which is from the edge process or the host, to a container behind `vtep`.
    #[inline]
    fn tunnel_from_outside(&mut self, plan: &Plan, now: Now, vtep: IpAddr, len: usize, view: &View, offload: &Offload) {
        // The TAPs of these senders belong to no network, so NAT has noted which network the packet has entered.
        let network = self.switch.outside.entered().and_then(|vni| plan.network(vni));
        let Some(network) = network else { return };

        let (_, frame) = self.outbox.read(len);
        let out = OutFrame::new(network, None, frame, view, offload);
        // Address the receiver's common shard, whose NAT must record that replies go back to this host.
        let out = OutFrame { shard: ShardId::COMMON, ..out };
        self.outbox.send(plan, now, &out, &[vtep]);
    }

    /// Copies the frame in the outbox's slot to the common shard, which switches it again.
    #[inline]
    fn hand_to_common_shard(&mut self, plan: &Plan, id: PortId, len: usize, offload: Offload) {
        let Some(from) = PortIdentity::of(plan, id) else { return };
        let (_, frame) = self.outbox.read(len);
        self.ports.handoff.put(ShardId::COMMON, HandoffAction::FromPort(from, offload), &[IoSlice::new(frame)]);
    }

    /// Counts and captures the frame in the outbox's slot, which the container's policy has refused.
    #[cold]
    fn record_refusal(&mut self, plan: &Plan, id: PortId, len: usize, reason: DropReason) {
        self.counters.dropped_at(reason, id);
        if self.ports.captures.are_on() {
            self.ports.captures.hold(plan, id, self.outbox.read(len).1);
            self.ports.captures.sent(plan, id, Some(reason));
        }
    }

    /// Counts the frame in the outbox's slot as dropped, and records the reason with its connection.
    #[cold]
    fn record_drop(&mut self, plan: &Plan, id: PortId, len: usize, view: &View, reason: DropReason) {
        self.counters.dropped_at(reason, id);
        let Some(key) = ConnectionKey::of(TapDirection::Sent, self.outbox.read(len).1, view) else { return };
        match PortIdentity::of(plan, id).filter(|_| self.shared.is_sharded()) {
            Some(from) if from.group() != self.shard => {
                self.ports.handoff.put(from.group(), HandoffAction::Dropped(from, key, reason), &[]);
            }
            _ => self.ports.connections.note_drop(id, &key, reason),
        }
    }

    fn flood(&mut self, plan: &Plan, now: Now, id: PortId, len: usize, view: &View, mut offload: Offload) {
        let mut vteps = Vec::new();
        let (_, frame) = self.outbox.read(len);
        for target in self.switch.targets() {
            match *target {
                ForwardTarget::Port(to) => {
                    count_local(plan, self.shard, to, volume(len, view, &offload));
                    self.ports.deliver(now, to, frame, view, &mut offload);
                }
                ForwardTarget::Vtep(to) => vteps.push(to),
            }
        }
        if let Some((network, _)) = plan.port(id)
            && !vteps.is_empty()
        {
            let out = OutFrame::new(network, Some(id), frame, view, &offload);
            self.outbox.send(plan, now, &out, &vteps);
        }
    }

    /// The edge process reports a new client before it sends the client's first packet. Both can
    /// arrive while the worker reads a batch. If the packet of `len` bytes belongs to no known
    /// flow, the worker therefore reads the reports first.
    fn read_reports_if_flow_unknown(&mut self, plan: &Plan, now: Now, len: usize) {
        let (_, frame) = self.outbox.read(len);
        if View::parse(frame).is_ok_and(|view| !self.switch.outside.knows_flow(&view)) {
            // If the edge process is gone, epoll reports it.
            let _ = self.take_reports(plan, now);
        }
    }
}

/// Whether the TAP's BPF filter, which counts what is queued, shows that nothing is left after `batch`. That saves a
/// read that returns EAGAIN, but pays only after one or two frames: in longer batches, one failed read costs less than
/// loading the counter for each frame.
#[inline(always)]
fn is_known_empty(tap: &Tap, batch: &TapBatch) -> bool {
    (1..=2).contains(&batch.frames) && tap.is_empty_after(batch.frames, batch.bytes)
}

/// Counts a frame that goes from this host to a local container.
fn count_local(plan: &Plan, by: ShardId, to: PortId, volume: TrafficVolume) {
    if let Some((network, _)) = plan.port(to) {
        network.meter.count_received(by, volume);
    }
}

/// The packets and bytes of a frame of `len` bytes. Each segment of a super-frame counts as a
/// packet.
fn volume(len: usize, view: &View, offload: &Offload) -> TrafficVolume {
    TrafficVolume { bytes: len as u64, ..payload(view, offload) }
}
