//! `vxmesh cluster invite`: a join in which the member calls, because it may be behind NAT.
//!
//! Both requests come over connections that the token authenticates, so each side proves what it proves in a join. The
//! first fetches the host's request to join, and the second brings the answer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, NodeBody, NodeId, SignedEntry};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::hidden::is_hidden;

use super::admission;
use super::join::{check_alone, resolve};
use crate::api;
use crate::daemon::Control;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::daemon::shared::state::{DaemonState, StoredIdentity};
use crate::host::error::Error;
use crate::host::net::peer_rpc;
use crate::host::thread_pools::blocking;

impl Control {
    /// Admits a public host that waits with the cluster's token. Blocks.
    pub(in crate::daemon) fn cluster_invite(
        self: &Arc<Self>,
        request: &api::ClusterInvite,
    ) -> Result<api::Joined, Error> {
        let host = &request.host;
        let (token, vtep) = {
            let state = self.lock();
            (token_for_invitation(&state)?, state.vtep())
        };

        // A name may have both families, and the hosts of a cluster have one.
        let mut addresses = resolve(host, self.options.gossip_port).map_err(|why| not_invited(host, &why))?;
        addresses.order_by_key(|at| at.is_ipv4() != vtep.is_ipv4());

        let mut first_failure = None;
        for at in addresses {
            match self.runtime.block_on(peer_rpc::join(&self.identity(), &token, at, &RpcRequest::Invite)) {
                Ok(answer) => return self.finish_invitation(host, &token, at, answer),
                Err(error) => first_failure = first_failure.or_else(|| Some(why_invitation_failed(at, &error))),
            }
        }
        Err(not_invited(host, first_failure.as_deref().unwrap_or("it has no address")))
    }

    /// Goes on after `host` has given its `answer` to the invitation at the address `at`. Blocks.
    fn finish_invitation(
        self: &Arc<Self>,
        host: &String,
        token: &JoinToken,
        at: SocketAddr,
        answer: RpcResponse,
    ) -> Result<api::Joined, Error> {
        match answer {
            RpcResponse::Entries(entries) => {
                let admitted = self.runtime.block_on(self.admit_invited(token, at, entries));
                let id = admitted.map_err(|why| not_invited(host, &why))?;
                self.keep_join_hosts(std::slice::from_ref(host))?;
                Ok(api::Joined { warnings: Vec::from_iter(self.test_path(id)), cluster: self.cluster() })
            }
            // Another member has invited it, and this one may not have heard of that.
            RpcResponse::Done => {
                self.rejoin(std::slice::from_ref(host), token)?;
                Ok(api::Joined { cluster: self.cluster(), warnings: Vec::new() })
            }
            answer => Err(not_invited(host, &refusal(answer))),
        }
    }

    /// Admits the host at `at` to the cluster after it has accepted an invitation, and returns its node id. An
    /// invitation is a join in which the member makes the connections, because it may be behind NAT. `entries` is the
    /// host's description of itself: one signed node entry. The host must be public, that is not behind NAT.
    async fn admit_invited(
        &self,
        token: &JoinToken,
        at: SocketAddr,
        entries: Vec<SignedEntry>,
    ) -> Result<NodeId, String> {
        let (id, invited) = match &entries[..] {
            [SignedEntry { author, body: Some(EntryBody::Node(node)), .. }] if !is_hidden(author, node.vtep) => {
                (*author, node.clone())
            }
            _ => return Err("it did not identify itself as a public host".to_owned()),
        };
        let identity = self.identity();
        self.check_admissible(&identity, token, at, id, &invited).await?;

        // Admit the host as if it had sent a request to join. The result is the entries that it starts with.
        let request = RpcRequest::Join { exchange: invited.exchange, entries };
        let welcome_entries = match self.with_machine(|machine, now| machine.admit(now, id, request)) {
            RpcResponse::Entries(entries) => entries,
            answer => return Err(refusal(answer)),
        };

        // Wait until the admission is on the disk before telling the host, so that a crash here cannot undo it.
        self.stored().await.map_err(|error| error.to_string())?;
        if let Err(why) = send_welcome(&identity, token, at, welcome_entries).await {
            return Err(format!(
                "it was admitted with the id {id:?}, but did not confirm ({why}): run the command again"
            ));
        }
        Ok(id)
    }

    /// Fails if the invited host at `at`, which is to become the node `id`, claims another node's key or could never
    /// carry traffic. `identity` is this host's.
    async fn check_admissible(
        &self,
        identity: &NodeIdentity,
        token: &JoinToken,
        at: SocketAddr,
        id: NodeId,
        invited: &NodeBody,
    ) -> Result<(), String> {
        let own = self.lock().node.machine.own().clone();
        // `invited.exchange` is the X25519 key that the host will use as a member. The handshake used its present key,
        // so nothing proves that it owns the new one: at least refuse the key of another node.
        if self.peer_by_x25519_key(&invited.exchange).is_some_and(|holder| holder != id) {
            return Err("it presented another host's key".to_owned());
        }

        // Its data port must be the same, and its advertised address reachable. `peer_rpc::join` sends any request over
        // a connection that the token authenticates.
        let call_back = false;
        let underlay = peer_rpc::join(identity, token, at, &PeerQuery::underlay(call_back)).await;
        let underlay = underlay.map_err(|error| error.to_string())?;
        admission::check_data_port(self.options.data_port, at, &underlay)?;
        admission::check_invited(&own, (&id, invited), at.ip()).await
    }

    /// Answers [`RpcRequest::Invite`].
    pub(super) fn answer_invitation(&self) -> Result<RpcResponse, Error> {
        let mut state = self.lock();
        state.node.check_not_removed()?;
        if state.node.machine.replica().others().next().is_some() {
            return Ok(RpcResponse::Done);
        }
        self.check_invitable(&state)?;
        let identity = state.cluster.newcomer()?.identity();
        match RpcRequest::to_join(&identity, state.node.machine.own()) {
            RpcRequest::Join { entries, .. } => Ok(RpcResponse::Entries(entries)),
            _ => Err(Error::Failed("cannot build the join request".to_owned())),
        }
    }

    /// Answers [`RpcRequest::Welcome`].
    pub(super) async fn accept_welcome(self: &Arc<Self>, entries: Vec<SignedEntry>) -> Result<RpcResponse, Error> {
        let control = self.clone();
        blocking(move || control.change(|state| control.become_invited_member(state, entries))).await?;
        tracing::info!("joined a cluster by invitation");
        Ok(RpcResponse::Done)
    }

    /// Starts as the node that has answered the invitation, if `entries` have its admission.
    fn become_invited_member(&self, state: &mut DaemonState, entries: Vec<SignedEntry>) -> Result<(), Error> {
        self.check_invitable(state)?;

        let admitted = state.cluster.newcomer.clone().filter(|newcomer| {
            let admission = EntryKey::Member(newcomer.identity().id());
            entries.iter().any(|entry| entry.key == admission)
        });
        let newcomer = admitted.ok_or_else(|| Error::conflict("its daemon restarted in the meantime"))?;
        self.restart_cluster_state(state, StoredIdentity { tag: state.cluster.tag.0, ..newcomer }, entries)
    }

    /// Fails unless the configuration has given this host its token, and joining loses nothing. The host need not wait:
    /// a replaced server that is alone on its own `join` list has taken itself for the first of a new cluster.
    fn check_invitable(&self, state: &DaemonState) -> Result<(), Error> {
        if self.options.fleet.is_none() {
            return Err(Error::conflict("its daemon is not waiting for a cluster: restart it with --token-file"));
        }
        if let Some(problem) = state.address_problem() {
            return Err(Error::conflict(format!("it says: {}", problem.what)));
        }
        check_alone(state).map_err(|why| Error::conflict(format!("it says: {why}")))
    }
}

/// Gives the admitted host at `at` the entries that it starts with. Fails unless it confirms them.
async fn send_welcome(
    identity: &NodeIdentity,
    token: &JoinToken,
    at: SocketAddr,
    entries: Vec<SignedEntry>,
) -> Result<(), String> {
    match peer_rpc::join(identity, token, at, &RpcRequest::Welcome(entries)).await {
        Ok(RpcResponse::Done) => Ok(()),
        Ok(answer) => Err(refusal(answer)),
        Err(e) => Err(e.to_string()),
    }
}

/// The cluster's token. Fails unless this host is a member.
fn token_for_invitation(state: &DaemonState) -> Result<JoinToken, Error> {
    state.node.check_not_removed()?;
    match state.token() {
        Some(token) if !state.node.machine.is_waiting() => Ok(token),
        _ => Err(Error::conflict("this host is still waiting for its own cluster: run the command on a member")),
    }
}

fn not_invited(host: &str, why: &str) -> Error {
    Error::conflict(format!("{host} was not invited: {why}"))
}

fn why_invitation_failed(at: SocketAddr, error: &io::Error) -> String {
    if peer_rpc::is_wrong_token(error) {
        return format!(
            "{at} does not have this cluster's token: save the output of `vxmesh cluster token --quiet` to a file on \
             that host, and restart its daemon with `token-file` in vxmesh.toml"
        );
    }
    let port = at.port();
    format!(
        "{at} cannot be reached ({error}): is its daemon running without --behind-nat, and is TCP port {port} open?"
    )
}

fn refusal(answer: RpcResponse) -> String {
    match answer {
        RpcResponse::Refused(why) => why,
        _ => "it sent an unexpected response".to_owned(),
    }
}
