//! Frames that other shards have handed to this one, through its mailbox.

use bytes::Buf;

use super::from_underlay::Inner;
use super::{Forwarder, TURN_FRAMES};
use crate::core::Now;
use crate::core::drops::DropReason;
use crate::core::plan::Plan;
use crate::core::switch::VtepAdmission;
use crate::dataplane::mailbox::Label;
use crate::dataplane::mmsg::Arrival;
use crate::wire::ecn::Ecn;
use crate::wire::frame::View;

/// A batch ends after this many bytes. With one more frame, they fit into the inbox and into the outbox.
const BYTES: usize = 384 << 10;

impl Forwarder {
    /// Takes the next batches from the mailbox. Call [`Forwarder::refresh`] afterwards: their senders may have used a
    /// newer plan.
    pub(crate) fn collect(&mut self) {
        let mailbox = self.shared.mailbox(self.group);
        if self.parcels.is_empty() && mailbox.is_filled() {
            mailbox.take(&mut self.parcels);
        }
    }

    /// Whether frames of other shards wait.
    pub(crate) fn has_mail(&self) -> bool {
        self.has_parcels() || self.shared.mailbox(self.group).is_filled()
    }

    /// Whether [`Forwarder::unpack`] has something to do.
    pub(crate) fn has_parcels(&self) -> bool {
        !self.parcels.is_empty()
    }

    /// Forwards one turn's worth of the collected frames.
    pub(crate) fn unpack(&mut self, plan: &Plan) {
        let Some(mut parcel) = self.parcels.pop_front() else { return };
        let (now, mut admitted) = (self.shared.now(), None);
        let (mut frames, mut bytes) = (0, 0);
        self.ports.watch.start_turn(now);
        while frames < TURN_FRAMES && bytes < BYTES && !self.ports.watch.is_over() && self.outbox.slot().is_some() {
            let Some((label, len)) = parcel.labels.pop_front() else {
                let Some(next) = self.parcels.pop_front() else { break };
                parcel = next;
                continue;
            };
            let frame = &mut parcel.bytes[..len];
            if let Err(reason) = self.take_labelled(plan, now, (label, frame), bytes, &mut admitted) {
                self.counters.dropped(reason);
            }
            parcel.bytes.advance(len);
            (frames, bytes) = (frames + 1, bytes + len);
        }
        if !parcel.labels.is_empty() {
            self.parcels.push_front(parcel);
        }
        self.local_gro.flush(now, &mut self.ports, &mut self.outbox.memory);
        self.gro.flush(now, &mut self.ports, &mut self.inbox.memory);
        self.flush(plan, now);
    }

    /// Handles one frame as its label says. The inbox's memory is free from `at` on.
    fn take_labelled<'a>(
        &mut self,
        plan: &'a Plan,
        now: Now,
        (label, frame): (Label, &mut [u8]),
        at: usize,
        admitted: &mut Option<VtepAdmission<'a>>,
    ) -> Result<(), DropReason> {
        let range = at..at + frame.len();
        match label {
            Label::ToPort(to, mut offload) => {
                let port = to.check(plan).ok_or(DropReason::TapRefused)?;
                let view = View::parse(frame).map_err(|_| DropReason::Malformed)?;
                if self.switch.from_group(plan, now, port, frame, &view, &offload) {
                    self.ports.deliver(now, port, frame, &view, &mut offload);
                }
            }
            Label::FromPort(from, offload) => {
                let port = from.check(plan).ok_or(DropReason::NoEndpoint)?;
                let view = View::parse(frame).map_err(|_| DropReason::Malformed)?;
                if self.outbox.fill(plan, now, frame) {
                    self.forward(plan, now, port, frame.len(), &view, offload);
                }
            }
            Label::FromVtep(tunnel, hint) => {
                self.inbox.memory[range.clone()].copy_from_slice(frame);
                // The first shard has already applied the outer ECN mark.
                let inner = Inner { tunnel, range, ecn: Ecn::NotEct, hint };
                self.take_frame(plan, now, inner, admitted)?;
            }
            Label::Sealed(source, ecn) => {
                self.inbox.memory[range.clone()].copy_from_slice(frame);
                let arrival = Arrival { range, source, ecn, gro_size: None };
                self.take_message(plan, now, &arrival, frame.len(), None);
                // The next frame must get its own verdict, and not take the GRO fast path behind this one.
                *admitted = None;
            }
            Label::Lesson(lesson) => self.switch.learn(plan, now, lesson),
            Label::Dropped(from, key, reason) => {
                if let Some(port) = from.check(plan) {
                    self.ports.connections.note_drop(port, &key, reason);
                }
            }
        }
        Ok(())
    }
}
