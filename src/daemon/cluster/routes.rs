//! The routes of all hosts. A new network gets no subnet that a host of the cluster has another way to.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use tokio::time::timeout;

use super::Control;
use crate::core::cluster::release::Release;
use crate::core::cluster::rpc::{Request, Response};
use crate::host::error::{Error, blocking};
use crate::host::netlink::Netlink;
use crate::host::netns::Namespace;
use crate::host::underlay;

/// How long other hosts may take to answer.
const PATIENCE: Duration = Duration::from_millis(500);
/// Most routes that a host tells.
const MOST: usize = 1000;

impl Control {
    /// The destinations of this host's own routes, without default routes.
    pub(in crate::daemon) fn host_routes(&self) -> Result<Vec<IpNet>, Error> {
        self.own.run(|| underlay::host_routes(&Netlink::open()?))
    }

    /// Subnets that a network must not get unless somebody asks for them: the destinations of the routes of
    /// this host, and of all others that answer. Blocks.
    pub(in crate::daemon) fn taken_subnets(&self) -> Result<Vec<IpNet>, Error> {
        let (others, pools) = {
            let machine = &self.lock().host.machine;
            let known = machine.up().into_iter().filter(|id| *id != machine.me());
            let known = known.filter(|id| machine.release_of(id) >= Release::WITH_EXTENSIONS);
            let others: Vec<_> = known.filter_map(|id| machine.contact(&id)).collect();
            (others, machine.pools().map(|pools| pools.pools.clone()).unwrap_or_default())
        };
        let mut taken = self.host_routes()?;
        let mut elsewhere = self.own.run(|| underlay::all_host_routes(&Netlink::open()?))?;
        elsewhere.extend(self.runtime.block_on(self.ask_for_routes(&others)));
        // A company's route to 10.0.0.0/8 would leave no subnet.
        let covers = |net: &IpNet| pools.iter().any(|pool| net.contains(&IpNet::from(*pool)));
        taken.extend(elsewhere.into_iter().filter(|net| !covers(net)));
        Ok(taken)
    }

    async fn ask_for_routes(&self, hosts: &[([u8; 32], SocketAddr)]) -> Vec<IpNet> {
        let asked = hosts.iter().map(|(exchange, at)| async move {
            match timeout(PATIENCE, self.ask(exchange, *at, &Request::Routes)).await {
                Ok(Ok(Response::Routes(routes))) => routes,
                _ => Vec::new(),
            }
        });
        join_all(asked).await.concat()
    }
}

/// Answers another host.
pub(super) async fn tell() -> Response {
    let read = || Namespace::own()?.run(|| underlay::all_host_routes(&Netlink::open()?));
    match blocking(read).await {
        Ok(mut routes) => {
            routes.truncate(MOST);
            Response::Routes(routes)
        }
        Err(e) => Response::Refused(e.to_string()),
    }
}
