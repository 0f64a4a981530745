//! Problems of members that are up, by their symptoms and whatever the cause.

use vxmesh_controlplane::cluster::protection::PathProtection;
use vxmesh_controlplane::cluster::state::SyncFailure;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::peer_state::PeerFault;
use vxmesh_datapath::core::Now;

use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// The problems for `status` that show in the exchange with other members: entries that do not sync, a member that
/// cannot write to its disk, forged frames, a missing session, and lasting packet loss.
pub(super) fn problems(node: &NodeState, now: Now) -> Vec<ActiveProblem> {
    let machine = &node.machine;
    let mut problems = Vec::new();

    for (id, failure) in machine.out_of_sync(now) {
        // Find the TCP port for the message. A hidden host listens nowhere, and takes requests through a public member.
        // So take the port of the first that is public: the peer, this host, or any other member.
        let public = [id, machine.me()].into_iter().chain(machine.public_members()).find(|id| !machine.is_hidden(id));
        let node = public.and_then(|id| machine.replica().node(&id));
        let port = node.unwrap_or(machine.own()).control.port();
        problems.push(match failure {
            SyncFailure::NoAnswer => codes::sync_unanswered(machine.name_of(&id), port),
            SyncFailure::Refused => codes::sync_refused(machine.name_of(&id)),
        });
    }

    problems.extend(machine.failed_disks().map(|id| codes::node_cannot_write(machine.name_of(&id))));

    let is_guarded = |protection: PathProtection| protection.is_sealed() || protection.is_tagged();
    let guessed = node.members_with_guessed_tags().filter(|id| machine.protection_to(id).is_some_and(is_guarded));
    problems.extend(guessed.map(|id| codes::tags_guessed(machine.name_of(&id))));

    for id in machine.up() {
        if matches!(node.peer_state(now, &id).fault(), Some(PeerFault::NoSession | PeerFault::NoSessionAtAll)) {
            problems.push(codes::no_session(machine.name_of(&id)));
        }
        // Report the loss even if the peer has another fault. Heavy loss closes a path again and again, each time too
        // briefly to be reported as a closed path.
        if let Some(percent) = machine.lasting_loss(&id) {
            problems.push(codes::path_lossy(machine.name_of(&id), percent));
        }
    }

    problems
}
