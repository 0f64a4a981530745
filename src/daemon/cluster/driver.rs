//! The cluster's socket I/O: moves datagrams and connections between the state machine and the control port, and sends
//! probes to the data port.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::{CallId, ClusterOutput};
use vxmesh_datapath::wire::sealed;
use vxmesh_datapath::workers;

use super::{PendingOutputs, absence, relay};
use crate::daemon::Control;
use crate::host::error::{Error, failed};
use crate::host::net::peer_rpc::RpcServerConnection;

/// The limit of authenticated inbound connections. Further ones are closed at once.
const MAX_INBOUND_RPC_CONNECTIONS: usize = 128;
/// The limit of connections in the handshake. A new one evicts the oldest, so idle connections cannot block the port.
const MAX_INBOUND_HANDSHAKES: usize = 128;
/// The listen(2) backlog. The kernel caps it at net.core.somaxconn.
const CONTROL_LISTEN_BACKLOG: i32 = 4096;
/// Datagrams received in a row before the event loop serves anything else.
const GOSSIP_RECEIVE_BATCH: usize = 64;
/// The longest datagram that is read; ours are far shorter.
const GOSSIP_RECEIVE_BUFFER_LEN: usize = 1 << 16;

/// The control port's sockets. A hidden host has none.
#[derive(Debug, Default)]
pub(in crate::daemon) struct ControlSockets {
    udp: Option<UdpSocket>,
    tcp: Option<TcpListener>,
}

impl ControlSockets {
    /// Binds all sockets. Call this on the runtime.
    pub(in crate::daemon) fn bind(at: SocketAddr) -> Result<ControlSockets, Error> {
        ControlSockets::open(at).map_err(failed(format!(
            "cannot bind the control port on {at}; stop the other daemon, or choose a different --gossip-port"
        )))
    }

    fn open(at: SocketAddr) -> io::Result<ControlSockets> {
        let tcp = unbound(at, Type::STREAM)?;
        tcp.set_reuse_address(true)?;
        tcp.bind(&at.into())?;
        tcp.listen(CONTROL_LISTEN_BACKLOG)?;
        let tcp = TcpListener::from_std(tcp.into())?;
        Ok(ControlSockets { udp: Some(datagrams(at)?), tcp: Some(tcp) })
    }
}

fn datagrams(at: SocketAddr) -> io::Result<UdpSocket> {
    let udp = unbound(at, Type::DGRAM)?;
    udp.bind(&at.into())?;
    workers::never_fragment(&udp, at.ip())?;
    UdpSocket::from_std(udp.into())
}

fn unbound(at: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), kind, None)?;
    socket.set_nonblocking(true)?;
    // The daemon may start before the host has its address. IP_FREEBIND holds for IPv6 too.
    socket.set_freebind_v4(true)?;
    Ok(socket)
}

/// The cluster's event loop. The cluster's state machine does no I/O itself, so this loop sends what it puts out, and
/// then waits for its next input: a gossip datagram, a path probe, an RPC connection, a timer, or a wake-up by another
/// task. Runs until the runtime ends.
pub(in crate::daemon) async fn run(control: Arc<Control>, sockets: ControlSockets) {
    let mut probes = control.dataplane.probes();
    let mut acceptor = RpcAcceptor::new();
    let mut buffer = vec![0; GOSSIP_RECEIVE_BUFFER_LEN];

    loop {
        let next_timer = dispatch_outputs(&control, &sockets);

        // A host behind NAT has neither the UDP nor the TCP control socket, which disables their two branches.
        tokio::select! {
            Some(ready) = OptionFuture::from(sockets.udp.as_ref().map(UdpSocket::readable)) => {
                if let (Ok(()), Some(udp)) = (ready, &sockets.udp) {
                    receive_gossip(&control, udp, &mut buffer);
                }
            }

            // Path probes arrive at the data port, so the data plane's workers pass them on through this channel.
            Some(first) = probes.recv() => {
                // Take as large a batch as from the UDP control socket. If only the probes fell behind under load, the
                // data port would look closed.
                let waiting = std::iter::from_fn(|| probes.try_recv().ok());
                for mut probe in [first].into_iter().chain(waiting).take(GOSSIP_RECEIVE_BATCH) {
                    control.with_machine(|machine, now| machine.datagram(now, &mut probe));
                }
            }

            Some(accepted) = OptionFuture::from(sockets.tcp.as_ref().map(TcpListener::accept)) => match accepted {
                Ok((stream, from)) => acceptor.begin_handshake(&control, stream, from),
                // Most likely EMFILE or ENFILE. The listener stays readable, so back off instead of spinning.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            },

            () = tokio::time::sleep(next_timer) => control.with_machine(|machine, now| machine.tick(now)),
            () = control.wake.notified() => {}
        }
    }
}

/// Performs the I/O and handles the events that the cluster's state machine has queued, since it does no I/O itself.
/// Returns the time until its next timer.
fn dispatch_outputs(control: &Arc<Control>, sockets: &ControlSockets) -> Duration {
    let PendingOutputs { outputs, store_failed, next_timer } = control.outputs();
    for output in outputs {
        match output {
            // Datagrams to send, and the answer to a ping that a command waits for.
            ClusterOutput::Datagram { to, bytes } => send_gossip(control, sockets, to, &bytes),
            ClusterOutput::Probe { vtep, bytes } => send_probe(control, sockets, vtep, &bytes),
            ClusterOutput::TaggedProbe { vtep, bytes } => send_tagged_probe(control, sockets, vtep, &bytes),
            ClusterOutput::Pong(nonce) => control.answered_ping(nonce),

            // RPCs. After a failed write to the disk, one that carries replicated entries is not sent, since peers
            // would learn state that this host could lose. The state machine is told that no answer came.
            ClusterOutput::Call { id, request, .. } if store_failed && !request.is_without_entries() => {
                control.with_machine(|machine, now| machine.answered(now, id, None));
            }
            ClusterOutput::Call { id, exchange, at, request, .. } => {
                spawn_call(control, id, exchange, at, request);
            }

            // Another host runs with a copy of this host's data directory or memory, so the keys in memory must be
            // replaced.
            ClusterOutput::Copied { at } => control.on_clone_found(at),
            // This host is the copy, and was admitted as a new node: restart with that identity.
            ClusterOutput::Renamed { seed, entries, other } => {
                let control = control.clone();
                tokio::task::spawn_blocking(move || control.become_new_node(&seed, entries, other));
            }
            // This node was removed because it was away for too long, and may join again.
            ClusterOutput::Forgotten => {
                tokio::spawn(absence::rejoin_until_admitted(control.clone()));
            }

            // A member's removal has succeeded or was given up. A command or that member waits for the result.
            ClusterOutput::Removal(result) => control.removal_ended(result),
            ClusterOutput::Visible => on_reachability_changed(control),
            ClusterOutput::PathMtu { vtep, mtu } => on_path_mtu_changed(control, vtep, mtu),
        }
    }

    control.log_cluster_events();
    next_timer
}

/// Sends an RPC in a task of its own, and passes the outcome to the state machine. `exchange` is the peer's X25519 key.
fn spawn_call(control: &Arc<Control>, id: CallId, exchange: [u8; 32], at: SocketAddr, request: RpcRequest) {
    tracing::trace!(%at, request = request.name(), "RPC");
    let control = control.clone();
    tokio::spawn(async move {
        let response = control.ask(&exchange, at, &request).await;
        if let Err(error) = &response {
            tracing::debug!(%at, "no answer to {}: {error}", request.name());
        }
        control.with_machine(|machine, now| machine.answered(now, id, response.ok()));
    });
}

/// Shows or hides the endpoints of members that may have come or gone, and has the log and the relays reviewed.
fn on_reachability_changed(control: &Control) {
    control.change_nowait(|state| {
        state.node.show_nodes(control.now());
        // Another member may hold a contested address now, and needs the session, even if no endpoint has changed.
        control.sync_peer_config(state);
        state.cluster.logged.mark_members_changed();
        control.relays_changed.notify_one();
    });
}

fn on_path_mtu_changed(control: &Control, vtep: IpAddr, mtu: Option<u16>) {
    control.change_nowait(|state| {
        let grown = state.node.tables.update_path_mtu(vtep, mtu);
        state.grown_networks.extend(grown);
        // The data plane needs a new plan.
        state.node.stale = true;
    });
}

/// Sends a datagram to a control port, or in the link with a hidden host. One that cannot be sent now is lost.
fn send_gossip(control: &Control, sockets: &ControlSockets, to: SocketAddr, bytes: &[u8]) {
    if control.dataplane.send_in_link(to.ip(), bytes, false) {
        return;
    }
    let sent = sockets.udp.as_ref().map(|udp| udp.try_send_to(bytes, to));
    tracing::trace!(%to, ?sent, "gossip datagram");
}

/// Sends a probe to a data port, or in the link with a hidden host.
fn send_probe(control: &Control, sockets: &ControlSockets, vtep: IpAddr, bytes: &[u8]) {
    if control.dataplane.send_in_link(vtep, bytes, true) {
        return;
    }
    if let Some(udp) = &sockets.udp {
        let probe = [&[sealed::PROBE], bytes].concat();
        control.dataplane.send_probe(vtep, &probe, &socket2::SockRef::from(udp));
    }
}

fn send_tagged_probe(control: &Control, sockets: &ControlSockets, vtep: IpAddr, bytes: &[u8]) {
    let plan = control.plan.load();
    if let (Some(udp), Some(guard)) = (&sockets.udp, plan.guard_of(vtep)) {
        control.dataplane.send_probe(vtep, &guard.lock.tag().probe(bytes), &socket2::SockRef::from(udp));
    }
}

fn receive_gossip(control: &Control, udp: &UdpSocket, buffer: &mut [u8]) {
    for _ in 0..GOSSIP_RECEIVE_BATCH {
        let Ok((len, _)) = udp.try_recv_from(buffer) else { return };
        control.with_machine(|machine, now| machine.datagram(now, &mut buffer[..len]));
    }
}

/// Runs the Noise handshake on inbound connections.
pub(super) struct RpcAcceptor {
    handshakes: VecDeque<AbortHandle>,
    rpc_permits: Arc<Semaphore>,
}

impl RpcAcceptor {
    pub(super) fn new() -> RpcAcceptor {
        RpcAcceptor { handshakes: VecDeque::new(), rpc_permits: Arc::new(Semaphore::new(MAX_INBOUND_RPC_CONNECTIONS)) }
    }

    /// Authenticates an inbound RPC connection in a task, and then serves it. If too many handshakes are under way, the
    /// oldest is aborted, so that silent callers cannot keep members out.
    pub(super) fn begin_handshake(&mut self, control: &Arc<Control>, stream: TcpStream, from: SocketAddr) {
        self.handshakes.retain(|task| !task.is_finished());
        if self.handshakes.len() >= MAX_INBOUND_HANDSHAKES
            && let Some(oldest) = self.handshakes.pop_front()
        {
            oldest.abort();
            control.count_refused_connection();
        }

        let control = control.clone();
        let rpc_permits = self.rpc_permits.clone();
        let handshake = tokio::spawn(async move {
            // An unauthenticated connection is closed without an answer. Members ask again.
            let caller = match authenticate(&control, stream).await {
                Ok(caller) => caller,
                Err(error) => {
                    tracing::debug!(%from, "inbound Noise handshake failed: {error}");
                    return control.count_refused_connection();
                }
            };
            let Ok(permit) = rpc_permits.try_acquire_owned() else {
                drop(caller);
                return control.count_refused_connection();
            };
            // A separate task, so that new connections do not end this one.
            tokio::spawn(serve(control, caller, from.ip(), permit));
        });
        self.handshakes.push_back(handshake.abort_handle());
    }
}

async fn authenticate(control: &Control, stream: TcpStream) -> io::Result<RpcServerConnection> {
    let token = control.token().ok_or(io::ErrorKind::NotConnected)?;
    let is_known = |key: &[u8; 32]| control.peer_by_x25519_key(key).is_some();
    RpcServerConnection::accept(stream, &control.identity(), &token, is_known, control.max_request_slack()).await
}

async fn serve(control: Arc<Control>, mut caller: RpcServerConnection, source: IpAddr, permit: OwnedSemaphorePermit) {
    let served = serve_requests(&control, &mut caller, source).await;
    // Relaying has bounds of its own.
    drop(permit);
    match served {
        Ok(Some((peer, request))) => relay::serve(&control, caller, (peer, source), &request).await,
        Ok(None) => {}
        Err(_) => control.count_refused_connection(),
    }
}

/// Answers the RPCs of one connection, from a member or from a host that joins with the token. Returns `None` when the
/// caller has no more. Ends early with a member and its granted request for a relay, which takes the whole connection.
async fn serve_requests(
    control: &Arc<Control>,
    caller: &mut RpcServerConnection,
    source: IpAddr,
) -> io::Result<Option<(NodeId, RpcRequest)>> {
    // The caller's X25519 public key, from the Noise handshake.
    let exchange = caller.exchange();
    while let Some(request) = caller.request().await? {
        let response = if caller.by_token {
            control.admit(exchange, source, request).await
        } else {
            let peer = control.peer_by_x25519_key(&exchange).ok_or(io::ErrorKind::PermissionDenied)?;

            // Both ask this host to be a relay: a hidden host leaves its connection here for later callers (`Park`), or
            // a member wants to be connected to such a host (`Through`).
            if matches!(request, RpcRequest::Park { .. } | RpcRequest::Through { .. }) {
                match control.answer(peer, source, request.clone()).await {
                    RpcResponse::Done => return Ok(Some((peer, request))),
                    refusal => refusal,
                }
            } else {
                control.answer(peer, source, request).await
            }
        };
        caller.respond(&response).await?;

        // The caller was just told that it is no longer a member, so close its connection.
        if matches!(response, RpcResponse::Removed(_)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
    }
    Ok(None)
}
