//! `trace!` events for each verdict of the switch. `RUST_LOG=vxmesh_datapath::workers=trace` turns them on.

use std::fmt::Debug;

use tracing::level_filters::LevelFilter;

use crate::core::shard::ShardId;
use crate::core::switch::FrameVerdict;
use crate::wire::frame::View;

/// Logs a frame from a TAP or a VTEP. While the level is off, this is one load and a branch: the formatting stays out
/// of the forwarding loop.
#[inline(always)]
pub(super) fn verdict(shard: ShardId, from: impl Debug, view: &View, verdict: FrameVerdict) {
    if LevelFilter::current() == LevelFilter::TRACE {
        log(shard, from, view, verdict);
    }
}

#[cold]
#[inline(never)]
fn log(shard: ShardId, from: impl Debug, view: &View, verdict: FrameVerdict) {
    let View { source, destination, protocol, ports, end: len, .. } = *view;
    tracing::trace!(shard = shard.index(), ?from, %source, %destination, protocol, ?ports, len, ?verdict, "frame");
}
