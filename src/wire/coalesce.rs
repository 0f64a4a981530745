//! GRO (generic receive offload): coalesces inner TCP or UDP frames of a flow into a super-frame.
//!
//! A super-frame only keeps the headers of its first frame. Frames are therefore coalesced only if all their headers
//! are equal, except for lengths, checksums, and fields that advance from segment to segment. A receiver cannot tell
//! the difference. The checksum of a super-frame is partial, and nobody verifies it later. Complete checksums are
//! therefore verified here.
//!
//! With [`GroFlow::allow_big_tcp`], a TCP super-frame grows past 64 KiB. Its IP header then has the length 0, and only
//! the kernel can read it: [`View::parse`] does not.

use super::frame::tcp::{ACK, ECE, FIN, PSH};
use super::frame::{Net, View};
use super::partial;
use super::vnet::{Kind, Offload};
use super::{checksum, get16, put16};

/// The most frames in one super-frame: as many as every Linux with UDP GSO segments.
pub const MAX_SEGMENTS: usize = 64;

/// The longest super-frame, in bytes of IP packet.
pub(crate) const MAX_PACKET: usize = 65_535;
/// The same for BIG TCP: eight super-frames of a sender. A TAP puts a frame into at most 17 page fragments
/// (MAX_SKB_FRAGS) of 32 KiB, and needs up to three smaller ones for the remainder.
pub(crate) const MAX_BIG_PACKET: usize = 500_000;
/// The most frames in one BIG TCP super-frame. writev(2) takes 1,024 iovecs (IOV_MAX).
const MAX_BIG_SEGMENTS: usize = 512;
/// BIG TCP needs segments of this many payload bytes, so that the work of a container that forwards, and segments the
/// frame again, stays in proportion to the bytes.
const MIN_BIG_SEGMENT: usize = 1000;
/// IPv6 without extension headers, and full TCP options.
const MAX_HEADERS: usize = View::L3 + 40 + 60;

/// The state of a frame's checksum (see [`vnet`](super::vnet)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The checksum is complete, and must be verified.
    Complete,
    /// The field has only the sum of the pseudo-header.
    Partial,
}

impl Checksum {
    /// `None` if the frame needs other offloads. Such a frame cannot be coalesced.
    pub fn of(offload: Offload, view: &View) -> Option<Checksum> {
        if offload == Offload::NONE {
            return Some(Checksum::Complete);
        }
        let partial = Offload::partial(Kind::of(view)?, view);
        (offload == partial).then_some(Checksum::Partial)
    }
}

/// The result of [`GroFlow::append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Append {
    /// The frame was appended, and the flow can take more.
    Joined,
    /// The frame was appended, and the flow is complete.
    Last,
    /// The frame was not appended. To keep the flow in order, write the super-frame before this frame.
    No,
}

/// A super-frame in the making. The caller keeps the frames, and finally writes the first one up to
/// its [`View::end`], then the payloads (`payload..end`) of the others in order.
#[derive(Clone, Debug)]
pub struct GroFlow {
    view: View,
    first: Segment,
    /// The state of each frame's checksum.
    checksum: Checksum,
    /// The first frame's headers, padded with zeros.
    headers: Headers,
    /// Payload bytes of each segment but the last.
    size: usize,
    /// The end of the packet with all payloads.
    end: usize,
    segments: usize,
    /// Flags that only the last segment may have.
    flags: u8,
    closed: bool,
    big_tcp: bool,
}

impl GroFlow {
    /// Starts with a first frame. `None` if the frame cannot be coalesced. Only unfragmented TCP data without PSH or
    /// FIN, and UDP with a checksum, can be. The IP header must have no options or extension headers, and complete
    /// checksums must be correct. `view` and `checksum` must be of this `frame`.
    pub fn start(frame: &[u8], view: &View, checksum: Checksum) -> Option<GroFlow> {
        let first = Segment::read(frame, view)?;
        if first.flags != 0 || !is_correct(frame, view, checksum) {
            return None;
        }
        let mut headers = [0; MAX_HEADERS];
        headers[..view.payload].copy_from_slice(&frame[..view.payload]);
        Some(GroFlow {
            view: *view,
            first,
            checksum,
            headers,
            size: view.end - view.payload,
            end: view.end,
            segments: 1,
            flags: 0,
            closed: false,
            big_tcp: false,
        })
    }

    /// Lets a flow of full-sized TCP segments grow past 64 KiB, and past PSH and short segments, with which each
    /// super-frame of the sender may end. If the result is segmented again, it has the same bytes, with other
    /// boundaries.
    pub fn allow_big_tcp(&mut self) {
        self.big_tcp = self.first.kind == Kind::Tcp && self.size >= MIN_BIG_SEGMENT;
    }

    /// Appends the frame if it continues the flow. `view` and `checksum` must be of this
    /// `frame`.
    pub fn append(&mut self, frame: &[u8], view: &View, checksum: Checksum) -> Append {
        match self.as_next(frame, view).filter(|_| checksum == self.checksum) {
            Some(next) => self.add(&next, view.end - view.payload),
            None => Append::No,
        }
    }

    /// The frame's segment, if it continues the flow.
    #[inline(always)]
    fn as_next(&self, frame: &[u8], view: &View) -> Option<Segment> {
        let next = Segment::read(frame, view)?;
        let len = view.end - view.payload;
        let most = if self.big_tcp { MAX_BIG_PACKET } else { MAX_PACKET };
        let fits = !self.closed && len <= self.size && self.end + len <= View::L3 + most;
        let continues = fits && self.is_next(&next) && self.has_headers_of(frame, view);
        (continues && is_correct(frame, view, self.checksum)).then_some(next)
    }

    /// Adds a segment with `len` bytes of payload.
    #[inline(always)]
    fn add(&mut self, next: &Segment, len: usize) -> Append {
        self.end += len;
        self.segments += 1;
        self.flags |= next.flags;
        self.closed = match self.big_tcp {
            true => next.flags & FIN != 0 || self.segments == MAX_BIG_SEGMENTS,
            false => len < self.size || next.flags != 0 || self.segments == MAX_SEGMENTS,
        };
        if self.closed { Append::Last } else { Append::Joined }
    }

    /// The fast path: appends a frame that was not parsed. The frame must have the same length,
    /// headers and state of the checksum as the first one, so the first frame's [`View`] fits it too.
    #[inline]
    pub fn append_unparsed(&mut self, frame: &[u8]) -> Append {
        let view = &self.view;
        if frame.len() < view.end || !self.has_lengths_of(frame) {
            return Append::No;
        }
        // Partial checksums of a flow's segments are equal if the lengths are.
        let field = view.l4 + self.first.kind.checksum_offset();
        if self.checksum == Checksum::Partial && get16(frame, field) != get16(&self.headers, field) {
            return Append::No;
        }
        self.as_next(frame, view).map_or(Append::No, |next| self.add(&next, self.size))
    }

    /// Rewrites the headers of the first frame for the whole super-frame, and returns the offload.
    /// A single frame does not change.
    pub fn finish(self, first_frame: &mut [u8]) -> Offload {
        if self.segments == 1 {
            return match self.checksum {
                Checksum::Complete => Offload::NONE,
                Checksum::Partial => Offload::partial(self.first.kind, &self.view),
            };
        }
        let view = &self.view;
        view.put_end(first_frame, self.end);
        if self.first.kind == Kind::Tcp {
            first_frame[view.l4 + 13] |= self.flags;
        }
        let pseudo = partial::pseudo_header(first_frame, view, self.end);
        put16(first_frame, view.l4 + self.first.kind.checksum_offset(), pseudo);
        Offload::super_frame(self.first.kind, self.size as u16, view)
    }

    /// Whether the lengths in the IP and UDP headers equal the first frame's.
    fn has_lengths_of(&self, frame: &[u8]) -> bool {
        let ip = if self.view.net == Net::V4 { View::L3 + 2 } else { View::L3 + 4 };
        let same = |at| get16(frame, at) == get16(&self.headers, at);
        same(ip) && (self.first.kind == Kind::Tcp || same(self.view.l4 + 4))
    }

    /// Whether sequence number and identification continue the flow.
    fn is_next(&self, next: &Segment) -> bool {
        let joined = (self.end - self.view.payload) as u32;
        next.sequence == self.first.sequence.map(|s| s.wrapping_add(joined)) && self.id_follows(next.id)
    }

    /// IPv4 identifications must count up. With DF set they have no meaning (RFC 6864), and may
    /// stay the same. IPv6 has none.
    fn id_follows(&self, id: Option<u16>) -> bool {
        let (Some(first), Some(id)) = (self.first.id, id) else { return true };
        let dont_fragment = self.headers[View::L3 + 6] & 0x40 != 0;
        let step = usize::from(id.wrapping_sub(first));
        step == self.segments || (dont_fragment && step == 0)
    }

    /// Whether the headers equal the first frame's, except for fields that may differ.
    #[inline(always)]
    fn has_headers_of(&self, frame: &[u8], view: &View) -> bool {
        let len = self.view.payload;
        view.payload == len && differing(&frame[..len], &self.headers[..len], &self.first.constant()[..len]) == 0
    }
}

/// The headers of a frame, or a mask for them.
type Headers = [u8; MAX_HEADERS];

/// The different bits of two headers under a mask. 0 if the headers are equal. All three have the same length, of 16
/// bytes or more.
#[inline(always)]
fn differing(a: &[u8], b: &[u8], mask: &[u8]) -> u128 {
    let of = |words: [&[u8; 16]; 3]| {
        let [a, b, mask] = words.map(|word| u128::from_ne_bytes(*word));
        (a ^ b) & mask
    };
    // The last 16 bytes overlap the words before, which is faster than a loop over the remainder.
    let (Some(a_last), Some(b_last), Some(mask_last)) = (a.last_chunk(), b.last_chunk(), mask.last_chunk()) else {
        return u128::MAX;
    };
    let words = a.as_chunks().0.iter().zip(b.as_chunks().0).zip(mask.as_chunks().0);
    words.fold(of([a_last, b_last, mask_last]), |bits, ((a, b), mask)| bits | of([a, b, mask]))
}

/// The fields that determine a frame's position in its flow.
#[derive(Clone, Copy, Debug)]
struct Segment {
    net: Net,
    kind: Kind,
    /// IPv4 identification.
    id: Option<u16>,
    /// TCP sequence number.
    sequence: Option<u32>,
    /// FIN and PSH.
    flags: u8,
}

impl Segment {
    /// `None` if the frame can never be coalesced: it has IP options or no payload, TCP flags such as SYN, or a UDP
    /// header without a checksum or with another length than the packet's.
    #[inline(always)]
    fn read(frame: &[u8], view: &View) -> Option<Segment> {
        let kind = Kind::of(view)?;
        let ip_len = if view.net == Net::V4 { 20 } else { 40 };
        if view.l4 != View::L3 + ip_len || view.payload == view.end {
            return None;
        }
        let id = (view.net == Net::V4).then(|| get16(frame, View::L3 + 4));
        let transport = &frame[view.l4..view.payload];
        let (sequence, flags) = match kind {
            Kind::Tcp => read_tcp(transport)?,
            Kind::Udp if get16(transport, 6) == 0 => return None,
            Kind::Udp if usize::from(get16(transport, 4)) != view.end - view.l4 => return None,
            Kind::Udp => (None, 0),
        };
        Some(Segment { net: view.net, kind, id, sequence, flags })
    }

    /// The mask of the header bits that must be equal in all frames of a super-frame.
    fn constant(&self) -> &'static Headers {
        static TCP4: Headers = constant_tcp(CONSTANT_V4, View::L3 + 20);
        static TCP6: Headers = constant_tcp(CONSTANT_V6, View::L3 + 40);
        static UDP4: Headers = constant_udp(CONSTANT_V4, View::L3 + 20);
        static UDP6: Headers = constant_udp(CONSTANT_V6, View::L3 + 40);
        match (self.kind, self.net) {
            (Kind::Tcp, Net::V6) => &TCP6,
            (Kind::Tcp, _) => &TCP4,
            (Kind::Udp, Net::V6) => &UDP6,
            (Kind::Udp, _) => &UDP4,
        }
    }
}

/// Returns the sequence number, FIN and PSH. Segments with CWR are not coalesced, because RFC 3168 and AccECN treat
/// such super-frames differently.
fn read_tcp(tcp: &[u8]) -> Option<(Option<u32>, u8)> {
    let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
    let flags = tcp[13];
    let ordinary = flags & ACK != 0 && flags & !(ACK | ECE | PSH | FIN) == 0;
    ordinary.then_some((Some(sequence), flags & (PSH | FIN)))
}

/// All but length, identification and checksum.
const CONSTANT_V4: Headers = without(without([0xff; MAX_HEADERS], View::L3 + 2, 4), View::L3 + 10, 2);
/// All but the length.
const CONSTANT_V6: Headers = without([0xff; MAX_HEADERS], View::L3 + 4, 2);

/// All but sequence number, FIN, PSH and checksum.
const fn constant_tcp(network: Headers, l4: usize) -> Headers {
    let mut mask = without(without(network, l4 + 4, 4), l4 + 16, 2);
    mask[l4 + 13] = !(PSH | FIN);
    mask
}

/// All but length and checksum.
const fn constant_udp(network: Headers, l4: usize) -> Headers {
    without(network, l4 + 4, 4)
}

const fn without(mut mask: Headers, at: usize, len: usize) -> Headers {
    let mut i = at;
    while i < at + len {
        mask[i] = 0;
        i += 1;
    }
    mask
}

/// Verifies the checksum of an IPv4 header without options, and the transport's if it is complete.
#[inline(always)]
fn is_correct(frame: &[u8], view: &View, checksum: Checksum) -> bool {
    // A correct sum is all ones in either byte order.
    let (words, _) = frame[View::L3..View::L3 + 20].as_chunks();
    let sum = words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).sum();
    (view.net == Net::V6 || checksum::fold(sum) == 0xffff)
        && (checksum == Checksum::Partial || partial::is_complete(frame, view))
}

#[cfg(test)]
mod tests {
    use super::super::gso::Split;
    use super::super::testing::{Packet, Sum, flag};
    use super::super::vnet::Partial;
    use super::*;

    type Change = (&'static str, fn(&mut Packet));

    fn start(packet: &Packet) -> Option<GroFlow> {
        begin(&packet.build(Sum::Complete))
    }

    fn begin(frame: &[u8]) -> Option<GroFlow> {
        GroFlow::start(frame, &View::parse(frame).unwrap(), Checksum::Complete)
    }

    fn append(flow: &mut GroFlow, packet: &Packet) -> Append {
        let frame = packet.build(Sum::Complete);
        flow.append(&frame, &View::parse(&frame).unwrap(), Checksum::Complete)
    }

    /// The segment after `packet`.
    fn next(packet: &Packet) -> Packet {
        let len = if packet.udp { 0 } else { packet.payload.len() as u32 };
        Packet { id: packet.id.wrapping_add(1), sequence: packet.sequence.wrapping_add(len), ..packet.clone() }
    }

    /// One packet of each kind, with all relevant fields set.
    fn kinds() -> [Packet; 4] {
        let options = vec![1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
        let tcp = Packet { options, tos: 2, ..Packet::tcp(&[7; 100]) };
        let udp = Packet::udp(&[7; 100]);
        [Packet { v6: true, ..tcp.clone() }, tcp, Packet { v6: true, ..udp.clone() }, udp]
    }

    #[test]
    fn the_next_segment_is_joined() {
        for packet in kinds() {
            let mut flow = start(&packet).unwrap();
            assert_eq!(append(&mut flow, &next(&packet)), Append::Joined, "{packet:?}");
        }
    }

    #[test]
    fn the_next_segment_follows_unseen() {
        for packet in kinds() {
            let mut flow = start(&packet).unwrap();
            let mut following = packet.clone();
            for _ in 0..3 {
                following = next(&following);
                let frame = following.build(Sum::Complete);
                assert_eq!(flow.append_unparsed(&frame), Append::Joined, "{packet:?}");
            }
        }
    }

    #[test]
    fn what_is_of_another_length_does_not_follow_unseen() {
        for packet in kinds() {
            let mut flow = start(&packet).unwrap();
            let frame = next(&packet).build(Sum::Complete);
            for len in 0..frame.len() {
                assert_eq!(flow.append_unparsed(&frame[..len]), Append::No, "{len} bytes");
            }
            let shorter = Packet { payload: packet.payload[1..].to_vec(), ..next(&packet) };
            let mut padded = shorter.build(Sum::Complete);
            padded.push(0);
            assert_eq!(flow.append_unparsed(&padded), Append::No);
            assert_eq!(append(&mut flow, &shorter), Append::Last);
        }
    }

    #[test]
    fn one_frame_alone_stays_as_it_is() {
        for packet in kinds() {
            let mut frame = packet.build(Sum::Complete);
            let flow = begin(&frame).unwrap();
            assert_eq!(flow.finish(&mut frame), Offload::NONE);
            assert_eq!(frame, packet.build(Sum::Complete));
        }
    }

    #[test]
    fn partial_frames_are_joined_with_each_other_only() {
        for packet in kinds() {
            let mut frame = packet.build(Sum::Partial);
            let view = View::parse(&frame).unwrap();
            let kind = Kind::of(&view).unwrap();
            let alone = GroFlow::start(&frame, &view, Checksum::Partial).unwrap();
            assert_eq!(alone.finish(&mut frame), Offload::partial(kind, &view));
            assert_eq!(frame, packet.build(Sum::Partial));

            let mut flow = GroFlow::start(&frame, &view, Checksum::Partial).unwrap();
            assert_eq!(append(&mut flow, &next(&packet)), Append::No, "complete");
            assert_eq!(flow.append_unparsed(&next(&packet).build(Sum::Complete)), Append::No);
            let following = next(&packet).build(Sum::Partial);
            assert_eq!(flow.clone().append_unparsed(&following), Append::Joined);
            assert_eq!(start(&packet).unwrap().append_unparsed(&following), Append::No);
            assert_eq!(flow.append(&following, &view, Checksum::Partial), Append::Joined);
            let mut complete = start(&packet).unwrap();
            assert_eq!(complete.append(&following, &view, Checksum::Partial), Append::No, "partial");

            assert_eq!(flow.finish(&mut frame), Offload::super_frame(kind, 100, &view));
            let payload = [&packet.payload[..], &packet.payload].concat();
            let whole = Packet { payload, ..packet }.build(Sum::Partial);
            assert_eq!(frame[..view.payload], whole[..view.payload]);
        }
    }

    #[test]
    fn a_frame_with_other_work_left_has_no_such_state() {
        for packet in kinds() {
            let view = View::parse(&packet.build(Sum::Partial)).unwrap();
            let kind = Kind::of(&view).unwrap();
            assert_eq!(Checksum::of(Offload::NONE, &view), Some(Checksum::Complete));
            assert_eq!(Checksum::of(Offload::partial(kind, &view), &view), Some(Checksum::Partial));
            assert_eq!(Checksum::of(Offload::super_frame(kind, 50, &view), &view), None);
            let inside = Partial { start: view.payload as u16, offset: 6 };
            assert_eq!(Checksum::of(Offload { checksum: Some(inside), gso: None }, &view), None);
        }
    }

    #[test]
    fn any_other_difference_keeps_frames_apart() {
        let changes: [Change; 8] = [
            ("MAC", |p| p.mac += 1),
            ("TOS", |p| p.tos ^= 1),
            ("TTL", |p| p.ttl -= 1),
            ("source port", |p| p.ports.0 += 1),
            ("destination port", |p| p.ports.1 += 1),
            ("longer", |p| p.payload.push(0)),
            ("no payload", |p| p.payload.clear()),
            ("transport", |p| p.udp = !p.udp),
        ];
        let of_tcp: [Change; 11] = [
            ("gap", |p| p.sequence += 1),
            ("repeated", |p| p.sequence -= 1),
            ("acknowledgement", |p| p.ack += 1),
            ("window", |p| p.window += 1),
            ("option", |p| p.options[7] += 1),
            ("options' length", |p| p.options.truncate(8)),
            ("SYN", |p| p.flags |= flag::SYN),
            ("RST", |p| p.flags |= flag::RST),
            ("URG", |p| p.flags |= flag::URG),
            ("ECE", |p| p.flags |= flag::ECE),
            ("CWR", |p| p.flags |= flag::CWR),
        ];
        let of_v4: [Change; 3] = [
            ("identification", |p| p.id += 1),
            ("DF", |p| p.dont_fragment = false),
            ("IPv4 options", |p| p.extras = 1),
        ];
        for packet in kinds() {
            let apart = |(what, change): Change| {
                let mut other = next(&packet);
                change(&mut other);
                let mut flow = start(&packet).unwrap();
                assert_eq!(append(&mut flow, &other), Append::No, "{what}: {other:?}");
                // And nothing was taken in on the way.
                assert_eq!(append(&mut flow, &next(&packet)), Append::Joined, "{what}");
            };
            changes.into_iter().for_each(apart);
            of_tcp.into_iter().filter(|_| !packet.udp).for_each(apart);
            of_v4.into_iter().filter(|_| !packet.v6).for_each(apart);
        }
    }

    #[test]
    fn identifications_may_stand_still_with_df_only() {
        for (dont_fragment, want) in [(true, Append::Joined), (false, Append::No)] {
            let packet = Packet { dont_fragment, ..Packet::tcp(b"1234") };
            let mut flow = start(&packet).unwrap();
            let other = Packet { id: packet.id, ..next(&packet) };
            assert_eq!(append(&mut flow, &other), want);
        }
    }

    #[test]
    fn big_tcp_joins_past_push_and_short_segments_until_fin() {
        for v6 in [false, true] {
            let mut packet = Packet { v6, ..Packet::tcp(&[7; 1_400]) };
            let mut frame = packet.build(Sum::Complete);
            let view = View::parse(&frame).unwrap();
            let mut flow = start(&packet).unwrap();
            flow.allow_big_tcp();
            for n in 1..100u8 {
                let (flags, len, want) = match n {
                    40 => (flag::PSH, 1_400, Append::Joined),
                    60 => (0, 5, Append::Joined),
                    99 => (flag::FIN, 1_400, Append::Last),
                    _ => (0, 1_400, Append::Joined),
                };
                let (flags, payload) = (flag::ACK | flags, vec![n; len]);
                packet = Packet { flags, payload, ..next(&packet) };
                assert_eq!(append(&mut flow, &packet), want, "segment {n}");
                frame.extend(&packet.payload);
            }
            let offload = flow.finish(&mut frame);
            assert_eq!(offload, Offload::super_frame(Kind::Tcp, 1_400, &view));
            assert_eq!(get16(&frame, View::L3 + if v6 { 4 } else { 2 }), 0, "no length");
            assert_eq!(frame[view.l4 + 13], flag::ACK | flag::PSH | flag::FIN);

            let whole = View { end: frame.len(), ..view };
            let split = Split::new(&frame, &whole, offload.gso.unwrap()).unwrap();
            let (mut segment, mut payload) = ([0; 1_500], Vec::<u8>::new());
            for i in 0..split.segments() {
                let len = split.write(i, &mut segment);
                let view = View::parse(&segment[..len]).unwrap();
                assert!(is_correct(&segment, &view, Checksum::Complete), "segment {i}");
                payload.extend(&segment[view.payload..view.end]);
            }
            assert!(payload == frame[view.payload..]);
        }
    }

    #[test]
    fn big_tcp_has_limits_and_is_for_full_sized_tcp_segments() {
        let tcp = |len| Packet::tcp(&vec![7; len]);
        for (first, len, most) in [
            (tcp(1_400), 1_400, 357),
            (tcp(1_400), 1, MAX_BIG_SEGMENTS),
            (tcp(999), 999, MAX_SEGMENTS),
            (Packet::udp(&[7; 1_400]), 1_400, 46),
        ] {
            let mut flow = start(&first).unwrap();
            flow.allow_big_tcp();
            let mut packet = Packet { payload: vec![7; len], ..next(&first) };
            while append(&mut flow, &packet) == Append::Joined {
                packet = next(&packet);
            }
            assert_eq!(flow.segments, most, "{len} bytes each");
        }
    }

    #[test]
    fn what_a_receiver_would_refuse_is_not_joined() {
        for packet in kinds() {
            let good = packet.build(Sum::Complete);
            let view = View::parse(&good).unwrap();
            let following = next(&packet).build(Sum::Complete);
            // The last payload byte, the transport's checksum, and that of IPv4.
            let of_v4 = (!packet.v6).then_some(View::L3 + 10);
            let places = [good.len() - 1, view.payload - 1].into_iter().chain(of_v4);
            for at in places {
                let mut bad = good.clone();
                bad[at] ^= 0x40;
                assert!(begin(&bad).is_none(), "byte {at}");
                let mut bad = following.clone();
                bad[at] ^= 0x40;
                let mut flow = start(&packet).unwrap();
                assert_eq!(flow.append(&bad, &View::parse(&bad).unwrap(), Checksum::Complete), Append::No);
            }
            for sum in [Sum::Partial, Sum::Zero] {
                let bad = packet.build(sum);
                assert!(begin(&bad).is_none(), "{sum:?}");
            }
        }
    }

    #[test]
    fn what_ends_a_train_or_never_joins_does_not_start_one() {
        use flag::{ACK, CWR, FIN, PSH, RST, SYN, URG};
        for flags in [0, SYN, ACK | SYN, ACK | FIN, ACK | PSH, ACK | RST, ACK | URG, ACK | CWR, RST, FIN] {
            assert!(start(&Packet { flags, ..Packet::tcp(b"x") }).is_none(), "flags {flags:#x}");
        }
        assert!(start(&Packet::tcp(b"")).is_none(), "no payload");
        for v6 in [false, true] {
            assert!(start(&Packet { v6, extras: 1, ..Packet::tcp(b"x") }).is_none(), "extras");
        }
        let mut fragment = Packet::tcp(b"x").build(Sum::Complete);
        fragment[20] |= 0x20;
        assert!(begin(&fragment).is_none());
    }

    #[test]
    fn push_fin_and_a_short_one_end_the_train() {
        let ends: [(u8, usize); 4] = [(flag::PSH, 100), (flag::FIN, 100), (0, 99), (flag::PSH, 1)];
        for (flags, len) in ends {
            let packet = Packet::tcp(&[7; 100]);
            let last = Packet { flags: flag::ACK | flags, payload: vec![8; len], ..next(&packet) };
            let mut frame = packet.build(Sum::Complete);
            let view = View::parse(&frame).unwrap();
            let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
            assert_eq!(append(&mut flow, &last), Append::Last);
            assert_eq!(append(&mut flow, &next(&last)), Append::No);
            assert_eq!(flow.finish(&mut frame), Offload::super_frame(Kind::Tcp, 100, &view));
            let whole = Packet { payload: [&packet.payload[..], &last.payload].concat(), flags: last.flags, ..packet };
            assert_eq!(frame[..view.payload], whole.build(Sum::Partial)[..view.payload]);
        }
    }

    #[test]
    fn trains_are_of_64_segments_and_65535_bytes_at_most() {
        for (v6, len, most) in [(false, 1_000, 64), (true, 1, 64), (false, 1_460, 44), (true, 1_440, 45)] {
            let mut packet = Packet { v6, ..Packet::tcp(&vec![7; len]) };
            let mut frame = packet.build(Sum::Complete);
            let view = View::parse(&frame).unwrap();
            let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
            let mut count = 1;
            loop {
                packet = next(&packet);
                let result = append(&mut flow, &packet);
                count += usize::from(result != Append::No);
                if result != Append::Joined {
                    break;
                }
            }
            assert_eq!(count, most, "{len} bytes each");
            flow.finish(&mut frame);
            frame.resize(view.payload + count * len, 0);
            assert_eq!(View::parse(&frame).unwrap().end, frame.len());
        }
    }

    /// Ethernet padding of short frames is not payload.
    #[test]
    fn padding_is_left_out() {
        let packet = Packet { padding: 6, ..Packet::tcp(b"1234") };
        let mut frame = packet.build(Sum::Complete);
        let view = View::parse(&frame).unwrap();
        let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
        assert_eq!(append(&mut flow, &next(&packet)), Append::Joined);
        flow.finish(&mut frame);
        assert_eq!(get16(&frame, 16), 20 + 20 + 8);
    }
}
