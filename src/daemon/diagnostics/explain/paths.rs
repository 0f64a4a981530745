//! The `path` step: the underlay between this host and those of the destination's containers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::state::DataPathState;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::peer_state::{PeerFault, PeerState};
use vxmesh_controlplane::tables::Id;

use super::route::TraceTarget;
use super::steps::{StepKind, StepLog};
use crate::api::{self, StepResult};
use crate::daemon::Control;
use crate::daemon::monitor::problem::codes;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

const PATH_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A check takes three rounds, as the ping beside it does, but a path may be suspected again and again.
const MAX_PATH_POLLS: usize = 40;

#[derive(Debug)]
pub(super) struct PathFinding {
    pub(super) node: NodeId,
    result: StepResult,
    found: String,
    problem: Option<String>,
}

impl PathFinding {
    /// `has_carried` says that a call has taken the path: frames pass also while the control ports are closed.
    pub(super) fn report(self, steps: &mut StepLog, has_carried: bool) {
        let is_overruled = has_carried && self.result == StepResult::Failed;
        let result = if is_overruled { StepResult::Impaired } else { self.result };
        steps.add_here(StepKind::Path, result, self.found, self.problem);
    }
}

/// The `path` step of `explain`: pings the nodes of the target containers, all at once, and returns a finding for each
/// node.
pub(super) async fn test(control: &Arc<Control>, targets: &[TraceTarget]) -> Vec<PathFinding> {
    let network_by_node: BTreeMap<NodeId, Id> =
        targets.iter().filter_map(|target| Some((target.node?, target.network))).into_map();

    // On an encrypted network, a path also needs a session with the peer.
    let mut sessions = None;
    if network_by_node.values().any(Id::is_encrypted) {
        let control = control.clone();
        sessions = blocking(move || Ok(control.status().encrypted)).await.ok();
    }
    let checks = join_all(network_by_node.keys().map(|node| check(control, node))).await;

    let mut findings = Vec::new();
    for ((&node, network), checked) in network_by_node.iter().zip(checks) {
        findings.push(match checked {
            Ok((ping, probed)) => {
                let lack_of_session = lack_of_session(sessions.as_ref(), &ping.node, network);
                judge(node, &ping, probed, &control.options.name, lack_of_session)
            }
            Err(why) => {
                let found = format!("cannot ping the host: {why}");
                PathFinding { node, result: StepResult::Untried, found, problem: None }
            }
        });
    }
    findings
}

/// What the daemon's own probes have found of a node that is up.
#[derive(Clone, Copy)]
struct ProbedPeer {
    state: PeerState,
    path: DataPathState,
}

/// A ping for the times and the cause, and the path's state after a fresh check. `None` if the path is not probed.
async fn check(control: &Control, node: &NodeId) -> Result<(api::Ping, Option<ProbedPeer>), Error> {
    control.change_nowait(|state| {
        let machine = &mut state.node.machine;
        machine.check_paths(control.now(), machine.replica().node(node).map(|node| node.vtep).as_slice());
    });
    let ping = control.ping(&node.to_string()).await?;

    // The check may outlast the ping.
    for _ in 0..MAX_PATH_POLLS {
        if !control.lock().node.machine.is_path_undecided(node) {
            break;
        }
        tokio::time::sleep(PATH_POLL_INTERVAL).await;
    }

    let here = &control.lock().node;
    let path = here.machine.data_path(node).filter(|_| here.machine.is_up(node));
    Ok((ping, path.map(|path| ProbedPeer { state: here.peer_state(control.now(), node), path })))
}

/// Judges for `explain` whether VXLAN frames pass between this host, named `here`, and `node`, and how well.
///
/// `ping` is a test that was just made of the node's control ports and VXLAN port. `probed` is what the daemon's own
/// probing knows of the path; if there is one, it outweighs the ping. `lack_of_session` is the reason why an encrypted
/// network has no session with the node, if it has none.
fn judge(
    node: NodeId,
    ping: &api::Ping,
    probed: Option<ProbedPeer>,
    here: &str,
    lack_of_session: Option<&str>,
) -> PathFinding {
    let peer = &ping.node;
    // What the user can do about the first fault that the ping has found; `None` if it has found none.
    let advice = ping.advice(here);

    let frames_pass = match probed {
        Some(probed) => probed.state.fault() != Some(PeerFault::PathClosed),
        None => ping.data_there.is_some() && ping.data_back.is_some(),
    };
    if !frames_pass {
        let is_dead = ping.control_tcp.is_none() && ping.control_udp.is_none();
        let found = if is_dead {
            format!("{peer} does not answer")
        } else {
            format!("no traffic completes the round trip to {peer}")
        };
        return PathFinding { node, result: StepResult::Failed, found, problem: advice };
    }

    if let Some(why) = lack_of_session {
        let found = format!("no encrypted session with {peer}");
        let problem = format!("the network is encrypted, but there is no session with {peer}: {why}");
        return PathFinding { node, result: StepResult::Failed, found, problem: Some(problem) };
    }

    if probed.is_some_and(|probed| probed.state.fault() == Some(PeerFault::NoSessionAtAll)) {
        let found = format!("no encrypted session with {peer}");
        return PathFinding { node, result: StepResult::Failed, found, problem: Some(codes::no_session(peer).what) };
    }

    let problem = match probed {
        Some(ProbedPeer { state: PeerState::Lossy, path }) => Some(codes::path_lossy(peer, path.loss.percent).what),
        Some(ProbedPeer { path, .. }) if path.is_slow => Some(codes::path_slow(peer).what),
        _ => advice,
    };

    // `probed` says that frames pass, but this ping got no reply on the VXLAN port, so there is no time to show.
    let Some(round_trip_micros) = ping.data_there else {
        let found = format!("traffic completes the round trip to {peer}");
        return PathFinding { node, result: StepResult::Impaired, found, problem };
    };

    let found = describe_measurements(ping, round_trip_micros);
    let result = if problem.is_some() { StepResult::Impaired } else { StepResult::Ok };
    PathFinding { node, result, found, problem }
}

/// The text for a path that works: its round-trip time, its MTU, and the way that frames take if an end is behind NAT.
fn describe_measurements(ping: &api::Ping, round_trip_micros: u64) -> String {
    let peer = &ping.node;
    let millis = round_trip_micros as f64 / 1000.0;
    let path_mtu = ping.packet.map_or("no".to_owned(), |size| size.to_string());
    let interface_mtu = ping.packet_limit;

    let mut found = format!("to {peer} and back in {millis:.1} ms, {path_mtu} of {interface_mtu} bytes");
    if let Some(nat_path) = &ping.path {
        found += &format!("; {nat_path}");
    }
    found
}

/// If `network` is encrypted and there is no session with `node`, the reason.
fn lack_of_session<'a>(sessions: Option<&'a api::Encrypted>, node: &str, network: &Id) -> Option<&'a str> {
    let shown = sessions?.networks.iter().find(|shown| shown.id == network.to_string())?;
    shown.unreachable.iter().find(|lack| lack.node == node).map(|lack| lack.reason.as_str())
}
