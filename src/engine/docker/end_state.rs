//! Compares Docker's containers and networks with what they should be, whatever step has failed on the way there.
//!
//! | what | must have | who repairs it |
//! | --- | --- | --- |
//! | an endpoint of a running container | its container's id, its namespace and its names | this check |
//! | a network without Swarm | its final name, and its counterpart in Docker | [`super::standalone`], every 2 s |
//!
//! The check reads the list that the jobs share, so while all is well it asks dockerd nothing. A difference is reported
//! if it outlasts the repair in two rounds, of which the second has a new list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, MissingName, listed};
use vxmesh_datapath::core::limits::abridge::abridge;

use super::ids::{self, ContainerId};
use super::inspect::ContainerNetworkSettings;
use super::running_list::RunningContainer;
use super::state::{DockerDriver, RefusedOffer};
use crate::daemon::monitor::problem::{ActiveProblem, codes};

const MAX_DOCKER_NOTES: usize = 10;

/// Something that is not as it should be.
enum Difference {
    Harmful(ActiveProblem),
    /// It only keeps hosts apart, so it is a note in a cluster of one.
    HarmfulToOtherHosts(ActiveProblem),
    /// Always a note, because nothing fails in silence.
    Harmless(String),
}

impl Difference {
    fn sentence(&self) -> &String {
        match self {
            Difference::Harmful(problem) | Difference::HarmfulToOtherHosts(problem) => &problem.what,
            Difference::Harmless(note) => note,
        }
    }
}

/// What `status` shows of the differences.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EndStateReport {
    pub(super) problems: Vec<ActiveProblem>,
    pub(super) notes: Vec<String>,
}

#[derive(Default)]
pub(super) struct EndStateCheck {
    /// The sentences of the last round's differences.
    previous: BTreeSet<String>,
}

impl EndStateCheck {
    /// One round. `running` is `None` while dockerd is away, which is a problem of its own.
    pub(super) async fn run(
        &mut self,
        docker: &Arc<DockerDriver>,
        running: Option<&[RunningContainer]>,
        has_other_hosts: bool,
    ) -> EndStateReport {
        let previous = std::mem::take(&mut self.previous);
        let Some(running) = running else { return EndStateReport::default() };
        // The list also has containers that wait between two restarts.
        let running: Vec<&RunningContainer> = running.iter().filter(|container| !container.is_restarting()).collect();

        let mut found = docker.repair_containers(&running).await;
        found.extend(running.iter().flat_map(|container| docker.left_out_aliases(container)));
        if found.iter().any(|difference| !previous.contains(difference.sentence())) {
            docker.known().list_schedule.outdate_lists(Instant::now());
        }
        found.extend(docker.network_differences());

        self.previous = found.iter().map(|difference| difference.sentence().clone()).into_set();
        found.retain(|difference| previous.contains(difference.sentence()));
        report(found, has_other_hosts)
    }
}

fn report(differences: Vec<Difference>, has_other_hosts: bool) -> EndStateReport {
    let mut report = EndStateReport::default();
    for difference in differences {
        match difference {
            Difference::Harmful(problem) => report.problems.push(problem),
            Difference::HarmfulToOtherHosts(problem) if has_other_hosts => report.problems.push(problem),
            Difference::HarmfulToOtherHosts(problem) => report.notes.push(problem.what),
            Difference::Harmless(note) => report.notes.push(note),
        }
    }

    if report.notes.len() > MAX_DOCKER_NOTES + 1 {
        let more = report.notes.drain(MAX_DOCKER_NOTES..).count();
        report.notes.push(format!("there are {more} more notes on Docker's containers and networks"));
    }
    report
}

/// A container's endpoints, each with Docker's name of its network. The tables know only those on our networks.
fn endpoints(settings: &ContainerNetworkSettings) -> impl Iterator<Item = (&String, Id)> {
    settings.networks.iter().map(|(network, joined)| (network, ids::endpoint(&joined.endpoint)))
}

impl DockerDriver {
    /// Completes the endpoints of the `running` containers, and returns what they still lack. A container is judged
    /// only if dockerd has just described it as running: it may have exited since the list, or be locked.
    async fn repair_containers(self: &Arc<DockerDriver>, running: &[&RunningContainer]) -> Vec<Difference> {
        let mut why_unmoved = BTreeMap::new();
        let mut incomplete = Vec::new();
        for container in running {
            let mut is_complete = true;
            for (_, endpoint) in endpoints(&container.network_settings) {
                // This needs no inspection, so it also helps a container that is locked.
                if let Err(e) = self.complete_late_interface(endpoint).await {
                    why_unmoved.insert(endpoint, e);
                    is_complete = false;
                }
                is_complete &= !self.is_undescribed(&container.id, container.name(), &endpoint);
            }
            if !is_complete {
                incomplete.push(container.id.clone());
            }
        }

        let mut found = Vec::new();
        for container in self.sync_unless_locked(incomplete).await.iter().filter(|it| it.state.running) {
            // Only the task of the events may describe it to the resolver.
            self.schedule_inspection(&container.id);

            let name = container.name.trim_start_matches('/');
            for (network, endpoint) in endpoints(&container.network_settings) {
                let problem = match why_unmoved.get(&endpoint).filter(|_| self.control.lacks_namespace(&endpoint)) {
                    Some(why) => {
                        codes::container_incomplete(name, network, "it cannot resolve the cluster's names", why)
                    }
                    None if self.is_undescribed(&container.id, name, &endpoint) => {
                        let why = "the cluster has not taken Docker's description of it";
                        codes::container_incomplete(name, network, "other hosts cannot resolve its names", why)
                    }
                    None => continue,
                };
                found.push(Difference::Harmful(problem));
            }
        }
        found
    }

    /// Whether an endpoint lacks the id of its `container`, or a name that it could have. `name` is the container's.
    fn is_undescribed(&self, container: &ContainerId, name: &str, endpoint: &Id) -> bool {
        let aliases = self.chosen_aliases(container, endpoint);
        self.control.read_node(|node, _| {
            let Some(endpoint) = node.tables.get_endpoint(endpoint) else { return false };
            let is_missing = |name: &str| node.tables.missing_name(endpoint, name) == Some(MissingName::Undescribed);

            node.attachments.contains_key(&endpoint.id)
                && (endpoint.container.is_none() || is_missing(name) || aliases.iter().any(|alias| is_missing(alias)))
        })
    }

    /// The user's aliases that exceed an endpoint's limits. Only Docker's resolver on this host knows them.
    fn left_out_aliases(&self, container: &RunningContainer) -> Vec<Difference> {
        let mut found = Vec::new();
        for (network, endpoint) in endpoints(&container.network_settings) {
            let mut aliases = self.chosen_aliases(&container.id, &endpoint);
            self.control.read_node(|node, _| {
                let endpoint = node.tables.get_endpoint(&endpoint);
                aliases.retain(|alias| {
                    let missing = endpoint.and_then(|endpoint| node.tables.missing_name(endpoint, alias));
                    matches!(missing, Some(MissingName::TooLong | MissingName::TooManyAliases))
                });
            });

            if !aliases.is_empty() {
                let problem = codes::aliases_left_out(
                    container.name(),
                    network,
                    abridge(&listed(aliases.into_iter().into_set())),
                );
                found.push(Difference::HarmfulToOtherHosts(problem));
            }
        }
        found
    }

    fn chosen_aliases(&self, container: &ContainerId, endpoint: &Id) -> Vec<String> {
        let known = self.known();
        known
            .containers
            .get(container)
            .and_then(|record| record.chosen_aliases.get(endpoint))
            .cloned()
            .unwrap_or_default()
    }

    /// The networks that the reconciler has failed to name, or to create in Docker.
    fn network_differences(&self) -> Vec<Difference> {
        let unnamed = self.known().unnamed_networks.clone();
        let mut found: Vec<Difference> = unnamed.into_iter().map(Difference::HarmfulToOtherHosts).collect();

        let refused = self.known().refused_offers.clone();
        for (id, RefusedOffer { why, namesake_driver }) in refused {
            let Some(network) = self.control.known_network(&id) else { continue };
            let name = &network.name;
            found.push(match namesake_driver {
                // `docker run --network NAME` succeeds, on the wrong network.
                Some(driver) => Difference::HarmfulToOtherHosts(codes::network_shadowed(
                    name,
                    driver,
                    format!("Docker says: {why}"),
                )),
                None => Difference::Harmless(format!("Docker on this host cannot use network {name}: {why}")),
            });
        }
        found
    }
}

#[cfg(test)]
mod tests;
