//! Detaches an endpoint on any node of the cluster.
//!
//! The node that has the interface does the work. Any other node sends it a [`RpcRequest::Detach`], and waits until the
//! endpoint's entry disappears from its own replica.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id, Refusal, shell_word};
use vxmesh_datapath::core::Now;

use super::attach::check_not_busy;
use crate::daemon::Control;
use crate::daemon::components::direct_clients::reset_clients;
use crate::daemon::components::drain::drain_timeout;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// How long a detach may take, in addition to the drain timeout.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(20);

enum DetachTarget {
    Local(Id),
    /// A followed container is stopped: only its reattach record exists.
    Stopped(Id),
    Remote(RemoteDetach),
}

struct RemoteDetach {
    name: String,
    id: Id,
    network: Id,
    node: NodeId,
    /// The node's name.
    host: String,
    drain_timeout: Duration,
}

impl RemoteDetach {
    fn is_away(&self) -> Error {
        is_away(&self.name, &self.host)
    }
}

impl Control {
    /// Detaches an endpoint on any node, after draining it if it is a backend. `drain` overrides the service's drain
    /// timeout, in seconds. If a container has the same name on several networks, that name detaches it from all of
    /// them.
    pub async fn detach(self: Arc<Self>, reference: String, drain: Option<u32>) -> Result<(), Error> {
        let finder = self.clone();
        let targets = blocking(move || finder.locate_running_or_stopped(&reference, drain)).await?;

        // Concurrently, so that the drain timeouts do not add up.
        let detaches = targets.into_iter().map(|target| self.clone().detach_at(target, drain));
        join_all(detaches).await.into_iter().collect()
    }

    fn locate_running_or_stopped(&self, reference: &str, drain: Option<u32>) -> Result<Vec<DetachTarget>, Error> {
        // A stopped container's name wins over another endpoint's id, too.
        let is_id = self
            .lock()
            .node
            .tables
            .endpoint(reference)
            .is_ok_and(|it| it.id.begins_with(reference) && it.name != reference);
        let by_name = self.reattacher.awaited(reference, false);
        if is_id && !by_name.is_empty() {
            return Ok(by_name.into_iter().map(DetachTarget::Stopped).collect());
        }

        self.locate(reference, drain).or_else(|e| {
            // The container may be stopped, and waiting to be reattached.
            let may_be_id = self.lock().node.may_be_endpoint_id(self.now(), reference);
            let awaited = self.reattacher.awaited(reference, may_be_id);
            if awaited.is_empty() {
                return Err(e);
            }
            Ok(awaited.into_iter().map(DetachTarget::Stopped).collect())
        })
    }

    async fn detach_at(self: Arc<Self>, target: DetachTarget, drain: Option<u32>) -> Result<(), Error> {
        let id = match target {
            DetachTarget::Local(id) => id,
            DetachTarget::Stopped(id) => return blocking(move || self.reattacher.forget(&id)).await,
            DetachTarget::Remote(remote) => return self.detach_remote(&remote, drain).await,
        };

        let begun = self.clone();
        match blocking(move || begun.begin_drain(&id, drain)).await? {
            Some(timeout) => self.end_drain(id, timeout).await,
            None => Ok(()),
        }
    }

    /// Starts draining a local endpoint. Returns the drain timeout, or `None` if the endpoint was detached at once.
    fn begin_drain(&self, id: &Id, drain: Option<u32>) -> Result<Option<Duration>, Error> {
        self.reattacher.forget(id)?;
        match self.drains.begin(id, drain) {
            None => self.detach_with_retry(id).map(|()| None),
            timeout => Ok(timeout),
        }
    }

    /// Detaches an endpoint once it is drained, or after `timeout`.
    async fn end_drain(self: Arc<Self>, id: Id, timeout: Duration) -> Result<(), Error> {
        self.drains.finish(&id, timeout).await;
        blocking(move || self.detach_with_retry(&id)).await
    }

    /// Detaches a local endpoint. Retries while it is still being attached, or is being released.
    fn detach_with_retry(&self, id: &Id) -> Result<(), Error> {
        let end = Instant::now() + DETACH_TIMEOUT;
        loop {
            match self.detach_for_good(id) {
                Err(Error::Refused(Refusal::Conflict(_))) if Instant::now() < end => {
                    std::thread::sleep(DETACH_POLL_INTERVAL)
                }
                done => return done,
            }
        }
    }

    /// The order matters. An attach that still runs may yet store a record for the reattacher, which brings back any
    /// container that has a record and no endpoint.
    fn detach_for_good(&self, id: &Id) -> Result<(), Error> {
        check_not_busy(&self.lock(), id)?;
        self.reattacher.forget(id)?;
        reset_clients(self, id);
        self.detach_local(id)
    }

    /// Finds the endpoints that a detach of `reference`, a name or id, is to remove, and whether each is on this host
    /// or another. A container's name stands for its endpoints on all networks. `drain` overrides the service's drain
    /// timeout, in seconds, for those on other hosts.
    fn locate(&self, reference: &str, drain: Option<u32>) -> Result<Vec<DetachTarget>, Error> {
        // If nothing matches, sync with the peers first: one of them may have attached the endpoint a moment ago.
        let state = self.lock_caught_up(|state| is_known(state, self.now(), reference));

        let endpoints = match state.node.endpoints_meant(self.now(), reference) {
            Ok(endpoints) => endpoints,
            Err(not_found @ Refusal::NotFound(_)) => {
                return locate_missing_from_tables(&state, self.now(), reference, not_found);
            }
            Err(ambiguous) => return Err(ambiguous.into()),
        };

        let mut targets = Vec::new();
        for endpoint in endpoints {
            let target = match endpoint.holder {
                EndpointLocation::Here => DetachTarget::Local(endpoint.id),
                EndpointLocation::Vtep(_) => match remote_detach(&state, endpoint, drain) {
                    Some(remote) => DetachTarget::Remote(remote),
                    None => return Err(Error::Failed(format!("endpoint {reference} is not on any host"))),
                },
            };
            targets.push(target);
        }
        Ok(targets)
    }

    async fn detach_remote(&self, remote: &RemoteDetach, drain: Option<u32>) -> Result<(), Error> {
        let contact = self.lock().node.machine.contact(&remote.node);
        let Some((exchange, at)) = contact else { return Err(remote.is_away()) };
        let request = RpcRequest::Detach { endpoint: remote.id, drain };
        match self.ask(&exchange, at, &request).await {
            Ok(RpcResponse::Done) => self.await_detached(remote).await,
            Ok(RpcResponse::Refused(why)) => {
                Err(Error::conflict(format!("host {} refused to detach endpoint {}: {why}", remote.host, remote.name)))
            }
            _ => Err(remote.is_away()),
        }
    }

    /// Waits until the endpoint's entry is gone from the local replica.
    async fn await_detached(&self, remote: &RemoteDetach) -> Result<(), Error> {
        let key = EntryKey::Endpoint(remote.node, remote.network, remote.id);
        let end = Instant::now() + remote.drain_timeout + DETACH_TIMEOUT;
        while Instant::now() < end {
            {
                let state = self.lock();
                let machine = &state.node.machine;
                if machine.replica().get(&key).is_none() {
                    return Ok(());
                }
                if !machine.is_visible(self.now(), &remote.node) {
                    return Err(remote.is_away());
                }
            }
            sleep(DETACH_POLL_INTERVAL).await;
        }
        Err(Error::Failed(format!(
            "host {} has not yet detached endpoint {}: check the daemon's log on that host",
            remote.host, remote.name
        )))
    }

    /// Handles a peer's [`RpcRequest::Detach`]. Responds when the endpoint is gone, or when its drain has begun. A
    /// later request replaces the drain timeout.
    pub(in crate::daemon) async fn answer_detach(self: &Arc<Self>, id: Id, drain: Option<u32>) -> RpcResponse {
        let begun = self.clone();
        let timeout = match blocking(move || begun.begin_drain(&id, drain)).await {
            Ok(Some(timeout)) => timeout,
            Ok(None) => return RpcResponse::Done,
            Err(why) => return RpcResponse::Refused(why.to_string()),
        };
        let end = self.clone().end_drain(id, timeout);
        self.drains.replace_task(id, self.runtime.spawn(end).abort_handle());
        RpcResponse::Done
    }
}

/// Whether this host knows of an endpoint that `reference` names, in the tables or only as a replicated entry.
fn is_known(state: &DaemonState, now: Now, reference: &str) -> bool {
    let is_in_tables = !matches!(state.node.endpoint(now, reference), Err(Refusal::NotFound(_)));
    is_in_tables || unlisted(state, now, reference).is_some()
}

/// Locates an endpoint that the cluster knows, but the tables do not list. A local one, left by a restore from a
/// backup, can be detached. One whose node is down cannot. Fails with `not_found` if there is no such endpoint.
fn locate_missing_from_tables(
    state: &DaemonState,
    now: Now,
    reference: &str,
    not_found: Refusal,
) -> Result<Vec<DetachTarget>, Error> {
    match unlisted(state, now, reference) {
        Some((node, id, _)) if node == state.node.machine.me() => Ok(vec![DetachTarget::Local(id)]),
        Some((node, _, name)) => Err(is_away(name, &state.node.machine.name_of(&node))),
        None => Err(not_found.into()),
    }
}

/// What it takes to detach another host's endpoint. `None` if that host is unknown.
fn remote_detach(state: &DaemonState, endpoint: &EndpointRecord, drain: Option<u32>) -> Option<RemoteDetach> {
    let node = *state.node.remote_nodes.get(&endpoint.id)?;
    Some(RemoteDetach {
        name: endpoint.name.clone(),
        id: endpoint.id,
        network: endpoint.network,
        node,
        host: state.node.machine.name_of(&node),
        drain_timeout: drain_timeout(state, &endpoint.id, drain),
    })
}

/// Finds an endpoint that has an entry but is not in the tables: its node is down, or it is local and missing from a
/// restored backup. Returns its node, id and name.
fn unlisted<'a>(state: &'a DaemonState, now: Now, reference: &str) -> Option<(NodeId, Id, &'a str)> {
    let machine = &state.node.machine;
    let candidates: Vec<_> = machine
        .endpoints()
        .filter(|(node, ..)| *node == machine.me() || !machine.is_visible(now, node))
        .map(|(node, _, id, body)| (node, id, body.name.as_str()))
        .collect();

    let by_name = candidates.iter().find(|(.., name)| name.eq_ignore_ascii_case(reference));
    let by_id = candidates.iter().find(|(_, id, _)| id.begins_with(reference));
    by_name.or(by_id.filter(|_| state.node.may_be_endpoint_id(now, reference))).copied()
}

fn is_away(endpoint: &str, host: &str) -> Error {
    Error::conflict(format!(
        "endpoint {endpoint} is on host {host}, which does not answer: \
         detach it when that host is back, or remove the host with `vxmesh node rm {}`",
        shell_word(host)
    ))
}
