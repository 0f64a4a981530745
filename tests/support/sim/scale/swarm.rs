//! Many state machines on a network without loss, with a clock that jumps from event to event.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey};
use vxmesh_controlplane::cluster::replica::Replica;
use vxmesh_controlplane::cluster::rpc::{MAX_RPC_MESSAGE_LEN, RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::{CallId, ClusterOutput, ClusterState};
use vxmesh_datapath::core::Now;

use super::super::network::{Dice, Network};
use super::layout::{Layout, host_at};

/// The clock at the start.
pub(super) const START: Now = Duration::from_secs(1000);
/// The one-way trips until a request has arrived, including the handshakes.
const REQUEST_LEGS: u32 = 5;
/// When a connection that gets no answer fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than anything may take.
const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// Bytes in datagrams, and in requests and responses before encryption.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub gossip: usize,
    pub sync: usize,
}

enum Event {
    Tick,
    Datagram(Vec<u8>),
    Request { from: usize, call: CallId, request: Box<RpcRequest> },
    Response(CallId, Option<Box<RpcResponse>>),
}

struct SwarmHost {
    state: ClusterState,
    exchange: [u8; 32],
    /// When the next tick is due.
    wake: Option<Now>,
    /// The bytes of requests and responses, sent and received.
    connection_bytes: usize,
}

/// A new endpoint on its way to all hosts.
struct Spreading {
    written: Now,
    hosts: usize,
    latest: Now,
}

pub(super) struct Swarm {
    pub(super) dice: Dice,
    now: Now,
    network: Network,
    hosts: Vec<SwarmHost>,
    events: BTreeMap<(Now, u64), (usize, Event)>,
    order: u64,
    /// What all hosts have sent, and since when.
    traffic: (Traffic, Now),
    spreading: BTreeMap<EntryKey, Spreading>,
    longest_message: usize,
}

pub(super) fn encoded_len(message: &impl Serialize) -> usize {
    postcard::serialized_size(message).expect("messages are encodable")
}

impl Swarm {
    pub(super) fn new(layout: &Layout, tables: &Replica, dice: Dice) -> Swarm {
        let mut swarm = Swarm {
            dice,
            now: START,
            network: Network::default(),
            hosts: Vec::new(),
            events: BTreeMap::new(),
            order: 0,
            traffic: (Traffic::default(), START),
            spreading: BTreeMap::new(),
            longest_message: 0,
        };
        for host in 0..layout.hosts() {
            // Otherwise all hosts would probe at the same moments.
            let (started, dice) = (START - swarm.dice.millis(0, 400), &mut swarm.dice);
            let start = layout.start(host, Vec::new());
            let state = ClusterState::converged(started, start, tables, dice.bytes(), dice.bytes());
            swarm.add(state);
        }
        swarm
    }

    fn add(&mut self, state: ClusterState) {
        let exchange = state.replica().identity().x25519_public();
        self.hosts.push(SwarmHost { state, exchange, wake: None, connection_bytes: 0 });
        self.dispatch(self.hosts.len() - 1);
    }

    pub(super) fn replica(&self, host: usize) -> &Replica {
        self.hosts[host].state.replica()
    }

    /// Cuts one host off from all others, or none.
    pub(super) fn cut_off(&mut self, host: Option<usize>) {
        self.network.islands = (0..self.hosts.len()).map(|other| u8::from(Some(other) == host)).collect();
    }

    /// Lets the layout's last host join through the first. Returns the bytes of the answer.
    pub(super) fn join(&mut self, layout: &Layout) -> Result<usize, String> {
        let mut start = layout.start(layout.hosts(), Vec::new());
        let request = RpcRequest::to_join(&start.identity, &start.node);
        let response = self.hosts[0].state.admit(self.now, start.identity.id(), request);
        self.dispatch(0);
        let len = encoded_len(&response);
        self.longest_message = self.longest_message.max(len);
        let RpcResponse::Entries(entries) = response else { return Err(format!("not admitted: {response:?}")) };
        start.entries = entries;
        let state = ClusterState::new(self.now, start, self.dice.bytes(), self.dice.bytes());
        self.add(state);
        Ok(len)
    }

    pub(super) fn write(&mut self, host: usize, key: EntryKey, body: Option<EntryBody>) {
        if body.is_some() {
            self.spreading.insert(key, Spreading { written: self.now, hosts: 0, latest: self.now });
        }
        self.hosts[host].state.write(self.now, key, body);
        self.dispatch(host);
    }

    /// The time in which each written endpoint has reached so many hosts. `None` while one has not.
    pub(super) fn spread(&self, hosts: usize) -> Option<Vec<Duration>> {
        self.spreading.values().map(|news| (news.hosts >= hosts).then(|| news.latest - news.written)).collect()
    }

    /// Returns what a host has sent each second on average, since the last call.
    pub(super) fn take_traffic(&mut self) -> Traffic {
        let (all, since) = std::mem::replace(&mut self.traffic, (Traffic::default(), self.now));
        let each = |bytes: usize| (bytes as f64 / self.hosts.len() as f64 / (self.now - since).as_secs_f64()) as usize;
        Traffic { gossip: each(all.gossip), sync: each(all.sync) }
    }

    /// Runs until all hosts have the same tables. Returns the bytes over one host's connections meanwhile.
    pub(super) fn bytes_until_equal(&mut self, host: usize) -> Result<usize, String> {
        self.hosts[host].connection_bytes = 0;
        let is_equal = |swarm: &Swarm, other: usize| swarm.replica(other).digests().eq(swarm.replica(host).digests());
        self.until("all tables are equal", |swarm| (0..swarm.hosts.len()).all(|other| is_equal(swarm, other)))?;
        Ok(self.hosts[host].connection_bytes)
    }

    pub(super) fn until(&mut self, what: &str, done: impl Fn(&Swarm) -> bool) -> Result<(), String> {
        let end = self.now + WAIT_LIMIT;
        while !done(self) {
            if self.now > end {
                return Err(format!("not within {WAIT_LIMIT:?}: {what}"));
            }
            self.run(Duration::from_millis(100));
        }
        match self.longest_message {
            0..=MAX_RPC_MESSAGE_LEN => Ok(()),
            len => Err(format!("a host has made a message of {len} bytes")),
        }
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), (host, event)) = next.remove_entry();
            self.now = at;
            let SwarmHost { state, wake, .. } = &mut self.hosts[host];
            match event {
                Event::Tick if wake.take_if(|wake| *wake == at).is_none() => continue,
                Event::Tick => state.tick(at),
                Event::Datagram(mut bytes) => state.datagram(at, &mut bytes),
                Event::Request { from, call, request } => self.answer(host, from, call, *request),
                Event::Response(call, response) => state.answered(at, call, response.map(|response| *response)),
            }
            self.dispatch(host);
        }
        self.now = end;
    }

    fn answer(&mut self, host: usize, from: usize, call: CallId, request: RpcRequest) {
        let (sender, exchange) = (self.hosts[from].state.me(), self.hosts[from].exchange);
        let state = &mut self.hosts[host].state;
        let response = match request {
            RpcRequest::Join { .. } => Some(state.admit(self.now, sender, request)),
            // Hosts close the connections of strangers.
            _ => state.peer_by_x25519_key(&exchange).map(|peer| state.request(self.now, peer, request)),
        };
        self.count_message(host, from, response.as_ref().map_or(0, encoded_len));
        let delay = self.network.delay(&mut self.dice);
        self.after(delay, from, Event::Response(call, response.map(Box::new)));
    }

    fn count_message(&mut self, from: usize, to: usize, len: usize) {
        self.traffic.0.sync += len;
        self.hosts[from].connection_bytes += len;
        self.hosts[to].connection_bytes += len;
        self.longest_message = self.longest_message.max(len);
    }

    fn after(&mut self, delay: Duration, host: usize, event: Event) {
        self.order += 1;
        self.events.insert((self.now + delay, self.order), (host, event));
    }

    fn reach(&self, from: usize, ip: IpAddr) -> Option<usize> {
        host_at(ip).filter(|to| *to < self.hosts.len() && self.network.passes(from, *to))
    }

    /// Sends the datagrams and calls that a host's state machine has queued over the simulated network, and schedules
    /// its next tick.
    fn dispatch(&mut self, host: usize) {
        // Count this host for each entry whose spread is being measured.
        for key in self.hosts[host].state.take_changes() {
            if let Some(news) = self.spreading.get_mut(&key) {
                (news.hosts, news.latest) = (news.hosts + 1, self.now);
            }
        }

        while let Some(output) = self.hosts[host].state.output() {
            let delay = self.network.delay(&mut self.dice);
            match output {
                ClusterOutput::Datagram { to, bytes } => self.send(host, to.ip(), delay, bytes),
                ClusterOutput::Probe { vtep, bytes } | ClusterOutput::TaggedProbe { vtep, bytes } => {
                    self.send(host, vtep, delay, bytes)
                }
                ClusterOutput::Call { id: call, at, request, .. } => match self.reach(host, at.ip()) {
                    Some(to) => {
                        self.count_message(host, to, encoded_len(&request));
                        let request = Box::new(request);
                        self.after(delay * REQUEST_LEGS, to, Event::Request { from: host, call, request });
                    }
                    None => self.after(CONNECT_TIMEOUT, host, Event::Response(call, None)),
                },
                // Other outputs are for the tables and the data plane.
                _ => {}
            }
        }

        let due = self.hosts[host].state.due().max(self.now + Duration::from_millis(1));
        if self.hosts[host].wake.is_none_or(|wake| due < wake) {
            self.hosts[host].wake = Some(due);
            self.after(due - self.now, host, Event::Tick);
        }
    }

    fn send(&mut self, from: usize, to: IpAddr, delay: Duration, bytes: Vec<u8>) {
        self.traffic.0.gossip += bytes.len();
        if let Some(to) = self.reach(from, to) {
            self.after(delay, to, Event::Datagram(bytes));
        }
    }
}
