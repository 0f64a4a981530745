//! The local side of an endpoint: its network namespace, interface and TAP mode.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::frames::guest_nat::GuestAddress;
use vxmesh_datapath::core::limits::bandwidth::Bandwidth;
use vxmesh_datapath::core::tap_kind::TapKind;
use vxmesh_datapath::wire::mac::Mac;

use super::given_settings::GivenSettings;
use crate::tables::{EndpointRecord, Id, Origin, Protocol, Sandbox};

/// Identifies a network namespace while it exists, by its nsfs inode (namespaces(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamespaceId {
    /// `st_dev`.
    pub dev: u64,
    /// `st_ino`.
    pub ino: u64,
}

/// What [`TapKind::mac`] needs of an endpoint.
impl From<&EndpointRecord> for (Id, Mac) {
    fn from(endpoint: &EndpointRecord) -> (Id, Mac) {
        (endpoint.id, endpoint.mac)
    }
}

/// The state of labels that an engine tells only after its container's start. They may have rules and rates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineLabels {
    /// None are in force, and none are expected.
    #[default]
    Unread,
    /// The container's traffic waits for them.
    Awaited,
    Applied,
    /// The plug-in could not get them from the engine.
    Unreadable,
}

impl EngineLabels {
    fn is_unread(&self) -> bool {
        *self == EngineLabels::Unread
    }
}

/// How the labels or rules of some container on the same network have affected a container's access to Docker's
/// bridge. The stored names are frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NeighbourEffect {
    #[default]
    #[serde(rename = "none")]
    None,
    /// This container was known to have none, so it has the bridge.
    #[serde(rename = "averted")]
    KeptBridge,
    /// It has no bridge, since it could not be identified. The labels or rules may turn out to be its own.
    #[serde(rename = "suspected")]
    MayHaveLostBridge,
    /// It has no bridge, and they are another's, which this names: "container web" or "service web".
    #[serde(rename = "to")]
    LostBridgeTo(String),
}

impl NeighbourEffect {
    fn is_none(&self) -> bool {
        *self == NeighbourEffect::None
    }
}

/// What dockerd has told of a container whose label makes it a backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelledBackend {
    /// The name of the service, which need not exist.
    pub service: String,
    /// The container's name and its aliases on this network, with those that the service takes from it.
    pub name: String,
    pub aliases: Vec<String>,
    /// By Docker's health check, and draining after a stop signal.
    pub health: BackendHealth,
}

/// Consecutive ports of a container that Docker itself publishes, through one of its bridges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BridgePorts {
    /// The host's address. An unspecified one stands for all of its family.
    pub address: IpAddr,
    pub protocol: Protocol,
    /// The first port on the host.
    pub published: u16,
    /// The first and the last port in the container.
    pub target: u16,
    pub last_target: u16,
}

impl BridgePorts {
    /// Joins the consecutive ones among `ports`.
    pub fn joined(ports: BTreeSet<BridgePorts>) -> Vec<BridgePorts> {
        let mut runs: Vec<BridgePorts> = Vec::new();
        for next in ports {
            match runs.last_mut().filter(|run| run.is_followed_by(&next)) {
                Some(run) => run.last_target = next.last_target,
                None => runs.push(next),
            }
        }
        runs
    }

    fn is_followed_by(&self, next: &BridgePorts) -> bool {
        (self.address, self.protocol) == (next.address, next.protocol)
            && self.last_target.checked_add(1) == Some(next.target)
            && self.on_host(self.last_target).checked_add(1) == Some(next.published)
    }

    pub fn targets(&self) -> RangeInclusive<u16> {
        self.target..=self.last_target
    }

    /// The container's port behind a socket of the host, if that is one of these.
    pub fn target_behind(&self, at: SocketAddr, protocol: u8) -> Option<u16> {
        let has_address =
            self.address == at.ip() || (self.address.is_unspecified() && self.address.is_ipv4() == at.is_ipv4());
        let target = self.target.checked_add(at.port().checked_sub(self.published)?)?;
        (has_address && self.protocol.number() == protocol && target <= self.last_target).then_some(target)
    }

    /// The host's port for one of [`BridgePorts::targets`].
    pub fn on_host(&self, target: u16) -> u16 {
        self.published.saturating_add(target.saturating_sub(self.target))
    }
}

/// The interface of an endpoint of this host. Stored beside the endpoint's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The sandbox, as the user named it.
    pub sandbox: Sandbox,
    /// The sandbox's namespace at the time of the attach.
    pub namespace: NamespaceId,
    /// The interface's name at the time of the attach.
    pub ifname: String,
    /// The ifindex in that namespace. `None` if a container engine moves the interface, which can change the index.
    pub index: Option<u32>,
    /// The addresses inside a VM that was restored from a snapshot.
    #[serde(default)]
    pub guest: Option<GuestAddress>,
    /// The TAP must be reopened with the same kind.
    pub kind: TapKind,
    /// Why the TAP lacks a feature.
    #[serde(default)]
    pub reason: Option<String>,
    /// The sandbox's resolv.conf, if the daemon writes it.
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// Whether the sandbox belongs to a container engine. The engine then moves the interface
    /// there, configures it, and answers DNS.
    #[serde(default)]
    pub engine: bool,
    /// Metadata from the engine's plug-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Whether the engine's own bridge has the container's default route, for IPv4 only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub engine_bridge: bool,
    /// The container's ports that Docker has opened.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bridge_ports: Vec<BridgePorts>,
    /// The addresses of a Docker container on other drivers' networks that are not internal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses_on_other_drivers: Vec<IpAddr>,
    /// Whether the container's traffic on Docker's bridges waits for its labels too. Join must have identified the
    /// container for that, or a label would cost its neighbours their first connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pauses_bridges: bool,
    #[serde(default, rename = "bridge_loss", skip_serializing_if = "NeighbourEffect::is_none")]
    pub neighbour_effect: NeighbourEffect,
    /// Whether the container may reach this host's addresses, because its user has named `host-gateway`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_gateway: bool,
    /// The resolvers of the engine's `--dns`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<IpAddr>,
    /// The container's bandwidth limits.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub rate: Bandwidth,
    /// How far the labels of an engine's container have come.
    #[serde(default, skip_serializing_if = "EngineLabels::is_unread")]
    pub labels: EngineLabels,
    /// What the endpoint got from those labels. `None` in a record of a version before 0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<GivenSettings>,
    /// What dockerd has told of a container with a service label. If a record lacks it, dockerd tells it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<Box<LabelledBackend>>,
}
