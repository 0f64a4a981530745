//! The receive path: decapsulates VXLAN and sealed datagrams from the shard's socket.

use std::io::IoSlice;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use socket2::Socket;

use super::from_links::Decapsulated;
use super::{BatchEnd, MAX_TURN_BYTES, MAX_TURN_FRAMES, ShardForwarder, send_own, trace};
use crate::core::Now;
use crate::core::plan::{ForwardTarget, NetworkPlan, Plan, PortId};
use crate::core::seal::LinkPath;
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::switch::{Encap, FrameVerdict, Switch, VtepAdmission};
use crate::wire::ecn::{self, Ecn};
use crate::wire::frame::View;
use crate::wire::pair_tag::{self, PairTag};
use crate::wire::partial::adopt;
use crate::wire::vnet::Offload;
use crate::wire::{sealed, vxlan};
use crate::workers::encap::TunnelKey;
use crate::workers::gro::is_rewritten;
use crate::workers::gro_layout::layout;
use crate::workers::mailbox::HandoffAction;
use crate::workers::mmsg::{RECVMMSG_BATCH, UdpReceivedMessage};
use crate::workers::udp;

/// The queueing delay is measured (SIOCGSTAMPNS) only if the socket has not been empty for this long: after the first
/// such ioctl, the kernel timestamps every packet.
const BACKLOG_BEFORE_TIMESTAMPS: Duration = Duration::from_millis(50);

/// A decapsulated frame.
pub(super) struct InnerFrame {
    /// The VTEP is the outer source address of a plain datagram, or the peer whose key decrypted a sealed one.
    pub(super) tunnel: TunnelKey,
    /// The frame's place in the inbox's memory.
    pub(super) range: Range<usize>,
    pub(super) ecn: Ecn,
    /// The segment size of a kernel VTEP's UDP super-frame.
    pub(super) hint: Option<u16>,
}

/// What a turn has received so far.
struct TurnTotals {
    datagrams: usize,
    bytes: usize,
}

impl ShardForwarder {
    /// Reads and forwards batches from the underlay, for one turn. Tells the fair queue how far behind the shard is.
    pub(crate) fn receive(&mut self, plan: &Plan, now: Now, socket: &Socket) -> BatchEnd {
        let mut totals = TurnTotals { datagrams: 0, bytes: 0 };
        self.ports.write_timer.start_turn(now);
        while totals.datagrams < MAX_TURN_FRAMES && totals.bytes < MAX_TURN_BYTES && !self.ports.write_timer.is_over() {
            let received = self.inbox.receive(socket).unwrap_or(0);
            // The common shard may just have finished the handshake for these datagrams.
            self.sync_keys();
            self.take_batch(plan, now, received, &mut totals);

            if received < RECVMMSG_BATCH {
                self.drained_at = now;
                self.fair.record_delay(now, Duration::ZERO);
                return BatchEnd::Drained;
            }
        }

        if now.saturating_sub(self.drained_at) > BACKLOG_BEFORE_TIMESTAMPS {
            self.fair.record_delay(now, udp::queueing_delay(socket));
        }
        BatchEnd::More
    }

    /// Forwards the messages that the inbox has just received, and adds them to `totals`.
    fn take_batch(&mut self, plan: &Plan, now: Now, received: usize, totals: &mut TurnTotals) {
        for i in 0..received {
            let arrival = self.inbox.arrivals()[i].clone();
            let (size, hint) = layout(&self.inbox.memory[arrival.range.clone()], arrival.gro_size);
            self.count_arrival(&arrival, size);
            totals.datagrams += arrival.range.len().div_ceil(size);
            totals.bytes += arrival.range.len();

            if arrival.range.is_empty() {
                self.counters.dropped(DropReason::VxlanTruncated);
            }
            self.take_message(plan, now, &arrival, size, hint);
        }

        self.gro.flush(now, &mut self.ports, &mut self.inbox.memory);
        self.flush(plan, now);
    }

    /// Decapsulates and forwards each datagram of one received UDP message, and counts those that are dropped.
    ///
    /// UDP_GRO may have joined several datagrams of `size` bytes into the message; the last may be shorter. `hint` is
    /// the segment size if the inner frame is a UDP GSO frame that a kernel VTEP has left unsegmented.
    fn take_message(&mut self, plan: &Plan, now: Now, arrival: &UdpReceivedMessage, size: usize, hint: Option<u16>) {
        let UdpReceivedMessage { range: ref message, source, ecn, .. } = *arrival;
        // Caches the check that the sending VTEP may use the VNI: all datagrams of a message come from one VTEP, and
        // nearly always belong to one VNI.
        let mut last_admission = None;
        let mut rest = message.clone();
        while !rest.is_empty() {
            let datagram = rest.start..rest.end.min(rest.start + size);
            rest.start = datagram.end;

            let (tunnel, frame) = match self.decapsulate(plan, now, (source, ecn), datagram) {
                Ok(Some(decapsulated)) => decapsulated,
                // The datagram was a handshake or a probe, or has been passed on for decryption elsewhere.
                Ok(None) => continue,
                Err(reason) => {
                    self.counters.dropped(reason);
                    continue;
                }
            };

            let inner = InnerFrame { tunnel, range: frame, ecn, hint };
            if let Err(reason) = self.take_frame(plan, now, inner, &mut last_admission) {
                self.counters.dropped(reason);
                continue;
            }

            // The next datagrams often continue this frame's flow. Join those to it for one write to the TAP, and go on
            // after them.
            let delivered_bytes = self.coalesce_same_flow(now, tunnel, last_admission, rest.clone(), size);
            rest.start += delivered_bytes;
        }

        // Count the whole message as traffic of its VTEP, if that has passed the check for at least one datagram.
        if let Some(admission) = last_admission {
            let volume = TrafficVolume::new(message.len().div_ceil(size), message.len());
            self.outbox.peers.count_received(admission.vtep(), volume);
        }
    }

    /// The GRO fast path: coalesces the datagrams that continue the flow of the one just forwarded, in one loop, and
    /// counts them once. That is nearly all of a bulk stream. Returns their bytes. Sealed datagrams do not take this
    /// path.
    #[inline(always)]
    fn coalesce_same_flow(
        &mut self,
        now: Now,
        tunnel: TunnelKey,
        admitted: Option<VtepAdmission<'_>>,
        rest: Range<usize>,
        size: usize,
    ) -> usize {
        let Some(network) = admitted.map(|admission| admission.network()) else { return 0 };
        let is_plain = tunnel.encap != Encap::Sealed && network.encrypted.is_none();
        if !is_plain || rest.len() < size || self.fair.is_limiting() {
            return 0;
        }
        let taken = self.gro.push_run(now, &mut self.ports, &mut self.inbox.memory, rest, size);
        network.meter.count_received(tunnel.shard, TrafficVolume::new(taken, taken * (size - vxlan::LEN)));
        taken * size
    }

    fn count_arrival(&self, arrival: &UdpReceivedMessage, size: usize) {
        let len = arrival.range.len();
        self.counters.udp_receives.add(1);
        self.counters.udp_receive_bytes.add(len);
        self.counters.udp_datagrams_in.add(len.div_ceil(size));
        if arrival.gro_size.is_some() {
            self.counters.udp_gro_receives.add(1);
            self.counters.udp_gro_receive_bytes.add(len);
        }
    }

    /// Forwards one decapsulated frame from another host: asks the switch for its verdict, and carries that out. An
    /// error is the reason for dropping the frame.
    ///
    /// `last_admission` caches the check that a VTEP may send to a VNI, from one frame of a batch to the next.
    #[inline(always)] // a call would copy all of `InnerFrame` for each datagram
    pub(super) fn take_frame<'a>(
        &mut self,
        plan: &'a Plan,
        now: Now,
        inner: InnerFrame,
        last_admission: &mut Option<VtepAdmission<'a>>,
    ) -> Result<(), DropReason> {
        let tunnel = inner.tunnel;
        let admission = self.admit_cached(plan, tunnel, last_admission)?;
        let network = admission.network();

        // The fast path: a frame that continues the flow of the one before needs neither parser nor switch.
        let is_taken_by_gro = self.append_to_last_flow(now, network, &inner);
        if is_taken_by_gro {
            return count_delivery(network, tunnel, inner.range.len());
        }

        let frame = &mut self.inbox.memory[inner.range.clone()];
        let view = View::parse(frame).map_err(|_| DropReason::InnerMalformed)?;
        // In an overload, each sender (an inner source address in a VNI) is limited to its fair share.
        if !self.fair.admit(|| (tunnel.vni, view.source)) {
            return Err(DropReason::Overload);
        }
        // Copy the outer congestion mark inwards. RFC 6040 would drop a marked packet without ECN support. Only a
        // faulty router marks one, and it marks all, so the packet passes as it would without a tunnel.
        _ = ecn::decapsulate(inner.ecn, frame, &view);

        let verdict = self.switch.from_vtep(plan, now, admission, frame, &view);
        trace::verdict(self.shard, (tunnel.vtep, tunnel.vni), &view, verdict);
        self.apply_vtep_verdict(plan, now, network, inner, &view, verdict)
    }

    /// Does what the switch has decided for a frame from another host. An error is the reason for dropping the frame.
    #[inline(always)]
    fn apply_vtep_verdict(
        &mut self,
        plan: &Plan,
        now: Now,
        network: &NetworkPlan,
        inner: InnerFrame,
        view: &View,
        verdict: FrameVerdict,
    ) -> Result<(), DropReason> {
        match verdict {
            FrameVerdict::To(ForwardTarget::Port(id)) => self.deliver_unicast(now, network, id, inner, view)?,
            FrameVerdict::Flood => self.flood_to_local_ports(now, network, inner, view)?,
            // Split horizon: no frame goes from one tunnel into another.
            FrameVerdict::To(ForwardTarget::Vtep(_)) | FrameVerdict::Tunnel(..) => return Err(DropReason::NotHere),
            // The frame needs NAT, a gateway or flooding, which only the common shard does.
            FrameVerdict::Common => self.hand_inner_to_common_shard(inner),

            // The switch has built an answer for the sender, which may be an ICMP error for a dropped frame.
            FrameVerdict::Reply(drop_reason) => {
                send_own(&mut self.outbox, plan, now, inner.tunnel.vtep, network, self.switch.reply());
                return drop_reason.map_or(Ok(()), Err);
            }
            // A reply to a test frame of `network verify`, which the daemon waits for.
            FrameVerdict::Verified => self.verified.push(self.inbox.memory[inner.range].to_vec()),

            FrameVerdict::Drop(reason) => return Err(reason),
            // The switch has handled the frame itself, such as a backend's refusal that it retries elsewhere.
            FrameVerdict::Consumed => {}
            // A DNS query. This verdict is only for frames of local containers, so it does not occur here.
            FrameVerdict::Question => {}
        }
        Ok(())
    }

    /// Queues a copy of the frame for the common shard, which takes it as if it had received it from the tunnel itself.
    #[inline(always)]
    fn hand_inner_to_common_shard(&mut self, InnerFrame { tunnel, range, hint, .. }: InnerFrame) {
        let action = HandoffAction::FromVtep(TunnelKey { shard: ShardId::COMMON, ..tunnel }, hint);
        self.ports.handoff.put(ShardId::COMMON, action, &[IoSlice::new(&self.inbox.memory[range])]);
    }

    /// Checks that the tunnel's VTEP may send to its VNI, unless `last_admission` says so already.
    #[inline(always)]
    fn admit_cached<'a>(
        &mut self,
        plan: &'a Plan,
        tunnel: TunnelKey,
        last_admission: &mut Option<VtepAdmission<'a>>,
    ) -> Result<VtepAdmission<'a>, DropReason> {
        if let Some(last) = last_admission.filter(|last| last.covers(tunnel.vtep, tunnel.vni, tunnel.encap)) {
            return Ok(last);
        }

        // The verdict on the frame before does not hold for another tunnel.
        self.gro.forget_last();
        let admission = admit(plan, tunnel)?;
        *last_admission = Some(admission);
        Ok(admission)
    }

    /// Gives the unparsed frame to GRO if it continues the flow of the frame before, whose verdict then holds for it
    /// too. Returns `false` if the frame must go through the parser and the switch.
    #[inline(always)]
    fn append_to_last_flow(&mut self, now: Now, network: &NetworkPlan, inner: &InnerFrame) -> bool {
        // Plaintext on an encrypted network must be refused. In an overload, `fair` must see each frame's sender.
        let is_refused_plaintext = inner.tunnel.encap != Encap::Sealed && network.encrypted.is_some();
        if is_refused_plaintext || self.fair.is_limiting() {
            return false;
        }
        self.gro.push_unparsed(now, &mut self.ports, &mut self.inbox.memory, inner.range.clone())
    }

    /// Delivers a switched frame to the local TAP `id`, through GRO.
    #[inline(always)]
    fn deliver_unicast(
        &mut self,
        now: Now,
        network: &NetworkPlan,
        id: PortId,
        InnerFrame { tunnel, range, hint, .. }: InnerFrame,
        view: &View,
    ) -> Result<(), DropReason> {
        count_delivery(network, tunnel, range.len())?;
        let frame = &mut self.inbox.memory[range.clone()];
        let offload = unicast_offload(network, frame, view, hint).ok_or(DropReason::TooBig)?;
        let rewritten = is_rewritten(frame, view);

        self.gro.push(now, &mut self.ports, &mut self.inbox.memory, id, range, view, offload);
        // If the switch has rewritten addresses, the next frame needs that too, and the fast path would skip it.
        if rewritten {
            self.gro.forget_last();
        }
        Ok(())
    }

    /// Delivers a flooded frame to the local TAPs among the switch's targets.
    #[inline(always)]
    fn flood_to_local_ports(
        &mut self,
        now: Now,
        network: &NetworkPlan,
        InnerFrame { tunnel, range, hint, .. }: InnerFrame,
        view: &View,
    ) -> Result<(), DropReason> {
        count_delivery(network, tunnel, range.len())?;
        let frame = &mut self.inbox.memory[range];
        // Derive the checksum and GSO state, which VXLAN does not carry.
        let mut offload = adopt(frame, view, network.mtu, hint).ok_or(DropReason::TooBig)?;
        for target in self.switch.targets() {
            if let ForwardTarget::Port(id) = *target {
                self.ports.deliver(now, id, frame, view, &mut offload);
            }
        }
        Ok(())
    }

    /// Removes the outer headers, and returns the frame's place. `None` if the datagram was a handshake or a probe, or
    /// if another shard must decrypt it.
    fn decapsulate(
        &mut self,
        plan: &Plan,
        now: Now,
        (source, ecn): (SocketAddr, Ecn),
        range: Range<usize>,
    ) -> Decapsulated {
        let datagram = &mut self.inbox.memory[range.clone()];
        let shard = self.shard;
        if !sealed::is_sealed(datagram) {
            let (vni, _) = vxlan::parse(datagram).map_err(|e| match e {
                vxlan::Error::Truncated => DropReason::VxlanTruncated,
                vxlan::Error::NoVni => DropReason::VxlanFlags,
            })?;
            let tag = PairTag::read(datagram);
            if let Some(probe) = pair_tag::probe_payload(datagram) {
                // The probe asks whether the tag arrives unchanged. It proves its sender by itself.
                if let Some(guard) = plan.guard_of(source.ip()) {
                    guard.lock.check(tag)?;
                }
                self.probes.push(probe.to_vec());
                return Ok(None);
            }

            // The tag is part of the tunnel's key, so a cached admission covers no datagram with another one.
            let tunnel = TunnelKey { vtep: source.ip(), vni, encap: tag.map_or(Encap::Plain, Encap::Tagged), shard };
            return Ok(Some((tunnel, range.start + vxlan::LEN..range.end)));
        }
        self.open_sealed(now, (LinkPath::Direct(source), ecn), range)
    }
}

fn admit(plan: &Plan, TunnelKey { vtep, vni, encap, shard }: TunnelKey) -> Result<VtepAdmission<'_>, DropReason> {
    Switch::admit(plan, vtep, vni, encap).inspect_err(|reason| {
        if *reason == DropReason::ClearOnEncrypted {
            plan.encryption_counters(vni).inspect(|counters| counters.count_clear_refused(shard, 1));
        }
    })
}

/// The offload of a frame for one container. `None` if it exceeds the network's MTU and cannot be segmented.
///
/// Packets from the router are exempt. The edge process serves all networks with one MTU, and a TAP takes its longer
/// packets, as it does on the edge's own host.
fn unicast_offload(network: &NetworkPlan, frame: &mut [u8], view: &View, hint: Option<u16>) -> Option<Offload> {
    adopt(frame, view, network.mtu, hint)
        .or_else(|| if view.src == network.router_mac { adopt(frame, view, u16::MAX, None) } else { None })
}

/// Counts a frame of `len` bytes that is about to reach a container. As a second safeguard behind the admission,
/// refuses a plaintext frame of an encrypted network.
fn count_delivery(network: &NetworkPlan, tunnel: TunnelKey, len: usize) -> Result<(), DropReason> {
    let TunnelKey { encap, shard, .. } = tunnel;
    match (&network.encrypted, encap) {
        (Some(counters), Encap::Plain | Encap::Tagged(_)) => {
            counters.count_clear_accepted(shard, 1);
            return Err(DropReason::ClearOnEncrypted);
        }
        (Some(counters), Encap::Sealed) => counters.count_opened(shard, 1),
        (None, _) => {}
    }
    network.meter.count_received(shard, TrafficVolume::new(1, len));
    Ok(())
}
