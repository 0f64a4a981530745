//! The client side of RPCs to other nodes. Requests to a hidden host take a connection that it has parked at a relay.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::hidden::{RELAYS_PER_HOST, is_hidden};

use super::state::DaemonShared;
use crate::host::net::peer_rpc::{RpcClientConnection, RpcProof};

/// The time between attempts at two relays, within a LAN.
const RELAY_ATTEMPT_DELAY: Duration = Duration::from_millis(400);
/// The head start of a member's public address over its private one (RFC 8305 section 5).
const LAN_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

impl DaemonShared {
    /// The cluster's join token.
    pub(in crate::daemon) fn token(&self) -> Option<JoinToken> {
        self.lock().token()
    }

    /// Sends an RPC to the member with the X25519 key `exchange` at the address `at`, through a relay if it is hidden,
    /// and returns the response. First waits until every entry that the request may reveal is on disk.
    pub(in crate::daemon) async fn ask(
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

        // A member presents its cluster's id, the tag. A node that asks to join is no member yet, and proves instead
        // that it has the token.
        let is_own_join = match request {
            RpcRequest::Join { entries, .. } => entries.first().is_some_and(|entry| entry.author == identity.id()),
            _ => false,
        };
        let token = if is_own_join { self.token() } else { None };
        let proof = token.as_ref().map_or(RpcProof::Member(tag, exchange), RpcProof::Token);

        // `slack` extends the timeouts for a member with a long round trip.
        let connection = match self.node_and_slack(exchange) {
            (Some(node), slack) if is_hidden(&node, at.ip()) => {
                self.connect_through_relays(&identity, proof, node, at, slack).await?
            }
            (node, slack) => self.connect_directly(&identity, proof, node, at, slack).await?,
        };
        connection.ask(request).await
    }

    /// Connects to a public member. A hidden host also tries the member's private address, since they may be behind one
    /// router without hairpinning. In another LAN, whoever has that address fails the handshake.
    async fn connect_directly(
        &self,
        me: &NodeIdentity,
        proof: RpcProof<'_>,
        node: Option<NodeId>,
        at: SocketAddr,
        slack: Duration,
    ) -> io::Result<RpcClientConnection> {
        let private = node.and_then(|node| self.lock().node.machine.lan_address_of(&node));
        let addresses = [(Duration::ZERO, at)].into_iter().chain(private.map(|at| (LAN_ATTEMPT_DELAY, at)));

        let mut attempts = Vec::new();
        for (delay, at) in addresses {
            attempts.push(Box::pin(async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                RpcClientConnection::connect(me, proof, at, slack).await
            }));
        }
        Ok(select_ok(attempts).await?.0)
    }

    /// As [`DaemonShared::ask`], with a time limit that holds within a LAN, and grows with the round-trip time.
    pub(in crate::daemon) async fn ask_within(
        &self,
        exchange: &[u8; 32],
        at: SocketAddr,
        request: &RpcRequest,
        limit: Duration,
    ) -> Option<RpcResponse> {
        let (_, slack) = self.node_and_slack(exchange);
        timeout(limit + slack, self.ask(exchange, at, request)).await.ok()?.ok()
    }

    /// How much longer than within a LAN a request to or from the farthest member may take.
    pub(in crate::daemon) fn max_request_slack(&self) -> Duration {
        self.lock().node.machine.max_request_slack()
    }

    fn node_and_slack(&self, exchange: &[u8; 32]) -> (Option<NodeId>, Duration) {
        let machine = &self.lock().node.machine;
        let node = machine.peer_by_x25519_key(exchange);
        (node, node.map_or(Duration::ZERO, |node| machine.request_slack(&node)))
    }

    /// Opens an RPC connection to the hidden host `node`. Such a host accepts no connections, so it keeps idle (parked)
    /// ones open to its relays, and a relay joins the caller to one of them.
    ///
    /// The relays are tried with staggered starts, as in Happy Eyeballs (RFC 8305), and the first success wins: a relay
    /// may have just failed, or the host's NAT may have forgotten the parked connection. `slack` is how much longer
    /// than in a LAN a request to `node` may take, and follows its round-trip time.
    async fn connect_through_relays(
        &self,
        me: &NodeIdentity,
        proof: RpcProof<'_>,
        node: NodeId,
        at: SocketAddr,
        slack: Duration,
    ) -> io::Result<RpcClientConnection> {
        let relays = self.relays_to_try(at);
        if relays.is_empty() {
            return Err(io::Error::other("it is behind NAT, and the cluster has no public member"));
        }

        // Connecting takes five round trips, and a quarter of `slack` is about four retransmission timeouts. With a
        // fixed delay, each request to a distant host would try all relays before the first could succeed.
        let delay = RELAY_ATTEMPT_DELAY.max(slack / 4);
        let mut attempts = Vec::new();
        for (nth, relay) in (0..).zip(relays) {
            attempts.push(Box::pin(async move {
                if nth > 0 {
                    sleep(delay * nth).await;
                }
                let is_here = relay == self.lock().node.machine.me();
                let stream = match is_here {
                    true => self.parked.take(node, at.port(), slack).await.map_err(io::Error::other)?,
                    false => self.ask_relay(&relay, &RpcRequest::Through { node, port: at.port() }, slack).await?,
                };
                RpcClientConnection::over(me, proof, stream, slack).await
            }));
        }
        Ok(select_ok(attempts).await?.0)
    }

    /// The relays of the hidden host `at`, in the order of the attempts. If this host is one of its relays, it is
    /// first.
    fn relays_to_try(&self, at: SocketAddr) -> Vec<NodeId> {
        let machine = &self.lock().node.machine;
        let mut relays = machine.relays_for(self.now(), at.ip());
        // One more, since the hidden host may see other members up than this one.
        relays.truncate(RELAYS_PER_HOST + 1);

        let preferred = relays.len().min(RELAYS_PER_HOST);
        relays[..preferred].order_by_key(|relay| *relay != machine.me());
        relays
    }

    /// Parks a connection at a relay, or gets a parked one. `slack` is that of the path beyond the relay.
    pub(in crate::daemon) async fn ask_relay(
        &self,
        relay: &NodeId,
        request: &RpcRequest,
        slack: Duration,
    ) -> io::Result<TcpStream> {
        let (identity, tag, contact) = {
            let state = self.lock();
            (state.cluster.identity.clone(), state.cluster.tag, state.node.machine.contact(relay))
        };
        let (exchange, at) = contact.ok_or(io::ErrorKind::NotFound)?;
        let slack = slack.max(self.node_and_slack(&exchange).1);
        let connection =
            self.connect_directly(&identity, RpcProof::Member(tag, &exchange), Some(*relay), at, slack).await?;
        connection.hand_to_relay(request).await
    }
}

/// Whether neither the request nor its response reveals this node's entries.
pub(in crate::daemon) fn reveals_no_entries(request: &RpcRequest) -> bool {
    use RpcRequest::{BucketKeys, Detach, Digests, GroupDigests};
    request.is_without_entries()
        || matches!(request, Digests { .. } | GroupDigests { .. } | BucketKeys { .. } | Detach { .. })
}
