//! TCP keepalives on the outer socket, and whether its peer answers.
//!
//! Firewalls and the NAT gateways of clouds forget an idle connection after some minutes, so the outer socket sends a
//! keepalive every two minutes. It also sends one for each keepalive of the container, which the switch holds back
//! until the peer has answered ([`crate::core::edge::proxied_tcp`]).

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::io::Result;
use rustix::net::sockopt;

use crate::sys::tcp_state::{TCP_CLOSE, tcp_info};

/// No common NAT forgets a TCP connection within four minutes.
const DEFAULT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(120);
/// With this count, a peer may be silent for about as long as by Linux's default: 7200 s and 9 probes of 75 s.
const DEFAULT_KEEPALIVE_COUNT: u32 = 65;
/// The largest TCP_KEEPCNT that Linux takes (MAX_TCP_KEEPCNT).
const MAX_TCP_KEEPCNT: u32 = 127;
/// The smallest TCP_KEEPIDLE. The kernel does not probe a peer that it has heard more recently.
const MIN_KEEPALIVE_IDLE: Duration = Duration::from_secs(1);
/// The shortest and the longest pause between two looks for the answer to a keepalive, which causes no event.
const ANSWER_POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(400)];
/// How long an answer to a keepalive is looked for.
const KEEPALIVE_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Retransmission timeouts in a row that make a stall. They take 1.4 s or more, and a lossy link rarely has them.
const STALL_RETRANSMISSIONS: u8 = 3;

/// Watches the peer of an outer socket.
#[derive(Debug, Default)]
pub(super) struct PeerMonitor {
    /// Whether the sockets send keepalives. Most connections end before the first sweep, and save the system calls.
    has_begun: bool,
    /// Whether the peer may have data to acknowledge.
    is_busy: bool,
    is_stalled: bool,
    /// When the keepalive was asked for whose answer is still looked for.
    probed: Option<Instant>,
}

/// The state of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    Answered,
    /// Call [`PeerMonitor::poll`] at this time.
    PollAt(Instant),
    /// There is nothing to do: the probe has timed out, or a call of `poll` is due already.
    Nothing,
}

impl PeerMonitor {
    /// Notes that data may have passed.
    pub(super) fn has_data(&mut self) {
        self.is_busy = true;
    }

    /// Whether the peer has stopped acknowledging data.
    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Call this once a second. Returns whether [`PeerMonitor::is_stalled`] has changed.
    pub(super) fn sweep(&mut self, inner: &OwnedFd, outer: &OwnedFd) -> bool {
        self.begin(inner, outer);
        if !self.is_busy {
            return false;
        }
        let Some(info) = tcp_info(outer) else { return false };

        self.is_busy = info.tcpi_unacked > 0 || info.tcpi_notsent_bytes > 0;
        // Data that cannot leave, as for a zero window or without a route, counts in `tcpi_probes`.
        let is_unanswered = info.tcpi_retransmits.max(info.tcpi_probes) >= STALL_RETRANSMISSIONS;
        let is_stalled = self.is_busy && is_unanswered && silence(&info) > MIN_KEEPALIVE_IDLE;
        std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled
    }

    fn begin(&mut self, inner: &OwnedFd, outer: &OwnedFd) {
        if !std::mem::replace(&mut self.has_begun, true) {
            // A container that vanishes without an RST is noticed after two hours. Both calls fail only for a socket
            // that is closed already.
            let _ = sockopt::set_socket_keepalive(inner, true);
            let _ = keep_alive(outer);
        }
    }

    /// Sends a keepalive now, unless the peer has just been heard.
    pub(super) fn probe(&mut self, inner: &OwnedFd, outer: &OwnedFd, now: Instant) -> ProbeOutcome {
        self.begin(inner, outer);
        if self.take_answer(outer, now) {
            return ProbeOutcome::Answered;
        }
        // Setting TCP_KEEPIDLE restarts the timer, which expires at once. The next keepalive follows after
        // TCP_KEEPINTVL, as before. The container's own count decides when the connection is dead.
        let _ = sockopt::set_tcp_keepcnt(outer, MAX_TCP_KEEPCNT);
        let _ = sockopt::set_tcp_keepidle(outer, MIN_KEEPALIVE_IDLE);
        match self.probed.replace(now) {
            Some(_) => ProbeOutcome::Nothing,
            None => ProbeOutcome::PollAt(now + ANSWER_POLL_INTERVALS[0]),
        }
    }

    /// Looks for the answer to [`PeerMonitor::probe`].
    pub(super) fn poll(&mut self, outer: &OwnedFd, now: Instant) -> ProbeOutcome {
        let Some(probed) = self.probed else { return ProbeOutcome::Nothing };
        if self.take_answer(outer, now) {
            return ProbeOutcome::Answered;
        }
        let waited = now.saturating_duration_since(probed);
        if waited > KEEPALIVE_ANSWER_TIMEOUT {
            self.probed = None;
            return ProbeOutcome::Nothing;
        }
        let [shortest, longest] = ANSWER_POLL_INTERVALS;
        ProbeOutcome::PollAt(now + waited.clamp(shortest, longest))
    }

    /// Ends the probe if the peer is alive, and returns whether it is.
    fn take_answer(&mut self, outer: &OwnedFd, now: Instant) -> bool {
        let waited = self.probed.map_or(Duration::ZERO, |probed| now.saturating_duration_since(probed));
        let is_alive = tcp_info(outer).is_none_or(|info| {
            // The kernel sends window probes instead of keepalives to a peer that does not read, up to 120 s apart.
            let is_full = info.tcpi_notsent_bytes > 0 && info.tcpi_unacked == 0 && info.tcpi_probes == 0;
            is_full || info.tcpi_state == TCP_CLOSE || silence(&info) <= waited + MIN_KEEPALIVE_IDLE
        });
        if is_alive {
            self.probed = None;
            self.is_stalled = false;
        }
        is_alive
    }
}

fn keep_alive(socket: &OwnedFd) -> Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, DEFAULT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, DEFAULT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, DEFAULT_KEEPALIVE_COUNT)
}

/// The time since the peer's last segment.
fn silence(info: &libc::tcp_info) -> Duration {
    Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into())
}
