//! Refusals for a TLS server name or an HTTP host. They come after the handshake, so no TAP shows them, and only the
//! connections' records tell them from a reset by the server.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vxmesh_datapath::core::connections::ConnectionSnapshot;
use vxmesh_datapath::core::policy::{HTTP_PORT, HTTPS_PORT};
use vxmesh_datapath::wire::protocol::Protocol;

use super::source::TraceSource;
use super::steps::{StepKind, StepLog};
use super::survey::ObservedCall;
use crate::api::Destination;
use crate::daemon::Control;
use crate::daemon::shared::policy_view::WRONG_SERVER_NAME;
use crate::host::inspect::probe::ProbeOutcome;
use crate::host::thread_pools::blocking;

/// As long as the web UI lists a refusal.
const MAX_REFUSAL_AGE: Duration = Duration::from_secs(60);

/// Whether rules for domains check the server name of connections to this port.
pub(super) fn is_checked(port: u16, protocol: Protocol) -> bool {
    protocol == Protocol::Tcp && matches!(port, HTTP_PORT | HTTPS_PORT)
}

/// Adds a row if the container has lately sent the destination's name to a server that is not among the name's
/// `addresses`. The test connections go only to those, so they cannot repeat that refusal.
pub(super) async fn report_recent(
    control: &Arc<Control>,
    steps: &mut StepLog,
    source: &TraceSource,
    to: &Destination,
    addresses: &[IpAddr],
) {
    let name = to.host.trim_end_matches('.');
    let refused = recently_refused(control, source, to).await;
    let with_name = refused.iter().filter(|it| it.server_name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(name)));
    let elsewhere = with_name.filter(|connection| !addresses.contains(&connection.peer.ip()));
    let Some(latest) = elsewhere.max_by_key(|connection| connection.last) else { return };

    let found = format!(
        "{} -> {name} ({}) was refused in the last minute: {WRONG_SERVER_NAME}; a client must look the name up, and \
         connect to an address in the answer",
        source.name, latest.peer
    );
    steps.impaired(StepKind::Policy, found);
}

/// Sets [`ObservedCall::lacks_server_name`].
pub(super) async fn mark_refused_calls(
    control: &Arc<Control>,
    source: &TraceSource,
    to: &Destination,
    calls: &mut [ObservedCall],
) {
    if !calls.iter().any(|call| call.outcome == ProbeOutcome::Reset) {
        return;
    }

    let refused = recently_refused(control, source, to).await;
    for call in calls {
        call.lacks_server_name = refused.iter().any(|it| Some(it.own) == call.client && it.peer == call.plan.to);
    }
}

/// The container's connections to the port of `to` that were refused for their server name.
async fn recently_refused(control: &Arc<Control>, source: &TraceSource, to: &Destination) -> Vec<ConnectionSnapshot> {
    let Some((port, _)) = to.port.filter(|(port, protocol)| is_checked(*port, *protocol)) else { return Vec::new() };

    // Reading all connections is costly, and only rules for domains refuse a name.
    let mut endpoints = Vec::new();
    for (endpoint, _) in &source.interfaces {
        if control.lock().node.tables.endpoint_policy(&endpoint.id).is_some_and(|policy| policy.has_name_rules()) {
            endpoints.push(endpoint.id.to_string());
        }
    }
    if endpoints.is_empty() {
        return Vec::new();
    }

    let observer = control.observer.clone();
    let refused = blocking(move || Ok(observer.refused_for_server_name(&endpoints, MAX_REFUSAL_AGE))).await;
    refused.unwrap_or_default().into_iter().filter(|connection| connection.peer.port() == port).collect()
}
