//! Threads that send packets or hold sockets for a workload.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};

use crate::host::sandbox::netns::Namespace;
use crate::lab::{ignore_enobufs, join_or_panic};

/// Sockets that one thread holds. Closing a packet socket takes some 15 ms, and several threads
/// close theirs in parallel.
const ATTACK_SOCKETS_PER_THREAD: usize = 64;

/// How fast a thread sends.
#[derive(Clone, Copy, Debug)]
pub(super) enum AttackRate {
    PerSecond(u32),
    Unlimited,
}

/// Threads that stop when this is dropped.
#[derive(Debug, Default)]
pub(super) struct AttackThreads {
    shared: Arc<AttackProgress>,
    handles: Vec<JoinHandle<io::Result<()>>>,
}

#[derive(Debug, Default)]
struct AttackProgress {
    ended: AtomicBool,
    paused: AtomicBool,
    sent: AtomicU64,
}

impl AttackThreads {
    /// Packets sent so far. An error if a sender had to give up.
    pub(super) fn sent(&mut self) -> io::Result<u64> {
        if let Some(ended) = self.handles.iter().position(JoinHandle::is_finished) {
            join_or_panic(self.handles.swap_remove(ended))?;
        }
        Ok(self.shared.sent.load(Ordering::Relaxed))
    }

    /// Stops or restarts the senders. The sockets stay open.
    pub(super) fn set_paused(&self, paused: bool) {
        self.shared.paused.store(paused, Ordering::Relaxed);
        self.wake();
    }

    fn wake(&self) {
        for handle in &self.handles {
            handle.thread().unpark();
        }
    }

    /// Calls `send` in a loop on a new thread, at up to `rate`.
    pub(super) fn send(&mut self, rate: AttackRate, mut send: impl FnMut() -> io::Result<()> + Send + 'static) {
        let shared = self.shared.clone();
        self.handles.push(thread::spawn(move || {
            let mut start = Instant::now();
            let mut sent = 0;
            while !shared.ended.load(Ordering::Relaxed) {
                if shared.paused.load(Ordering::Relaxed) {
                    thread::park();
                    // Otherwise the sender would catch up on the pause in one burst.
                    start = Instant::now();
                    sent = 0;
                    continue;
                }
                if let AttackRate::PerSecond(rate) = rate
                    && let due = Duration::from_secs(1) * sent / rate
                    && let Some(wait) = due.checked_sub(start.elapsed())
                {
                    thread::park_timeout(wait);
                    continue;
                }
                ignore_enobufs(send())?;
                sent += 1;
                shared.sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        }));
    }

    /// Opens many sockets in a namespace, on several threads that hold them until the attack ends. Returns once all are
    /// open, or one has failed.
    pub(super) fn hold<S: Send + 'static>(
        &mut self,
        namespace: &Namespace,
        count: usize,
        open: impl Fn() -> io::Result<S> + Send + Sync + 'static,
    ) -> io::Result<()> {
        let open = Arc::new(open);
        let (ready, opened) = mpsc::channel();
        for first in (0..count).step_by(ATTACK_SOCKETS_PER_THREAD) {
            let open = open.clone();
            let ready = ready.clone();
            let path = namespace.path();
            let shared = self.shared.clone();
            let count = ATTACK_SOCKETS_PER_THREAD.min(count - first);
            self.handles.push(thread::spawn(move || {
                let (sockets, result) = match open_all(&path, count, &*open) {
                    Ok(sockets) => (sockets, Ok(())),
                    Err(e) => (Vec::new(), Err(e)),
                };
                // The receiver is gone if another thread has failed.
                let _ = ready.send(result);
                drop(ready);

                while !shared.ended.load(Ordering::Relaxed) {
                    thread::park();
                }
                drop(sockets);
                Ok(())
            }));
        }

        drop(ready);
        opened.iter().collect()
    }
}

impl Drop for AttackThreads {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
        self.wake();
        for handle in self.handles.drain(..) {
            // `sent` reports errors; after the measurement they change nothing.
            let _ = handle.join();
        }
    }
}

/// Opens sockets in the namespace at `path`. The thread gets its own descriptor table, because RLIMIT_NOFILE applies to
/// each table.
fn open_all<S: Send>(path: &Path, count: usize, open: &(impl Fn() -> io::Result<S> + Sync)) -> io::Result<Vec<S>> {
    unshare(CloneFlags::CLONE_FILES)?;
    Namespace::open(path)?.run_io(|| (0..count).map(|_| open()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_sender_sends_nothing_until_it_is_restarted() {
        let mut threads = AttackThreads::default();
        let (send, packets) = mpsc::sync_channel(0);
        threads.send(AttackRate::Unlimited, move || send.send(()).map_err(io::Error::other));
        packets.recv().unwrap();

        threads.set_paused(true);
        let late = (0..3).filter(|_| packets.recv_timeout(Duration::from_millis(20)).is_ok()).count();
        assert!(late <= 1, "only the packet that was under way may come");

        threads.set_paused(false);
        assert_eq!(packets.iter().take(2).count(), 2);
    }
}
