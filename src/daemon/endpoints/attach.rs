//! Attaches and detaches local endpoints.
//!
//! An attach reserves the name, addresses and MAC in the tables, creates and configures the TAP in the sandbox, and
//! stores both records. Only the last step makes the TAP persistent (TUNSETPERSIST). Until then, the kernel deletes the
//! TAP when its descriptor closes, so a failed attach leaves nothing behind. A crash may leave a record without an
//! interface, which the next start releases.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use vxmesh_controlplane::cluster::replica::MAX_CONTAINER_ID_LEN;
use vxmesh_controlplane::dns::stub::MAX_STUB_SERVERS;
use vxmesh_controlplane::node::{Attachment, EndpointPolicy, EngineLabels, GivenSettings, TapKind, interface_exists};
use vxmesh_controlplane::tables::{EndpointRecord, Id, NewEndpoint, Origin, check_ifname};
use vxmesh_datapath::core::plan::PortId;
use vxmesh_datapath::core::policy::{Subject, check_labels};
use vxmesh_datapath::core::shard::ShardId;
use vxmesh_datapath::workers::tap::Tap;
use vxmesh_datapath::workers::{PendingReply, PortLimits};

use crate::api::{self, Sandbox};
use crate::daemon::Control;
use crate::daemon::components::rootless;
use crate::daemon::shared::state::{DaemonState, new_id};
use crate::host::dns;
use crate::host::error::{Error, failed};
use crate::host::net::netlink::{DefaultRoutePriority, InterfaceSetup, Netlink};
use crate::host::sandbox::interface::{
    OpenedTap, clear_left_behind, create_vm_tap, delete_interface, gso_max_size, left_behind, one_per_family, open_tap,
    own_link, tap_kind,
};
use crate::host::sandbox::netns::{self, Namespace};
use crate::host::sandbox::restarted;
use crate::host::sandbox::scope::SandboxScope;

/// Who asks for an attach.
#[derive(Clone, Copy)]
enum AttachOrigin {
    Client { pid: Option<i32> },
    Reattacher { predecessor: Id },
}

impl AttachOrigin {
    fn client_pid(self) -> Option<i32> {
        match self {
            AttachOrigin::Client { pid } => pid,
            AttachOrigin::Reattacher { .. } => None,
        }
    }

    /// The endpoint that the container had before its restart.
    fn predecessor(self) -> Option<Id> {
        match self {
            AttachOrigin::Client { .. } => None,
            AttachOrigin::Reattacher { predecessor } => Some(predecessor),
        }
    }

    /// The resolv.conf to write for the container. Only a client gets an error for a bad path: a restarted container
    /// needs its network all the same.
    fn resolv_conf_path(self, request: &api::Attach) -> Result<Option<PathBuf>, Error> {
        match self {
            AttachOrigin::Client { .. } => dns::resolv_conf_path(request),
            AttachOrigin::Reattacher { .. } => Ok(dns::followed_resolv_conf_path(request)),
        }
    }
}

impl Control {
    /// Creates a container's interface and attaches it to a network. `caller` is the PID of the API client.
    pub fn attach(&self, request: api::Attach, caller: Option<i32>) -> Result<api::Endpoint, Error> {
        self.attach_with_policy(request.into(), caller)
    }

    /// As [`Control::attach`], with labels and rules that hold from the first packet.
    pub(in crate::daemon) fn attach_with_policy(
        &self,
        whole: api::AttachWithPolicy,
        caller: Option<i32>,
    ) -> Result<api::Endpoint, Error> {
        self.attach_for(AttachOrigin::Client { pid: caller }, whole)
    }

    /// Replays the request of a followed container that has restarted.
    pub(in crate::daemon) fn reattach(&self, predecessor: Id, whole: api::AttachWithPolicy) -> Result<(), Error> {
        self.attach_for(AttachOrigin::Reattacher { predecessor }, whole).map(drop)
    }

    /// Attaches a container to a network: reserves an endpoint, creates its TAP in the container's network namespace
    /// (the sandbox), and announces it to the cluster. Returns the endpoint as the API shows it.
    ///
    /// With `follow`, the reattacher keeps the request, and repeats it when the container restarts. `origin` tells such
    /// a repetition from a client's request.
    fn attach_for(&self, origin: AttachOrigin, with_policy: api::AttachWithPolicy) -> Result<api::Endpoint, Error> {
        check_request(&with_policy)?;
        let request = with_policy.endpoint.clone();

        // A restarted container has a new PID, so the reattacher finds it by its cgroup.
        let cgroup = if request.follow { restarted::cgroup_of(&request.sandbox)? } else { None };
        let given_ifname = requested_ifname(&request)?;
        let namespace = self.open_sandbox(&request, origin.client_pid())?;
        let resolv_conf = origin.resolv_conf_path(&request)?;

        let (attachment, endpoint) = self.reserve_interface(&with_policy, &namespace, given_ifname, resolv_conf)?;
        // Hold the namespace open if the daemon could not find it again: an engine starts the first process only later.
        namespace.keep(&request.sandbox);

        // No `?` here: `commit_attach` takes the error, and rolls the reservation back.
        let setup = self.setup(&endpoint, &attachment);
        let checked = self.check_labels_and_rules(&with_policy);
        let tap = checked.and_then(|()| namespace.run(|| self.create_tap(&setup, attachment.kind, &request)));
        // A VM that was restored from a snapshot keeps its old addresses, which its TAP must translate.
        let tap = tap.map(|tap| tap.for_guest(&attachment, &endpoint));
        let tap = self.commit_attach(&endpoint, &with_policy, tap)?;
        let rule_warnings = self.notes_on_specs(&Subject::Endpoint(endpoint.id), &with_policy.rules);

        // A detach waits until the TAP is plugged, and must find the reattacher's record then.
        let followed = match request.follow {
            true => self.follow(origin, with_policy, &endpoint, &attachment.ifname, cgroup),
            false => Ok(()),
        };
        self.plug(&endpoint, tap);
        if let Err(e) = followed {
            self.detach_local(&endpoint.id)?;
            return Err(e);
        }

        self.follow_up_endpoints(SandboxScope::One(namespace.id()));
        // A rootless engine binds the container's published ports itself. Wait until the edge has let go of those that
        // it has forwarded to other hosts so far.
        self.await_port_release(&request);

        let mut shown = self.endpoint(&endpoint.id.to_string())?;
        shown.warnings.extend(rule_warnings);
        Ok(shown)
    }

    /// Fails if the request's labels or rules are invalid. Call this before the TAP is created: a refused reattach is
    /// repeated, and the container would see an interface and a default route come and go each time.
    fn check_labels_and_rules(&self, request: &api::AttachWithPolicy) -> Result<(), Error> {
        self.lock().node.resolve_rules(&request.rules)?;
        check_labels(&request.labels).map_err(Error::invalid)
    }

    /// Hands the request for a new endpoint to the reattacher, which repeats it when the container restarts.
    fn follow(
        &self,
        origin: AttachOrigin,
        mut request: api::AttachWithPolicy,
        endpoint: &EndpointRecord,
        ifname: &str,
        cgroup: Option<PathBuf>,
    ) -> Result<(), Error> {
        // A restarted container gets the same interface name again, in whichever order its networks return.
        request.endpoint.ifname = Some(ifname.to_owned());
        // After a restore from a backup, the endpoint may have taken over the aliases and service of its predecessor.
        self.add_inherited(&endpoint.id, &mut request);

        self.reattacher.add(endpoint, request, cgroup, origin.predecessor())
    }

    /// Reserves an endpoint for the interface `given_ifname`, or else for one with a free name. Returns this host's
    /// record of the interface, and the endpoint. The TAP does not exist yet.
    fn reserve_interface(
        &self,
        whole: &api::AttachWithPolicy,
        namespace: &Namespace,
        given_ifname: Option<String>,
        resolv_conf: Option<PathBuf>,
    ) -> Result<(Attachment, EndpointRecord), Error> {
        let request = &whole.endpoint;
        loop {
            let ifname = match &given_ifname {
                Some(ifname) => ifname.clone(),
                None => self.free_ifname(namespace, &request.network)?,
            };

            // `labels_unknown` says that a plug-in could not get the container's labels from its engine. `Unread` is
            // the normal state, in which no traffic waits for labels.
            let mut attachment = Attachment {
                rate: whole.rate,
                labels: if whole.labels_unknown { EngineLabels::Unreadable } else { EngineLabels::Unread },
                host_gateway: whole.host_gateway,
                resolvers: whole.resolvers.clone(),
                ..self.attachment(request, namespace, ifname, resolv_conf.clone())
            };

            // For an engine's container, remember which rules and service its labels have given it.
            if request.container.is_some() {
                let rules = self.lock().node.resolve_rules(&whole.rules)?;
                let given = GivenSettings::new(&whole.rules, request.service.as_deref());
                attachment.given = Some(given.with_single_rules(&rules));
            }

            match self.reserve_or_recover(request, namespace, &attachment) {
                Ok(endpoint) => return Ok((attachment, endpoint)),
                // A concurrent attach of the same container has chosen the same name. Try the next free one.
                Err(Error::Refused(why)) if given_ifname.is_none() && why == interface_exists(&attachment.ifname) => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Completes a request with what its endpoint has from an orphan, so that a followed container returns with it.
    fn add_inherited(&self, id: &Id, request: &mut api::AttachWithPolicy) {
        let node = &self.lock().node;
        let Some((endpoint, attachment)) = node.tables.get_endpoint(id).zip(node.attachments.get(id)) else { return };

        request.rate = attachment.rate;
        if request.endpoint.aliases.is_empty() {
            request.endpoint.aliases.clone_from(&endpoint.aliases);
        }
        if let (None, Some(membership)) = (&request.endpoint.service, &endpoint.service) {
            let service = node.tables.get_service(&membership.service);
            request.endpoint.service = service.map(|service| service.name.clone());
            request.endpoint.weight = Some(membership.weight);
        }
    }

    /// Opens the network namespace (the sandbox) in which an attach is to create its interface. For a TAP on the host,
    /// that is the daemon's own. `caller` is the pid of the API client, which may name the namespace by one of its open
    /// descriptors.
    fn open_sandbox(&self, request: &api::Attach, caller: Option<i32>) -> Result<Namespace, Error> {
        let Some(path) = netns::path(&request.sandbox)? else {
            self.require_root("a TAP on the host", "attach a container, or start the daemon as root")?;
            return Namespace::own();
        };

        let namespace = self.open_container_netns(request, caller, &path)?;
        if namespace.id() == self.own.id() {
            return Err(Error::invalid(format!(
                "{} is the daemon's own network namespace, not a container's: use --tap for an interface on the host",
                path.display()
            )));
        }
        if namespace.is_foreign() {
            let why = format!("{} belongs to another user namespace", path.display());
            return Err(rootless::out_of_reach(request, &why));
        }
        Ok(namespace)
    }

    /// Opens a container's network namespace by the caller's descriptor for it, or else by `path`, which may not
    /// resolve where the daemon runs.
    fn open_container_netns(
        &self,
        request: &api::Attach,
        caller: Option<i32>,
        path: &Path,
    ) -> Result<Namespace, Error> {
        if let Some((fd, pid)) = request.descriptor.zip(caller)
            && let Ok(namespace) = Namespace::of_process(pid, fd)
        {
            return Ok(namespace);
        }

        let error = match Namespace::open(path) {
            Ok(namespace) => return Ok(namespace),
            Err(error) => error,
        };
        // A rootless daemon may be in another mount namespace than the container engine, and then does not see the
        // engine's paths. Say so, unless the path was given by hand and is simply wrong.
        let is_wrong_path = request.container.is_none() && !matches!(error, Error::Failed(_));
        if self.is_rootless() && !is_wrong_path {
            return Err(rootless::out_of_reach(request, &format!("the daemon cannot open {}", path.display())));
        }
        Err(error)
    }

    /// As [`Control::reserve`]. If the container still has an interface whose record this node has lost, reuses its
    /// addresses and MAC, provided they are free.
    fn reserve_or_recover(
        &self,
        request: &api::Attach,
        namespace: &Namespace,
        attachment: &Attachment,
    ) -> Result<EndpointRecord, Error> {
        let chosen = !request.ips.is_empty() || request.mac.is_some();
        if !chosen
            && attachment.kind != TapKind::Machine
            && let Some((mac, ips)) = namespace.run(|| left_behind(&attachment.ifname))?
            && let Ok(endpoint) = self.reserve(&api::Attach { ips, mac: Some(mac), ..request.clone() }, attachment)
        {
            return Ok(endpoint);
        }
        self.reserve(request, attachment)
    }

    /// IPAM: allocates the name, addresses and MAC of a new endpoint.
    fn reserve(&self, request: &api::Attach, attachment: &Attachment) -> Result<EndpointRecord, Error> {
        let (network, service) = self.network_and_service(request)?;

        // After a restore, gossip can bring an orphan back before its rules, which the new endpoint would then miss.
        drop(self.lock_caught_up(|state| state.node.orphaned_endpoints().all(|(of, ..)| of != network)));

        let id = new_id()?;
        let created = SystemTime::now();
        self.decide(|node, now| {
            let backing = match &service {
                Some(service) => Some(node.service_membership(&network, service, request.weight)?),
                None => None,
            };
            let new = NewEndpoint { backing, ..request.clone() };
            node.attach(now, &network, &new, &id, attachment, created)
        })
    }

    /// Resolves the request's network and service to their ids.
    fn network_and_service(&self, request: &api::Attach) -> Result<(Id, Option<Id>), Error> {
        if let (None, Some(weight)) = (&request.service, request.weight) {
            return Err(Error::invalid(format!(
                "weight {weight} only applies to service backends: specify a service with --service"
            )));
        }

        let network = self.find_network(&request.network)?.1.id;
        let service = match &request.service {
            Some(name) => Some(self.find_service(name, Some(&network))?.1.id),
            None => None,
        };
        Ok((network, service))
    }

    /// Builds this host's record of the interface that `request` asks for, before its TAP exists. The caller fills in
    /// the rate and the state of the labels, and `commit_attach` what is known only of the open TAP.
    fn attachment(
        &self,
        request: &api::Attach,
        namespace: &Namespace,
        ifname: String,
        resolv_conf: Option<PathBuf>,
    ) -> Attachment {
        Attachment {
            sandbox: request.sandbox.clone(),
            namespace: namespace.id(),
            ifname,
            index: None,
            kind: match request.sandbox {
                Sandbox::Tap(_) => TapKind::Machine,
                _ => self.tap_kind(),
            },
            guest: request.guest,
            reason: None,
            resolv_conf,
            engine: false,
            engine_bridge: false,
            bridge_ports: Vec::new(),
            addresses_on_other_drivers: Vec::new(),
            pauses_bridges: false,
            neighbour_effect: Default::default(),
            host_gateway: false,
            backend: None,
            resolvers: Vec::new(),
            rate: Default::default(),
            labels: Default::default(),
            given: Some(GivenSettings::default()),
            origin: request.origin.clone(),
        }
    }

    pub(super) fn tap_kind(&self) -> TapKind {
        tap_kind(self.options.offload)
    }

    /// The netlink configuration of a new endpoint's interface.
    pub(in crate::daemon) fn setup(&self, endpoint: &EndpointRecord, attachment: &Attachment) -> InterfaceSetup {
        let state = self.lock();
        let tables = &state.node.tables;
        let network = tables.network_of(endpoint);
        // A VM configures its own addresses, and an engine those of its containers.
        let inside = !attachment.engine && !matches!(attachment.sandbox, Sandbox::Tap(_));
        let configured = network.filter(|_| inside);
        let mtu = network.map_or(0, |network| tables.mtu(network));

        InterfaceSetup {
            ifname: attachment.ifname.clone(),
            mac: attachment.kind.mac(endpoint),
            mtu,
            gso_max_size: Some(gso_max_size(mtu)),
            addresses: configured.map(|network| endpoint.prefixes(network)).unwrap_or_default(),
            gateways: one_per_family(configured.map(|network| endpoint.gateways(network)).unwrap_or_default()),
        }
    }

    /// Creates and configures the TAP, which is not persistent yet. Call this in the sandbox's namespace.
    fn create_tap(&self, setup: &InterfaceSetup, kind: TapKind, request: &api::Attach) -> Result<OpenedTap, Error> {
        let netlink = Netlink::open()?;
        if kind == TapKind::Machine {
            return create_vm_tap(&netlink, setup, request.owner, request.multi_queue);
        }

        clear_left_behind(&netlink, &setup.ifname)?;
        let opened = open_tap(&setup.ifname, self.options.offload)?;

        let priority = DefaultRoutePriority::of(request.container.as_deref());
        netlink.configure_container(setup, opened.tap.queue(), priority)?;
        Ok(opened)
    }

    /// Commits an attach: publishes the endpoint with the labels and rules of `request`. Returns its TAP, which the
    /// caller must [plug](Self::plug). Rolls the reservation back if `opened` is an error.
    pub(super) fn commit_attach(
        &self,
        endpoint: &EndpointRecord,
        request: &api::AttachWithPolicy,
        opened: Result<OpenedTap, Error>,
    ) -> Result<Tap, Error> {
        let published = opened.and_then(|OpenedTap { tap, index, reason }| {
            self.change(|state| {
                let rules = state.node.resolve_rules(&request.rules)?;
                let given = EndpointPolicy { labels: request.labels.clone(), rules };
                let named = EndpointRecord { container: request.endpoint.container.clone(), ..endpoint.clone() };
                Ok(state.node.complete_attach(self.now(), named, given, |attachment| {
                    attachment.kind = tap.kind();
                    attachment.reason = reason;
                    // An engine moves the interface into its container, which can change the ifindex.
                    attachment.index = index.filter(|_| !attachment.engine);
                })?)
            })?;
            Ok(tap)
        });
        let tap = published.inspect_err(|_| self.change_nowait(|state| state.node.abandon_attach(endpoint)))?;

        // A persistent TAP outlives the daemon's descriptor, so the container keeps its interface during a restart.
        if let Err(e) = tap.persist(true) {
            self.forget(endpoint);
            return Err(failed(format!("cannot make the TAP of {} persistent", endpoint.name))(e));
        }
        Ok(tap)
    }

    /// Completes an attach: gives the endpoint's TAP to the data plane.
    pub(super) fn plug(&self, endpoint: &EndpointRecord, tap: Tap) {
        self.fd_store.keep_tap(&endpoint.id, &tap);

        let mut state = self.lock();
        let port = bind(&mut state, &endpoint.id, &tap);
        // Publish the plan first, so that it applies to frames that the container has already sent.
        self.publish(&mut state);
        self.serve_tap(&state, port, endpoint, tap);
        drop(state);

        tracing::info!(endpoint = endpoint.name, addresses = ?endpoint.addresses, "attached");
    }

    /// Lets a worker serve an endpoint's TAP, within the endpoint's limits.
    pub(super) fn serve_tap(&self, state: &DaemonState, port: PortId, endpoint: &EndpointRecord, tap: Tap) {
        self.dataplane.add_limited_port(port, ShardId::of(endpoint.mac), tap, port_limits(state, &endpoint.id));
    }

    /// Takes an endpoint's TAP from the data plane; `None` if it has no port. Release the state lock before waiting for
    /// the result, and take the TAP out of the fd store too.
    pub(in crate::daemon) fn unplug(&self, state: &mut DaemonState, id: &Id) -> Option<PendingReply<Option<Tap>>> {
        let port = state.node.tables.unbind(id)?;
        self.publish(state);
        // Queue the removal under the lock: once that is released, another endpoint may reuse the port id.
        Some(self.dataplane.begin_removal(port))
    }

    /// Removes an endpoint whose interface is gone from the local tables and from the cluster.
    pub(in crate::daemon) fn forget(&self, endpoint: &EndpointRecord) {
        match self.detach_keeping_rules(endpoint) {
            Ok(Some(heir)) => self.set_default_route(&heir),
            Ok(None) => {}
            // The next start finds no interface for it, and releases it then.
            Err(e) => {
                tracing::warn!(endpoint = endpoint.name, "cannot remove the endpoint from the stored state yet: {e}");
            }
        }
    }

    /// Deletes an endpoint's entries, once the reattacher has its rules. Returns the heir of its default route.
    fn detach_keeping_rules(&self, endpoint: &EndpointRecord) -> Result<Option<EndpointRecord>, Error> {
        /// A peer that keeps changing the rules must not keep the endpoint alive.
        const MAX_ATTEMPTS: usize = 8;

        let mut attempt = 1;
        loop {
            if let Err(e) = self.reattacher.keep_policy(&endpoint.id) {
                tracing::warn!(endpoint = endpoint.name, "cannot save the rules for the container's next start: {e}");
            }

            let is_followed = self.reattacher.is_followed(&endpoint.id);
            let detached = self.change_without_rollback(|state| {
                // A rule that has arrived during that write would be deleted with the endpoint.
                if attempt < MAX_ATTEMPTS && self.reattacher.lags_behind(state, &endpoint.id) {
                    return Err(Error::conflict("its rules have changed"));
                }
                if is_followed || state.endpoint_here(&endpoint.id).is_some_and(|known| known.container.is_some()) {
                    state.node.record_departure(&endpoint.id);
                }
                Ok(state.node.detach(self.now(), endpoint))
            });
            match detached {
                Err(Error::Refused(_)) if attempt < MAX_ATTEMPTS => attempt += 1,
                done => return done,
            }
        }
    }

    /// Installs the default route through an endpoint that has inherited it from a detached one.
    fn set_default_route(&self, endpoint: &EndpointRecord) {
        let (attachment, gateways) = {
            let state = self.lock();
            let attachment = state.node.attachments.get(&endpoint.id).cloned();
            let Some(attachment) = attachment else { return };
            let network = state.node.tables.network_of(endpoint);
            (attachment, network.map(|network| endpoint.gateways(network)).unwrap_or_default())
        };

        if let Err(e) = add_default_routes(&attachment, endpoint, gateways) {
            tracing::warn!(endpoint = endpoint.name, "{e}");
        }
    }

    /// Detaches a local endpoint: removes it from the plan and the data plane, then its interface
    /// and its records. Skips steps that have nothing to do.
    pub(in crate::daemon) fn detach_local(&self, id: &Id) -> Result<(), Error> {
        let (attachment, endpoint, tap) = {
            let mut state = self.lock();
            let Some(endpoint) = state.node.tables.get_endpoint(id).cloned() else {
                // The tables lack the endpoint, but the cluster may still have an orphaned entry for it.
                drop(state);
                return self.change(|state| {
                    state.node.withdraw_orphan(self.now(), id);
                    Ok(())
                });
            };

            check_not_busy(&state, id)?;
            let tap = self.unplug(&mut state, id);
            if tap.is_none() {
                state.unopened.remove(id);
            }
            (state.node.attachments.get(id).cloned(), endpoint, tap)
        };

        // The lock is released, since this waits for a worker to hand the TAP back.
        self.fd_store.release_tap(id);
        let tap = tap.and_then(PendingReply::wait);
        if let Some(attachment) = &attachment {
            delete_interface(attachment, &endpoint, tap);
        }

        self.forget(&endpoint);
        self.follow_up_endpoints(attachment.map_or(SandboxScope::All, |it| SandboxScope::One(it.namespace)));
        tracing::info!(endpoint = endpoint.name, "detached");
        Ok(())
    }
}

/// Fails while another request attaches or detaches an endpoint. At all other times, the endpoint has a TAP in the data
/// plane, or waits in `unopened` for one.
pub(super) fn check_not_busy(state: &DaemonState, id: &Id) -> Result<(), Error> {
    let tables = &state.node.tables;
    let Some(endpoint) = tables.get_endpoint(id) else { return Ok(()) };
    if tables.port(id).is_some() || state.unopened.contains_key(id) {
        return Ok(());
    }
    Err(Error::conflict(format!("endpoint {} is currently being attached or detached: try again", endpoint.name)))
}

/// Adds a default route for each address family in the endpoint's sandbox, unless that or the interface is gone.
fn add_default_routes(attachment: &Attachment, endpoint: &EndpointRecord, gateways: Vec<IpAddr>) -> Result<(), Error> {
    let Some(namespace) = netns::of(attachment)? else { return Ok(()) };
    namespace.run(|| {
        let netlink = Netlink::open()?;
        let Some(link) = own_link(&netlink, attachment, endpoint)? else { return Ok(()) };

        let priority = DefaultRoutePriority::of(endpoint.container.as_deref());
        for gateway in one_per_family(gateways) {
            netlink.add_default_route(&link, gateway, priority)?;
        }
        Ok(())
    })
}

pub(super) fn port_limits(state: &DaemonState, id: &Id) -> PortLimits {
    let Some(attachment) = state.node.attachments.get(id) else { return PortLimits::default() };
    PortLimits {
        rate: attachment.rate,
        paused: attachment.labels == EngineLabels::Awaited,
        no_big_tcp: state.has_userspace_stack(attachment),
    }
}

/// Allocates a data plane port for an endpoint's TAP.
pub(in crate::daemon) fn bind(state: &mut DaemonState, id: &Id, tap: &Tap) -> PortId {
    let tables = &mut state.node.tables;
    let port = tables.free_port();
    if tap.kind() == TapKind::Machine {
        tables.note_machine(id);
    }
    tables.bind(id, port);
    port
}

fn check_request(whole: &api::AttachWithPolicy) -> Result<(), Error> {
    let request = &whole.endpoint;
    check_container_id(request.container.as_deref())?;
    if let Some(origin) = &request.origin {
        check_origin(origin)?;
    }
    check_vm_options(request)?;

    if whole.resolvers.len() > MAX_STUB_SERVERS {
        return Err(Error::invalid(format!("too many resolvers: a container can have at most {MAX_STUB_SERVERS}")));
    }
    Ok(())
}

/// The interface's name, if the request has one. Fails if it is not valid.
fn requested_ifname(request: &api::Attach) -> Result<Option<String>, Error> {
    let ifname = match (&request.sandbox, &request.ifname) {
        (Sandbox::Tap(name), None) => Some(name.clone()),
        (Sandbox::Tap(name), Some(ifname)) if name != ifname => {
            return Err(Error::invalid(format!("the TAP was given two names, {name} and {ifname}: omit --ifname")));
        }
        (_, ifname) => ifname.clone(),
    };

    if let Some(ifname) = &ifname {
        check_ifname(ifname)?;
    }
    Ok(ifname)
}

/// Rejects VM-only options for a container.
fn check_vm_options(request: &api::Attach) -> Result<(), Error> {
    let what = match request {
        api::Attach { sandbox: Sandbox::Tap(_), .. } => return Ok(()),
        api::Attach { guest: Some(_), .. } => "a virtual machine can manage its own addresses",
        api::Attach { owner: Some(_), .. } => "a virtual machine's TAP can have an owner",
        api::Attach { multi_queue: true, .. } => "a virtual machine's TAP can have multiple queues",
        _ => return Ok(()),
    };
    Err(Error::invalid(format!("only {what}: use --tap")))
}

fn check_container_id(id: Option<&str>) -> Result<(), Error> {
    match id.filter(|id| id.len() > MAX_CONTAINER_ID_LEN || id.chars().any(char::is_control)) {
        None => Ok(()),
        Some(id) => Err(Error::invalid(format!(
            "{id:?} is not a valid container id: use at most {MAX_CONTAINER_ID_LEN} printable bytes"
        ))),
    }
}

/// Only requests are checked: a stored origin may have any size.
fn check_origin(origin: &Origin) -> Result<(), Error> {
    let domain = origin.domain.as_deref().unwrap_or_default();
    for (field, text, max) in [("engine", origin.engine.as_str(), 1024), ("domain", domain, 253)] {
        if text.len() > max {
            let len = text.len();
            return Err(Error::invalid(format!("the origin's {field} is {len} bytes long: the maximum is {max}")));
        }
    }
    Ok(())
}
