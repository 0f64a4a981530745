//! `vxmesh network verify`: tests an encrypted network for plaintext on the underlay, and for replay and forgery
//! protection.
//!
//! Marked frames travel to a peer's router and back, like any frame of the network, while a packet socket captures the
//! underlay. The captured datagrams are then replayed and forged in both directions, and the frames are sent to the
//! peer as plaintext VXLAN. None may get through. Local drops are read from the counters; a drop at the peer shows in
//! that nothing is echoed.

mod capture;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crossbeam::channel::Receiver;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::release::Release;
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::verify::{self, Kind};
use vxmesh_datapath::wire::{sealed, vxlan};

use self::capture::{CapturedPayload, UnderlayCapture};
use crate::api::{Check, PeerVerification, Verification, Verify};
use crate::daemon::shared::state::random;
use crate::daemon::{Control, cluster};
use crate::host::error::{Error, failed};

/// Test frames per peer.
const VERIFY_FRAMES: usize = 16;
/// The length of the mark that identifies a frame, in bytes.
const MARK_LEN: usize = 32;
/// The limit on padding after the mark. Its length is random, so that this run's sealed datagrams can be recognized by
/// their size.
const MAX_MARK_PADDING: usize = 512;
const ECHO_TIMEOUT: Duration = Duration::from_secs(2);

impl Control {
    /// Verifies the encryption of a network's frames with each host, or one, that has endpoints on it.
    pub fn verify(&self, reference: &str, request: &Verify) -> Result<Verification, Error> {
        self.require_root("capturing on the underlay", "run `network verify` on a host whose daemon runs as root")?;
        let (network, peers) = self.to_verify(reference, request.node.as_deref())?;
        let _alone = self.verifying.lock();
        let mut verification = Verification { network, passed: true, peers: Vec::new() };
        for (name, subject) in peers {
            let checks = match &subject.obstacle {
                Some(obstacle) => vec![check("frames are encrypted", false, obstacle.clone())],
                None => self.own.run(|| self.examine(&subject))?,
            };
            verification.passed &= checks.iter().all(|check| check.passed);
            verification.peers.push(PeerVerification { node: name, vtep: subject.to, checks });
        }
        Ok(verification)
    }

    /// Selects the hosts with which `network verify` tests the encryption of the network `reference`, a name or id: all
    /// other hosts with an endpoint on it, or only `node`. Returns the network's name, and each host's name with the
    /// target for its test frames.
    fn to_verify(&self, reference: &str, node: Option<&str>) -> Result<(String, Vec<(String, VerifyTarget)>), Error> {
        let state = self.lock();
        let network = state.node.tables.network(reference)?;
        let name = network.name.clone();

        // The forwarding plan has only those networks on which this host has an endpoint.
        let plan = self.plan.load();
        let Some(planned) = plan.network(network.vni) else {
            return Err(Error::conflict(format!(
                "network {name} has no endpoint on this host: run the command on a host that has one"
            )));
        };

        let only = node.map(|node| cluster::verbs::find_node(&state, node)).transpose()?;
        let machine = &state.node.machine;
        let mut peers = Vec::new();
        for id in machine.replica().members().filter(|id| only.is_none_or(|only| only == *id)) {
            let Some(peer) = machine.replica().node(&id) else { continue };
            if planned.is_member(peer.vtep) {
                let obstacle = if network.encrypted() { None } else { obstacle_on_plain_network(machine, &id) };
                let target = VerifyTarget { to: peer.vtep, vni: network.vni, router: planned.router_mac, obstacle };
                peers.push((machine.name_of(&id), target));
            }
        }
        if peers.is_empty() {
            return Err(Error::conflict(format!(
                "network {name} has no endpoint on {}: attach a container there first",
                node.unwrap_or("any other host that is up")
            )));
        }
        Ok((name, peers))
    }

    /// Tests for `network verify` that traffic with one other host, `subject`, is really encrypted. Test frames that
    /// the host echoes must not show in plaintext on the underlay, and replayed, forged and plaintext datagrams must be
    /// dropped. Call this in the daemon's network namespace.
    fn examine(&self, subject: &VerifyTarget) -> Result<Vec<Check>, Error> {
        let vtep = self.lock().underlay.vtep;
        let here = SocketAddr::new(vtep, self.options.data_port);
        let there = SocketAddr::new(subject.to, self.options.data_port);
        let has_nat = self.has_nat_towards(subject.to);

        // Send test frames there and back while the underlay is captured. Each has a random payload, its mark.
        let marks = FrameMarks::new()?;
        let peer_on_underlay = if has_nat { None } else { Some(there) };
        let capture = marks.start_capture(here, peer_on_underlay)?;
        let mut run = VerifyRun::new(self, subject, vtep)?;
        let echoed = run.send_and_count_echoes(&marks.frames(subject.router));
        let payloads = capture.finish().map_err(failed("cannot capture on the underlay"))?;
        let captured = marks.classify(&payloads);
        run.wait_out_duplicate_echoes()?;

        let came_back =
            check("frames go and come back", echoed == VERIFY_FRAMES, format!("{echoed} of {VERIFY_FRAMES} came back"));
        // Captured datagrams cannot be resent behind NAT: the NAT router would drop what comes from another socket.
        if has_nat {
            return Ok(vec![came_back, captured.check_no_plaintext_behind_nat()]);
        }

        let CapturedFrames { sent, received, .. } = &captured;
        Ok(vec![
            came_back,
            captured.check_no_plaintext(),
            run.check_dropped_here("replays are refused here", here, received, DropReason::SealedReplay)?,
            run.check_dropped_here("forgeries are refused here", here, &forged(received)?, DropReason::SealedForged)?,
            run.check_dropped_there("replays are refused there", there, sent)?,
            run.check_dropped_there("forgeries are refused there", there, &forged(sent)?)?,
            run.check_dropped_there("clear frames are refused there", there, &marks.plaintext_datagrams(subject))?,
        ])
    }

    /// Whether this host or the member with this VTEP is behind NAT.
    fn has_nat_towards(&self, vtep: IpAddr) -> bool {
        let machine = &self.lock().node.machine;
        let replica = machine.replica();
        let mut at_vtep = replica.others().filter(|id| replica.node(id).is_some_and(|node| node.vtep == vtep));
        self.options.behind_nat || at_vtep.any(|id| machine.is_hidden(&id))
    }
}

/// A host and a network to verify.
struct VerifyTarget {
    to: IpAddr,
    vni: vxlan::Vni,
    router: Mac,
    /// Why no test is run.
    obstacle: Option<String>,
}

/// Why the frames of a network without `--opt encrypted` cannot be shown to reach a member encrypted.
fn obstacle_on_plain_network(machine: &ClusterState, id: &NodeId) -> Option<String> {
    let protection = cluster::protection::view(machine.protection_to(id)?);
    if !protection.encrypted {
        return Some(format!("no, because {}: create a network with --opt encrypted", protection.explanation));
    }
    let answers = machine.release_of(id) >= Release::WITH_PEER_GUARDS;
    if answers { None } else { Some("yes, but that host answers the test only from 0.11 on: upgrade it".to_owned()) }
}

fn check(name: &str, passed: bool, found: String) -> Check {
    Check { name: name.to_owned(), passed, found }
}

/// What the underlay has shown of one run's test frames.
#[derive(Default)]
struct CapturedFrames {
    /// The sealed datagrams to the peer.
    sent: Vec<Vec<u8>>,
    /// The sealed datagrams from the peer.
    received: Vec<Vec<u8>>,
    /// The number of payloads with a mark in plaintext.
    plaintext: usize,
}

impl CapturedFrames {
    /// Passes if no mark was captured in plaintext. That proves nothing unless the capture has seen all test frames.
    fn check_no_plaintext(&self) -> Check {
        let CapturedFrames { sent, received, plaintext } = self;
        let is_all_captured = sent.len() >= VERIFY_FRAMES && received.len() >= VERIFY_FRAMES;
        let found = format!(
            "{} encrypted datagrams sent and {} received; {plaintext} contained a plaintext frame",
            sent.len(),
            received.len()
        );
        check("the underlay shows no clear byte", *plaintext == 0 && is_all_captured, found)
    }

    /// Passes if no mark was captured in plaintext. The sealed datagrams cannot be counted: they are recognized by
    /// their size, which a host that relays them changes.
    fn check_no_plaintext_behind_nat(&self) -> Check {
        let plaintext = self.plaintext;
        let found = format!(
            "{plaintext} datagrams contained a plaintext frame; replays and forgeries are not tested behind NAT"
        );
        check("the underlay shows no clear byte", plaintext == 0, found)
    }
}

/// The random payloads that identify one run's test frames.
#[derive(Clone)]
struct FrameMarks(Vec<Vec<u8>>);

impl FrameMarks {
    fn new() -> Result<FrameMarks, Error> {
        let padding = usize::from(u16::from_ne_bytes(random()?)) % MAX_MARK_PADDING;
        let mut marks = Vec::new();
        for _ in 0..VERIFY_FRAMES {
            let mark: [u8; MARK_LEN] = random()?;
            marks.push(mark.into_iter().cycle().take(MARK_LEN + padding).collect());
        }
        Ok(FrameMarks(marks))
    }

    /// Starts to capture this run's datagrams on the underlay. `there` is `None` if NAT hides the peer's address.
    fn start_capture(&self, here: SocketAddr, there: Option<SocketAddr>) -> Result<UnderlayCapture, Error> {
        let marks = self.clone();
        UnderlayCapture::start(here, there, move |bytes| marks.concerns(bytes))
            .map_err(failed("cannot open a packet socket on the underlay (is CAP_NET_RAW missing?)"))
    }

    fn classify(&self, captured: &[CapturedPayload]) -> CapturedFrames {
        let mut frames = CapturedFrames::default();
        for payload in captured {
            let direction = if payload.inbound { &mut frames.received } else { &mut frames.sent };
            direction.extend(self.datagrams(&payload.bytes));
            if self.shows(&payload.bytes) {
                frames.plaintext += 1;
            }
        }
        frames
    }

    fn frames(&self, router: Mac) -> Vec<Vec<u8>> {
        self.0.iter().map(|mark| verify::frame(router, Kind::Request, mark)).collect()
    }

    /// The frames as plaintext VXLAN datagrams.
    fn plaintext_datagrams(&self, subject: &VerifyTarget) -> Vec<Vec<u8>> {
        let frames = self.frames(subject.router);
        frames.iter().map(|frame| [&vxlan::header(subject.vni)[..], frame].concat()).collect()
    }

    /// The length of a sealed datagram with a frame of this run.
    fn sealed_len(&self) -> usize {
        let mark = self.0.first().map_or(0, Vec::len);
        sealed::HEADROOM + verify::HEADER + mark + sealed::TAG
    }

    /// Whether bytes from the underlay belong to this run.
    fn concerns(&self, bytes: &[u8]) -> bool {
        self.shows(bytes) || !self.datagrams(bytes).is_empty()
    }

    /// Whether `bytes` contain a mark in plaintext.
    fn shows(&self, bytes: &[u8]) -> bool {
        self.0.iter().any(|mark| bytes.windows(MARK_LEN).any(|window| *window == mark[..MARK_LEN]))
    }

    /// Splits a captured payload into this run's sealed datagrams. GSO or GRO may have put several into one.
    fn datagrams(&self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let len = self.sealed_len();
        if !bytes.len().is_multiple_of(len) {
            return Vec::new();
        }
        let datagrams = bytes.chunks(len);
        datagrams.filter(|d| d.first() == Some(&sealed::DATA)).map(<[u8]>::to_vec).collect()
    }
}

/// Flips one bit of each datagram's sealed part, and raises its counter. With the old counter, the replay check would
/// drop the datagram before its tag is verified.
fn forged(datagrams: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, Error> {
    let mut forgeries = datagrams.to_vec();
    for datagram in &mut forgeries {
        let bit = u32::from_ne_bytes(random()?) as usize;
        let sealed_part = &mut datagram[sealed::HEADER..];
        sealed_part[bit / 8 % sealed_part.len()] ^= 1 << (bit % 8);

        // The counter is the last eight bytes of the header.
        datagram[sealed::HEADER - 8] ^= 0x40;
    }
    Ok(forgeries)
}

/// Injects datagrams as an attacker on the underlay would.
struct VerifyRun<'a> {
    control: &'a Control,
    subject: &'a VerifyTarget,
    /// The test frames that get through to this host's router.
    echoes: Receiver<Vec<u8>>,
    socket: UdpSocket,
    /// The marks of all fences so far, whose echoes may arrive late or twice.
    fences: BTreeSet<Vec<u8>>,
}

impl<'a> VerifyRun<'a> {
    /// Binds a socket to this host's `vtep`, and subscribes to the test frames that come back through the data plane.
    fn new(control: &'a Control, subject: &'a VerifyTarget, vtep: IpAddr) -> Result<VerifyRun<'a>, Error> {
        let socket = UdpSocket::bind((vtep, 0)).map_err(failed(format!("cannot bind a UDP socket to {vtep}")))?;
        let echoes = control.dataplane.hear();
        Ok(VerifyRun { control, subject, echoes, socket, fences: BTreeSet::new() })
    }

    /// Retransmitted frames cause duplicate echoes, which would look like accepted replays in a later check.
    fn wait_out_duplicate_echoes(&mut self) -> Result<(), Error> {
        self.fence().map(drop)
    }

    /// Sends frames over the network, and retransmits lost ones. Returns how many were echoed.
    fn send_and_count_echoes(&mut self, frames: &[Vec<u8>]) -> usize {
        let mut missing: BTreeSet<Vec<u8>> = frames.iter().map(|f| mark_of(f)).into_set();
        let deadline = Instant::now() + ECHO_TIMEOUT;
        while !missing.is_empty() && Instant::now() < deadline {
            for frame in frames.iter().filter(|frame| missing.contains(&mark_of(frame))) {
                self.control.dataplane.send(self.subject.to, self.subject.vni, frame.clone());
            }
            let again = Instant::now() + ECHO_TIMEOUT / 4;
            while !missing.is_empty()
                && let Ok(frame) = self.echoes.recv_deadline(again)
            {
                missing.remove(&mark_of(&frame));
            }
        }
        frames.len() - missing.len()
    }

    /// One check of `network verify`: sends `datagrams` to this node's own address `here`. It passes if the data plane
    /// counts them all as dropped for `reason`, and none gets through.
    fn check_dropped_here(
        &self,
        name: &str,
        here: SocketAddr,
        datagrams: &[Vec<u8>],
        reason: DropReason,
    ) -> Result<Check, Error> {
        let drops_before = self.drops(reason);

        // A frame that gets through arrives in the queue of echoed test frames, so empty that before sending.
        self.discard_echoes();
        self.play(here, datagrams)?;
        let sent = datagrams.len() as u64;

        // The counters can only be polled.
        let deadline = Instant::now() + ECHO_TIMEOUT;
        while self.drops(reason) - drops_before < sent && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }

        let dropped = self.drops(reason) - drops_before;
        let got_through = self.got_through();
        let found = match dropped {
            0 => format!("{sent} sent, and none arrived: is the loopback interface up?"),
            _ => format!("{sent} sent, {dropped} dropped as {}, {got_through} got through", reason.name()),
        };
        Ok(check(name, sent > 0 && dropped >= sent && got_through == 0, found))
    }

    fn drops(&self, reason: DropReason) -> u64 {
        self.control.dataplane.counters().drops(reason)
    }

    fn discard_echoes(&self) {
        while self.echoes.try_recv().is_ok() {}
    }

    /// Sends datagrams to the peer, followed by a fence.
    fn check_dropped_there(&mut self, name: &str, there: SocketAddr, datagrams: &[Vec<u8>]) -> Result<Check, Error> {
        self.discard_echoes();
        self.play(there, datagrams)?;
        let sent = datagrams.len();

        let Some(got_through) = self.fence()? else {
            return Ok(check(name, false, format!("{sent} sent, then the other host stopped responding")));
        };
        Ok(check(name, sent > 0 && got_through == 0, format!("{sent} sent, {got_through} got through")))
    }

    /// Sends a frame over the network until it is echoed. Any echo of an earlier frame arrives before that. Returns how
    /// many other frames were echoed, or `None` if the fence was not.
    fn fence(&mut self) -> Result<Option<usize>, Error> {
        let fence = FrameMarks::new()?.frames(self.subject.router).swap_remove(0);
        let fence_mark = mark_of(&fence);
        self.fences.insert(fence_mark.clone());

        let mut other_echoes = 0;
        let deadline = Instant::now() + ECHO_TIMEOUT;
        while Instant::now() < deadline {
            self.control.dataplane.send(self.subject.to, self.subject.vni, fence.clone());
            while let Ok(echo) = self.echoes.recv_timeout(ECHO_TIMEOUT / 4) {
                let mark = mark_of(&echo);
                if mark == fence_mark {
                    return Ok(Some(other_echoes));
                }
                if !self.fences.contains(&mark) {
                    other_echoes += 1;
                }
            }
        }
        Ok(None)
    }

    /// The number of received frames that are no fences.
    fn got_through(&self) -> usize {
        self.echoes.try_iter().filter(|frame| !self.fences.contains(&mark_of(frame))).count()
    }

    fn play(&self, to: SocketAddr, datagrams: &[Vec<u8>]) -> Result<(), Error> {
        let sent: io::Result<Vec<usize>> = datagrams.iter().map(|datagram| self.socket.send_to(datagram, to)).collect();
        sent.map_err(failed(format!("cannot send datagrams to {to}"))).map(drop)
    }
}

/// The bytes that identify a frame, equal in a request and its echo.
fn mark_of(frame: &[u8]) -> Vec<u8> {
    frame.get(verify::HEADER..).unwrap_or_default().to_vec()
}
