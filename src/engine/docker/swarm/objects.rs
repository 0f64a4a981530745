//! The parts of Swarm's networks, services and tasks that vxmesh reads.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use vxmesh_controlplane::tables::{
    AddressAllocator, NetworkRecord, NewNetwork, PortRange, Protocol, PublishMode, Published,
};

use crate::engine::containers::nullable;
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::docker::ids::SWARM_DRIVER;
use crate::engine::docker::proxy::{self, BoundNumbers, PUBLISH_LABEL};

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNetwork {
    pub(super) name: String,
    pub(super) id: DockerNetworkId,
    created: String,
    driver: String,
    internal: bool,
    labels: Option<BTreeMap<String, String>>,
    options: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM")]
    ipam: SwarmIpam,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmIpam {
    config: Option<Vec<SwarmIpamConfig>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmIpamConfig {
    /// Empty until Swarm has chosen one.
    #[serde(default)]
    subnet: String,
    #[serde(default)]
    gateway: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmService {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) created_at: String,
    pub(super) spec: SwarmServiceSpec,
    #[serde(default)]
    pub(super) endpoint: SwarmEndpoint,
    pub(super) update_status: Option<SwarmUpdateStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmUpdateStatus {
    #[serde(default)]
    pub(super) state: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmServiceSpec {
    pub(super) name: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
    pub(super) task_template: SwarmTaskTemplate,
    #[serde(default, deserialize_with = "nullable")]
    endpoint_spec: SwarmEndpointSpec,
    #[serde(default)]
    mode: SwarmServiceMode,
    /// Older clients write the networks here.
    networks: Option<Vec<SwarmNetworkAttachment>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmEndpointSpec {
    mode: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmContainerSpec {
    #[serde(deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmServiceMode {
    replicated: Option<SwarmReplicatedMode>,
    replicated_job: Option<IgnoredAny>,
    global_job: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmReplicatedMode {
    replicas: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmRestartPolicy {
    #[serde(default)]
    condition: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskTemplate {
    networks: Option<Vec<SwarmNetworkAttachment>>,
    restart_policy: Option<SwarmRestartPolicy>,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) container_spec: SwarmContainerSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmNetworkAttachment {
    pub(super) target: String,
    pub(super) aliases: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmEndpoint {
    pub(super) ports: Option<Vec<SwarmPortConfig>>,
    #[serde(rename = "VirtualIPs")]
    pub(super) vips: Option<Vec<SwarmVirtualIp>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmPortConfig {
    #[serde(default)]
    pub(super) protocol: Protocol,
    /// Swarm takes any `uint32` for a port, and leaves out a 0.
    #[serde(default)]
    target_port: u32,
    #[serde(default)]
    published_port: u32,
    #[serde(default)]
    pub(super) publish_mode: PublishMode,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmVirtualIp {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    #[serde(default)]
    pub(super) addr: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTask {
    #[serde(rename = "ServiceID", default)]
    pub(super) service: String,
    #[serde(default)]
    created_at: String,
    pub(super) status: SwarmTaskStatus,
    #[serde(default)]
    pub(super) spec: SwarmTaskSpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmTaskSpec {
    /// Only compared with the service's.
    pub(super) container_spec: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmTaskStatus {
    pub(super) state: String,
    pub(super) container_status: Option<SwarmContainerStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmContainerStatus {
    #[serde(rename = "ContainerID", default)]
    pub(super) container: String,
}

/// A service's ports of the routing mesh, by who opens them.
pub(super) struct MeshPorts {
    pub(super) of_vxmesh: Vec<Published>,
    pub(super) of_docker: Vec<PortRange>,
}

impl SwarmNetwork {
    /// Whether Swarm has told our driver of the network. Before that, subnets have no gateways.
    pub(super) fn is_allocated(&self) -> bool {
        let mut subnets = self.ipam.config.iter().flatten();
        self.driver == SWARM_DRIVER && subnets.next().is_some_and(|config| !config.gateway.is_empty())
    }

    pub(super) fn as_new(&self) -> NewNetwork {
        let configs = self.ipam.config.as_deref().unwrap_or_default();
        // Docker writes some gateways with a prefix length.
        let gateways = configs.iter().filter_map(|config| config.gateway.split('/').next());
        NewNetwork {
            name: self.name.clone(),
            subnets: configs.iter().filter_map(|config| config.subnet.parse().ok()).collect(),
            gateways: gateways.filter_map(|address| address.parse().ok()).collect(),
            internal: self.internal,
            options: self.options.clone().unwrap_or_default(),
            allocator: AddressAllocator::Engine,
            ..NewNetwork::default()
        }
    }

    /// Copies what the plug-in's calls do not carry.
    pub(super) fn revise(&self, record: &mut NetworkRecord) {
        record.name.clone_from(&self.name);
        record.created.clone_from(&self.created);
        record.internal = self.internal;
        record.labels = self.labels.clone().unwrap_or_default();
    }
}

impl SwarmService {
    pub(super) fn is_dnsrr(&self) -> bool {
        self.spec.endpoint_spec.mode == "dnsrr"
    }

    pub(super) fn is_changing(&self) -> bool {
        self.update_status
            .as_ref()
            .is_some_and(|status| matches!(status.state.as_str(), "updating" | "rollback_started"))
    }

    pub(super) fn networks(&self) -> &[SwarmNetworkAttachment] {
        let of_template = self.spec.task_template.networks.as_deref().filter(|networks| !networks.is_empty());
        of_template.or(self.spec.networks.as_deref()).unwrap_or_default()
    }

    /// Whether the service is a job, or scaled to 0.
    pub(super) fn needs_no_tasks(&self) -> bool {
        let SwarmServiceMode { replicated, replicated_job, global_job } = &self.spec.mode;
        replicated_job.is_some() || global_job.is_some() || replicated.as_ref().is_some_and(|r| r.replicas == Some(0))
    }

    /// Whether the latest of the service's `stopped` tasks has succeeded, and Swarm starts no other. Stack files had no
    /// jobs for long, and run migrations this way.
    pub(super) fn has_completed(&self, stopped: &[&SwarmTask]) -> bool {
        let policy = self.spec.task_template.restart_policy.as_ref();
        policy.is_some_and(|policy| matches!(policy.condition.as_str(), "none" | "on-failure"))
            && stopped.iter().max_by_key(|task| &task.created_at).is_some_and(|task| task.status.state == "complete")
    }

    /// The routing mesh's ports, which all hosts open. With IPVS, dockerd opens those that it knows of itself.
    pub(super) fn mesh_ports(&self, has_ip_vs: bool) -> MeshPorts {
        let mut of_vxmesh = self.ports_in_label();
        let mut of_docker = self.ports_known_to_docker();
        if !has_ip_vs {
            of_vxmesh.append(&mut of_docker);
        }

        // Of a number that is both bound and public, the public port stays closed. It may be open already, and would
        // then outlast the refusal of the pair.
        let bound = BoundNumbers::of(&of_vxmesh);
        of_vxmesh.retain(|port| !bound.is_exposed_by(port));

        // Also makes the record equal to the one that the tables return.
        PortRange::sort(&mut of_vxmesh);
        PortRange::sort(&mut of_docker);
        MeshPorts { of_vxmesh, of_docker: PortRange::join(of_docker) }
    }

    pub(super) fn ports_in_label(&self) -> Vec<Published> {
        self.label().and_then(proxy::published).unwrap_or_default()
    }

    /// Leaves out the ports of mode `host`, which belong to endpoints.
    pub(super) fn ports_known_to_docker(&self) -> Vec<Published> {
        let ports = self.endpoint.ports.iter().flatten();
        ports.filter(|port| port.publish_mode == PublishMode::Ingress).filter_map(SwarmPortConfig::published).collect()
    }

    /// A port of any mode at all addresses, whose number the label also has with an address.
    pub(super) fn exposed_bound_port(&self) -> Option<Published> {
        let in_label = self.ports_in_label();
        let bound = BoundNumbers::of(&in_label);
        let of_docker = self.endpoint.ports.iter().flatten().filter_map(SwarmPortConfig::published);
        of_docker.chain(in_label).find(|port| bound.is_exposed_by(port))
    }

    /// The value of the label with the ports, if it cannot be read.
    pub(super) fn malformed_label(&self) -> Option<&str> {
        self.label().filter(|label| proxy::published(label).is_none())
    }

    fn label(&self) -> Option<&str> {
        self.spec.labels.get(PUBLISH_LABEL).map(String::as_str)
    }
}

impl SwarmPortConfig {
    /// `None` for numbers that no port has.
    fn published(&self) -> Option<Published> {
        let published = Some(u16::try_from(self.published_port).ok()?).filter(|number| *number != 0);
        let target = u16::try_from(self.target_port).ok().filter(|number| *number != 0)?;
        Some(Published { mode: self.publish_mode, ..Published::new(published, target, self.protocol) })
    }
}

impl SwarmTask {
    /// The id of the task's container, while it runs.
    pub(super) fn running_container(&self) -> Option<&str> {
        let status = self.status.container_status.as_ref().filter(|_| self.status.state == "running")?;
        Some(&status.container)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_beyond_65535_leaves_the_other_ports_of_its_service() {
        let ports = serde_json::json!([
            { "TargetPort": 80, "PublishedPort": 8080 },
            { "TargetPort": u32::MAX, "PublishedPort": 8081 },
            { "TargetPort": 80, "PublishedPort": u32::MAX },
            { "PublishedPort": 8082 },
        ]);
        let ports: Vec<SwarmPortConfig> = serde_json::from_value(ports).unwrap();
        let published: Vec<_> = ports.iter().filter_map(SwarmPortConfig::published).collect();
        assert_eq!(published, [Published::new(Some(8080), 80, Protocol::Tcp)]);
    }
}
