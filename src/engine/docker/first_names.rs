//! Reads the names of the running containers at the daemon's start, beside the restore of their sandboxes. Until a
//! container is described, its queries for the cluster's names wait. Nothing is stored here, or told to the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::ids::{ContainerId, DockerNetworkId};
use super::inspect::ContainerInspect;
use super::running_list::RunningContainer;
use super::state::DockerDriver;

const MAX_CONCURRENT_INSPECTIONS: usize = 8;
/// dockerd answers no inspection of a container that waits for our plug-in, which starts after the restore. The others
/// must be described before their queries give up, after 2 s of silence.
const INSPECTION_SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);

impl DockerDriver {
    /// Describes to our resolver the `running` containers that its answers depend on: its clients, which are on our
    /// networks, and all containers on those clients' Docker bridges, whose names may come before ours.
    pub(super) async fn read_first_names(&self, running: &[RunningContainer]) {
        let is_ours = |network: &DockerNetworkId| self.find_network(network).is_some();
        let clients: Vec<_> = running.iter().filter(|container| container.networks().any(is_ours)).collect();
        let mut bridges: BTreeSet<&DockerNetworkId> = BTreeSet::new();
        for client in &clients {
            bridges.extend(client.networks().filter(|network| !is_ours(network)));
        }
        let is_on_bridge = |container: &RunningContainer| container.networks().any(|id| bridges.contains(id));

        // Inspect all containers on those bridges before describing any. A description ends a client's wait, and if the
        // `app` on its bridge were still unknown, it would get another project's `app`.
        let on_bridges = running.iter().filter(|container| is_on_bridge(container)).map(|it| it.id.clone()).collect();
        let mut inspected = Vec::new();
        self.inspect_each(on_bridges, |container| inspected.push(container)).await;
        for container in &inspected {
            self.learn_internal_networks(container).await;
        }
        for container in &inspected {
            self.describe_from_cache(container);
        }

        // The other clients depend on no one else's description.
        let others = clients.iter().filter(|container| !is_on_bridge(container)).map(|it| it.id.clone()).collect();
        self.inspect_each(others, |container| self.describe_from_cache(&container)).await;
    }

    /// Inspects several containers at a time, and calls `take` with each answer. Skips failures, and stops if dockerd
    /// falls silent. Little is lost: the job of the events inspects all running containers again, a moment later.
    async fn inspect_each(&self, ids: Vec<ContainerId>, mut take: impl FnMut(ContainerInspect)) {
        let inspections = stream::iter(ids).map(|id| async move { self.container(&id).await });
        let mut answers = inspections.buffer_unordered(MAX_CONCURRENT_INSPECTIONS);
        while let Ok(Some(answer)) = timeout(INSPECTION_SILENCE_TIMEOUT, answers.next()).await {
            if let Ok(container) = answer {
                self.control.engine_names().note_answer();
                take(container);
            }
        }
    }
}
