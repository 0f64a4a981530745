//! Software GRO: coalesces the frames of a flow into one write to a TAP.
//!
//! Up to [`MAX_GRO_FLOWS`] flows are open at a time. All are flushed at the end of the batch, so no frame waits for
//! later ones. A frame that does not continue its flow flushes the flow first, so nothing is reordered.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::ops::Range;

use super::ports::TapPorts;
use crate::core::Now;
use crate::core::plan::PortId;
use crate::wire::coalesce::{Append, Checksum, GroFlow};
use crate::wire::frame::View;
use crate::wire::vnet::{Kind, Offload};
use crate::wire::vxlan;

const MAX_GRO_FLOWS: usize = 8;

/// The open flows.
#[derive(Default)]
pub(super) struct Gro {
    /// The oldest first. Closing the oldest moves no others.
    open: VecDeque<OpenGroFlow>,
    /// The flow that took the last frame, if [`Gro::push_unparsed`] may compare the next frame with
    /// it.
    last: Option<usize>,
    /// Empty lists, kept to avoid allocations.
    reusable_lists: Vec<Vec<Range<usize>>>,
}

struct OpenGroFlow {
    port: PortId,
    view: View,
    flow: GroFlow,
    /// The first frame, and the payloads of the frames that follow.
    pieces: Vec<Range<usize>>,
}

impl OpenGroFlow {
    /// Whether a frame for this TAP belongs to the flow.
    #[inline]
    fn is_flow_of(&self, port: PortId, view: &View) -> bool {
        // Flows nearly always differ in their ports, which are compared fastest.
        self.view.ports == view.ports && self.port == port && self.view.flow() == view.flow()
    }

    /// Adds the payload of the frame at `range`, if the frame continues the flow. Without a `checksum` it cannot.
    #[inline]
    fn append(&mut self, memory: &[u8], range: Range<usize>, view: &View, checksum: Option<Checksum>) -> Append {
        let Some(checksum) = checksum else { return Append::No };
        let appended = self.flow.append(&memory[range.clone()], view, checksum);
        if appended != Append::No {
            self.pieces.push(range.start + view.payload..range.start + view.end);
        }
        appended
    }
}

impl Gro {
    /// Makes the next frame go through the parser and the switch, not the fast path.
    pub(super) fn forget_last(&mut self) {
        self.last = None;
    }

    /// The fast path: takes the frame at `range` if it has the same headers as the frame before and
    /// continues its flow. The switch's verdict on the frame before then holds for this one too.
    /// `false` if the frame must go through the parser and the switch.
    pub(super) fn push_unparsed(
        &mut self,
        now: Now,
        ports: &mut TapPorts,
        memory: &mut [u8],
        range: Range<usize>,
    ) -> bool {
        let Some(i) = self.last else { return false };
        let open = &mut self.open[i];
        let followed = open.flow.append_unparsed(&memory[range.clone()]);
        if followed == Append::No {
            return false;
        }
        open.pieces.push(range.start + open.view.payload..range.start + open.view.end);
        if followed == Append::Last {
            self.close(i, now, ports, memory);
        }
        true
    }

    /// The fast path for the rest of a UDP_GRO message: appends its plain datagrams of `size` bytes to the last flow,
    /// as [`Gro::push_unparsed`] does, while they have the VXLAN header of the datagram before `rest`. Returns how many
    /// it has taken from the start of `rest`.
    pub(super) fn push_run(
        &mut self,
        now: Now,
        ports: &mut TapPorts,
        memory: &mut [u8],
        rest: Range<usize>,
        size: usize,
    ) -> usize {
        let Some(i) = self.last else { return 0 };
        let OpenGroFlow { view, flow, pieces, .. } = &mut self.open[i];

        // An equal VXLAN header means the same VNI and tag, for which the sender has been checked already.
        let header = memory[rest.start - size..].first_chunk::<{ vxlan::LEN }>();

        // Nothing is copied: `pieces` collects the places of the payloads in `memory`.
        let before = pieces.len();
        let mut appended = Append::No;
        for (start, datagram) in rest.clone().step_by(size).zip(memory[rest].chunks_exact(size)) {
            appended = match datagram.split_first_chunk() {
                Some((own, frame)) if Some(own) == header => flow.append_unparsed(frame),
                _ => Append::No,
            };
            if appended != Append::No {
                pieces.push(start + vxlan::LEN + view.payload..start + vxlan::LEN + view.end);
            }
            if appended != Append::Joined {
                break;
            }
        }

        let taken = pieces.len() - before;
        // The super-frame is complete, so write it to the TAP.
        if appended == Append::Last {
            self.close(i, now, ports, memory);
        }
        taken
    }

    /// Software GRO for a frame to the TAP `port`: collects consecutive frames of a flow, so that one write delivers
    /// them as a super-frame. A frame that cannot be coalesced is written at once.
    ///
    /// Nothing is copied, so the frame must stay at `range` in `memory` until [`Gro::flush`]. A flow is open while it
    /// collects frames, and `close` writes it to the TAP.
    #[expect(clippy::too_many_arguments, reason = "a frame's circumstances, passed on as they are")]
    pub(super) fn push(
        &mut self,
        now: Now,
        ports: &mut TapPorts,
        memory: &mut [u8],
        port: PortId,
        range: Range<usize>,
        view: &View,
        mut offload: Offload,
    ) {
        // Whether the checksum is complete or partial. `None` if the frame cannot be part of a super-frame.
        let checksum = match Kind::of(view) {
            Some(kind) if ports.takes_super_frames(port, kind, now) => Checksum::of(offload, view),
            _ => None,
        };

        if let Some(i) = self.open.iter().position(|open| open.is_flow_of(port, view)) {
            match self.open[i].append(memory, range.clone(), view, checksum) {
                Append::Joined => {
                    // The next frame probably belongs to this flow too, so the fast path tries it first.
                    self.last = Some(i);
                    return;
                }
                // The frame has completed the super-frame.
                Append::Last => return self.close(i, now, ports, memory),
                // The frame does not fit. The flow's earlier frames must reach the TAP before it.
                Append::No => self.close(i, now, ports, memory),
            }
        }

        // Open a new flow with this frame, if others can follow it.
        let flow = checksum.and_then(|checksum| GroFlow::start(&memory[range.clone()], view, checksum));
        let Some(mut flow) = flow else {
            return ports.deliver(now, port, &mut memory[range], view, &mut offload);
        };
        if ports.takes_big_tcp(port, view.net, now) {
            flow.allow_big_tcp();
        }

        self.close_oldest_if_full(now, ports, memory);
        self.open_flow(port, range, view, flow);
    }

    /// Makes room for one more flow.
    #[inline]
    fn close_oldest_if_full(&mut self, now: Now, ports: &mut TapPorts, memory: &mut [u8]) {
        debug_assert!(self.open.len() <= MAX_GRO_FLOWS);
        if self.open.len() == MAX_GRO_FLOWS {
            self.close(0, now, ports, memory);
        }
    }

    /// Adds `flow`, with the frame at `range` as its first piece.
    #[inline]
    fn open_flow(&mut self, port: PortId, range: Range<usize>, view: &View, flow: GroFlow) {
        let mut pieces = self.reusable_lists.pop().unwrap_or_default();
        pieces.push(range.start..range.start + view.end);
        self.last = Some(self.open.len());
        self.open.push_back(OpenGroFlow { port, view: *view, flow, pieces });
    }

    /// Writes all open flows to their TAPs.
    pub(super) fn flush(&mut self, now: Now, ports: &mut TapPorts, memory: &mut [u8]) {
        while !self.open.is_empty() {
            self.close(0, now, ports, memory);
        }
    }

    fn close(&mut self, i: usize, now: Now, ports: &mut TapPorts, memory: &mut [u8]) {
        self.last = None;
        let Some(OpenGroFlow { port, view, flow, mut pieces }) = self.open.remove(i) else { return };
        let mut offload = flow.finish(&mut memory[pieces[0].clone()]);
        match &pieces[..] {
            [frame] => ports.deliver(now, port, &mut memory[frame.clone()], &view, &mut offload),
            _ => ports.deliver_coalesced(now, port, memory, &pieces, &view, &offload),
        }
        pieces.clear();
        self.reusable_lists.push(pieces);
    }
}

/// Whether the switch has changed the frame's source MAC or IP address, as it does wherever it
/// rewrites addresses. The headers of the next frame in the message then differ from this frame's,
/// so [`Gro::push_unparsed`] cannot compare them.
pub(super) fn is_rewritten(frame: &[u8], view: &View) -> bool {
    let addresses = view.addresses(frame);
    let same = match view.source {
        IpAddr::V4(source) => addresses.starts_with(&source.octets()),
        IpAddr::V6(source) => addresses.starts_with(&source.octets()),
    };
    !same || frame[6..12] != view.src.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::Net;
    use crate::wire::testing::{Packet, Sum};

    #[test]
    fn another_sender_is_seen() {
        let packets = [Packet::udp(b"x"), Packet { v6: true, ..Packet::udp(b"x") }];
        for frame in packets.map(|packet| packet.build(Sum::Complete)) {
            let view = View::parse(&frame).unwrap();
            assert!(!is_rewritten(&frame, &view));
            let source = View::L3 + if view.net == Net::V4 { 12 } else { 8 };
            for at in [6, 11, source, source + 3] {
                let mut frame = frame.clone();
                frame[at] ^= 1;
                assert!(is_rewritten(&frame, &view), "byte {at}");
            }
        }
        // Not IP, and as short as can be.
        let frame = [8; View::L3];
        is_rewritten(&frame, &View::parse(&frame).unwrap());
    }
}
