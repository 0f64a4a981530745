//! Encapsulation: writes the VXLAN or sealed datagrams of a batch.
//!
//! Each frame is copied behind its outer header, one datagram after the other, so that a UDP_SEGMENT message is one
//! contiguous buffer. Gathering it from many iovecs would take longer than this copy. The original frame stays intact,
//! for an ICMP error if the datagram exceeds the path MTU.

use std::net::IpAddr;
use std::ops::Range;

use crate::core::Now;
use crate::core::seal::{SealLayout, SealedRoute, ShardSessions};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::switch::Encap;
use crate::wire::gso::Split;
use crate::wire::vxlan::{self, Vni};

/// Bytes after which the datagrams must be sent before more are written. A single turn of a TAP
/// stays below the limit.
const MAX_ENCAP_BATCH_BYTES: usize = 5 << 18;

/// The sessions, and the datagrams of one batch.
pub(super) struct EncapBuffer {
    pub(super) sessions: ShardSessions,
    pub(super) memory: Vec<u8>,
    /// Where the next datagram is written.
    at: usize,
}

/// The tunnel that carries a frame to another host.
#[derive(Clone, Copy, Debug)]
pub(super) struct TunnelKey {
    pub(super) vni: Vni,
    pub(super) encap: Encap,
    pub(super) vtep: IpAddr,
    /// The shard that takes the frame, if the receiver has several workers.
    pub(super) shard: ShardId,
}

/// The place and the route of encapsulated datagrams.
pub(super) struct Encapsulated {
    /// The argument for [`EncapBuffer::bytes`].
    pub(super) range: Range<usize>,
    /// Bytes of each datagram; the last may be shorter.
    pub(super) size: usize,
    /// The route of a sealed datagram. A plain one goes to the VTEP's address.
    pub(super) route: Option<SealedRoute>,
}

impl EncapBuffer {
    pub(super) fn new(sessions: ShardSessions) -> EncapBuffer {
        EncapBuffer { sessions, memory: Vec::new(), at: 0 }
    }

    pub(super) fn clear(&mut self) {
        self.at = 0;
    }

    /// Whether the datagrams must be sent before more are written.
    pub(super) fn is_full(&self) -> bool {
        self.at >= MAX_ENCAP_BATCH_BYTES
    }

    /// The bytes of datagrams written since [`EncapBuffer::clear`].
    pub(super) fn bytes(&self, range: Range<usize>) -> &[u8] {
        &self.memory[range]
    }

    /// Encapsulates a frame that needs no segmentation.
    pub(super) fn frame(&mut self, now: Now, tunnel: TunnelKey, frame: &[u8]) -> Result<Encapsulated, DropReason> {
        let layout = self.layout(tunnel);
        let (head, tail) = margins(layout);
        let size = head + frame.len() + tail;
        let range = self.room(size);
        let datagram = &mut self.memory[range.clone()];
        datagram[head..head + frame.len()].copy_from_slice(frame);
        let route = finish(&mut self.sessions, now, (tunnel, layout), datagram)?;
        self.at = range.end;
        Ok(Encapsulated { range, size, route })
    }

    /// Segments a super-frame, and encapsulates each segment.
    pub(super) fn segments(
        &mut self,
        now: Now,
        tunnel: TunnelKey,
        split: &Split<'_>,
    ) -> Result<Encapsulated, DropReason> {
        let layout = self.layout(tunnel);
        let (head, tail) = margins(layout);
        let size = head + split.segment_len() + tail;
        let room = self.room(split.segments() * size);

        // Each segment gets `size` bytes, of which only the last may leave some. All have the same route.
        let mut end = room.start;
        let mut route = Err(DropReason::BadOffload);
        for (i, slot) in self.memory[room.clone()].chunks_exact_mut(size).enumerate() {
            let len = split.write(i, &mut slot[head..]);
            let datagram = &mut slot[..head + len + tail];
            route = Ok(finish(&mut self.sessions, now, (tunnel, layout), datagram)?);
            end += datagram.len();
        }

        self.at = end;
        Ok(Encapsulated { range: room.start..end, size, route: route? })
    }

    /// `None` for plain VXLAN.
    #[inline]
    pub(super) fn layout(&self, tunnel: TunnelKey) -> Option<SealLayout> {
        if tunnel.encap == Encap::Sealed { Some(self.sessions.layout(tunnel.vtep)) } else { None }
    }

    /// Reserves `len` bytes behind the last datagram.
    fn room(&mut self, len: usize) -> Range<usize> {
        let range = self.at..self.at + len;
        if self.memory.len() < range.end {
            self.memory.resize(range.end, 0);
        }
        range
    }
}

/// The encapsulation's headroom and tailroom, in bytes.
pub(super) fn margins(layout: Option<SealLayout>) -> (usize, usize) {
    layout.map_or((vxlan::LEN, 0), |layout| layout.margins())
}

/// Writes the VXLAN header, or seals the datagram.
#[inline(always)]
fn finish(
    sessions: &mut ShardSessions,
    now: Now,
    (tunnel, layout): (TunnelKey, Option<SealLayout>),
    datagram: &mut [u8],
) -> Result<Option<SealedRoute>, DropReason> {
    match layout {
        None => {
            let header = match tunnel.encap {
                Encap::Tagged(tag) => tag.header(tunnel.vni),
                _ => vxlan::header(tunnel.vni),
            };
            datagram[..vxlan::LEN].copy_from_slice(&header);
            Ok(None)
        }
        Some(layout) => sessions.seal(now, (layout, tunnel.shard), tunnel.vni, datagram).map(Some),
    }
}
