//! Follows dockerd's event stream, and tells the cluster the names, aliases, services and health of this host's
//! containers.

use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use nix::sys::signal::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::api::DockerApiError;
use super::container_labels::ServiceLabel;
use super::events::{DockerEvent, DockerEvents};
use super::ids::ContainerId;
use super::inspect::{ContainerInspect, DockerEndpointSettings};
use super::running_list::RunningContainer;
use super::state::DockerDriver;
use super::{ids, paths};
use crate::daemon::endpoints::engine::description::{
    ContainerDescription, ContainerLabels, ContainerService, DescribeError,
};
use crate::daemon::monitor::problem::codes;
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

const EVENTS_JOB: Job =
    Job::of_docker("docker-events", Duration::from_secs(1), "new containers do not get their DNS names or rules")
        .may_hang("it follows Docker's event stream for as long as dockerd runs");
/// A container that still runs this long after a stop signal, and after its own grace period, has ignored it.
const STOP_SIGNAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Signals that stop most containers: INT, KILL and TERM. An image may name another one. QUIT is not among them,
/// because Java answers it with a thread dump.
const CONTAINER_STOP_SIGNALS: [i32; 3] = [2, 9, 15];
/// How often the backends are inspected that are paused, or have been since their last good health check.
const BACKEND_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many events are read ahead of the one that is being handled. Further ones wait in the socket.
const MAX_QUEUED_EVENTS: usize = 256;
/// Events of containers, networks and services: `{"type":["container","network","service"]}`.
const DOCKER_EVENTS_PATH: &str =
    "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%2C%22service%22%5D%7D";

/// Follows dockerd's events until the runtime shuts down. After an interruption, dockerd's lists show the missed
/// changes. Until `is_restored`, it only reads names for the resolver.
pub(super) async fn run(docker: Arc<DockerDriver>, mut is_restored: watch::Receiver<bool>) {
    let mut job = docker.control.supervisor.runner(EVENTS_JOB);
    loop {
        job.run(async { docker.follow_events(&mut is_restored).await.or_else(DockerApiError::unless_away) }).await;
        docker.control.engine_names().clear();
        job.pause().await;
    }
}

impl DockerDriver {
    /// Describes the running containers, and then handles dockerd's events until their stream ends. While the daemon
    /// restores its sandboxes, until `is_restored`, it only reads the containers' names and queues the events.
    async fn follow_events(
        self: &Arc<DockerDriver>,
        is_restored: &mut watch::Receiver<bool>,
    ) -> Result<(), DockerApiError> {
        // Subscribe before listing, so that a container that starts meanwhile appears in one of the two.
        let events = DockerEvents::new(self.api.open(Method::GET, DOCKER_EVENTS_PATH, "", Bytes::new()).await?);
        self.control.engine_names().note_answer();
        let running = self.running_containers().await?;
        self.control.engine_names().note_answer();

        let (sender, queue) = mpsc::channel(MAX_QUEUED_EVENTS);
        let follow = async {
            if self.control.engine_names().lacks_first_list() {
                self.read_first_names(&running).await;
            }
            // What follows changes endpoints and rules, which the restore must find as they were stored.
            if is_restored.wait_for(|is_restored| *is_restored).await.is_ok() {
                self.catch_up(running).await;
                let (readable, readable_queue) = mpsc::channel(1);
                tokio::join!(self.take_events(queue, readable_queue), self.retry_inspections(readable));
            }
        };
        tokio::join!(self.read_ahead(events, sender), follow);
        Ok(())
    }

    /// Catches up on the events that were missed without a connection to dockerd: brings each `running` container up to
    /// date, and wakes the other tasks that depend on events.
    async fn catch_up(self: &Arc<DockerDriver>, running: Vec<RunningContainer>) {
        // Syncing a container sets this again, if it still applies.
        for record in self.known().containers.records_mut() {
            record.is_polled_backend = false;
        }
        self.summarize_exits_except(&running);
        for container in running {
            self.sync_container_and_names(&container.id).await;
        }
        self.known().containers.are_summarized = true;
        self.control.engine_names().finish_list();

        self.swarm_changed.notify_one();
        self.networks_changed.notify_one();
        self.host_ports_changed.notify_one();
        self.reconnected.notify_one();
        self.summaries_changed.notify_one();
    }

    /// Queues the events, and drops the names of a container that has left at once. An inspection can hold up the queue
    /// for seconds, and Docker's resolver would meanwhile send the queries for those names upstream.
    async fn read_ahead(&self, mut events: DockerEvents, queue: mpsc::Sender<DockerEvent>) {
        while let Some(event) = events.next().await {
            self.drop_names_after(&event);
            if queue.send(event).await.is_err() {
                return;
            }
        }
    }

    /// Tells the resolver and the readers of Docker's API if a container has exited, or has left a network.
    fn drop_names_after(&self, event: &DockerEvent) {
        let Some(container) = event.container() else { return };
        match (event.kind.as_str(), event.action.as_str()) {
            ("container", "die") => {
                self.control.engine_names().forget(&container);
                self.summarize_exit(&container);
            }
            ("network", "disconnect") => {
                self.control.engine_names().disconnect(&container, &event.actor.id);
                self.summarize_disconnect(&container, &event.actor.id);
            }
            _ => {}
        }
    }

    /// Handles the queued events until the stream has ended. In between, it polls the backends, and catches up on the
    /// containers that have become `readable`.
    async fn take_events(
        self: &Arc<DockerDriver>,
        mut queue: mpsc::Receiver<DockerEvent>,
        mut readable: mpsc::Receiver<ContainerId>,
    ) {
        let mut poll = interval(BACKEND_POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let has_polled_backends = !self.polled_backends().is_empty();
            tokio::select! {
                event = queue.recv() => match event {
                    Some(event) => self.take_event(event).await,
                    None => return,
                },
                Some(id) = readable.recv() => self.sync_container_and_names(&id).await,
                _ = poll.tick(), if has_polled_backends => self.poll_backends().await,
            }
        }
    }

    async fn poll_backends(self: &Arc<DockerDriver>) {
        for id in self.polled_backends() {
            self.sync_container(&id).await;
        }
    }

    fn polled_backends(&self) -> Vec<ContainerId> {
        self.known().containers.ids_where(|record| record.is_polled_backend)
    }

    /// Tells the cluster and the resolver what dockerd knows of a container. Only for the task that reads the events.
    async fn sync_container_and_names(self: &Arc<DockerDriver>, id: &ContainerId) {
        if let Some(container) = self.sync_container(id).await {
            self.summarize(&container);
            self.describe_to_resolver(&container).await;
            self.end_inspection_retries(id);
        }
    }

    /// Handles an event of dockerd: updates the container that it is about, and wakes the tasks that it may concern.
    async fn take_event(self: &Arc<DockerDriver>, event: DockerEvent) {
        // `read_ahead` did this when the event arrived, but handling an earlier event may have brought the names back.
        self.drop_names_after(&event);

        let attributes = &event.actor.attributes;
        match (event.kind.as_str(), event.action.as_str(), event.container()) {
            // Docker reports each signal as `kill`. Only one that stops the container begins a drain.
            ("container", "kill", Some(id)) => {
                if let Some(signal) = attributes.get("signal").and_then(|s| signal_number(s))
                    && (CONTAINER_STOP_SIGNALS.contains(&signal) || self.stop_signal(&id).await == Some(signal))
                {
                    self.drain_container(id, attributes.get("name").unwrap_or(&event.actor.id)).await;
                }
            }
            ("container", action, Some(id))
                if matches!(action, "start" | "rename") || action.starts_with("health_status") =>
            {
                self.sync_container_and_names(&id).await;
            }
            ("container", "pause" | "unpause", Some(id)) => {
                if let Some(container) = self.sync_container(&id).await {
                    self.summarize(&container);
                }
            }
            ("container", "die", Some(id)) => {
                self.update_record(&id, |record| record.is_polled_backend = false);
                self.summarize_again(&id).await;
            }
            ("network", "connect", container) => {
                if let Some(id) = container {
                    self.sync_container_and_names(&id).await;
                }
                self.swarm_changed.notify_one();
            }
            // Other events of containers must not reach the last arm, which would poll Swarm.
            ("container", ..) => {}
            ("network", _, container) => {
                self.swarm_changed.notify_one();
                self.networks_changed.notify_one();
                if let Some(id) = container {
                    self.summarize_again(&id).await;
                }
            }
            _ => self.swarm_changed.notify_one(),
        }
    }

    /// Only an inspection tells whether a container that has exited will restart, and which networks it keeps.
    async fn summarize_again(&self, id: &ContainerId) {
        if let Ok(container) = self.container(id).await {
            self.summarize(&container);
        }
    }

    async fn stop_signal(&self, id: &ContainerId) -> Option<i32> {
        signal_number(&self.container(id).await.ok()?.config.stop_signal)
    }

    /// `stop_grace_period` or `--stop-timeout`, if the container has one and still runs. Swarm tells when it stops a
    /// task, so a task has none here.
    async fn grace_period(&self, id: &ContainerId) -> Option<Duration> {
        let container = self.container(id).await.ok().filter(|it| it.state.running && it.service().is_none())?;
        Some(Duration::from_secs(container.config.stop_timeout?.try_into().ok()?))
    }

    /// Tells the cluster what dockerd knows of a container, and returns that.
    pub(super) async fn sync_container(self: &Arc<DockerDriver>, id: &ContainerId) -> Option<ContainerInspect> {
        let container = self.container(id).await.inspect_err(|e| self.note_failed_inspection(id, e)).ok()?;
        Some(self.sync_inspected(container).await)
    }

    /// The part of [`DockerDriver::sync_container`] that follows the inspection.
    pub(super) async fn sync_inspected(self: &Arc<DockerDriver>, container: ContainerInspect) -> ContainerInspect {
        if let Some(pid) = container.process_with_mount(&paths::proxy(self.control.api_socket(), self.api.socket())) {
            self.known().socket_mounters.insert(pid, container.name.trim_start_matches('/').to_owned());
        }

        let networks = &container.network_settings.networks;
        for joined in networks.values() {
            self.sync_endpoint(&container, joined).await;
        }

        // These need all of the container's endpoints described.
        let endpoints: Vec<Id> = networks.values().map(|joined| ids::endpoint(&joined.endpoint)).collect();
        self.poll_if_unsettled(&container, &endpoints);
        self.remember_if_plain(&container);
        self.remember_aliases(&container);
        for (joined, endpoint) in networks.values().zip(endpoints) {
            self.record_bridge_loss(&container, &joined.network, endpoint).await;
        }
        container
    }

    fn remember_aliases(&self, container: &ContainerInspect) {
        let ours = container.network_settings.networks.values().filter(|it| self.find_network(&it.network).is_some());
        let aliases = ours.map(|joined| (ids::endpoint(&joined.endpoint), container.chosen_aliases(joined))).into_map();
        self.update_record(&container.id, |record| record.chosen_aliases = aliases);
    }

    /// Gives a running container our DNS and routes, if its interface arrived after Join had stopped waiting for it.
    pub(super) async fn complete_late_interface(&self, endpoint: Id) -> Result<(), Error> {
        if !self.control.lacks_namespace(&endpoint) {
            return Ok(());
        }
        let control = self.control.clone();
        blocking(move || control.note_late_interface(&endpoint)).await
    }

    /// Tells the daemon what Docker knows about one network interface (endpoint) of a container: its DNS names,
    /// service, access to the host, and labels. Does nothing if `joined` is not a network of vxmesh. A failure is
    /// logged, and recorded for `status`.
    async fn sync_endpoint(self: &Arc<DockerDriver>, container: &ContainerInspect, joined: &DockerEndpointSettings) {
        let Some(network) = self.find_network(&joined.network) else { return };
        let endpoint = ids::endpoint(&joined.endpoint);
        let name = container.name.trim_start_matches('/');

        // The container's process may already be looking up names. `docker-check` repeats this, and reports a failure.
        if container.state.running {
            _ = self.complete_late_interface(endpoint).await;
        }

        let (labels, label_problem) = match self.read_labels(container, network, endpoint).await {
            Ok(accepted) => accepted,
            Err(why) => (ContainerLabels::Refused, Some(codes::labels_refused(name, abridge(&why)))),
        };
        let problem = match self.describe_endpoint(endpoint, name, container, joined, labels).await {
            Ok(()) => label_problem,
            Err(DescribeError::LabelsRefused(e)) => Some(codes::labels_refused(name, abridge(&e.to_string()))),
            Err(DescribeError::Undescribed(e)) => {
                tracing::warn!("cannot update the DNS names and rules of container {name}: {e}");
                Some(codes::container_undescribed(name, e))
            }
        };
        self.update_record(&container.id, |record| match problem {
            Some(problem) => record.label_problems.insert(endpoint, problem),
            None => record.label_problems.remove(&endpoint),
        });
    }

    /// Tells the daemon what dockerd knows of the container `name` at `endpoint`: its id, DNS names, service and
    /// health. By the id, the daemon also finds the firewall rules that the container had before. `joined` has the
    /// container's settings on the endpoint's network.
    async fn describe_endpoint(
        &self,
        endpoint: Id,
        name: &str,
        container: &ContainerInspect,
        joined: &DockerEndpointSettings,
        labels: ContainerLabels,
    ) -> Result<(), DescribeError> {
        let service =
            match self.service_label(container).await.map_err(|e| DescribeError::Undescribed(Error::Failed(e)))? {
                ServiceLabel::Joins(service) => Some(ContainerService::Labelled(service)),
                _ => container.service().map(ContainerService::Swarm),
            };
        let health = self.backend_health(container, &endpoint);
        let description = ContainerDescription {
            name: name.to_owned(),
            aliases: joined.aliases.iter().chain(&joined.names).flatten().cloned().collect(),
            container: container.id.to_string(),
            service: service.map(|service| (service, health)),
            labels,
        };

        let control = self.control.clone();
        // The container may reach the host if it has `--add-host NAME:host-gateway`, or a `--dns` server there.
        let has_host_gateway = container.has_host_gateway_entry();
        let resolvers = container.resolvers();
        blocking(move || {
            // Grant that access first: once a container is described, its packets to the host are rejected without it.
            control.open_host_to(&endpoint, has_host_gateway, &resolvers)?;
            Ok(control.describe(&endpoint, &description))
        })
        .await
        .map_err(DescribeError::Undescribed)?
    }

    /// Drains a container that got a stop signal: its service sends it no new connections. If it still runs after
    /// [`STOP_SIGNAL_TIMEOUT`] and its grace period, it gets them again.
    async fn drain_container(self: &Arc<DockerDriver>, id: ContainerId, name: &str) {
        let control = self.control.clone();
        let endpoints = control.endpoints_of_container(&id);
        self.known().stopping.extend(&endpoints);
        let drained = endpoints.clone();
        let stopping = blocking(move || drained.iter().try_for_each(|endpoint| control.begin_to_stop(endpoint)));
        if let Err(e) = stopping.await {
            tracing::warn!("cannot drain container {name}, so it will keep receiving connections until it exits: {e}");
        }

        let docker = self.clone();
        tokio::spawn(async move {
            sleep(STOP_SIGNAL_TIMEOUT).await;
            sleep(docker.grace_period(&id).await.unwrap_or_default()).await;
            docker.known().stopping.retain(|endpoint| !endpoints.contains(endpoint));
            docker.sync_container(&id).await;
        });
    }
}

/// Reads a signal as Docker does: `SIGWINCH`, `winch`, `28`, `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    for (base, number) in [("RTMIN", 34), ("RTMAX", 64)] {
        if let Some(offset) = name.strip_prefix(base) {
            return Some(number + i32::from(offset.parse::<i8>().unwrap_or(0)));
        }
    }
    name.parse().ok().or_else(|| Some(format!("SIG{name}").parse::<Signal>().ok()? as i32))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::Uri;
    use serde_json::json;

    use super::*;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd};
    use crate::host::dns::{EngineContainer, JoinedNetwork};

    #[tokio::test]
    async fn a_containers_names_go_at_its_exit_although_dockerd_is_busy_with_another() {
        let dockerd = Router::new().fallback(async |uri: Uri| {
            let event = |action, id| json!({ "Type": "container", "Action": action, "Actor": { "ID": id } });
            match uri.path() {
                path if path.ends_with("/events") => format!("{}\n{}\n", event("start", "slow"), event("die", "app")),
                path if path.ends_with("/slow/json") => std::future::pending().await,
                _ => "[]".to_owned(),
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd);

        let names = docker.control.engine_names();
        let (id, name) = ("app".to_owned(), "app".to_owned());
        let dns_names = vec![name.clone()];
        let bridge = JoinedNetwork {
            id: "n1".into(),
            name: "cloud".into(),
            endpoint: Id([1; 32]),
            dns_names,
            aliases: Vec::new(),
            addresses: Vec::new(),
            links: Default::default(),
        };
        names.describe(EngineContainer { id, name, service: None, compose_service: None, networks: vec![bridge] });

        // The stream has ended, so `follow_events` returns as soon as the inspection has timed out.
        let (_sender, mut is_restored) = watch::channel(true);
        tokio::select! {
            biased;
            _ = docker.follow_events(&mut is_restored) => panic!("the names stayed for as long as the inspection took"),
            () = names.wait_until_described("app", false) => {}
        }
    }

    #[tokio::test]
    async fn names_are_read_before_the_restore_is_done_although_one_container_is_locked() {
        let networks = |id: &str| {
            let joined = |network: &str| json!({ "NetworkID": network, "EndpointID": format!("{id} {network}") });
            json!({ "Networks": { "cloud": joined("cloud"), "proxy": joined("proxy") } })
        };
        let dockerd = Router::new().fallback(async move |uri: Uri| match uri.path() {
            path if path.ends_with("/containers/json") => {
                json!(["locked", "app"].map(|id| json!({ "Id": id, "NetworkSettings": networks(id) }))).to_string()
            }
            path if path.ends_with("/locked/json") => std::future::pending().await,
            path if path.ends_with("/app/json") => json!({
                "Id": "app", "Name": "/app", "State": { "Running": true }, "Config": {},
                "NetworkSettings": networks("app"),
            })
            .to_string(),
            _ => "[]".to_owned(),
        });
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd);
        add_network(&docker, "proxy");

        let (_sender, mut is_restored) = watch::channel(false);
        tokio::select! {
            _ = docker.follow_events(&mut is_restored) => panic!("it has not waited for the restore"),
            () = docker.control.engine_names().wait_until_described("app", true) => {}
        }
        assert!(docker.control.stored_labels().unwrap().plain_containers.is_empty());
    }

    #[test]
    fn signals_are_read_as_images_name_them() {
        let names = ["SIGWINCH", "winch", "28", "SIGRTMIN+3", "RTMAX-1", "SIGRTMIN", ""];
        let numbers = [Some(28), Some(28), Some(28), Some(37), Some(63), Some(34), None];
        assert_eq!(names.map(signal_number), numbers);
    }
}
