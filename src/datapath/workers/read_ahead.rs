//! Batched reads from a TAP with io_uring. Each worker has its own ring.
//!
//! A TAP returns one frame for each read(2), and for small frames the system call costs more than the frame. Sandboxes
//! often forbid io_uring, and TAPs of older kernels refuse RWF_NOWAIT. The first use shows this, and the worker then
//! stays with read(2).

use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::{Mutex, PoisonError};
use std::{io, mem};

use io_uring::register::Restriction;
use io_uring::{CompletionQueue, IoUring, opcode, types};

use super::fallback::KernelFeature;
use super::tap::Tap;

/// Most frames of one call.
const MAX_READ_AHEAD_FRAMES: usize = 32;
/// Fits the longest frame. The odd size spreads the slots over the cache sets.
const READ_AHEAD_SLOT_BYTES: usize = (1 << 16) + 320;

/// See [`reserve_rings`].
static RESERVED_RINGS: Mutex<Vec<IoUring>> = Mutex::new(Vec::new());

#[derive(Default)]
pub(super) struct ReadAhead {
    /// `None` before the first use.
    ring: Option<Box<IoUring>>,
    refused: bool,
    /// Whether the TAP of this batch has had fewer frames than were asked for.
    exhausted: bool,
    memory: Vec<u8>,
    /// The frames that are not taken yet, with their virtio headers.
    frames: VecDeque<Range<usize>>,
}

impl ReadAhead {
    /// Reads up to `count` frames, unless some are left. Returns how many it has read.
    pub(super) fn fetch(&mut self, tap: &Tap, count: usize) -> usize {
        if !self.frames.is_empty() || self.exhausted || self.refused {
            return 0;
        }
        let Some(fd) = tap.for_read_ahead() else { return 0 };

        let count = count.min(MAX_READ_AHEAD_FRAMES);
        if let Err(e) = self.submit(fd, count) {
            tracing::debug!("frames are read one by one, without io_uring: {e}");
            KernelFeature::IoUring.record_missing(&e);
            self.ring = None;
            self.refused = true;
        }
        self.exhausted = self.frames.len() < count;
        self.frames.len()
    }

    /// Reads up to `count` frames from the TAP `fd` with one io_uring system call, and adds their places in
    /// `self.memory` to `self.frames`. The first call sets up the ring. An error means that io_uring cannot be used.
    fn submit(&mut self, fd: RawFd, count: usize) -> io::Result<()> {
        let ring = match &mut self.ring {
            Some(ring) => ring,
            unset => {
                self.memory = vec![0; MAX_READ_AHEAD_FRAMES * READ_AHEAD_SLOT_BYTES];
                unset.insert(Box::new(reserved_or_new_ring()?))
            }
        };

        let mut queue = ring.submission();
        let slots = self.memory.as_chunks_mut::<READ_AHEAD_SLOT_BYTES>().0.iter_mut().take(count);
        for (slot_index, slot) in (0..).zip(slots) {
            // With RWF_NOWAIT the kernel does the reads within the call, one after the other, so the frames keep their
            // order.
            let read = opcode::Read::new(types::Fd(fd), slot.as_mut_ptr(), READ_AHEAD_SLOT_BYTES as u32)
                .rw_flags(libc::RWF_NOWAIT);
            // SAFETY: each read has a slot of its own. The memory is not touched until all reads are complete, and is
            // never freed if one is missing.
            unsafe { queue.push(&read.build().user_data(slot_index)) }.map_err(io::Error::other)?;
        }
        drop(queue);

        let submitted = ring.submit_and_wait(count).map(drop);
        let completed = ring.completion();
        if completed.len() < count {
            // A read is still pending, and the kernel may write into its slot later. So leak the memory, and fail.
            mem::forget(mem::take(&mut self.memory));
            return submitted.and(Err(io::ErrorKind::WouldBlock.into()));
        }

        collect_frames(completed, &mut self.frames)?;
        submitted
    }

    /// As [`Tap::read`]. Fetched frames come first.
    pub(super) fn read(&mut self, tap: &Tap, slot: &mut [u8]) -> io::Result<usize> {
        match self.frames.pop_front() {
            Some(frame) => Tap::copy(&self.memory[frame], slot),
            None => tap.read(slot),
        }
    }

    /// Ends a batch. The TAP keeps the frames that are left, since another worker may read it next.
    pub(super) fn leave(&mut self, tap: &Tap) {
        for frame in self.frames.drain(..) {
            tap.put_back(&self.memory[frame]);
        }
        self.exhausted = false;
    }
}

/// Adds the place of each frame that the `completed` reads have returned to `frames`. Fails if the TAP refuses
/// RWF_NOWAIT, as those of older kernels do.
#[inline]
fn collect_frames(completed: CompletionQueue<'_>, frames: &mut VecDeque<Range<usize>>) -> io::Result<()> {
    let mut result = Ok(());
    for entry in completed {
        // The user data is the slot's index. The result is the length that was read, or a negated errno.
        let start = entry.user_data() as usize * READ_AHEAD_SLOT_BYTES;
        if entry.result() > 0 {
            frames.push_back(start..start + entry.result() as usize);
            continue;
        }

        let errno = -entry.result();
        match errno {
            libc::EOPNOTSUPP | libc::EINVAL => result = Err(io::Error::from_raw_os_error(errno)),
            // The TAP is empty or gone, and the next `read` says so.
            _ => {}
        }
    }
    result
}

/// A daemon that forbids itself new rings has created them in advance. Any other creates one now.
fn reserved_or_new_ring() -> io::Result<IoUring> {
    let reserved = RESERVED_RINGS.lock().unwrap_or_else(PoisonError::into_inner).pop();
    reserved.map_or_else(new_ring, Ok)
}

/// A ring that can only read. seccomp does not see what a ring does, and any other could open files and sockets.
fn new_ring() -> io::Result<IoUring> {
    let ring = IoUring::builder().setup_r_disabled().build(MAX_READ_AHEAD_FRAMES as u32)?;
    ring.submitter().register_restrictions(&mut [Restriction::sqe_op(opcode::Read::CODE)])?;
    ring.submitter().register_enable_rings()?;
    Ok(ring)
}

/// Makes the rings of so many workers in advance, for a process that is about to forbid itself new ones.
pub fn reserve_rings(workers: usize) {
    // With several workers, the common shard has a thread of its own.
    match (0..workers + usize::from(workers > 1)).map(|_| new_ring()).collect() {
        Ok(rings) => *RESERVED_RINGS.lock().unwrap_or_else(PoisonError::into_inner) = rings,
        Err(e) => KernelFeature::IoUring.record_missing(&e),
    }
}

/// Probes io_uring reads on a TAP, so that [`fallback`](super::fallback) knows if they are missing.
pub fn try_read_ahead(tap: &Tap) {
    ReadAhead::default().fetch(tap, 1);
}
