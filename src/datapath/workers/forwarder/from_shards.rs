//! Frames that other shards have handed to this one, through its mailbox.

use std::ops::Range;

use bytes::Buf;

use super::from_underlay::InnerFrame;
use super::{MAX_TURN_FRAMES, ShardForwarder};
use crate::core::Now;
use crate::core::plan::Plan;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::switch::VtepAdmission;
use crate::wire::ecn::Ecn;
use crate::wire::frame::View;
use crate::wire::vnet::Offload;
use crate::workers::mailbox::{HandoffAction, PortIdentity};

/// A batch ends after this many bytes. With one more frame, they fit into the inbox and into the outbox.
const MAX_MAILBOX_BATCH_BYTES: usize = 384 << 10;

impl ShardForwarder {
    /// Takes the next batches from the mailbox. Call [`ShardForwarder::refresh`] afterwards: their senders may have
    /// used a newer plan.
    pub(crate) fn collect(&mut self) {
        let mailbox = self.shared.mailbox(self.shard);
        if self.handed_batches.is_empty() && mailbox.is_filled() {
            mailbox.take(&mut self.handed_batches);
        }
    }

    /// Whether frames of other shards wait.
    pub(crate) fn has_mail(&self) -> bool {
        self.has_handed_frames() || self.shared.mailbox(self.shard).is_filled()
    }

    /// Whether [`ShardForwarder::forward_handed_frames`] has something to do.
    pub(crate) fn has_handed_frames(&self) -> bool {
        !self.handed_batches.is_empty()
    }

    /// Forwards frames that other shards have handed to this one, and that `collect` has queued in `handed_batches`.
    ///
    /// So that other work is not starved, one call is limited in frames, in bytes and in the time spent writing to
    /// TAPs. It also ends when the outbox, the buffer for outgoing frames, is full.
    pub(crate) fn forward_handed_frames(&mut self, plan: &Plan) {
        let Some(mut batch) = self.handed_batches.pop_front() else { return };
        let now = self.shared.now();
        self.ports.write_timer.start_turn(now);

        // Caches, from one frame to the next, the check that a VTEP may send to a VNI.
        let mut last_admission = None;
        let mut frames = 0;
        let mut bytes = 0;
        while frames < MAX_TURN_FRAMES
            && bytes < MAX_MAILBOX_BATCH_BYTES
            && !self.ports.write_timer.is_over()
            && self.outbox.slot().is_some()
        {
            // The frames lie back to back in `batch.bytes`. Each has a label with its action and its length.
            let Some((action, len)) = batch.labels.pop_front() else {
                let Some(next_batch) = self.handed_batches.pop_front() else { break };
                batch = next_batch;
                continue;
            };

            let frame = &mut batch.bytes[..len];
            // Frames from other hosts are copied into the receive buffer, each behind the earlier ones of this call.
            let inbox_offset = bytes;
            if let Err(reason) = self.take_handed_frame(plan, now, action, frame, inbox_offset, &mut last_admission) {
                self.counters.dropped(reason);
            }
            batch.bytes.advance(len);
            frames += 1;
            bytes += len;
        }

        // The next call goes on with the rest, before any later batch.
        if !batch.labels.is_empty() {
            self.handed_batches.push_front(batch);
        }

        // Write out what GRO still holds, from local containers and from other hosts, and send the queued frames.
        self.local_gro.flush(now, &mut self.ports, &mut self.outbox.memory);
        self.gro.flush(now, &mut self.ports, &mut self.inbox.memory);
        self.flush(plan, now);
    }

    /// Processes one frame that another shard has handed to this one. `action` says what remains to be done. The error
    /// is the reason for dropping the frame.
    ///
    /// Only frames from other hosts use the last two arguments: `inbox_offset` is a free place in this shard's receive
    /// buffer, and `last_admission` caches the check that a VTEP may send to a VNI.
    fn take_handed_frame<'a>(
        &mut self,
        plan: &'a Plan,
        now: Now,
        action: HandoffAction,
        frame: &mut [u8],
        inbox_offset: usize,
        last_admission: &mut Option<VtepAdmission<'a>>,
    ) -> Result<(), DropReason> {
        match action {
            // A frame for a container of this shard. One from this host's router or processes is exempt from the
            // container's ingress rules.
            HandoffAction::ToPort(to, offload) | HandoffAction::FromOwnHost(to, offload) => {
                let is_of_own_host = matches!(action, HandoffAction::FromOwnHost(..));
                self.deliver_handed_frame(plan, now, to, frame, offload, is_of_own_host)?;
            }
            // A container's frame that its own shard cannot decide, for example because it needs NAT.
            HandoffAction::FromPort(from, offload) => self.switch_handed_frame(plan, now, from, frame, offload)?,

            // A frame from another host. The other shard has decapsulated it, and has applied the outer ECN mark.
            HandoffAction::FromVtep(tunnel, udp_segment_size) => {
                let range = self.copy_to_inbox(frame, inbox_offset);
                let inner = InnerFrame { tunnel, range, ecn: Ecn::NotEct, hint: udp_segment_size };
                self.take_frame(plan, now, inner, last_admission)?;
            }
            // A datagram from another host that is still encrypted.
            HandoffAction::Sealed(source, ecn) => {
                let datagram = self.copy_to_inbox(frame, inbox_offset);
                if let Some((tunnel, range)) = self.open_sealed(now, (source, ecn), datagram)? {
                    self.take_frame(plan, now, InnerFrame { tunnel, range, ecn, hint: None }, last_admission)?;
                    self.outbox.peers.count_received(tunnel.vtep, TrafficVolume::new(1, frame.len()));
                }
            }

            // The rest are messages between shards. The first two ask whether a container's policy allows a TLS server
            // name, and bring the answer back. In both, `frame` is the encoded question.
            HandoffAction::ServerName(container) => self.take_server_name(plan, now, container, frame),
            HandoffAction::ServerNameVerdict(is_allowed) => self.take_server_name_verdict(is_allowed, frame),
            HandoffAction::FdbUpdate(update) => self.switch.learn(plan, now, update),
            // The other shard has dropped a packet of this shard's container. Record that with its connection.
            HandoffAction::Dropped(from, key, reason) => {
                if let Some(port) = from.check(plan) {
                    self.ports.connections.note_drop(port, &key, reason);
                }
            }
        }
        Ok(())
    }

    /// Writes a frame that another shard has switched to the container `to`.
    #[inline]
    fn deliver_handed_frame(
        &mut self,
        plan: &Plan,
        now: Now,
        to: PortIdentity,
        frame: &mut [u8],
        mut offload: Offload,
        is_of_own_host: bool,
    ) -> Result<(), DropReason> {
        // The TAP's number may have gone to another container since the frame was handed over.
        let port = to.check(plan).ok_or(DropReason::TapRefused)?;
        let view = View::parse(frame).map_err(|_| DropReason::Malformed)?;

        // This shard has the container's flows through virtual IPs. Its switch reverses their NAT, and holds back a
        // backend's refusal if it can try another backend.
        let is_to_deliver = self.switch.on_shard_frame(plan, now, port, frame, &view, &offload);
        if is_to_deliver {
            // While this flag is set, `deliver` exempts the frame from the container's ingress rules.
            self.ports.handoff.is_of_own_host = is_of_own_host;
            self.ports.deliver(now, port, frame, &view, &mut offload);
            self.ports.handoff.is_of_own_host = false;
        }
        Ok(())
    }

    /// Forwards a frame of the container `from` as if this shard had read it from the TAP.
    #[inline]
    fn switch_handed_frame(
        &mut self,
        plan: &Plan,
        now: Now,
        from: PortIdentity,
        frame: &[u8],
        offload: Offload,
    ) -> Result<(), DropReason> {
        let port = from.check(plan).ok_or(DropReason::NoEndpoint)?;
        let view = View::parse(frame).map_err(|_| DropReason::Malformed)?;
        if self.outbox.fill(plan, now, frame) {
            self.forward(plan, now, port, frame.len(), &view, offload);
        }
        Ok(())
    }

    /// Copies `frame` into the receive buffer, and returns its place. The receive path works there, and GRO refers to
    /// the frame until the batch ends.
    #[inline]
    fn copy_to_inbox(&mut self, frame: &[u8], offset: usize) -> Range<usize> {
        let range = offset..offset + frame.len();
        self.inbox.memory[range.clone()].copy_from_slice(frame);
        range
    }
}
