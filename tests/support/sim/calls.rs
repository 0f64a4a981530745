//! Requests between hosts. The connections are authenticated at both ends, and reliable unless the
//! link is cut.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::SignedEntry;
use vxmesh_controlplane::cluster::rpc::{MAX_RPC_MESSAGE_LEN, RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::CallId;
use vxmesh_controlplane::node::LeaveAttempt;

use super::world::{What, World};

/// How long a connection and its handshake may take, as in the daemon.
const HANDSHAKE: Duration = Duration::from_secs(3);
/// How long an answer may take.
const EXCHANGE: Duration = Duration::from_secs(10);
/// The number of one-way trips until a request has arrived, including the handshakes.
const LEGS: usize = 5;

/// The origin of a request.
#[derive(Clone, Copy)]
pub enum Caller {
    /// A periodic request of the machine: a sync, a probe, a vote.
    Background(CallId),
    /// A command.
    Job(u64),
    Join,
    /// A request of automatic joining to the host with this number.
    Greet(usize),
    Leave,
}

impl Caller {
    fn is_command(self) -> bool {
        !matches!(self, Caller::Background(_))
    }
}

/// A request on its way.
pub struct Ask {
    from: usize,
    life: u64,
    /// The X25519 public key of the sender, and the one that the sender expects at the receiver.
    exchange: [u8; 32],
    expected: Option<[u8; 32]>,
    caller: Caller,
    request: RpcRequest,
}

/// A response on its way. `None` if the request got no response.
pub struct Answer {
    life: u64,
    caller: Caller,
    response: Option<RpcResponse>,
}

/// A leaving host that waits for the voters' agreement.
pub struct Leaving {
    /// The host that asks the others.
    pub host: usize,
    to: usize,
    life: u64,
}

impl World {
    /// Sends a request to a host whose key is known.
    pub fn call(&mut self, from: usize, caller: Caller, expected: [u8; 32], at: SocketAddr, request: RpcRequest) {
        self.ask(from, caller, Some(expected), at, request);
    }

    pub(super) fn ask(
        &mut self,
        from: usize,
        caller: Caller,
        expected: Option<[u8; 32]>,
        at: SocketAddr,
        request: RpcRequest,
    ) {
        let request = self.written(from, at, request);
        self.hosts[from].calls += 1;
        self.hosts[from].commands += usize::from(caller.is_command());
        let life = self.hosts[from].life;
        let exchange = self.hosts[from].exchange();
        let target = self.at(at).filter(|to| self.open(from, *to) && self.is_callable(from, *to));
        let target = target.filter(|to| !self.network.tcp_closed.contains(&(from, *to)));
        let way: Option<Duration> = (0..LEGS).map(|_| self.network.segment(&mut self.dice)).sum();
        match (target, way) {
            (Some(to), Some(delay)) => {
                let ask = Ask { from, life, exchange, expected, caller, request };
                self.after(to, delay + self.time_on_lines(from, to), What::Request(ask));
            }
            _ => self.unanswered(from, life, caller, HANDSHAKE),
        }
    }

    /// How much later a request arrives because of long lines.
    fn time_on_lines(&self, from: usize, to: usize) -> Duration {
        let own_line = self.network.line(from);
        let both_lines = own_line + self.network.line(to);
        match self.hosts[to].is_hidden {
            // A whole request to the relay, and then one without TCP's handshake.
            true => (LEGS as u32 + 1) * own_line + (LEGS as u32 - 2) * both_lines,
            false => LEGS as u32 * both_lines,
        }
    }

    /// Returns a message as the receiver reads it. Counts the bytes, and adds them to the trace.
    fn written<M>(&mut self, from: usize, to: SocketAddr, message: M) -> M
    where
        M: Serialize + DeserializeOwned + PartialEq,
    {
        let bytes = postcard::to_vec(&message).expect("requests and responses are encodable");
        let len = bytes.len();
        if len > MAX_RPC_MESSAGE_LEN {
            self.truth.violated(format!("host {from} has made a message of {len} bytes"));
        }
        if postcard::from_bytes(&bytes).ok().as_ref() != Some(&message) {
            self.truth.violated(format!("host {from} has made a message that nobody can read"));
        }
        self.note(from, &to, &bytes);
        let load = &mut self.hosts[from].load;
        load.messages += 1;
        load.message_bytes += len as u64;
        message
    }

    fn open(&self, a: usize, b: usize) -> bool {
        self.network.passes(a, b) && self.network.passes(b, a)
    }

    fn unanswered(&mut self, from: usize, life: u64, caller: Caller, after: Duration) {
        self.after(from, after, What::Response(Answer { life, caller, response: None }));
    }

    /// Plays the daemon's RPC server for a request that has reached `host`: authenticates both ends, passes the request
    /// to the state machine, and sends the response. Where a real connection would fail, the caller gets no answer.
    pub fn requested(&mut self, host: usize, ask: Ask) {
        // `exchange` is an X25519 public key. `life` tells which run of the calling daemon awaits the answer.
        let Ask { from, life, exchange, expected, caller, request } = ask;
        let me = self.hosts[host].exchange();

        // The call fails if the host is down, or has another key than the caller expects. But a host with a configured
        // `join` list keeps the token when it is installed anew, and a request to join needs only that.
        let is_by_token = matches!(request, RpcRequest::Join { .. }) && !self.hosts[host].round.list.is_empty();
        let wrong = !is_by_token && expected.is_some_and(|expected| expected != me);
        let Some(machine) = self.hosts[host].machine().filter(|_| !wrong) else {
            return self.unanswered(from, life, caller, Duration::from_millis(1));
        };

        if matches!(caller, Caller::Greet(_)) && request == RpcRequest::Ping {
            let response = machine.greet();
            return self.respond(host, from, life, caller, response);
        }

        // Identify the caller: by its own entry if it asks to join, and otherwise by its key.
        let newcomer = match &request {
            RpcRequest::Join { entries, .. } => entries.first().map(|e: &SignedEntry| e.author),
            _ => None,
        };
        // Even a member may ask to join, at a host that does not know it. The token is assumed to be the latest.
        let joins = newcomer.is_some_and(|id| id == self.hosts[from].id());
        // A host that has become another node meanwhile has another token.
        if joins && !self.hosts[host].joined && !machine.is_waiting() {
            return self.unanswered(from, life, caller, Duration::from_millis(1));
        }
        let peer = machine.peer_by_x25519_key(&exchange);
        let Some(peer) = (if joins { newcomer } else { peer }) else {
            // Hosts close the connections of strangers.
            return self.unanswered(from, life, caller, Duration::from_millis(1));
        };

        let leaves = matches!(request, RpcRequest::Leave(_));
        let mut response = RpcResponse::Done;
        if leaves {
            // Noted before the machine gets the request, because a removal may end at once.
            self.leaving.push(Leaving { host, to: from, life });
        }
        let stored = self.with(host, |machine, clock| {
            response = match joins {
                true => machine.admit(clock, peer, request),
                false => machine.request(clock, peer, request),
            };
        });
        if !stored {
            response = RpcResponse::Refused("this host currently cannot write its state".to_owned());
        }

        // An accepted request to leave is answered only when the removal has ended.
        if leaves && response == RpcResponse::Done {
            return;
        }
        if leaves {
            // The request to leave was refused, so take back its note in `leaving`.
            let waits = |l: &Leaving| l.host == host && l.to == from && l.life == life;

            // An earlier request of the same host may still be open, so only the latest is taken
            // back. If there is none, the removal has ended at once, and the host has its answer.
            let Some(last) = self.leaving.iter().rposition(waits) else { return };
            self.leaving.remove(last);
        }
        self.respond(host, from, life, caller, response);
    }

    fn respond(&mut self, host: usize, to: usize, life: u64, caller: Caller, response: RpcResponse) {
        let address = self.hosts[to].address;
        let response = self.written(host, address, response);
        let way = self.network.segment(&mut self.dice).filter(|_| self.open(host, to));
        match way {
            Some(delay) => {
                let answer = Answer { life, caller, response: Some(response) };
                self.after(to, delay + self.network.line(host) + self.network.line(to), What::Response(answer));
            }
            None => self.unanswered(to, life, caller, EXCHANGE),
        }
    }

    /// Handles a response that has reached the host that asked.
    pub fn answered(&mut self, host: usize, answer: Answer) {
        let Answer { life, caller, response } = answer;
        if self.hosts[host].life != life {
            return;
        }
        self.hosts[host].calls -= 1;
        self.hosts[host].commands -= usize::from(caller.is_command());
        match caller {
            Caller::Background(id) => {
                self.with(host, |machine, clock| machine.answered(clock, id, response));
            }
            Caller::Job(job) => self.shared(job, response),
            Caller::Join => self.admitted(host, response),
            Caller::Greet(by) => self.greeted(host, by, response),
            Caller::Leave => self.left(host, response),
        }
    }

    /// Tells a leaving host how its removal has ended.
    pub fn removal_ended(&mut self, host: usize, result: Result<(), String>) {
        let Some(i) = self.leaving.iter().position(|l| l.host == host) else { return };
        let Leaving { to, life, .. } = self.leaving.remove(i);
        let response = result.map_or_else(RpcResponse::Refused, |()| RpcResponse::Done);
        self.respond(host, to, life, Caller::Leave, response);
    }

    /// Ends the requests of leaving hosts to a host that has died, without an answer.
    pub fn abandon_leaving(&mut self, host: usize) {
        let (dead, rest) = std::mem::take(&mut self.leaving).into_iter().partition(|l| l.host == host);
        self.leaving = rest;
        let dead: Vec<Leaving> = dead;
        for Leaving { to, life, .. } in dead {
            self.unanswered(to, life, Caller::Leave, EXCHANGE);
        }
    }

    /// Asks a random member to admit a host that belongs to no cluster.
    pub fn try_to_join(&mut self, host: usize) {
        if self.hosts[host].joined {
            return;
        }
        let members: Vec<usize> = self.members().map(|(i, _)| i).collect();
        let contact = self.dice.pick(&members);
        let (Some(contact), Some(machine)) = (contact, self.hosts[host].machine()) else {
            return self.after(host, Duration::from_secs(1), What::Join);
        };
        let request = RpcRequest::to_join(machine.replica().identity(), machine.own());
        let at = self.hosts[contact].address;
        self.ask(host, Caller::Join, None, at, request);
    }

    pub(super) fn admitted(&mut self, host: usize, response: Option<RpcResponse>) {
        let Some(RpcResponse::Entries(entries)) = response else {
            let pause = self.dice.millis(200, 1500);
            return self.after(host, pause, What::Join);
        };
        let World { dice, now, .. } = self;
        self.hosts[host].become_member(*now, dice, entries);
        let h = &self.hosts[host];
        if let Some(by) = h.admitted_by() {
            self.truth.admitted.insert(h.id(), by);
        }
        self.bury_unknown();
        self.started(host);
    }

    /// Lets a host leave the cluster, unless it holds endpoints.
    pub fn leave(&mut self, host: usize) {
        if self.hosts[host].departure.is_some() {
            return;
        }
        let mut departure = None;
        self.with_node(host, |node, clock| departure = LeaveAttempt::begin(node, clock).ok());
        self.hosts[host].departure = departure;
        self.go_on_leaving(host);
    }

    fn go_on_leaving(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        let (Some(departure), Some(node)) = (&mut h.departure, &h.node) else { return };
        if let Some(call) = departure.next(node) {
            return self.call(host, Caller::Leave, call.exchange, call.at, call.request);
        }
        let Some(departure) = self.hosts[host].departure.take() else { return };
        let mut left = false;
        self.with_node(host, |node, clock| left = departure.end(node, clock, false).is_ok());
        if left {
            self.restart_cluster_state(host);
        }
    }

    fn left(&mut self, host: usize, response: Option<RpcResponse>) {
        let Some(mut departure) = self.hosts[host].departure.take() else { return };
        let answer = response.ok_or_else(|| "no answer".to_owned());
        self.with_node(host, |node, clock| departure.answered(node, clock, answer));
        self.hosts[host].departure = Some(departure);
        self.go_on_leaving(host);
    }

    /// Restarts a host as a new node, which joins again.
    pub fn restart_cluster_state(&mut self, host: usize) {
        self.become_another(host);
        self.start(host);
        let pause = self.dice.millis(0, 2000);
        self.after(host, pause, What::Join);
    }

    /// Kills a host's process, and makes the host a new node.
    pub fn become_another(&mut self, host: usize) {
        self.kill(host);
        self.hosts[host].forget(&mut self.dice);
        self.truth.crashed(host, &self.hosts[host].disk);
        self.void_vips();
        self.bury_unknown();
        let known = self.known_networks();
        self.truth.void_networks(None, &known);
    }
}
