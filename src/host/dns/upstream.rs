//! Sends one DNS query to an upstream resolver, from the daemon's own namespace or from a sandbox.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tokio::net::{TcpSocket, UdpSocket};
use vxmesh_controlplane::dns::DnsTransport;
use vxmesh_controlplane::dns::forward::{UpstreamAttempt, UpstreamOutcome};

use super::framing::{read_message, write_message};
use super::sandbox_sockets::SandboxSocketOpener;

/// The receive buffer. We advertise an EDNS payload size of 1232 bytes at most.
const MAX_UPSTREAM_DATAGRAM: usize = 4096;
/// After this many datagrams that are no answer, a resolver counts as failed: an attacker may be guessing query IDs.
const MAX_BOGUS_RESPONSES: usize = 32;

/// Sends a query, from the `sandbox` if there is one. `judge` decides what each reply is. An error means that the
/// resolver could not be reached.
pub(super) async fn exchange(
    transport: DnsTransport,
    attempt: &UpstreamAttempt,
    sandbox: Option<&SandboxSocketOpener>,
    judge: impl FnMut(Vec<u8>) -> UpstreamOutcome,
) -> io::Result<UpstreamOutcome> {
    match transport {
        DnsTransport::Datagram(_) | DnsTransport::DatagramOnly(_) => by_datagram(attempt, sandbox, judge).await,
        DnsTransport::Tcp => by_connection(attempt, sandbox).await.map(judge),
    }
}

/// Asks from a new socket, and so from a random port. The socket is connected: the kernel then drops datagrams from
/// other addresses, and reports an ICMP port unreachable as ECONNREFUSED.
async fn by_datagram(
    attempt: &UpstreamAttempt,
    sandbox: Option<&SandboxSocketOpener>,
    mut judge: impl FnMut(Vec<u8>) -> UpstreamOutcome,
) -> io::Result<UpstreamOutcome> {
    let any = match attempt.upstream.ip() {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = open(sandbox, move || std::net::UdpSocket::bind((any, 0))).await?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;

    socket.connect(attempt.upstream).await?;
    socket.send(&attempt.message).await?;
    for _ in 0..MAX_BOGUS_RESPONSES {
        let mut answer = Vec::with_capacity(MAX_UPSTREAM_DATAGRAM);
        socket.recv_buf(&mut answer).await?;
        let heard = judge(answer);
        if heard != UpstreamOutcome::Noise {
            return Ok(heard);
        }
    }
    Ok(UpstreamOutcome::Noise)
}

async fn by_connection(attempt: &UpstreamAttempt, sandbox: Option<&SandboxSocketOpener>) -> io::Result<Vec<u8>> {
    let new_socket = if attempt.upstream.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let mut stream = open(sandbox, new_socket).await?.connect(attempt.upstream).await?;
    write_message(&mut stream, &attempt.message).await?;
    read_message(&mut stream, usize::from(u16::MAX)).await
}

async fn open<S: Send + 'static>(
    sandbox: Option<&SandboxSocketOpener>,
    open_here: impl FnOnce() -> io::Result<S> + Send + 'static,
) -> io::Result<S> {
    match sandbox {
        Some(sandbox) => sandbox.open(open_here).await,
        None => open_here(),
    }
}
