//! The parts of `docker container inspect` that vxmesh reads. A list's entry becomes one too, with fewer of them.
//!
//! Each field takes all values of its Go type: an `int` has 64 bits and a sign, and a map or a slice may be `null`. One
//! value that does not fit would make the whole container unreadable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::stub::MAX_STUB_SERVERS;
use vxmesh_controlplane::node::BridgePorts;
use vxmesh_controlplane::tables::{
    COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, Protocol, SERVICE_LABEL, check_service_name,
};

use super::compose::is_auxiliary;
use crate::client::encode;
use crate::engine::containers::nullable;
use crate::engine::docker::ids::{self, ContainerId, DockerNetworkId};
use crate::engine::docker::paths::is_same_socket;
use crate::engine::settings::{READER_LABEL, SettingSource, first_setting};
use crate::host::dns::ComposeService;

/// Restart policies by which a container runs whenever dockerd does.
const PERSISTENT_RESTART_POLICIES: [&str; 2] = ["always", "unless-stopped"];
/// The end of the error with which vxmesh has refused a start at a boot. dockerd keeps it in the container's state.
pub(crate) const RESTART_PROMISE: &str = "vxmesh will start it again";
/// How many checks in a row must fail before Docker calls a container unhealthy.
const DEFAULT_HEALTH_RETRIES: i64 = 3;
/// The label with the id of a container's Swarm service.
pub(crate) const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerInspect {
    pub(crate) id: ContainerId,
    pub(crate) name: String,
    /// In nanoseconds since 1970.
    #[serde(default, deserialize_with = "unix_nanos")]
    pub(crate) created: Option<u64>,
    /// The image's id.
    #[serde(default)]
    pub(crate) image: String,
    /// Since Docker 28, with containerd's image store.
    #[serde(default)]
    pub(crate) image_manifest_descriptor: Value,
    pub(crate) state: ContainerState,
    pub(crate) config: ContainerConfig,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) host_config: ContainerHostConfig,
    pub(crate) network_settings: ContainerNetworkSettings,
    pub(crate) mounts: Option<Vec<ContainerMount>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerMount {
    /// Such as `volume`, `bind` or `tmpfs`.
    #[serde(rename = "Type")]
    pub(crate) kind: String,
    /// Of a volume.
    pub(crate) name: String,
    pub(crate) driver: String,
    pub(crate) source: PathBuf,
    pub(crate) destination: PathBuf,
    #[serde(rename = "RW")]
    pub(crate) is_writable: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerState {
    pub(crate) running: bool,
    /// Such as `running`, `paused`, `restarting` or `exited`.
    #[serde(default)]
    pub(crate) status: String,
    #[serde(default)]
    pub(crate) paused: bool,
    #[serde(default)]
    pub(crate) pid: i64,
    /// Why the last start failed. Empty after a successful start, also if the container failed
    /// later.
    #[serde(default)]
    pub(crate) error: String,
    pub(crate) health: Option<ContainerHealth>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerHealth {
    pub(crate) status: String,
    /// How many checks in a row have failed.
    #[serde(default)]
    pub(crate) failing_streak: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthCheckConfig {
    /// 0 means [`DEFAULT_HEALTH_RETRIES`].
    #[serde(default)]
    pub(crate) retries: i64,
}

/// What dockerd says of a container's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportedHealth {
    NotRunning,
    /// Also without a health check.
    Healthy,
    Unhealthy,
    /// No check has decided since the container's start, or with `live-restore` since dockerd's.
    Starting,
    /// A pause has stopped the checks. Docker says "unhealthy" from then until one passes.
    Interrupted,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
    /// The image's name, as the user has given it.
    #[serde(default)]
    pub(crate) image: String,
    #[serde(default)]
    pub(crate) hostname: String,
    #[serde(default)]
    pub(crate) stop_signal: String,
    /// Seconds from the stop signal to SIGKILL, if the user has chosen them. Negative means never.
    pub(crate) stop_timeout: Option<i64>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) healthcheck: HealthCheckConfig,
    /// By `NUMBER/PROTOCOL`.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) exposed_ports: BTreeMap<String, IgnoredAny>,
    /// The paths that an image declares as volumes. A container has its image's, and Compose may add those of its
    /// mounts.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) volumes: BTreeMap<PathBuf, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ImageInspect {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) config: ContainerConfig,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerHostConfig {
    pub(crate) restart_policy: RestartPolicy,
    /// `NAME:ADDRESS`, for /etc/hosts.
    pub(crate) extra_hosts: Option<Vec<String>>,
    pub(crate) dns: Option<Vec<String>>,
    pub(crate) network_mode: String,
    /// The containers of `--volumes-from`.
    pub(crate) volumes_from: Option<Vec<String>>,
    /// By their paths. dockerd does not list these among the mounts.
    pub(crate) tmpfs: Option<BTreeMap<PathBuf, IgnoredAny>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RestartPolicy {
    pub(crate) name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ContainerNetworkSettings {
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) networks: BTreeMap<String, DockerEndpointSettings>,
    /// By `NUMBER/PROTOCOL`. Empty for a container that is off Docker's bridges.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) ports: BTreeMap<String, Option<Vec<DockerPortBinding>>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DockerPortBinding {
    pub(crate) host_ip: String,
    pub(crate) host_port: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerEndpointSettings {
    #[serde(default, rename = "NetworkID")]
    pub(crate) network: DockerNetworkId,
    /// Empty while the container is stopped, or waits for its restart.
    #[serde(default, rename = "EndpointID")]
    pub(crate) endpoint: String,
    pub(crate) aliases: Option<Vec<String>>,
    /// `TARGET` or `TARGET:ALIAS`.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) links: Vec<String>,
    #[serde(rename = "DNSNames")]
    pub(crate) names: Option<Vec<String>>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) driver_opts: BTreeMap<String, String>,
    /// Since Docker 28.
    #[serde(default)]
    pub(crate) gw_priority: i64,
    /// Empty if the endpoint has no address of that family.
    #[serde(default, rename = "IPAddress")]
    pub(crate) ipv4: String,
    #[serde(default, rename = "GlobalIPv6Address")]
    pub(crate) ipv6: String,
}

/// Reads a time in RFC 3339 and UTC. Nothing depends on it, so one that cannot be read is left out.
fn unix_nanos<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let time = humantime::parse_rfc3339(&String::deserialize(deserializer)?).ok();
    Ok(time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()))
}

/// The service that a container with these labels asks to join. A task of Swarm has a service already.
pub(crate) fn service_of_label(labels: &BTreeMap<String, String>) -> Option<&String> {
    let may_join = !is_auxiliary(labels) && !labels.contains_key(SERVICE_ID_LABEL);
    labels.get(SERVICE_LABEL).filter(|name| may_join && check_service_name(name).is_ok())
}

/// Whether a container with these labels must stay off Docker's bridge.
pub(crate) fn has_settings(labels: &BTreeMap<String, String>) -> bool {
    first_setting(labels.keys()).is_some() || service_of_label(labels).is_some()
}

/// dockerd lists a container's network as the user has typed it: by its name, or by the start of its id.
pub(crate) fn lists_network(networks: &BTreeSet<String>, id: &DockerNetworkId, name: &str) -> bool {
    networks.iter().any(|network| network == name || id.starts_with(network.as_str()))
}

impl DockerEndpointSettings {
    /// Clears the endpoint's id and addresses, as dockerd does when a container leaves the network.
    fn drop_endpoint(&mut self) {
        self.endpoint.clear();
        self.ipv4.clear();
        self.ipv6.clear();
    }

    /// The targets of the container's links on this network, by their aliases, in lower case. Compose gives all
    /// replicas of a service one alias.
    pub(crate) fn link_targets(&self) -> BTreeMap<String, BTreeSet<String>> {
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

impl DockerPortBinding {
    pub(crate) fn host_socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host_ip.parse().ok()?, self.host_port.parse().ok()?))
    }
}

/// Reads `80/tcp`, or `80` as an image may have it.
pub(crate) fn parse_port(key: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
    Some((number.parse().ok()?, Protocol::named(protocol)?))
}

impl ContainerInspect {
    pub(crate) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Whether its process exists. Docker also calls a container running that is between two restarts.
    pub(crate) fn runs(&self) -> bool {
        self.state.running && !self.is_restarting()
    }

    pub(crate) fn is_restarting(&self) -> bool {
        self.state.status == "restarting"
    }

    /// A copy as dockerd would show it after the exit of its process: without process, ports and endpoints. Its state
    /// is `exited` until an inspection shows that it will be restarted.
    pub(crate) fn after_exit(&self) -> ContainerInspect {
        let mut exited = self.clone();
        let health = exited.state.health.take();
        exited.state = ContainerState { status: "exited".to_owned(), health, ..ContainerState::default() };
        exited.network_settings.ports.clear();
        exited.network_settings.networks.values_mut().for_each(DockerEndpointSettings::drop_endpoint);
        exited
    }

    /// A copy without its endpoint on `network`. The network itself stays listed, because a container that exits is
    /// disconnected too, and joins it again at its next start.
    pub(crate) fn after_disconnection(&self, network: &DockerNetworkId) -> ContainerInspect {
        let mut disconnected = self.clone();
        let networks = disconnected.network_settings.networks.values_mut();
        networks.filter(|joined| joined.network == *network).for_each(DockerEndpointSettings::drop_endpoint);
        disconnected
    }

    /// The networks that the container joins at its next start. Without any, dockerd may go back to the first one.
    pub(crate) fn next_networks(&self) -> BTreeSet<String> {
        let networks = &self.network_settings.networks;
        if networks.is_empty() {
            [self.host_config.network_mode.clone()].into()
        } else {
            networks.keys().cloned().into_set()
        }
    }

    /// Whether this is a stopped container that must be inspected now. Its next Join needs its image's labels or the
    /// options of its other networks, and dockerd answers no inspection during Join.
    pub(crate) fn needs_inspection_before_start(&self) -> bool {
        let labels = &self.config.labels;
        let needs_image = has_settings(labels) || labels.contains_key(READER_LABEL);
        !self.runs() && (needs_image || self.next_networks().len() > 1)
    }

    /// Whether it asks for no rules, rate or service, either by a label or by a `driver-opt`. Call this only on an
    /// inspection: a list omits those options, so the answer could wrongly be true.
    pub(crate) fn has_plain_settings(&self) -> bool {
        let mut options = self.network_settings.networks.values().flat_map(|joined| joined.driver_opts.keys());
        self.has_plain_labels() && options.all(|key| SettingSource::Option.setting(key).is_none())
    }

    /// Whether its labels ask for no rules, rate or service. A task of Swarm has a service without any label of ours.
    pub(crate) fn has_plain_labels(&self) -> bool {
        !has_settings(&self.config.labels) && self.service().is_none()
    }

    /// `stop_grace_period` or `--stop-timeout`, if the container has one. Swarm tells when it stops a task, so a task
    /// has none here.
    pub(crate) fn grace_period(&self) -> Option<Duration> {
        let seconds: u32 = self.config.stop_timeout.filter(|_| self.service().is_none())?.try_into().ok()?;
        Some(Duration::from_secs(seconds.into()))
    }

    /// The host's sockets at which Docker publishes its ports.
    pub(crate) fn published_ports(&self) -> BTreeSet<(SocketAddr, Protocol)> {
        self.port_bindings().map(|(at, protocol, _)| (at, protocol)).into_set()
    }

    /// The same with the container's side of each port.
    pub(crate) fn bridge_ports(&self) -> Vec<BridgePorts> {
        let ports = self.port_bindings().map(|(at, protocol, target)| BridgePorts {
            address: at.ip(),
            protocol,
            published: at.port(),
            target,
            last_target: target,
        });
        BridgePorts::joined(ports.into_set())
    }

    /// Each socket of the host that Docker publishes, with its protocol and its port in the container.
    fn port_bindings(&self) -> impl Iterator<Item = (SocketAddr, Protocol, u16)> {
        let ports = self.network_settings.ports.iter().filter_map(|(key, bindings)| Some((parse_port(key)?, bindings)));
        ports.flat_map(|((target, protocol), bindings)| {
            bindings.iter().flatten().filter_map(move |binding| Some((binding.host_socket()?, protocol, target)))
        })
    }

    pub(crate) fn networks(&self) -> impl Iterator<Item = &DockerNetworkId> {
        self.network_settings.networks.values().map(|joined| &joined.network)
    }

    pub(crate) fn compose_service(&self) -> Option<ComposeService> {
        let labels = &self.config.labels;
        let (project, name) = (labels.get(COMPOSE_PROJECT_LABEL)?, labels.get(COMPOSE_SERVICE_LABEL)?);
        Some(ComposeService { project: project.clone(), name: name.clone() })
    }

    /// The aliases that the user has chosen for the container on a network. Docker and Compose list theirs among them.
    pub(crate) fn chosen_aliases(&self, joined: &DockerEndpointSettings) -> Vec<String> {
        let short_id = format!("{:.12}", self.id);
        let mut generated = vec![self.name(), &short_id, &self.config.hostname];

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
    pub(crate) fn restart_failure(&self) -> Option<&str> {
        let is_wanted = match self.host_config.restart_policy.name.as_str() {
            // A boot starts such a container too, if it was running or had failed.
            "on-failure" => self.state.error.contains(RESTART_PROMISE),
            policy => PERSISTENT_RESTART_POLICIES.contains(&policy),
        };
        Some(self.state.error.as_str()).filter(|why| is_wanted && !self.state.running && !why.is_empty())
    }

    /// The resolvers of `--dns`. Docker asks them from within the container.
    pub(crate) fn resolvers(&self) -> Vec<IpAddr> {
        self.host_config.dns.iter().flatten().filter_map(|text| text.parse().ok()).take(MAX_STUB_SERVERS).collect()
    }

    /// Whether the user has given the container a name for its host, as in `host.docker.internal:host-gateway`.
    pub(crate) fn has_host_gateway_entry(&self) -> bool {
        self.host_config.extra_hosts.iter().flatten().any(|host| host.ends_with(":host-gateway"))
    }

    /// The API path of the image that the container runs. An image for several platforms has other labels for each,
    /// and dockerd would describe this host's. It ignores the parameter before version 28.1.
    pub(crate) fn image_path(&self) -> String {
        let path = format!("/images/{}/json", self.image);
        match self.image_manifest_descriptor.get("platform").filter(|platform| platform.is_object()) {
            Some(platform) => format!("{path}?platform={}", encode(&platform.to_string())),
            None => path,
        }
    }

    /// The network that the container was created on, or `host`, or `container:NAME`.
    pub(crate) fn network_mode(&self) -> &str {
        &self.host_config.network_mode
    }

    /// Docker's word for its health, if it has a check.
    pub(crate) fn health_status(&self) -> Option<&str> {
        self.state.health.as_ref().map(|health| health.status.as_str())
    }

    /// The container's first process, or 0.
    pub(crate) fn pid(&self) -> u32 {
        self.state.pid.try_into().unwrap_or(0)
    }

    /// The container's first process, if it runs and mounts this socket.
    pub(crate) fn process_with_mount(&self, socket: &Path) -> Option<u32> {
        let is_mounted = self.mounts.iter().flatten().any(|mount| is_same_socket(&mount.source, socket));
        if is_mounted && self.state.running { Some(self.pid()) } else { None }
    }

    pub(crate) fn service(&self) -> Option<vxmesh_controlplane::tables::Id> {
        let label = self.config.labels.get(SERVICE_ID_LABEL)?;
        Some(ids::service(label))
    }

    pub(crate) fn reported_health(&self) -> ReportedHealth {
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
