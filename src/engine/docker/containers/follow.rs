//! The tracker's I/O. One task reads dockerd's events, and starts each action that the tracker asks for. It waits for
//! none of them, so no event queues behind a container that is locked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout_at;

use super::events::{ContainerEvent, DockerEvent, DockerEvents, DockerObjectKind};
use super::inspect::ImageInspect;
use super::list::list_containers;
use super::tracker::{Inspection, TrackerAction, TrackerInput};
use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::daemon::monitor::supervisor::Job;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::ids::ContainerId;
use crate::engine::docker::state::DockerDriver;
use crate::host::thread_pools::blocking;

/// Its interval is short, because Join cannot ask dockerd until it has reconnected.
const EVENTS_JOB: Job =
    Job::of_docker("docker-events", Duration::from_millis(100), "new containers do not get their DNS names or rules")
        .may_hang("it follows Docker's event stream for as long as dockerd runs");

/// Follows dockerd until the runtime shuts down.
pub(crate) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(EVENTS_JOB);
    let subscriptions = async {
        loop {
            job.run(async { docker.read_events().await.or_else(DockerApiError::unless_away) }).await;
            docker.tell(TrackerInput::ConnectionLost);
            job.pause().await;
        }
    };
    tokio::join!(subscriptions, docker.start_actions());
}

impl DockerDriver {
    /// Passes dockerd's events on until their stream ends.
    async fn read_events(&self) -> Result<(), DockerApiError> {
        let mut events = DockerEvents::subscribe(&self.api).await?;
        self.control.engine_names().note_answer();
        self.tell(TrackerInput::Subscribed);

        while let Some(event) = events.next().await {
            self.pass_on(&event);
        }
        Ok(())
    }

    /// Passes a container's event to the tracker. The event of a network or a service wakes the jobs that follow those.
    fn pass_on(&self, event: &DockerEvent) {
        let of_container = event.of_container();
        match (event.kind, &of_container) {
            (DockerObjectKind::Container, Some((_, ContainerEvent::Removed))) => {
                self.note_removal(&event.actor.attributes);
            }
            (DockerObjectKind::Container, _) => {}
            (DockerObjectKind::Service, _) | (_, Some((_, ContainerEvent::Connected))) => {}
            (DockerObjectKind::Network, _) => self.networks_changed.notify_one(),
        }

        // A swarm that begins shows itself by its networks and services, before any container joins those.
        let is_of_plain_docker = of_container.is_some() && self.known().is_outside_swarm;
        if event.kind != DockerObjectKind::Container && !is_of_plain_docker {
            self.swarm_changed.notify_one();
        }

        if let Some((id, event)) = of_container {
            self.tell(TrackerInput::Event(id, event));
        }
    }

    /// Starts each of the tracker's actions as a task of its own, and sends the ticks. Never returns.
    async fn start_actions(self: &Arc<DockerDriver>) {
        loop {
            for action in self.take_actions() {
                tokio::spawn(self.clone().perform(action));
            }

            let next_tick = self.containers().next_tick();
            let stepped = self.tracker_stepped.notified();
            let Some(next_tick) = next_tick else {
                stepped.await;
                continue;
            };
            if timeout_at(next_tick.into(), stepped).await.is_err() {
                self.tell(TrackerInput::Tick);
            }
        }
    }

    /// Performs an action, and tells the tracker its result.
    pub(crate) async fn perform(self: Arc<DockerDriver>, action: TrackerAction) {
        let names = self.control.engine_names();
        match action {
            TrackerAction::List(request) => {
                let listed = list_containers(&self.api, &request.selection).await;
                self.tell(TrackerInput::Listed(request, listed.inspect(|_| names.note_answer())));
            }
            TrackerAction::Inspect(id, generation) => {
                let inspection = self.inspect_for_tracker(&id).await;
                self.tell(TrackerInput::Inspected(id, generation, inspection.inspect(|_| names.note_answer())));
            }
            TrackerAction::ReadImage(id, path) => {
                let labels = self.read_image_labels(&path).await;
                self.tell(TrackerInput::ImageRead(id, labels));
            }

            TrackerAction::Drain(id) => {
                self.drain_container(&id).await;
                self.tell(TrackerInput::Drained(id));
            }
            TrackerAction::Describe(described) => {
                let outcome = self.describe_container(&described).await;
                self.tell(TrackerInput::Described(described.container.id.clone(), outcome));
            }
            TrackerAction::ForgetRules(id) => self.control.forget_container(&id),
            TrackerAction::Store(labels) => self.store_labels(labels).await,

            TrackerAction::UpdateResolver(ids) => self.update_names(&ids).await,
            TrackerAction::FinishResolver(ids) => {
                self.update_names(&ids).await;
                names.finish_list();
            }
            TrackerAction::ClearResolver => names.clear(),
            TrackerAction::ExpectLinks(aliases) => names.expect_links(aliases),

            TrackerAction::AnnounceChange => {
                self.release_unused_claims();
                self.host_ports_changed.notify_one();
                self.summaries_changed.notify_one();
            }
            TrackerAction::AnnounceReconnection => {
                self.swarm_changed.notify_one();
                self.networks_changed.notify_one();
                self.reconnected.notify_one();
            }
        }
    }

    /// Inspects a container, and adds whether it is on our networks, which the tracker cannot look up itself.
    async fn inspect_for_tracker(&self, id: &ContainerId) -> Result<Inspection, DockerApiError> {
        let container =
            self.inspect(id).await.inspect_err(|e| tracing::debug!("cannot inspect container {id:.12}: {e}"))?;
        Ok(Inspection { networks: self.network_mix(&container), container: Arc::new(container) })
    }

    /// All labels of the image at an API path. `None` if the image was removed.
    async fn read_image_labels(&self, path: &str) -> Result<Option<BTreeMap<String, String>>, DockerApiError> {
        let image: Option<ImageInspect> = self.api.find(path).await?;
        Ok(image.map(|image| image.config.labels))
    }

    /// Writes what the next daemon must know of the containers to the disk, and tells the tracker when that is done.
    async fn store_labels(&self, labels: StoredLabels) {
        let control = self.control.clone();
        let stored = blocking(move || control.replace_stored_labels(labels)).await;
        if let Err(e) = &stored {
            tracing::warn!("cannot save which of Docker's containers and networks have rules: {e}");
        }
        self.tell(TrackerInput::Stored { has_failed: stored.is_err() });
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use axum::http::Uri;
    use futures_util::{StreamExt, stream};
    use serde_json::{Value, json};
    use tokio::sync::Notify;

    use super::*;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd};

    /// Has the running containers `locked`, which it never describes, and `app`. It sends `events` once `has_events`.
    fn dockerd_with_locked_container(events: Vec<Value>, has_events: Arc<Notify>) -> Router {
        let networks = |id: &str| {
            let joined = |network: &str| json!({ "NetworkID": network, "EndpointID": format!("{id} {network}") });
            json!({ "Networks": { "cloud": joined("cloud"), "proxy": joined("proxy") } })
        };
        Router::new().fallback(async move |uri: Uri| match uri.path() {
            path if path.ends_with("/events") => {
                let lines = stream::once(async move {
                    has_events.notified().await;
                    std::io::Result::Ok(String::from_iter(events.iter().map(|event| format!("{event}\n"))))
                });
                Body::from_stream(lines.chain(stream::pending()))
            }
            path if path.ends_with("/containers/json") => {
                let listed = |id| json!({ "Id": id, "State": "running", "NetworkSettings": networks(id) });
                json!(["locked", "app"].map(listed)).to_string().into()
            }
            path if path.ends_with("/locked/json") => std::future::pending().await,
            path if path.ends_with("/app/json") => json!({
                "Id": "app", "Name": "/app", "State": { "Running": true, "Status": "running" }, "Config": {},
                "NetworkSettings": networks("app"),
            })
            .to_string()
            .into(),
            _ => "[]".into(),
        })
    }

    #[tokio::test]
    async fn names_come_before_the_restore_and_go_at_the_exit_although_another_container_is_locked() {
        let event = |action, id| json!({ "Type": "container", "Action": action, "Actor": { "ID": id } });
        let (events, has_events) = (vec![event("start", "locked"), event("die", "app")], Arc::new(Notify::new()));
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd_with_locked_container(events, has_events.clone()));
        add_network(&docker, "proxy");
        tokio::spawn(run(docker.clone()));

        docker.control.engine_names().wait_until_described("app", true).await;
        assert!(docker.control.stored_labels().unwrap().plain_containers.is_empty());

        has_events.notify_one();
        docker.control.engine_names().wait_until_described("app", false).await;
    }
}
