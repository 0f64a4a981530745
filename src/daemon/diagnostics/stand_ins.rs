//! Gives the clients behind stand-ins their own addresses in `flows`. Only the host at which they have entered can.

use std::time::{Duration, SystemTime};

use vxmesh_datapath::core::stand_in::{StandInUse, is_stand_in};
use vxmesh_datapath::workers::Dataplane;

use crate::api::conditions::protocol_name;
use crate::api::{Flow, FlowReport};

/// How far the clock of the container's host may differ from this one's.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);

/// Renames the sources of `flows`. Their `IP` stays what the container has seen. Waits for the workers.
pub(super) fn name_real_clients(dataplane: &Dataplane, flows: &mut [FlowReport]) {
    if !flows.iter().any(|report| is_stand_in(report.flow.ip.source)) {
        return;
    }

    let uses = dataplane.stand_in_uses();
    let epoch = SystemTime::now() - dataplane.now();
    for FlowReport { flow, .. } in flows.iter_mut().filter(|report| is_stand_in(report.flow.ip.source)) {
        if let Some(used) = uses.iter().rfind(|used| is_use_of(used, flow, epoch)) {
            flow.source.name = used.client.to_string();
        }
    }
}

/// The time matters, because another client may have had this stand-in and port, also at another host. `epoch` is when
/// the data plane's clock was zero.
fn is_use_of(used: &StandInUse, flow: &Flow, epoch: SystemTime) -> bool {
    if used.shown.ip() != flow.ip.source {
        return false;
    }
    let ports = flow.l4.get(&protocol_name(used.protocol, None));
    if ports.and_then(|ports| ports.source_port) != Some(used.shown.port()) {
        return false;
    }

    let Ok(began) = humantime::parse_rfc3339(&flow.time) else { return false };
    match (epoch + used.at).duration_since(began) {
        // A daemon that has restarted has logged the flow in its middle.
        Ok(later) => later.saturating_sub(CLOCK_TOLERANCE).as_secs_f64() <= flow.duration_seconds,
        Err(earlier) => earlier.duration() <= CLOCK_TOLERANCE,
    }
}
