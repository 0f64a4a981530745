//! Packet capture: the Ethernet frames at one endpoint's TAP, read by polling.

use data_encoding::BASE64;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use vxmesh_datapath::core::capture_filter::CaptureFilter;

use super::conditions::{DNS_PROTOCOL, parse_option, parse_ports, parse_protocols};
use super::traffic::Fate;

/// Starts a capture, or polls it for more frames. A capture that is not polled for ten seconds ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct CaptureRequest {
    /// [`Capture::id`] of the previous response; `None` starts a capture.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// The next frames of a capture. If there are none, the daemon waits briefly before it responds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Capture {
    /// The capture's secret id, which the next request must carry.
    pub id: String,
    /// `host/endpoint/interface`.
    pub interface: String,
    /// The frames, oldest first.
    pub frames: Vec<CapturedFrame>,
    /// Frames lost since the previous response, because the reader is too slow.
    pub lost: u64,
}

/// A frame as its container has sent or received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CapturedFrame {
    /// The capture time, in microseconds since the Unix epoch.
    pub time_microseconds: u64,
    /// Whether the container sent the frame.
    pub sent: bool,
    /// The switch's verdict.
    #[serde(flatten)]
    pub fate: Fate,
    /// The frame, in Base64.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub bytes: Vec<u8>,
}

/// A [`CaptureRequest`] with options, which must be the same in all requests of a capture.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CapturePoll {
    /// [`CaptureBatch::id`] of the previous response; `None` starts a capture.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Without options, all frames are captured whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<CaptureOptions>,
}

/// Which frames to capture, and how much of each. A frame must meet all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CaptureOptions {
    /// The source or the destination is in one of these subnets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub hosts: Vec<IpNet>,
    /// As [`super::FlowQuery::port`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<String>,
    /// As [`super::FlowQuery::protocol`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The maximum number of bytes per frame.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snap_length: Option<usize>,
}

impl CaptureOptions {
    pub(crate) fn parse(&self) -> Result<CaptureFilter, String> {
        if self.hosts.len() > MAX_CAPTURE_HOSTS {
            return Err(format!(
                "--host matches {} addresses: give at most {MAX_CAPTURE_HOSTS}, or a subnet",
                self.hosts.len()
            ));
        }
        let protocols = parse_option("protocol", &self.protocol, parse_protocols)?.unwrap_or_default();
        if protocols.contains(&DNS_PROTOCOL) {
            return Err("--protocol dns only works with `vxmesh flows`: capture with --port 53 instead".to_owned());
        }
        Ok(CaptureFilter {
            hosts: self.hosts.clone(),
            ports: parse_option("port", &self.port, parse_ports)?.unwrap_or_default(),
            protocols,
            snap_length: self.snap_length,
        })
    }
}

/// A worker tests each frame against each of them.
const MAX_CAPTURE_HOSTS: usize = 1024;

/// A [`Capture`] whose frames may be truncated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CaptureBatch {
    /// The capture's secret id, which the next request must carry.
    pub id: String,
    /// `host/endpoint/interface`.
    pub interface: String,
    /// The frames, oldest first.
    pub frames: Vec<CapturedPacket>,
    /// Frames lost since the previous response, because the reader is too slow.
    pub lost: u64,
}

/// A frame, possibly truncated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CapturedPacket {
    /// The frame, up to the snap length.
    #[serde(flatten)]
    pub frame: CapturedFrame,
    /// The original length of a truncated frame.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub length: Option<usize>,
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(bytes))
}

fn from_base64<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?.as_bytes()).map_err(de::Error::custom)
}
