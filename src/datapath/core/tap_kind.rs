//! The kinds of TAP devices.

use serde::{Deserialize, Serialize};

use super::id::Id;
use crate::wire::mac::Mac;

/// The offload mode of a TAP.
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
    pub fn mac(self, endpoint: impl Into<(Id, Mac)>) -> Mac {
        let (id, mac) = endpoint.into();
        if self != TapKind::Machine {
            return mac;
        }
        let [first, a, b, c, d, e, ..] = id.0;
        // Unicast, locally administered.
        Mac([first & 0xfc | 0x02, a, b, c, d, e])
    }
}
