//! The operations behind the container engine drivers (Docker's network and IPAM plug-ins). Unlike in the HTTP API, the
//! engine chooses ids, names and addresses.

pub(crate) mod bridge_subnet;
pub(crate) mod description;
mod gateway;
mod host_access;
pub(crate) mod labels;
mod neighbours;
pub(crate) mod podman_socket;
pub(crate) mod readers;
pub(in crate::daemon) mod swarms;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{
    Attachment, EngineLabels, GivenSettings, LabelledBackend, NamespaceId, NeighbourEffect, Sandbox,
};
use vxmesh_controlplane::tables::{
    EndpointLocation, EndpointRecord, Id, NetworkRecord, NewEndpoint, NewNetwork, Published, ServiceRecord,
};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::limits::bandwidth::Bandwidth;
use vxmesh_datapath::core::policy::{RuleSpec, Subject};
use vxmesh_datapath::wire::mac::Mac;

pub use self::gateway::HostPortRequest;
use crate::api;
use crate::daemon::Control;
use crate::daemon::components::dns::Intercepted;
pub(crate) use crate::daemon::components::edge::PublishedSocket;
use crate::daemon::shared::state::random;
use crate::host::error::Error;
use crate::host::net::netlink::{InterfaceChanges, InterfaceSetup, Netlink};
use crate::host::sandbox::interface::{OpenedTap, one_per_family, open_tap, own_link};
use crate::host::sandbox::netns::{self, Namespace};
use crate::host::sandbox::scope::SandboxScope;
use crate::host::storage::store::{ENGINE_NETWORK_SETTINGS, ENGINE_NETWORKS};

/// How long an engine may take to configure an interface that it has moved into a container.
const ENGINE_SETUP_TIMEOUT: Duration = Duration::from_secs(10);
const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An endpoint whose interface the engine moves into the container.
#[derive(Clone, Debug)]
pub struct EngineEndpoint {
    /// The endpoint's id, from the engine.
    pub id: Id,
    pub network: Id,
    /// The path of the container's network namespace.
    pub sandbox: PathBuf,
    /// The addresses that the engine has chosen.
    pub addresses: Vec<IpAddr>,
    /// The MAC, if the user has chosen one.
    pub mac: Option<Mac>,
    /// Addresses that the endpoint may use besides its own.
    pub allowed: Vec<IpNet>,
    /// Whether the engine's own bridge gets the container's default route, for IPv4 only.
    pub engine_bridge: bool,
    pub neighbour_effect: NeighbourEffect,
    /// The endpoint's own rules.
    pub rules: Vec<RuleSpec>,
    pub rate: Bandwidth,
    /// Whether the container's traffic must wait for its labels.
    pub awaits_labels: bool,
    /// Whether its traffic on the engine's bridges must wait too.
    pub pauses_bridges: bool,
}

/// The interface of a [`EngineEndpoint`], on the host.
#[derive(Debug)]
pub struct EngineInterface {
    /// The interface's name, until the engine renames the interface.
    pub ifname: String,
    /// The network's gateways, at most one for each family; none on an internal network.
    pub gateways: Vec<IpAddr>,
    /// The network's other subnets, each with the gateway that leads there.
    pub routes: Vec<(IpNet, IpAddr)>,
}

impl Control {
    /// The path of dockerd's API socket.
    pub fn docker(&self) -> Option<&PathBuf> {
        self.options.docker.as_ref()
    }

    pub fn data_dir(&self) -> &PathBuf {
        &self.options.data_dir
    }

    /// The socket of the daemon's own API.
    pub fn api_socket(&self) -> &Path {
        &self.options.socket
    }

    /// Replaces the notes of `status` on Docker's containers and networks.
    pub(crate) fn set_docker_notes(&self, notes: Vec<String>) {
        self.lock().docker_notes = notes;
    }

    /// Whether the cluster has another host, also one that is down.
    pub(crate) fn has_other_hosts(&self) -> bool {
        self.lock().nodes().nth(1).is_some()
    }

    /// A network with exactly this id.
    pub(crate) fn known_network(&self, id: &Id) -> Option<NetworkRecord> {
        self.lock().node.tables.get_network(id).cloned()
    }

    /// Maps the engine's network ids to ours.
    pub(crate) fn engine_networks(&self) -> Result<Vec<(String, Id)>, Error> {
        self.store.all(ENGINE_NETWORKS)
    }

    /// Stores which network an engine's id stands for, or deletes the record.
    pub(crate) fn keep_engine_network(&self, name: &str, id: Option<&Id>) -> Result<(), Error> {
        self.store.commit(|changes| match id {
            Some(id) => changes.put(ENGINE_NETWORKS, name, id),
            None => changes.delete(ENGINE_NETWORKS, name),
        })
    }

    /// What [`Control::keep_engine_network_settings`] has stored.
    pub(crate) fn engine_network_settings<T: DeserializeOwned>(&self) -> Result<BTreeMap<Id, T>, Error> {
        Ok(self.store.all::<(Id, T)>(ENGINE_NETWORK_SETTINGS)?.into_iter().map(|(_, record)| record).into_map())
    }

    /// Stores how the engine's user has described a network, and deletes the records of the `removed` networks.
    pub(crate) fn keep_engine_network_settings(
        &self,
        id: &Id,
        settings: &impl Serialize,
        removed: &[Id],
    ) -> Result<(), Error> {
        self.store.commit(|changes| {
            removed.iter().try_for_each(|id| changes.delete(ENGINE_NETWORK_SETTINGS, &id.to_string()))?;
            changes.put(ENGINE_NETWORK_SETTINGS, &id.to_string(), &(id, settings))
        })
    }

    /// Creates a network whose id is derived from `seed`. Idempotent: a network that exists is returned, and keeps its
    /// rules.
    pub(crate) fn provide_network(
        &self,
        new: &NewNetwork,
        seed: [u8; 32],
        rules: &[RuleSpec],
    ) -> Result<NetworkRecord, Error> {
        if let Some(network) = self.known_network(&Id::of_network(seed, new.encrypted())) {
            return Ok(network);
        }
        self.create_network_with_rules(new, seed, rules)
    }

    /// See [`NodeState::claim_stand_in`](vxmesh_controlplane::node::NodeState::claim_stand_in).
    pub(crate) fn claim_stand_in(&self, id: &Id) -> Result<(), Error> {
        self.change(|state| Ok(state.node.claim_stand_in(self.now(), id)?))
    }

    /// Deletes a network for all hosts. The engine knows that nothing is on the network.
    pub(crate) fn drop_network(&self, id: &Id) -> Result<(), Error> {
        self.change(|state| Ok(state.node.withdraw_network(self.now(), id)?))
    }

    /// IPAM: picks a subnet for a network that the engine is about to create, avoiding `taken` and the host's routes.
    /// `taken` and `reserve` run under one hold of the state's lock, so that concurrent calls get different subnets.
    pub(crate) fn reserve_subnet(
        &self,
        taken: &dyn Fn() -> Vec<IpNet>,
        reserve: &dyn Fn(IpNet),
    ) -> Result<IpNet, Error> {
        let chosen = self.choose_subnet(|routes: &[IpNet]| {
            self.decide(|node, now| {
                let subnet = node.find_subnet(now, &[routes, &taken()].concat())?;
                reserve(subnet);
                Ok(subnet)
            })
        });
        chosen.map(|(subnet, _)| subnet)
    }

    /// IPAM: picks a unique local /64 for a network that the engine is about to create.
    pub(crate) fn draw_ipv6_subnet(&self) -> Result<IpNet, Error> {
        let random = random()?;
        Ok(self.lock().node.draw_ipv6_subnet(random))
    }

    /// IPAM: reserves an address in `pool` for an endpoint that the engine is about to create.
    pub(crate) fn offer_address(&self, pool: IpNet, wanted: Option<IpAddr>) -> Result<IpAddr, Error> {
        self.decide(|node, now| node.reserve_address(now, pool, wanted))
    }

    /// IPAM: releases an address that [`Control::offer_address`] has reserved.
    pub(crate) fn take_back_address(&self, ip: IpAddr) {
        self.lock().node.release_address(ip);
    }

    pub(crate) fn all_networks(&self) -> Vec<NetworkRecord> {
        self.lock().node.tables.networks().cloned().collect()
    }

    /// Waits until the cluster's networks differ from `known`.
    pub(crate) async fn networks_other_than(&self, known: &BTreeSet<Id>) {
        while self.lock().node.tables.networks().map(|network| &network.id).eq(known) {
            self.engine_changed.notified().await;
        }
    }

    /// The names and addresses of the cluster's hosts.
    pub(crate) fn member_names(&self) -> BTreeSet<String> {
        let state = self.lock();
        let names = state.nodes().map(|node| [node.name.clone(), node.vtep.to_string(), node.control.ip().to_string()]);
        names.flatten().into_set()
    }

    pub fn has_interface(&self, name: &str) -> bool {
        self.own.run(|| Netlink::open()?.link(name)).is_ok_and(|link| link.is_some())
    }

    /// Applies `revise` to a network's record. Writes nothing if the record stays the same.
    pub(crate) fn revise_network(&self, id: &Id, revise: impl Fn(&mut NetworkRecord)) -> Result<(), Error> {
        let Some(network) = self.known_network(id) else { return Ok(()) };
        let mut revised = network.clone();
        revise(&mut revised);
        if revised == network {
            return Ok(());
        }

        self.change(|state| Ok(state.node.revise_network(self.now(), id, &revise)?))?;
        // This is how Docker's networks get their names. The job repeats it, and reports a failure.
        _ = self.container_dns.write_gateway_files();
        Ok(())
    }

    /// Creates an endpoint with its TAP in the host's namespace. The engine then moves the TAP into the container.
    pub fn plug_in(&self, plug: &EngineEndpoint) -> Result<EngineInterface, Error> {
        let ifname = format!("vx{}", plug.id.short().get(..11).unwrap_or_default());
        let attachment = self.engine_attachment(plug, ifname.clone());
        let endpoint = self.reserve_for_engine(plug, &attachment)?;

        // Errors go to `commit_attach`, which rolls the reservation back.
        let setup = self.setup(&endpoint, &attachment);
        let policy = api::AttachWithPolicy { rules: plug.rules.clone(), ..Default::default() };
        let tap = self.own.run(|| self.create_movable_tap(&setup));
        let tap = self.commit_attach(&endpoint, &policy, tap)?;
        self.plug(&endpoint, tap);
        self.log_notes_on_specs(&Subject::Endpoint(endpoint.id), &plug.rules);
        // dockerd waits for this call, and DNS and routes can follow only once it has moved the interface.
        self.edge.reconcile();

        let mut interface = EngineInterface { ifname, gateways: Vec::new(), routes: Vec::new() };
        if let Some(network) = self.known_network(&plug.network) {
            interface.gateways = one_per_family(endpoint.gateways(&network));
            interface.routes = endpoint.subnet_routes(&network);
        }
        Ok(interface)
    }

    /// The attachment of an interface that is still in the host's namespace.
    fn engine_attachment(&self, plug: &EngineEndpoint, ifname: String) -> Attachment {
        Attachment {
            sandbox: Sandbox::Netns(plug.sandbox.to_string_lossy().into_owned()),
            namespace: self.own.id(),
            ifname,
            index: None,
            kind: self.tap_kind(),
            reason: None,
            resolv_conf: None,
            guest: None,
            engine: true,
            origin: None,
            engine_bridge: plug.engine_bridge,
            bridge_ports: Vec::new(),
            addresses_on_other_drivers: Vec::new(),
            pauses_bridges: plug.pauses_bridges,
            neighbour_effect: plug.neighbour_effect.clone(),
            host_gateway: false,
            backend: None,
            resolvers: Vec::new(),
            rate: plug.rate,
            labels: if plug.awaits_labels { EngineLabels::Awaited } else { EngineLabels::Unread },
            given: Some(GivenSettings::default()),
        }
    }

    /// Reserves an endpoint with the id and the addresses that the engine has chosen.
    fn reserve_for_engine(&self, plug: &EngineEndpoint, attachment: &Attachment) -> Result<EndpointRecord, Error> {
        let new = NewEndpoint {
            default_name: Some(plug.id.short()),
            ips: plug.addresses.clone(),
            mac: plug.mac,
            allowed: plug.allowed.clone(),
            ..NewEndpoint::default()
        };

        // The network may have been created on another host a moment ago.
        drop(self.find_network(&plug.network.to_string())?);

        let created = SystemTime::now();
        self.decide(|node, now| {
            // `offer_address` has reserved the addresses for this endpoint.
            for ip in &plug.addresses {
                node.machine.release(plug.network, *ip);
            }
            node.attach(now, &plug.network, &new, &plug.id, attachment, created)
        })
    }

    /// Creates a TAP, and applies the settings that survive the move to another namespace.
    fn create_movable_tap(&self, setup: &InterfaceSetup) -> Result<OpenedTap, Error> {
        let netlink = Netlink::open()?;
        let opened = open_tap(&setup.ifname, self.options.offload)?;
        netlink.prepare(setup, opened.tap.queue())?;
        Ok(opened)
    }

    /// Detaches an engine's endpoint, if it still exists.
    pub(crate) fn unplug_endpoint(&self, id: &Id) -> Result<(), Error> {
        self.detach_local(id)
    }

    /// The endpoints of a container of the engine, on any host.
    pub(crate) fn endpoints_of_container(&self, container: &str) -> Vec<Id> {
        let state = self.lock();
        let endpoints = state.node.tables.endpoints();
        let of_container = endpoints.filter(|endpoint| endpoint.container.as_deref() == Some(container));
        of_container.map(|endpoint| endpoint.id).collect()
    }

    /// Finds the engine's containers on our networks, on any host, and their ports. The id of a local endpoint finds
    /// that endpoint's ports, as long as the engine has not named its container.
    pub(crate) fn ports_of_containers(&self, ids: &BTreeSet<String>) -> BTreeMap<String, Vec<Published>> {
        let mut found: BTreeMap<String, Vec<Published>> = BTreeMap::new();
        for endpoint in self.lock().node.tables.endpoints() {
            let is_unnamed = endpoint.container.is_none() && endpoint.holder == EndpointLocation::Here;
            let own_id = if is_unnamed { Some(endpoint.id.to_string()) } else { None };
            if let Some(id) = endpoint.container.as_ref().or(own_id.as_ref()).filter(|id| ids.contains(*id)) {
                found.entry(id.clone()).or_default().extend(endpoint.published.iter().cloned());
            }
        }
        found
    }

    /// Drains an endpoint whose container has got its stop signal: existing connections continue, and it gets no new
    /// ones. A backend's own entry says so too, since `all.NAME` lists only those that will go on running.
    pub(crate) fn begin_to_stop(&self, id: &Id) -> Result<(), Error> {
        self.change(|state| {
            let Some(mut endpoint) = state.endpoint_here(id).cloned() else { return Ok(()) };
            endpoint.marks.is_stopping = true;
            if let Some(known) = state.node.labelled_backend(id) {
                let told = LabelledBackend { health: BackendHealth::Draining, ..known.clone() };
                return Ok(state.node.describe_labelled_backend(self.now(), &endpoint, &told, Default::default())?);
            }

            if let Some(membership) = &mut endpoint.service {
                membership.standing = BackendHealth::Draining;
            }
            state.node.publish_endpoint(self.now(), &endpoint);
            Ok(())
        })
    }

    /// Completes the attach of endpoint `id` for a container engine such as Docker, which moves the interface into the
    /// container and configures it by itself. Waits for that, sets up DNS and routes in the container, and records the
    /// interface's final name. Blocks; a timeout is no error.
    pub(crate) fn note_interface(&self, id: &Id) -> Result<(), Error> {
        let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return Ok(()) };

        // The container's process may start before its DNS is set up below. If even its first query must get to
        // us, this guard holds the queries back meanwhile.
        let _held_queries = self.await_move(id, &attachment)?;

        let namespace = netns::of(&attachment).ok().flatten();
        let Some(namespace) = namespace.filter(|found| found.id() != self.own.id()) else { return Ok(()) };
        self.record_namespace(id, namespace.id());

        match self.set_up_dns_and_routes(&namespace, &endpoint, &attachment)? {
            Some(ifname) => self.store_interface(id, ifname),
            None => Ok(()),
        }
    }

    /// Whether the daemon has not seen the interface of an engine's endpoint arrive in its container, which then has
    /// neither our DNS nor our routes.
    pub(crate) fn lacks_namespace(&self, id: &Id) -> bool {
        self.lock().node.attachments.get(id).is_some_and(|it| it.engine && it.namespace == self.own.id())
    }

    /// As [`Control::note_interface`], for a container that already runs, so it waits for nothing. That is needed if
    /// the daemon was restarted between Join and the interface's move. Blocks.
    pub(crate) fn note_late_interface(&self, id: &Id) -> Result<(), Error> {
        let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return Ok(()) };
        let Some(namespace) = netns::of_engine(&attachment)?.filter(|found| found.id() != self.own.id()) else {
            return Err(Error::Failed("the daemon cannot see its network namespace".to_owned()));
        };
        self.record_namespace(id, namespace.id());
        self.follow_up_endpoints(SandboxScope::One(namespace.id()));

        let link = namespace.run(|| {
            let netlink = Netlink::open()?;
            Ok(own_link(&netlink, &attachment, &endpoint)?.inspect(|link| netlink.without_qdisc(link)))
        })?;
        link.map_or(Ok(()), |link| self.store_interface(id, link.name))
    }

    /// Puts the rules of an endpoint's container in force on the engine's bridges, after the engine has given it an
    /// interface there. Does nothing if the container has no rules, or no namespace yet. Blocks.
    pub(crate) fn guard_bridges_of(&self, id: &Id) -> Result<(), Error> {
        let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return Ok(()) };
        let is_paused = attachment.pauses_bridges && attachment.labels == EngineLabels::Awaited;
        if !is_paused && !self.lock().node.tables.has_rules(&endpoint) {
            return Ok(());
        }
        let Some(namespace) = netns::of_engine(&attachment)?.filter(|found| found.id() != self.own.id()) else {
            return Ok(());
        };

        // `note_interface` may be a moment behind.
        if attachment.namespace != namespace.id() {
            self.record_namespace(id, namespace.id());
        }
        self.sandboxes.revisit(namespace.id());
        Ok(())
    }

    /// Records that the interface of endpoint `id` is now in `namespace`, and asks for a new forwarding plan.
    fn record_namespace(&self, id: &Id, namespace: NamespaceId) {
        self.change_nowait(|state| {
            if let Some(attachment) = state.node.attachments.get_mut(id) {
                attachment.namespace = namespace;
            }
            state.node.stale = true;
        });
    }

    /// Sets up DNS in a container's `namespace`, waits until the engine has configured the interface there, and then
    /// syncs the routes. Returns the interface's final name, or `None` on timeout.
    fn set_up_dns_and_routes(
        &self,
        namespace: &Namespace,
        endpoint: &EndpointRecord,
        attachment: &Attachment,
    ) -> Result<Option<String>, Error> {
        let identity = namespace.id();
        let until = Instant::now() + ENGINE_SETUP_TIMEOUT;
        let has_egress = self.lock().node.has_egress(endpoint);

        // The container's process may need both within milliseconds, so a second thread sets up DNS. If none can be
        // started, DNS goes first.
        thread::scope(|scope| {
            let builder = thread::Builder::new().name("docker".to_owned());
            if builder.spawn_scoped(scope, || self.serve_dns_with_retry(identity, until)).is_err() {
                self.serve_dns_with_retry(identity, until);
            }
            let configured = namespace.run(|| await_configuration(attachment, endpoint, has_egress));
            self.sandboxes.sync(SandboxScope::One(identity));
            configured
        })
    }

    /// Sets up the containers' DNS, and repeats that while it fails in `sandbox`.
    fn serve_dns_with_retry(&self, sandbox: NamespaceId, until: Instant) {
        self.container_dns.serve(SandboxScope::One(sandbox));
        while self.container_dns.failure(sandbox).is_some() && Instant::now() < until {
            thread::sleep(ENGINE_POLL_INTERVAL);
            self.container_dns.serve(SandboxScope::One(sandbox));
        }
    }

    /// Waits until an interface has left the host, because its engine has moved it into a container or detached it.
    /// That can take any time: Docker before 28 mounts the volumes first, and at its own start all containers at once.
    fn await_move(&self, id: &Id, attachment: &Attachment) -> Result<Option<Intercepted<'_>>, Error> {
        let began = Instant::now();
        let is_on_host = || if_nametoindex(attachment.ifname.as_str()).is_ok();
        // No event tells that the container's namespace is there. An engine that has died must not cost a thousand
        // polls a second until it is back.
        let keep_polling = || {
            let goes_on = is_on_host();
            if goes_on {
                thread::sleep(ENGINE_POLL_INTERVAL.max(began.elapsed() / 10_000));
            }
            goes_on
        };

        self.own.run(|| {
            let changes = InterfaceChanges::of_links_and_routes();
            let held_queries = self.container_dns.intercept(*id, attachment, &keep_polling);
            while is_on_host() {
                changes.wait(ENGINE_SETUP_TIMEOUT);
            }
            Ok(held_queries)
        })
    }

    /// Stores the name that the engine has given an interface.
    fn store_interface(&self, id: &Id, ifname: String) -> Result<(), Error> {
        self.change(|state| {
            state.node.change_attachment(id, |attachment| attachment.ifname = ifname);
            // Only now is it known whether `vxmesh attach` has given the same container an interface.
            if let Some(endpoint) = state.endpoint_here(id).cloned() {
                state.node.derive_endpoint(self.now(), &endpoint, Default::default())?;
            }
            Ok(())
        })
    }

    /// Adds or updates a service of the engine, which chooses the id, virtual IPs and ports.
    pub(crate) fn provide_service(
        &self,
        service: &ServiceRecord,
        vips: &BTreeMap<Id, BTreeSet<IpAddr>>,
    ) -> Result<(), Error> {
        let is_known = {
            let tables = &self.lock().node.tables;
            tables.get_service(&service.id) == Some(service)
                && service.networks.iter().all(|network| {
                    let wanted = vips.get(network).into_iter().flatten();
                    tables.vips(&service.id, network).eq(wanted)
                })
        };
        if is_known {
            return Ok(());
        }

        self.change(|state| Ok(state.node.provide_service(self.now(), service, vips)?))?;
        self.edge.reconcile();
        tracing::info!(service = service.name, "service imported from the container engine");
        Ok(())
    }
}

/// Waits for the engine to configure a container's interface: until it is up and, if the endpoint `has_egress`, a
/// default route exists. Returns its final name, or `None` on timeout. Call this in the container's namespace.
fn await_configuration(
    attachment: &Attachment,
    endpoint: &EndpointRecord,
    has_egress: bool,
) -> Result<Option<String>, Error> {
    let changes = InterfaceChanges::of_links_and_routes();
    let netlink = Netlink::open()?;
    let until = Instant::now() + ENGINE_SETUP_TIMEOUT;
    loop {
        if let Some(link) = own_link(&netlink, attachment, endpoint)?
            && link.up
            && (!has_egress || netlink.routes()?.iter().any(|route| route.destination.prefix_len() == 0))
        {
            // Set `noqueue`. The TAP's own ring holds the frames, so a qdisc would only cost memory and CPU time.
            netlink.without_qdisc(&link);
            return Ok(Some(link.name));
        }

        let Some(left) = until.checked_duration_since(Instant::now()) else { return Ok(None) };
        changes.wait(left);
    }
}
