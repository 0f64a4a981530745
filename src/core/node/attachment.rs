//! The local side of an endpoint: its network namespace, interface and TAP mode.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::core::frames::guest_nat::GuestAddress;
use crate::core::limits::bandwidth::Bandwidth;
use crate::core::tables::{EndpointRecord, Origin, Sandbox};
use crate::wire::mac::Mac;

/// Identifies a network namespace while it exists, by its nsfs inode (namespaces(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamespaceId {
    /// `st_dev`.
    pub dev: u64,
    /// `st_ino`.
    pub ino: u64,
}

/// The offload mode of a TAP. The daemon's `--offload` only affects new attachments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TapKind {
    /// virtio-net headers, GSO super-frames and checksum offload. write(2) runs the container's network stack inline.
    Fast,
    /// The same with IFF_NAPI, for a container that receives slowly: once threaded NAPI is enabled on the
    /// interface, a write only queues the frame.
    Threaded,
    /// One whole frame per system call, no offloads (the tun-tap crate).
    Plain,
    /// A VMM has the TAP open. The daemon sends and receives through a packet socket on the interface.
    Machine,
}

impl TapKind {
    /// The MAC of an endpoint's interface on this host. A VM has the endpoint's own MAC, and must not learn that of
    /// the TAP, where the host's IP stack listens.
    pub fn mac(self, endpoint: &EndpointRecord) -> Mac {
        if self != TapKind::Machine {
            return endpoint.mac;
        }
        let [first, a, b, c, d, e, ..] = endpoint.id.0;
        // Unicast, locally administered.
        Mac([first & 0xfc | 0x02, a, b, c, d, e])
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
    /// Metadata from the engine's plug-in. Version 0.1 ignores this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Whether the engine's own bridge has the container's default route, for IPv4 only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub engine_bridge: bool,
    /// Whether the container may reach this host's addresses, because its user has named Docker's `host-gateway`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_gateway: bool,
    /// The container's bandwidth limits.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub rate: Bandwidth,
    /// How far the labels of an engine's container have come.
    #[serde(default, skip_serializing_if = "EngineLabels::is_unread")]
    pub labels: EngineLabels,
}
