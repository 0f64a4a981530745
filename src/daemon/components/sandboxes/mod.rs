//! Visits the containers' network namespaces: keeps their routes and routing rules, and looks for interfaces that lead
//! around their rules.
//!
//! | file | what a visit does |
//! | --- | --- |
//! | `subnet_routes` | adds routes to the other subnets of the container's networks |
//! | `reply_routes` | keeps the rules for replies from published ports |
//! | `bridges` | makes the container's rules hold on Docker's bridges |
//! | `other_interfaces` | finds interfaces that are no endpoints |
//! | `single_stack` | finds servers that miss the clients of one address family |
//! | `downed_links` | restores the addresses and the default route of an interface that was down |
//!
//! A namespace is visited when its needs change, and again in turn: the kernel deletes routes when the container sets
//! its link down, engines and users add interfaces, and a VPN may put its own routing rules first.

mod bridges;
mod downed_links;
mod other_interfaces;
mod reply_routes;
mod single_stack;
mod subnet_routes;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use ipnet::IpNet;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::node::{Attachment, EngineLabels, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use self::bridges::{BridgeGuard, BridgeNeeds, is_guarded_here};
use self::downed_links::DownedLinks;
use self::other_interfaces::SandboxLimits;
use self::single_stack::{OpenTargets, ServedPort};
use self::subnet_routes::GatewayRoutes;
use crate::api::EnforcementReport;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::state::{DaemonShared, DaemonState, locked};
use crate::host::error::Error;
use crate::host::helper::filter_rules::AddressFilter;
use crate::host::net::address_filter::KeptFilter;
use crate::host::net::netlink::{KernelLink, Netlink, ReplyNeeds, ReplyPorts, WayOut};
use crate::host::sandbox::interface::own_link;
use crate::host::sandbox::netns;
use crate::host::sandbox::scope::SandboxScope;

/// Sandboxes that one refresh visits in turn. Each costs a thread in the container's namespace.
const VISITS_PER_REFRESH: usize = 16;
/// The fewest refreshes from one visit in turn to the next.
const REFRESHES_PER_VISIT: u32 = 2;
/// Refreshes that visit a sandbox out of turn after a change. An engine adds a container's interfaces one by one.
const EARLY_VISITS: u8 = 3;

#[derive(Debug)]
pub(in crate::daemon) struct SandboxVisitor {
    shared: Arc<DaemonShared>,
    /// The sandboxes that have needed something. Held during visits, so lock it before the state.
    known: Mutex<BTreeMap<NamespaceId, KnownSandbox>>,
    /// For the clients whose addresses Docker hides. Lock it after `known`.
    host_filter: Mutex<KeptFilter>,
    downed_links: Mutex<DownedLinks>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct SandboxNeeds {
    endpoints: Vec<EndpointNeeds>,
    limits: Option<SandboxLimits>,
    bridges: Option<BridgeNeeds>,
}

#[derive(Debug, PartialEq, Eq)]
struct EndpointNeeds {
    id: Id,
    routes: GatewayRoutes,
    reply_ports: Vec<ReplyPorts>,
}

/// What a visit knows of one endpoint, copied so that the state is not locked meanwhile.
struct VisitedEndpoint<'a> {
    endpoint: EndpointRecord,
    attachment: Attachment,
    /// Each with its gateway.
    addresses: Vec<(IpNet, IpAddr)>,
    /// All subnets of its network.
    subnets: Vec<IpNet>,
    has_egress: bool,
    served_ports: Vec<ServedPort>,
    needs: &'a EndpointNeeds,
}

#[derive(Debug, Default)]
struct KnownSandbox {
    needs: SandboxNeeds,
    /// Whether it has had published ports, whose rules may still be there.
    has_published: bool,
    /// Refreshes since the last visit.
    age: u32,
    early_visits: u8,
    /// Whether the last visit has found all interfaces, and done all its work.
    is_complete: bool,
    failures: Vec<ActiveProblem>,
    guard: BridgeGuard,
    /// Where the last visit has found the namespace. A guard outlives the container's last endpoint.
    place: Option<Sandbox>,
    foreign_interface: Option<String>,
    unanswered_ports: Vec<ServedPort>,
}

impl SandboxNeeds {
    fn has_reply_ports(&self) -> bool {
        self.endpoints.iter().any(|endpoint| !endpoint.reply_ports.is_empty())
    }

    fn is_empty(&self) -> bool {
        self.limits.is_none()
            && self.bridges.is_none()
            && self.endpoints.iter().all(|needs| needs.routes.is_empty() && needs.reply_ports.is_empty())
    }
}

impl EndpointNeeds {
    /// `of_services` caches the reply ports of services.
    fn of(
        state: &DaemonState,
        endpoint: &EndpointRecord,
        attachment: &Attachment,
        of_services: &mut BTreeMap<Id, Vec<ReplyPorts>>,
    ) -> EndpointNeeds {
        // The kernel refuses routes by an interface without addresses, and would not use them.
        if state.has_userspace_stack(attachment) {
            return EndpointNeeds { id: endpoint.id, routes: Vec::new(), reply_ports: Vec::new() };
        }

        let reply_ports = reply_routes::wanted(&state.node, endpoint, of_services);
        let routes = subnet_routes::wanted(&state.node, endpoint, attachment);
        EndpointNeeds { id: endpoint.id, routes, reply_ports }
    }
}

impl KnownSandbox {
    /// The problem of an interface that leads around the container's egress rules.
    fn egress_bypass(&self) -> Option<ActiveProblem> {
        let limits = self.needs.limits.as_ref()?;
        let by_bridge = || self.guard.egress_bypass(&limits.name, self.needs.bridges.as_ref()?);
        self.foreign_interface.as_ref().and_then(|ifname| limits.rules_bypass(ifname)).or_else(by_bridge)
    }

    /// Where the container's rules or its rate do not hold as they should.
    fn problems(&self) -> Vec<ActiveProblem> {
        let Some(limits) = &self.needs.limits else { return Vec::new() };
        let bridges = self.needs.bridges.as_ref();

        let bypass = self
            .egress_bypass()
            .or_else(|| self.guard.other_bypass(&limits.name, bridges?, limits.has_rate))
            .or_else(|| limits.rate_bypass(self.foreign_interface.as_ref()?))
            .or_else(|| limits.network_bypass());
        bypass.into_iter().chain(bridges.and_then(|needs| self.guard.shortcoming(&limits.name, needs))).collect()
    }

    /// `None` for a container without rules or a rate.
    fn report(&self) -> Option<EnforcementReport> {
        self.needs.limits.as_ref()?;
        let bridges = self.needs.bridges.as_ref();
        let problems = self.problems().into_iter().chain(self.failures.iter().cloned());
        Some(EnforcementReport {
            endpoints: self.needs.endpoints.iter().map(|endpoint| endpoint.id).collect(),
            holds_egress: bridges.is_some_and(|needs| self.guard.holds_egress(needs)),
            holds_ingress: bridges.is_some_and(|needs| self.guard.holds_ingress(needs)),
            has_docker_ports: bridges.is_some_and(BridgeNeeds::has_docker_ports),
            open_gateways: bridges.map(|needs| self.guard.open_gateways(needs)).unwrap_or_default(),
            neighbours: self.guard.neighbours(),
            egress_bypass: self.egress_bypass().map(|problem| problem.what),
            problems: problems.map(|problem| problem.what).collect(),
        })
    }
}

impl SandboxVisitor {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> SandboxVisitor {
        SandboxVisitor {
            shared,
            known: Mutex::default(),
            host_filter: Mutex::default(),
            downed_links: Mutex::default(),
        }
    }

    /// Visits the sandboxes of `scope` whose needs have changed, and all whose needs are not met yet. Blocks.
    pub(in crate::daemon) fn sync(&self, scope: SandboxScope) {
        self.visit_due(&mut locked(&self.known), scope);
    }

    /// As [`SandboxVisitor::sync`], and visits a sandbox whose interfaces may have changed. Blocks.
    pub(in crate::daemon) fn revisit(&self, namespace: NamespaceId) {
        let mut known = locked(&self.known);
        if let Some(sandbox) = known.get_mut(&namespace) {
            sandbox.is_complete = false;
        }
        self.visit_due(&mut known, SandboxScope::One(namespace));
    }

    /// Visits the sandbox of an endpoint that its engine has just described, if it has rules or was paused. Blocks.
    pub(in crate::daemon) fn revisit_if_guarded(&self, id: &Id) {
        let Some((endpoint, attachment, _)) = self.shared.lock().attached(id) else { return };
        let may_be_paused = attachment.pauses_bridges || attachment.labels == EngineLabels::Awaited;
        if may_be_paused || self.shared.lock().node.tables.has_rules(&endpoint) {
            self.revisit(attachment.namespace);
        }
    }

    /// How far the rules hold in each container that has any, as of its last visit.
    pub(in crate::daemon) fn reports(&self) -> Vec<EnforcementReport> {
        locked(&self.known).values().filter_map(KnownSandbox::report).collect()
    }

    /// Visits all sandboxes once, for what an earlier daemon has left and nothing needs now. Blocks.
    pub(in crate::daemon) fn clean_up_after_restart(&self) {
        let open = self.open_targets();
        for (id, needs) in self.needs(SandboxScope::All) {
            let is_guarded = self.has_guard(&needs);

            // 0.10 adds rules for replies to each later interface that it configures, where they lead around a VPN.
            let needs = SandboxNeeds { bridges: None, ..needs };
            let mut sandbox = KnownSandbox { needs, has_published: true, is_complete: true, ..KnownSandbox::default() };
            if !sandbox.needs.has_reply_ports() {
                self.visit(&mut sandbox, &open);
            }

            // The job repeats a visit that has failed, and reports why.
            if is_guarded || !sandbox.is_complete {
                let mut known = locked(&self.known);
                let known = known.entry(id).or_default();
                known.has_published = true;
                known.is_complete = false;
                if is_guarded {
                    known.guard.inherit();
                }
            }
        }

        if self.shared.options.docker.is_some() {
            locked(&self.host_filter).inherit();
        }
        self.sync(SandboxScope::All);
    }

    /// Whether a sandbox of Docker has routing rules or a filter for its bridges, or that cannot be told. Blocks.
    fn has_guard(&self, needs: &SandboxNeeds) -> bool {
        let of_docker = {
            let attachments = &self.shared.lock().node.attachments;
            needs.endpoints.iter().filter_map(|it| attachments.get(&it.id)).find(|it| it.engine).cloned()
        };
        let Some(attachment) = of_docker else { return false };
        let found = netns::of(&attachment).and_then(|found| found.map_or(Ok(false), |it| it.run(is_guarded_here)));
        found.unwrap_or(true)
    }

    fn open_targets(&self) -> OpenTargets {
        OpenTargets::of(self.shared.plan.load_full(), self.shared.lock().reachable_families.clone())
    }

    /// Whether [`SandboxVisitor::refresh`] may have anything to do. Does not wait for a visit.
    pub(in crate::daemon) fn has_work(&self) -> bool {
        let has_no_known = self.known.try_lock().is_ok_and(|known| known.is_empty());
        let has_no_downed = self.downed_links.try_lock().is_ok_and(|links| !links.has_work(&self.shared));
        !(has_no_known && has_no_downed && self.needs(SandboxScope::All).values().all(SandboxNeeds::is_empty))
    }

    /// As [`SandboxVisitor::sync`], and visits the next sandboxes in turn. Call this once a second.
    pub(in crate::daemon) fn refresh(&self) {
        let unrestored = locked(&self.downed_links).restore(&self.shared);
        self.shared.report_problems(ProblemSource::DownedLinks, unrestored);

        let mut known = locked(&self.known);
        let mut in_turn = Vec::new();
        for sandbox in known.values_mut() {
            sandbox.age = sandbox.age.saturating_add(1);
            if let Some(left) = sandbox.early_visits.checked_sub(1) {
                sandbox.early_visits = left;
                sandbox.is_complete = false;
            } else if sandbox.age >= REFRESHES_PER_VISIT && (!sandbox.needs.is_empty() || sandbox.guard.is_installed())
            {
                in_turn.push(sandbox);
            }
        }

        // Those that have waited longest.
        in_turn.order_by_key(|sandbox| Reverse(sandbox.age));
        for sandbox in in_turn.into_iter().take(VISITS_PER_REFRESH) {
            sandbox.is_complete = false;
        }
        self.visit_due(&mut known, SandboxScope::All);
    }

    /// Updates the needs of the sandboxes in `scope`, visits all that are not complete, and reports their problems.
    fn visit_due(&self, known: &mut BTreeMap<NamespaceId, KnownSandbox>, scope: SandboxScope) {
        let mut all = self.needs(scope);
        all.retain(|id, needs| !needs.is_empty() || known.contains_key(id));
        for (id, left) in known.extract_if(.., |id, _| scope.contains(id) && !all.contains_key(id)) {
            withdraw_guard(id, &left);
        }

        for (id, needs) in all {
            let sandbox = known.entry(id).or_default();
            if sandbox.needs.bridges != needs.bridges {
                sandbox.guard.prepare(needs.bridges.as_ref());
            }
            if sandbox.needs != needs {
                sandbox.has_published |= needs.has_reply_ports();
                sandbox.needs = needs;
                sandbox.early_visits = EARLY_VISITS;
                sandbox.is_complete = false;
            }
        }

        // The host's filter must be in force before a visit ends a pause. But some of its rules depend on a visit, so
        // that of an earlier daemon stays until all have had one.
        if known.values().all(|sandbox| sandbox.place.is_some()) {
            self.sync_host_filter(known);
        }
        let open = self.open_targets();
        for sandbox in known.values_mut().filter(|sandbox| !sandbox.is_complete) {
            self.visit(sandbox, &open);
        }
        self.sync_host_filter(known);
        self.publish_guarded_addresses(known);

        let failures = known.values().flat_map(|sandbox| &sandbox.failures).cloned();
        self.shared.report_problems(ProblemSource::Routes, failures.collect());
        self.shared.report_problems(ProblemSource::Bypasses, known.values().flat_map(KnownSandbox::problems).collect());
        let unanswered = known.values().flat_map(|sandbox| &sandbox.unanswered_ports);
        self.shared.report_problems(ProblemSource::Servers, single_stack::problems(unanswered));
    }

    /// Keeps the host's filter, and tells the sandboxes with rules there whether it is in force.
    fn sync_host_filter(&self, known: &mut BTreeMap<NamespaceId, KnownSandbox>) {
        let filter = &mut *locked(&self.host_filter);
        let rules = || known.values().flat_map(|sandbox| sandbox.guard.host_rules());
        if filter.is_due() || !rules().eq(&filter.filter().rules) {
            let wanted = AddressFilter { rules: rules().cloned().collect(), ..AddressFilter::default() };
            let entered = self.shared.own.run(|| {
                filter.sync(wanted);
                Ok(())
            });
            if let Err(e) = entered {
                filter.fail(&e);
            }
        }

        for sandbox in known.values_mut() {
            sandbox.guard.note_host_filter(filter.error());
        }
    }

    /// Has the data plane keep our containers from the addresses on bridges at which ingress rules apply.
    fn publish_guarded_addresses(&self, known: &BTreeMap<NamespaceId, KnownSandbox>) {
        let with_needs = known.values().filter_map(|sandbox| Some((&sandbox.guard, sandbox.needs.bridges.as_ref()?)));
        let addresses = with_needs.flat_map(|(guard, needs)| guard.guarded_addresses(needs)).into_set();

        let mut state = self.shared.lock();
        if state.guarded_bridge_addresses != addresses {
            state.guarded_bridge_addresses = addresses;
            self.shared.supervisor.wake(Job::EDGE);
        }
    }

    /// What each container of `scope` needs. A VM gets its routes by DHCP and router advertisements.
    fn needs(&self, scope: SandboxScope) -> BTreeMap<NamespaceId, SandboxNeeds> {
        let state = self.shared.lock();
        let mut sandboxes: BTreeMap<NamespaceId, Vec<(&EndpointRecord, &Attachment)>> = BTreeMap::new();
        for (id, attachment) in state.node.attachments.iter().filter(|(_, it)| scope.contains(&it.namespace)) {
            if let Some(endpoint) = state.node.tables.get_endpoint(id)
                && attachment.namespace != self.shared.own.id()
                && !matches!(attachment.sandbox, Sandbox::Tap(_))
            {
                sandboxes.entry(attachment.namespace).or_default().push((endpoint, attachment));
            }
        }

        let mut needs = BTreeMap::new();
        let mut of_services = BTreeMap::new();
        for (namespace, attached) in sandboxes {
            let mut endpoints = Vec::new();
            for (endpoint, attachment) in &attached {
                endpoints.push(EndpointNeeds::of(&state, endpoint, attachment, &mut of_services));
            }
            let limits = SandboxLimits::of(&state, &attached);
            needs.insert(
                namespace,
                SandboxNeeds { endpoints, limits, bridges: BridgeNeeds::of(&state.node, &attached) },
            );
        }
        needs
    }

    /// Enters a sandbox's namespace and sets its routes. If the container's traffic is restricted, also guards its
    /// interfaces on Docker's bridges, and looks for any other that is not vxmesh's. Records the result in `sandbox`.
    fn visit(&self, sandbox: &mut KnownSandbox, open: &OpenTargets) {
        let KnownSandbox {
            needs,
            has_published,
            early_visits,
            failures,
            guard,
            place,
            foreign_interface,
            unanswered_ports,
            ..
        } = sandbox;
        let endpoints = self.visited_endpoints(needs, open);
        failures.clear();
        let had_unanswered = !std::mem::take(unanswered_ports).is_empty();
        let Some(first) = endpoints.first() else { return };
        *place = Some(first.attachment.sandbox.clone());

        // `Ok(false)` means that an interface that needs routes was not found.
        let visited = netns::of(&first.attachment).and_then(|namespace| {
            // A namespace that is gone needs nothing, and its endpoints are about to be released.
            let Some(namespace) = namespace else { return Ok(true) };
            namespace.run(|| {
                let netlink = Netlink::open()?;
                // With one network, there can only be rules that are left from before the last change.
                if *has_published && (endpoints.len() > 1 || *early_visits > 0) {
                    netlink.delete_stale_reply_rules()?;
                }
                let links = endpoints.iter().map(|it| own_link(&netlink, &it.attachment, &it.endpoint));
                let links = links.collect::<Result<Vec<_>, Error>>()?;
                let has_all_links = set_routes(&netlink, &endpoints, &links, *has_published, failures);

                if needs.bridges.is_some() || guard.is_installed() {
                    let ours = Vec::from_iter(links.iter().flatten().map(|link| link.index));
                    let ways_out = ways_out(&endpoints, &links);
                    if let Err(e) = guard.sync(&netlink, &self.shared.own, needs.bridges.as_ref(), ways_out, &ours) {
                        failures.push(codes::bridge_routes_failed(&first.endpoint.name, e));
                    }
                }
                if let Some(limits) = &needs.limits {
                    let macs = Vec::from_iter(endpoints.iter().map(|visited| visited.endpoint.mac));
                    *foreign_interface = limits.find_foreign(&netlink, &macs, &guard.ifindexes())?;
                }
                for visited in &endpoints {
                    unanswered_ports.extend(single_stack::find_unanswered(&visited.served_ports)?);
                }
                Ok(has_all_links)
            })
        });
        // A server that is starting binds one family after the other, and its next turn may be long in coming.
        if !had_unanswered && !unanswered_ports.is_empty() {
            *early_visits = EARLY_VISITS;
        }
        if let Err(e) = &visited {
            failures.push(codes::namespace_unvisited(&first.endpoint.name, e));
        }

        sandbox.age = 0;
        sandbox.is_complete = matches!(visited, Ok(true)) && sandbox.failures.is_empty();
    }

    /// Those of a sandbox's endpoints that are still attached.
    fn visited_endpoints<'a>(&self, sandbox: &'a SandboxNeeds, open: &OpenTargets) -> Vec<VisitedEndpoint<'a>> {
        let state = self.shared.lock();
        let mut visited = Vec::new();
        for needs in &sandbox.endpoints {
            let Some((endpoint, attachment, _)) = state.attached(&needs.id) else { continue };
            let Some(network) = state.node.tables.network_of(&endpoint) else { continue };
            let addresses = endpoint.prefixes(network).into_iter().zip(endpoint.gateways(network)).collect();
            let subnets = network.pools.iter().map(|pool| pool.net).collect();
            // The kernel does not see the servers of gVisor.
            let served_ports = match state.has_userspace_stack(&attachment) {
                true => Vec::new(),
                false => single_stack::served_ports(&state.node.tables, &endpoint, open),
            };
            let has_egress = !network.internal;
            visited.push(VisitedEndpoint { endpoint, attachment, addresses, subnets, has_egress, served_ports, needs });
        }
        visited
    }
}

/// Removes the guard of a sandbox that has lost its last endpoint. Its container may go on running, on Docker's
/// bridges.
fn withdraw_guard(id: NamespaceId, sandbox: &KnownSandbox) {
    let Some(place) = sandbox.place.as_ref().filter(|_| sandbox.guard.is_installed()) else { return };
    let withdrawn = netns::find(place, id).and_then(|found| found.map_or(Ok(()), |it| it.run(BridgeGuard::withdraw)));
    if let Err(e) = withdrawn {
        tracing::warn!("a detached container may have no egress until it is restarted: {e}");
    }
}

/// The addresses of the `endpoints` that have egress, by endpoint. `links` has the interface of each.
fn ways_out(endpoints: &[VisitedEndpoint<'_>], links: &[Option<KernelLink>]) -> Vec<(Id, WayOut)> {
    let mut ways = Vec::new();
    for (visited, link) in endpoints.iter().zip(links).filter(|(visited, _)| visited.has_egress) {
        let Some(link) = link else { continue };
        for (address, gateway) in &visited.addresses {
            ways.push((visited.endpoint.id, WayOut { link: link.clone(), address: address.addr(), gateway: *gateway }));
        }
    }
    ways
}

/// Adds the endpoints' subnet routes and, if the sandbox `has_published` ports, the rules for their replies. Returns
/// whether `links` has each interface that needs routes. Call this in the sandbox's namespace.
fn set_routes(
    netlink: &Netlink,
    endpoints: &[VisitedEndpoint<'_>],
    links: &[Option<KernelLink>],
    has_published: bool,
    failures: &mut Vec<ActiveProblem>,
) -> bool {
    let mut has_all_links = true;
    for (visited, link) in endpoints.iter().zip(links) {
        let VisitedEndpoint { endpoint, attachment, needs, .. } = visited;
        let Some(link) = link else {
            has_all_links &= needs.routes.is_empty();
            continue;
        };

        if let Err(e) = subnet_routes::add(netlink, link, attachment, &needs.routes) {
            failures.push(codes::subnet_routes_missing(&endpoint.name, e));
        }
        if has_published && let Err(e) = netlink.sync_reply_rules(link, &reply_needs(visited, endpoints)) {
            failures.push(codes::reply_routes_missing(&endpoint.name, e));
        }
    }
    has_all_links
}

/// What decides the rules for the replies of one among `all` endpoints of a sandbox.
fn reply_needs<'a>(visited: &'a VisitedEndpoint<'_>, all: &[VisitedEndpoint<'_>]) -> ReplyNeeds<'a> {
    let mut needs =
        ReplyNeeds { addresses: &visited.addresses, ports: &visited.needs.reply_ports, ..ReplyNeeds::default() };
    for other in all.iter().filter(|other| other.endpoint.id != visited.endpoint.id) {
        needs.other_subnets.extend(&other.subnets);
        needs.other_gateways.extend(other.addresses.iter().map(|(_, gateway)| *gateway));
    }
    needs
}
