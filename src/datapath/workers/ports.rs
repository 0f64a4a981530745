//! Writes to a shard's TAPs, with software GSO and checksums where a TAP lacks the offload.
//!
//! Only the shard's worker writes to its TAPs: frames for other shards' TAPs go through [`Handoff`].

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::big_tcp::BigTcpFamilies;
use super::capture::ShardCaptures;
use super::counters::Counters;
use super::gso_paths::OFFLOAD_RETRY_BACKOFF;
use super::handoff::Handoff;
use super::poll_rule::TurnTraffic;
use super::shaping::{PortLimits, ShapedDirection, ShardShapers};
use super::shared::ResolverQueue;
use super::stalls::{TapStalls, TapWriteTimer};
use super::tap::{self, Tap};
use crate::core::Now;
use crate::core::connections::{ConnectionTable, ObservedFrame, TapDirection};
use crate::core::plan::PortId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::tap_kind::TapKind;
use crate::wire::coalesce;
use crate::wire::frame::{Net, View};
use crate::wire::gso::{MAX_HEADERS, Split};
use crate::wire::vnet::{self, Gso, Offload};

struct TapPort {
    id: PortId,
    tap: Tap,
    refused: OffloadBackoff,
    stalls: TapStalls,
    /// Which way the latest frame with data went.
    data_direction: TapDirection,
}

/// The kinds of super-frames that the kernel has refused, such as UDP before Linux 6.2. They are segmented in software
/// until the given time.
#[derive(Default)]
struct OffloadBackoff {
    tcp: Option<Now>,
    udp: Option<Now>,
    /// Until then, TCP is coalesced up to 64 KiB only.
    big_tcp: Now,
}

impl OffloadBackoff {
    fn record(&mut self, kind: vnet::Kind, now: Now) {
        *self.until(kind) = Some(now + OFFLOAD_RETRY_BACKOFF);
    }

    fn has(&mut self, kind: vnet::Kind, now: Now) -> bool {
        let until = self.until(kind);
        *until = until.filter(|until| *until > now);
        until.is_some()
    }

    fn until(&mut self, kind: vnet::Kind) -> &mut Option<Now> {
        match kind {
            vnet::Kind::Tcp => &mut self.tcp,
            vnet::Kind::Udp => &mut self.udp,
        }
    }
}

/// The TAPs, by number.
pub(super) struct TapPorts {
    ports: Vec<Option<Box<TapPort>>>,
    pub(super) handoff: Handoff,
    /// How long writes take.
    pub(super) write_timer: TapWriteTimer,
    /// The connections of the TAPs' containers.
    pub(super) connections: ConnectionTable,
    pub(super) captures: ShardCaptures,
    pub(super) big_tcp: BigTcpFamilies,
    pub(super) shapers: ShardShapers,
    /// The worker takes this after each turn.
    pub(super) turn_traffic: TurnTraffic,
    counters: Arc<Counters>,
}

impl TapPorts {
    pub(super) fn new(handoff: Handoff, connections: ConnectionTable, counters: Arc<Counters>) -> TapPorts {
        TapPorts {
            ports: Vec::new(),
            handoff,
            write_timer: TapWriteTimer::default(),
            connections,
            captures: ShardCaptures::default(),
            big_tcp: BigTcpFamilies::default(),
            shapers: ShardShapers::new(counters.clone()),
            turn_traffic: TurnTraffic::default(),
            counters,
        }
    }

    /// Adds a TAP under an unused number.
    pub(super) fn insert(&mut self, id: PortId, tap: Tap) {
        let slot = id.0 as usize;
        if self.ports.len() <= slot {
            self.ports.resize_with(slot + 1, || None);
        }
        let stalls = TapStalls::new(Instant::now());
        let port = TapPort { id, tap, refused: OffloadBackoff::default(), stalls, data_direction: TapDirection::Sent };
        self.ports[slot] = Some(Box::new(port));
    }

    pub(super) fn remove(&mut self, id: PortId) -> Option<Tap> {
        self.shapers.set(id, PortLimits::default());
        self.ports.get_mut(id.0 as usize)?.take().map(|port| port.tap)
    }

    pub(super) fn take_all(&mut self) -> Vec<(PortId, Tap)> {
        let ports = std::mem::take(&mut self.ports).into_iter().zip(0..);
        ports.filter_map(|(port, id)| Some((PortId(id), port?.tap))).collect()
    }

    pub(super) fn tap(&self, id: PortId) -> Option<&Tap> {
        self.ports.get(id.0 as usize)?.as_ref().map(|port| &port.tap)
    }

    fn get_mut(&mut self, id: PortId) -> Option<&mut TapPort> {
        self.ports.get_mut(id.0 as usize)?.as_deref_mut()
    }

    /// Adds a frame that passes a TAP of this shard to the turn's traffic.
    #[inline(always)]
    pub(super) fn add_to_turn(&mut self, observed: &ObservedFrame) {
        if let Some(Some(port)) = self.ports.get_mut(observed.port.0 as usize) {
            self.turn_traffic.add(observed, &mut port.data_direction);
        }
    }

    /// The numbers of all TAPs.
    pub(super) fn ids(&self) -> impl Iterator<Item = PortId> {
        self.ports.iter().flatten().map(|port| port.id)
    }

    /// Gives the containers what the previous daemon has saved of them. Call this after each new TAP and plan.
    pub(super) fn adopt_saved_connections(&mut self, now: Now) {
        if self.connections.has_unadopted() {
            for port in self.ports.iter().flatten() {
                self.connections.adopt(&self.handoff.plan, now, port.id);
            }
        }
    }

    /// Takes in what the resolver has told the containers.
    #[inline]
    pub(super) fn record_dns_answers(&mut self, queue: &ResolverQueue, now: Now) {
        // `pop` needs a fence, and the queue is nearly always empty.
        while !queue.is_empty()
            && let Some((port, name, outcome)) = queue.pop()
        {
            self.counters.policy_addresses_evicted.add(self.connections.record_query(now, port, name, outcome));
        }
    }

    /// Writes a complete frame of this host's router to a TAP.
    pub(super) fn write_from_router(&mut self, now: Now, id: PortId, frame: &[u8]) {
        let before = std::mem::replace(&mut self.handoff.is_of_own_host, true);
        self.write_relayed(now, id, frame);
        self.handoff.is_of_own_host = before;
    }

    /// Writes a complete frame that the switch sends in somebody else's name, such as a SYN for another backend.
    pub(super) fn write_relayed(&mut self, now: Now, id: PortId, frame: &[u8]) {
        if let Ok(view) = View::parse(frame)
            && !self.observe(now, id, &[IoSlice::new(frame)], &view, payload(&view, &Offload::NONE))
        {
            return;
        }
        self.write_unobserved(id, frame);
    }

    /// Writes a reset or an ICMP error of policy to a TAP of this shard.
    pub(super) fn write_unjudged(&mut self, id: PortId, frame: &[u8]) {
        if self.captures.are_on() {
            self.captures.received(&self.handoff.plan, id, &[IoSlice::new(frame)]);
        }
        self.write_unobserved(id, frame);
    }

    fn write_unobserved(&mut self, id: PortId, frame: &[u8]) {
        let start = Instant::now();
        match self.ports.get_mut(id.0 as usize) {
            Some(Some(port)) => {
                port.write(&self.counters, &[0; vnet::LEN], &[IoSlice::new(frame)]);
                self.write_timer.record(id, &mut port.stalls, start, frame.len());
            }
            _ => self.handoff.deliver(id, &[IoSlice::new(frame)], Offload::NONE),
        }
    }

    /// Whether frames of this kind should be coalesced for this TAP. True for another shard's TAP: that shard segments
    /// them again if it must.
    pub(super) fn takes_super_frames(&mut self, id: PortId, kind: vnet::Kind, now: Now) -> bool {
        self.get_mut(id).is_none_or(|port| port.takes_super_frames(kind, now))
    }

    /// Whether TCP may be coalesced past 64 KiB for this TAP. Only the kernel's own stack reads such frames: a VM, the
    /// reader of a capture, a shaper and another shard would find the IP length 0. A slow container's NAPI thread gets
    /// no bigger frames either.
    pub(super) fn takes_big_tcp(&self, id: PortId, net: Net, now: Now) -> bool {
        let Some(Some(port)) = self.ports.get(id.0 as usize) else { return false };
        self.big_tcp.has(net)
            && port.tap.kind() == TapKind::Fast
            && now >= port.refused.big_tcp
            && !self.shapers.is_limited(id)
            && !self.captures.is_capturing(&self.handoff.plan, id)
    }

    /// Writes a frame to a TAP, and does in software what the TAP does not offload. If it completes
    /// the checksum, it removes the checksum from `offload`.
    pub(super) fn deliver(&mut self, now: Now, id: PortId, frame: &mut [u8], view: &View, offload: &mut Offload) {
        let is_limited = self.shapers.is_limited(id);
        if is_limited && self.shapers.drops_received(now, id, view, offload) {
            return;
        }
        if !self.observe(now, id, &[IoSlice::new(frame)], view, payload(view, offload)) {
            return;
        }
        if is_limited && self.shapers.holds(now, id, ShapedDirection::Ingress, &[IoSlice::new(frame)], view, *offload) {
            return;
        }
        self.write_frame(now, id, frame, view, offload);
    }

    /// As [`TapPorts::deliver`], for a frame that is counted and within its container's rate.
    #[inline(always)]
    pub(super) fn write_frame(&mut self, now: Now, id: PortId, frame: &mut [u8], view: &View, offload: &mut Offload) {
        let counters = &self.counters;
        let start = Instant::now();
        let Some(port) = self.ports.get_mut(id.0 as usize).and_then(Option::as_mut) else {
            return self.handoff.deliver(id, &[IoSlice::new(frame)], *offload);
        };

        if let Some(gso) = offload.gso {
            let whole = [IoSlice::new(frame)];
            if !port.write_super(counters, now, &whole, view, offload) {
                port.write_split(counters, frame, view, gso);
            }
            return self.write_timer.record(id, &mut port.stalls, start, frame.len());
        }

        if port.tap.kind() == TapKind::Plain
            && let Some(partial) = offload.checksum.take()
        {
            vnet::complete(frame, partial, view.end);
        }
        port.write(counters, &offload.header(view).to_bytes(), &[IoSlice::new(frame)]);
        self.write_timer.record(id, &mut port.stalls, start, frame.len());
    }

    /// Writes the frames that GRO has coalesced to the TAP `id` as one super-frame, unless the container's policy or
    /// bandwidth limit stops them. `pieces` are the places in `memory` of the first frame, and of the payloads of the
    /// others.
    pub(super) fn deliver_coalesced(
        &mut self,
        now: Now,
        id: PortId,
        memory: &[u8],
        pieces: &[Range<usize>],
        view: &View,
        offload: &Offload,
    ) {
        let iov = &pieces.iter().map(|piece| IoSlice::new(&memory[piece.clone()])).collect::<Vec<_>>();
        let total_len = pieces.iter().map(Range::len).sum::<usize>();

        // `view` describes only the first frame, but the shaper (the bandwidth limit) needs the whole length.
        let whole = View { end: total_len, ..*view };
        let is_limited = self.shapers.is_limited(id);
        // If the shaper's queue is full, drop the frame now, before it counts as received.
        if is_limited && self.shapers.drops_received(now, id, &whole, offload) {
            return;
        }

        // Apply the container's policy, and count and capture the frame.
        let payload_len = total_len - view.payload;
        let is_allowed = self.observe(now, id, iov, view, TrafficVolume::new(iov.len(), payload_len));
        if !is_allowed {
            return;
        }

        // A frame above the permitted rate stays in the shaper's queue, and is written later.
        if is_limited && self.shapers.holds(now, id, ShapedDirection::Ingress, iov, &whole, *offload) {
            return;
        }
        self.write_coalesced(now, id, iov, total_len, view, offload);
    }

    /// Writes the super-frame of `total_len` bytes in `iov` to the TAP `id`. `view` describes only its first frame.
    #[inline]
    fn write_coalesced(
        &mut self,
        now: Now,
        id: PortId,
        iov: &[IoSlice<'_>],
        total_len: usize,
        view: &View,
        offload: &Offload,
    ) {
        let counters = &self.counters;
        let start = Instant::now();
        let Some(port) = self.ports.get_mut(id.0 as usize).and_then(Option::as_mut) else {
            // The TAP belongs to another shard, and only that one may write to it.
            return self.handoff.deliver(id, iov, *offload);
        };

        // If the TAP refuses the super-frame, segment it in software.
        let is_taken = port.write_super(counters, now, iov, view, offload);
        if !is_taken && let Some(gso) = offload.gso {
            port.write_split(counters, &tap::concat(iov), &View { end: total_len, ..*view }, gso);
        }
        // A write runs the container's network stack, so its duration shows containers that stall this thread.
        self.write_timer.record(id, &mut port.stalls, start, total_len);
    }

    /// Judges, counts and captures a frame to a TAP of this shard. The first iovec has the headers. Returns `false` if
    /// the container's policy refuses the frame.
    #[must_use]
    #[inline(always)]
    fn observe(&mut self, now: Now, port: PortId, iov: &[IoSlice<'_>], view: &View, volume: TrafficVolume) -> bool {
        let (Some(_), [frame, ..]) = (self.tap(port), iov) else { return true };
        let observed = ObservedFrame { port, way: TapDirection::Received, frame, view, volume };
        self.add_to_turn(&observed);

        let plan = &self.handoff.plan;
        if !self.connections.count_known(now, observed)
            && let Err(reason) = self.connections.admit(plan, now, observed, self.handoff.is_of_own_host)
        {
            self.counters.dropped_at(reason, port);
            return false;
        }

        if self.captures.are_on() {
            self.captures.received(plan, port, iov);
        }
        true
    }
}

/// The packets that a frame stands for, and their bytes without headers.
#[inline(always)]
pub(super) fn payload(view: &View, offload: &Offload) -> TrafficVolume {
    let bytes = view.end - view.payload;
    TrafficVolume::new(offload.gso.map_or(1, |gso| bytes.div_ceil(usize::from(gso.size))), bytes)
}

impl TapPort {
    fn takes_super_frames(&mut self, kind: vnet::Kind, now: Now) -> bool {
        match self.tap.kind() {
            TapKind::Plain => false,
            // One NAPI poll handles 64 frames of a slow container without interruption. A UDP super-frame would count
            // as one, and take as long as 64.
            TapKind::Threaded if kind == vnet::Kind::Udp => false,
            _ => !self.refused.has(kind, now),
        }
    }

    /// Tries to write a super-frame to the TAP without segmenting it. Returns `false` if the caller must segment it,
    /// and `true` if it is dealt with: written, or counted as dropped.
    ///
    /// After a refusal by the kernel, frames of that kind are not tried again for `OFFLOAD_RETRY_BACKOFF`.
    fn write_super(
        &mut self,
        counters: &Counters,
        now: Now,
        frame: &[IoSlice<'_>],
        view: &View,
        offload: &Offload,
    ) -> bool {
        let Some(kind) = offload.gso.map(|gso| gso.kind) else { return false };
        if !self.takes_super_frames(kind, now) {
            return false;
        }

        let bytes = frame.iter().map(|iovec| iovec.len()).sum();
        let is_big_tcp = bytes > View::L3 + coalesce::MAX_GRO_PACKET;
        let result = self.put(&offload.header(view).to_bytes(), frame);

        match &result {
            Ok(()) => {
                counters.tap_super_writes.add(1);
                counters.tap_super_write_bytes.add(bytes);
                if is_big_tcp {
                    counters.tap_big_writes.add(1);
                    counters.tap_big_write_bytes.add(bytes);
                }
            }
            // A BIG TCP frame (above 64 KiB) needs contiguous blocks of 32 KiB, and the kernel does not compact memory
            // for them.
            Err(e) if is_big_tcp && matches!(e.raw_os_error(), Some(libc::ENOBUFS | libc::ENOMEM)) => {
                counters.tap_big_refused.add(1);
                self.refused.big_tcp = now + OFFLOAD_RETRY_BACKOFF;
                return false;
            }
            // The kernel does not know this kind of super-frame, such as UDP before Linux 6.2.
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => {
                counters.tap_gso_refused.add(1);
                self.refused.record(kind, now);
                return false;
            }
            // Segments would fail too, for example while the interface is down. `count` records the drop.
            Err(_) => {}
        }

        count(counters, self.id, bytes, &result);
        true
    }

    fn write_split(&self, counters: &Counters, frame: &[u8], view: &View, gso: Gso) {
        let Some(split) = Split::new(frame, view, gso) else {
            return counters.dropped(DropReason::BadOffload);
        };
        let mut headers = [0; MAX_HEADERS];
        for i in 0..split.segments() {
            let payload = split.segment(i, &mut headers);
            let iov = [IoSlice::new(&headers[..split.headers_len()]), IoSlice::new(&frame[payload])];
            self.write(counters, &[0; vnet::LEN], &iov);
        }
    }

    fn write(&self, counters: &Counters, header: &[u8; vnet::LEN], frame: &[IoSlice<'_>]) {
        count(counters, self.id, frame.iter().map(|s| s.len()).sum(), &self.put(header, frame));
    }

    fn put(&self, header: &[u8; vnet::LEN], frame: &[IoSlice<'_>]) -> io::Result<()> {
        let header = IoSlice::new(header);
        match *frame {
            [whole] => self.tap.write(&[header, whole]),
            [headers, payload] => self.tap.write(&[header, headers, payload]),
            _ => self.tap.write(&[&[header], frame].concat()),
        }
    }
}

fn count(counters: &Counters, port: PortId, bytes: usize, result: &io::Result<()>) {
    match result {
        Ok(()) => {
            counters.tap_writes.add(1);
            counters.tap_write_bytes.add(bytes);
        }
        Err(_) => counters.dropped_at(DropReason::TapRefused, port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_kind_of_super_frames_leaves_the_other_alone() {
        let (start, mut refused) = (Now::ZERO + OFFLOAD_RETRY_BACKOFF, OffloadBackoff::default());
        refused.record(vnet::Kind::Udp, start);
        assert!(refused.has(vnet::Kind::Udp, start + OFFLOAD_RETRY_BACKOFF / 2));
        assert!(!refused.has(vnet::Kind::Tcp, start));
        refused.record(vnet::Kind::Tcp, start + OFFLOAD_RETRY_BACKOFF / 2);
        assert!(!refused.has(vnet::Kind::Udp, start + OFFLOAD_RETRY_BACKOFF));
        assert!(refused.has(vnet::Kind::Tcp, start + OFFLOAD_RETRY_BACKOFF));
    }
}
