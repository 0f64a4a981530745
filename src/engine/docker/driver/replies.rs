//! The plug-in's replies to dockerd: their encoding, the handshake and the capabilities.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use vxmesh_datapath::core::limits::abridge::abridge;

use super::messages::DriverNetworkRequest;

/// The media type of calls and replies.
pub(crate) const PLUGIN_MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// The size limit of a call's body, in bytes. `docker run -p 1-65535:1-65535` sends 7 MB, and must get the error about
/// too many ports.
pub(crate) const MAX_PLUGIN_CALL_SIZE: usize = 8 << 20;

/// The networks that a socket serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DriverScope {
    /// Networks of a swarm.
    Swarm,
    /// Networks of a standalone dockerd.
    Host,
}

/// The reply to a call that concerns no network. dockerd makes these calls when it starts, and
/// crashes or loses the driver without a reply. The managed plug-in therefore replies by itself.
pub(crate) fn constant(scope: DriverScope, call: &str) -> Option<Value> {
    Some(match call {
        // Swarm has its own IPAM.
        "Plugin.Activate" => match scope {
            DriverScope::Swarm => json!({ "Implements": ["NetworkDriver"] }),
            DriverScope::Host => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        },
        "NetworkDriver.GetCapabilities" => match scope {
            DriverScope::Swarm => json!({ "Scope": "global", "ConnectivityScope": "global" }),
            DriverScope::Host => json!({ "Scope": "local", "ConnectivityScope": "global" }),
        },
        "NetworkDriver.DiscoverNew" | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// The reply to AllocateNetwork. Swarm keeps these options, and gives them to all hosts.
pub(crate) fn allocated(network: &DriverNetworkRequest) -> Value {
    json!({ "Options": network.options() })
}

/// An error: dockerd reads `Err` from network drivers, and `Error` from IPAM drivers.
pub(crate) fn refusal(why: &str) -> Value {
    let why = abridge(why);
    json!({ "Err": why, "Error": why })
}

pub(crate) fn respond(reply: impl Into<Body>) -> Response {
    ([(CONTENT_TYPE, PLUGIN_MEDIA_TYPE)], reply.into()).into_response()
}
