//! Waits until the command's last bytes have arrived.
//!
//! A program may write, close and exit, and leave the rest to the kernel. Here, that rest is in the command's
//! namespace, in the edge process or in a relay, and all of these go away with `vxmesh run`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use vxmesh_datapath::sys::tcp_state::{TCP_CLOSE_WAIT, TCP_ESTABLISHED, queued_data};

use super::background;
use super::child::{CaughtSignals, exit_as};
use super::relay::Relays;
use super::summary;
use crate::api::ConnectionBacklog;
use crate::client::{Client, path};
use crate::host::sandbox::netns::Namespace;
use crate::host::sandbox::sockets::{ProcSocket, tcp_with_queues_here};

/// How long the peers may acknowledge nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same, if only small backlogs and FINs are left. Without its FIN, a peer gets a reset after the last byte.
const SMALL_BACKLOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The whole wait after a terminating signal. `docker stop` sends SIGKILL after 10 s.
const INTERRUPTED_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The whole wait after the command has failed. It may have given up on the very transfer, as `curl --max-time` does.
const FAILED_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A daemon that has not answered for so long counts as hanging. A busy one must not cost the summary.
const DAEMON_HANG_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time, a terminal is told why the prompt is not back.
const DRAIN_NOTICE_DELAY: Duration = Duration::from_secs(2);
const MAX_NAMED_PEERS: usize = 3;
/// A connection with no more bytes left does not fail the run. They are usually a request that the command has given up
/// on and retried, or what a client says as it closes, such as QUIT and TLS's close_notify.
const MAX_SMALL_BACKLOG: u64 = 4096;

pub(super) struct Drain<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) relays: &'a Relays,
    pub(super) client: &'a Arc<Client>,
    pub(super) endpoint: &'a str,
    /// Whether a signal has killed the command, or has asked it to exit.
    pub(super) is_interrupted: bool,
    pub(super) has_command_failed: bool,
}

pub(super) struct DrainOutcome {
    /// A sentence on the large backlogs that the peers have not acknowledged. They fail the run.
    pub(super) loss: Option<String>,
    /// A sentence on the small ones.
    pub(super) warning: Option<String>,
    /// Why the wait was cut short.
    pub(super) failure: Option<anyhow::Error>,
    /// The signal that has ended the wait. The process must die of it once it has reported and saved everything.
    pub(super) signal: Option<i32>,
}

/// The result of one look at the queues.
enum BacklogPoll {
    Found(Vec<ConnectionBacklog>),
    /// This signal has arrived before the daemon's answer.
    Interrupted(i32),
}

impl Drain<'_> {
    /// Waits as long as bytes are being delivered. Call this when all processes of the command have exited.
    pub(super) fn run(&self) -> DrainOutcome {
        let began = Instant::now();
        let mut moved_at = began;
        let mut backlogs = Vec::new();
        let mut is_notice_due = io::stderr().is_terminal();
        let mut signals = None;
        let mut signal = None;

        let failure = loop {
            let bytes_before = total_bytes(&backlogs);
            backlogs = match self.poll(signals.as_ref()) {
                Ok(BacklogPoll::Found(backlogs)) => backlogs,
                // It is the second signal, and the summary would wait for the same daemon.
                Ok(BacklogPoll::Interrupted(number)) if self.is_interrupted => {
                    self.relays.reset_unfinished();
                    exit_as(ExitStatus::from_raw(number));
                }
                Ok(BacklogPoll::Interrupted(number)) => {
                    signal = Some(number);
                    break None;
                }
                Err(error) => break Some(error),
            };
            let bytes = total_bytes(&backlogs);
            if bytes != bytes_before {
                moved_at = Instant::now();
            }

            // Not before the daemon's first answer, so that Ctrl-C still works if the daemon hangs.
            signals = signals.or_else(CaughtSignals::new);
            signal = signals.as_ref().and_then(CaughtSignals::take);

            let is_stalled = moved_at.elapsed() >= stall_timeout(&backlogs);
            let is_late = (self.is_interrupted && began.elapsed() >= INTERRUPTED_DRAIN_TIMEOUT)
                || (self.has_command_failed && began.elapsed() >= FAILED_DRAIN_TIMEOUT);
            if backlogs.is_empty() || is_stalled || is_late || signal.is_some() {
                break None;
            }

            if is_notice_due && bytes > 0 && began.elapsed() >= DRAIN_NOTICE_DELAY {
                is_notice_due = false;
                summary::print(&[format!("delivering the command's last {bytes} bytes; press Ctrl-C to give up")]);
            }
            sleep((began.elapsed() / 10).clamp(MIN_DRAIN_POLL_INTERVAL, MAX_DRAIN_POLL_INTERVAL));
        };

        self.relays.reset_unfinished();
        let (small, large): (Vec<_>, Vec<_>) = backlogs.into_iter().partition(is_small);
        let loss = describe_unacknowledged(&large).map(|what| format!("{what}: {}", self.remedy(signal)));
        let warning = describe_unacknowledged(&small).map(|what| format!("warning: {what}: they may still arrive"));
        DrainOutcome { loss, warning, failure, signal }
    }

    /// Looks at the queues in the order in which bytes pass them, so that none slip through between two looks.
    fn poll(&self, signals: Option<&CaughtSignals>) -> anyhow::Result<BacklogPoll> {
        let mut sockets = self.namespace.run(tcp_with_queues_here)?;
        // A relay accepts before it connects. Without it, the command could not have sent anything to a dead proxy.
        let unconnected = self.relays.clients_without_server();
        sockets.retain(|socket| !unconnected.contains(&socket.own) && !unconnected.contains(&socket.peer));

        let mut backlogs: Vec<_> = sockets.iter().filter_map(backlog_in_namespace).collect();
        backlogs.extend(self.relays.backlogs());

        // Another thread asks the daemon. If that hangs, this one would hold back all signals until the call times out.
        let (sender, answer) = mpsc::channel();
        let client = self.client.clone();
        let flush = path(&["endpoints", self.endpoint, "flush"]);
        background::spawn(move || _ = sender.send(client.ask::<Vec<ConnectionBacklog>>(&flush)))?;
        let mut timeout = DAEMON_HANG_TIMEOUT;
        let in_edge = loop {
            match answer.recv_timeout(timeout) {
                Err(RecvTimeoutError::Timeout) => timeout = MAX_DRAIN_POLL_INTERVAL,
                answered => break answered??,
            }
            if let Some(signal) = signals.and_then(CaughtSignals::take) {
                return Ok(BacklogPoll::Interrupted(signal));
            }
        };

        backlogs.extend(in_edge);
        Ok(BacklogPoll::Found(backlogs))
    }

    fn remedy(&self, signal: Option<i32>) -> &'static str {
        if self.is_interrupted || signal.is_some() {
            "a signal interrupted the transfer, so check what has arrived"
        } else if self.has_command_failed {
            "the command failed before the transfer finished, so check what has arrived"
        } else {
            "the transfer stalled, so check the server, the network and what has arrived"
        }
    }
}

fn is_small(backlog: &ConnectionBacklog) -> bool {
    backlog.bytes <= MAX_SMALL_BACKLOG
}

fn stall_timeout(backlogs: &[ConnectionBacklog]) -> Duration {
    if backlogs.iter().all(is_small) { SMALL_BACKLOG_TIMEOUT } else { STALL_TIMEOUT }
}

/// `None` if only FINs are left.
fn describe_unacknowledged(backlogs: &[ConnectionBacklog]) -> Option<String> {
    let peers: BTreeSet<String> = backlogs.iter().filter(|it| it.bytes > 0).map(|it| it.peer.to_string()).collect();
    if peers.is_empty() {
        return None;
    }

    let mut named = Vec::from_iter(peers.iter().take(MAX_NAMED_PEERS).cloned()).join(", ");
    if peers.len() > MAX_NAMED_PEERS {
        named += &format!(" and {} more", peers.len() - MAX_NAMED_PEERS);
    }
    Some(format!("about {} bytes to {named} are not acknowledged yet", total_bytes(backlogs)))
}

/// What a socket in the command's namespace holds of the command's bytes.
fn backlog_in_namespace(socket: &ProcSocket) -> Option<ConnectionBacklog> {
    // The command's sockets are closed. One that is still open is a relay's, which has yet to read these bytes.
    if matches!(socket.state, TCP_ESTABLISHED | TCP_CLOSE_WAIT) {
        let fin_len = u32::from(socket.state == TCP_CLOSE_WAIT);
        let bytes = socket.receive_queue.saturating_sub(fin_len).into();
        return if bytes > 0 { Some(ConnectionBacklog { peer: socket.own, bytes }) } else { None };
    }
    Some(ConnectionBacklog { peer: socket.peer, bytes: queued_data(socket.state, socket.send_queue)? })
}

fn total_bytes(backlogs: &[ConnectionBacklog]) -> u64 {
    backlogs.iter().map(|backlog| backlog.bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_with_more_than_4_kib_left_gets_the_long_wait() {
        let peer = ([10, 0, 0, 3], 443).into();
        let timeout = |sizes: [u64; 3]| stall_timeout(&sizes.map(|bytes| ConnectionBacklog { peer, bytes }));

        assert_eq!(timeout([0, 4096, 4096]), SMALL_BACKLOG_TIMEOUT);
        assert_eq!(timeout([0, 517, 4097]), STALL_TIMEOUT);
    }
}
