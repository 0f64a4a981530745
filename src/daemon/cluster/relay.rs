//! A public member's part in requests to hidden hosts: it keeps their parked connections, and joins callers to them.
//! The two hosts then run their own Noise handshake, so the relay reads nothing.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, copy};
use tokio::net::TcpStream;
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::{MAX_RPC_MESSAGE_LEN, RpcRequest, RpcResponse};

use crate::daemon::shared::state::DaemonShared;
use crate::host::net::peer_rpc::{RPC_QUORUM_TIMEOUT, RpcServerConnection};

/// A passage is for one request: the longest wait for an answer, and time for the handshake.
const PASSAGE_TIMEOUT: Duration = RPC_QUORUM_TIMEOUT.saturating_add(Duration::from_secs(5));
/// In each direction: the longest message, with its frames and the handshake.
const MAX_PASSAGE_BYTES: u64 = MAX_RPC_MESSAGE_LEN as u64 + (64 << 10);
/// The hidden host's keepalives come more often, so the relay sends its own only if the host has gone.
const RELAY_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// Lets TCP find out that the other end of an idle connection has gone. The probes also keep a router's mapping.
pub(super) fn keep_alive(stream: &TcpStream, idle: Duration) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(Duration::from_secs(2)).with_retries(3);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Acts as a relay for requests to hidden hosts: keeps the caller's connection for later ([`RpcRequest::Park`]), or
/// joins it to one that a hidden host has parked ([`RpcRequest::Through`]). A refused caller is told why.
pub(super) async fn serve(
    shared: &DaemonShared,
    mut caller: RpcServerConnection,
    (peer, source): (NodeId, IpAddr),
    request: &RpcRequest,
) {
    // What timeouts allow for a long round trip, beyond their value for a LAN.
    let slack = caller.slack;
    let refusal = match *request {
        RpcRequest::Park { port } => match shared.parked.check_room(&peer) {
            Ok(()) => {
                if let Ok(stream) = confirm_parking(caller).await {
                    shared.parked.park(peer, port, source, stream);
                }
                return;
            }
            Err(why) => why,
        },
        // A passage counts against the limit on concurrently relayed requests, until it is dropped.
        RpcRequest::Through { node, port } => match shared.parked.begin_passage(peer) {
            Ok(_passage) => match shared.parked.take(node, port, slack).await {
                Ok(parked) => return pass(caller, parked).await,
                Err(why) => why.to_owned(),
            },
            Err(why) => why,
        },
        _ => return,
    };

    // If the caller has gone, nobody is left to tell.
    let _ = caller.respond(&RpcResponse::Refused(refusal)).await;
}

/// Tells a hidden host that its connection is kept, and returns that.
async fn confirm_parking(mut caller: RpcServerConnection) -> io::Result<TcpStream> {
    caller.respond(&RpcResponse::Done).await?;
    let stream = caller.into_stream();
    keep_alive(&stream, RELAY_KEEPALIVE_IDLE)?;
    Ok(stream)
}

/// Copies bytes until either end closes, or a limit is reached. The two ends see for themselves what went wrong.
async fn pass(mut caller: RpcServerConnection, mut parked: TcpStream) {
    if caller.respond(&RpcResponse::Done).await.is_err() {
        return;
    }
    let time_limit = PASSAGE_TIMEOUT + caller.slack;
    let mut caller = caller.into_stream();
    let (from_caller, mut to_caller) = caller.split();
    let (from_hidden, mut to_hidden) = parked.split();
    let mut from_caller = from_caller.take(MAX_PASSAGE_BYTES);
    let mut from_hidden = from_hidden.take(MAX_PASSAGE_BYTES);
    let both = async {
        tokio::select! {
            _ = copy(&mut from_caller, &mut to_hidden) => {}
            _ = copy(&mut from_hidden, &mut to_caller) => {}
        }
    };
    let _ = timeout(time_limit, both).await;
}
