//! Writes TCP resets and bare ACKs on behalf of a connection's other end.

use super::context::SocketPair;
use crate::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use crate::wire::frame::protocol;
use crate::wire::mac::Mac;

/// Sequence number, acknowledgement number and flags of a segment.
pub type SeqAckFlags = (u32, u32, u8);

/// Writes a frame with a TCP segment without payload into `out`. `macs` are the sender's and the
/// receiver's. If the two addresses are of different families, the frame is empty.
pub fn write(out: &mut Vec<u8>, macs: (Mac, Mac), (from, to): SocketPair, numbers: SeqAckFlags) {
    let (sequence, acknowledged, flags) = numbers;
    let mut tcp = [0; 20];
    tcp[0..2].copy_from_slice(&from.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&to.port().to_be_bytes());
    tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
    tcp[8..12].copy_from_slice(&acknowledged.to_be_bytes());
    tcp[12..14].copy_from_slice(&[5 << 4, flags]);
    let envelope = FrameEnvelope { from: (macs.0, from.ip()), to: (macs.1, to.ip()), hop_limit: DEFAULT_HOP_LIMIT };
    envelope.write(out, protocol::TCP, &[&tcp], 16);
}
