//! Follows the creations and removals of containers, and learns what their Join will need to know. Also notes the other
//! events that change dockerd's lists of containers.
//!
//! These events have a stream of their own, because the task of [`super::containers`] waits for containers that are
//! starting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Method;
use hyper::body::Bytes;
use serde_json::json;

use super::api::DockerApiError;
use super::container_records::{ContainerKind, DockerdState, NetworksPoll, ReaderLabel};
use super::events::DockerEvents;
use super::ids::ContainerId;
use super::labelled::{ALL_CONTAINERS_PATH, ListedContainer, has_settings};
use super::state::DockerDriver;
use crate::client::encode;
use crate::daemon::monitor::supervisor::Job;

/// Its interval is short, because a container that is created meanwhile is not foreseen.
const CREATIONS_JOB: Job =
    Job::of_docker("docker-labels", Duration::from_millis(100), "new containers may start without their rules")
        .may_hang("it follows Docker's event stream for as long as dockerd runs");
/// The events that change what the daemon reads in lists of containers. Not the `exec_*` of each health check.
const LIST_EVENTS: [&str; 9] =
    ["create", "destroy", "start", "die", "pause", "unpause", "rename", "connect", "disconnect"];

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
        docker.known().containers.dockerd = DockerdState::Away;
        job.pause().await;
    }
}

impl DockerDriver {
    /// Keeps a record for each container, for as long as the stream of events lasts.
    async fn follow_creations(self: &Arc<DockerDriver>) -> Result<(), DockerApiError> {
        // A dockerd that is starting accepts these requests, but answers only after it has started its containers.
        self.known().containers.dockerd = DockerdState::Booting;
        let filters = json!({ "type": ["container", "network"], "event": LIST_EVENTS });
        let path = format!("/events?filters={}", encode(&filters.to_string()));
        let mut events = DockerEvents::new(self.api.open(Method::GET, &path, "", Bytes::new()).await?);
        let listed: Vec<ListedContainer> = self.api.get(ALL_CONTAINERS_PATH).await?;

        self.known().list_schedule.on_dockerd_start(Instant::now());
        self.known().containers.match_list(listed.iter().map(|container| (container.id.clone(), container.kind())));
        self.store_labelled_later();
        for container in &listed {
            self.offer_summary(container.summary());
        }
        // Containers may have been removed meanwhile.
        self.summaries_changed.notify_one();
        let unread = listed.into_iter().filter(ListedContainer::needs_inspection);
        tokio::spawn(self.clone().learn_settings(unread.map(|container| container.id).collect()));

        while let Some(event) = events.next().await {
            let Some(id) = event.container() else { continue };
            match event.action.as_str() {
                "create" => self.note_creation(id, &event.actor.attributes),
                "destroy" => {
                    self.forget_container(&id);
                    self.note_removal(&event.actor.attributes);
                    self.known().list_schedule.outdate_lists(Instant::now());
                }
                _ => self.note_change(&id),
            }
        }
        Ok(())
    }

    fn note_creation(self: &Arc<DockerDriver>, id: ContainerId, labels: &BTreeMap<String, String>) {
        self.known().containers.add(&id);
        if has_settings(labels) {
            self.update_record(&id, |record| record.kind = ContainerKind::Labelled { networks: None });
            tokio::spawn(self.clone().find_networks(vec![id.clone()]));
        }
        tokio::spawn(self.clone().learn_settings(vec![id]));
    }

    /// Has the jobs look at dockerd's lists again, after a container has changed its state, name or networks.
    fn note_change(&self, id: &ContainerId) {
        let now = Instant::now();
        self.known().list_schedule.outdate_lists(now);
        self.update_record(id, |record| record.networks_poll = NetworksPoll::after_change(now));
        self.host_ports_changed.notify_one();
    }

    fn forget_container(self: &Arc<DockerDriver>, id: &ContainerId) {
        let removed = self.known().containers.remove(id);
        self.control.forget_container(id);
        self.summaries_changed.notify_one();
        if removed.is_some_and(|it| it.kind != ContainerKind::Unknown || it.reader_label == ReaderLabel::Own) {
            self.store_labelled_later();
        }
    }

    /// Inspects containers before their next start, when it is too late: dockerd answers no inspection during Join, and
    /// the image may be gone by then. What fails here is tried again once the container runs.
    async fn learn_settings(self: Arc<DockerDriver>, ids: Vec<ContainerId>) {
        for id in ids {
            let Ok(container) = self.container(&id).await else { continue };
            self.remember_if_plain(&container);
            self.offer_summary(container.summary());
            if has_settings(&container.config.labels) {
                _ = self.labels_of_image(&container).await;
            }
        }
    }
}
