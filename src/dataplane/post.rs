//! Hands frames to other shards. They are copied into one buffer for each receiver, which goes to its mailbox when the
//! batch ends.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::mem;
use std::sync::Arc;

use bytes::BytesMut;

use super::counters::Counters;
use super::mailbox::{Address, Label, Parcel, Source};
use super::shared::Shared;
use crate::core::drops::DropReason;
use crate::core::plan::{Plan, PortId};
use crate::core::shard::{PerShard, ShardId};
use crate::wire::vnet::Offload;

/// Bytes of a buffer: two of the longest frames fit.
const BLOCK: usize = 129 << 10;
/// Less than this is copied once more. Otherwise a few queued bytes would pin a whole block.
const SHORT: usize = BLOCK / 4;
/// Most blocks that a worker keeps for reuse.
const KEPT: usize = 64;

/// A worker's buffers for frames to other shards.
#[derive(Default)]
pub(super) struct Drafts {
    /// By the receiving shard.
    parcels: PerShard<Parcel>,
    /// Blocks that have been sent, the oldest first. A block is free again when its receiver has dropped the frames.
    sent: VecDeque<BytesMut>,
}

pub(super) struct Post {
    group: ShardId,
    shared: Arc<Shared>,
    counters: Arc<Counters>,
    /// The shard's current plan.
    pub(super) plan: Arc<Plan>,
    /// Where the frames of this batch come from.
    pub(super) source: Source,
    pub(super) drafts: Box<Drafts>,
    /// A bit for each shard that has unsent frames.
    begun: u16,
}

impl Post {
    pub(super) fn new(group: ShardId, shared: Arc<Shared>, counters: Arc<Counters>) -> Post {
        let (plan, source) = (shared.plan.load_full(), Source::group(group));
        Post { group, shared, counters, plan, source, drafts: Box::default(), begun: 0 }
    }

    /// Sends a frame to a TAP that the shard does not have.
    pub(super) fn deliver(&mut self, port: PortId, frame: &[IoSlice<'_>], offload: Offload) {
        let is_elsewhere = |to: &Address| self.shared.is_grouped() && to.group() != self.group;
        match Address::of(&self.plan, port).filter(is_elsewhere) {
            Some(to) => self.put(to.group(), Label::ToPort(to, offload), frame),
            None => self.counters.dropped(DropReason::TapRefused),
        }
    }

    /// Queues a frame for another shard.
    pub(super) fn put(&mut self, to: ShardId, label: Label, frame: &[IoSlice<'_>]) {
        let len = frame.iter().map(|piece| piece.len()).sum();
        if self.drafts.parcels[to.index()].bytes.len() + len > BLOCK {
            self.send(to);
        }
        let Drafts { parcels, sent } = &mut *self.drafts;
        let Parcel { labels, bytes } = &mut parcels[to.index()];
        if bytes.capacity() == 0 {
            let free = sent.iter_mut().position(|block| block.try_reclaim(BLOCK));
            *bytes = free.and_then(|at| sent.remove(at)).unwrap_or_else(|| BytesMut::with_capacity(BLOCK));
        }
        frame.iter().for_each(|piece| bytes.extend_from_slice(piece));
        labels.push_back((label, len));
        self.begun |= 1 << to.index();
    }

    /// Ends the batch.
    pub(super) fn flush(&mut self) {
        while self.begun != 0 {
            self.send(ShardId::numbered(self.begun.trailing_zeros() as usize));
        }
        self.source = Source::group(self.group);
    }

    fn send(&mut self, to: ShardId) {
        self.begun &= !(1 << to.index());
        let Drafts { parcels, sent } = &mut *self.drafts;
        let (draft, mailbox) = (&mut parcels[to.index()], self.shared.mailbox(to));
        if mailbox.has_room(self.source) {
            self.counters.handed_frames.add(draft.labels.len());
            self.counters.handed_bytes.add(draft.bytes.len());
            let labels = draft.labels.iter().copied().collect();
            mailbox.put(self.source, Parcel { labels, bytes: pack(&mut draft.bytes, sent) });
        } else {
            self.counters.dropped_many(DropReason::WorkerBusy, draft.labels.len());
        }
        draft.labels.clear();
        draft.bytes.clear();
    }
}

/// Takes the bytes out of a buffer, for another worker.
fn pack(draft: &mut BytesMut, sent: &mut VecDeque<BytesMut>) -> BytesMut {
    if draft.len() < SHORT {
        return BytesMut::from(&draft[..]);
    }
    let bytes = draft.split();
    if sent.len() == KEPT {
        sent.pop_front();
    }
    sent.push_back(mem::take(draft));
    bytes
}
