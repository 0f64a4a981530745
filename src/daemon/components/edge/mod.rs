//! Supervises the edge process, the proxy for egress and published ports, while a network on this host needs it.
//!
//! The process outlives the daemon, and with it the connections. The next daemon finds it by its
//! socket.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, InterfaceAddress, ListenSocket, Published, PublishedPortState, ServiceRecord};
use vxmesh_datapath::core::edge::message::{EdgeBacklog, EdgeOrder, EdgeQuotaOwner, EdgeQuotaReached, EdgeReport};
use vxmesh_datapath::core::edge::{EDGE_V4, EDGE_V6, FLOWS_V4, FLOWS_V6};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::plan::{IngressTarget, PortId};
use vxmesh_datapath::core::shard::ShardId;
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::core::switch::RefusedPacket;
use vxmesh_datapath::workers::edge::EdgeLink;

use self::docker_mesh::DockerMeshPorts;
use self::docker_user::{DockerUserNeeds, DockerUserRules};
use self::host_tap::HostTap;
use self::other_family::OtherFamilyPorts;
use self::ports::{ClosedPorts, OwnAddresses, RunningEdge};
use self::process::{EdgeBinary, EdgeProcess};
use self::settled::{PortInputs, SettledPorts};
use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::shared::state::{DaemonShared, locked};
use crate::host::error::{Error, failed};
use crate::host::helper::protocol::DockerPort;
use crate::host::net::netlink::{Netlink, has_ipv6};
use crate::host::process::bindings;
use crate::host::process::edge_process::EDGE_SOCKET;
use crate::host::process::liveness::{ProcessLiveness, is_hung_up};
use crate::host::sandbox::interface::{OpenedTap, open_tap};
use crate::host::sandbox::netns::Namespace;
use crate::host::sandbox::tx_stats::{self, TxStats};

mod docker_mesh;
mod docker_user;
mod egress;
mod host_addresses;
mod host_tap;
mod orders;
mod other_family;
mod port_room;
mod port_state;
mod ports;
mod process;
mod settled;
mod shadowed;
mod termination;
mod udp_ports;

/// A worker counts the connections of an inherited edge process only once it has read their list. Until then, the
/// process seems to have none.
const CONNECTION_COUNT_DELAY: Duration = Duration::from_secs(2);

/// The interface in the edge's namespace.
const EDGE_TAP_NAME: &str = "vxmesh";

/// The edge process, the published ports, and the host's own interface.
#[derive(Debug)]
pub(in crate::daemon) struct EdgeSupervisor {
    shared: Arc<DaemonShared>,
    /// Held while the edge process is started or ended. Never taken while the state is locked.
    state: Mutex<EdgeSupervisorState>,
    /// Held for a moment only, so that `status` does not wait for the process.
    last_status: Mutex<EdgeStatus>,
    docker_user: DockerUserRules,
}

/// The socket of a published port.
pub(crate) struct PublishedSocket {
    pub(crate) port: DockerPort,
    /// Whether it is a Docker container's own, to which vxmesh applies DOCKER-USER.
    pub(crate) is_of_docker: bool,
}

#[derive(Debug, Default)]
struct EdgeSupervisorState {
    running: Option<RunningEdge>,
    /// `vxmesh0`, or the error of the last attempt to create it. `None` before the first.
    host_tap: Option<Result<HostTap, String>>,
    /// Why there is no process, although a network needs it.
    problem: Option<ActiveProblem>,
    /// Published ports that this host cannot open, and why.
    failed: BTreeMap<ListenSocket, String>,
    /// Those of the failed ports that are open all the same.
    docker_mesh: DockerMeshPorts,
    /// The last reading, which is valid until the kernel reports a change.
    addresses: Option<OwnAddresses>,
}

impl EdgeSupervisorState {
    /// The host's addresses, which are read again only if the kernel has reported a change.
    fn take_addresses(&mut self, shared: &DaemonShared) -> Result<OwnAddresses, Error> {
        let last = match self.addresses.take() {
            Some(last) if !last.changes.may_have_happened() => return Ok(last),
            last => last,
        };

        let present = ports::own_addresses(shared);
        let is_same = last.zip(present.as_ref().ok()).is_some_and(|(last, present)| last.is_same(present));
        if !is_same && let Some(running) = &mut self.running {
            running.settled = None;
        }
        present
    }

    /// Tells the edge process, if it runs, the addresses of the host's interfaces that are up.
    fn announce_host_addresses(&mut self, addresses: &OwnAddresses) {
        if let Some(running) = &mut self.running {
            running.addresses.announce(&running.socket, &addresses.up, Instant::now());
        }
    }

    /// All problems of the edge: those of its process, of egress, and of published ports.
    fn collect_problems(
        &mut self,
        egress_problem: Option<ActiveProblem>,
        port_states: &[PublishedPortState],
    ) -> Vec<ActiveProblem> {
        let mut problems = Vec::from_iter(self.problem.clone());
        problems.extend(egress_problem);
        self.check_process(&mut problems);
        problems.extend(ports::problems(self.failed.iter().filter(|(socket, _)| !self.docker_mesh.contains(socket))));
        problems.extend(ports::conflicts(port_states));
        problems
    }

    /// Checks that the process is neither stopped nor hanging. Adds its problems and those of `vxmesh0` to `problems`.
    fn check_process(&mut self, problems: &mut Vec<ActiveProblem>) {
        let Some(RunningEdge { socket, liveness, program, .. }) = &mut self.running else { return };

        problems.extend(termination::stopped_problem(program.pid));
        // Listeners are numbered from 0, so none has this number.
        let no_effect = EdgeOrder::Unlisten { listener: u32::MAX };
        if liveness.check(Instant::now(), |probe| Ok(orders::try_order(socket, &no_effect, Some(probe))?)) {
            problems.push(termination::hang_problem(program.pid));
        }
        if let Some(host_tap) = &self.host_tap {
            problems.extend(host_tap_problems(host_tap));
        }
    }

    fn status(&self, port_states: &[PublishedPortState], other_family: OtherFamilyPorts) -> EdgeStatus {
        let running = self.running.as_ref();
        let lingering = running.iter().flat_map(|running| running.lingering.keys());
        let lingering = lingering.map(|binding| binding.at.port()).into_set();
        let why_no_process = self.problem.as_ref().map(|problem| &*problem.what);

        EdgeStatus {
            closed: ports::closed(port_states, &self.failed, &lingering, why_no_process),
            in_docker_mesh: self.docker_mesh.by_service.clone(),
            other_family,
            old: running.map(|running| &running.program).filter(|program| !program.is_own).cloned(),
            namespace: running.map(|running| running.namespace.clone()),
        }
    }
}

/// What the last [`EdgeSupervisor::reconcile`] has found.
#[derive(Debug, Default)]
struct EdgeStatus {
    closed: ClosedPorts,
    in_docker_mesh: BTreeMap<Id, Vec<Published>>,
    other_family: OtherFamilyPorts,
    /// The edge process's binary, if it is not the daemon's own.
    old: Option<EdgeBinary>,
    namespace: Option<Arc<Namespace>>,
}

impl EdgeSupervisor {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> EdgeSupervisor {
        let docker_user = DockerUserRules::new(shared.clone());
        EdgeSupervisor { shared, state: Mutex::default(), last_status: Mutex::default(), docker_user }
    }

    /// Whether [`EdgeSupervisor::follow_docker_user`] has anything to do.
    pub(in crate::daemon) fn must_follow_docker_user(&self) -> bool {
        self.docker_user.has_work()
    }

    /// Applies the present rules of DOCKER-USER: to ports at once, and to egress at the next reconciliation. Blocks.
    pub(in crate::daemon) fn follow_docker_user(&self) -> Result<(), Error> {
        self.docker_user.refresh()
    }

    /// Brings the edge process in line with the tables: starts or stops it, opens and closes published ports, updates
    /// the data plane's egress rules, and reports what has failed.
    pub(in crate::daemon) fn reconcile(&self) {
        let edge = &mut *locked(&self.state);
        // The edge is needed while this host has a network that is not internal.
        let is_needed = self.shared.lock().node.tables.wants_exit();
        if is_needed {
            self.reconcile_process(edge);
        } else {
            self.stop_edge(edge);
            self.docker_user.keep_only(&DockerUserNeeds::of(&self.shared, &[]));
        }

        let addresses = edge.take_addresses(&self.shared);
        let inputs = PortInputs::read(&self.shared);
        if let Some(running) = &mut edge.running
            && let Ok(own) = &addresses
            && running.settled.as_ref().is_some_and(|settled| settled.holds_for(&inputs))
        {
            running.forward = self.docker_user.forward_filter();
            egress::update_rules(&self.shared, own.location(&running.forward));
            edge.addresses = addresses.ok();
            return;
        }

        let settled = addresses.is_ok().then(|| SettledPorts { began: Instant::now(), inputs });
        self.reconcile_all(edge, addresses);
        if let Some(running) = &mut edge.running {
            running.settled = settled;
        }
    }

    /// The part of [`EdgeSupervisor::reconcile`] that visits each published port.
    fn reconcile_all(&self, edge: &mut EdgeSupervisorState, addresses: Result<OwnAddresses, Error>) {
        if let Ok(addresses) = &addresses {
            edge.announce_host_addresses(addresses);
        }

        // If the host's addresses cannot be read, go on with none. `reconcile_egress_and_ports` reports the error.
        let all_addresses = addresses.as_ref().map(|addresses| &addresses.all[..]).unwrap_or_default();
        // `suspended` are UDP ports that stay open for a while although their containers' hosts are unreachable.
        let (port_states, suspended) = self.read_published_ports(all_addresses);
        // Keep VXLAN's UDP source ports off the published port numbers, so that those can be bound.
        ports::vacate_source_ports(&self.shared, &port_states);
        let egress_problem = self.reconcile_egress_and_ports(edge, &addresses, &port_states, suspended);
        edge.addresses = addresses.ok();
        self.find_docker_mesh_ports(edge, &port_states);

        let reachable = self.record_reachable_families(edge.addresses.as_ref());
        let other_family = self.find_other_family_ports(&reachable, &port_states);
        let mut problems = edge.collect_problems(egress_problem, &port_states);
        problems.extend(self.docker_user.problems());
        problems.extend(other_family.problems(&self.shared.lock().node.tables));
        self.shared.report_problems(ProblemSource::Edge, problems);

        // Keep a copy for the `status` command, so that it need not wait for the lock that this function holds.
        let status = edge.status(&port_states, other_family);
        *locked(&self.last_status) = status;
    }

    /// Finds the ports that could not be bound because Docker's routing mesh serves them, and corrects their reasons.
    fn find_docker_mesh_ports(&self, edge: &mut EdgeSupervisorState, port_states: &[PublishedPortState]) {
        let mut candidates = Vec::new();
        let state = self.shared.lock();
        if state.docker_balances_with_nftables && !edge.failed.is_empty() {
            for port_state in port_states {
                let Published { published, protocol, .. } = port_state.port;
                let service = state.node.tables.get_service(&port_state.owner);
                // dockerd also has the ports of `docker run -p`, which lead to another container.
                let is_of_container =
                    state.engine_ports.0.iter().any(|(at, of)| Some(at.port()) == published && *of == protocol);
                if service.is_some_and(ServiceRecord::is_of_swarm) && !is_of_container {
                    candidates.push(port_state);
                }
            }
        }
        // The search for a port's holder takes time.
        drop(state);

        edge.docker_mesh.update(candidates.into_iter(), &edge.failed, bindings::is_held_by_docker);
        edge.docker_mesh.explain(&mut edge.failed);
    }

    /// Tells the other components in which families this host has clients. Returns the addresses that those call.
    fn record_reachable_families(&self, addresses: Option<&OwnAddresses>) -> Vec<IpAddr> {
        let Some(addresses) = addresses else { return Vec::new() };
        let mut state = self.shared.lock();
        let reachable = addresses.reachable(&state.underlay.interface);
        state.reachable_families = reachable.iter().copied().map(IpFamily::of).into_set();
        reachable
    }

    /// Finds the ports whose containers lack a family in which this host has clients. The ports that an engine forwards
    /// itself do not count.
    fn find_other_family_ports(&self, reachable: &[IpAddr], port_states: &[PublishedPortState]) -> OtherFamilyPorts {
        let by_engine = self.shared.published_by_engine();
        OtherFamilyPorts::find(port_states.iter().filter(|state| !by_engine.contains(&state.owner)), reachable)
    }

    /// The notes of `status` on clients of an address family that containers lack.
    pub(in crate::daemon) fn other_family_notes(&self) -> Vec<String> {
        let ports = locked(&self.last_status).other_family.clone();
        ports.notes(&self.shared.lock().node.tables)
    }

    /// Reads from the tables where each published port should be open. Also returns the *suspended* UDP ports, which
    /// count as closed only because their containers' hosts are unreachable, and stay open for a while.
    fn read_published_ports(
        &self,
        own_addresses: &[InterfaceAddress],
    ) -> (Vec<PublishedPortState>, Vec<(ListenSocket, IngressTarget)>) {
        // One lock for both: if a host came back in between, its ports would be open in neither list, and be closed.
        let tables = &mut self.shared.lock().node.tables;
        let port_states = tables.published_port_states(own_addresses);
        let suspended = tables.suspended_udp_bindings(&port_states, own_addresses);
        (port_states, suspended)
    }

    /// If the edge process runs, updates its published ports, the egress rules and the host's TAP `vxmesh0`. Returns a
    /// problem if egress had to be closed.
    fn reconcile_egress_and_ports(
        &self,
        edge: &mut EdgeSupervisorState,
        addresses: &Result<OwnAddresses, Error>,
        port_states: &[PublishedPortState],
        suspended: Vec<(ListenSocket, IngressTarget)>,
    ) -> Option<ActiveProblem> {
        let Some(running) = &mut edge.running else {
            edge.failed.clear();
            return None;
        };

        match addresses {
            Ok(own) => {
                let tap_port = self.reconcile_host_tap(&mut edge.host_tap, own);

                let needs = DockerUserNeeds::of(&self.shared, port_states);
                running.uncovered = self.docker_user.cover(&needs);
                running.forward = self.docker_user.forward_filter();
                running.reconcile_ports(&self.shared, tap_port, port_states, own, suspended, &mut edge.failed);
                self.docker_user.keep_only(&needs);
                None
            }
            // The egress deny list needs the host's addresses, so egress is closed without them.
            Err(e) => {
                let problem = codes::egress_closed(e);
                egress::close(&self.shared);
                Some(problem)
            }
        }
    }

    /// Takes containers' egress off UDP ports that are about to be published. They are free a moment later.
    pub(in crate::daemon) fn vacate_udp_ports(&self, ports: &[u16]) {
        if !ports.is_empty()
            && let Some(running) = &locked(&self.state).running
        {
            udp_ports::vacate(&running.socket, ports.iter().copied());
        }
    }

    /// Sends [`EdgeOrder::Flush`], and waits for the answer.
    pub(in crate::daemon) fn flush(&self, vni: u32, addresses: Vec<IpAddr>) -> Result<Vec<EdgeBacklog>, Error> {
        let control = locked(&self.state).running.as_ref().map(|running| running.socket.try_clone());
        let Some(control) = control else { return Ok(Vec::new()) };
        let backlogs = control.and_then(|control| orders::flush(&control, vni, addresses));
        backlogs.map_err(failed("cannot query the edge process about undelivered data"))
    }

    /// The counters of the edge process's TAP. `None` if there is none. Blocks.
    pub(in crate::daemon) fn tx_stats(&self) -> Result<Option<TxStats>, Error> {
        let namespace = locked(&self.last_status).namespace.clone();
        namespace.map_or(Ok(None), |namespace| namespace.run(|| tx_stats::of_interface(EDGE_TAP_NAME)))
    }

    /// The sockets of this host's published ports.
    pub(in crate::daemon) fn published_sockets(&self) -> Result<Vec<PublishedSocket>, Error> {
        let addresses = ports::own_addresses(&self.shared)?;
        let mut state = self.shared.lock();
        let port_states = state.node.tables.published_port_states(&addresses.all);

        let mut sockets = Vec::new();
        for port_state in &port_states {
            let is_of_docker = state.is_of_docker(&port_state.owner);
            for (ListenSocket { at, udp }, _) in port_state.bindings.iter().flatten().copied() {
                let port = DockerPort { at, udp, target: port_state.port.target };
                sockets.push(PublishedSocket { port, is_of_docker });
            }
        }
        Ok(sockets)
    }

    /// The closed ports of a service or endpoint on this host.
    pub(in crate::daemon) fn closed_ports(&self, owner: &Id) -> Vec<api::ClosedPort> {
        locked(&self.last_status).closed.get(owner).cloned().unwrap_or_default()
    }

    /// The ports that Docker's routing mesh has bound on this host before vxmesh could, by service.
    pub(in crate::daemon) fn ports_in_docker_mesh(&self) -> BTreeMap<Id, Vec<Published>> {
        locked(&self.last_status).in_docker_mesh.clone()
    }

    /// The problem that the edge process is of another version, with what a restart of it would cost.
    pub(in crate::daemon) fn old_process(&self) -> Option<ActiveProblem> {
        let program = locked(&self.last_status).old.clone()?;
        Some(codes::edge_outdated(&program.version, self.open_connections(), program.pid.unwrap_or_default()))
    }

    fn open_connections(&self) -> u64 {
        self.shared.dataplane.counters().get("outside_open")
    }

    /// Starts an edge process if there is none, if the present one has ended, or if it runs another binary and has no
    /// connection left. Meanwhile the data plane keeps its rules, so containers only retransmit a packet.
    fn reconcile_process(&self, edge: &mut EdgeSupervisorState) {
        if let Some(running) = &edge.running {
            let has_ended = is_hung_up(&running.socket);
            let are_connections_counted = running.connected_at.elapsed() >= CONNECTION_COUNT_DELAY;
            if has_ended {
                tracing::error!("the edge process exited, and all external connections were lost: restarting it");
            } else if running.program.is_own || !are_connections_counted || self.open_connections() > 0 {
                return;
            }
        }

        if edge.running.take().is_some() {
            self.shared.dataplane.set_edge(None);
            drop(self.shared.dataplane.remove_port(PortId::EDGE));
        }

        match self.start_edge() {
            Ok(running) => {
                edge.running = Some(running);
                edge.problem = None;
                tracing::info!("containers can now reach external networks");
            }
            Err(e) => {
                edge.problem = Some(codes::edge_missing(e));
                egress::close(&self.shared);
            }
        }
    }

    /// Keeps `vxmesh0` and its routes, by which the host's programs reach containers. Returns its port.
    fn reconcile_host_tap(&self, host_tap: &mut Option<Result<HostTap, String>>, own: &OwnAddresses) -> Option<PortId> {
        if self.shared.is_rootless() {
            return None;
        }
        let up = own.up.iter().map(|address| address.ip).into_set();
        if let Some(Ok(tap)) = host_tap
            && tap.is_fresh(&self.shared, &up)
        {
            return Some(PortId::HOST);
        }

        let opened = match host_tap.take() {
            Some(Ok(tap)) if HostTap::keep(&self.shared, own.is_host_tap_intact) => Ok(tap),
            _ => HostTap::open(&self.shared).map_err(|e| e.to_string()),
        };
        let tap = host_tap.insert(opened).as_mut().ok()?;
        tap.failure = tap.reconcile_routes(&self.shared, &up).err().map(|e| e.to_string());
        Some(PortId::HOST)
    }

    /// Logs that a container's packets are dropped because of an address. A full table is a problem,
    /// too.
    pub(in crate::daemon) fn container_refused(&self, refusal: RefusedPacket) {
        let RefusedPacket { port, address, reason } = refusal;
        let Some((endpoint, ..)) = self.shared.lock().attached_at(port) else { return };

        match reason {
            DropReason::GuardIp | DropReason::GuardArp | DropReason::GuardNd => {
                let why = "dropping packets with an unassigned source address: see attach --allow-address";
                tracing::info!(endpoint = endpoint.name, %address, "{why}");
            }
            DropReason::EdgeFull => self.shared.record_incident(codes::egress_quota(&endpoint.name)),
            _ => {
                let why = "a container was blocked from reaching an external destination: see daemon --allow-egress";
                tracing::info!(endpoint = endpoint.name, destination = %address, "{why}");
            }
        }
    }

    /// Makes a problem of a quota of the edge process that was reached.
    pub(in crate::daemon) fn limit_reached(&self, full: &EdgeQuotaReached) {
        let problem = if full.udp { codes::edge_udp_quota } else { codes::edge_tcp_quota };
        self.shared.record_incident(problem(self.name_of(full.by), full.most));
    }

    fn name_of(&self, owner: EdgeQuotaOwner) -> String {
        match owner {
            EdgeQuotaOwner::Container(ip) => {
                let state = self.shared.lock();
                let endpoint = state.node.tables.endpoints().find(|endpoint| endpoint.addresses.contains(&ip));
                endpoint.map_or_else(|| ip.to_string(), |endpoint| format!("container {}", endpoint.name))
            }
            EdgeQuotaOwner::Listener(number) => {
                let edge = locked(&self.state);
                let mut bindings = edge.running.iter().flat_map(|running| &running.bindings);
                let Some((binding, _)) = bindings.find(|(_, listener)| **listener == number) else {
                    return "a published port".to_owned();
                };
                let protocol = if binding.udp { "udp" } else { "tcp" };
                format!("published port {}/{protocol}", binding.at.port())
            }
        }
    }

    /// Ends the process, and closes the host's interface.
    fn stop_edge(&self, edge: &mut EdgeSupervisorState) {
        edge.problem = None;
        if let Some(Ok(_)) = edge.host_tap.take() {
            HostTap::close(&self.shared);
        }

        let Some(running) = edge.running.take() else { return };
        egress::close(&self.shared);
        self.shared.dataplane.set_edge(None);
        drop(self.shared.dataplane.remove_port(PortId::EDGE));
        if let Err(e) = termination::end(&self.edge_socket(), &running.socket) {
            tracing::warn!("{e}");
        }
    }

    fn edge_socket(&self) -> PathBuf {
        self.shared.options.data_dir.join(EDGE_SOCKET)
    }

    /// Starts the edge process, or connects to the one that an earlier daemon has left running, and gives its TAP to
    /// the data plane.
    fn start_edge(&self) -> Result<RunningEdge, Error> {
        let process = process::open(&self.edge_socket(), self.shared.options.log_format)?;
        process.set_udp_gso(self.shared.dataplane.why_no_udp_gso().is_none())?;
        let EdgeProcess { socket: control, namespace, before, program } = process;
        let opened = namespace.run(|| self.make_edge_interface())?;

        // A process that has outlived a daemon has listeners already, which it lists in `before`. New listeners get
        // higher numbers.
        let bindings: BTreeMap<ListenSocket, u32> = before.iter().filter_map(binding).into_map();
        let next = bindings.values().max().map_or(0, |last| last + 1);

        let link = control.try_clone().and_then(|control| EdgeLink::new(control, before));
        let link = link.map_err(failed("cannot set up the connection to the edge process"))?;
        self.shared.dataplane.add_port(PortId::EDGE, ShardId::COMMON, opened.tap);

        Ok(RunningEdge {
            socket: control,
            connected_at: Instant::now(),
            port_room: link.port_room.clone(),
            link: Some(link),
            program,
            namespace: Arc::new(namespace),
            liveness: ProcessLiveness::default(),
            addresses: Default::default(),
            bindings,
            next,
            lingering: BTreeMap::new(),
            local_address: None,
            uncovered: BTreeMap::new(),
            forward: Default::default(),
            settled: None,
        })
    }

    /// Opens the TAP in the edge's namespace, and creates the interface first if there is none.
    fn make_edge_interface(&self) -> Result<OpenedTap, Error> {
        let netlink = Netlink::open()?;
        if let Some(link) = netlink.link(EDGE_TAP_NAME)? {
            // A handover keeps the interface, which may still have `noqueue`. It needs a FIFO: see below.
            netlink.set_fifo_qdisc(&link);
            return open_tap(EDGE_TAP_NAME, self.shared.options.offload);
        }

        let opened = open_tap(EDGE_TAP_NAME, self.shared.options.offload)?;
        let [mtu_v4, mtu] = egress::outside_mtus(&self.shared);
        let setup = egress::setup(EDGE_TAP_NAME, egress::EDGE_TAP_MAC, mtu, [EDGE_V4.into(), EDGE_V6.into()]);
        netlink.configure(&setup, opened.tap.queue())?;

        // Switch ARP off, since all frames go to the switch.
        netlink.without_neighbours(EDGE_TAP_NAME)?;

        if let Some(link) = netlink.link(EDGE_TAP_NAME)? {
            // Nobody reads this TAP while the daemon restarts. With `noqueue`, the edge's kernel would see the drops,
            // and forget unfinished handshakes.
            netlink.set_fifo_qdisc(&link);

            // NAT gives each flow an address of `FLOWS_V4` or `FLOWS_V6`, so route those to the TAP. The routes select
            // CUBIC, since BBR would pace the segments by timers.
            netlink.add_unpaced_route(&link, FLOWS_V4.into(), mtu_v4)?;
            if has_ipv6() {
                // The kernel adds this route itself, but can take a second to do so.
                netlink.add_local_route(&link, EDGE_V6);
                netlink.add_unpaced_route(&link, FLOWS_V6.into(), mtu)?;
            }
        }

        opened.tap.persist(true).map_err(failed("cannot make the edge process's TAP persistent"))?;
        Ok(opened)
    }
}

fn host_tap_problems(host_tap: &Result<HostTap, String>) -> Vec<ActiveProblem> {
    match host_tap {
        Ok(HostTap { left_out, failure, .. }) => {
            let left_out = left_out.iter().map(|(net, why)| codes::host_route_left_out(net, why));
            left_out.chain(failure.iter().map(codes::host_routes_failed)).collect()
        }
        Err(e) => vec![codes::host_interface_missing(e)],
    }
}

fn binding(report: &EdgeReport) -> Option<(ListenSocket, u32)> {
    let EdgeReport::Listening { listener, udp, at } = *report else { return None };
    Some((ListenSocket { at, udp }, listener))
}
