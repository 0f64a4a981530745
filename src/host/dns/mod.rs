//! The embedded DNS server for service discovery: listens at 127.0.0.11:53 in each container's network namespace
//! (sandbox), and forwards other queries to upstream resolvers.
//!
//! | module | what it does |
//! | --- | --- |
//! | `address` | 127.0.0.11, and its ports |
//! | `bridge`, `bridge_watch` | DNS in front of the resolvers of Podman's bridges; finds those |
//! | `engine_resolver` | DNS in front of Docker's own resolver |
//! | `without_nat` | DNS in place of that resolver, where the kernel has no NAT |
//! | `relayed_queries` | the queries that wait for that resolver |
//! | `engine_names` | the names that Docker's resolver answers although the cluster has them |
//! | `engine_port` | the DNAT rule for that, and the filter that closes Docker's resolver under rules |
//! | `iptables`, `nftables` | those in each kind of firewall |
//! | `etc_netns` | /etc/netns/NAME, where `ip netns exec` takes files from |
//! | `nofollow` | symlink-safe access to a container's files |
//! | `sockets` | opens a sandbox's sockets inside its namespace, and serves them |
//! | `sandbox_sockets` | opens a socket there, to ask a resolver |
//! | `stored` | keeps them open while the daemon restarts |
//! | `sk_lookup` | BPF sk_lookup, so that the sockets need not bind port 53 |
//! | `service` | answers from what is published, forwards the rest |
//! | `query_log` | the answers that were sent, for `flows --dns` |
//! | `client`, `clients` | who sends a query; which names each one sees |
//! | `gates` | each client's rules about names; tells the data plane what an answer opens |
//! | `lookup` | resolves a name as a container would |
//! | `stub`, `container_files` | resolves a name inside a container, by its own resolv.conf; finds that file |
//! | `oci_bundle` | finds that of a gVisor container |
//! | `gateway_files` | a resolv.conf for each network, with its gateway |
//! | `upstream` | one exchange with a resolver |
//! | `framing` | the length prefix of DNS over TCP, and RCODE |
//! | `resolv` | resolv.conf: the host's, read; a sandbox's, written and restored |
//!
//! All sockets are served on the daemon's runtime.

mod address;
mod bridge;
mod bridge_watch;
mod client;
mod clients;
pub(crate) mod container_files;
mod engine_names;
mod engine_port;
mod engine_resolver;
pub(crate) mod etc_netns;
mod framing;
mod gates;
mod gateway_files;
mod iptables;
mod lookup;
mod nftables;
pub(crate) mod nofollow;
mod oci_bundle;
mod query_log;
mod relayed_queries;
mod resolv;
mod sandbox_sockets;
mod service;
pub(crate) mod sk_lookup;
mod sockets;
mod stored;
mod stub;
mod upstream;
mod without_nat;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use address::OtherPorts;
pub(crate) use address::{DOCKER_API_PORT, RESOLVER_IP};
use arc_swap::{ArcSwap, ArcSwapOption};
use bridge::BridgeResolvers;
use bridge_watch::BridgeWatch;
pub(crate) use client::DnsClient;
use clients::DnsClients;
pub(crate) use container_files::ResolverFiles;
pub(crate) use engine_names::{ComposeService, EngineContainer, EngineNames, JoinedNetwork, NameHolder};
use engine_port::EngineRedirect;
use engine_resolver::EngineDnsSockets;
pub(crate) use gateway_files::{GatewayResolvConfs, NetworkGateways};
pub(crate) use lookup::{DnsLookupError, look_up};
pub(crate) use query_log::{ClientAnswers, LoggedAnswer};
use resolv::ResolvConfRecord;
pub(crate) use resolv::{
    RESOLV_CONF_HEADER, followed_resolv_conf_path, host_resolvers, resolv_conf_path, sandbox_resolv_conf,
};
use service::DnsResponder;
use sockets::DnsServerTask;
use stored::StoredSockets;
pub(crate) use stub::{StubLookup, local_query, look_up_host, look_up_inside, look_up_within};
use tokio::runtime::Handle;
use tokio::sync::watch;
use without_nat::ReplacementSockets;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::forward;
use vxmesh_controlplane::node::{self, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::{Id, Tables};
use vxmesh_datapath::core::plan::PortId;

use super::error::Error;
use super::kernel::bridging;
use super::net::netlink::KernelEvents;
use super::process::fd_store::FdStore;
use super::sandbox::netns::{self, Namespace};
use super::sandbox::scope::SandboxScope;
use super::storage::store::{self, Store};

/// The DNS server of all sandboxes.
#[derive(Debug)]
pub(crate) struct DnsServer {
    pub(crate) service: Arc<DnsResponder>,
    fd_store: Arc<FdStore>,
    /// May be locked for long. Lock this before the state if both are needed.
    served: Mutex<ServedSandboxes>,
    /// The engines' sandboxes that have our sockets, with those that no task serves yet. Lock this last.
    early: Mutex<BTreeMap<NamespaceId, Option<EarlySockets>>>,
    /// The configured resolvers; the host's if empty.
    resolvers: ArcSwap<Vec<SocketAddr>>,
    /// See [`host_resolvers`].
    of_host: ArcSwap<Vec<IpAddr>>,
    /// Why the host's resolv.conf cannot be read.
    resolv_conf_error: ArcSwapOption<String>,
    /// The files of detached sandboxes that cannot be restored, each with the error.
    unrestored: ArcSwap<BTreeMap<PathBuf, String>>,
    /// The sandboxes whose first queries wait for their labels: an answer from before the rules would open nothing.
    paused: watch::Sender<BTreeSet<NamespaceId>>,
    /// The sandboxes in which [`DOCKER_API_PORT`] stays open under rules about names.
    pub(crate) with_docker_api: ArcSwap<BTreeSet<NamespaceId>>,
    /// Whether dockerd serves its resolver's port although it could not add the NAT rule for it.
    pub(crate) engine_serves_without_nat: AtomicBool,
}

/// The sockets of a sandbox that its engine is still setting up.
#[derive(Debug)]
enum EarlySockets {
    BeforeEngine(EngineDnsSockets),
    InPlaceOfEngine(ReplacementSockets),
}

#[derive(Debug, Default)]
struct ServedSandboxes {
    /// What each sandbox has needed at the last look.
    wanted: BTreeMap<NamespaceId, SandboxDnsSpec>,
    servers: BTreeMap<NamespaceId, DnsServerTask>,
    /// The served sandboxes of container engines, each with a DNAT rule of ours.
    with_dnat_rule: BTreeMap<NamespaceId, Arc<EngineRedirect>>,
    /// The files that were written, by their paths.
    files: BTreeMap<PathBuf, ResolvConfRecord>,
}

/// The DNS that an attached sandbox needs.
#[derive(Debug)]
pub(crate) struct SandboxDnsSpec {
    pub(crate) sandbox: Sandbox,
    /// Whether a container engine has a resolver there.
    pub(crate) engine: bool,
    /// Whether the CNI or netavark plug-in has attached it, so that it may be on the engine's bridges too.
    pub(crate) by_plugin: bool,
    /// Its resolv.conf files.
    pub(crate) files: BTreeSet<PathBuf>,
}

impl DnsServer {
    /// Loads the stored files, and serves nothing yet. `resolvers` are for names outside the
    /// cluster; the host's if there are none.
    pub(crate) fn open(store: &Store, fd_store: Arc<FdStore>, resolvers: &[IpAddr]) -> Result<DnsServer, Error> {
        let files = store.all::<ResolvConfRecord>(store::RESOLV_CONFS)?;
        let files = files.into_iter().map(|(path, written)| (path.into(), written)).into_map();
        let names = DnsServer {
            service: Arc::default(),
            fd_store,
            served: Mutex::new(ServedSandboxes { files, ..ServedSandboxes::default() }),
            early: Mutex::default(),
            resolvers: ArcSwap::default(),
            of_host: ArcSwap::default(),
            resolv_conf_error: ArcSwapOption::empty(),
            unrestored: ArcSwap::default(),
            paused: watch::Sender::default(),
            with_docker_api: ArcSwap::default(),
            engine_serves_without_nat: AtomicBool::new(false),
        };
        names.set_resolvers(resolvers);
        Ok(names)
    }

    /// The configured resolvers; empty if the host's are used.
    pub(crate) fn resolvers(&self) -> Vec<IpAddr> {
        self.resolvers.load().iter().map(SocketAddr::ip).collect()
    }

    /// The resolvers that the host's resolv.conf has named last. Docker gives them to its containers.
    pub(crate) fn host_resolvers(&self) -> Vec<IpAddr> {
        self.of_host.load().to_vec()
    }

    /// Replaces the configured resolvers.
    pub(crate) fn set_resolvers(&self, resolvers: &[IpAddr]) {
        self.resolvers.store(Arc::new(resolvers.iter().copied().map(forward::at).collect()));
        self.reload_resolvers();
    }

    /// Applies the configured resolvers, or else rereads the host's resolv.conf.
    pub(crate) fn reload_resolvers(&self) {
        let of_host = resolv::of_host();
        self.resolv_conf_error.store(of_host.as_ref().err().map(|e| Arc::new(e.to_string())));
        if let Ok(of_host) = &of_host {
            self.of_host.store(Arc::new(resolv::with_stub_upstreams(of_host)));
        }

        let configured = self.resolvers.load();
        // After an error, the resolvers that were read last stay in use.
        if !configured.is_empty() {
            self.service.set_upstreams(configured.to_vec());
        } else if let Ok(of_host) = of_host {
            self.service.set_upstreams(of_host);
        }
    }

    /// Why the host's resolv.conf cannot be read, unless `--dns` takes its place.
    pub(crate) fn resolv_conf_error(&self) -> Option<Arc<String>> {
        self.resolv_conf_error.load_full().filter(|_| self.resolvers.load().is_empty())
    }

    pub(crate) fn unrestored_files(&self) -> Arc<BTreeMap<PathBuf, String>> {
        self.unrestored.load_full()
    }

    /// Publishes all that answers depend on: the client behind each TAP, and each client's rules, its view (the zones
    /// of its networks) and its own upstream resolvers.
    pub(crate) fn publish(&self, node: &mut node::NodeState) {
        let clients = Arc::new(DnsClients::of(node));

        // A client's rules come before its view, without which it gets no answer.
        self.service.gates.publish(&clients, &self.service.clients.load());
        self.service.engine_names.publish(node, clients.clone());
        self.publish_known_names(&node.tables);
        self.service.clients.store(clients);
        self.service.engine_names.publish_undecided_names(node);
        self.update_pauses(node);
    }

    /// Publishes only the names that the cluster has or had. No view is rebuilt for them.
    pub(crate) fn publish_known_names(&self, tables: &Tables) {
        self.service.set_known_names(tables.known_name_sets());
    }

    /// Holds back the queries of the sandboxes whose labels are awaited, and releases all others.
    pub(crate) fn update_pauses(&self, node: &node::NodeState) {
        let paused = node.attachments.values().filter(|attachment| attachment.labels == node::EngineLabels::Awaited);
        self.paused.send_replace(paused.map(|attachment| attachment.namespace).into_set());
    }

    /// Returns the DNS client behind a TAP, and its MTU.
    pub(crate) fn client_at(&self, port: PortId, gateway: IpAddr) -> Option<(DnsClient, u16)> {
        self.service.clients.load().at(port, gateway)
    }

    /// The counters of answered, forwarded and dropped queries.
    pub(crate) fn counters(&self) -> [(&'static str, u64); 7] {
        self.service.counters()
    }

    /// Serves DNS in the `wanted` sandboxes, and in no other of the `scope`. Returns the reasons for failures. Blocks,
    /// in the sandboxes' namespaces.
    pub(crate) fn serve(
        &self,
        store: &Store,
        runtime: &Handle,
        scope: SandboxScope,
        wanted: impl FnOnce() -> BTreeMap<NamespaceId, SandboxDnsSpec>,
    ) -> BTreeMap<NamespaceId, String> {
        let served = &mut *self.served.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = wanted();
        let mut unserved = self.sync_sandboxes(runtime, served, scope, &wanted);

        // Sandboxes can share a file, so the others' needs count too.
        let before = Vec::from_iter(served.wanted.extract_if(.., |id, _| scope.contains(id)).map(|(_, spec)| spec));
        let changed_files: Option<Vec<PathBuf>> = matches!(scope, SandboxScope::One(_))
            .then(|| before.iter().chain(wanted.values()).flat_map(|spec| &spec.files).cloned().collect());
        served.wanted.extend(wanted);
        let is_concerned = |path: &Path| {
            changed_files.as_ref().is_none_or(|files| files.iter().any(|file| file.as_os_str() == path.as_os_str()))
        };

        unserved.extend(self.sync_files(store, served, &is_concerned));
        unserved
    }

    /// Closes the sockets of the sandboxes in `scope` that are not `wanted`, and opens those of new ones. Returns the
    /// sandboxes that are not served, each with the reason.
    fn sync_sandboxes(
        &self,
        runtime: &Handle,
        served: &mut ServedSandboxes,
        scope: SandboxScope,
        wanted: &BTreeMap<NamespaceId, SandboxDnsSpec>,
    ) -> BTreeMap<NamespaceId, String> {
        let ServedSandboxes { servers, with_dnat_rule, .. } = served;
        for (sandbox, server) in servers.extract_if(.., |id, _| scope.contains(id) && !wanted.contains_key(id)) {
            let redirect = with_dnat_rule.remove(&sandbox);
            self.stop_serving(sandbox, server, redirect);
        }

        let mut unserved = BTreeMap::new();
        for (&sandbox, spec) in wanted {
            if servers.contains_key(&sandbox) {
                // The sockets are open already, but the firewall rules that redirect queries to them may have failed.
                if let Some(why) = self.check_redirects(sandbox, with_dnat_rule.get(&sandbox)) {
                    unserved.insert(sandbox, why);
                }
                continue;
            }

            match self.open_sockets(runtime, sandbox, spec) {
                Ok((server, redirect)) => {
                    servers.insert(sandbox, server);
                    if let Some(redirect) = redirect {
                        with_dnat_rule.insert(sandbox, redirect);
                    }
                }
                Err(why) => {
                    unserved.insert(sandbox, why.to_string());
                }
            }
        }
        unserved
    }

    /// Closes a sandbox's sockets, and removes the DNAT rules that lead to them.
    fn stop_serving(&self, sandbox: NamespaceId, server: DnsServerTask, redirect: Option<Arc<EngineRedirect>>) {
        if let Some(redirect) = redirect {
            redirect.withdraw();
        }
        self.early().remove(&sandbox);
        self.service.replaced().remove(&DnsClient::Sandbox(sandbox));

        StoredSockets { store: &self.fd_store, sandbox }.release();
        server.close();

        // A statement of its own, so that the lock is released before `close` blocks.
        let bridges = self.service.bridges().remove(&DnsClient::Sandbox(sandbox));
        if let Some(bridges) = bridges {
            bridges.close();
        }
    }

    /// Why the firewall rules of a served sandbox are not as they should be. Tries to mend those of an engine first.
    fn check_redirects(&self, sandbox: NamespaceId, redirect: Option<&Arc<EngineRedirect>>) -> Option<String> {
        let client = DnsClient::Sandbox(sandbox);
        let bridge_failure = self.service.bridges().get(&client).and_then(|bridges| bridges.failure());
        let Some(redirect) = redirect else { return bridge_failure.or_else(|| self.check_replaced(&client)) };

        redirect.has_api.store(self.with_docker_api.load().contains(&sandbox), Ordering::Release);
        // The sandbox's task follows its rules at once, but does not retry a failed change.
        redirect.set_closed(|| self.service.gates.confines(&client));
        redirect.failure().or(bridge_failure)
    }

    /// Why the resolver that we have replaced in a container leads around its rules, if it does.
    fn check_replaced(&self, client: &DnsClient) -> Option<String> {
        let is_open = self.service.replaced_resolver(client).is_some_and(|replaced| !replaced.is_port_closed);
        let is_served = self.engine_serves_without_nat.load(Ordering::Relaxed);
        (is_open && is_served && self.service.gates.confines(client)).then(|| {
            "Docker's resolver can be used to bypass name-based rules, since the kernel has neither NAT nor BPF \
             sk_lookup to close it: upgrade to Docker 24 or later"
                .to_owned()
        })
    }

    /// Of the resolv.conf files that are concerned, points those of served sandboxes to our resolver, and restores the
    /// others. Returns the sandboxes whose file could not be written, each with the reason.
    fn sync_files(
        &self,
        store: &Store,
        served: &mut ServedSandboxes,
        is_concerned: &dyn Fn(&Path) -> bool,
    ) -> BTreeMap<NamespaceId, String> {
        let ServedSandboxes { servers, files, wanted, .. } = served;
        let wanted = wanted.iter().flat_map(|(id, spec)| spec.files.iter().map(move |path| (path, id)));
        let wanted = wanted.filter(|(path, id)| is_concerned(path) && servers.contains_key(id));
        // By their bytes: this runs each second, and paths are slow to compare, component by component.
        let mut missing: BTreeMap<&OsStr, NamespaceId> = wanted.map(|(path, id)| (path.as_os_str(), *id)).into_map();

        // `files` records the files that we have written. One whose write an earlier daemon has left unfinished is
        // restored too, and written again below.
        let mut stale = Vec::new();
        for (path, record) in files.iter_mut().filter(|(path, _)| is_concerned(path)) {
            if missing.contains_key(path.as_os_str()) && !record.check_interrupted(path) {
                missing.remove(path.as_os_str());
            } else {
                stale.push(path.clone());
            }
        }

        let mut unrestored = BTreeMap::clone(&self.unrestored.load());
        unrestored.retain(|path, _| !is_concerned(path));
        for path in stale {
            if let Err(e) = resolv::restore(store, &path, files) {
                unrestored.insert(path, e.to_string());
            }
        }
        self.unrestored.store(Arc::new(unrestored));

        let mut unwritten = BTreeMap::new();
        for (path, sandbox) in missing {
            let path = Path::new(path);
            if !files.contains_key(path)
                && let Err(why) = resolv::write(store, path, files)
            {
                unwritten.insert(sandbox, why.to_string());
            }
        }
        unwritten
    }

    /// Starts to serve a sandbox. An engine's sandbox may also get a DNAT rule, which is returned.
    fn open_sockets(
        &self,
        runtime: &Handle,
        identity: NamespaceId,
        wanted: &SandboxDnsSpec,
    ) -> Result<(DnsServerTask, Option<Arc<EngineRedirect>>), Error> {
        let Some(namespace) = netns::find(&wanted.sandbox, identity)? else {
            return Err(Error::Failed("cannot serve DNS: the container's network namespace was not found".to_owned()));
        };

        if wanted.engine {
            // Take the sockets that `intercept` may have opened early, while the engine was setting the sandbox up. The
            // entry `None` keeps it from opening a second set. After a failure, a later attempt may open them.
            let early = self.early().insert(identity, None).flatten();
            let served = self.serve_for_engine(runtime, &namespace, &wanted.sandbox, early);
            return served.inspect_err(|_| drop(self.early().remove(&identity)));
        }
        if wanted.by_plugin {
            return Ok((self.serve_beside_bridges(runtime, namespace, identity)?, None));
        }

        let stored = StoredSockets { store: &self.fd_store, sandbox: identity };
        let sockets = namespace.run(|| sockets::DnsSockets::open(runtime, stored))?;
        let serving = sockets.serve(self.service.clone(), DnsClient::Sandbox(identity));
        Ok((DnsServerTask::start(runtime, serving), None))
    }

    /// Starts our DNS server in a sandbox whose engine has a resolver of its own: in front of that one, or in its place
    /// if the kernel has no NAT. Returns the server's task, and the DNAT redirect that leads queries to it.
    fn serve_for_engine(
        &self,
        runtime: &Handle,
        namespace: &Namespace,
        sandbox: &Sandbox,
        early: Option<EarlySockets>,
    ) -> Result<(DnsServerTask, Option<Arc<EngineRedirect>>), Error> {
        let identity = namespace.id();
        let stored = StoredSockets { store: &self.fd_store, sandbox: identity };
        let labels_read = self.await_labels(identity);

        let (replacement, before_engine) = match early {
            Some(EarlySockets::BeforeEngine(sockets)) => (None, Some(sockets)),
            Some(EarlySockets::InPlaceOfEngine(it)) => (ReplacementSockets::find(namespace, Some(it), stored)?, None),
            None => (ReplacementSockets::find(namespace, None, stored)?, None),
        };
        if let Some(replacement) = replacement {
            return Ok((replacement.serve(runtime, &self.service, sandbox, stored, labels_read)?, None));
        }

        // If rules restrict the container's names, close the port of the engine's resolver, which would bypass them.
        let closed = self.service.gates.confines(&DnsClient::Sandbox(identity));
        let open = || namespace.run(|| EngineDnsSockets::open(runtime, stored, closed));
        let sockets = before_engine.map_or_else(open, Ok)?;
        // Give copies to the holder process, so that the sockets survive a restart of the daemon.
        sockets.keep(stored);

        let redirect = Arc::new(sockets.redirect(sandbox.clone(), identity));
        let serving = sockets.serve(self.service.clone(), redirect.clone());
        let server = DnsServerTask::start(runtime, async move {
            labels_read.await;
            serving.await;
        });
        Ok((server, Some(redirect)))
    }

    /// Waits until the labels of a sandbox's container are read. They may bring rules by name, which learn their
    /// addresses from DNS answers, and would miss an earlier one.
    fn await_labels(&self, sandbox: NamespaceId) -> impl Future<Output = ()> + use<> {
        let mut paused = self.paused.subscribe();
        async move {
            // Without a sender, the daemon is ending.
            if paused.wait_for(|paused| !paused.contains(&sandbox)).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Serves a sandbox that may also be on Podman's bridges, and watches for those to come and go.
    fn serve_beside_bridges(
        &self,
        runtime: &Handle,
        namespace: Namespace,
        identity: NamespaceId,
    ) -> Result<DnsServerTask, Error> {
        // The sockets come last: once the fd store has them, they must be served.
        let stored = StoredSockets { store: &self.fd_store, sandbox: identity };
        let (events, sockets) = namespace.run(|| {
            Ok((KernelEvents::open(runtime, KernelEvents::ADDRESSES)?, sockets::DnsSockets::open(runtime, stored)?))
        })?;

        let service = self.service.clone();
        let client = DnsClient::Sandbox(identity);
        let bridges = Arc::new(BridgeResolvers::new(namespace));
        service.bridges().insert(client.clone(), bridges.clone());

        let mut watch = BridgeWatch::new(bridges, service.clone(), client.clone(), runtime.clone());
        // Queries that have waited during a restart may be for a bridge's names.
        watch.look();
        Ok(DnsServerTask::start(runtime, async {
            tokio::join!(sockets.serve(service, client), watch.run(events));
        }))
    }

    /// Whether an endpoint's first query must already find our sockets: its rules let no other resolver answer, or the
    /// engine's resolver may be unable to start. Blocks for a probe of the kernel.
    pub(crate) fn needs_first_query(&self, endpoint: Id) -> bool {
        self.service.gates.confines(&DnsClient::Endpoint(endpoint)) || bridging::may_lack_nat()
    }

    /// Takes the queries of a sandbox that its engine is still setting up. They wait until [`DnsServer::serve`].
    /// With NAT but without nftables, that call does the work, and the container's process may be faster.
    pub(crate) fn intercept(&self, runtime: &Handle, namespace: &Namespace) {
        let may_lack_nat = bridging::may_lack_nat();
        if let Entry::Vacant(vacant) = self.early().entry(namespace.id()) {
            let opened = match may_lack_nat {
                true => ReplacementSockets::open(namespace).map(EarlySockets::InPlaceOfEngine),
                false => namespace.run(|| EngineDnsSockets::open_early(runtime)).map(EarlySockets::BeforeEngine),
            };
            match opened {
                Ok(sockets) => drop(vacant.insert(Some(sockets))),
                Err(e) => tracing::warn!(
                    "a container's first DNS queries may fail or bypass its rules, and connections to the resolved \
                     addresses may be refused: {e}"
                ),
            }
        }
    }

    /// Undoes [`DnsServer::intercept`], unless the sandbox is served by now. Blocks.
    pub(crate) fn release(&self, sandbox: &Sandbox, identity: NamespaceId) {
        let unserved = self.early().extract_if(identity..=identity, |_, sockets| sockets.is_some()).next();
        if let Some((_, Some(EarlySockets::BeforeEngine(sockets)))) = unserved {
            sockets.redirect(sandbox.clone(), identity).withdraw();
        }
    }

    fn early(&self) -> MutexGuard<'_, BTreeMap<NamespaceId, Option<EarlySockets>>> {
        self.early.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens a sandbox's sockets and closes them, to find out whether port 53 stays free. Call this in an empty network
/// namespace.
pub(crate) fn try_sockets() {
    drop(sockets::DnsSockets::open_new(None, OtherPorts::Open));
}
