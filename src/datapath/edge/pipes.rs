//! A pool of pipes for splice(2). A connection has one only while bytes are in it.

use std::io;
use std::os::fd::OwnedFd;

use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};

/// F_SETPIPE_SZ, in bytes.
pub(super) const SPLICE_PIPE_SIZE: usize = 256 << 10;
/// Empty pipes that are kept.
const MAX_SPARE_PIPES: usize = 32;

#[derive(Debug)]
pub(super) struct SplicePipe {
    pub(super) read: OwnedFd,
    pub(super) write: OwnedFd,
}

/// The empty pipes, and how many there may be.
#[derive(Debug)]
pub(super) struct PipePool {
    empty: Vec<SplicePipe>,
    count: usize,
    max: usize,
}

impl PipePool {
    pub(super) fn new(max: usize) -> PipePool {
        PipePool { empty: Vec::new(), count: 0, max }
    }

    /// An empty pipe, if there may be one more.
    pub(super) fn take(&mut self) -> Option<SplicePipe> {
        self.empty.pop().or_else(|| {
            let pipe = if self.count < self.max { open().ok() } else { None }?;
            self.count += 1;
            Some(pipe)
        })
    }

    /// Counts a pipe that another process has made.
    pub(super) fn adopt(&mut self, pipe: SplicePipe) -> SplicePipe {
        self.count += 1;
        pipe
    }

    /// Takes a pipe back. One with bytes in it is closed.
    pub(super) fn put(&mut self, pipe: SplicePipe, empty: bool) {
        if empty && self.empty.len() < MAX_SPARE_PIPES {
            self.empty.push(pipe);
        } else {
            self.count -= 1;
        }
    }
}

fn open() -> io::Result<SplicePipe> {
    let (read, write) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC)?;
    // Fails above fs.pipe-user-pages-soft. A pipe of the default size works too.
    let _ = fcntl_setpipe_size(&write, SPLICE_PIPE_SIZE);
    Ok(SplicePipe { read, write })
}
