//! Long-lived connections that stay open over steps: one for each class of paths and each side that speaks first.
//!
//! Who speaks first matters: a client's packet can rebuild what a restarted daemon has forgotten, and a server's
//! cannot.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::dice::ChaosRng;
use crate::lab::ChaosLab;
use crate::model::{ChaosModel, ChaosParty, HOSTS, PathClass, PathExpectation, PathProtocol, PathTarget, TrafficPath};
use crate::operations::{ChaosOperation, RestartKind};
use crate::probes::{FIRST_PROBE_TIMEOUT, PathProber, RETRY_PAUSE};
use crate::sockets::{EchoClient, EchoServers, ProbeToken, ServerEnd};
use crate::status::excuses;

/// Without another backend, a UDP flow to a host that counts as down is kept for 30 s after the last answer.
const MAX_UDP_SILENCE: Duration = Duration::from_secs(15);
/// A TCP connection through a virtual IP or a published port ends once its backend's host has been down for this long.
const MAX_TCP_SILENCE: Duration = Duration::from_secs(5 * 60);
/// With another backend, a UDP flow must outlast an outage of this length.
const LONGEST_STALL: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Speaker {
    Client,
    Server,
}

/// What an operation means for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedFate {
    GoesOn,
    /// The client gets an error instead of waiting for ever.
    Ends,
}

struct LastingConnection {
    way: TrafficPath,
    class: PathClass,
    first: Speaker,
    client: EchoClient,
    end: ServerEnd,
    opened: SystemTime,
    opened_in_step: usize,
    spoken: Instant,
    /// Whether a host may have counted as down since `spoken`.
    has_met_down_host: bool,
    /// Since when the backend is out of reach, for a UDP flow that has another one.
    stalled: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct LastingConnections {
    connections: Vec<LastingConnection>,
    /// Those that the last operation has ended, and whose clients must learn it.
    ended: Vec<LastingConnection>,
    /// The last two times at which each host was seen to have saved its flows, the earlier one first.
    saves: [[Option<SystemTime>; 2]; HOSTS],
}

impl LastingConnections {
    /// Lets go of the connections that need not outlive an operation. Call this before the lab has the operation.
    pub(crate) fn prepare(&mut self, operation: ChaosOperation, lab: &ChaosLab, model: &ChaosModel) {
        for (host, saves) in self.saves.iter_mut().enumerate() {
            let latest = lab.flows_saved(host);
            if latest > saves[1] {
                *saves = [saves[1], latest];
            }
        }
        for mut connection in std::mem::take(&mut self.connections) {
            connection.has_met_down_host |= model.outage.is_some_and(|outage| outage.fault.silences_a_host());
            if connection.may_move(operation, model) {
                connection.stalled.get_or_insert_with(Instant::now);
            }
            match self.demand(&connection, operation, model) {
                Some(ExpectedFate::GoesOn) => self.connections.push(connection),
                Some(ExpectedFate::Ends) => self.ended.push(connection),
                None => {}
            }
        }
    }

    /// Lets go of the UDP flows whose backends were out of reach for longer than a stall. All others must stay with
    /// theirs. Call this when the lab has done an operation.
    pub(crate) fn time_stalls(&mut self, model: &ChaosModel) {
        self.connections.retain(|c| c.stalled.is_none_or(|since| since.elapsed() <= LONGEST_STALL));
        if model.outage.is_none() {
            for connection in &mut self.connections {
                connection.stalled = None;
            }
        }
    }

    fn demand(
        &self,
        connection: &LastingConnection,
        operation: ChaosOperation,
        model: &ChaosModel,
    ) -> Option<ExpectedFate> {
        let LastingConnection { way, end, .. } = connection;
        let ends = (way.protocol == PathProtocol::Tcp && model.outage.is_none()).then_some(ExpectedFate::Ends);
        let expect = model.expect(way)?;
        if !matches!(expect, PathExpectation::Open(servers) if servers.contains(&end.server)) {
            // A backend that is detached resets its clients, unless their path goes with it.
            let is_detached = matches!(operation, ChaosOperation::Detach { .. });
            let is_served = matches!((way.from, way.to), (ChaosParty::Container(_), PathTarget::Vip(_)));
            let is_denied = matches!(operation, ChaosOperation::Deny { .. });
            return ends.filter(|_| is_denied || (is_detached && is_served));
        }

        match operation {
            ChaosOperation::ChangeAddress { host } => {
                let is_client = model.host_of(way.from) == Some(host);
                if is_client && way.is_egress() {
                    return ends;
                }
                let calls_lan = way.called_host().is_some() || way.to == PathTarget::Direct(ChaosParty::Lan);
                let has_address = way.called_host() == Some(host) || (is_client && calls_lan);
                // The lab cannot tell when the other hosts have learned the new address, which ends the outage.
                (!has_address && connection.stalled.is_none()).then_some(ExpectedFate::GoesOn)
            }
            ChaosOperation::Restart { host, how: RestartKind::Kill9, .. } => {
                let is_there = model.entries(way).contains(&host) || model.host_of(end.server) == Some(host);
                // The flows of a save may be older than its file. Those of the next save are not.
                let is_saved = self.saves[host][0] > Some(connection.opened);
                // Under rules, a connection that the next daemon does not know counts as one that is new.
                let has_rules = |end| model.denied_to(end).is_some() && model.host_of(end) == Some(host);
                if has_rules(way.from) || has_rules(end.server) {
                    return None;
                }
                (!is_there || is_saved || !needs_saved_flows(way)).then_some(ExpectedFate::GoesOn)
            }
            // Without rules, a restart forgets who has begun a connection, so the server may count as its client.
            ChaosOperation::Deny { container, protocol, .. } => ((end.server, way.protocol)
                != (ChaosParty::Container(container), protocol))
                .then_some(ExpectedFate::GoesOn),
            _ => Some(ExpectedFate::GoesOn),
        }
    }

    /// Speaks on all connections that no fault is in the way of, and returns the failures.
    pub(crate) async fn check(&mut self, prober: PathProber<'_>) -> Vec<String> {
        self.connections.retain(|c| !c.may_have_expired());
        let going_on = self.connections.drain(..).map(|c| (c, ExpectedFate::GoesOn));
        let all = going_on.chain(self.ended.drain(..).map(|c| (c, ExpectedFate::Ends)));
        let checks = all.map(|(mut connection, demand)| async move {
            let outcome = connection.meets(demand, prober).await;
            (connection, demand, outcome)
        });
        let mut failures = Vec::new();
        for (connection, demand, outcome) in join_all(checks).await {
            match outcome {
                Ok(()) if demand == ExpectedFate::GoesOn => self.connections.push(connection),
                Ok(()) => {}
                Err(error) => failures.push(format!("{connection}: {error}{}", connection.evidence(prober.lab))),
            }
        }
        failures
    }

    /// Opens a connection for each class that has none, and returns the failures.
    pub(crate) async fn fill(&mut self, prober: PathProber<'_>, rng: &mut ChaosRng, step: usize) -> Vec<String> {
        let PathProber { lab, model, .. } = prober;
        let present = BTreeSet::from_iter(self.connections.iter().map(|c| (c.class, c.first)));
        let mut missing = Vec::new();
        for (way, expect) in model.ways() {
            let PathExpectation::Open(servers) = &expect else { continue };
            let mut class = model.class(&way, &expect);
            // Each restart shall meet processes of its own host.
            if matches!(way.from, ChaosParty::Host(_)) && way.called_host().is_none() {
                class.from = way.from;
            }
            for first in [Speaker::Client, Speaker::Server] {
                if !present.contains(&(class, first)) && lab.destination(&way).is_some() {
                    missing.push(((class, first), (way, class, first, servers.clone())));
                }
            }
        }
        let open = async |(way, class, first, servers): (TrafficPath, PathClass, Speaker, Vec<ChaosParty>)| {
            let works = prober.works(&way, &servers).await?;
            let (opened, spoken) = (SystemTime::now(), Instant::now());
            Ok(works.map(|(client, end)| LastingConnection {
                way,
                class,
                first,
                client,
                end,
                opened,
                opened_in_step: step,
                spoken,
                has_met_down_host: false,
                stalled: None,
            }))
        };
        let mut failures = Vec::new();
        for outcome in join_all(rng.one_of_each(missing).into_iter().map(open)).await {
            match outcome {
                Ok(connection) => self.connections.extend(connection),
                Err(failure) => failures.push(failure),
            }
        }
        failures
    }

    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }
}

/// Whether `kill -9` may end a connection that is younger than the last save. Direct connections have no state in the
/// daemon, and the edge process keeps that of its own ones.
fn needs_saved_flows(way: &TrafficPath) -> bool {
    match (way.from, way.to) {
        (ChaosParty::Container(_), PathTarget::Direct(_)) => false,
        (ChaosParty::Container(_), _) => true,
        (_, PathTarget::Port { .. }) => way.protocol == PathProtocol::Udp,
        _ => true,
    }
}

impl fmt::Display for LastingConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LastingConnection { way, first, opened_in_step, end: ServerEnd { server, peer, .. }, .. } = self;
        write!(f, "{way}, open since step {opened_in_step} from {}", self.client.address())?;
        write!(f, " to {server:?}, which sees {peer}; {first:?} speaks first")
    }
}

impl LastingConnection {
    /// Whether an outage has kept it silent for longer than it has to last.
    fn may_have_expired(&self) -> bool {
        match (self.way.protocol, self.way.to) {
            (PathProtocol::Udp, _) => self.spoken.elapsed() >= MAX_UDP_SILENCE,
            (PathProtocol::Tcp, PathTarget::Direct(_)) => false,
            (PathProtocol::Tcp, _) => self.has_met_down_host && self.spoken.elapsed() >= MAX_TCP_SILENCE,
        }
    }

    /// Whether this is a UDP flow that has another backend, and is parted from its own by the model's outage or by
    /// the operation.
    fn may_move(&self, operation: ChaosOperation, model: &ChaosModel) -> bool {
        let has_other_backend = matches!(model.expect(&self.way), Some(PathExpectation::Open(all)) if all.len() > 1);
        if self.way.protocol != PathProtocol::Udp || !has_other_backend {
            return false;
        }

        let Some(backend_host) = model.host_of(self.end.server) else { return false };
        let is_interrupted = |entry| match operation {
            ChaosOperation::Restart { host, .. } | ChaosOperation::ChangeAddress { host } => host == backend_host,
            ChaosOperation::CutBriefly { host } => host == backend_host || host == entry,
            _ => false,
        };
        let is_cut_off_from = |entry| model.outage.is_some_and(|outage| outage.fault.separates(entry, backend_host));
        model
            .entries(&self.way)
            .into_iter()
            .any(|entry| entry != backend_host && (is_interrupted(entry) || is_cut_off_from(entry)))
    }

    /// The sockets and flows with the client's port. They show where the connection is stuck, and whether another one
    /// has used that port. A seed does not repeat the ports, so the failure may not come again.
    fn evidence(&self, lab: &ChaosLab) -> String {
        let port = self.client.address().port();
        let mut evidence = String::new();
        for party in BTreeSet::from_iter((0..HOSTS).map(ChaosParty::Host).chain([self.way.from, self.end.server])) {
            let sockets = lab.namespace(party).run(&format!("ss -HOtuanoi sport = :{port} or dport = :{port}"));
            evidence.extend(sockets.lines().map(|socket| format!("\n  {party:?}: {socket}")));
        }
        evidence + "\n" + &lab.hosts[0].try_line(&format!("flows --port {port}")).out
    }

    async fn meets(&mut self, demand: ExpectedFate, prober: PathProber<'_>) -> Result<(), String> {
        if demand == ExpectedFate::Ends {
            return match prober.deadline.limit(self.client.exchange(ProbeToken::new())).await {
                Some(Err(_)) => Ok(()),
                Some(Ok(())) => Err("it goes on, and should have ended".to_owned()),
                None => Err("it hangs, and should have been reset".to_owned()),
            };
        }
        // Bytes that are sent into a cut would come after TCP's backoff, long after the cut is over.
        if self.stalled.is_some() || !excuses(prober.model, &self.way, &[self.end.server]).is_empty() {
            return Ok(());
        }
        let second = if self.first == Speaker::Client { Speaker::Server } else { Speaker::Client };
        for speaker in [self.first, second] {
            match prober.deadline.limit(self.speak(speaker, prober.servers)).await {
                Some(Ok(())) => (self.spoken, self.has_met_down_host) = (Instant::now(), false),
                Some(Err(error)) => return Err(format!("when the {speaker:?} speaks: {error}")),
                None => return Err(format!("it hangs when the {speaker:?} speaks")),
            }
        }
        Ok(())
    }

    /// Sends a message from one side. Only that side repeats a lost datagram.
    async fn speak(&mut self, speaker: Speaker, servers: &EchoServers) -> io::Result<()> {
        let token = ProbeToken::new();
        if self.way.protocol == PathProtocol::Tcp {
            self.send(speaker, token).await?;
        } else {
            while !matches!(timeout(FIRST_PROBE_TIMEOUT, self.send(speaker, token)).await, Ok(Ok(()))) {
                sleep(RETRY_PAUSE).await;
            }
        }
        match servers.take(token) {
            Some(end) if (end.server, end.peer) != (self.end.server, self.end.peer) => {
                Err(io::Error::other(format!("it reaches {:?}, which sees {}", end.server, end.peer)))
            }
            _ => Ok(()),
        }
    }

    async fn send(&mut self, speaker: Speaker, token: ProbeToken) -> io::Result<()> {
        match speaker {
            Speaker::Client => self.client.exchange(token).await,
            Speaker::Server => {
                self.end.send(token).await?;
                self.client.receive(token).await
            }
        }
    }
}
