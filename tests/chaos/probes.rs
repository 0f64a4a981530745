//! New connections after a step: one of each class of paths, side by side.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::deadline::ProgressDeadline;
use crate::dice::ChaosRng;
use crate::lab::ChaosLab;
use crate::model::{ChaosModel, ChaosParty, PathExpectation, TrafficPath};
use crate::sockets::{EchoClient, EchoServers, ProbeToken, ServerEnd};
use crate::status::{DaemonStatuses, excuses};
use support::lab::Family;

/// How long the first attempt waits for an answer. Later ones wait longer, for busy machines.
pub(crate) const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a closed path is tried. If the machine is too busy for that, a leak is missed, but nothing fails.
const CLOSED_PATH_TIMEOUT: Duration = Duration::from_millis(250);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most attempts at a time on paths that must work. With all at once, a busy machine answers none in time.
pub(crate) const MAX_ATTEMPTS: usize = 24;

/// All paths together are thousands. Picks one of each class, and one more among those that the step has changed.
pub(crate) fn choose(
    rng: &mut ChaosRng,
    lab: &ChaosLab,
    before: &ChaosModel,
    model: &ChaosModel,
) -> Vec<(TrafficPath, PathExpectation)> {
    let ways = model.ways().into_iter().filter(|(way, _)| lab.destination(way).is_some());
    rng.one_of_each(ways.map(|(way, expect)| {
        let is_changed = before.expect(&way).is_some_and(|earlier| earlier != expect);
        let (is_open, is_excusable) = match &expect {
            PathExpectation::Open(servers) => (true, !excuses(model, &way, servers).is_empty()),
            _ => (false, false),
        };
        let kind = (is_open, expect == PathExpectation::Forbidden, is_excusable, is_changed);
        ((model.class(&way, &expect), way.family == Family::V6, kind), (way, expect))
    }))
}

/// What the probes of one step share.
#[derive(Clone, Copy)]
pub(crate) struct PathProber<'a> {
    pub(crate) lab: &'a ChaosLab,
    pub(crate) model: &'a ChaosModel,
    pub(crate) servers: &'a EchoServers,
    pub(crate) statuses: &'a DaemonStatuses,
    pub(crate) attempts: &'a Semaphore,
    pub(crate) deadline: &'a ProgressDeadline,
}

impl PathProber<'_> {
    /// Waits until an open path works, and returns its last connection. Returns `None` if `status` explains why the
    /// path does not work.
    pub(crate) async fn works(
        self,
        way: &TrafficPath,
        servers: &[ChaosParty],
    ) -> Result<Option<(EchoClient, ServerEnd)>, String> {
        let excuses = excuses(self.model, way, servers);
        // One success would hide a balancer that sends every second connection nowhere.
        let needed = servers.len() * if self.model.outage.is_some() { 2 } else { 1 };
        let (mut in_a_row, mut limit) = (0, FIRST_PROBE_TIMEOUT);
        loop {
            // Paths into a cut would hold their permits until they time out.
            let permit = match excuses.is_empty() {
                true => Some(self.attempts.acquire().await.unwrap()),
                false => None,
            };
            let attempt = timeout(limit, self.connect(way, servers)).await;
            drop(permit);
            let error = match attempt.unwrap_or_else(|_| Err("no answer".to_owned())) {
                Ok(connection) if in_a_row + 1 == needed => {
                    self.deadline.renew();
                    return Ok(Some(connection));
                }
                Ok(_) => {
                    in_a_row += 1;
                    continue;
                }
                Err(error) => error,
            };
            if excuses.iter().any(|excuse| self.statuses.give(excuse)) {
                return Ok(None);
            }
            if self.deadline.has_passed() {
                return Err(format!(
                    "{way} is open to {servers:?}, but after {in_a_row} successes: {error}; \
                     status has none of {excuses:?}"
                ));
            }
            (in_a_row, limit) = (0, (limit + limit / 2).min(MAX_PROBE_TIMEOUT));
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn connect(self, way: &TrafficPath, servers: &[ChaosParty]) -> Result<(EchoClient, ServerEnd), String> {
        let token = ProbeToken::new();
        let mut client = EchoClient::connect(self.lab, way).await.map_err(|e| e.to_string())?;
        client.exchange(token).await.map_err(|e| e.to_string())?;
        let end = self.servers.take(token).ok_or("the answer is from no server")?;
        if !servers.contains(&end.server) {
            return Err(format!("{:?} answers", end.server));
        }
        let seen = end.peer.ip().to_canonical();
        if self.model.keeps_source(way, end.server) && seen != client.address().ip() {
            return Err(format!("the server sees {seen} instead of {}", client.address().ip()));
        }
        Ok((client, end))
    }

    /// Waits until nothing arrives by a closed path.
    pub(crate) async fn is_closed(self, way: &TrafficPath) -> Result<(), String> {
        let excuses = excuses(self.model, way, &[]);
        loop {
            let token = self.knock(way).await;
            let Some(end) = self.servers.take(token) else { return Ok(()) };
            if excuses.iter().any(|excuse| self.statuses.give(excuse)) {
                return Ok(());
            }
            if self.deadline.has_passed() {
                return Err(format!("{way} is closed, but reaches {:?}", end.server));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Tries to send a token. Only the servers know whether it has arrived.
    pub(crate) async fn knock(self, way: &TrafficPath) -> ProbeToken {
        let token = ProbeToken::new();
        let send = async { EchoClient::connect(self.lab, way).await?.exchange(token).await };
        let _ = timeout(CLOSED_PATH_TIMEOUT, send).await;
        token
    }

    /// Waits until `status` is ok, unless a fault lasts.
    pub(crate) async fn status_is_ok(self) -> Result<(), String> {
        while self.model.outage.is_none()
            && let Err(error) = self.statuses.are_ok(self.model)
        {
            if self.deadline.has_passed() {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}
