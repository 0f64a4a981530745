//! What a reader of the underlay sees of a container's frames.

use std::net::{IpAddr, UdpSocket};

use serde_json::{Value, json};
use vxmesh::wire::{sealed, vxlan};

use crate::host::Host;
use crate::lab::UNDERLAY;
use crate::netns::Netns;
use crate::raw::PacketSocket;
use crate::wait_until;

/// Ethernet, IPv4 and UDP, both outside and inside the tunnel.
const UDP_HEADERS: usize = 14 + 20 + 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnWire {
    Sealed,
    Standard,
    /// With the whole VXLAN header.
    Tagged([u8; 8]),
}

impl OnWire {
    /// Sends datagrams from a container on `host` to the IPv4 address of another, until one arrives there. Other
    /// traffic must be light, or the capture overflows.
    pub fn between(host: &Host, from: &Netns, (to, address): (&Netns, IpAddr)) -> OnWire {
        let password = format!("the password of {} for {}", from.name(), to.name()).into_bytes();
        let (wire, ear) = (PacketSocket::open(&host.ns, UNDERLAY), PacketSocket::open(to, "eth0"));
        let socket = from.bind(|| UdpSocket::bind("0.0.0.0:0"));
        wait_until(&format!("{} reaches {}", from.name(), to.name()), || {
            let _ = socket.send_to(&password, (address, 9));
            ear.has_heard(&password)
        });

        // The first that is readable is the datagram itself, and not an ICMP error that quotes it.
        let frames = wire.frames();
        let header = frames.iter().find_map(|frame| {
            let at = frame.windows(password.len()).position(|window| window == password)?;
            frame[at - UDP_HEADERS - vxlan::LEN..].first_chunk().copied()
        });
        let sealed_len = UDP_HEADERS + sealed::HEADROOM + UDP_HEADERS + password.len() + sealed::TAG;
        let is_sealed = |frame: &Vec<u8>| frame.len() == sealed_len && frame[UDP_HEADERS] == sealed::DATA;
        match header {
            None if frames.iter().any(is_sealed) => OnWire::Sealed,
            None => panic!("the capture has missed the datagram"),
            Some([8, 0, 0, 0, _, _, _, 0]) => OnWire::Standard,
            Some(header) => OnWire::Tagged(header),
        }
    }

    /// The header with which a reader of the underlay can forge frames.
    pub fn tagged_header(self) -> [u8; 8] {
        let OnWire::Tagged(header) = self else { panic!("the frames are {self:?}") };
        header
    }
}

/// The reason that `host` gives for the protection of its frames to `other`. Empty while it knows none.
pub fn protection_reason(host: &Host, other: &Host) -> String {
    let nodes = host.api("GET", "/v1/nodes", &json!(null)).body;
    let node = nodes.as_array().into_iter().flatten().find(|node| node["name"] == other.ns.name());
    node.map(|node| &node["protection"]["reason"]).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Waits until both hosts give this reason.
pub fn wait_protection(a: &Host, b: &Host, reason: &str) {
    wait_until(&format!("the path of {} and {} is {reason}", a.ns.name(), b.ns.name()), || {
        protection_reason(a, b) == reason && protection_reason(b, a) == reason
    });
}
