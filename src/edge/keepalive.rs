//! Mirrors a container's TCP keepalives on the outer socket.
//!
//! Firewalls and the NAT gateways of clouds forget an idle connection after some minutes. Applications therefore enable
//! TCP keepalives, but those of a container end at the edge's inner socket. So the outer socket sends keepalives too:
//! every two minutes, or as often as the container.

use std::mem::offset_of;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

/// No common NAT forgets a TCP connection within four minutes.
const DEFAULT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(120);
/// How long a peer may be silent, if TCP_KEEPCNT allows it. This is Linux's default: 7200 s and 9 probes of 75 s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(7875);
/// The largest TCP_KEEPCNT that Linux takes (MAX_TCP_KEEPCNT).
const MAX_TCP_KEEPCNT: u32 = 127;
/// The first and the longest window in which a container's keepalives are counted.
const KEEPALIVE_SAMPLE_WINDOWS: [Duration; 2] = [Duration::from_secs(1), DEFAULT_KEEPALIVE_INTERVAL];

fn keep_alive(socket: &OwnedFd, every: Duration) -> rustix::io::Result<()> {
    let count = (KEEPALIVE_TIMEOUT.as_secs() / every.as_secs().max(1)).clamp(1, MAX_TCP_KEEPCNT.into());
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, every)?;
    sockopt::set_tcp_keepintvl(socket, every)?;
    sockopt::set_tcp_keepcnt(socket, count as u32)
}

/// Estimates a container's keepalive interval, from segments that arrive while no data does.
#[derive(Debug)]
pub(super) struct KeepaliveMirror {
    /// Whether data may have passed since the last look.
    busy: bool,
    /// `tcpi_segs_in` of the inner socket, at the last look.
    segments: u32,
    /// Whether some had arrived then.
    heard: bool,
    window: Duration,
    /// The time of the next look.
    next: Instant,
    /// How often the socket outside sends keepalives.
    every: Duration,
    /// Whether the sockets send keepalives. Most connections end before the first look, and save the system calls.
    begun: bool,
}

impl KeepaliveMirror {
    pub(super) fn new(now: Instant) -> KeepaliveMirror {
        let [window, _] = KEEPALIVE_SAMPLE_WINDOWS;
        let next = now + window;
        KeepaliveMirror {
            busy: true,
            segments: 0,
            heard: false,
            window,
            next,
            every: DEFAULT_KEEPALIVE_INTERVAL,
            begun: false,
        }
    }

    /// Notes that data may have passed.
    pub(super) fn has_data(&mut self) {
        self.busy = true;
    }

    /// Samples the inner socket if that is due, and adjusts the outer socket's keepalive interval.
    pub(super) fn follow(&mut self, inner: &OwnedFd, outer: &OwnedFd, now: Instant) {
        if now < self.next {
            return;
        }
        if !std::mem::replace(&mut self.begun, true) {
            // A container that vanishes without an RST is noticed after two hours. Both calls fail only for a socket
            // that is closed already.
            let _ = sockopt::set_socket_keepalive(inner, true);
            let _ = keep_alive(outer, DEFAULT_KEEPALIVE_INTERVAL);
        }
        if let Some(every) = segments(inner).and_then(|segments| self.count(segments)) {
            // This fails only for a socket that is closed already.
            let _ = keep_alive(outer, every);
        }
        self.next = now + self.window;
    }

    /// Takes the container's segment count. Returns the new keepalive interval, if it changes.
    fn count(&mut self, segments: u32) -> Option<Duration> {
        let arrived = segments.wrapping_sub(std::mem::replace(&mut self.segments, segments));
        let [first, longest] = KEEPALIVE_SAMPLE_WINDOWS;
        if std::mem::take(&mut self.busy) {
            (self.window, self.heard) = (first, false);
            return None;
        }
        // A single segment may be a delayed ACK.
        let again = std::mem::replace(&mut self.heard, arrived > 0);
        if arrived == 0 {
            self.window = (2 * self.window).min(longest);
        }
        // There is one pause more than segments, if none came at the window's ends.
        let pause = (self.window / (arrived + 1)).max(first);
        if arrived == 0 || !again || pause >= self.every {
            return None;
        }
        self.every = pause;
        Some(pause)
    }
}

/// `tcpi_segs_in` of TCP_INFO. `None` before Linux 4.2.
fn segments(socket: &OwnedFd) -> Option<u32> {
    // SAFETY: tcp_info is integers, for which 0 is a value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`, which is that long.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    let is_there = length as usize > offset_of!(libc::tcp_info, tcpi_segs_in);
    (result == 0 && is_there).then_some(info.tcpi_segs_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks often enough at a container that sends a keepalive every so many seconds.
    fn learned(pause: u64) -> Duration {
        let start = Instant::now();
        let mut pulse = KeepaliveMirror::new(start);
        for second in 1..3000 {
            if start + Duration::from_secs(second) >= pulse.next {
                pulse.count((second / pause) as u32);
                pulse.next = start + Duration::from_secs(second) + pulse.window;
            }
        }
        pulse.every
    }

    #[test]
    fn a_connection_is_kept_alive_as_often_as_the_container_does_it() {
        for pause in [1, 2, 7, 15, 30, 60, 75, 110] {
            let every = learned(pause).as_secs();
            assert!(every <= pause && every >= pause / 4, "{every} for {pause}");
        }
        assert_eq!(learned(7200), DEFAULT_KEEPALIVE_INTERVAL);
    }

    #[test]
    fn single_segments_are_no_keepalives() {
        let mut pulse = KeepaliveMirror::new(Instant::now());
        let heard = [5, 6, 6, 7, 7, 7].map(|segments| pulse.count(segments));
        assert_eq!(heard, [None; 6]);
        // Segments with data are no keepalives either.
        for segments in 8..20 {
            pulse.has_data();
            assert_eq!(pulse.count(segments), None);
        }
    }
}
