//! Compares Docker's containers and networks with what they should be, whatever step has failed on the way there.
//!
//! | what | must have | who repairs it |
//! | --- | --- | --- |
//! | an endpoint of a running container | its container's id, its namespace and its names | this check |
//! | a network without Swarm | its final name, and its counterpart in Docker | `networks::standalone`, every 2 s |
//!
//! The check reads the containers' records, so while all is well it asks dockerd nothing. A difference is reported if
//! it outlasts the repair.

use std::sync::Arc;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{MissingName, listed};
use vxmesh_datapath::core::limits::abridge::abridge;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::confirmation::{Finding, FindingKey, ProblemConfirmation};
use crate::engine::docker::containers::inspect::{ContainerInspect, DockerEndpointSettings};
use crate::engine::docker::containers::tracker::{ContainerRecord, TrackerInput};
use crate::engine::docker::ids;
use crate::engine::docker::state::{DockerDriver, RefusedOffer};

const MAX_DOCKER_NOTES: usize = 10;

/// Something that is not as it should be.
enum Difference {
    Harmful(ActiveProblem),
    /// It only keeps hosts apart, so it is a note in a cluster of one.
    HarmfulToOtherHosts(ActiveProblem),
    /// Always a note, because nothing fails in silence.
    Harmless(String),
}

impl Finding for Difference {
    fn key(&self) -> FindingKey {
        match self {
            Difference::Harmful(problem) | Difference::HarmfulToOtherHosts(problem) => problem.key(),
            Difference::Harmless(note) => ("note", Some(note.clone())),
        }
    }
}

/// What `status` shows of the differences.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EndStateReport {
    pub(crate) problems: Vec<ActiveProblem>,
    pub(crate) notes: Vec<String>,
}

#[derive(Default)]
pub(crate) struct EndStateCheck {
    confirmation: ProblemConfirmation,
}

impl EndStateCheck {
    /// One round. `running` is `None` while dockerd is away, which is a problem of its own.
    pub(crate) async fn run(
        &mut self,
        docker: &DockerDriver,
        running: Option<&[Arc<ContainerInspect>]>,
        has_other_hosts: bool,
    ) -> EndStateReport {
        let Some(running) = running else {
            self.confirmation = ProblemConfirmation::default();
            return EndStateReport::default();
        };

        let mut found = Vec::new();
        for container in running {
            found.extend(docker.repair_container(container).await);
            found.extend(docker.left_out_aliases(container));
        }
        found.extend(docker.network_differences());
        report(self.confirmation.confirm(found), has_other_hosts)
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

impl DockerDriver {
    /// Repairs the endpoints of a running container, and returns what they still lack. Returns nothing while its record
    /// is out of date, because the container may have exited since, or may only be locked.
    async fn repair_container(&self, container: &ContainerInspect) -> Vec<Difference> {
        let mut found = Vec::new();
        for (network, joined) in &container.network_settings.networks {
            // This needs no inspection, so it also helps a container that is locked.
            let (harm, why) = match self.complete_late_interface(ids::endpoint(&joined.endpoint)).await {
                Err(why) => ("it cannot resolve the cluster's names", why.to_string()),
                Ok(()) if self.is_undescribed(container, joined) => {
                    let why = "the cluster has not taken Docker's description of it";
                    ("other hosts cannot resolve its names", why.to_owned())
                }
                Ok(()) => continue,
            };
            found.push(Difference::Harmful(codes::container_incomplete(container.name(), network, harm, why)));
        }
        if found.is_empty() {
            return found;
        }

        // Have it inspected and written to the cluster again. That makes its record out of date, so look first.
        let was_up_to_date = self.containers().record(&container.id).is_some_and(ContainerRecord::is_up_to_date);
        self.tell(TrackerInput::Incomplete(container.id.clone()));
        if was_up_to_date { found } else { Vec::new() }
    }

    /// Whether the endpoint that a container has `joined` lacks the container's id, or a name that it could have. The
    /// tables know only those on our networks.
    fn is_undescribed(&self, container: &ContainerInspect, joined: &DockerEndpointSettings) -> bool {
        let aliases = container.chosen_aliases(joined);
        self.control.read_node(|node, _| {
            let Some(endpoint) = node.tables.get_endpoint(&ids::endpoint(&joined.endpoint)) else { return false };
            let is_missing = |name: &str| node.tables.missing_name(endpoint, name) == Some(MissingName::Undescribed);
            let lacks_name = is_missing(container.name()) || aliases.iter().any(|alias| is_missing(alias));

            node.attachments.contains_key(&endpoint.id) && (endpoint.container.is_none() || lacks_name)
        })
    }

    /// The user's aliases that exceed an endpoint's limits. Only Docker's resolver on this host knows them.
    fn left_out_aliases(&self, container: &ContainerInspect) -> Vec<Difference> {
        let mut found = Vec::new();
        for (network, joined) in &container.network_settings.networks {
            let (endpoint, mut aliases) = (ids::endpoint(&joined.endpoint), container.chosen_aliases(joined));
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
