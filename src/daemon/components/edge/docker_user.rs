//! Makes the host's rules in DOCKER-USER hold for the ports and the egress that vxmesh carries in place of a bridge.
//!
//! The edge's supervisor says what is needed, and waits for what is new, so no port opens before its rules. The job
//! `docker-user` follows edits and firewall reloads, and removes what is no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{ListenSocket, PublishedPortState};
use vxmesh_datapath::core::plan::{ForwardFilter, ForwardRule, ForwardedContainer};

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonShared, DaemonState, locked};
use crate::host::error::Error;
use crate::host::helper::protocol::DockerPort;
use crate::host::net::docker_user;
use crate::host::net::docker_user::table::{FilterTable, PLAIN_BRIDGE};

/// How often DOCKER-USER is read on a host that has no rules there, as most do. Each reading runs a program.
const IDLE_READ_INTERVAL: Duration = Duration::from_secs(5);
/// Rules are read each second, unless that would take more than this part of the time, as with thousands of bans.
const READ_TIME_DIVISOR: u32 = 20;
/// How many rules `status` names.
const MAX_UNEVALUATED_RULES: usize = 5;

/// Keeps the copy of DOCKER-USER in INPUT, and its translation for the data plane.
#[derive(Debug)]
pub(super) struct DockerUserRules {
    shared: Arc<DaemonShared>,
    families: [RulesOfFamily; 2],
}

#[derive(Debug)]
struct RulesOfFamily {
    is_ipv6: bool,
    /// Held while iptables runs, so that an earlier list of ports cannot replace a later one.
    syncing: Mutex<()>,
    /// Held for a moment only.
    state: Mutex<FamilyState>,
}

#[derive(Debug, Default)]
struct FamilyState {
    /// `None` until the supervisor has seen the ports that an earlier daemon has left open. They keep their copy.
    needs: Option<FamilyNeeds>,
    /// What the last sync was for, whether or not it has failed.
    tried: FamilyNeeds,
    /// The ports whose rules are in force, or that have none.
    covered: BTreeSet<DockerPort>,
    /// `None` before the first sync.
    next_sync: Option<Instant>,
    last_duration: Duration,
    /// Whether the host has ever had rules. A reload removes them for a moment, and they must apply soon after it.
    has_had_rules: bool,
    failure: Option<String>,
    found: FoundRules,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FamilyNeeds {
    ports: BTreeSet<DockerPort>,
    has_egress: bool,
}

/// The result of a sync.
#[derive(Debug, Default)]
struct FoundRules {
    /// Whether the host has chains of vxmesh, or may have.
    has_copy: bool,
    /// Whether DOCKER-USER has rules that are out of force.
    lacks_jump: bool,
    egress: Arc<Vec<ForwardRule>>,
    unevaluated: Vec<String>,
    bridges: Vec<(String, IpNet)>,
}

/// What Docker's containers on this host need.
pub(super) struct DockerUserNeeds {
    /// By the socket's name in the tables, which differs behind 1:1 NAT.
    ports: BTreeMap<ListenSocket, DockerPort>,
    /// By IPv4, and by IPv6.
    has_egress: [bool; 2],
}

impl DockerUserNeeds {
    /// The ports are those of `docker run -p`. Docker would not have opened a service's.
    pub(super) fn of(shared: &DaemonShared, port_states: &[PublishedPortState]) -> DockerUserNeeds {
        let state = shared.lock();
        let mut ports = BTreeMap::new();
        for port_state in port_states.iter().filter(|port_state| state.is_of_docker(&port_state.owner)) {
            for (socket, _) in port_state.bindings.iter().flatten().filter(|(it, _)| !it.at.ip().is_loopback()) {
                let mut at = socket.at;
                if shared.options.public_address() == Some(at.ip()) {
                    at.set_ip(state.underlay.vtep);
                }
                ports.insert(*socket, DockerPort { at, udp: socket.udp, target: port_state.port.target });
            }
        }

        DockerUserNeeds { ports, has_egress: families_with_docker_egress(&state) }
    }

    fn of_family(&self, is_ipv6: bool) -> FamilyNeeds {
        FamilyNeeds {
            ports: self.ports.values().filter(|port| port.at.is_ipv6() == is_ipv6).copied().into_set(),
            has_egress: self.has_egress[usize::from(is_ipv6)],
        }
    }
}

/// Whether any of Docker's containers on this host has egress by IPv4, and by IPv6.
pub(super) fn families_with_docker_egress(state: &DaemonState) -> [bool; 2] {
    let of_docker = state.node.attachments.iter().filter(|(_, attachment)| attachment.engine);
    let with_egress = of_docker.filter_map(|(id, _)| state.endpoint_here(id)).filter(|it| state.node.has_egress(it));

    let mut families = [false; 2];
    for address in with_egress.flat_map(|endpoint| &endpoint.addresses) {
        families[usize::from(address.is_ipv6())] = true;
    }
    families
}

impl DockerUserRules {
    pub(super) fn new(shared: Arc<DaemonShared>) -> DockerUserRules {
        let families = [false, true].map(|is_ipv6| {
            // An earlier daemon may have left a copy, and so may saved rules at a boot.
            let found = FoundRules { has_copy: shared.options.docker.is_some(), ..FoundRules::default() };
            RulesOfFamily {
                is_ipv6,
                syncing: Mutex::default(),
                state: FamilyState { found, ..Default::default() }.into(),
            }
        });
        DockerUserRules { shared, families }
    }

    /// Puts the rules for `needs` in force, beside those that are. Returns the sockets that must not open because that
    /// has failed, each with the reason. Blocks only for new needs.
    pub(super) fn cover(&self, needs: &DockerUserNeeds) -> BTreeMap<ListenSocket, String> {
        let mut uncovered = BTreeMap::new();
        for family in &self.families {
            if family.add_needs(needs.of_family(family.is_ipv6)) {
                family.sync(&self.shared);
            }

            let state = locked(&family.state);
            let ports = needs.ports.iter().filter(|(_, port)| port.at.is_ipv6() == family.is_ipv6);
            for (socket, _) in ports.filter(|(_, port)| !state.covered.contains(port)) {
                let why = state.failure.as_deref().unwrap_or("they are being read");
                uncovered.insert(*socket, format!("the rules of DOCKER-USER cannot be applied to it: {why}"));
            }
        }
        uncovered
    }

    /// Lets the job remove all but the rules for `needs`. Call this when the other ports are closed.
    pub(super) fn keep_only(&self, needs: &DockerUserNeeds) {
        for family in &self.families {
            let needs = needs.of_family(family.is_ipv6);
            let mut state = locked(&family.state);
            state.narrow_to(&needs);
            state.needs = Some(needs);
        }
    }

    /// Whether [`DockerUserRules::refresh`] has anything to do.
    pub(super) fn has_work(&self) -> bool {
        self.families.iter().any(|family| locked(&family.state).is_due())
    }

    /// Follows the host's rules. Blocks.
    pub(super) fn refresh(&self) -> Result<(), Error> {
        let mut result = Ok(());
        for family in &self.families {
            if locked(&family.state).is_due() {
                family.sync(&self.shared);
            }
            if let Some(why) = &locked(&family.state).failure {
                result = Err(Error::Failed(why.clone()));
            }
        }
        result
    }

    /// What the data plane applies to the egress of Docker's containers.
    pub(super) fn forward_filter(&self) -> ForwardFilter {
        let mut filter = ForwardFilter::default();
        for family in &self.families {
            let (rules, bridges) = {
                let found = &locked(&family.state).found;
                (found.egress.clone(), found.bridges.clone())
            };
            if !rules.is_empty() {
                add_containers(&mut filter, &self.shared.lock(), family.is_ipv6, &rules, &bridges);
            }
        }
        filter
    }

    /// The rules for egress that the data plane cannot apply.
    pub(super) fn problems(&self) -> Vec<ActiveProblem> {
        let rules = self.families.iter().flat_map(|family| locked(&family.state).found.unevaluated.clone()).into_set();
        rules.into_iter().take(MAX_UNEVALUATED_RULES).map(codes::docker_user_egress_missed).collect()
    }
}

impl RulesOfFamily {
    /// Returns whether no sync has been tried for some of them.
    fn add_needs(&self, new: FamilyNeeds) -> bool {
        let mut state = locked(&self.state);
        let is_untried = !new.ports.is_subset(&state.tried.ports) || (new.has_egress && !state.tried.has_egress);

        let needs = state.needs.get_or_insert_default();
        needs.ports.extend(new.ports);
        needs.has_egress |= new.has_egress;
        is_untried
    }

    /// Reads the host's rules, and brings the copy in line with them and the needs. After a failure, the rules that
    /// were in force stay. Blocks.
    fn sync(&self, shared: &DaemonShared) {
        let _syncing = locked(&self.syncing);
        let (needs, had_copy, lacked_jump) = {
            let mut state = locked(&self.state);
            let needs = state.needs.clone().unwrap_or_default();
            // The other ports are about to lose their rules, so one that comes back must wait for the next sync.
            state.narrow_to(&needs);
            (needs, state.found.has_copy, state.found.lacks_jump)
        };

        let began = Instant::now();
        let synced = shared.own.run(|| apply(self.is_ipv6, &needs, had_copy, lacked_jump));

        let mut state = locked(&self.state);
        state.failure = None;
        match synced {
            Ok(found) => {
                state.covered.clone_from(&needs.ports);
                state.replace_found(found);
            }
            // This was only a look for what an earlier daemon may have left.
            Err(e) if needs == FamilyNeeds::default() && state.next_sync.is_none() => {
                tracing::debug!("cannot look for a copy of DOCKER-USER: {e}");
                state.found = FoundRules::default();
            }
            Err(e) => state.failure = Some(e.to_string()),
        }
        state.tried = needs;

        state.has_had_rules |= state.has_rules();
        // One slow sync, which has waited for a reload to end, must not put off the next.
        let duration = began.elapsed().min(state.last_duration);
        state.last_duration = began.elapsed();
        let pause = if state.has_had_rules { duration * READ_TIME_DIVISOR } else { IDLE_READ_INTERVAL };
        state.next_sync = Some(began + pause.min(IDLE_READ_INTERVAL));
    }
}

impl FamilyState {
    fn narrow_to(&mut self, needs: &FamilyNeeds) {
        self.covered.retain(|port| needs.ports.contains(port));
        self.tried.ports.retain(|port| needs.ports.contains(port));
        self.tried.has_egress &= needs.has_egress;
    }

    fn is_due(&self) -> bool {
        let Some(needs) = &self.needs else { return false };
        let has_work = self.has_rules() || *needs != FamilyNeeds::default();
        has_work && self.next_sync.is_none_or(|at| at <= Instant::now())
    }

    /// Whether the host has rules that concern vxmesh, or may have.
    fn has_rules(&self) -> bool {
        let FoundRules { has_copy, egress, unevaluated, .. } = &self.found;
        *has_copy || !egress.is_empty() || !unevaluated.is_empty() || self.failure.is_some()
    }

    /// Equal rules keep their address, by which the plan compares them for each container.
    fn replace_found(&mut self, mut found: FoundRules) {
        if found.egress == self.found.egress {
            found.egress = self.found.egress.clone();
        }
        self.found = found;
    }
}

/// Gives the host the copy for the ports of `needs`, and translates the rules for egress. Call this in the host's
/// namespace.
fn apply(is_ipv6: bool, needs: &FamilyNeeds, had_copy: bool, lacked_jump: bool) -> Result<FoundRules, Error> {
    if !had_copy && !docker_user::has_rules(is_ipv6)? {
        return Ok(FoundRules::default());
    }

    let ports = Vec::from_iter(needs.ports.iter().copied());
    // A host that never has the jump must not wait for it in each round.
    let read = if lacked_jump { docker_user::read_table } else { docker_user::read_settled_table };
    let mut table = read(is_ipv6)?;
    if docker_user::wanted_copy(&table, &ports)?.script(&table).is_some() {
        docker_user::update_copy(is_ipv6, ports)?;
        table = docker_user::read_settled_table(is_ipv6)?;
    }

    let egress = if needs.has_egress { docker_user::egress_rules(&table)? } else { Default::default() };
    let has_copy = table.own_chains().next().is_some();
    let lacks_jump = table.skips_user_rules();
    let FilterTable { bridges, .. } = table;
    Ok(FoundRules { has_copy, lacks_jump, egress: Arc::new(egress.rules), unevaluated: egress.unevaluated, bridges })
}

/// Applies `rules` to the addresses of one family of all of Docker's containers.
fn add_containers(
    filter: &mut ForwardFilter,
    state: &DaemonState,
    is_ipv6: bool,
    rules: &Arc<Vec<ForwardRule>>,
    bridges: &[(String, IpNet)],
) {
    for endpoint in state.endpoints_here().filter(|endpoint| state.is_of_docker(&endpoint.id)) {
        let elsewhere = state.node.attachments.get(&endpoint.id).map_or(&[][..], |it| &it.addresses_on_other_drivers);
        for own in endpoint.addresses.iter().filter(|address| address.is_ipv6() == is_ipv6) {
            let (bridge, address) = place_on_bridge(*own, elsewhere, bridges);
            filter.containers.insert(*own, ForwardedContainer { bridge, address, rules: rules.clone() });

            if let Some(port) = state.node.tables.port(&endpoint.id).filter(|_| !endpoint.allowed.is_empty()) {
                filter.routers.insert((port, is_ipv6), *own);
            }
        }
    }
}

/// The bridge by which a container's egress would leave without vxmesh, and its address there. That is a bridge on
/// which it has one of the addresses `elsewhere`, or else that of plain containers, which mostly has no IPv6.
fn place_on_bridge(own: IpAddr, elsewhere: &[IpAddr], bridges: &[(String, IpNet)]) -> (String, IpAddr) {
    for address in elsewhere {
        if let Some((name, _)) = bridges.iter().find(|(_, subnet)| subnet.contains(address)) {
            return (name.clone(), *address);
        }
    }

    // No rule for one container has the subnet's first address.
    let plain = bridges.iter().find(|(name, _)| name == PLAIN_BRIDGE);
    (PLAIN_BRIDGE.to_owned(), plain.map_or(own, |(_, subnet)| subnet.network()))
}
