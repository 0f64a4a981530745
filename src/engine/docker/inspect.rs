//! The parts of `docker container inspect` that vxmesh reads.
//!
//! Each field takes all values of its Go type: an `int` has 64 bits and a sign, and a map or a slice may be `null`. One
//! value that does not fit would make the whole container unreadable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::stub::MAX_STUB_SERVERS;
use vxmesh_controlplane::tables::{COMPOSE_PROJECT_LABEL, SERVICE_LABEL, check_service_name};

use super::api::DockerApiError;
use super::ids::{self, ContainerId, DockerNetworkId};
use super::paths::is_same_socket;
use super::state::DockerDriver;
use crate::client::encode;
use crate::engine::containers::nullable;
use crate::host::dns::ComposeService;

/// Restart policies by which a container runs whenever dockerd does.
const PERSISTENT_RESTART_POLICIES: [&str; 2] = ["always", "unless-stopped"];
/// The end of the error with which vxmesh has refused a start at a boot. dockerd keeps it in the container's state.
pub(super) const RESTART_PROMISE: &str = "vxmesh will start it again";
/// How many checks in a row must fail before Docker calls a container unhealthy.
const DEFAULT_HEALTH_RETRIES: i64 = 3;
/// The label with the id of a container's Swarm service.
pub(super) const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
/// "True" on the containers of `compose run`.
pub(super) const COMPOSE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerInspect {
    pub(super) id: ContainerId,
    pub(super) name: String,
    /// RFC 3339, UTC.
    #[serde(default)]
    pub(super) created: String,
    /// The image's id.
    #[serde(default)]
    image: String,
    /// Since Docker 28, with containerd's image store.
    #[serde(default)]
    image_manifest_descriptor: Value,
    pub(super) state: ContainerState,
    pub(super) config: ContainerConfig,
    #[serde(default, deserialize_with = "nullable")]
    host_config: ContainerHostConfig,
    pub(super) network_settings: ContainerNetworkSettings,
    mounts: Option<Vec<ContainerMount>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerMount {
    #[serde(default)]
    source: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerState {
    pub(super) running: bool,
    /// Such as `running`, `paused`, `restarting` or `exited`.
    #[serde(default)]
    pub(super) status: String,
    #[serde(default)]
    pub(super) paused: bool,
    #[serde(default)]
    pid: i64,
    /// Why the last start failed. Empty after a successful start, also if the container failed
    /// later.
    #[serde(default)]
    error: String,
    health: Option<ContainerHealth>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerHealth {
    status: String,
    /// How many checks in a row have failed.
    #[serde(default)]
    failing_streak: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthCheckConfig {
    /// 0 means [`DEFAULT_HEALTH_RETRIES`].
    #[serde(default)]
    retries: i64,
}

/// What dockerd says of a container's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportedHealth {
    NotRunning,
    /// Also without a health check.
    Healthy,
    Unhealthy,
    /// No check has decided since the container's start, or with `live-restore` since dockerd's.
    Starting,
    /// A pause has stopped the checks. Docker says "unhealthy" from then until one passes.
    Interrupted,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
    /// The image's name, as the user has given it.
    #[serde(default)]
    pub(super) image: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    pub(super) stop_signal: String,
    /// Seconds from the stop signal to SIGKILL, if the user has chosen them. Negative means never.
    pub(super) stop_timeout: Option<i64>,
    #[serde(default, deserialize_with = "nullable")]
    healthcheck: HealthCheckConfig,
    /// By `NUMBER/PROTOCOL`.
    #[serde(default, deserialize_with = "nullable")]
    pub(super) exposed_ports: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerHostConfig {
    restart_policy: RestartPolicy,
    /// `NAME:ADDRESS`, for /etc/hosts.
    extra_hosts: Option<Vec<String>>,
    dns: Option<Vec<String>>,
    #[serde(default)]
    network_mode: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerNetworkSettings {
    #[serde(default, deserialize_with = "nullable")]
    pub(super) networks: BTreeMap<String, DockerEndpointSettings>,
    /// By `NUMBER/PROTOCOL`. Empty in a list, and for a container that is off Docker's bridges.
    #[serde(default, deserialize_with = "nullable")]
    pub(super) ports: BTreeMap<String, Option<Vec<DockerPortBinding>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DockerPortBinding {
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerEndpointSettings {
    #[serde(default, rename = "NetworkID")]
    pub(super) network: DockerNetworkId,
    #[serde(default, rename = "EndpointID")]
    pub(super) endpoint: String,
    pub(super) aliases: Option<Vec<String>>,
    /// `TARGET` or `TARGET:ALIAS`.
    #[serde(default, deserialize_with = "nullable")]
    links: Vec<String>,
    #[serde(rename = "DNSNames")]
    pub(super) names: Option<Vec<String>>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) driver_opts: BTreeMap<String, String>,
    /// Since Docker 28.
    #[serde(default)]
    pub(super) gw_priority: i64,
    /// Empty if the endpoint has no address of that family.
    #[serde(default, rename = "IPAddress")]
    pub(super) ipv4: String,
    #[serde(default, rename = "GlobalIPv6Address")]
    pub(super) ipv6: String,
}

pub(super) fn is_one_off(labels: &BTreeMap<String, String>) -> bool {
    labels.get(COMPOSE_ONE_OFF_LABEL).is_some_and(|value| value == "True")
}

/// The service that a container with these labels asks to join. `compose run` starts a shell or a migration with the
/// labels of the server, and a task of Swarm has a service already.
pub(super) fn service_of_label(labels: &BTreeMap<String, String>) -> Option<&String> {
    let may_join = !is_one_off(labels) && !labels.contains_key(SERVICE_ID_LABEL);
    labels.get(SERVICE_LABEL).filter(|name| may_join && check_service_name(name).is_ok())
}

impl DockerDriver {
    /// Inspects a container. Also gives it a record if it has none, so that the caller can keep what it learns.
    pub(super) async fn container(&self, id: &ContainerId) -> Result<ContainerInspect, DockerApiError> {
        // Add the record before asking. One added after the answer could miss the event of the container's removal, and
        // would then stay for ever.
        let is_new = self.known().containers.add(id);
        let inspected = self.api.get(&format!("/containers/{id}/json")).await;
        if is_new && matches!(inspected, Err(DockerApiError::Refused(404, _))) {
            self.known().containers.remove(id);
        }
        if let Ok(container) = &inspected {
            self.expect_links(container);
        }
        inspected
    }

    /// Tells our resolver the aliases of a container's links. Each container is inspected at its creation, so they are
    /// known by its first query, which comes before its description.
    fn expect_links(&self, container: &ContainerInspect) {
        let networks = container.network_settings.networks.values();
        let aliases: BTreeSet<String> = networks.flat_map(|settings| settings.link_targets().into_keys()).into_set();
        let has_links = !aliases.is_empty();
        self.update_record(&container.id, |record| record.link_aliases = aliases);

        // A removed container's alias stays until the next container with links. It only delays a first query.
        if has_links {
            let all = self.known().containers.records().flat_map(|it| it.link_aliases.iter().cloned()).into_set();
            self.control.engine_names().expect_links(all);
        }
    }
}

impl DockerEndpointSettings {
    /// The targets of the container's links on this network, by their aliases, in lower case. Compose gives all
    /// replicas of a service one alias.
    pub(super) fn link_targets(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut targets: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for link in &self.links {
            let link = link.to_ascii_lowercase();
            let (target, alias) = link.split_once(':').unwrap_or((&link, &link));
            // A tool that copies the `HostConfig` of an older container writes `/db:/web/alias`.
            let alias = alias.rsplit_once('/').map_or(alias, |(_, last)| last);
            targets.entry(alias.to_owned()).or_default().insert(target.trim_start_matches('/').to_owned());
        }
        targets
    }
}

impl ContainerInspect {
    pub(super) fn networks(&self) -> impl Iterator<Item = &DockerNetworkId> {
        self.network_settings.networks.values().map(|joined| &joined.network)
    }

    pub(super) fn compose_service(&self) -> Option<ComposeService> {
        let labels = &self.config.labels;
        let (project, name) = (labels.get(COMPOSE_PROJECT_LABEL)?, labels.get(COMPOSE_SERVICE_LABEL)?);
        Some(ComposeService { project: project.clone(), name: name.clone() })
    }

    /// The aliases that the user has chosen for the container on a network. Docker and Compose list theirs among them.
    pub(super) fn chosen_aliases(&self, joined: &DockerEndpointSettings) -> Vec<String> {
        let short_id = format!("{:.12}", self.id);
        let mut generated = vec![self.name.trim_start_matches('/'), &short_id, &self.config.hostname];

        // Compose's name for the container, such as `shop-web-1`, stays an alias after `docker rename`.
        let labels = &self.config.labels;
        if let (Some(project), Some(service)) = (labels.get(COMPOSE_PROJECT_LABEL), labels.get(COMPOSE_SERVICE_LABEL)) {
            let prefixes = ['-', '_'].map(|separator| format!("{project}{separator}{service}{separator}"));
            let is_of_compose = |alias: &&str| prefixes.iter().any(|prefix| alias.starts_with(prefix));
            generated.extend(joined.aliases.iter().flatten().map(String::as_str).filter(is_of_compose));
        }
        joined.aliases.iter().flatten().filter(|alias| !generated.contains(&alias.as_str())).cloned().collect()
    }

    /// Why dockerd has failed to start the container, if its restart policy asks for it to run.
    pub(super) fn restart_failure(&self) -> Option<&str> {
        let is_wanted = match self.host_config.restart_policy.name.as_str() {
            // A boot starts such a container too, if it was running or had failed.
            "on-failure" => self.state.error.contains(RESTART_PROMISE),
            policy => PERSISTENT_RESTART_POLICIES.contains(&policy),
        };
        Some(self.state.error.as_str()).filter(|why| is_wanted && !self.state.running && !why.is_empty())
    }

    /// The resolvers of `--dns`. Docker asks them from within the container.
    pub(super) fn resolvers(&self) -> Vec<IpAddr> {
        self.host_config.dns.iter().flatten().filter_map(|text| text.parse().ok()).take(MAX_STUB_SERVERS).collect()
    }

    /// Whether the user has given the container a name for its host, as in `host.docker.internal:host-gateway`.
    pub(super) fn has_host_gateway_entry(&self) -> bool {
        self.host_config.extra_hosts.iter().flatten().any(|host| host.ends_with(":host-gateway"))
    }

    /// The API path of the image that the container runs. An image for several platforms has other labels for each,
    /// and dockerd would describe this host's. It ignores the parameter before version 28.1.
    pub(super) fn image_path(&self) -> String {
        let path = format!("/images/{}/json", self.image);
        match self.image_manifest_descriptor.get("platform").filter(|platform| platform.is_object()) {
            Some(platform) => format!("{path}?platform={}", encode(&platform.to_string())),
            None => path,
        }
    }

    /// The network that the container was created on, or `host`, or `container:NAME`.
    pub(super) fn network_mode(&self) -> &str {
        &self.host_config.network_mode
    }

    /// Docker's word for its health, if it has a check.
    pub(super) fn health_status(&self) -> Option<&str> {
        self.state.health.as_ref().map(|health| health.status.as_str())
    }

    /// The container's first process, or 0.
    pub(super) fn pid(&self) -> u32 {
        self.state.pid.try_into().unwrap_or(0)
    }

    /// The container's first process, if it runs and mounts this socket.
    pub(super) fn process_with_mount(&self, socket: &Path) -> Option<u32> {
        let is_mounted = self.mounts.iter().flatten().any(|mount| is_same_socket(&mount.source, socket));
        if is_mounted && self.state.running { Some(self.pid()) } else { None }
    }

    pub(super) fn service(&self) -> Option<vxmesh_controlplane::tables::Id> {
        let label = self.config.labels.get(SERVICE_ID_LABEL)?;
        Some(ids::service(label))
    }

    pub(super) fn reported_health(&self) -> ReportedHealth {
        let retries = Some(self.config.healthcheck.retries).filter(|n| *n > 0).unwrap_or(DEFAULT_HEALTH_RETRIES);
        match self.state.health.as_ref().map(|health| (health.status.as_str(), health.failing_streak)) {
            _ if !self.state.running => ReportedHealth::NotRunning,
            Some(("starting", _)) => ReportedHealth::Starting,
            Some(("unhealthy", failures)) if failures < retries => ReportedHealth::Interrupted,
            Some(("unhealthy", _)) => ReportedHealth::Unhealthy,
            _ => ReportedHealth::Healthy,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_number_has_the_range_of_its_go_type() {
        for number in [i64::MIN, i64::MAX] {
            let health = json!({ "Status": "healthy", "FailingStreak": number });
            let endpoint = json!({ "NetworkID": "2", "EndpointID": "3", "GwPriority": number });
            let inspected = json!({
                "Id": "1", "Name": "/web", "HostConfig": null, "Mounts": null,
                "State": { "Running": true, "Pid": number, "Health": health },
                "Config": { "StopTimeout": number, "Healthcheck": { "Retries": number } },
                "NetworkSettings": { "Networks": { "a": endpoint } },
            });
            let container: ContainerInspect = serde_json::from_value(inspected).unwrap();
            assert_eq!(container.reported_health(), ReportedHealth::Healthy);
        }
    }
}
