//! Keeps a summary in each container's record. It takes only the lists, inspections and events that the daemon reads
//! anyway, so it costs dockerd nothing.
//!
//! Only the task that handles dockerd's events may replace an inspected summary. An answer to another task could
//! overtake the container's exit.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Protocol;

use super::ids::{self, ContainerId};
use super::inspect::{ContainerInspect, DockerEndpointSettings, DockerPortBinding};
use super::running_list::RunningContainer;
use super::state::DockerDriver;
use super::summary::{ConnectedNetwork, ContainerSummary, InspectedRun};
use crate::api::container_list::ContainerDetails;

impl ContainerInspect {
    pub(super) fn summary(&self) -> ContainerSummary {
        let published = &self.network_settings.ports;
        let ports = published.keys().chain(self.config.exposed_ports.keys()).filter_map(|key| parse_port(key));
        let details = ContainerDetails {
            id: self.id.to_string(),
            name: self.name.trim_start_matches('/').to_owned(),
            state: self.state.status.clone(),
            health: self.health_status().map(str::to_owned),
            labels: self.config.labels.clone(),
            ports: ports.into_set(),
            image: self.config.image.clone(),
            created: parse_unix_nanos(&self.created),
        };

        let mut bindings = BTreeMap::new();
        for (key, sockets) in published {
            if let Some(port) = parse_port(key) {
                bindings.insert(port, sockets.as_ref().map(|it| it.iter().filter_map(host_socket).collect()));
            }
        }

        let networks = self.network_settings.networks.iter();
        ContainerSummary {
            details: Arc::new(details),
            bindings,
            network_mode: self.network_mode().to_owned(),
            networks: networks.map(|(name, settings)| (name.clone(), settings.summary())).into_map(),
            inspected: Some(InspectedRun { image_path: self.image_path(), pid: self.pid() }),
        }
    }
}

impl DockerEndpointSettings {
    pub(super) fn summary(&self) -> ConnectedNetwork {
        ConnectedNetwork {
            id: self.network.clone(),
            endpoint: (!self.endpoint.is_empty()).then(|| ids::endpoint(&self.endpoint)),
            addresses: [&self.ipv4, &self.ipv6].into_iter().filter_map(|ip| ip.parse().ok()).collect(),
        }
    }
}

/// Reads a time in RFC 3339 and UTC, as nanoseconds since 1970.
fn parse_unix_nanos(text: &str) -> Option<u64> {
    let since_1970 = humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
    since_1970.as_nanos().try_into().ok()
}

/// Reads `80/tcp`, or `80` as an image may have it.
fn parse_port(key: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
    Some((number.parse().ok()?, Protocol::named(protocol)?))
}

fn host_socket(binding: &DockerPortBinding) -> Option<SocketAddr> {
    Some(SocketAddr::new(binding.host_ip.parse().ok()?, binding.host_port.parse().ok()?))
}

impl DockerDriver {
    /// The summaries of this host's containers, also of stopped ones.
    pub(super) fn summaries(&self) -> Vec<Arc<ContainerSummary>> {
        self.known().containers.records().filter_map(|record| record.summary.clone()).collect()
    }

    /// Stores a summary, unless the container has one from an inspection. Any task may call this.
    pub(super) fn offer_summary(&self, summary: ContainerSummary) {
        self.update_record(&ContainerId::new(&summary.details.id), |record| {
            if record.summary.as_ref().is_none_or(|old| old.inspected.is_none()) {
                record.summary = Some(Arc::new(summary));
            }
        });
        self.summaries_changed.notify_one();
    }

    pub(super) fn summarize(&self, container: &ContainerInspect) {
        let mut summary = container.summary();
        self.update_record(&container.id, |record| {
            // With `live-restore`, a new dockerd calls each container "starting" until its next check.
            if let Some(old) = record.summary.as_ref().filter(|old| old.inspected == summary.inspected)
                && old.details.is_running()
                && container.health_status() == Some("starting")
            {
                Arc::make_mut(&mut summary.details).health.clone_from(&old.details.health);
            }
            record.summary = Some(Arc::new(summary));
        });
        self.summaries_changed.notify_one();
    }

    pub(super) fn summarize_exit(&self, id: &ContainerId) {
        self.change_summary(id, |summary| {
            Arc::make_mut(&mut summary.details).state = "exited".to_owned();
            summary.bindings.clear();
            summary.networks.clear();
        });
    }

    /// Notes the exits that were missed without a connection to dockerd.
    pub(super) fn summarize_exits_except(&self, running: &[RunningContainer]) {
        let running = running.iter().map(|container| &*container.id).into_set();
        for ContainerDetails { id, .. } in self.summaries().iter().map(|it| &*it.details).filter(|it| it.is_running()) {
            if !running.contains(id.as_str()) {
                self.summarize_exit(&ContainerId::new(id));
            }
        }
    }

    /// `network` is Docker's id.
    pub(super) fn summarize_disconnect(&self, id: &ContainerId, network: &str) {
        self.change_summary(id, |summary| summary.networks.retain(|_, connected| *connected.id != *network));
    }

    fn change_summary(&self, id: &ContainerId, change: impl FnOnce(&mut ContainerSummary)) {
        self.update_record(id, |record| record.summary.as_mut().map(|summary| change(Arc::make_mut(summary))));
        self.summaries_changed.notify_one();
    }
}
