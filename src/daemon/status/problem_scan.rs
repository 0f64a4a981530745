//! Finds the problems that follow from the daemon's state, for `status` and the log.

use std::time::Instant;

use crate::api;
use crate::daemon::commands::{service, view};
use crate::daemon::components::{name_claims, seal};
use crate::daemon::endpoints::restore;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonState;
use crate::daemon::{Control, cluster};

impl Control {
    /// Logs the problems that have begun or ended. Call this once a second.
    pub(in crate::daemon) fn scan_problems(&self) {
        self.supervisor.check();
        let changes = {
            let mut state = self.lock();
            state.update_served(self.now());
            let found = find(self, &state);
            state.problems.on_scan(found, Instant::now())
        };

        for problem in &changes.begun {
            tracing::warn!(code = problem.code, object = problem.object, "{}", problem.what);
        }
        for problem in &changes.ended {
            tracing::info!(code = problem.code, object = problem.object, "over: {}", problem.what);
        }
    }
}

/// The current problems.
pub(in crate::daemon) fn present(control: &Control, state: &DaemonState) -> Vec<api::ProblemDetails> {
    state.problems.list(find(control, state), Instant::now())
}

/// Asks each part of the daemon for its problems, in the order in which `status` shows them.
fn find(control: &Control, state: &DaemonState) -> Vec<ActiveProblem> {
    // The daemon itself, and its cluster.
    let mut found: Vec<ActiveProblem> = stalled_workers(control).collect();
    found.extend(control.supervisor.problems());
    found.extend(cluster::bootstrap::problem(state));
    found.extend(cluster::problems::find(control, state));

    let directory = control.options.data_dir.display();
    if state.node.machine.store_failed() {
        found.push(codes::disk_unwritable(&directory));
    }
    if control.store.has_lost_commit() {
        found.push(codes::commit_lost(&directory));
    }
    found.extend(crate::daemon::components::privileges::problem());

    // Endpoints and networks.
    found.extend(restore::unopened(state));
    found.extend(super::duplicate_ids::problems(state));
    found.extend(crate::daemon::components::rootless::problems(control, state));
    found.extend(view::network_problems(state));
    found.extend(crate::daemon::endpoints::engine::swarms::problems(&state.node));
    found.extend(crate::daemon::endpoints::engine::podman_socket::problems(&state.node.tables));
    found.extend(seal::view::warnings(&state.node.tables));

    // The edge process, firewall rules, containers and services.
    found.extend(control.edge.old_process());
    found.extend(control.observer.problems());
    found.extend(crate::daemon::shared::policy_view::problems(&state.node));
    found.extend(control.reattacher.problems());
    found.extend(service::view::all_warnings(control, state));
    found.extend(service::docker_ports::problems(&state.node.tables, control.edge.ports_in_docker_mesh()));
    found.extend(view::without_labels(state));
    // Containers whose network stack is in userspace, such as gVisor's, may each have a stored problem.
    found.extend(state.userspace_stacks.values().flatten().cloned());

    // DNS: the host's resolv.conf, files that could not be restored, and endpoints that have no resolver.
    found.extend(control.dns.resolv_conf_error().map(codes::resolv_conf_unreadable));
    for (file, why) in control.dns.unrestored_files().iter() {
        found.push(codes::resolv_conf_unrestored(file.display(), why));
    }
    found.extend(view::without_names(control, state));
    found.extend(name_claims::problems(&state.node));
    found
}

fn stalled_workers(control: &Control) -> impl Iterator<Item = ActiveProblem> {
    control.dataplane.stalled_workers().into_iter().map(|number| match number {
        Some(number) => codes::worker_stalled(number, "its containers have no network"),
        None => codes::worker_stalled("common", "egress, published ports and gateways do not work"),
    })
}
