//! The client side of RPCs to other nodes. Requests to a hidden host take a connection that it has parked at a relay.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::state::DaemonShared;
use crate::core::cluster::entry::{NodeId, SignedEntry};
use crate::core::cluster::rpc::{RpcRequest, RpcResponse};
use crate::core::cluster::secret::identity::NodeIdentity;
use crate::core::cluster::secret::token::JoinToken;
use crate::core::compact::OrderBy;
use crate::core::hidden::is_in_name_range;
use crate::core::hidden::{RELAYS_PER_HOST, is_hidden};
use crate::host::peer_rpc::{RpcClientConnection, RpcProof};

/// The time between attempts at two relays.
const RELAY_ATTEMPT_DELAY: Duration = Duration::from_millis(400);

impl DaemonShared {
    /// The cluster's join token.
    pub(super) fn token(&self) -> Option<JoinToken> {
        self.lock().token()
    }

    /// Sends a request to a member. First waits until every entry that the request may reveal is on disk.
    pub(super) async fn ask(
        &self,
        exchange: &[u8; 32],
        at: SocketAddr,
        request: &RpcRequest,
    ) -> io::Result<RpcResponse> {
        let (identity, tag) = {
            let state = self.lock();
            (state.cluster.identity.clone(), state.cluster.tag)
        };
        if !reveals_no_entries(request) {
            self.stored().await.map_err(io::Error::other)?;
        }
        let joins = |entries: &[SignedEntry]| entries.first().is_some_and(|e| e.author == identity.id());
        let token = matches!(request, RpcRequest::Join { entries, .. } if joins(entries)).then(|| self.token());
        let token = token.flatten();
        let proof = token.as_ref().map_or(RpcProof::Member(tag, exchange), RpcProof::Token);
        let connection = match self.hidden_node(exchange, at) {
            Some(node) => self.connect_through_relays(&identity, proof, node, at).await?,
            None => RpcClientConnection::connect(&identity, proof, at).await?,
        };
        connection.ask(request).await
    }

    /// The node with this key, if `at` is its name.
    fn hidden_node(&self, exchange: &[u8; 32], at: SocketAddr) -> Option<NodeId> {
        let node = is_in_name_range(at.ip()).then(|| self.lock().host.machine.peer_by_x25519_key(exchange))??;
        is_hidden(&node, at.ip()).then_some(node)
    }

    /// Races the relays of a hidden host, as Happy Eyeballs (RFC 8305) does addresses: a relay may have failed a moment
    /// ago, or have a parked connection that the host's router has forgotten.
    async fn connect_through_relays(
        &self,
        me: &NodeIdentity,
        proof: RpcProof<'_>,
        node: NodeId,
        at: SocketAddr,
    ) -> io::Result<RpcClientConnection> {
        let relays = {
            let machine = &self.lock().host.machine;
            let mut relays = machine.relays_for(self.now(), at.ip());
            // One more, since the hidden host may see other members up than this one.
            relays.truncate(RELAYS_PER_HOST + 1);
            let preferred = relays.len().min(RELAYS_PER_HOST);
            relays[..preferred].order_by_key(|relay| *relay != machine.me());
            relays
        };
        if relays.is_empty() {
            return Err(io::Error::other("it is behind NAT, and the cluster has no public member"));
        }
        let mut attempts = Vec::new();
        for (nth, relay) in (0..).zip(relays) {
            attempts.push(Box::pin(async move {
                if nth > 0 {
                    sleep(RELAY_ATTEMPT_DELAY * nth).await;
                }
                let stream = self.parked_connection(&relay, node, at.port()).await?;
                RpcClientConnection::over(me, proof, stream).await
            }));
        }
        Ok(select_ok(attempts).await?.0)
    }

    async fn parked_connection(&self, relay: &NodeId, node: NodeId, port: u16) -> io::Result<TcpStream> {
        let is_here = *relay == self.lock().host.machine.me();
        match is_here {
            true => self.parked.take(node, port).await.map_err(io::Error::other),
            false => self.ask_relay(relay, &RpcRequest::Through { node, port }).await,
        }
    }

    /// Parks a connection at a relay, or gets a parked one.
    pub(super) async fn ask_relay(&self, relay: &NodeId, request: &RpcRequest) -> io::Result<TcpStream> {
        let (identity, tag, contact) = {
            let state = self.lock();
            (state.cluster.identity.clone(), state.cluster.tag, state.host.machine.contact(relay))
        };
        let (exchange, at) = contact.ok_or(io::ErrorKind::NotFound)?;
        let connection = RpcClientConnection::connect(&identity, RpcProof::Member(tag, &exchange), at).await?;
        connection.hand_to_relay(request).await
    }
}

/// Whether neither the request nor its response reveals this node's entries.
pub(super) fn reveals_no_entries(request: &RpcRequest) -> bool {
    use RpcRequest::{BucketKeys, Detach, Digests, GroupDigests};
    request.is_without_entries()
        || matches!(request, Digests { .. } | GroupDigests { .. } | BucketKeys { .. } | Detach { .. })
}
