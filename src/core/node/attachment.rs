//! Where the interface of an endpoint is.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::core::guest::GuestAddress;
use crate::core::tables::{Endpoint, Origin, Sandbox};
use crate::wire::mac::Mac;

/// Identifies a network namespace while it exists: the inode of the kernel's nsfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamespaceId {
    /// The number of the file system.
    pub dev: u64,
    /// The inode's number.
    pub ino: u64,
}

/// How a TAP works. The daemon's `--offload` is for new attachments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TapKind {
    /// virtio headers, super-frames and checksum offload. A write runs the container's
    /// network stack.
    Fast,
    /// The same for a container that receives slowly: a write only queues the frame, and the
    /// kernel receives in a thread, once that is switched on for the interface (IFF_NAPI).
    Threaded,
    /// One whole frame a call, nothing offloaded (the tun-tap crate).
    Plain,
    /// A virtual machine's monitor has the TAP open. A packet socket sends and receives at the interface.
    Machine,
}

impl TapKind {
    /// Returns the MAC of an endpoint's interface on this host. A virtual machine has the endpoint's own MAC, and must
    /// not know the one of the interface, where the host's IP stack listens.
    pub fn mac(self, endpoint: &Endpoint) -> Mac {
        if self != TapKind::Machine {
            return endpoint.mac;
        }
        let [first, a, b, c, d, e, ..] = endpoint.id.0;
        Mac([first & 0xfc | 0x02, a, b, c, d, e])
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
    /// The interface's index there. `None` if a container engine moves the interface, which
    /// can change the index.
    pub index: Option<u32>,
    /// The addresses inside a virtual machine that was restored from a snapshot.
    #[serde(default)]
    pub guest: Option<GuestAddress>,
    /// The TAP's kind. The TAP must be opened again with the same kind.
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
    /// What the engine's plug-in notes. Version 0.1 ignores this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}
