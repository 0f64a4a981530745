//! Keeps a DNS server at 127.0.0.11 in each container. [`ContainerDns::serve`] reconciles the sockets with the
//! attachments after every change and once a second, so a failed step is retried.

pub(in crate::daemon) mod gateway;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{Attachment, EngineLabels, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::{Id, NetworkRecord, check_name};

use crate::daemon::shared::state::{DaemonShared, locked};
use crate::host::dns::{DnsServer, GatewayResolvConfs, NetworkGateways, SandboxDnsSpec};
use crate::host::error::Error;
use crate::host::sandbox::interface::one_per_family;
use crate::host::sandbox::netns;
use crate::host::sandbox::scope::SandboxScope;

/// A sandbox whose queries wait for us. If it is not served when this is dropped, its engine gets them back.
pub(in crate::daemon) struct Intercepted<'a> {
    dns: &'a DnsServer,
    sandbox: Sandbox,
    identity: NamespaceId,
}

impl Drop for Intercepted<'_> {
    fn drop(&mut self) {
        self.dns.release(&self.sandbox, self.identity);
    }
}

#[derive(Debug)]
pub(in crate::daemon) struct ContainerDns {
    shared: Arc<DaemonShared>,
    /// The sandboxes in which DNS setup has failed, with the reason.
    unserved: Mutex<BTreeMap<NamespaceId, String>>,
    /// Held while they are written, so lock it before the state.
    gateway_files: Mutex<GatewayResolvConfs>,
}

impl ContainerDns {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> ContainerDns {
        let gateway_files = Mutex::new(GatewayResolvConfs::new(&shared.options.socket));
        ContainerDns { shared, unserved: Mutex::default(), gateway_files }
    }

    /// As [`ContainerDns::serve`], and follows the host's resolvers and the networks.
    pub(in crate::daemon) fn refresh(&self) -> Result<(), Error> {
        self.shared.dns.reload_resolvers();
        self.serve(SandboxScope::All);
        self.write_gateway_files()
    }

    /// Keeps each network's resolv.conf. Blocks.
    pub(in crate::daemon) fn write_gateway_files(&self) -> Result<(), Error> {
        let mut files = locked(&self.gateway_files);
        let networks: NetworkGateways = {
            let tables = &self.shared.lock().node.tables;
            // Another member has chosen the name, which becomes a path.
            let named = tables.networks().filter(|network| check_name("a network", &network.name).is_ok());
            named.map(|network| (network.name.clone(), gateways_of(network))).into_map()
        };
        files.sync(networks)
    }

    /// Sets up DNS in each sandbox of `scope` that needs it, removes it from the others there, and records failures.
    /// Blocks, in the sandboxes' namespaces.
    pub(in crate::daemon) fn serve(&self, scope: SandboxScope) {
        let DaemonShared { dns, store, runtime, .. } = &*self.shared;
        let failures = dns.serve(store, runtime, scope, || self.wanted(scope));

        let mut unserved = locked(&self.unserved);
        unserved.retain(|sandbox, _| !scope.contains(sandbox));
        unserved.extend(failures);
    }

    /// Lists the sandboxes in which to serve DNS, those with an attached endpoint, each with its resolv.conf files.
    fn wanted(&self, scope: SandboxScope) -> BTreeMap<NamespaceId, SandboxDnsSpec> {
        let state = self.shared.lock();
        let mut wanted: BTreeMap<NamespaceId, SandboxDnsSpec> = BTreeMap::new();
        for (id, attachment) in state.node.attachments.iter().filter(|(_, it)| scope.contains(&it.namespace)) {
            // There is no namespace to put a socket in for a VM, nor for an interface that its engine has not yet moved
            // out of the daemon's namespace.
            let elsewhere = match attachment.engine {
                true => attachment.namespace == self.shared.own.id(),
                false => matches!(attachment.sandbox, Sandbox::Tap(_)),
            };
            // An interface that is not open yet counts too, since it may be opened later.
            let is_attached = state.node.tables.port(id).is_some() || state.unopened.contains_key(id);
            if !is_attached || elsewhere {
                continue;
            }

            // `engine` says that a container engine configures the interface and has a resolver of its own, as Docker
            // does. An endpoint without that, but with a container's id, comes from the CNI or netavark plug-in.
            let engine = attachment.engine;
            let has_container = state.node.tables.get_endpoint(id).is_some_and(|endpoint| endpoint.container.is_some());
            let spec = wanted.entry(attachment.namespace).or_insert_with(|| SandboxDnsSpec {
                sandbox: attachment.sandbox.clone(),
                engine,
                by_plugin: has_container && !engine,
                files: BTreeSet::new(),
            });
            spec.files.extend(attachment.resolv_conf.clone());
        }
        wanted
    }

    /// Under rules about names, without NAT or beside a standby, waits for an engine's new sandbox, and takes its
    /// queries. The engine asks no plug-in between the interface's move and the start of the container's process, and
    /// [`ContainerDns::serve`] would be too late for the first query. But before the move, the engine spends some time
    /// on its own firewall rules. `keep_waiting` pauses between two looks, and ends the wait by returning false.
    pub(in crate::daemon) fn intercept(
        &self,
        endpoint: Id,
        attachment: &Attachment,
        keep_waiting: &dyn Fn() -> bool,
    ) -> Option<Intercepted<'_>> {
        let DaemonShared { dns, own, runtime, .. } = &*self.shared;
        // Labels that are still unknown may have such rules.
        let is_needed =
            attachment.labels == EngineLabels::Awaited || self.shared.lock().node.is_beside_standby(&endpoint);
        while is_needed || dns.needs_first_query(endpoint) {
            if let Some(namespace) = netns::of_engine(attachment).ok()?.filter(|found| found.id() != own.id()) {
                dns.intercept(runtime, &namespace);
                return Some(Intercepted { dns, sandbox: attachment.sandbox.clone(), identity: namespace.id() });
            }
            if !keep_waiting() {
                break;
            }
        }
        None
    }

    pub(in crate::daemon) fn has_failures(&self) -> bool {
        !locked(&self.unserved).is_empty()
    }

    /// Why DNS setup has failed in a sandbox, if it has.
    pub(in crate::daemon) fn failure(&self, sandbox: NamespaceId) -> Option<String> {
        locked(&self.unserved).get(&sandbox).cloned()
    }
}

fn gateways_of(network: &NetworkRecord) -> Vec<IpAddr> {
    one_per_family(network.pools.iter().map(|pool| pool.gateway).collect())
}
