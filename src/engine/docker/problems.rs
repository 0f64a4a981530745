//! Problems between dockerd and this daemon, for `vxmesh status` and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::sleep;

use super::api::DockerApiError;
use super::ids::SWARM_DRIVER;
use super::state::DockerDriver;
use super::{context_socket, old_overlays, sockets, user_chain};
use crate::core::tables::{AddressAllocator, Id};
use crate::engine::settings;
use crate::host::Error;
use crate::host::error::blocking;

/// At boot, this is also dockerd's grace period to start after the daemon.
const DOCKER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How many Swarm nodes one problem names.
const MAX_NAMES_PER_PROBLEM: usize = 5;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PluginInspect {
    enabled: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNode {
    #[serde(rename = "ID")]
    id: String,
    #[serde(default)]
    description: SwarmNodeDescription,
    #[serde(default)]
    status: SwarmNodeStatus,
}

/// Docker leaves out a name that it does not know: the host has none, or joins right now.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmNodeDescription {
    hostname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmNodeStatus {
    state: String,
    addr: String,
}

impl SwarmNode {
    /// The hostname, or else the address, or else the id.
    fn name(self) -> String {
        let names = [self.description.hostname, self.status.addr];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or(self.id)
    }
}

/// Polls until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut paused = BTreeMap::new();
    loop {
        sleep(DOCKER_CHECK_INTERVAL).await;
        let mut problems = docker.problems().await.unwrap_or_else(|e| unanswered(&e));
        problems.extend(docker.swarm_problems());
        problems.extend(docker.retry_labels(&mut paused).await);
        problems.extend(docker.known().stopped_containers.values().take(MAX_NAMES_PER_PROBLEM).cloned());
        problems.extend(sockets::problems(&docker));
        let driver = docker.clone();
        problems.extend(blocking(move || driver.host_problems()).await.unwrap_or_else(|e| vec![e.to_string()]));
        docker.control.set_engine_problems(problems);
    }
}

/// The problems to report for a failed request to dockerd.
fn unanswered(failure: &DockerApiError) -> Vec<String> {
    match failure {
        DockerApiError::Away(..) => {
            vec![format!("{failure}: containers cannot start until it does; start dockerd")]
        }
        // For example, the swarm has no leader.
        DockerApiError::Refused(..) => vec![failure.to_string()],
        // dockerd runs, and no container suffers.
        DockerApiError::Unread(..) => {
            tracing::debug!("{failure}");
            Vec::new()
        }
    }
}

impl DockerDriver {
    async fn problems(&self) -> Result<Vec<String>, DockerApiError> {
        let swarm = self.swarm().await?;
        if swarm.local_node_state != "active" {
            return Ok(self.known().conflicting_names.iter().map(|name| cut_off(name)).collect());
        }
        let mut problems = Vec::new();
        let plugin: Option<PluginInspect> = self.api.find(&format!("/plugins/{SWARM_DRIVER}/json")).await?;
        if !plugin.is_some_and(|plugin| plugin.enabled) {
            problems.push(format!(
                "Docker's Swarm has no plug-in {SWARM_DRIVER} on this host: run `vxmesh install docker`"
            ));
        }
        if swarm.control_available && self.has_swarm_networks() {
            let strangers = non_members(self.api.get("/nodes").await?, &self.control.member_names());
            problems.extend(sentence(&strangers));
        }
        if swarm.control_available {
            problems.extend(old_overlays::problems(&self.api).await?.into_iter().take(MAX_NAMES_PER_PROBLEM));
        }
        Ok(problems)
    }

    /// Applies labels again that have failed, or have not come since the last call, which has left `paused`. Returns
    /// the problems that remain.
    async fn retry_labels(&self, paused: &mut BTreeMap<Id, String>) -> Vec<String> {
        for container in self.containers_with_label_problems() {
            self.sync_container(&container).await;
        }
        let undescribed = || {
            let mut all = self.control.paused_endpoints();
            all.retain(|id, _| !self.known().label_problems.contains_key(id));
            all
        };
        if undescribed().keys().any(|id| paused.contains_key(id))
            && let Err(e) = self.sync_containers().await
        {
            tracing::debug!("{e}");
        }
        let before = std::mem::replace(paused, undescribed());
        let late = paused.iter().filter(|(id, _)| before.contains_key(id)).map(|(_, name)| {
            format!(
                "endpoint {name} has no network until dockerd tells its container's labels, which may have rules: see \
                 whether `docker ps` answers"
            )
        });
        let networks = self.control.all_networks().into_iter().filter_map(|network| {
            let why = settings::check_network_labels(network.labels.keys()).err()?;
            Some(format!("network {}: {why}", network.name))
        });
        late.chain(networks).take(MAX_NAMES_PER_PROBLEM).chain(self.label_problems()).collect()
    }

    /// Problems that dockerd's API does not show. Blocks.
    fn host_problems(&self) -> Result<Vec<String>, Error> {
        let mut problems = context_socket::dead_mounts(self);
        problems.truncate(MAX_NAMES_PER_PROBLEM);
        let tables = user_chain::tables();
        if !tables.is_empty() {
            problems.extend(user_chain::problems(&tables, &self.control.published_sockets()?));
        }
        Ok(problems)
    }

    fn has_swarm_networks(&self) -> bool {
        self.control.all_networks().iter().any(|network| network.allocator == AddressAllocator::Engine)
    }
}

fn cut_off(network: &str) -> String {
    format!(
        "network {network} of this host's Docker is not the network {network} of other hosts, which was created at \
         the same moment: remove its containers here, and start them again"
    )
}

/// The Swarm nodes that are ready, but no members of the vxmesh cluster.
fn non_members(swarm: Vec<SwarmNode>, members: &BTreeSet<String>) -> Vec<String> {
    swarm
        .into_iter()
        .filter(|node| node.status.state == "ready")
        .filter(|node| !members.contains(&node.description.hostname))
        .filter(|node| !members.contains(&node.status.addr))
        .map(SwarmNode::name)
        .collect()
}

fn sentence(strangers: &[String]) -> Option<String> {
    let named = strangers.iter().take(MAX_NAMES_PER_PROBLEM).cloned().collect::<Vec<_>>().join(", ");
    let more = match strangers.len() {
        0 => return None,
        count if count > MAX_NAMES_PER_PROBLEM => format!(" and {} more", count - MAX_NAMES_PER_PROBLEM),
        _ => String::new(),
    };
    Some(format!(
        "hosts of Docker's swarm are not in this cluster, so their containers are on no network of vxmesh: \
         {named}{more}; run there what `vxmesh install docker` prints here"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_known_by_name_or_address() {
        let node = |name: &str, addr: &str, state: &str| SwarmNode {
            id: "n1".to_owned(),
            description: SwarmNodeDescription { hostname: name.to_owned() },
            status: SwarmNodeStatus { state: state.to_owned(), addr: addr.to_owned() },
        };
        let swarm = vec![
            node("", "192.0.2.1", "ready"),
            node("", "192.0.2.9", "ready"),
            node("a", "0.0.0.0", "ready"),
            node("other-name", "192.0.2.2", "ready"),
            node("stranger", "192.0.2.3", "ready"),
            node("gone", "192.0.2.4", "down"),
        ];
        let members = ["a", "192.0.2.1", "b", "192.0.2.2"].map(str::to_owned).into();
        assert_eq!(non_members(swarm, &members), ["192.0.2.9", "stranger"]);
    }

    #[test]
    fn a_host_without_a_name_is_no_problem() {
        let nodes = r#"[
            {"ID": "n1", "Description": {"Engine": {}}, "Status": {"State": "ready", "Addr": "192.0.2.1"}},
            {"ID": "n2", "Description": {}, "Status": {"State": "unknown"}},
            {"ID": "n3"}
        ]"#;
        let members = ["192.0.2.1".to_owned()].into();
        assert!(non_members(serde_json::from_str(nodes).unwrap(), &members).is_empty());
    }

    #[test]
    fn only_a_silent_dockerd_stops_containers() {
        let away = unanswered(&DockerApiError::Away("/run/docker.sock".into(), "refused".into()));
        assert!(away[0].ends_with("start dockerd"), "{away:?}");
        let refused = unanswered(&DockerApiError::Refused(503, "The swarm does not have a leader".into()));
        assert_eq!(refused, ["Docker says: The swarm does not have a leader"]);
        assert!(unanswered(&DockerApiError::Unread("/nodes".into(), "no JSON".into())).is_empty());
    }

    #[test]
    fn a_sentence_names_a_few_hosts() {
        assert_eq!(sentence(&[]), None);
        let many: Vec<String> = (0..7).map(|n| format!("h{n}")).collect();
        assert!(sentence(&many).unwrap().contains("h0, h1, h2, h3, h4 and 2 more;"));
    }
}
