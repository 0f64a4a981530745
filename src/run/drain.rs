//! Waits until the command's last bytes have arrived.
//!
//! A program may write, close and exit, and leave the rest to the kernel. Here, that rest is in the command's
//! namespace, in the edge process or in a relay, and all of these go away with `vxmesh run`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::thread::sleep;
use std::time::{Duration, Instant};

use vxmesh_datapath::sys::tcp_state::{TCP_CLOSE_WAIT, TCP_ESTABLISHED, TCP_LAST_ACK, queued_data};

use super::child::CaughtSignals;
use super::relay::Relays;
use super::summary;
use crate::api::{self, ConnectionBacklog};
use crate::client::{Client, path};
use crate::host::sandbox::netns::Namespace;
use crate::host::sandbox::sockets::{ProcSocket, tcp_with_queues_here};

/// How long the peers may acknowledge nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a FIN may take to leave the host. Without it, the peer gets a reset after the last byte.
const FIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The whole wait after a terminating signal. `docker stop` sends SIGKILL after 10 s.
const INTERRUPTED_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The whole wait after the command has failed. It may have given up on the very transfer, as `curl --max-time` does.
const FAILED_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, a terminal is told why the prompt is not back.
const DRAIN_NOTICE_DELAY: Duration = Duration::from_secs(2);
const MAX_NAMED_PEERS: usize = 3;
/// Enough for what a client says as it closes a connection, such as QUIT and TLS's close_notify.
const MAX_GOODBYE_LEN: u32 = 128;

pub(super) struct Drain<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) relays: &'a Relays,
    pub(super) client: &'a Client,
    pub(super) endpoint: &'a str,
    pub(super) uses_host_daemon: bool,
    /// Whether a signal has killed the command, or has asked it to exit.
    pub(super) is_interrupted: bool,
    pub(super) has_command_failed: bool,
}

pub(super) struct DrainOutcome {
    /// A sentence on the bytes that were not delivered.
    pub(super) loss: Option<String>,
    /// Why the wait was cut short.
    pub(super) failure: Option<anyhow::Error>,
    /// The signal that has ended the wait. The process must die of it once it has reported and saved everything.
    pub(super) signal: Option<i32>,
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
            backlogs = match self.backlogs() {
                Ok(backlogs) => backlogs,
                Err(error) => break Some(error),
            };
            let bytes = total_bytes(&backlogs);
            if bytes != bytes_before {
                moved_at = Instant::now();
            }

            // Not before the daemon's first answer, so that Ctrl-C still works if the daemon hangs.
            signals = signals.or_else(CaughtSignals::new);
            signal = signals.as_ref().and_then(CaughtSignals::take);

            let is_stalled = moved_at.elapsed() >= if bytes > 0 { STALL_TIMEOUT } else { FIN_TIMEOUT };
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
        DrainOutcome { loss: self.describe_loss(&backlogs, signal), failure, signal }
    }

    /// Looks at the queues in the order in which bytes pass them, so that none slip through between two looks.
    fn backlogs(&self) -> anyhow::Result<Vec<ConnectionBacklog>> {
        let mut sockets = self.namespace.run(tcp_with_queues_here)?;
        // A relay accepts before it connects. Without it, the command could not have sent anything to a dead proxy.
        let unconnected = self.relays.clients_without_server();
        sockets.retain(|socket| !unconnected.contains(&socket.own) && !unconnected.contains(&socket.peer));

        let mut backlogs: Vec<_> = sockets.iter().filter_map(backlog_in_namespace).collect();
        backlogs.extend(self.relays.backlogs());

        backlogs.extend(match self.client.ask(&path(&["endpoints", self.endpoint, "flush"])) {
            Err(_) if self.uses_host_daemon => self.open_flows()?,
            in_edge => in_edge?,
        });
        Ok(backlogs)
    }

    /// A daemon or an edge process before 0.7 does not report backlogs, so any open connection may have one.
    fn open_flows(&self) -> anyhow::Result<Vec<ConnectionBacklog>> {
        let route = format!("{}?from={}&protocol=tcp", path(&["flows"]), self.endpoint);
        let list: api::FlowList = self.client.get(&route)?;
        let open = list.flows.iter().filter(|report| report.flow.open);
        Ok(open.map(|report| ConnectionBacklog { peer: (report.flow.ip.destination, 0).into(), bytes: 0 }).collect())
    }

    fn describe_loss(&self, backlogs: &[ConnectionBacklog], signal: Option<i32>) -> Option<String> {
        let peers: BTreeSet<String> = backlogs.iter().filter(|it| it.bytes > 0).map(|it| it.peer.to_string()).collect();
        if peers.is_empty() {
            return None;
        }

        let mut named = Vec::from_iter(peers.iter().take(MAX_NAMED_PEERS).cloned()).join(", ");
        if peers.len() > MAX_NAMED_PEERS {
            named += &format!(" and {} more", peers.len() - MAX_NAMED_PEERS);
        }
        let remedy = if self.is_interrupted || signal.is_some() {
            "a signal interrupted the transfer, so send the data again"
        } else if self.has_command_failed {
            "the command failed before the transfer finished, so send the data again"
        } else {
            "the transfer stalled; check the server and the network, then send the data again"
        };
        Some(format!("about {} bytes were not delivered to {named}: {remedy}", total_bytes(backlogs)))
    }
}

/// What a socket in the command's namespace holds of the command's bytes.
fn backlog_in_namespace(socket: &ProcSocket) -> Option<ConnectionBacklog> {
    // The command's sockets are closed. One that is still open is a relay's, which has yet to read these bytes.
    if matches!(socket.state, TCP_ESTABLISHED | TCP_CLOSE_WAIT) {
        let fin_len = u32::from(socket.state == TCP_CLOSE_WAIT);
        let bytes = socket.receive_queue.saturating_sub(fin_len).into();
        return if bytes > 0 { Some(ConnectionBacklog { peer: socket.own, bytes }) } else { None };
    }
    // The peer has closed first. If it was a container that is gone now, not even a reset will answer the goodbye.
    // It may also be a short reply to a client that has only finished sending, so it gets as much time as a FIN.
    if socket.state == TCP_LAST_ACK && socket.send_queue <= MAX_GOODBYE_LEN {
        return Some(ConnectionBacklog { peer: socket.peer, bytes: 0 });
    }
    Some(ConnectionBacklog { peer: socket.peer, bytes: queued_data(socket.state, socket.send_queue)? })
}

fn total_bytes(backlogs: &[ConnectionBacklog]) -> u64 {
    backlogs.iter().map(|backlog| backlog.bytes).sum()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    const TCP_FIN_WAIT1: u8 = 4;

    fn awaited_bytes(state: u8, send_queue: u32) -> Option<u64> {
        let [own, peer] = [2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 5432)));
        let socket = ProcSocket { own, peer, state, send_queue, receive_queue: 0, inode: 0 };
        backlog_in_namespace(&socket).map(|backlog| backlog.bytes)
    }

    #[test]
    fn a_goodbye_to_a_peer_that_has_closed_is_awaited_only_as_long_as_a_fin() {
        assert_eq!(awaited_bytes(TCP_LAST_ACK, 6), Some(0));
        assert_eq!(awaited_bytes(TCP_LAST_ACK, 5001), Some(5000));
        assert_eq!(awaited_bytes(TCP_FIN_WAIT1, 6), Some(5));
    }
}
