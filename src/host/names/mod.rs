//! The embedded DNS server for service discovery: listens at 127.0.0.11:53 in each container's network namespace
//! (sandbox), and forwards other queries to upstream resolvers.
//!
//! | module | what it does |
//! | --- | --- |
//! | `address` | 127.0.0.11, port 53 |
//! | `beside` | DNS in front of Docker's own resolver |
//! | `iptables`, `nftables` | the DNAT rule for that, in the engine's kind of firewall |
//! | `directory` | /etc/netns/NAME, where `ip netns exec` takes files from |
//! | `file` | symlink-safe access to a container's files |
//! | `sockets` | opens a sandbox's sockets inside its namespace, and serves them |
//! | `redirect` | BPF sk_lookup, so that the sockets need not bind port 53 |
//! | `service` | answers from what is published, forwards the rest |
//! | `lookup` | resolves a name as a container would |
//! | `upstream` | one exchange with a resolver |
//! | `framing` | the length prefix of DNS over TCP |
//! | `resolv` | resolv.conf: the host's, read; a sandbox's, written and restored |
//!
//! All sockets are served on the daemon's runtime.

mod address;
mod beside;
mod directory;
mod file;
mod framing;
mod iptables;
mod lookup;
mod nftables;
mod redirect;
mod resolv;
mod service;
mod sockets;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

pub(crate) use address::ADDRESS;
use arc_swap::ArcSwap;
pub(crate) use lookup::{Unresolved, look_up};
use resolv::Written;
pub(crate) use resolv::{host_resolvers, place};
pub(crate) use service::Asker;
use service::Service;
use sockets::Server;
use tokio::runtime::Handle;

use super::error::Error;
use super::netns;
use super::store::{self, Store};
use crate::core::dns::{DnsView, DnsZone, forward};
use crate::core::node::{self, NamespaceId, Sandbox};
use crate::core::plan::PortId;
use crate::core::tables::{Id, NetworkRecord, Tables};

/// The DNS client behind each TAP, and its network's MTU. On the host's own TAP, the gateway's address identifies the
/// network.
type Ports = BTreeMap<(PortId, Option<IpAddr>), (Asker, u16)>;

/// The DNS server of all sandboxes.
#[derive(Debug)]
pub(crate) struct NameServer {
    pub(crate) service: Arc<Service>,
    /// May be locked for long. Lock this before the state if both are needed.
    served: Mutex<Served>,
    ports: ArcSwap<Ports>,
    /// The configured resolvers; the host's if empty.
    resolvers: ArcSwap<Vec<SocketAddr>>,
}

#[derive(Debug)]
struct Served {
    servers: BTreeMap<NamespaceId, Server>,
    /// The served sandboxes of container engines, each with a DNAT rule of ours.
    ruled: BTreeMap<NamespaceId, Sandbox>,
    /// The files that were written, by their paths.
    files: BTreeMap<PathBuf, Written>,
}

/// The DNS that an attached sandbox needs.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) sandbox: Sandbox,
    /// Whether a container engine has a resolver there.
    pub(crate) engine: bool,
    /// Its resolv.conf files.
    pub(crate) files: BTreeSet<PathBuf>,
}

impl NameServer {
    /// Loads the stored files, and serves nothing yet. `resolvers` are for names outside the
    /// cluster; the host's if there are none.
    pub(crate) fn open(store: &Store, resolvers: &[IpAddr]) -> Result<NameServer, Error> {
        let files = store.all::<Written>(store::RESOLV_CONFS)?;
        let files = files.into_iter().map(|(path, written)| (path.into(), written)).collect();
        let names = NameServer {
            service: Arc::default(),
            served: Mutex::new(Served { servers: BTreeMap::new(), ruled: BTreeMap::new(), files }),
            ports: ArcSwap::default(),
            resolvers: ArcSwap::default(),
        };
        names.set_resolvers(resolvers);
        Ok(names)
    }

    /// The configured resolvers; empty if the host's are used.
    pub(crate) fn resolvers(&self) -> Vec<IpAddr> {
        self.resolvers.load().iter().map(SocketAddr::ip).collect()
    }

    /// Replaces the configured resolvers.
    pub(crate) fn set_resolvers(&self, resolvers: &[IpAddr]) {
        self.resolvers.store(Arc::new(resolvers.iter().copied().map(forward::at).collect()));
        self.follow_host();
    }

    /// Applies the configured resolvers, or else rereads the host's resolv.conf.
    pub(crate) fn follow_host(&self) {
        self.service.set_upstreams(match &self.resolvers.load()[..] {
            [] => resolv::of_host(),
            given => given.to_vec(),
        });
    }

    /// Publishes each client's view: the zones of its networks.
    pub(crate) fn publish(&self, host: &mut node::NodeState) {
        let (zones, subnets) = (host.tables.zones(), host.tables.subnets());
        let known = host.tables.known_names();
        let mut seen: BTreeMap<Asker, Vec<Arc<DnsZone>>> = BTreeMap::new();
        let mut ports = BTreeMap::new();
        for (id, attachment) in &host.attachments {
            let bound = host.tables.port(id).zip(host.tables.get_endpoint(id));
            let Some((port, endpoint)) = bound else { continue };
            let network = host.tables.network_of(endpoint);
            let Some((network, zone)) = network.zip(zones.get(&endpoint.network)) else { continue };
            let asker = Asker::Endpoint(*id);
            ports.insert((port, None), (asker.clone(), host.tables.mtu(network)));
            seen.insert(asker, vec![zone.clone()]);
            let zones = seen.entry(Asker::Sandbox(attachment.namespace)).or_default();
            if !zones.iter().any(|known| Arc::ptr_eq(known, zone)) {
                zones.push(zone.clone());
            }
        }
        let of_engine = host.attachments.values().filter(|attachment| attachment.engine);
        let of_engine: BTreeSet<NamespaceId> = of_engine.map(|a| a.namespace).collect();
        let domains = host
            .attachments
            .values()
            .filter_map(|attachment| Some((attachment.namespace, attachment.origin.as_ref()?.domain.as_deref()?)));
        let domains: BTreeMap<NamespaceId, &str> = domains.collect();
        let view = |(asker, zones)| {
            let view = DnsView::new(zones, subnets.clone()).knowing(known.clone());
            let view = match &asker {
                Asker::Endpoint(_) => view.of_machine(),
                Asker::Sandbox(sandbox) if of_engine.contains(sandbox) => view.of_engine(),
                Asker::Sandbox(sandbox) => view.in_domain(domains.get(sandbox).copied()),
                _ => view,
            };
            (asker, view)
        };
        let mut views: BTreeMap<Asker, DnsView> = seen.into_iter().map(view).collect();
        if let Some(port) = host.tables.host_port() {
            for (network, view) in views_of_host(&host.tables, &zones) {
                let asker = Asker::Programs(network.id);
                let told = (asker.clone(), host.tables.mtu(network));
                let gateways = network.pools.iter().map(|pool| (port, Some(pool.gateway)));
                ports.extend(gateways.map(|gateway| (gateway, told.clone())));
                views.insert(asker, view);
            }
        }
        self.ports.store(Arc::new(ports));
        self.service.publish(views);
    }

    /// Returns the DNS client behind a TAP, and its MTU.
    pub(crate) fn asker_at(&self, port: PortId, gateway: IpAddr) -> Option<(Asker, u16)> {
        let ports = self.ports.load();
        ports.get(&(port, None)).or_else(|| ports.get(&(port, Some(gateway)))).cloned()
    }

    /// The counters of answered, forwarded and dropped queries.
    pub(crate) fn counters(&self) -> [(&'static str, u64); 7] {
        self.service.counters()
    }

    /// Serves DNS in these sandboxes, and in no other. Returns the reasons for failures. Blocks, in the sandboxes'
    /// namespaces.
    pub(crate) fn serve(
        &self,
        store: &Store,
        runtime: &Handle,
        wanted: impl FnOnce() -> BTreeMap<NamespaceId, Wanted>,
    ) -> BTreeMap<NamespaceId, String> {
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = wanted();
        let mut unserved = self.follow_sandboxes(runtime, &mut served, &wanted);
        unserved.extend(self.follow_files(store, &mut served, &wanted));
        unserved
    }

    /// Closes the sockets of old sandboxes, and opens those of new ones. Returns the failures.
    fn follow_sandboxes(
        &self,
        runtime: &Handle,
        served: &mut Served,
        wanted: &BTreeMap<NamespaceId, Wanted>,
    ) -> BTreeMap<NamespaceId, String> {
        let Served { servers, ruled, .. } = served;
        for (sandbox, server) in servers.extract_if(.., |id, _| !wanted.contains_key(id)) {
            if let Some(place) = ruled.remove(&sandbox) {
                withdraw_rule(&place, sandbox);
            }
            server.close();
        }
        let mut unserved = BTreeMap::new();
        for (identity, wanted) in wanted {
            if servers.contains_key(identity) {
                continue;
            }
            match self.open_sockets(runtime, *identity, wanted) {
                Ok(server) => {
                    servers.insert(*identity, server);
                    ruled.extend(wanted.engine.then(|| (*identity, wanted.sandbox.clone())));
                }
                Err(why) => drop(unserved.insert(*identity, why.to_string())),
            }
        }
        unserved
    }

    /// Writes the files of sandboxes that are served, and restores those of others.
    fn follow_files(
        &self,
        store: &Store,
        served: &mut Served,
        wanted: &BTreeMap<NamespaceId, Wanted>,
    ) -> BTreeMap<NamespaceId, String> {
        let Served { servers, files, .. } = served;
        let wanted = wanted.iter().filter(|(sandbox, _)| servers.contains_key(sandbox));
        let wanted: BTreeMap<&PathBuf, NamespaceId> =
            wanted.flat_map(|(id, wanted)| wanted.files.iter().map(|path| (path, *id))).collect();
        let stale = files.keys().filter(|path| !wanted.contains_key(path));
        for path in stale.cloned().collect::<Vec<PathBuf>>() {
            if let Err(e) = resolv::put_back(store, &path, files) {
                tracing::warn!("{e}");
            }
        }
        let mut unwritten = BTreeMap::new();
        for (path, sandbox) in wanted {
            if !files.contains_key(path)
                && let Err(why) = resolv::write(store, path, files)
            {
                unwritten.insert(sandbox, why.to_string());
            }
        }
        unwritten
    }

    fn open_sockets(&self, runtime: &Handle, identity: NamespaceId, wanted: &Wanted) -> Result<Server, Error> {
        let Some(namespace) = netns::find(&wanted.sandbox, identity)? else {
            return Err(Error::Failed("cannot serve DNS: the container's network namespace is not found".to_owned()));
        };
        let (service, asker) = (self.service.clone(), Asker::Sandbox(identity));
        Ok(if wanted.engine {
            let sockets = namespace.run(beside::Sockets::open)?;
            Server::start(runtime, sockets.serve(service, asker))
        } else {
            let sockets = namespace.run(sockets::Sockets::open)?;
            Server::start(runtime, sockets.serve(service, asker))
        })
    }
}

/// Opens a sandbox's sockets and closes them, to find out whether port 53 stays free. Call this in an empty network
/// namespace.
pub(crate) fn try_sockets() {
    drop(sockets::Sockets::open());
}

/// Gives a sandbox's queries back to its engine. The container may go on running, on other networks.
fn withdraw_rule(sandbox: &Sandbox, identity: NamespaceId) {
    let namespace = netns::find(sandbox, identity);
    if let Err(e) = namespace.and_then(|found| found.map_or(Ok(()), |n| n.run(beside::withdraw))) {
        tracing::warn!("cannot remove the DNAT rule for DNS, so DNS may fail in a detached container: {e}");
    }
}

/// For each network that the host reaches: the names that its gateway gives to the host.
fn views_of_host<'a>(tables: &'a Tables, zones: &BTreeMap<Id, Arc<DnsZone>>) -> Vec<(&'a NetworkRecord, DnsView)> {
    let open = tables.open_to_host();
    let open: Vec<_> = open.into_iter().filter_map(|(id, network)| Some((network, zones.get(id)?))).collect();
    let all: Vec<_> = open.iter().map(|(_, zone)| (*zone).clone()).collect();
    let view = |own| DnsView::new(all.clone(), tables.subnets()).of_host(own);
    open.into_iter().map(|(network, own)| (network, view(own))).collect()
}
