//! The part of a drain for clients that connect to a backend's own address, as from `tasks.NAME`, `dnsrr` or a proxy's
//! list. Here, any container that is drained counts as a backend, also without a service.
//!
//! The backend's host counts their connections at the TAP. Health checks stay inside the container, and never pass the
//! TAP. Connections through a virtual IP look the same there, so this part runs after those have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::DNS_TTL;
use vxmesh_controlplane::tables::{EndpointRecord, Id, Mode, Protocol, Tables, check_list_lengths};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::plan::Plan;

use super::health::set_backend_health;
use crate::api::DirectConnections;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::daemon::shared::state::DaemonShared;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// How long clients may use a backend's address after its drain has begun. Beyond the TTL, one second is for the news
/// to reach all resolvers, and one for caches that count in whole seconds, as nginx's does.
const DNS_CACHE_TIME: Duration = Duration::from_secs(DNS_TTL as u64 + 2);
/// A stalled worker must not hold `node drain` forever.
const CLIENT_COUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps the answer for a host's backends within one message.
const MAX_CLIENTS_PER_BACKEND: usize = 16;
/// How long a detach waits for clients to answer the probe that precedes their reset.
const CLIENT_RESET_TIMEOUT: Duration = Duration::from_millis(500);
const CLIENT_RESET_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a backend's host knows of its clients.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::daemon) struct BackendClients {
    backend: Id,
    open: Vec<DirectConnections>,
    /// Whether anybody has lately connected, by whatever address.
    has_recent: bool,
}

/// The wait for the direct clients of one node's backends.
pub(in crate::daemon) struct DirectDrain<'a> {
    shared: &'a Arc<DaemonShared>,
    node: NodeId,
    /// When each backend stops waiting.
    deadlines: BTreeMap<Id, Instant>,
    /// Until then, a DNS cache may bring new clients.
    cached_until: Instant,
    /// The endpoints whose idle connections are not awaited.
    skip_idle_of: BTreeSet<Id>,
    /// The node's last answer.
    clients: Vec<BackendClients>,
    /// Why the last poll has failed.
    failure: Option<String>,
}

impl<'a> DirectDrain<'a> {
    /// `began` is when the backends left DNS.
    pub(in crate::daemon) async fn begin(
        shared: &'a Arc<DaemonShared>,
        node: NodeId,
        deadlines: BTreeMap<Id, Instant>,
        began: Instant,
    ) -> DirectDrain<'a> {
        let mut drain = DirectDrain {
            shared,
            node,
            deadlines,
            cached_until: began,
            skip_idle_of: BTreeSet::new(),
            clients: Vec::new(),
            failure: None,
        };
        let expiry = drain.last_deadline().min(began + DNS_CACHE_TIME);

        if Instant::now() < expiry
            && let Ok(cached) = timeout_at(expiry, drain.backends_in_dns_caches()).await
            && let Some(deadline) = cached.iter().filter_map(|id| drain.deadlines.get(id)).max()
        {
            drain.cached_until = expiry.min(*deadline);
        }
        drain
    }

    /// Counts the connections anew. Returns whether the wait is over.
    pub(in crate::daemon) async fn poll(&mut self) -> bool {
        let now = Instant::now();
        let answer = timeout(CLIENT_COUNT_TIMEOUT, self.ask_for_clients()).await;
        match answer.unwrap_or_else(|_| Err(Error::Failed("it did not count its connections in time".to_owned()))) {
            Ok(clients) => (self.clients, self.failure) = (clients, None),
            Err(why) => {
                self.failure = Some(why.to_string());
                return now >= self.last_deadline();
            }
        }

        let mut busy = self.clients.iter().filter(|clients| !clients.open.is_empty());
        now >= self.cached_until
            && busy.all(|clients| self.deadlines.get(&clients.backend).is_none_or(|deadline| now >= *deadline))
    }

    /// From now on, the idle connections of these endpoints are not awaited. A proxy keeps them open for minutes.
    pub(in crate::daemon) fn skip_idle_of(&mut self, endpoints: &BTreeSet<Id>) {
        self.skip_idle_of.clone_from(endpoints);
    }

    /// The node, and why its last poll has failed, if it has.
    pub(in crate::daemon) fn failure(&self) -> Option<(NodeId, String)> {
        Some((self.node, self.failure.clone()?))
    }

    /// The connections that were open at the last poll.
    pub(in crate::daemon) fn remaining(self) -> Vec<DirectConnections> {
        self.clients.into_iter().flat_map(|clients| clients.open).collect()
    }

    fn last_deadline(&self) -> Instant {
        self.deadlines.values().copied().max().unwrap_or(self.cached_until)
    }

    /// Empty if the node is down.
    async fn ask_for_clients(&self) -> Result<Vec<BackendClients>, Error> {
        let backends: Vec<Id> = self.deadlines.keys().copied().collect();
        let skip_idle_of = self.skip_idle_of.clone();
        let (is_here, is_up) = {
            let machine = &self.shared.lock().node.machine;
            (machine.me() == self.node, machine.is_up(&self.node))
        };

        if is_here {
            let shared = self.shared.clone();
            blocking(move || backend_clients(&shared, &backends, &skip_idle_of)).await
        } else if is_up {
            self.shared.query_peer(&self.node, &PeerQuery::BackendClients { backends, skip_idle_of }).await
        } else {
            Ok(Vec::new())
        }
    }

    /// The backends whose own addresses may be in a client's DNS cache, so that the drain must wait for the TTL: those
    /// of a `dnsrr` service, and those to which a client has lately connected directly. A backend can appear twice.
    /// Without a service, each connection is a direct one.
    async fn backends_in_dns_caches(&self) -> Vec<Id> {
        // The backends' host knows whether a backend has had clients, but not which address they have connected to.
        let clients = self.ask_for_clients().await.unwrap_or_default();
        let idle = clients.iter().filter(|it| !it.has_recent).map(|it| it.backend).into_set();
        let recently_used = clients.iter().filter(|it| it.has_recent).map(|it| it.backend).into_set();

        // If that host has not answered, no backend is known to be idle.
        let (mut cached, mut behind_vip) = (Vec::new(), Vec::new());
        for &id in self.deadlines.keys() {
            match mode_of(&self.shared.lock().node.tables, &id) {
                Some(Mode::Dnsrr) => cached.push(id),
                _ if idle.contains(&id) => {}
                Some(Mode::Vip) => behind_vip.push(id),
                None => cached.push(id),
            }
        }
        if behind_vip.is_empty() {
            return cached;
        }

        // Only a client's own host sees whether it has bypassed the virtual IP.
        let hosts = self.shared.live_hosts();
        let queries = hosts.into_iter().map(|host| self.ask_for_direct_use(host, behind_vip.clone())).collect();
        for answer in self.shared.query_cluster(queries).await {
            match answer {
                Ok(used_directly) => cached.extend(used_directly),
                // That host has not answered, so any recent client may have been a direct one.
                Err(_) => cached.extend(behind_vip.iter().filter(|id| recently_used.contains(id))),
            }
        }
        cached
    }

    async fn ask_for_direct_use(&self, host: NodeId, backends: Vec<Id>) -> Result<Vec<Id>, Error> {
        let is_here = self.shared.lock().node.machine.me() == host;
        if !is_here {
            return self.shared.query_peer(&host, &PeerQuery::DirectlyUsed { backends }).await;
        }
        let shared = self.shared.clone();
        blocking(move || directly_used(&shared, &backends)).await
    }
}

/// The clients of those `backends` that are on this host, without the idle connections of the endpoints `skip_idle_of`.
/// Waits for the workers.
pub(in crate::daemon) fn backend_clients(
    shared: &DaemonShared,
    backends: &[Id],
    skip_idle_of: &BTreeSet<Id>,
) -> Result<Vec<BackendClients>, Error> {
    check_list_lengths([("backends", backends.len())])?;

    let mut all = Vec::new();
    for id in backends {
        let Some(port) = shared.lock().node.tables.port(id) else { continue };
        let accepted = shared.dataplane.accepted_connections(port);

        let plan = shared.plan.load();
        let node = &shared.lock().node;
        let tables = &node.tables;
        let Some(backend) = tables.get_endpoint(id) else { continue };
        let is_skipped = |ip| tables.endpoint_at(&backend.network, ip).is_some_and(|it| skip_idle_of.contains(&it.id));
        let mut counts = BTreeMap::new();
        for connection in accepted.open.iter().filter(|it| !(it.is_idle && is_skipped(it.client))) {
            *counts.entry((connection.client, connection.port)).or_default() += 1;
        }

        let open = counts.into_iter().filter_map(|((ip, port), count)| {
            let client = awaited_client(tables, &plan, backend, ip, port)?;
            Some(DirectConnections { client, backend: node.container_name(backend).to_owned(), port, count })
        });
        let open = open.take(MAX_CLIENTS_PER_BACKEND).collect();
        all.push(BackendClients { backend: *id, open, has_recent: accepted.has_recent });
    }
    Ok(all)
}

/// The name of the client at `ip`, if a drain waits for its connections to the backend's `port`. It does not wait for
/// a container that is gone, or whose host is: that one will never close them.
fn awaited_client(tables: &Tables, plan: &Plan, backend: &EndpointRecord, ip: IpAddr, port: u16) -> Option<String> {
    if let Some(client) = tables.endpoint_at(&backend.network, ip) {
        return if share_service(client, backend) { None } else { Some(client.name.clone()) };
    }

    let network = plan.network(tables.network_of(backend)?.vni)?;
    let is_direct = match network.subnet_of(ip) {
        // The hosts' own processes have the gateway's address.
        Some(subnet) => subnet.gateway == ip || !network.foreign.is_empty(),
        // Any other client from outside has come through the service's port, and so through its virtual IP.
        None => backend.published.iter().any(|own| own.target == port && own.protocol == Protocol::Tcp),
    };
    (is_direct || network.is_shared(ip)).then(|| ip.to_string())
}

/// Those `backends` at whose own addresses a client of this host has lately connected. Waits for the workers.
pub(in crate::daemon) fn directly_used(shared: &DaemonShared, backends: &[Id]) -> Result<Vec<Id>, Error> {
    check_list_lengths([("backends", backends.len())])?;

    let mut clients_by_server: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    for direct in shared.dataplane.direct_clients() {
        clients_by_server.entry((direct.vni, direct.server)).or_default().push(direct.client);
    }

    let tables = &shared.lock().node.tables;
    let mut used = Vec::new();
    for backend in backends.iter().filter_map(|id| tables.get_endpoint(id)) {
        let Some(network) = tables.network_of(backend) else { continue };
        let mut clients =
            backend.addresses.iter().filter_map(|ip| clients_by_server.get(&(network.vni, *ip))).flatten();
        if clients.any(|ip| tables.endpoint_at(&network.id, *ip).is_none_or(|client| !share_service(client, backend))) {
            used.push(backend.id);
        }
    }
    Ok(used)
}

/// Resets the TCP connections that a local backend has accepted. Otherwise its direct clients would hang once the
/// interface is gone. Blocks.
pub(in crate::daemon) fn reset_clients(shared: &DaemonShared, id: &Id) {
    let deadline = Instant::now() + CLIENT_RESET_TIMEOUT;
    while Instant::now() < deadline {
        // Look the port up each time: after a concurrent detach, another container may get its number.
        let port = {
            let tables = &shared.lock().node.tables;
            mode_of(tables, id).and(tables.port(id))
        };
        if port.is_none_or(|port| shared.dataplane.reset_accepted_connections(port)) {
            return;
        }
        // Without a drain, the service still sends it new clients, who would all be reset too.
        set_backend_health(shared, id, BackendHealth::Draining);
        std::thread::sleep(CLIENT_RESET_POLL_INTERVAL);
    }
}

/// The backends of a database cluster stay connected to each other, so waiting for them would use up every timeout.
fn share_service(client: &EndpointRecord, backend: &EndpointRecord) -> bool {
    client.service.as_ref().zip(backend.service.as_ref()).is_some_and(|(a, b)| a.service == b.service)
}

/// The mode of an endpoint's service. `None` if it has no service.
fn mode_of(tables: &Tables, id: &Id) -> Option<Mode> {
    let membership = tables.get_endpoint(id)?.service.as_ref()?;
    Some(tables.get_service(&membership.service)?.mode)
}
