//! Reachability: round-trip times, open ports and the path MTU between nodes, and pings of endpoints.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::nat::NatPath;

/// The state of the VXLAN path between this host and another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DataPath {
    /// The round-trip time of the last probe, in microseconds; `None` if it got no reply.
    pub round_trip: Option<u64>,
    /// The same as `round_trip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_microseconds: Option<u64>,
    /// Seconds since anything from this host reached the other; `None` if the path works.
    pub silent: Option<u64>,
    /// The same as `silent`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
    /// Whether frames from the host arrive here.
    pub arrives: bool,
}

/// The result of `vxmesh ping`. Times are round-trip times in microseconds, and `None` if there was no reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Ping {
    /// The host's name.
    pub node: String,
    /// The host's address.
    pub vtep: IpAddr,
    /// The port of control traffic.
    pub control_port: u16,
    /// The port of VXLAN.
    pub data_port: u16,
    /// Control traffic over TCP.
    pub control_tcp: Option<u64>,
    /// Control traffic over UDP.
    pub control_udp: Option<u64>,
    /// The VXLAN port, from this host to the other.
    pub data_there: Option<u64>,
    /// The VXLAN port, from the other host to this one.
    pub data_back: Option<u64>,
    /// The same as `control_tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_tcp_microseconds: Option<u64>,
    /// The same as `control_udp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_udp_microseconds: Option<u64>,
    /// The same as `data_there`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_there_microseconds: Option<u64>,
    /// The same as `data_back`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_back_microseconds: Option<u64>,
    /// The path MTU to the host, in bytes.
    pub packet: Option<u16>,
    /// The largest IP packet that the interfaces of both hosts allow, in bytes.
    pub packet_limit: u16,
    /// The path that frames take, if either host is behind NAT. Gossip then also uses the data port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<NatPath>,
}

impl Ping {
    /// Describes the first fault that `ping` has found between this host and another node, and its remedy. Returns
    /// `None` if there is no fault. `here` names the host that sent the probes.
    ///
    /// The fields `control_tcp`, `control_udp`, `data_there` and `data_back` are round-trip times, and `None` if the
    /// probe got no reply. The last two are for VXLAN to the node and from it.
    pub fn advice(&self, here: &str) -> Option<String> {
        let Ping { node, control_port, data_port, packet_limit, .. } = self;
        match self {
            // `path` is set if this host or the node is behind NAT. A public member is one that is not.
            Ping { path: Some(_), control_tcp: None, control_udp: None, .. } => Some(format!(
                "{node} does not answer: start its daemon, and check that hosts behind NAT can reach the public \
                 members over TCP and UDP"
            )),
            Ping { path: Some(_), control_tcp: None, .. } => {
                Some(format!("{node} receives VXLAN frames but not control requests: run `vxmesh status` there"))
            }
            // With NAT, control datagrams use the data port too, so all three probes test the same port.
            Ping { path: Some(_), control_udp, data_there, data_back, .. }
                if control_udp.is_none() || data_there.is_none() || data_back.is_none() =>
            {
                Some(format!(
                    "UDP {data_port} between {here} and {node} is blocked: allow outgoing UDP on the NAT router, and \
                     open UDP {data_port} on the public members"
                ))
            }

            // Both hosts are public.
            Ping { control_tcp: None, control_udp: None, .. } => Some(format!(
                "{node} does not answer: start its daemon, and open TCP and UDP {control_port} in firewalls"
            )),
            Ping { control_tcp: None, .. } => Some(closed_port_advice(&format!("TCP {control_port} to {node}"))),
            Ping { control_udp: None, .. } => {
                Some(closed_port_advice(&format!("UDP {control_port} between {here} and {node}")))
            }
            Ping { data_there: None, .. } => Some(closed_port_advice(&format!("UDP {data_port} to {node}"))),
            Ping { data_back: None, .. } => Some(closed_port_advice(&format!("UDP {data_port} from {node}"))),

            // All ports answer, but the path MTU (`packet`) may be less than the interfaces allow (`packet_limit`).
            Ping { packet, .. } if *packet != Some(*packet_limit) => Some(format!(
                "packets of {packet_limit} bytes do not arrive at {node}, so containers use smaller packets, which is \
                 slower: fix the path, or lower the MTU on both hosts to match it"
            )),
            _ => None,
        }
    }
}

fn closed_port_advice(port: &str) -> String {
    format!("{port} does not arrive: open the port in firewalls and security groups")
}

/// What protects the frames of unencrypted networks between two members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FrameProtection {
    /// Whether all frames are encrypted.
    pub encrypted: bool,
    /// Whether frames are plain, with a secret tag that proves their sender.
    pub tagged: bool,
    /// `nat`, `internet`, `tags-guessed`, `tags-blocked`, `private`, `one-link`, `trusted` or `old-version`.
    pub reason: String,
    /// The reason in words.
    pub explanation: String,
}

/// The loss on the VXLAN path between this host and another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProbeLoss {
    /// The percentage of probes lost in either direction.
    pub percent: u8,
    /// Whether the loss is persistently high, which `status` reports as a problem.
    pub lasting: bool,
}

/// The result of `vxmesh ping`, with the packet loss.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PingDetails {
    /// The results of the tests.
    #[serde(flatten)]
    pub ping: Ping,
    /// The loss among 25 further probes. Absent if the data port does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<ProbeLoss>,
}

/// The result of pinging an endpoint from the daemon's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EndpointPing {
    /// The endpoint's name.
    pub name: String,
    /// The address that was pinged.
    pub address: IpAddr,
    /// Whether a ping was sent. The host cannot reach internal networks.
    pub tried: bool,
    /// The round-trip time in microseconds; `None` if there was no reply.
    pub round_trip: Option<u64>,
    /// The same as `round_trip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_microseconds: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ping() -> Ping {
        let vtep = "192.0.2.2".parse().unwrap();
        let time = Some(300);
        Ping {
            node: "h2".into(),
            vtep,
            control_port: 7946,
            data_port: 4789,
            control_tcp: time,
            control_udp: time,
            data_there: time,
            data_back: time,
            control_tcp_microseconds: time,
            control_udp_microseconds: time,
            data_there_microseconds: time,
            data_back_microseconds: time,
            packet: Some(1500),
            packet_limit: 1500,
            path: None,
        }
    }

    #[test]
    fn advice_names_what_is_closed() {
        assert_eq!(ping().advice("h1"), None);
        for (found, named) in [
            (Ping { control_tcp: None, control_udp: None, ..ping() }, "start its daemon"),
            (Ping { control_tcp: None, ..ping() }, "TCP 7946 to h2"),
            (Ping { control_udp: None, ..ping() }, "UDP 7946 between"),
            (Ping { data_there: None, ..ping() }, "UDP 4789 to h2"),
            (Ping { data_back: None, ..ping() }, "UDP 4789 from h2"),
            (Ping { control_udp: None, path: Some(NatPath::default()), ..ping() }, "allow outgoing UDP"),
            (Ping { packet: Some(1400), ..ping() }, "packets of 1500 bytes"),
        ] {
            let advice = found.advice("h1").unwrap();
            assert!(advice.contains(named), "{advice}");
        }
    }
}
