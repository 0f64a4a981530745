//! The connections that hidden hosts have parked at this relay, and the bounds of relaying requests.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::NodeId;

use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// How many connections a hidden host keeps at each of its relays. A further one replaces the oldest.
pub(in crate::daemon) const PARKED_PER_START: usize = 4;
/// Copies of a data directory are starts of one node until they have found each other.
const MAX_PARKED_PER_NODE: usize = 4 * PARKED_PER_START;
/// Enough for all members of the largest cluster.
const MAX_PARKED: usize = 4096 * PARKED_PER_START;
/// Requests that pass this relay at a time, and those of one caller. `vxmesh events` keeps one open to each host.
const MAX_PASSAGES: usize = 8192;
const MAX_PASSAGES_PER_CALLER: usize = 1024;
/// The time in which a hidden host replaces a used connection.
const PARKED_WAIT: Duration = Duration::from_secs(1);
/// How long `status` tells of a limit after the last refusal.
const LIMIT_PROBLEM_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct ParkedConnection {
    /// Of the control address of the host's start.
    port: u16,
    source: IpAddr,
    stream: TcpStream,
}

impl ParkedConnection {
    /// A hidden host sends nothing before a caller does. This takes no system call unless the socket has woken.
    fn is_open(&self) -> bool {
        self.stream.try_read(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock)
    }
}

#[derive(Debug, Default)]
struct RelayLoad {
    /// The oldest first.
    parked: BTreeMap<NodeId, VecDeque<ParkedConnection>>,
    /// Each [`Passage`] has a clone of its caller's counter.
    passages: BTreeMap<NodeId, Arc<()>>,
    /// The limit that was reached last, and when.
    full: Option<(String, Instant)>,
}

/// A relay's connections. Its lock is taken after the state's, or alone.
#[derive(Debug)]
pub(in crate::daemon) struct ParkedConnections {
    load: Mutex<RelayLoad>,
    arrived: Notify,
    max_parked: usize,
    max_passages: usize,
}

/// Counts a request that passes, until it is dropped.
#[derive(Debug)]
pub(in crate::daemon) struct Passage {
    _counted: Arc<()>,
}

impl ParkedConnections {
    /// Relaying takes at most half of the `descriptors` that the daemon may have.
    pub(in crate::daemon) fn new(descriptors: u64) -> ParkedConnections {
        let quarter = usize::try_from(descriptors / 4).unwrap_or(usize::MAX);
        let max_parked = MAX_PARKED.min(quarter);
        let max_passages = MAX_PASSAGES.min(quarter / 2);
        ParkedConnections { load: Mutex::default(), arrived: Notify::new(), max_parked, max_passages }
    }

    fn load(&self) -> MutexGuard<'_, RelayLoad> {
        self.load.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if there is no room for another connection of `node`. Replacing one takes none.
    pub(in crate::daemon) fn check_room(&self, node: &NodeId) -> Result<(), String> {
        let mut load = self.load();
        let others = load.parked.iter().filter(|(other, _)| *other != node).map(|(_, parked)| parked.len());
        match others.sum::<usize>() + PARKED_PER_START <= self.max_parked {
            true => Ok(()),
            false => Err(load.refuse(format!("{} open connections", self.max_parked))),
        }
    }

    pub(in crate::daemon) fn park(&self, node: NodeId, port: u16, source: IpAddr, stream: TcpStream) {
        let mut load = self.load();
        let parked = load.parked.entry(node).or_default();
        // Connections from the host's previous public address lead nowhere, and nothing would tell.
        parked.retain(|old| old.is_open() && (old.port != port || old.source == source));

        // Make room: drop the oldest connection of this start, or else the oldest of the node.
        if parked.iter().filter(|old| old.port == port).count() >= PARKED_PER_START {
            if let Some(oldest) = parked.iter().position(|old| old.port == port) {
                parked.remove(oldest);
            }
        } else if parked.len() >= MAX_PARKED_PER_NODE {
            parked.pop_front();
        }

        parked.push_back(ParkedConnection { port, source, stream });
        self.arrived.notify_waiters();
    }

    /// The newest connection of a start of `node`. If there is none, waits for a part of the request's `slack`.
    pub(in crate::daemon) async fn take(
        &self,
        node: NodeId,
        port: u16,
        slack: Duration,
    ) -> Result<TcpStream, &'static str> {
        let taken = async {
            loop {
                // Created before the check, so that a notification in between is not lost.
                let arrived = self.arrived.notified();
                if let Some(stream) = self.take_now(&node, port) {
                    return stream;
                }
                arrived.await;
            }
        };
        timeout(PARKED_WAIT + slack / 2, taken)
            .await
            .map_err(|_| "it is behind NAT, and has no connection to its relay")
    }

    fn take_now(&self, node: &NodeId, port: u16) -> Option<TcpStream> {
        let mut load = self.load();
        let parked = load.parked.get_mut(node)?;
        parked.retain(ParkedConnection::is_open);
        let newest = parked.iter().rposition(|connection| connection.port == port)?;
        parked.remove(newest).map(|connection| connection.stream)
    }

    /// Fails if too many requests pass, or too many of `caller`.
    pub(in crate::daemon) fn begin_passage(&self, caller: NodeId) -> Result<Passage, String> {
        let mut load = self.load();
        if load.passages.values().map(passages_of).sum::<usize>() >= self.max_passages {
            return Err(load.refuse(format!("{} concurrent requests", self.max_passages)));
        }

        // The clone counts the new passage.
        let share = MAX_PASSAGES_PER_CALLER.min(self.max_passages / 2);
        let counter = load.passages.entry(caller).or_default().clone();
        match passages_of(&counter) <= share {
            true => Ok(Passage { _counted: counter }),
            false => Err(load.refuse(format!("{share} concurrent requests per host"))),
        }
    }

    /// Closes the connections that their hosts have closed, and those of nodes that are no members any more.
    pub(in crate::daemon) fn sweep(&self, is_member: impl Fn(&NodeId) -> bool) {
        let mut load = self.load();
        load.parked.retain(|node, parked| {
            parked.retain(ParkedConnection::is_open);
            !parked.is_empty() && is_member(node)
        });
        load.passages.retain(|_, counter| passages_of(counter) > 0);
    }

    /// The problem while a limit refuses connections.
    pub(in crate::daemon) fn problem(&self) -> Option<ActiveProblem> {
        let (limit, at) = self.load().full.clone()?;
        if at.elapsed() < LIMIT_PROBLEM_LIFETIME { Some(codes::relay_full(limit)) } else { None }
    }
}

/// How many [`Passage`]s share a counter. One reference is that in `RelayLoad::passages`.
fn passages_of(counter: &Arc<()>) -> usize {
    Arc::strong_count(counter) - 1
}

impl RelayLoad {
    fn refuse(&mut self, limit: String) -> String {
        let why = format!("the relay is at its limit of {limit}");
        self.full = Some((limit, Instant::now()));
        why
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    const HOME: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn node(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    /// Parks a connection, and returns the hidden host's end.
    async fn park(relay: &ParkedConnections, n: u8, port: u16, source: IpAddr) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let theirs = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        relay.park(node(n), port, source, listener.accept().await.unwrap().0);
        theirs
    }

    fn count(relay: &ParkedConnections) -> usize {
        relay.load().parked.values().map(VecDeque::len).sum()
    }

    #[tokio::test]
    async fn a_caller_gets_the_newest_connection_of_the_start_that_it_names() {
        let relay = ParkedConnections::new(1024);
        let mut ends = Vec::new();
        for port in [1, 1, 1, 1, 1, 2] {
            ends.push(park(&relay, 1, port, HOME).await);
        }
        assert_eq!(ends[0].read(&mut [0]).await.unwrap(), 0, "the fifth has replaced the first");
        let taken = relay.take(node(1), 1, Duration::ZERO).await.unwrap();
        assert_eq!(taken.peer_addr().unwrap(), ends[4].local_addr().unwrap());
        assert!(relay.take_now(&node(1), 3).is_none() && relay.take_now(&node(2), 1).is_none());

        let _moved = park(&relay, 1, 1, IpAddr::from([192, 0, 2, 2])).await;
        assert_eq!(count(&relay), 2, "one from the new address, and the other start's");
        for port in 10..40 {
            ends.push(park(&relay, 1, port, HOME).await);
        }
        assert_eq!(count(&relay), MAX_PARKED_PER_NODE);
        relay.sweep(|_| false);
        assert_eq!(count(&relay), 0);
    }

    #[tokio::test]
    async fn a_full_relay_refuses_new_hosts_and_says_so() {
        let relay = ParkedConnections::new(16);
        let _end = park(&relay, 1, 1, HOME).await;
        assert_eq!((relay.check_room(&node(1)), relay.problem()), (Ok(()), None));
        assert!(relay.check_room(&node(2)).unwrap_err().contains("4 open connections"));
        assert!(relay.problem().unwrap().what.contains("4 open connections"));
    }

    #[test]
    fn one_caller_leaves_passages_for_the_others() {
        let relay = ParkedConnections::new(32);
        let mut passing: Vec<Passage> = [1, 1, 2].map(|n| relay.begin_passage(node(n)).unwrap()).into();
        assert!(relay.begin_passage(node(1)).unwrap_err().contains("2 concurrent requests per host"));
        passing.push(relay.begin_passage(node(3)).unwrap());
        assert!(relay.begin_passage(node(4)).unwrap_err().contains("4 concurrent requests"));
        passing.clear();
        assert!(relay.begin_passage(node(1)).is_ok());
    }
}
