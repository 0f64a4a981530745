//! BIG TCP: probes whether the kernel accepts TCP super-frames above 64 KiB from a TAP.
//!
//! No feature flag announces this, and a successful write proves nothing: a kernel whose TAPs accept such a frame may
//! still drop it in the IP layer. The probe therefore sends one to a closed port. The RST acknowledges as many bytes as
//! TCP has seen (RFC 9293 section 3.10.7.1).

use std::io::{self, IoSlice};
use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use super::tap::Tap;
use crate::core::frames::envelope::FrameEnvelope;
use crate::wire::coalesce::MAX_BIG_TCP_PACKET;
use crate::wire::frame::{Net, View, protocol, tcp};
use crate::wire::vnet::{Kind, Offload};

/// The kernel usually sends the RST within the write. With RPS another CPU does, which may be busy.
const PROBE_RST_TIMEOUT_MS: u16 = 2000;
const BIG_TCP_PROBE_MSS: u16 = 1200;

/// The address families in which TAPs take BIG TCP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BigTcpFamilies {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl BigTcpFamilies {
    pub(super) fn has(self, net: Net) -> bool {
        if net == Net::V4 { self.ipv4 } else { self.ipv6 }
    }
}

/// Sends the longest frame that a worker would write. The TAP's namespace must have no TCP sockets, and know the
/// envelope's sender as a neighbour.
pub fn probe(tap: &Tap, envelope: &FrameEnvelope) -> io::Result<()> {
    let big = send(tap, envelope, MAX_BIG_TCP_PACKET).map_err(|e| refusal(&e))?;
    // A flow is not reordered. If the big frame was dropped, the RST for this ordinary one arrives first, and saves the
    // timeout.
    send(tap, envelope, 2 * usize::from(BIG_TCP_PROBE_MSS))?;
    match next_reset(tap, envelope)? {
        acknowledged if acknowledged == big => Ok(()),
        _ => Err(refusal(&"it did not reach the TCP stack")),
    }
}

fn refusal(why: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("a packet of {MAX_BIG_TCP_PACKET} bytes was refused: {why}"))
}

/// Writes a super-frame with an IP packet of `len` bytes, and with sequence number 0. Returns the bytes of its payload.
fn send(tap: &Tap, envelope: &FrameEnvelope, len: usize) -> io::Result<usize> {
    // No ACK flag: the RST for a segment with ACK acknowledges nothing.
    let mut header = [0; 20];
    // From port 9 to port 9 (discard), with a data offset of five words.
    header[1] = 9;
    header[3] = 9;
    header[12] = 5 << 4;

    let mut frame = Vec::new();
    envelope.write(&mut frame, protocol::TCP, &[&header], Kind::Tcp.checksum_offset());
    let view = View::parse(&frame).map_err(|_| io::ErrorKind::InvalidInput)?;
    view.put_end(&mut frame, View::L3 + len);
    frame.resize(View::L3 + len, 0);

    // The kernel does not verify the checksum of a super-frame.
    let virtio = Offload::super_frame(Kind::Tcp, BIG_TCP_PROBE_MSS, &view).header(&view).to_bytes();
    tap.write(&[IoSlice::new(&virtio), IoSlice::new(&frame)])?;
    Ok(frame.len() - view.payload)
}

/// The acknowledgement number of the next RST to the envelope's sender. Skips other frames, such as MLD reports and the
/// last RST of the previous probe.
fn next_reset(tap: &Tap, envelope: &FrameEnvelope) -> io::Result<usize> {
    let mut slot = [0; 2048];
    loop {
        match poll(&mut [PollFd::new(tap.as_fd(), PollFlags::POLLIN)], PROBE_RST_TIMEOUT_MS) {
            Ok(0) => return Err(io::Error::other("the kernel does not answer the probe")),
            Err(Errno::EINTR) => continue,
            ready => ready?,
        };

        let len = tap.read(&mut slot)?;
        let frame = &slot[Tap::HEADROOM..][..len];
        if let Ok(view) = View::parse(frame)
            && view.destination == envelope.from.1
            && Kind::of(&view) == Some(Kind::Tcp)
            && frame[view.l4 + tcp::FLAGS] & tcp::RST != 0
            && let Some(number) = frame[view.l4 + 8..].first_chunk()
        {
            return Ok(u32::from_be_bytes(*number) as usize);
        }
    }
}
