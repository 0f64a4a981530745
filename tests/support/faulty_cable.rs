//! An underlay that loses, delays, reorders and damages packets: two TAPs, and threads that copy frames between them.
//! Not every kernel has netem, and a veth pair never verifies checksums that were left to its offload.

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::unistd::{read, write};
use vxmesh::wire::frame::View;
use vxmesh::wire::{partial, vxlan};
use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::workers::tap::Tap;

use crate::lab::{Family, UNDERLAY};
use crate::netns::Netns;

/// The share of frames with each fault, in percent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    pub lost: u64,
    /// The next frame overtakes these.
    pub late: u64,
    /// One bit behind the Ethernet header is flipped. For plain TAPs only.
    pub damaged: u64,
    /// Of all frames, in each direction.
    pub delay: Duration,
}

#[derive(Debug, Default)]
struct State {
    faults: Mutex<Faults>,
    partial_checksums: AtomicU64,
    unplugged: AtomicBool,
}

/// Carries frames until it is dropped.
#[derive(Debug)]
pub struct FaultyCable {
    state: Arc<State>,
    threads: Vec<JoinHandle<()>>,
}

impl FaultyCable {
    /// As [`underlay`](crate::lab::underlay), without faults so far. Plain TAPs carry packets of 1500 bytes, whose
    /// checksums the receiver verifies. Fast TAPs carry super-frames, which a fault hits as a whole.
    pub fn underlay(kind: TapKind) -> (FaultyCable, Netns, Netns) {
        let (a, b) = (Netns::new("a"), Netns::new("b"));
        let cable = FaultyCable::between([(&a, UNDERLAY), (&b, UNDERLAY)], kind);
        for (ns, number) in [(&a, 1), (&b, 2)] {
            ns.address(&format!("{}/24", Family::V4.vtep(number)), UNDERLAY);
        }
        (cable, a, b)
    }

    /// Connects two namespaces by interfaces with these names.
    pub fn between(ends: [(&Netns, &str); 2], kind: TapKind) -> FaultyCable {
        let taps = ends.map(|(ns, name)| {
            let (tap, _) = ns.enter(|| Tap::open(name, kind).unwrap());
            detach_queue_limit(&tap);
            ns.ip(&format!("link set {name} txqueuelen 10000 up"));
            tap
        });
        let state = Arc::new(State::default());
        let threads = [0, 1].map(|from| {
            let ends = [from, 1 - from].map(|end| taps[end].as_fd().try_clone_to_owned().unwrap());
            let state = state.clone();
            spawn(move || carry(&ends[0], &ends[1], &state))
        });
        FaultyCable { state, threads: threads.into() }
    }

    pub fn set(&self, faults: Faults) {
        *self.state.faults.lock().unwrap() = faults;
    }

    /// The VXLAN packets so far whose inner checksum was partial. For plain TAPs only.
    pub fn partial_checksums(&self) -> u64 {
        self.state.partial_checksums.load(Relaxed)
    }
}

impl Drop for FaultyCable {
    fn drop(&mut self) {
        self.state.unplugged.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Only the daemon's reads are credited to a TAP's byte limit, so the cable would go mute after 24 MB.
fn detach_queue_limit(tap: &Tap) {
    let mut no_program: libc::c_int = -1;
    // SAFETY: the kernel reads one int. A kernel that refuses the request has attached no filter either.
    unsafe { libc::ioctl(tap.as_fd().as_raw_fd(), libc::TUNSETFILTEREBPF, &raw mut no_program) };
}

/// Forwards the frames of one direction until the cable is unplugged, and damages, reorders, drops or delays them as
/// `state.faults` says at that moment.
fn carry(from: &impl AsFd, to: &impl AsFd, state: &State) {
    // `below` draws a pseudo-random number under its limit. The faults are percentages.
    let mut xorshift = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |limit: u64| {
        xorshift ^= xorshift << 13;
        xorshift ^= xorshift >> 7;
        xorshift ^= xorshift << 17;
        xorshift % limit
    };

    // `late` is a frame that is held back until the next one has overtaken it.
    let (mut buffer, mut late) = (vec![0; 1 << 17], None::<Vec<u8>>);
    let mut delayed: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    // A frame that the other end refuses is one more loss.
    let send = |frame: &[u8]| {
        let _ = write(to, frame);
    };

    while !state.unplugged.load(Relaxed) {
        let due = delayed.partition_point(|(at, _)| *at <= Instant::now());
        delayed.drain(..due).for_each(|(_, frame)| send(&frame));

        // If there is nothing to read, wait. A late frame that nothing overtakes leaves after a millisecond.
        let Ok(len) = read(from, &mut buffer) else {
            let timeout_ms: u8 = if late.is_some() || !delayed.is_empty() { 1 } else { 50 };
            if poll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], timeout_ms) == Ok(0) {
                late.take().inspect(|frame| send(frame));
            }
            continue;
        };

        let (frame, faults) = (&mut buffer[..len], *state.faults.lock().unwrap());
        state.partial_checksums.fetch_add(has_partial_checksum(frame).into(), Relaxed);
        // Spare short frames: ARP has no checksum, and a damaged message could redirect all that follows.
        if len > 100 && below(100) < faults.damaged {
            frame[View::L3 + below((len - View::L3) as u64) as usize] ^= 1 << below(8);
        }

        if late.is_none() && below(100) < faults.late {
            late = Some(frame.to_vec());
        } else if below(100) >= faults.lost {
            match faults.delay.is_zero() {
                true => send(frame),
                false => delayed.push_back((Instant::now() + faults.delay, frame.to_vec())),
            }
            late.take().inspect(|frame| send(frame));
        }
    }
}

fn has_partial_checksum(frame: &[u8]) -> bool {
    let Ok(outer) = View::parse(frame) else { return false };
    let datagram = &frame[outer.payload..outer.end];
    if outer.ports.1 != vxlan::PORT || vxlan::peek(datagram).is_none() {
        return false;
    }
    let inner = &datagram[vxlan::LEN..];
    // One complete checksum in 65,535 looks partial.
    View::parse(inner).is_ok_and(|view| partial::looks_partial(inner, &view) && !partial::is_complete(inner, &view))
}
