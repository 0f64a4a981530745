//! Follows the creations and removals of containers, and learns what their Join will need to know.
//!
//! These events have a stream of their own, because the task of [`super::containers`] waits for containers that are
//! starting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use vxmesh_controlplane::compact::CollectBTree;

use super::api::DockerApiError;
use super::events::{DockerEventActor, DockerEvents};
use super::labelled::{ALL_CONTAINERS_PATH, ListedContainer, has_settings};
use super::state::DockerDriver;
use crate::daemon::monitor::supervisor::Job;

/// Its interval is short, because a container that is created meanwhile is not foreseen.
const CREATIONS_JOB: Job =
    Job::of_docker("docker-labels", Duration::from_millis(100), "new containers may start without their rules")
        .may_hang("it follows Docker's event stream for as long as dockerd runs");
/// `{"type":["container"],"event":["create","destroy"]}`.
const CREATION_EVENTS_PATH: &str =
    "/events?filters=%7B%22type%22%3A%5B%22container%22%5D%2C%22event%22%3A%5B%22create%22%2C%22destroy%22%5D%7D";

/// Follows dockerd until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(CREATIONS_JOB);
    loop {
        job.run(async {
            tokio::select! {
                followed = docker.follow_creations() => followed.or_else(DockerApiError::unless_away),
                () = docker.follow_networks() => Ok(()),
            }
        })
        .await;
        // A dockerd that restarts cannot be asked about its containers until it has started them.
        docker.known().containers = None;
        job.pause().await;
    }
}

impl DockerDriver {
    /// Keeps the lists of all containers and of those with settings, for as long as the stream of events lasts.
    async fn follow_creations(self: &Arc<DockerDriver>) -> Result<(), DockerApiError> {
        let mut events = DockerEvents::new(self.api.open(Method::GET, CREATION_EVENTS_PATH, "", Bytes::new()).await?);
        let listed: Vec<ListedContainer> = self.api.get(ALL_CONTAINERS_PATH).await?;
        let ids: BTreeSet<String> = listed.iter().map(|container| container.id.clone()).into_set();
        self.known().own_service_labels.retain(|id| ids.contains(id));
        self.known().plain_containers.retain(|id, _| ids.contains(id));
        self.known().image_labels.retain(|id, _| ids.contains(id));
        let unread = listed.iter().filter(|container| container.needs_inspection());
        tokio::spawn(self.clone().learn_settings(unread.map(|container| container.id.clone()).collect()));
        self.known().labelled = listed.into_iter().filter_map(ListedContainer::labelled).into_map();
        // Last, because Join then takes the keys of `labelled` for dockerd's ids.
        self.known().containers = Some(ids);
        self.store_labelled_later();

        while let Some(event) = events.next().await {
            let DockerEventActor { id, attributes } = event.actor;
            if event.action == "create" {
                self.note_creation(id, &attributes);
            } else {
                self.forget_container(&id);
                self.note_removal(&attributes);
            }
        }
        Ok(())
    }

    fn note_creation(self: &Arc<DockerDriver>, id: String, labels: &BTreeMap<String, String>) {
        self.known().containers.get_or_insert_default().insert(id.clone());
        if has_settings(labels) {
            self.known().labelled.insert(id.clone(), None);
            tokio::spawn(self.clone().find_networks(vec![id.clone()]));
        }
        tokio::spawn(self.clone().learn_settings(vec![id]));
    }

    fn forget_container(self: &Arc<DockerDriver>, id: &str) {
        let was_stored = {
            let mut known = self.known();
            known.containers.get_or_insert_default().remove(id);
            known.own_service_labels.remove(id);
            known.image_labels.remove(id);
            known.labelled.remove(id).is_some() | known.plain_containers.remove(id).is_some()
        };
        self.control.forget_container(id);
        if was_stored {
            self.store_labelled_later();
        }
    }

    /// Inspects containers before their next start, when it is too late: dockerd answers no inspection during Join, and
    /// the image may be gone by then. What fails here is tried again once the container runs.
    async fn learn_settings(self: Arc<DockerDriver>, ids: Vec<String>) {
        for id in ids {
            let Ok(container) = self.container(&id).await else { continue };
            let was_removed_meanwhile = self.known().containers.as_ref().is_some_and(|all| !all.contains(&id));
            if was_removed_meanwhile {
                continue;
            }

            self.remember_if_plain(&container);
            if has_settings(&container.config.labels) {
                _ = self.labels_of_image(&container).await;
            }
        }
    }
}
