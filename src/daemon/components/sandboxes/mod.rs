//! Visits the containers' network namespaces: keeps their routes and routing rules, and looks for interfaces that lead
//! around their rules.
//!
//! | file | what a visit does |
//! | --- | --- |
//! | `subnet_routes` | adds routes to the other subnets of the container's networks |
//! | `reply_routes` | keeps the rules for replies from published ports |
//! | `other_interfaces` | finds interfaces that are no endpoints |
//! | `single_stack` | finds servers that miss the clients of one address family |
//! | `downed_links` | restores the addresses and the default route of an interface that was down |
//!
//! A namespace is visited when its needs change, and again in turn: the kernel deletes routes when the container sets
//! its link down, engines and users add interfaces, and a VPN may put its own routing rules first.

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
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::{Attachment, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use self::downed_links::DownedLinks;
use self::other_interfaces::SandboxLimits;
use self::single_stack::{OpenTargets, ServedPort};
use self::subnet_routes::GatewayRoutes;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::shared::state::{DaemonShared, DaemonState, locked};
use crate::host::error::Error;
use crate::host::net::netlink::{Netlink, ReplyNeeds, ReplyPorts};
use crate::host::sandbox::interface::own_link;
use crate::host::sandbox::netns;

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
    downed_links: Mutex<DownedLinks>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct SandboxNeeds {
    endpoints: Vec<EndpointNeeds>,
    limits: Option<SandboxLimits>,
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
    foreign_interface: Option<String>,
    unanswered_ports: Vec<ServedPort>,
}

impl SandboxNeeds {
    fn has_reply_ports(&self) -> bool {
        self.endpoints.iter().any(|endpoint| !endpoint.reply_ports.is_empty())
    }

    fn is_empty(&self) -> bool {
        self.limits.is_none()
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
    fn bypass(&self) -> Option<ActiveProblem> {
        self.needs.limits.as_ref()?.bypass(self.foreign_interface.as_ref())
    }
}

impl SandboxVisitor {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> SandboxVisitor {
        SandboxVisitor { shared, known: Mutex::default(), downed_links: Mutex::default() }
    }

    /// Visits the sandboxes whose needs have changed, or are not met yet. Blocks.
    pub(in crate::daemon) fn sync(&self) {
        self.visit_due(&mut locked(&self.known));
    }

    /// Visits the sandboxes without published ports once, to delete their rules for replies. 0.10 adds those to each
    /// later interface that it configures, where they lead around a VPN. Blocks.
    pub(in crate::daemon) fn delete_unneeded_reply_rules(&self) {
        let open = self.open_targets();
        for (id, needs) in self.needs().into_iter().filter(|(_, needs)| !needs.has_reply_ports()) {
            let mut sandbox = KnownSandbox { needs, has_published: true, ..KnownSandbox::default() };
            self.visit(&mut sandbox, &open);

            // The job repeats a visit that has failed, and reports why.
            if !sandbox.is_complete {
                locked(&self.known).insert(id, sandbox);
            }
        }
    }

    fn open_targets(&self) -> OpenTargets {
        OpenTargets::of(self.shared.plan.load_full(), self.shared.lock().reachable_families.clone())
    }

    /// Whether [`SandboxVisitor::refresh`] may have anything to do. Does not wait for a visit.
    pub(in crate::daemon) fn has_work(&self) -> bool {
        let has_no_known = self.known.try_lock().is_ok_and(|known| known.is_empty());
        let has_no_downed = self.downed_links.try_lock().is_ok_and(|links| !links.has_work(&self.shared));
        !(has_no_known && has_no_downed && self.needs().values().all(SandboxNeeds::is_empty))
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
            } else if sandbox.age >= REFRESHES_PER_VISIT && !sandbox.needs.is_empty() {
                in_turn.push(sandbox);
            }
        }

        // Those that have waited longest.
        in_turn.order_by_key(|sandbox| Reverse(sandbox.age));
        for sandbox in in_turn.into_iter().take(VISITS_PER_REFRESH) {
            sandbox.is_complete = false;
        }
        self.visit_due(&mut known);
    }

    /// Updates each sandbox's needs, visits those that are not complete, and reports the problems of all.
    fn visit_due(&self, known: &mut BTreeMap<NamespaceId, KnownSandbox>) {
        let mut all = self.needs();
        all.retain(|id, needs| !needs.is_empty() || known.contains_key(id));
        known.retain(|id, _| all.contains_key(id));

        let open = self.open_targets();
        for (id, needs) in all {
            let sandbox = known.entry(id).or_default();
            if sandbox.needs != needs {
                sandbox.has_published |= needs.has_reply_ports();
                sandbox.needs = needs;
                sandbox.early_visits = EARLY_VISITS;
                sandbox.is_complete = false;
            }
            if !sandbox.is_complete {
                self.visit(sandbox, &open);
            }
        }

        let failures = known.values().flat_map(|sandbox| &sandbox.failures).cloned();
        self.shared.report_problems(ProblemSource::Routes, failures.collect());
        self.shared.report_problems(ProblemSource::Bypasses, known.values().filter_map(KnownSandbox::bypass).collect());
        let unanswered = known.values().flat_map(|sandbox| &sandbox.unanswered_ports);
        self.shared.report_problems(ProblemSource::Servers, single_stack::problems(unanswered));
    }

    /// What each container on this host needs. A VM gets its routes by DHCP and router advertisements.
    fn needs(&self) -> BTreeMap<NamespaceId, SandboxNeeds> {
        let state = self.shared.lock();
        let mut sandboxes: BTreeMap<NamespaceId, Vec<(&EndpointRecord, &Attachment)>> = BTreeMap::new();
        for (id, attachment) in &state.node.attachments {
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
            needs.insert(namespace, SandboxNeeds { endpoints, limits: SandboxLimits::of(&state.node, &attached) });
        }
        needs
    }

    /// Enters a sandbox's namespace and sets its routes. If the container's traffic is restricted (`needs.limits`),
    /// also looks for a foreign interface: one that is not vxmesh's, and so bypasses the restrictions. Records the
    /// result in `sandbox`.
    fn visit(&self, sandbox: &mut KnownSandbox, open: &OpenTargets) {
        let KnownSandbox { needs, has_published, early_visits, failures, foreign_interface, unanswered_ports, .. } =
            sandbox;
        let endpoints = self.visited_endpoints(needs, open);
        failures.clear();
        let had_unanswered = !std::mem::take(unanswered_ports).is_empty();
        let Some(first) = endpoints.first() else { return };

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
                let has_all_links = set_routes(&netlink, &endpoints, *has_published, failures)?;
                if needs.limits.is_some() {
                    let macs = Vec::from_iter(endpoints.iter().map(|visited| visited.endpoint.mac));
                    *foreign_interface = other_interfaces::find_foreign(&netlink, &macs)?;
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
            visited.push(VisitedEndpoint { endpoint, attachment, addresses, subnets, served_ports, needs });
        }
        visited
    }
}

/// Adds the endpoints' subnet routes and, if the sandbox `has_published` ports, the rules for their replies. Returns
/// whether it has found each interface that needs routes. Call this in the sandbox's namespace.
fn set_routes(
    netlink: &Netlink,
    endpoints: &[VisitedEndpoint<'_>],
    has_published: bool,
    failures: &mut Vec<ActiveProblem>,
) -> Result<bool, Error> {
    let mut has_all_links = true;
    for visited in endpoints {
        let VisitedEndpoint { endpoint, attachment, needs, .. } = visited;
        let Some(link) = own_link(netlink, attachment, endpoint)? else {
            has_all_links &= needs.routes.is_empty();
            continue;
        };

        if let Err(e) = subnet_routes::add(netlink, &link, attachment, &needs.routes) {
            failures.push(codes::subnet_routes_missing(&endpoint.name, e));
        }
        if has_published && let Err(e) = netlink.sync_reply_rules(&link, &reply_needs(visited, endpoints)) {
            failures.push(codes::reply_routes_missing(&endpoint.name, e));
        }
    }
    Ok(has_all_links)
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
