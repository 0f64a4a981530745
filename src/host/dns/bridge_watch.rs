//! Finds the resolvers of a container's bridges. The engine may connect a bridge before vxmesh's network, after it, or
//! while the container runs, and tells a plug-in of none.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use vxmesh_datapath::wire::protocol::Protocol;

use super::address::{RESOLVER_IP, RESOLVER_PORT};
use super::bridge::BridgeResolvers;
use super::client::DnsClient;
use super::nftables::bridge::DnsRedirect;
use super::service::DnsResponder;
use super::sockets::{DnsServerTask, DnsSockets};
use crate::host::error::Error;
use crate::host::net::netlink::{KernelEvents, Netlink};
use crate::host::sandbox::sockets::listening_here;
use crate::host::thread_pools::blocking;

/// A bridge's resolver starts after the container has its address, and only some tens of milliseconds before the
/// container's first query. This is also the least time between two looks, whatever the container does.
const BRIDGE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After this time, the looks get rarer: most bridges without a resolver, such as Podman's default one, never get one.
const BRIDGE_FAST_POLL_PERIOD: Duration = Duration::from_secs(1);
/// After this time, only a new address makes us look again.
const BRIDGE_POLL_PERIOD: Duration = Duration::from_secs(60);
/// The most resolvers of one container.
const MAX_BRIDGE_RESOLVERS: usize = 16;

/// The state of one sandbox's search.
pub(super) struct BridgeWatch {
    bridges: Arc<BridgeResolvers>,
    service: Arc<DnsResponder>,
    client: DnsClient,
    runtime: Handle,
    /// DNAT cannot lead IPv6 to 127.0.0.11, so there is a server at ::1, with these ports for UDP and TCP.
    ipv6: Option<(DnsServerTask, [u16; 2])>,
}

impl BridgeWatch {
    pub(super) fn new(
        bridges: Arc<BridgeResolvers>,
        service: Arc<DnsResponder>,
        client: DnsClient,
        runtime: Handle,
    ) -> BridgeWatch {
        BridgeWatch { bridges, service, client, runtime, ipv6: None }
    }

    /// Follows the sandbox's addresses until the task is dropped.
    pub(super) async fn run(mut self, events: KernelEvents) {
        let mut changed = Instant::now();
        loop {
            let looked = blocking(move || {
                let is_complete = self.look();
                Ok((self, is_complete))
            });
            let Ok((watch, is_complete)) = looked.await else { return };
            self = watch;
            let waited = changed.elapsed();
            let patience = match waited {
                _ if is_complete || waited > BRIDGE_POLL_PERIOD => Duration::MAX,
                _ if waited > BRIDGE_FAST_POLL_PERIOD => waited / 4,
                _ => Duration::ZERO,
            };
            sleep(BRIDGE_POLL_INTERVAL).await;
            if timeout(patience, events.changed()).await.is_ok() {
                changed = Instant::now();
            }
        }
    }

    /// Redirects the resolvers that are there. Returns whether no other one can be expected. Blocks.
    pub(super) fn look(&mut self) -> bool {
        let subnets = self.bridges.namespace.run(|| Netlink::open()?.veth_subnets()).unwrap_or_default();
        // Only sockets that are bound to the bridge's address: one at 0.0.0.0 is the user's own server.
        let listeners = if subnets.is_empty() { Vec::new() } else { listening_here(Protocol::Udp).unwrap_or_default() };
        let servers = listeners.iter().filter(|at| at.port() == RESOLVER_PORT).map(SocketAddr::ip);
        let on_bridges = servers.filter(|ip| !ip.is_unspecified() && subnets.iter().any(|net| net.contains(ip)));
        let resolvers: Vec<IpAddr> = on_bridges.take(MAX_BRIDGE_RESOLVERS).collect();
        let redirects = resolvers.iter().map(|resolver| self.redirect_of(*resolver)).collect();
        self.bridges.redirect(redirects);
        subnets.iter().all(|net| resolvers.iter().any(|ip| net.contains(ip)))
    }

    fn redirect_of(&mut self, resolver: IpAddr) -> Result<DnsRedirect, Error> {
        if resolver.is_ipv4() {
            return Ok(DnsRedirect { resolver, to: RESOLVER_IP.into(), ports: [RESOLVER_PORT; 2] });
        }
        let ports = match &self.ipv6 {
            Some((_, ports)) => *ports,
            None => {
                let (sockets, ports) = self.bridges.namespace.run(|| DnsSockets::open_ipv6(&self.runtime))?;
                let serving = sockets.serve(self.service.clone(), self.client.clone());
                self.ipv6 = Some((DnsServerTask::start(&self.runtime, serving), ports));
                ports
            }
        };
        Ok(DnsRedirect { resolver, to: Ipv6Addr::LOCALHOST.into(), ports })
    }
}
