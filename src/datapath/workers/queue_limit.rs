//! A byte limit for a TAP's transmit queue, enforced by an eBPF filter (TUNSETFILTEREBPF).
//!
//! `txqueuelen` limits a TAP's ring in frames only. A frame may be a super-frame of 64 KiB, so a ring that is long
//! enough for bursts of small frames could pin 260 MB of kernel memory. The kernel runs the filter, of twelve
//! instructions, on each frame that the container sends. The filter counts the bytes that it has queued, and the worker
//! those that it has read. Both counters are in one mmap'ed array map.
//!
//! Equal counters also show that the ring is empty, which saves the last `read` of a batch.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::bpf::opcode::*;
use super::bpf::{self, BpfInsn, BpfMapAttr, BpfProgType, op};
use super::delegates::TAP_DELEGATES;
use super::fallback::KernelFeature;
use crate::core::Now;

/// Bytes that may be queued, counting [`SKB_OVERHEAD`] for each frame.
const MAX_TAP_QUEUE_BYTES: i32 = 24 << 20;
/// Bytes charged to each frame for the kernel's own memory.
const SKB_OVERHEAD: i32 = 1024;
/// BPF_PROG_TYPE_SOCKET_FILTER, the type that TUNSETFILTEREBPF takes.
const BPF_PROG_TYPE_SOCKET_FILTER: BpfProgType = BpfProgType(1, 0);
/// In place of a program's descriptor: detaches the TAP's program.
const DETACH_FILTER_FD: RawFd = -1;

/// A monotonic counter in the shared page. Each has its own cache line, since different CPUs write them.
#[repr(C, align(64))]
struct QueueByteCounter(AtomicU64);

#[repr(C)]
struct QueueCounterPage {
    /// Bytes queued so far. Only the BPF program writes this.
    queued: QueueByteCounter,
    /// Bytes read so far. Only the worker writes this.
    read: QueueByteCounter,
}

/// Whether equal counters prove that the ring is empty. Resynchronizing them may count a frame that has passed the
/// filter but is not in the ring yet, so they are trusted only after they have agreed with the ring for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueCounterSync {
    Unknown,
    AgreeSince(Now),
    Exact,
}

impl QueueCounterSync {
    /// Longer than any frame takes from the filter to the ring.
    const COUNTER_SETTLE_TIME: Duration = Duration::from_millis(500);

    /// The state after a read has found the ring empty. `agree`: the counters were equal.
    fn after(self, now: Now, agree: bool) -> QueueCounterSync {
        match self {
            _ if !agree => QueueCounterSync::Unknown,
            QueueCounterSync::Unknown => QueueCounterSync::AgreeSince(now),
            QueueCounterSync::AgreeSince(since) if now < since + QueueCounterSync::COUNTER_SETTLE_TIME => self,
            _ => QueueCounterSync::Exact,
        }
    }
}

/// The limit of one TAP. The program stays attached to the interface when this value is dropped.
#[derive(Debug)]
pub(super) struct TapQueueLimit {
    shared: NonNull<QueueCounterPage>,
    accuracy: Cell<QueueCounterSync>,
}

// SAFETY: the page is mapped for as long as the value lives, and holds nothing but atomics.
unsafe impl Send for TapQueueLimit {}

impl TapQueueLimit {
    /// Creates the program and its page, and attaches the program to the TAP. `None` if the kernel has no BPF, or
    /// refuses it to this process. The TAP has no program then.
    pub(super) fn attach(tap: RawFd) -> Option<TapQueueLimit> {
        let attached = TapQueueLimit::try_attach(tap).inspect_err(|e| {
            KernelFeature::BpfQueueLimit.record_missing(e);
            // An earlier daemon's program would drop every frame after 24 MB, since nobody counts its reads any more.
            // This needs no bpf(2), and fails only before Linux 4.16, where a TAP has no program.
            let _ = set_filter(tap, DETACH_FILTER_FD);
        });
        attached.ok()
    }

    fn try_attach(tap: RawFd) -> io::Result<TapQueueLimit> {
        let [map, program] = load_queue_filter()?;
        let budget = TapQueueLimit { shared: map_page(&map)?, accuracy: QueueCounterSync::Unknown.into() };
        set_filter(tap, program.as_raw_fd())?;
        Ok(budget)
    }

    /// Counts frames that were read, with their bytes. `empty` is the time of a read that returned EAGAIN, if one did.
    /// Frames that the filter has counted and the worker has not were then dropped by the kernel, so the counters are
    /// resynchronized.
    pub(super) fn record(&self, frames: usize, bytes: usize, empty: Option<Now>) {
        let QueueCounterPage { queued, read } = self.shared();
        let mut after = self.read_after(frames, bytes);
        if let Some(now) = empty {
            let queued = queued.0.load(Relaxed);
            self.accuracy.set(self.accuracy.get().after(now, queued == after));
            after = queued;
        }
        read.0.store(after, Relaxed);
    }

    /// Whether the ring is certainly empty after these frames, which are not counted yet.
    pub(super) fn is_empty_after(&self, frames: usize, bytes: usize) -> bool {
        self.accuracy.get() == QueueCounterSync::Exact
            && self.read_after(frames, bytes) == self.shared().queued.0.load(Relaxed)
    }

    fn read_after(&self, frames: usize, bytes: usize) -> u64 {
        self.shared().read.0.load(Relaxed).wrapping_add((bytes + frames * SKB_OVERHEAD as usize) as u64)
    }

    fn shared(&self) -> &QueueCounterPage {
        // SAFETY: the page is mapped until the value is dropped, and zero at first, which is
        // a value of its atomics.
        unsafe { self.shared.as_ref() }
    }
}

impl Drop for TapQueueLimit {
    fn drop(&mut self) {
        // SAFETY: the page was mapped with this length, and nobody has a reference any more.
        unsafe { libc::munmap(self.shared.as_ptr().cast(), size_of::<QueueCounterPage>()) };
    }
}

/// Creates the page of counters, and the program that uses it.
pub fn load_queue_filter() -> io::Result<[OwnedFd; 2]> {
    if let Some(delegates) = TAP_DELEGATES.get() {
        return (delegates.load_queue_filter)();
    }
    let map = make_map()?;
    let program = bpf::load(BPF_PROG_TYPE_SOCKET_FILTER, &program(map.as_raw_fd()))?;
    Ok([map, program])
}

fn set_filter(tap: RawFd, program: RawFd) -> io::Result<()> {
    // SAFETY: TUNSETFILTEREBPF reads one int from the pointer, which outlives the call.
    let result = unsafe { libc::ioctl(tap, libc::TUNSETFILTEREBPF, &raw const program) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The program returns 0 to drop a frame, or a number larger than any frame to let it pass.
fn program(map: RawFd) -> [BpfInsn; 12] {
    const BPF_PSEUDO_MAP_VALUE: u8 = 2;
    let read = std::mem::offset_of!(QueueCounterPage, read) as i16;
    [
        op(LOAD_IMM64, 2, BPF_PSEUDO_MAP_VALUE, 0, map), // r2 = the page, in two instructions
        op(0, 0, 0, 0, 0),
        op(LOAD_U32, 3, 1, 0, 0),                            // r3 = skb->len
        op(ADD_IMM, 3, 0, 0, SKB_OVERHEAD),                  // r3 += OVERHEAD
        op(LOAD_U64, 4, 2, 0, 0),                            // r4 = queued
        op(LOAD_U64, 5, 2, read, 0),                         // r5 = read
        op(SUB_REG, 4, 5, 0, 0),                             // r4 -= r5
        op(MOV_IMM, 0, 0, 0, 0),                             // r0 = 0
        op(JUMP_IF_SIGNED_GT, 4, 0, 2, MAX_TAP_QUEUE_BYTES), // if r4 > LIMIT, signed: skip two
        op(ATOMIC_ADD_U64, 2, 3, 0, 0),                      // queued += r3, atomically
        op(MOV_IMM, 0, 0, 0, i32::MAX),                      // r0 = more than any length
        op(EXIT, 0, 0, 0, 0),                                // return r0
    ]
}

fn make_map() -> io::Result<OwnedFd> {
    const BPF_MAP_TYPE_ARRAY: u32 = 2;
    const BPF_F_MMAPABLE: u32 = 1 << 10;
    let value_size = size_of::<QueueCounterPage>() as u32;
    bpf::make_map(&BpfMapAttr { kind: BPF_MAP_TYPE_ARRAY, key_size: 4, value_size, entries: 1, flags: BPF_F_MMAPABLE })
}

fn map_page(map: &OwnedFd) -> io::Result<NonNull<QueueCounterPage>> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let shared = libc::MAP_SHARED;
    // SAFETY: a new mapping of the map's only value, at an address that the kernel chooses.
    let page =
        unsafe { libc::mmap(ptr::null_mut(), size_of::<QueueCounterPage>(), access, shared, map.as_raw_fd(), 0) };
    match NonNull::new(page.cast()).filter(|_| page != libc::MAP_FAILED) {
        Some(page) => Ok(page),
        None => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_exact_only_after_they_have_agreed_for_a_while() {
        let reads = [(0, true), (400, true), (450, false), (2000, true), (2400, true), (2500, true), (2501, false)];
        let mut accuracy = QueueCounterSync::Unknown;
        let exact = reads.map(|(millis, agree)| {
            accuracy = accuracy.after(Now::from_millis(millis), agree);
            accuracy == QueueCounterSync::Exact
        });
        assert_eq!(exact, [false, false, false, false, false, true, false]);
    }
}
