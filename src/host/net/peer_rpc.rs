//! The RPC transport between nodes: Noise over TCP, one connection for each request.
//!
//! An unauthenticated peer costs one handshake message. Callers that prove neither membership nor the token get no byte
//! in return.
//!
//! The timeouts are those of a LAN. Each connection adds its `slack`, which follows the measured round-trip time.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::noise::{HandshakeKind, RpcHandshake, opening};
use vxmesh_controlplane::cluster::secret::session::RpcSession;
use vxmesh_controlplane::cluster::secret::token::{ClusterTag, JoinToken};

/// How long a connection and its handshake may take.
const RPC_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an exchange may take after that.
const RPC_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new host begins further attempts at a member that is too busy.
const JOIN_RETRY_TIME: Duration = Duration::from_secs(10);
/// The first pause between these attempts. It doubles, up to a second.
const JOIN_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The attempts after which a token counts as wrong. They span 750 ms.
const JOIN_MAX_REFUSALS: u32 = 5;
/// How long an answer may take if it waits for other hosts.
pub(crate) const RPC_QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// How a caller authenticates itself, and the host that it calls.
#[derive(Clone, Copy)]
pub(crate) enum RpcProof<'a> {
    /// As a member, to the member with this X25519 key.
    Member(ClusterTag, &'a [u8; 32]),
    Token(&'a JoinToken),
}

/// The cause of an error of [`join`] if the host has another token.
#[derive(Debug, thiserror::Error)]
#[error("the token was not accepted")]
struct WrongToken;

/// Sends a request to join the cluster to the host `at`, authenticated by the join token, and returns its response.
///
/// When many hosts join at once, an overloaded member closes connections, just as it does for a wrong token. So each
/// such failure is retried with backoff. The token counts as wrong if no handshake succeeds, and several end promptly.
pub(crate) async fn join(
    me: &NodeIdentity,
    token: &JoinToken,
    at: SocketAddr,
    request: &RpcRequest,
) -> io::Result<RpcResponse> {
    let deadline = Instant::now() + JOIN_RETRY_TIME;
    let mut is_accepted = false;
    let mut refusals = 0;
    let mut pause = JOIN_RETRY_PAUSE;

    loop {
        let start = Instant::now();
        let stream = timeout(RPC_HANDSHAKE_TIMEOUT, TcpStream::connect(at)).await??;
        // Extend the timeouts by four round trips. TCP's handshake is the only one that a new host has measured.
        let connection = RpcClientConnection::over(me, RpcProof::Token(token), stream, 4 * start.elapsed()).await;
        is_accepted |= connection.is_ok();

        let error = match async { connection?.ask(request).await }.await {
            Err(e) if is_hang_up(&e) || e.kind() == ErrorKind::TimedOut => e,
            answer => return answer,
        };

        // A member ends the handshake of a wrong token at once. A timeout says nothing about the token.
        if !is_accepted && start.elapsed() < RPC_HANDSHAKE_TIMEOUT {
            refusals += 1;
        }
        if refusals == JOIN_MAX_REFUSALS {
            return Err(io::Error::other(WrongToken));
        }
        if Instant::now() >= deadline {
            return Err(error);
        }

        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(Duration::from_secs(1));
    }
}

pub(crate) fn is_wrong_token(e: &io::Error) -> bool {
    e.get_ref().is_some_and(|cause| cause.is::<WrongToken>())
}

/// After [`join`]: the host stays too busy.
pub(crate) fn is_hang_up(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
}

/// The caller's side of an authenticated connection.
#[derive(Debug)]
pub(crate) struct RpcClientConnection {
    stream: TcpStream,
    session: RpcSession,
    slack: Duration,
}

impl RpcClientConnection {
    pub(crate) async fn connect(
        me: &NodeIdentity,
        proof: RpcProof<'_>,
        at: SocketAddr,
        slack: Duration,
    ) -> io::Result<Self> {
        let connect = async { Self::over(me, proof, TcpStream::connect(at).await?, slack).await };
        timeout(RPC_HANDSHAKE_TIMEOUT + slack, connect).await?
    }

    /// Runs the handshake on a connection, which may lead through a relay.
    pub(crate) async fn over(
        me: &NodeIdentity,
        proof: RpcProof<'_>,
        mut stream: TcpStream,
        slack: Duration,
    ) -> io::Result<Self> {
        let (kind, mut handshake) = match proof {
            RpcProof::Member(tag, peer) => {
                (HandshakeKind::Member, RpcHandshake::initiate_member(me, peer, tag, &seed()?))
            }
            RpcProof::Token(token) => (HandshakeKind::Join, RpcHandshake::initiate_join(me, token, &seed()?)),
        };
        stream.set_nodelay(true)?;
        timeout(RPC_HANDSHAKE_TIMEOUT + slack, async {
            // One write: with TCP_NODELAY, the first byte would take a segment and an ACK of its own in each sync.
            let first_message = handshake.write().map_err(broken)?;
            stream.write_all(&[&[kind as u8], &first_message[..]].concat()).await?;
            run_handshake(&mut stream, &mut handshake, false).await
        })
        .await??;
        Ok(RpcClientConnection { stream, session: handshake.into_session().map_err(broken)?, slack })
    }

    pub(crate) async fn ask(mut self, request: &RpcRequest) -> io::Result<RpcResponse> {
        let time_limit = match request {
            RpcRequest::Leave(_) | RpcRequest::Question(_) => RPC_QUORUM_TIMEOUT,
            // While a fleet joins, the member also syncs with all that it has admitted. Asking again would add to that.
            RpcRequest::Join { .. } => RPC_QUORUM_TIMEOUT,
            _ => RPC_REQUEST_TIMEOUT,
        };
        timeout(time_limit + self.slack, async {
            send(&mut self.stream, &mut self.session, request).await?;
            let answer = receive(&mut self.stream, &mut self.session).await?;
            decode(&answer.ok_or(ErrorKind::UnexpectedEof)?)
        })
        .await?
    }

    /// Sends [`RpcRequest::Park`] or [`RpcRequest::Through`], and returns the connection for another handshake.
    pub(crate) async fn hand_to_relay(mut self, request: &RpcRequest) -> io::Result<TcpStream> {
        let answer = timeout(RPC_HANDSHAKE_TIMEOUT + self.slack, async {
            send(&mut self.stream, &mut self.session, request).await?;
            // Exactly one frame: a caller's handshake may follow at once.
            let length = self.stream.read_u16().await?;
            let mut frame = vec![0; 2 + usize::from(length)];
            frame[..2].copy_from_slice(&length.to_be_bytes());
            self.stream.read_exact(&mut frame[2..]).await?;
            let message = self.session.open(&mut &frame[..]).map_err(broken)?;
            decode::<RpcResponse>(&message.ok_or(ErrorKind::InvalidData)?)
        });
        match answer.await?? {
            RpcResponse::Done => Ok(self.stream),
            RpcResponse::Refused(why) => Err(io::Error::other(why)),
            _ => Err(ErrorKind::PermissionDenied.into()),
        }
    }
}

/// The server's side of an authenticated connection.
#[derive(Debug)]
pub(crate) struct RpcServerConnection {
    stream: TcpStream,
    session: RpcSession,
    /// Whether the host has used the token instead of a member's key.
    pub(crate) by_token: bool,
    pub(crate) slack: Duration,
}

impl RpcServerConnection {
    /// Runs the responder's side of the Noise handshake on an inbound RPC connection. A joining host must have `token`.
    /// Any other caller needs an X25519 key that `is_known` as a present or former member's. `slack` is added to each
    /// timeout, to allow for long round trips.
    pub(crate) async fn accept(
        mut stream: TcpStream,
        me: &NodeIdentity,
        token: &JoinToken,
        is_known: impl Fn(&[u8; 32]) -> bool,
        slack: Duration,
    ) -> io::Result<RpcServerConnection> {
        timeout(RPC_HANDSHAKE_TIMEOUT + slack, async {
            stream.set_nodelay(true)?;

            // The first byte says which of the two handshakes follows.
            let kind = opening(stream.read_u8().await?).ok_or(ErrorKind::InvalidData)?;
            let by_token = kind == HandshakeKind::Join;
            let mut handshake = match kind {
                // Members use only the token's tag, which identifies the cluster and is no secret.
                HandshakeKind::Member => RpcHandshake::respond_member(me, token.tag(), &seed()?),
                HandshakeKind::Join => RpcHandshake::respond_join(me, token, &seed()?),
            };
            if !by_token {
                read_handshake(&mut stream, &mut handshake).await?;
                // Anybody can make a key, so do not reply to an unknown one.
                if !handshake.peer_static().is_some_and(|key| is_known(&key)) {
                    return Err(ErrorKind::PermissionDenied.into());
                }
            }

            // The last argument says whether we send next, as we do after reading a member's first message.
            run_handshake(&mut stream, &mut handshake, !by_token).await?;
            let session = handshake.into_session().map_err(broken)?;
            Ok(RpcServerConnection { stream, session, by_token, slack })
        })
        .await?
    }

    /// The host's X25519 public key.
    pub(crate) fn exchange(&self) -> [u8; 32] {
        self.session.peer_static()
    }

    /// The host's next request; `None` when there are no more. A request of a later version gets an answer
    /// that says so.
    pub(crate) async fn request(&mut self) -> io::Result<Option<RpcRequest>> {
        loop {
            let message =
                timeout(RPC_REQUEST_TIMEOUT + self.slack, receive(&mut self.stream, &mut self.session)).await??;
            let Some(message) = message else { return Ok(None) };
            if let Ok(request) = decode(&message) {
                return Ok(Some(request));
            }
            let program = env!("CARGO_PKG_VERSION");
            self.respond(&RpcResponse::Refused(format!(
                "the remote host runs vxmesh {program}, which does not support this request: upgrade it"
            )))
            .await?;
        }
    }

    /// The connection without its session, for a relay.
    pub(crate) fn into_stream(self) -> TcpStream {
        self.stream
    }

    pub(crate) async fn respond(&mut self, response: &RpcResponse) -> io::Result<()> {
        timeout(RPC_REQUEST_TIMEOUT + self.slack, send(&mut self.stream, &mut self.session, response)).await?
    }
}

async fn run_handshake(stream: &mut TcpStream, handshake: &mut RpcHandshake, mut my_turn: bool) -> io::Result<()> {
    while !handshake.is_finished() {
        if my_turn {
            stream.write_all(&handshake.write().map_err(broken)?).await?;
        } else {
            read_handshake(stream, handshake).await?;
        }
        my_turn = !my_turn;
    }
    Ok(())
}

async fn read_handshake(stream: &mut TcpStream, handshake: &mut RpcHandshake) -> io::Result<()> {
    let mut message = vec![0; handshake.expected_len()];
    stream.read_exact(&mut message).await?;
    handshake.read(&message).map_err(broken)
}

async fn send<T: Serialize>(stream: &mut TcpStream, session: &mut RpcSession, message: &T) -> io::Result<()> {
    let bytes = postcard::to_vec(message).map_err(broken)?;
    stream.write_all(&session.seal(&bytes).map_err(broken)?).await
}

/// Returns the next message, or `None` if the other host has closed the connection.
async fn receive(stream: &mut TcpStream, session: &mut RpcSession) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = [0; 16 << 10];
    loop {
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            return Ok(None);
        }
        let mut input = &buffer[..read];
        if let Some(message) = session.open(&mut input).map_err(broken)? {
            // One message at a time: nothing may follow it unasked.
            return if input.is_empty() { Ok(Some(message)) } else { Err(ErrorKind::InvalidData.into()) };
        }
    }
}

fn decode<T: DeserializeOwned>(message: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(message) {
        Ok((message, [])) => Ok(message),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            "the message is corrupt, or comes from a newer version of vxmesh",
        )),
    }
}

fn seed() -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(io::Error::other)?;
    Ok(seed)
}

fn broken(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.to_string())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const TAG: ClusterTag = ClusterTag(*b"mesh1");
    const NO_SLACK: Duration = Duration::ZERO;

    fn identity(n: u8) -> NodeIdentity {
        NodeIdentity::from_seed(&[n; 32])
    }

    async fn serve(listener: TcpListener) -> io::Result<Option<RpcRequest>> {
        serve_one(listener.accept().await?.0).await
    }

    /// Host 2 authenticates one caller, and answers one request. Host 1 is a member.
    async fn serve_one(stream: TcpStream) -> io::Result<Option<RpcRequest>> {
        let is_known = |key: &[u8; 32]| *key == identity(1).x25519_public();
        let token = JoinToken::new([7; 32], TAG);
        let mut caller = RpcServerConnection::accept(stream, &identity(2), &token, is_known, NO_SLACK).await?;
        let request = caller.request().await?;
        caller.respond(&RpcResponse::Done).await?;
        Ok(request)
    }

    async fn listen() -> (SocketAddr, tokio::task::JoinHandle<io::Result<Option<RpcRequest>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        (at, tokio::spawn(serve(listener)))
    }

    #[tokio::test]
    async fn a_member_is_answered() {
        let (at, served) = listen().await;
        let peer = identity(2).x25519_public();
        let connection =
            RpcClientConnection::connect(&identity(1), RpcProof::Member(TAG, &peer), at, NO_SLACK).await.unwrap();
        let answer = connection.ask(&RpcRequest::Ping).await.unwrap();
        assert_eq!(answer, RpcResponse::Done);
        assert_eq!(served.await.unwrap().unwrap(), Some(RpcRequest::Ping));
    }

    #[tokio::test]
    async fn a_key_that_is_no_members_gets_not_a_byte() {
        let (at, served) = listen().await;
        let peer = identity(2).x25519_public();
        let mut handshake = RpcHandshake::initiate_member(&identity(3), &peer, TAG, &[9; 32]);
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all(&[HandshakeKind::Member as u8]).await.unwrap();
        stream.write_all(&handshake.write().unwrap()).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        assert!(answer.is_empty(), "{answer:?}");
        assert_eq!(served.await.unwrap().unwrap_err().kind(), ErrorKind::PermissionDenied);
    }

    #[tokio::test]
    async fn a_join_is_tried_again_if_the_member_is_too_busy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let _ignored = listener.accept().await?;
            serve(listener).await
        });
        let answer = join(&identity(3), &JoinToken::new([7; 32], TAG), at, &RpcRequest::Ping).await;
        assert_eq!(answer.unwrap(), RpcResponse::Done);
    }

    #[tokio::test]
    async fn a_member_that_sheds_connections_is_not_taken_to_refuse_the_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(async move {
            // Its table of handshakes is full, then that of connections, then the first again.
            for has_room in [false, false, true, false, false] {
                let (stream, token) = (listener.accept().await?.0, JoinToken::new([7; 32], TAG));
                if has_room {
                    RpcServerConnection::accept(stream, &identity(2), &token, |_| false, NO_SLACK).await?;
                }
            }
            serve(listener).await
        });
        let answer = join(&identity(3), &JoinToken::new([7; 32], TAG), at, &RpcRequest::Ping).await;
        assert_eq!(answer.unwrap(), RpcResponse::Done);
    }

    #[tokio::test]
    #[ignore = "takes eleven seconds"]
    async fn a_join_waits_for_a_member_that_is_slow_to_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let token = || JoinToken::new([7; 32], TAG);
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await?;
            let mut caller = RpcServerConnection::accept(stream, &identity(2), &token(), |_| false, NO_SLACK).await?;
            caller.request().await?;
            tokio::time::sleep(RPC_REQUEST_TIMEOUT + Duration::from_secs(1)).await;
            caller.respond(&RpcResponse::Done).await
        });
        let request = RpcRequest::Join { exchange: identity(3).x25519_public(), entries: Vec::new() };
        assert_eq!(join(&identity(3), &token(), at, &request).await.unwrap(), RpcResponse::Done);
    }

    #[tokio::test]
    #[ignore = "takes three seconds"]
    async fn both_ends_of_a_slow_path_wait_for_the_handshake() {
        let slack = Duration::from_secs(60);
        let (relay, server) = (TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await);
        let (relay, server) = (relay.unwrap(), server.unwrap());
        let (at, behind) = (relay.local_addr().unwrap(), server.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut near, mut far) = (relay.accept().await?.0, TcpStream::connect(behind).await?);
            tokio::time::sleep(RPC_HANDSHAKE_TIMEOUT + Duration::from_millis(200)).await;
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        });
        tokio::spawn(async move {
            let (stream, token) = (server.accept().await?.0, JoinToken::new([7; 32], TAG));
            let mut caller = RpcServerConnection::accept(stream, &identity(2), &token, |_| true, slack).await?;
            caller.request().await?;
            caller.respond(&RpcResponse::Done).await
        });
        let peer = identity(2).x25519_public();
        let connection = RpcClientConnection::connect(&identity(1), RpcProof::Member(TAG, &peer), at, slack).await;
        assert_eq!(connection.unwrap().ask(&RpcRequest::Ping).await.unwrap(), RpcResponse::Done);
    }

    #[tokio::test]
    async fn who_joins_must_have_the_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(async move { while serve_one(listener.accept().await.unwrap().0).await.is_err() {} });
        let wrong = join(&identity(3), &JoinToken::new([8; 32], TAG), at, &RpcRequest::Ping).await;
        assert!(is_wrong_token(&wrong.unwrap_err()));
        let right = join(&identity(3), &JoinToken::new([7; 32], TAG), at, &RpcRequest::Ping).await;
        assert_eq!(right.unwrap(), RpcResponse::Done);
    }
}
