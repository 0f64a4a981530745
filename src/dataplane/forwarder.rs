//! Forwards batches of frames: reads a frame, parses it once, asks the switch for a verdict, and
//! writes the frame.
//!
//! | from | to a TAP of this host | to another VTEP |
//! | --- | --- | --- |
//! | a TAP | super-frames as they are, small frames of a flow joined | super-frames cut into datagrams of one message |
//! | the underlay | frames of a flow joined into a super-frame | – |

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::utils::CachePadded;
use socket2::Socket;

use super::counters::Counters;
use super::edge::Link;
use super::gro::{Gro, is_rewritten};
use super::layout::layout;
use super::mmsg::{Arrival, Inbox, RECEIVE_BATCH};
use super::outbox::{OutFrame, Outbox};
use super::ports::Ports;
use super::udp;
use crate::core::Now;
use crate::core::balance::{Notice, Stats};
use crate::core::drops::Reason;
use crate::core::fair::FairShare;
use crate::core::plan::{Network, Plan, PortId, Target};
use crate::core::seal::{Opened, Seal};
use crate::core::switch::{Admission, Encap, Switch, Verdict};
use crate::core::traffic::{Traffic, Volume};
use crate::wire::ecn;
use crate::wire::frame::{self, View};
use crate::wire::partial::adopt;
use crate::wire::sealed;
use crate::wire::vnet::{Header, Offload};
use crate::wire::vxlan::{self, Vni};

/// Most frames from one TAP, or datagrams from the underlay, in one turn.
const TURN_FRAMES: usize = 256;
/// Most bytes in one turn.
const TURN_BYTES: usize = 1 << 20;

/// Only a receive queue that has not been empty for this long is asked how old its packets are:
/// after the first such question, the kernel reads the clock for each packet.
const BURST: Duration = Duration::from_millis(50);

/// How a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Batch {
    /// There may be more to read.
    More,
    /// Nothing is left.
    Dry,
    /// The interface was deleted.
    Gone,
}

/// The switch and all that it moves frames between.
pub(super) struct Forwarder {
    /// The TAPs.
    pub(super) ports: Ports,
    /// Decides where frames go.
    pub(super) switch: Switch,
    inbox: Inbox,
    /// Joins frames from other hosts. The frames lie in the inbox's memory.
    gro: Gro,
    /// Joins frames between TAPs of this host. The frames lie in the outbox's memory.
    local_gro: Gro,
    outbox: Outbox,
    /// Answers to frames of `network verify`.
    verified: Vec<Vec<u8>>,
    /// Questions for DNS, each with its TAP.
    questions: Vec<(PortId, Vec<u8>)>,
    /// Probes from other hosts.
    probes: Vec<Vec<u8>>,
    /// The socket to the edge process.
    pub(super) edge: Option<Link>,
    /// Shares the worker between the containers of other hosts under overload.
    fair: FairShare<(Vni, IpAddr)>,
    /// When the underlay's socket was last empty.
    dry_at: Now,
    counters: Arc<CachePadded<Counters>>,
    /// The packets and bytes read from a TAP in this turn.
    sent: Volume,
}

impl Forwarder {
    pub(super) fn new(
        outbox: Outbox,
        counters: Arc<CachePadded<Counters>>,
        seed: u64,
    ) -> Forwarder {
        Forwarder {
            ports: Ports::new(counters.clone()),
            switch: Switch::new(seed),
            inbox: Inbox::new(),
            gro: Gro::default(),
            local_gro: Gro::default(),
            outbox,
            verified: Vec::new(),
            questions: Vec::new(),
            probes: Vec::new(),
            edge: None,
            fair: FairShare::new(seed),
            dry_at: Now::ZERO,
            counters,
            sent: Volume::default(),
        }
    }

    /// The datagrams exchanged with each VTEP.
    pub(super) fn peer_traffic(&self) -> Vec<(IpAddr, Traffic)> {
        self.outbox.peers.read()
    }

    /// Sends with other sockets.
    pub(super) fn rebind(&mut self, receiver: Arc<Socket>, senders: Vec<Socket>) {
        self.outbox.sender.rebind(receiver, senders);
    }

    /// The sessions with other hosts.
    pub(super) fn seal(&mut self) -> &mut Seal {
        &mut self.outbox.datagrams.seal
    }

    /// Runs the timers of the encrypted sessions, and sends their messages.
    pub(super) fn converse(&mut self, now: Now) {
        if self.seal().due().is_some_and(|due| due <= now) {
            self.seal().tick(now);
        }
        self.outbox.converse(now);
    }

    /// When the next timer expires.
    pub(super) fn due(&mut self) -> Option<Now> {
        [self.seal().due(), self.switch.due()].into_iter().flatten().min()
    }

    /// Tells the switch of a new plan.
    pub(super) fn replan(&mut self, plan: &Plan, now: Now) {
        self.switch.replan(plan, now);
        self.flush(plan, now);
    }

    /// Runs the timers of flows through virtual IPs.
    pub(super) fn look_after_flows(&mut self, plan: &Plan, now: Now) {
        if self.switch.due().is_some_and(|due| due <= now) {
            self.switch.tick(plan, now);
            self.flush(plan, now);
        }
    }

    /// Replaces the socket to the edge process, and returns the old one.
    pub(super) fn set_edge(&mut self, link: Option<Link>) -> Option<Link> {
        self.switch.outside.forget_edge();
        self.count_flows();
        std::mem::replace(&mut self.edge, link)
    }

    /// Handles the reports of the edge process. Fails if the process is gone.
    pub(super) fn hear_edge(&mut self, plan: &Plan, now: Now) -> io::Result<()> {
        let heard = self.take_reports(plan, now);
        self.flush(plan, now);
        heard
    }

    fn take_reports(&mut self, plan: &Plan, now: Now) -> io::Result<()> {
        let Some(link) = &mut self.edge else { return Ok(()) };
        link.send_waiting();
        while let Some(reports) = link.receive()? {
            reports.into_iter().for_each(|report| self.switch.hear(plan, now, report));
        }
        Ok(())
    }

    /// The edge process reports a new client before it sends the client's first packet. Both can
    /// arrive while the worker reads a batch. If the packet of `len` bytes belongs to no known
    /// flow, the worker therefore reads the reports first.
    fn hear_of_client(&mut self, plan: &Plan, now: Now, len: usize) {
        let (_, frame) = self.outbox.read(len);
        if View::parse(frame).is_ok_and(|view| !self.switch.outside.knows_flow(&view)) {
            // If the edge process is gone, epoll reports it.
            let _ = self.take_reports(plan, now);
        }
    }

    /// Sends the switch's orders to the edge process. Must happen before frames go there.
    fn tell_edge(&mut self) {
        if self.switch.outside.has_orders() {
            let orders = self.switch.outside.take_orders();
            self.edge.iter_mut().for_each(|link| link.send(&orders));
        }
    }

    /// Reads and forwards one batch from a TAP.
    pub(super) fn read(&mut self, plan: &Plan, now: Now, id: PortId) -> Batch {
        let (mut frames, mut bytes) = (0, 0);
        let of_edge = plan.is_edge(id);
        self.ports.watch.start_turn();
        let end = loop {
            if frames == TURN_FRAMES || bytes >= TURN_BYTES || self.ports.watch.is_over() {
                break Batch::More;
            }
            let Some(tap) = self.ports.tap(id) else { break Batch::Dry };
            let Some(slot) = self.outbox.slot() else { break Batch::More };
            match tap.read(slot) {
                Ok(len) => {
                    frames += 1;
                    bytes += len;
                    if of_edge {
                        self.hear_of_client(plan, now, len);
                    }
                    self.forward(plan, now, id, len);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break Batch::Dry,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                    frames += 1;
                    match tap.cut_datagram(plan.port(id).map_or(0, |(network, _)| network.mtu)) {
                        Ok(true) => {}
                        Ok(false) => self.counters.dropped(Reason::BadOffload),
                        Err(_) => break Batch::Gone,
                    }
                }
                Err(_) => break Batch::Gone,
            }
        };
        self.ports.tap(id).inspect(|tap| tap.note_read(frames, bytes, end == Batch::Dry));
        self.counters.tap_reads.add(frames);
        self.counters.tap_read_bytes.add(bytes);
        let sent = std::mem::take(&mut self.sent);
        if let Some((network, _)) = plan.port(id) {
            network.meter.count_sent(sent);
        }
        self.local_gro.flush(now, &mut self.ports, &mut self.outbox.memory);
        self.flush(plan, now);
        end
    }

    /// Forwards the frame of `len` bytes in the outbox's slot.
    fn forward(&mut self, plan: &Plan, now: Now, id: PortId, len: usize) {
        let (header, frame) = self.outbox.read(len);
        let view = match View::parse(frame) {
            Ok(view) => view,
            Err(frame::Error::Malformed) => return self.counters.dropped(Reason::Malformed),
            Err(frame::Error::NotEthernetII) => return self.counters.dropped(Reason::EtherType),
        };
        let Ok(offload) = Header::from_bytes(header).check(&view) else {
            return self.counters.dropped(Reason::BadOffload);
        };
        let volume = volume(len, &view, &offload);
        self.sent += volume;
        if offload.gso.is_some() {
            self.counters.tap_super_reads.add(1);
            self.counters.tap_super_read_bytes.add(len);
        }
        match self.switch.from_port(plan, now, id, frame, &view, &offload) {
            Verdict::Drop(reason) => self.counters.dropped(reason),
            // `Verified` is only for frames from other hosts.
            Verdict::Consumed | Verdict::Verified => {}
            Verdict::Question => self.questions.push((id, frame.to_vec())),
            Verdict::To(Target::Port(to)) => {
                self.tell_edge();
                self.counters.local_frames.add(1);
                self.counters.local_bytes.add(len);
                count_local(plan, to, volume);
                let (range, memory) = (self.outbox.range(len), &mut self.outbox.memory);
                self.local_gro.push(now, &mut self.ports, memory, to, range, &view, offload);
                // `push` has already written a super-frame, so the next frame may overwrite it.
                if offload.gso.is_none() {
                    self.outbox.keep(len);
                }
            }
            Verdict::To(Target::Vtep(to)) => {
                let Some((network, _)) = plan.port(id) else { return };
                let out = OutFrame::new(network, Some(id), len, &view, &offload);
                self.outbox.send(plan, now, &out, &[to]);
            }
            Verdict::Tunnel(to) => {
                let network = self.switch.outside.entered().and_then(|vni| plan.network(vni));
                let Some(network) = network else { return };
                let out = OutFrame::new(network, None, len, &view, &offload);
                self.outbox.send(plan, now, &out, &[to]);
            }
            Verdict::Flood => self.flood(plan, now, id, len, &view, offload),
            Verdict::Reply(reason) => {
                reason.into_iter().for_each(|reason| self.counters.dropped(reason));
                self.ports.answer(id, self.switch.reply());
            }
        }
    }

    fn flood(
        &mut self,
        plan: &Plan,
        now: Now,
        id: PortId,
        len: usize,
        view: &View,
        mut offload: Offload,
    ) {
        let mut vteps = Vec::new();
        let (_, frame) = self.outbox.read(len);
        for target in self.switch.targets() {
            match *target {
                Target::Port(to) => {
                    count_local(plan, to, volume(len, view, &offload));
                    self.ports.deliver(now, to, frame, view, &mut offload);
                }
                Target::Vtep(to) => vteps.push(to),
            }
        }
        if let Some((network, _)) = plan.port(id)
            && !vteps.is_empty()
        {
            let out = OutFrame::new(network, Some(id), len, view, &offload);
            self.outbox.send(plan, now, &out, &vteps);
        }
    }

    /// Reads and forwards batches from the underlay, for one turn.
    pub(super) fn receive(&mut self, plan: &Plan, now: Now, socket: &Socket) -> Batch {
        let (mut datagrams, mut bytes) = (0, 0);
        self.ports.watch.start_turn();
        while datagrams < TURN_FRAMES && bytes < TURN_BYTES && !self.ports.watch.is_over() {
            let received = self.inbox.receive(socket).unwrap_or(0);
            self.take_in(plan, now, received, (&mut datagrams, &mut bytes));
            if received < RECEIVE_BATCH {
                self.dry_at = now;
                self.fair.note(now, Duration::ZERO);
                return Batch::Dry;
            }
        }
        if now.saturating_sub(self.dry_at) > BURST {
            self.fair.note(now, udp::waited(socket));
        }
        Batch::More
    }

    /// Forwards the messages that the inbox has just received.
    fn take_in(&mut self, plan: &Plan, now: Now, received: usize, total: (&mut usize, &mut usize)) {
        for i in 0..received {
            let arrival = self.inbox.arrivals()[i].clone();
            let (size, hint) = layout(&self.inbox.memory[arrival.range.clone()], arrival.gro_size);
            self.count_arrival(&arrival, size);
            *total.0 += arrival.range.len().div_ceil(size);
            *total.1 += arrival.range.len();
            if arrival.range.is_empty() {
                self.counters.dropped(Reason::VxlanTruncated);
            }
            // All datagrams of a message come from one VTEP, and nearly always belong to one VNI.
            let mut admitted = None;
            for start in arrival.range.clone().step_by(size) {
                let datagram = start..arrival.range.end.min(start + size);
                let end = self.receive_datagram(plan, now, &arrival, datagram, hint, &mut admitted);
                if let Err(reason) = end {
                    self.counters.dropped(reason);
                }
            }
            if let Some(admission) = admitted {
                let len = arrival.range.len();
                let volume = Volume::new(len.div_ceil(size), len);
                self.outbox.peers.count_received(admission.vtep(), volume);
            }
        }
        self.gro.flush(now, &mut self.ports, &mut self.inbox.memory);
        self.flush(plan, now);
    }

    fn count_arrival(&self, arrival: &Arrival, size: usize) {
        let len = arrival.range.len();
        self.counters.udp_receives.add(1);
        self.counters.udp_receive_bytes.add(len);
        self.counters.udp_datagrams_in.add(len.div_ceil(size));
        if arrival.gro_size.is_some() {
            self.counters.udp_gro_receives.add(1);
            self.counters.udp_gro_receive_bytes.add(len);
        }
    }

    /// Forwards one datagram, or a super-frame of a kernel VTEP.
    fn receive_datagram<'a>(
        &mut self,
        plan: &'a Plan,
        now: Now,
        arrival: &Arrival,
        datagram: Range<usize>,
        hint: Option<u16>,
        admitted: &mut Option<Admission<'a>>,
    ) -> Result<(), Reason> {
        let Some(Inner { vtep, vni, encap, range }) = self.decapsulate(now, arrival, datagram)?
        else {
            return Ok(());
        };
        let admission = match admitted.filter(|before| before.covers(vtep, vni, encap)) {
            Some(before) => before,
            None => {
                self.gro.forget_last();
                *admitted.insert(admit(plan, vtep, vni, encap)?)
            }
        };
        let memory = &mut self.inbox.memory;
        if admission.network().encap() == encap
            && !self.fair.is_limiting()
            && self.gro.push_unparsed(now, &mut self.ports, memory, range.clone())
        {
            return count_delivery(admission.network(), encap, range.len());
        }
        let frame = &mut self.inbox.memory[range.clone()];
        let view = View::parse(frame).map_err(|_| Reason::InnerMalformed)?;
        if !self.fair.admit(|| (vni, view.source)) {
            return Err(Reason::Overload);
        }
        ecn::decapsulate(arrival.ecn, frame, &view).map_err(|_| Reason::Congestion)?;
        let verdict = self.switch.from_vtep(plan, now, admission, frame, &view);
        let network = admission.network();
        match verdict {
            Verdict::Drop(reason) => return Err(reason),
            // `Question` is only for frames from containers of this host.
            Verdict::Consumed | Verdict::Question => {}
            Verdict::Verified => self.verified.push(frame.to_vec()),
            Verdict::To(Target::Port(id)) => {
                count_delivery(network, encap, range.len())?;
                let offload = adopt(frame, &view, network.mtu, hint).ok_or(Reason::TooBig)?;
                let rewritten = is_rewritten(frame, &view);
                let memory = &mut self.inbox.memory;
                self.gro.push(now, &mut self.ports, memory, id, range, &view, offload);
                if rewritten {
                    self.gro.forget_last();
                }
            }
            // Split horizon: no frame goes from one tunnel into another.
            Verdict::To(Target::Vtep(_)) | Verdict::Tunnel(..) => return Err(Reason::NotHere),
            Verdict::Flood => {
                count_delivery(network, encap, range.len())?;
                let mut offload = adopt(frame, &view, network.mtu, hint).ok_or(Reason::TooBig)?;
                for target in self.switch.targets() {
                    if let Target::Port(id) = *target {
                        self.ports.deliver(now, id, frame, &view, &mut offload);
                    }
                }
            }
            Verdict::Reply(reason) => {
                self.answer(plan, now, vtep, network);
                return reason.map_or(Ok(()), Err);
            }
        }
        Ok(())
    }

    /// Removes the outer headers. `None` if the datagram was no frame, but a handshake or a probe.
    fn decapsulate(
        &mut self,
        now: Now,
        arrival: &Arrival,
        range: Range<usize>,
    ) -> Result<Option<Inner>, Reason> {
        let datagram = &mut self.inbox.memory[range.clone()];
        if !sealed::is_sealed(datagram) {
            let (vni, _) = vxlan::parse(datagram).map_err(|e| match e {
                vxlan::Error::Truncated => Reason::VxlanTruncated,
                vxlan::Error::NoVni => Reason::VxlanFlags,
            })?;
            let range = range.start + vxlan::LEN..range.end;
            let vtep = arrival.source.ip();
            return Ok(Some(Inner { vtep, vni, encap: Encap::Plain, range }));
        }
        if let [sealed::PROBE, probe @ ..] = &*datagram {
            self.probes.push(probe.to_vec());
            return Ok(None);
        }
        let seal = &mut self.outbox.datagrams.seal;
        if datagram[0] != sealed::DATA {
            return seal.handshake(now, arrival.source, datagram).map(|()| None);
        }
        let opened = seal.open(now, arrival.source, datagram)?;
        let range = range.start + sealed::HEADROOM..range.end.saturating_sub(sealed::TAG);
        let inner = |o: Opened| Inner { vtep: o.vtep, vni: o.vni, encap: Encap::Sealed, range };
        Ok(opened.map(inner))
    }

    /// Sends the switch's reply to a VTEP.
    fn answer(&mut self, plan: &Plan, now: Now, to: IpAddr, network: &Network) {
        send_own(&mut self.outbox, plan, now, to, network, self.switch.reply());
    }

    /// Sends a frame that no container sent to a VTEP.
    pub(super) fn send(&mut self, plan: &Plan, now: Now, to: IpAddr, vni: Vni, frame: &[u8]) {
        if let Some(network) = plan.network(vni) {
            send_own(&mut self.outbox, plan, now, to, network, frame);
            self.flush(plan, now);
        }
    }

    /// Answers to frames of `network verify` since the last call.
    pub(super) fn take_verified(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.verified)
    }

    /// Questions for DNS since the last call.
    pub(super) fn take_questions(&mut self) -> Vec<(PortId, Vec<u8>)> {
        std::mem::take(&mut self.questions)
    }

    /// Probes since the last call.
    pub(super) fn take_probes(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.probes)
    }

    /// Sends all queued frames, and answers those that were too big with ICMP errors.
    fn flush(&mut self, plan: &Plan, now: Now) {
        self.tell_edge();
        for notice in self.switch.notices(plan) {
            self.notify(plan, now, &notice);
        }
        self.count_flows();
        self.outbox.flush(plan, now);
        for refused in self.outbox.take_too_big() {
            if let Ok(view) = View::parse(&refused.frame)
                && self.switch.too_big(plan, now, refused.port, &refused.frame, &view, refused.mtu)
            {
                self.ports.answer(refused.port, self.switch.reply());
            }
        }
    }

    fn notify(&mut self, plan: &Plan, now: Now, notice: &Notice) {
        match (notice.target, plan.network(notice.vni)) {
            (Target::Port(id), _) => self.ports.answer(id, &notice.frame),
            (Target::Vtep(to), Some(network)) => {
                send_own(&mut self.outbox, plan, now, to, network, &notice.frame);
            }
            (Target::Vtep(_), None) => {}
        }
    }

    fn count_flows(&self) {
        let Stats { active, made, expired, evicted, reset, moved } = self.switch.flow_stats();
        self.counters.flows_active.set(active);
        self.counters.flows_made.set(made);
        self.counters.flows_expired.set(expired);
        self.counters.flows_evicted.set(evicted);
        self.counters.flows_reset.set(reset);
        self.counters.flows_moved.set(moved);
        let outside = self.switch.outside.stats();
        self.counters.outside_out_tcp.set(outside.out_tcp);
        self.counters.outside_out_udp.set(outside.out_udp);
        self.counters.outside_out_refused.set(outside.out_refused);
        self.counters.outside_in_tcp.set(outside.in_tcp);
        self.counters.outside_in_udp.set(outside.in_udp);
        self.counters.outside_in_refused.set(outside.in_refused);
        self.counters.outside_open.set(outside.open);
    }
}

/// Sends a complete frame that no container sent.
fn send_own(
    outbox: &mut Outbox,
    plan: &Plan,
    now: Now,
    to: IpAddr,
    network: &Network,
    frame: &[u8],
) {
    if let Ok(view) = View::parse(frame)
        && outbox.fill(plan, now, frame)
    {
        let out = OutFrame::new(network, None, frame.len(), &view, &Offload::NONE);
        outbox.send(plan, now, &out, &[to]);
    }
}

/// Counts a frame that goes from this host to a local container.
fn count_local(plan: &Plan, to: PortId, volume: Volume) {
    if let Some((network, _)) = plan.port(to) {
        network.meter.count_received(volume);
    }
}

/// The packets and bytes of a frame of `len` bytes. Each segment of a super-frame counts as a
/// packet.
fn volume(len: usize, view: &View, offload: &Offload) -> Volume {
    let segments = offload.gso.map(|gso| (view.end - view.payload).div_ceil(usize::from(gso.size)));
    Volume::new(segments.unwrap_or(1), len)
}

/// The frame in a datagram.
struct Inner {
    /// The sending VTEP: the outer source address of a plain datagram, or the peer whose key opened
    /// a sealed one.
    vtep: IpAddr,
    vni: Vni,
    encap: Encap,
    /// The frame's place in the inbox's memory.
    range: Range<usize>,
}

fn admit(plan: &Plan, vtep: IpAddr, vni: Vni, encap: Encap) -> Result<Admission<'_>, Reason> {
    Switch::admit(plan, vtep, vni, encap).inspect_err(|reason| {
        if *reason == Reason::ClearOnEncrypted {
            plan.ledger(vni).inspect(|ledger| ledger.count_clear_refused(1));
        }
    })
}

/// Counts a frame of `len` bytes that is about to reach a container. Refuses a plain frame of an
/// encrypted network.
fn count_delivery(network: &Network, encap: Encap, len: usize) -> Result<(), Reason> {
    match (&network.encrypted, encap) {
        (Some(ledger), Encap::Plain) => {
            ledger.count_clear_accepted(1);
            return Err(Reason::ClearOnEncrypted);
        }
        (Some(ledger), Encap::Sealed) => ledger.count_opened(1),
        (None, _) => {}
    }
    network.meter.count_received(Volume::new(1, len));
    Ok(())
}
