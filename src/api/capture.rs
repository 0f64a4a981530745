//! Packet capture: the Ethernet frames at one endpoint's TAP, read by polling.

use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::traffic::Fate;

/// Starts a capture, or polls it for more frames. A capture that is not polled for ten seconds ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct CaptureRequest {
    /// [`Capture::id`] of the previous response; `None` starts a capture.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// The next frames of a capture. If there are none, the daemon waits briefly before it responds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Capture {
    /// The capture's secret id, which the next request must carry.
    pub id: String,
    /// `host/endpoint/interface`.
    pub interface: String,
    /// The frames, the oldest first.
    pub frames: Vec<CapturedFrame>,
    /// Frames lost since the previous response, because the reader is too slow.
    pub lost: u64,
}

/// A frame as its container has sent or received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CapturedFrame {
    /// The capture time, in microseconds since the Unix epoch.
    pub time_microseconds: u64,
    /// Whether the container has sent the frame.
    pub sent: bool,
    /// The switch's verdict.
    #[serde(flatten)]
    pub fate: Fate,
    /// The frame, in Base64.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[cfg_attr(test, schemars(with = "String"))]
    pub bytes: Vec<u8>,
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(bytes))
}

fn from_base64<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?.as_bytes()).map_err(de::Error::custom)
}
