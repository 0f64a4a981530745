//! The daemon's state and its lock. The other modules of the daemon import this module, and never the reverse.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | [`DaemonShared`], and the state under its lock |
//! | `cluster` | this host's identity, and the callers that wait for other hosts |
//! | `diagnoses` | why this host and other members do not reach each other |
//! | `parked` | the connections that hidden hosts keep at this relay |
//! | `journal` | changes that wait for the disk, and their rollback |
//! | `cluster_log`, `sessions` | what the log has named |
//!
//! All that changes the state goes through `DaemonShared::change`.

mod cluster;
mod cluster_log;
mod diagnoses;
mod journal;
mod parked;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use tokio::sync::Notify;
use vxmesh_controlplane::cluster::entry::NodeBody;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{Attachment, NamespaceId, NodeState};
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id, LocalUnderlay, Tables};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::plan::{Plan, PortId};
use vxmesh_datapath::core::uplink::UplinkMode;
use vxmesh_datapath::workers::{Dataplane, NoWaiting};

pub(in crate::daemon) use self::cluster::{
    ClusterRuntime, CutOffContainer, StoredIdentity, describe, generation, is_unused, profile, random,
};
pub(in crate::daemon) use self::diagnoses::{PeerDiagnosis, UnreachableCause};
pub(in crate::daemon) use self::journal::{Journal, JournalBatch, JournalProgress, JournalUndo, JournalWriter};
pub(in crate::daemon) use self::parked::{PARKED_PER_START, ParkedConnections};
pub(in crate::daemon) use self::sessions::LastPeerConfig;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemRegistry, ProblemSource};
use crate::daemon::monitor::supervisor::Supervisor;
use crate::host::config::{DaemonOptions, LogLevel};
use crate::host::dns::DnsServer;
use crate::host::error::Error;
use crate::host::net::underlay::HostUnderlay;
use crate::host::os::descriptors;
use crate::host::process::fd_store::FdStore;
use crate::host::sandbox::netns::Namespace;
use crate::host::storage::engine_ports::EnginePorts;
use crate::host::storage::store::{self, Store};
use crate::host::storage::upgrade_time::UpgradeTime;

/// The daemon's shared parts: the locked state, the disk and the data plane.
#[derive(Debug)]
pub struct DaemonShared {
    /// The options of the start. See [`reload`](crate::daemon::commands::reload) for those that change later.
    pub(in crate::daemon) options: DaemonOptions,
    /// The namespace that the daemon runs in.
    pub(in crate::daemon) own: Namespace,
    pub(in crate::daemon) started: Instant,
    pub(in crate::daemon) upgrade_time: Option<UpgradeTime>,
    pub(in crate::daemon) store: Store,
    pub(in crate::daemon) writer: JournalWriter,
    /// Keeps TAPs and sockets open for the next daemon. Its calls may block.
    pub(in crate::daemon) fd_store: Arc<FdStore>,
    pub(in crate::daemon) dataplane: Arc<Dataplane>,
    pub(in crate::daemon) plan: Arc<ArcSwap<Plan>>,
    /// DNS in the sandboxes.
    pub(in crate::daemon) dns: DnsServer,
    /// Wakes the task that moves the cluster's datagrams.
    pub(in crate::daemon) wake: Notify,
    /// Wakes tasks that wait until this host's identity is decided.
    pub(in crate::daemon) decided: Notify,
    /// Wakes the task that tests backends, after the tables have changed.
    pub(in crate::daemon) backends_changed: Notify,
    /// The runtime on which blocking threads wait for other hosts.
    pub(in crate::daemon) runtime: tokio::runtime::Handle,
    pub(crate) supervisor: Arc<Supervisor>,
    /// Wakes the tasks that serve a container engine, after the tables have changed.
    pub(in crate::daemon) engine_changed: Notify,
    /// Wakes the task that keeps names for connections, after the tables have changed.
    pub(in crate::daemon) names_changed: Notify,
    /// Wakes the task that serves readers of Docker's API, after any host's endpoints may have changed.
    pub(crate) endpoints_changed: Notify,
    /// Wakes the task that reaches the verdicts on claims to names.
    pub(in crate::daemon) claims_changed: Notify,
    /// Wakes the task that parks a hidden host's connections, after members have come or gone.
    pub(in crate::daemon) relays_changed: Notify,
    /// The connections that hidden hosts keep here.
    pub(in crate::daemon) parked: ParkedConnections,
    state: Mutex<DaemonState>,
}

/// The state that changes while the daemon runs.
#[derive(Debug)]
pub(in crate::daemon) struct DaemonState {
    pub(in crate::daemon) underlay: HostUnderlay,
    /// This node's control plane.
    pub(in crate::daemon) node: NodeState,
    /// This host's identity, and the callers that wait for other hosts.
    pub(in crate::daemon) cluster: ClusterRuntime,
    /// The other hosts as the data plane knows them.
    pub(in crate::daemon) last_peer_config: LastPeerConfig,
    /// The encrypted sessions that were logged last.
    pub(in crate::daemon) logged_sessions: sessions::LoggedSessions,
    /// The daemon's start as Unix time, recomputed from the current wall clock. It moves when the clock is stepped.
    pub(in crate::daemon) started_at: Option<Duration>,
    /// Why the last attempt to join the configured cluster has failed.
    pub(in crate::daemon) bootstrap_failure: Option<String>,
    pub(in crate::daemon) problems: ProblemRegistry,
    /// Services that have had a backend, as far as this host has seen. A new service waits for its first one.
    pub(super) served: BTreeSet<Id>,
    /// Containers that lost their endpoints while this host was away.
    pub(in crate::daemon) cut_off: Vec<CutOffContainer>,
    /// Endpoints whose interfaces are still to be opened, and why the last attempt has failed.
    pub(in crate::daemon) unopened: BTreeMap<Id, Option<String>>,
    /// Containers whose packets pass a stack in userspace, such as gVisor's, each with its problem if it has one.
    pub(in crate::daemon) userspace_stacks: BTreeMap<NamespaceId, Option<ActiveProblem>>,
    /// Networks whose MTU has risen with a path's, and whose interfaces have yet to follow.
    pub(in crate::daemon) grown_networks: BTreeSet<Id>,
    /// Endpoints that were released because their sandbox was gone.
    pub(in crate::daemon) released: u64,
    /// `allow-egress`, as of the last SIGHUP.
    pub(in crate::daemon) allow_egress: Vec<IpNet>,
    /// `allow-privileged-ports`, as of the last SIGHUP.
    pub(in crate::daemon) allow_privileged_ports: Vec<IpNet>,
    pub(in crate::daemon) engine_ports: EnginePorts,
    /// Whether this host's dockerd runs Swarm's routing mesh without ip_vs.
    pub(in crate::daemon) docker_balances_with_nftables: bool,
    /// The names of the containers that see IPv6 clients as the gateway of Docker's bridge, by one endpoint of each.
    pub(in crate::daemon) containers_with_hidden_clients: BTreeMap<Id, String>,
    /// The addresses that containers have on those of Docker's bridges where their ingress rules apply.
    pub(in crate::daemon) guarded_bridge_addresses: BTreeSet<IpAddr>,
    /// The address families in which other machines can call this host.
    pub(in crate::daemon) reachable_families: BTreeSet<IpFamily>,
    /// What differs in Docker from what should be, and does too little harm to be a problem.
    pub(in crate::daemon) docker_notes: Vec<String>,
    /// `log-level`, as of the last SIGHUP.
    pub(in crate::daemon) log_level: LogLevel,
    /// `uplink`, as of the last SIGHUP.
    pub(in crate::daemon) uplink: UplinkMode,
    /// `None` if the daemon has no file that it can read again.
    pub(in crate::daemon) config_file: Option<ConfigFileState>,
    /// Changes that are not on the disk yet.
    pub(in crate::daemon) journal: Journal,
}

/// The configuration file, as it was read last.
#[derive(Clone, Debug)]
pub(in crate::daemon) struct ConfigFileState {
    pub(in crate::daemon) path: PathBuf,
    /// The options that a start would have, or why it would fail.
    pub(in crate::daemon) options: Result<DaemonOptions, String>,
}

impl DaemonState {
    /// The state at the daemon's start.
    fn new(
        options: &DaemonOptions,
        underlay: HostUnderlay,
        node: NodeState,
        cluster: ClusterRuntime,
        engine_ports: EnginePorts,
        served: BTreeSet<Id>,
    ) -> DaemonState {
        DaemonState {
            underlay,
            node,
            cluster,
            last_peer_config: LastPeerConfig::default(),
            logged_sessions: sessions::LoggedSessions::default(),
            started_at: None,
            bootstrap_failure: None,
            problems: ProblemRegistry::default(),
            served,
            unopened: BTreeMap::new(),
            userspace_stacks: BTreeMap::new(),
            grown_networks: BTreeSet::new(),
            released: 0,
            allow_egress: options.allow_egress.clone(),
            allow_privileged_ports: options.allow_privileged_ports.clone(),
            engine_ports,
            docker_balances_with_nftables: false,
            containers_with_hidden_clients: BTreeMap::new(),
            guarded_bridge_addresses: BTreeSet::new(),
            reachable_families: BTreeSet::new(),
            docker_notes: Vec::new(),
            log_level: options.log_level,
            uplink: options.uplink,
            config_file: None,
            cut_off: Vec::new(),
            journal: Journal::default(),
        }
    }

    pub(in crate::daemon) fn has_had_backend(&self, service: &Id) -> bool {
        self.served.contains(service)
    }

    /// Remembers the services that have a backend on any node, even one that is down, and forgets removed services.
    pub(in crate::daemon) fn update_served(&mut self, now: Now) {
        let tables = &self.node.tables;
        let away = self.node.machine.endpoints_away(now);
        let mut with_backend: Vec<Id> = away.filter_map(|(.., body)| Some(body.service.as_ref()?.service)).collect();
        for service in tables.services() {
            // An attach that has not made its interface yet may still fail.
            if tables.backends_of(&service.id).any(|backend| tables.is_made(backend)) {
                with_backend.push(service.id);
            }
        }
        self.add_served(with_backend);
    }

    /// Remembers the services of the endpoints that the last daemon has left, before those without a container are
    /// released. That daemon may not have stored them: it lost power first, or was of a version before 0.7.
    pub(in crate::daemon) fn restore_served(&mut self) {
        let memberships = self.node.tables.endpoints().filter_map(|endpoint| endpoint.service.as_ref());
        let with_backend = memberships.map(|membership| membership.service).collect();
        self.add_served(with_backend);
    }

    /// Also drops the services that no longer exist, and queues the difference for the disk.
    fn add_served(&mut self, services: Vec<Id>) {
        let all = self.served.iter().copied().chain(services);
        let served: BTreeSet<Id> = all.filter(|id| self.node.tables.get_service(id).is_some()).into_set();
        self.journal.add_served(served.symmetric_difference(&self.served).copied());
        self.served = served;
    }

    /// Whether the container's addresses, routes and sockets are out of the kernel's sight.
    pub(in crate::daemon) fn has_userspace_stack(&self, attachment: &Attachment) -> bool {
        self.userspace_stacks.contains_key(&attachment.namespace)
    }

    /// Replaces this host's identity and machine.
    pub(in crate::daemon) fn replace_cluster(&mut self, (cluster, machine): (ClusterRuntime, ClusterState)) {
        let before = std::mem::replace(&mut self.cluster, cluster);
        self.node.replace_machine(machine);
        self.journal.rewrite_all_entries();
        self.journal.replaced.get_or_insert_with(|| Box::new(before));
    }

    /// The VTEP by which other hosts know this one. Behind NAT, it differs from the address in `underlay`.
    pub(in crate::daemon) fn vtep(&self) -> IpAddr {
        self.node.machine.own().vtep
    }

    /// Gives the tables the VTEP of the present state machine, which a change or its rollback may have replaced.
    pub(super) fn sync_vtep(&mut self) {
        let vtep = self.vtep();
        let known = self.node.tables.underlay();
        if known.vtep != vtep {
            self.node.tables.set_underlay(LocalUnderlay { vtep, ..known });
            self.node.stale = true;
        }
    }

    /// Why other hosts cannot reach this one, if its address is to blame.
    pub(in crate::daemon) fn address_problem(&self) -> Option<&ActiveProblem> {
        self.problems.of(ProblemSource::Address).first()
    }

    /// The token that a joining host must have.
    pub(in crate::daemon) fn token(&self) -> Option<JoinToken> {
        Some(JoinToken::new(self.node.machine.token()?.0, self.cluster.tag))
    }

    /// The descriptions of all members, with this host.
    pub(in crate::daemon) fn nodes(&self) -> impl Iterator<Item = &NodeBody> {
        let replica = self.node.machine.replica();
        replica.members().filter_map(|id| replica.node(&id))
    }

    /// The endpoints of this host.
    pub(in crate::daemon) fn endpoints_here(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.node.tables.endpoints_here()
    }

    /// The endpoint with exactly this id, if this host has it.
    pub(in crate::daemon) fn endpoint_here(&self, id: &Id) -> Option<&EndpointRecord> {
        self.node.tables.get_endpoint(id).filter(|endpoint| endpoint.holder == EndpointLocation::Here)
    }

    /// Whether an id is that of a local endpoint of a Docker container.
    pub(in crate::daemon) fn is_of_docker(&self, id: &Id) -> bool {
        self.node.attachments.get(id).is_some_and(|attachment| attachment.engine)
    }

    /// The endpoint at a port, its interface, and the network's MTU.
    pub(in crate::daemon) fn attached_at(&self, port: PortId) -> Option<(EndpointRecord, Attachment, u16)> {
        self.attached(self.node.tables.port_owner(port)?)
    }

    /// An endpoint of this host, its interface, and the network's MTU.
    pub(in crate::daemon) fn attached(&self, id: &Id) -> Option<(EndpointRecord, Attachment, u16)> {
        let NodeState { tables, attachments, .. } = &self.node;
        let (endpoint, attachment) = tables.get_endpoint(id).zip(attachments.get(id))?;
        let mtu = tables.network_of(endpoint).map_or(0, |network| tables.mtu(network));
        Some((endpoint.clone(), attachment.clone(), mtu))
    }
}

impl DaemonShared {
    /// Builds the state that all parts of the daemon share, at its start: loads the cluster's entries and this host's
    /// own records from `store`, and sets up DNS for the containers.
    ///
    /// `own` is the daemon's network namespace, and `tables` is still empty. Panics outside a Tokio runtime.
    pub(in crate::daemon) fn open(
        options: DaemonOptions,
        own: Namespace,
        underlay: HostUnderlay,
        store: Store,
        fd_store: Arc<FdStore>,
        (dataplane, plan): (Dataplane, Arc<ArcSwap<Plan>>),
        mut tables: Tables,
    ) -> Result<DaemonShared, Error> {
        tables.restore(store.all(store::VTEPS)?.into_iter().map(|(_, record)| record));
        let started = Instant::now();
        let (cluster, machine) = ClusterRuntime::open(&store, &options, &underlay, started.elapsed())?;
        let upgrade_time = if options.docker.is_some() { UpgradeTime::load(&store, machine.me())? } else { None };
        let attachments = store.all(store::ATTACHMENTS)?.into_iter().map(|(_, record)| record).into_map();

        let dns = DnsServer::open(&store, fd_store.clone(), &options.dns)?;
        let dataplane = Arc::new(dataplane);
        // Under rules about domain names, a DNS answer opens its addresses for the container, so DNS must be able to
        // tell the data plane.
        dns.service.gates.connect(&dataplane);

        let mut node = NodeState::new(machine, tables, attachments);
        node.serves_docker = options.docker.is_some();
        // Former endpoints of this host whose containers may come back.
        node.departed = store.all(store::DEPARTED)?.into_iter().map(|(_, record)| record).into_map();
        node.parked.restore(store.all(store::PARKED_RULES)?.into_iter().map(|(_, record)| record));
        node.compose.restore(store.all(store::COMPOSE_CONTAINERS)?.into_iter().map(|(_, record)| record));
        node.endpoint_owners.restore(store.all(store::ENDPOINT_OWNERS)?.into_iter().map(|(_, record)| record));
        let engine_ports = if options.docker.is_some() { EnginePorts::load(&store)? } else { EnginePorts::default() };
        let served = store.all(store::SERVED_SERVICES)?.into_iter().map(|(_, id): (_, Id)| id).into_set();
        let state = DaemonState::new(&options, underlay, node, cluster, engine_ports, served);

        Ok(DaemonShared {
            options,
            own,
            started,
            upgrade_time,
            store,
            writer: JournalWriter::default(),
            fd_store,
            dataplane,
            plan,
            dns,
            // Wakes the gossip task.
            wake: Notify::new(),
            // Signals that the check for a clone of this node has ended.
            decided: Notify::new(),
            backends_changed: Notify::new(),
            runtime: tokio::runtime::Handle::current(),
            supervisor: Arc::default(),
            engine_changed: Notify::new(),
            names_changed: Notify::new(),
            endpoints_changed: Notify::new(),
            claims_changed: Notify::new(),
            relays_changed: Notify::new(),
            // The connections that hosts behind NAT keep open to this one, so that requests can reach them.
            parked: ParkedConnections::new(descriptors::inherited_limit()),
            state: Mutex::new(state),
        })
    }

    /// Locks the state. Hold the lock only briefly: never over disk or network I/O, nor over work
    /// in a namespace, nor over an answer of the data plane.
    pub(in crate::daemon) fn lock(&self) -> DaemonStateGuard<'_> {
        DaemonStateGuard { state: locked(&self.state), _rule: NoWaiting::begin() }
    }

    /// Replaces the problems that a task has reported.
    pub(crate) fn report_problems(&self, source: ProblemSource, problems: Vec<ActiveProblem>) {
        self.lock().problems.report(source, problems);
    }

    /// Logs something that has happened, and lets `status` show it for some seconds.
    pub(in crate::daemon) fn record_incident(&self, problem: ActiveProblem) {
        if self.lock().problems.record_incident(problem.clone(), Instant::now()) {
            tracing::warn!(code = problem.code.name, object = problem.object, "{}", problem.what);
        }
    }

    /// The state machine's clock: monotonic time since the daemon's start.
    pub(in crate::daemon) fn now(&self) -> Now {
        self.started.elapsed()
    }
}

/// The locked state. The thread cannot wait for the data plane meanwhile.
pub(in crate::daemon) struct DaemonStateGuard<'a> {
    state: MutexGuard<'a, DaemonState>,
    _rule: NoWaiting,
}

impl Deref for DaemonStateGuard<'_> {
    type Target = DaemonState;

    fn deref(&self) -> &DaemonState {
        &self.state
    }
}

impl DerefMut for DaemonStateGuard<'_> {
    fn deref_mut(&mut self) -> &mut DaemonState {
        &mut self.state
    }
}

/// Locks a mutex, also a poisoned one. A panic elsewhere ends the daemon; in tests the value is still whole.
pub(in crate::daemon) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(in crate::daemon) fn new_id() -> Result<Id, Error> {
    random().map(Id)
}
