//! DNS in a container that is also on a bridge of Podman, which has a resolver of its own: aardvark-dns, or dnsmasq
//! with CNI.
//!
//! Podman writes both resolvers into resolv.conf, in any order. Each says NXDOMAIN to the other's names, and musl asks
//! both at once. A DNAT rule therefore leads queries for the bridge's resolver to ours, and ours asks the bridge's for
//! all names that the cluster does not have.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Name;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;
use vxmesh_controlplane::dns::forward::{self, UPSTREAM_ATTEMPT_TIMEOUT};
use vxmesh_controlplane::dns::{DnsTransport, MAX_DNS_UDP_LEN};

use super::framing::{read_message, write_message};
use super::nftables::bridge::{self as nft, BRIDGE_QUERY_MARK, DnsRedirect};
use crate::host::error::Error;
use crate::host::sandbox::netns::Namespace;
use crate::host::thread_pools::blocking;

/// The search domain of Podman's bridges. No resolver outside knows it.
const PODMAN_DOMAIN: &str = ".dns.podman.";

/// Whether a query asks for a name that a bridge's resolver never forwards.
pub(super) fn is_podman_query(query: &[u8]) -> bool {
    let (Ok(query), Ok(domain)) = (Message::from_vec(query), Name::from_ascii(&PODMAN_DOMAIN[1..])) else {
        return false;
    };
    query.queries.first().is_some_and(|query| domain.zone_of(query.name()))
}

/// The resolvers of one sandbox's bridges.
#[derive(Debug)]
pub(super) struct BridgeResolvers {
    pub(super) namespace: Namespace,
    addresses: ArcSwap<Vec<IpAddr>>,
    rules: Mutex<RedirectState>,
    /// Why the rules cannot be changed.
    failure: ArcSwap<Option<String>>,
    /// Each new socket takes a thread for a moment. A container that floods its resolver gets one at a time.
    opening: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct RedirectState {
    installed: Vec<DnsRedirect>,
    is_closed: bool,
}

impl BridgeResolvers {
    pub(super) fn new(namespace: Namespace) -> BridgeResolvers {
        let (addresses, rules, failure, opening) = Default::default();
        BridgeResolvers { namespace, addresses, rules, failure, opening }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.addresses.load().is_empty()
    }

    pub(super) fn failure(&self) -> Option<String> {
        (**self.failure.load()).clone()
    }

    /// Replaces the resolvers, and the rules that lead their queries to us. Blocks.
    pub(super) fn redirect(&self, wanted: Result<Vec<DnsRedirect>, Error>) {
        let mut rules = self.rules();
        if rules.is_closed {
            return;
        }
        let done = wanted.and_then(|wanted| {
            let mut addresses: Vec<IpAddr> = wanted.iter().map(|redirect| redirect.resolver).collect();
            // A resolver gives the same answers at its addresses of both families.
            if addresses.iter().any(IpAddr::is_ipv4) {
                addresses.retain(IpAddr::is_ipv4);
            }
            self.addresses.store(Arc::new(addresses));
            if wanted != rules.installed {
                self.namespace.run(|| nft::replace(&wanted))?;
                rules.installed = wanted;
            }
            Ok(())
        });
        let failure = done.err().map(|e| {
            format!(
                "cluster names may not resolve while the container is also on the engine's bridge network ({e}): \
                 disconnect the container from that network"
            )
        });
        self.failure.store(Arc::new(failure));
    }

    /// Gives the queries back to the bridges' resolvers, for good. Blocks.
    pub(super) fn close(&self) {
        let mut rules = self.rules();
        rules.is_closed = true;
        if !rules.installed.is_empty()
            && let Err(e) = self.namespace.run(|| nft::replace(&[]))
        {
            tracing::warn!("DNS may fail in a detached container: {e}");
        }
    }

    fn rules(&self) -> MutexGuard<'_, RedirectState> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer of the bridges' resolvers. `None` if the host's may know better: an internal bridge has no names of
    /// the outside.
    pub(super) async fn ask(self: &Arc<Self>, transport: DnsTransport, query: &[u8]) -> Option<Vec<u8>> {
        let mut denial = None;
        for resolver in self.addresses.load_full().iter() {
            let exchange = self.exchange(forward::at(*resolver), transport, query);
            let Ok(Ok(answer)) = timeout(UPSTREAM_ATTEMPT_TIMEOUT, exchange).await else { continue };
            let Ok(message) = Message::from_vec(&answer) else { continue };
            let name = message.queries.first().map(|query| query.name().to_lowercase().to_ascii());
            match message.metadata.response_code {
                _ if answer.get(..2) != query.get(..2) => {}
                ResponseCode::NoError => return Some(answer),
                ResponseCode::NXDomain if name.is_some_and(|name| name.ends_with(PODMAN_DOMAIN)) => {
                    denial = Some(answer);
                }
                _ => {}
            }
        }
        denial
    }

    /// Asks from the container's namespace: aardvark-dns chooses names and upstream resolvers by the source address.
    async fn exchange(self: &Arc<Self>, to: SocketAddr, transport: DnsTransport, query: &[u8]) -> io::Result<Vec<u8>> {
        let kind = if transport == DnsTransport::Tcp { Type::STREAM } else { Type::DGRAM };
        let this = self.clone();
        let turn = self.opening.lock().await;
        let socket = blocking(move || Ok(this.namespace.run_io(|| marked_socket(to, kind)))).await??;
        drop(turn);

        if transport == DnsTransport::Tcp {
            let mut stream = TcpSocket::from_std_stream(socket.into()).connect(to).await?;
            write_message(&mut stream, query).await?;
            return read_message(&mut stream, usize::from(u16::MAX)).await;
        }

        let socket = UdpSocket::from_std(socket.into())?;
        socket.connect(to).await?;
        socket.send(query).await?;
        let mut answer = Vec::with_capacity(usize::from(MAX_DNS_UDP_LEN));
        socket.recv_buf(&mut answer).await?;
        Ok(answer)
    }
}

/// A socket whose queries our DNAT rules let pass.
fn marked_socket(to: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None)?;
    socket.set_mark(BRIDGE_QUERY_MARK)?;
    Ok(socket)
}
