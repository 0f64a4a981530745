//! DNS in a Docker container on a kernel without NAT, in place of Docker's own resolver.
//!
//! That resolver listens at a random port of 127.0.0.11, and needs a DNAT rule to get the queries for port 53. Without
//! the rule, that port is free for us. We then do all of the resolver's work: the names on Docker's own networks,
//! links, and the container's `--dns`.
//!
//! Before version 24, dockerd serves the random port all the same, and a process that finds it there could look up any
//! name. So the sk_lookup program that leads queries to us closes the other ports of that address.

use std::sync::Arc;

use tokio::runtime::Handle;
use vxmesh_controlplane::node::Sandbox;

use super::address::OtherPorts;
use super::client::DnsClient;
use super::sandbox_sockets::SandboxSocketOpener;
use super::service::{DnsResponder, ReplacedResolver};
use super::sockets::{DnsServerTask, DnsSockets};
use super::stored::StoredSockets;
use crate::host::error::Error;
use crate::host::kernel::bridging;
use crate::host::sandbox::netns::Namespace;

/// Our sockets for port 53 of a Docker container.
#[derive(Debug)]
pub(super) struct ReplacementSockets(DnsSockets);

impl ReplacementSockets {
    /// Opens new sockets. Queries wait in them until they are served.
    pub(super) fn open(namespace: &Namespace) -> Result<ReplacementSockets, Error> {
        namespace.run(|| DnsSockets::open_new(None, OtherPorts::ClosedExceptApi)).map(ReplacementSockets)
    }

    /// The sockets for a container whose engine has set up its own resolver, or has failed to: the `early` ones, the
    /// previous daemon's, or new ones. `None` if the kernel has NAT, by which the engine's resolver takes the queries.
    pub(super) fn find(
        namespace: &Namespace,
        early: Option<ReplacementSockets>,
        stored: StoredSockets<'_>,
    ) -> Result<Option<ReplacementSockets>, Error> {
        let inherit = || namespace.run(|| DnsSockets::inherit(stored, OtherPorts::ClosedExceptApi));
        let sockets = match early {
            Some(early) => early,
            None if stored.has_resolver_sockets()
                && let Some(sockets) = inherit()? =>
            {
                ReplacementSockets(sockets)
            }
            None if bridging::may_lack_nat() => ReplacementSockets::open(namespace)?,
            None => return Ok(None),
        };

        // The probe may have failed for a moment, and dockerd may have an iptables that the daemon lacks.
        let get_queries = namespace.run(|| sockets.0.get_queries())?;
        Ok(get_queries.then_some(sockets))
    }

    /// Serves the sockets once dockerd has described the container, and keeps them for the next daemon.
    pub(super) fn serve(
        self,
        runtime: &Handle,
        service: &Arc<DnsResponder>,
        sandbox: &Sandbox,
        stored: StoredSockets<'_>,
        until_labels_are_read: impl Future<Output = ()> + Send + 'static,
    ) -> Result<DnsServerTask, Error> {
        let identity = stored.sandbox;
        let is_port_closed = self.0.is_redirected();
        let sockets = self.0.register(runtime)?;
        sockets.keep(stored);

        let client = DnsClient::Sandbox(identity);
        let opener = SandboxSocketOpener::new(sandbox.clone(), identity);
        service.replaced().insert(client.clone(), Arc::new(ReplacedResolver { opener, is_port_closed }));

        let service = service.clone();
        Ok(DnsServerTask::start(runtime, async move {
            until_labels_are_read.await;
            // Only the description has the container's links, which come before the cluster's names.
            service.engine_names.await_description(identity).await;
            sockets.serve(service, client).await;
        }))
    }
}
