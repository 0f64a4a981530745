//! Decides what the cluster must do to follow Swarm. dockerd's report and the tables go in, and commands come out.
//! There is no I/O and no clock here, so `tests` drives this with a model of Swarm.
//!
//! A removed service never comes back, and a network takes its containers' interfaces with it. A list that lacks a
//! record is therefore not enough. It must be that of the record's own swarm, or that swarm must have no manager left.
//!
//! A record may name no swarm: 0.1 to 0.3 stored none, and neither does the plug-in's call that creates a network. The
//! leader that lists such a record adopts it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use vxmesh_controlplane::cluster::entry::EntryKey;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{AddressAllocator, Id, Tables};
use vxmesh_datapath::core::Now;

use super::objects::{SwarmNetwork, SwarmService, SwarmTask};
use super::services::{WantedService, find_network};
use super::target_ports::may_have_former_targets;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::ids;

/// How long each report must lack something before that is believed. A deposed leader keeps its old lists for up to an
/// election timeout of Swarm's Raft, and a new manager announces itself within a poll.
pub(super) const ABSENCE_GRACE: Duration = Duration::from_secs(10);
/// How long a swarm must be without a manager before a host outside all swarms removes its unused records. A removal is
/// final, and a manager whose dockerd is slow to shut down also says that it is in no swarm.
pub(super) const ENDED_SWARM_GRACE: Duration = Duration::from_secs(60);
/// How long each report must have an empty list of services, if this host has seen them before.
const EMPTY_LIST_GRACE: Duration = Duration::from_secs(1);

/// What dockerd says of this host. The strings are ids of swarms.
pub(super) enum SwarmReport {
    /// dockerd is away, starts, or has lost its quorum.
    Unknown,
    NoSwarm,
    Worker,
    Follower(String),
    Leader(String, SwarmLists),
}

pub(super) struct SwarmLists {
    pub(super) networks: Vec<SwarmNetwork>,
    pub(super) services: Vec<ListedService>,
    /// Tasks that are to stop, or have stopped.
    pub(super) stopping: Vec<SwarmTask>,
    /// All tasks of the services that [`ListedService::id_if_retargeted`] names.
    pub(super) of_retargeted: Vec<SwarmTask>,
    /// The host's swarm after the lists were read. It may have left one and founded another meanwhile.
    pub(super) swarm_after: String,
    pub(super) has_ip_vs: bool,
}

impl SwarmLists {
    /// A problem for each service to which Swarm has given a port that another one has in its label.
    fn port_clashes(&self) -> Vec<ActiveProblem> {
        let services = self.services.iter().filter_map(|service| service.parsed.as_ref().ok());
        let mut owners = BTreeMap::new();
        for service in services.clone() {
            owners.extend(service.ports_in_label().iter().map(|port| ((port.protocol, port.published), service)));
        }

        let clashes = services.filter_map(|service| {
            service.ports_known_to_docker().iter().find_map(|port| {
                let owner = owners.get(&(port.protocol, port.published)).filter(|owner| owner.id != service.id)?;
                let port = format!("{}/{}", port.published?, port.protocol);
                Some(codes::swarm_port_shared(&service.spec.name, &owner.spec.name, port))
            })
        });
        clashes.collect()
    }

    /// The tasks that are to stop, or have stopped, by Docker's id of their service.
    fn stopping_by_service(&self) -> BTreeMap<&str, Vec<&SwarmTask>> {
        let mut by_service: BTreeMap<&str, Vec<&SwarmTask>> = BTreeMap::new();
        for task in &self.stopping {
            by_service.entry(task.service.as_str()).or_default().push(task);
        }
        by_service
    }

    /// The running containers of `service` that have another specification than `current_spec`. After an update has
    /// changed a published port's target port, they still listen on the old one. Empty without such an update.
    fn outdated_containers(&self, service: &SwarmService, current_spec: &Value) -> BTreeSet<&str> {
        let tasks = self.of_retargeted.iter().filter(|task| task.service == service.id);
        let outdated = tasks.filter(|task| task.spec.container_spec != *current_spec);
        outdated.filter_map(SwarmTask::running_container).into_set()
    }
}

/// A service that cannot be read must neither stop the others, nor count as removed.
pub(super) struct ListedService {
    id: Id,
    name: String,
    container_spec: Value,
    parsed: Result<SwarmService, serde_json::Error>,
}

impl ListedService {
    pub(super) fn read(json: &Value) -> ListedService {
        let id = json["ID"].as_str().unwrap_or_default();
        let name = json["Spec"]["Name"].as_str().unwrap_or_default();
        ListedService {
            id: ids::service(id),
            name: name.to_owned(),
            container_spec: json["Spec"]["TaskTemplate"]["ContainerSpec"].clone(),
            parsed: SwarmService::deserialize(json),
        }
    }

    /// Docker's id, if a published port has got another target that some tasks may not have. Only then are the tasks
    /// read, of which a swarm can have thousands.
    pub(super) fn id_if_retargeted(&self, tables: &Tables, has_ip_vs: bool) -> Option<&str> {
        let listed = self.parsed.as_ref().ok()?;
        let known = tables.get_service(&self.id)?;
        if may_have_former_targets(known, &listed.mesh_ports(has_ip_vs).of_vxmesh) { Some(&listed.id) } else { None }
    }
}

/// The names are for messages.
#[derive(Debug)]
pub(super) enum SwarmCommand {
    /// Tells the cluster which swarm this host manages.
    Announce(Option<String>),
    RemoveService(Id, String),
    DropNetwork(Id, String),
    /// Creates or revises a network, and gives it to a swarm.
    ProvideNetwork(SwarmNetwork, String),
    ProvideService(WantedService),
}

#[derive(Debug, Default)]
pub(super) struct SwarmPlan {
    /// Removals come first, because they free names, subnets and ports.
    pub(super) commands: Vec<SwarmCommand>,
    pub(super) problems: Vec<ActiveProblem>,
    /// Whether the next report should come soon.
    pub(super) is_changing: bool,
}

/// What earlier reports have said.
#[derive(Debug, Default)]
pub(super) struct SwarmReconciler {
    no_swarm_since: Option<Now>,
    /// The swarm that this host has led last, and the records that its lists have had. One host's lists never go back.
    seen: (String, BTreeSet<Id>),
    /// Since when each report has lacked a record.
    absent_since: BTreeMap<Id, Now>,
}

/// A record that the leader's lists lack, and that may be its to remove.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AbsentRecord {
    Own,
    /// Its swarm has ended, as by `docker swarm leave` on the last manager.
    Orphaned,
}

/// Measures how long each report has lacked a record. A record that one report does not ask about starts anew.
struct AbsenceTimer {
    now: Now,
    /// The times of the last report.
    earlier: BTreeMap<Id, Now>,
    absent_since: BTreeMap<Id, Now>,
}

impl AbsenceTimer {
    /// Records that this report lacks a record. Returns for how long that has been so.
    fn absent_for(&mut self, id: Id) -> Duration {
        let since = self.earlier.get(&id).copied().unwrap_or(self.now);
        self.absent_since.insert(id, since);
        self.now.saturating_sub(since)
    }
}

/// What a swarm's leader goes by when it removes records.
struct LeaderView<'a> {
    swarm: &'a str,
    /// The records that its lists have now.
    listed: BTreeSet<Id>,
    /// The records that its lists have had at any time.
    seen: &'a BTreeSet<Id>,
    lists_no_services: bool,
    /// See [`managed_swarms`].
    managed_swarms: Option<BTreeSet<String>>,
}

impl LeaderView<'_> {
    /// `None` if an unlisted record is not this leader's to remove. `owner` is the swarm that the record names.
    fn classify(&self, id: &Id, owner: Option<&str>) -> Option<AbsentRecord> {
        match (owner, &self.managed_swarms) {
            (Some(owner), _) if owner == self.swarm => Some(AbsentRecord::Own),
            (None, _) if self.seen.contains(id) => Some(AbsentRecord::Own),
            (Some(owner), Some(managed)) if !managed.contains(owner) => Some(AbsentRecord::Orphaned),
            (None, Some(managed)) if managed.iter().all(|only| only == self.swarm) => Some(AbsentRecord::Orphaned),
            _ => None,
        }
    }

    /// How long the lists must lack a service before it is removed.
    fn service_grace(&self, id: &Id) -> Duration {
        if !self.seen.contains(id) {
            ABSENCE_GRACE
        } else if self.lists_no_services {
            EMPTY_LIST_GRACE
        } else {
            Duration::ZERO
        }
    }
}

impl SwarmReconciler {
    /// The commands that one report of dockerd calls for. Any host announces the swarm that it manages. Only a leader
    /// writes networks and services, and a host outside all swarms removes what an ended swarm has left.
    pub(super) fn plan(&mut self, now: Now, report: &SwarmReport, node: &NodeState) -> SwarmPlan {
        let mut plan = SwarmPlan::default();
        plan.commands.extend(self.announcement(now, report, node));

        let earlier = std::mem::take(&mut self.absent_since);
        let mut timer = AbsenceTimer { now, earlier, absent_since: BTreeMap::new() };
        match report {
            SwarmReport::NoSwarm => plan.remove_leftovers_of_ended_swarms(&mut timer, node),
            // The lists count only if the host has stayed in its swarm while they were read.
            SwarmReport::Leader(swarm, lists) if lists.swarm_after == *swarm => {
                let view = self.leader_view(swarm, lists, node);
                plan.remove_unlisted_services(&view, &mut timer, &node.tables);
                plan.remove_unlisted_networks(&view, &mut timer, node);
                plan.provide_networks(swarm, lists, node);
                plan.provide_services(swarm, lists, node);
                plan.problems.extend(lists.port_clashes());
            }
            _ => {}
        }

        self.absent_since = timer.absent_since;
        plan
    }

    /// Adds a leader's lists to the records that this host has seen, and returns both.
    fn leader_view<'a>(&'a mut self, swarm: &'a str, lists: &SwarmLists, node: &NodeState) -> LeaderView<'a> {
        let tables = &node.tables;
        let networks = lists.networks.iter().filter_map(|network| Some(find_network(tables, &network.id)?.id));
        let listed: BTreeSet<Id> = networks.chain(lists.services.iter().map(|service| service.id)).into_set();

        let (last_led, seen) = &mut self.seen;
        if last_led.as_str() != swarm {
            swarm.clone_into(last_led);
            seen.clear();
        }
        seen.retain(|id| tables.get_network(id).is_some() || tables.get_service(id).is_some());
        seen.extend(&listed);

        let managed_swarms = managed_swarms(node);
        LeaderView { swarm, listed, seen, lists_no_services: lists.services.is_empty(), managed_swarms }
    }

    /// A manager that is only away stays announced, so that nobody takes its swarm for ended.
    fn announcement(&mut self, now: Now, report: &SwarmReport, node: &NodeState) -> Option<SwarmCommand> {
        let since = self.no_swarm_since.take().unwrap_or(now);
        let managed = match report {
            SwarmReport::Unknown => return None,
            SwarmReport::Worker => None,
            SwarmReport::Follower(swarm) | SwarmReport::Leader(swarm, _) => Some(swarm.clone()),
            // A dockerd that shuts down says the same.
            SwarmReport::NoSwarm => {
                self.no_swarm_since = Some(since);
                if now.saturating_sub(since) < ABSENCE_GRACE {
                    return None;
                }
                None
            }
        };

        let is_news = node.managed_swarm(node.machine.me()) != managed;
        if is_news { Some(SwarmCommand::Announce(managed)) } else { None }
    }
}

impl SwarmPlan {
    /// Once the last swarm has ended, no leader is left to remove its unused records.
    ///
    /// Those that name no swarm are left to a leader. Their manager may have been upgraded, and cannot announce itself
    /// until its dockerd has started and has a quorum.
    fn remove_leftovers_of_ended_swarms(&mut self, timer: &mut AbsenceTimer, node: &NodeState) {
        if managed_swarms(node).is_none_or(|managed| !managed.is_empty()) {
            return;
        }

        let tables = &node.tables;
        for service in tables.services().filter(|service| service.is_of_swarm() && !service.engine.swarm.is_empty()) {
            let is_unused = tables.backends_of(&service.id).next().is_none();
            if is_unused && timer.absent_for(service.id) >= ENDED_SWARM_GRACE {
                self.commands.push(SwarmCommand::RemoveService(service.id, service.name.clone()));
            }
        }

        for network in tables.networks() {
            if network.allocator != AddressAllocator::Engine || node.swarm_of_network(&network.id).is_none() {
                continue;
            }
            let is_unused = node.any_endpoint_on(timer.now, &network.id).is_none();
            if is_unused && timer.absent_for(network.id) >= ENDED_SWARM_GRACE {
                self.commands.push(SwarmCommand::DropNetwork(network.id, network.name.clone()));
            }
        }
    }

    fn remove_unlisted_services(&mut self, view: &LeaderView<'_>, timer: &mut AbsenceTimer, tables: &Tables) {
        for service in tables.services().filter(|service| service.is_of_swarm() && !view.listed.contains(&service.id)) {
            let owner = Some(service.engine.swarm.as_str()).filter(|owner| !owner.is_empty());
            let Some(record) = view.classify(&service.id, owner) else { continue };

            // The time runs also while an ended swarm's containers keep their service.
            let absent_for = timer.absent_for(service.id);
            if record == AbsentRecord::Orphaned && tables.backends_of(&service.id).next().is_some() {
                continue;
            }

            if absent_for < view.service_grace(&service.id) {
                self.is_changing = true;
            } else {
                self.commands.push(SwarmCommand::RemoveService(service.id, service.name.clone()));
            }
        }
    }

    /// FreeNetwork removes a network at once. This is for the calls that the daemon has missed.
    fn remove_unlisted_networks(&mut self, view: &LeaderView<'_>, timer: &mut AbsenceTimer, node: &NodeState) {
        for network in node.tables.networks() {
            if network.allocator != AddressAllocator::Engine || view.listed.contains(&network.id) {
                continue;
            }
            let owner = node.swarm_of_network(&network.id);
            let Some(record) = view.classify(&network.id, owner.as_deref()) else { continue };

            let is_due = timer.absent_for(network.id) >= ABSENCE_GRACE;
            match node.any_endpoint_on(timer.now, &network.id) {
                None if is_due => self.commands.push(SwarmCommand::DropNetwork(network.id, network.name.clone())),
                None => self.is_changing = true,
                Some(user) if record == AbsentRecord::Own && is_due => {
                    let why = format!("container {user} is still running on it; remove that container");
                    self.problems.push(codes::swarm_network_stays(&network.name, why));
                }
                Some(_) => {}
            }
        }
    }

    /// Adds a command for each listed network whose record is missing or differs.
    fn provide_networks(&mut self, swarm: &str, lists: &SwarmLists, node: &NodeState) {
        for listed in &lists.networks {
            let differs = match find_network(&node.tables, &listed.id) {
                // The daemon was down when Swarm allocated it, or refused it then.
                None => listed.is_allocated(),
                Some(known) if known.allocator != AddressAllocator::Engine => false,
                Some(known) => {
                    let mut revised = known.clone();
                    listed.revise(&mut revised);
                    revised != *known || node.swarm_of_network(&known.id).as_deref() != Some(swarm)
                }
            };
            if differs {
                self.commands.push(SwarmCommand::ProvideNetwork(listed.clone(), swarm.to_owned()));
            }
        }
    }

    /// Plans how to mirror Swarm's services into the cluster. Adds a command for each service whose record in `node`'s
    /// tables is missing or out of date, and a problem, for `status` to show, for each thing that vxmesh cannot do for
    /// a service. `swarm` is the swarm's id, and `lists` is what dockerd has listed.
    fn provide_services(&mut self, swarm: &str, lists: &SwarmLists, node: &NodeState) {
        let stopping_by_service = lists.stopping_by_service();

        for ListedService { id, name, container_spec, parsed } in &lists.services {
            // `wanted` is the record that the service should have. Each fault continues a sentence about the service.
            let (wanted, faults) = match parsed {
                // The service's tombstone would win over a new record on all other nodes.
                _ if is_removed_for_good(node, id) => {
                    (None, vec!["was removed from vxmesh: remove the service and create it again".to_owned()])
                }
                Ok(listed) => {
                    let stopping = stopping_by_service.get(listed.id.as_str()).map_or(&[][..], Vec::as_slice);
                    // While tasks start or stop, dockerd is polled again sooner.
                    self.is_changing |=
                        listed.is_changing() || stopping.iter().any(|task| task.running_container().is_some());

                    let outdated = lists.outdated_containers(listed, container_spec);
                    WantedService::of(&node.tables, (swarm, lists.has_ip_vs), listed, stopping, &outdated)
                }
                Err(e) => (None, vec![format!("is not load-balanced: cannot parse its definition from Docker: {e}")]),
            };

            if let Some(wanted) = wanted
                && !wanted.is_in(&node.tables)
            {
                self.commands.push(SwarmCommand::ProvideService(wanted));
            }
            self.problems.extend(faults.iter().map(|fault| codes::swarm_service_fault(name, fault)));
        }
    }
}

/// The swarms that have a manager. `None` while a member may be a manager without having announced it, and so no swarm
/// may be taken for ended: that member is too old, even if it is only off, or its entries have not arrived.
fn managed_swarms(node: &NodeState) -> Option<BTreeSet<String>> {
    let replica = node.machine.replica();
    let lacks_description = replica.members().any(|id| replica.node(&id).is_none());
    if lacks_description || node.machine.too_old().next().is_some() {
        return None;
    }
    Some(node.swarm_managers().into_keys().into_set())
}

/// Whether a service cannot be written again: its tombstone would win on all other nodes, and this one alone would
/// have the service.
fn is_removed_for_good(node: &NodeState, service: &Id) -> bool {
    let replica = node.machine.replica();
    replica.is_deleted(&EntryKey::Service(*service)) && replica.others().next().is_some()
}
