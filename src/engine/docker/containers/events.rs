//! Reads dockerd's stream of events.

use std::collections::BTreeMap;

use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::{Bytes, Incoming};
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::json;

use super::inspect::has_settings;
use crate::client::encode;
use crate::engine::containers::nullable;
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

/// In bytes.
const MAX_DOCKER_EVENT_SIZE: usize = 1 << 20;
/// dockerd drops events for a subscriber that is 1,024 behind, so we take only those that we use. Above all, that
/// leaves out the three `exec_*` events of each health check.
const SUBSCRIBED_ACTIONS: [&str; 13] = [
    "create",
    "start",
    "kill",
    "die",
    "destroy",
    "rename",
    "pause",
    "unpause",
    "health_status",
    "connect",
    "disconnect",
    // Of Swarm's networks and services.
    "update",
    "remove",
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerEvent {
    #[serde(rename = "Type")]
    pub(crate) kind: DockerObjectKind,
    action: String,
    pub(crate) actor: DockerEventActor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DockerObjectKind {
    Container,
    Network,
    Service,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerEventActor {
    #[serde(rename = "ID")]
    id: String,
    /// A container's labels are among these.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) attributes: BTreeMap<String, String>,
}

/// What has happened to a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContainerEvent {
    Created {
        /// Whether its labels ask for rules, a rate or a service.
        has_settings: bool,
    },
    /// It has joined a network, at its start or while it runs. No event tells when a stopped container is connected.
    Connected,
    Started,
    /// It was renamed, paused or unpaused.
    Changed,
    HealthChanged,
    /// Docker reports each signal as `kill`, also one that only reloads the configuration.
    Signalled(i32),
    Disconnected(DockerNetworkId),
    Exited,
    Removed,
}

impl DockerEvent {
    /// The container that the event is about, and what has happened to it. `None` for other events. A network's event
    /// is about the container that was connected or disconnected.
    pub(crate) fn of_container(&self) -> Option<(ContainerId, ContainerEvent)> {
        use DockerObjectKind::{Container, Network};

        let DockerEventActor { id, attributes } = &self.actor;
        let event = match (self.kind, self.action.as_str()) {
            (Container, "create") => ContainerEvent::Created { has_settings: has_settings(attributes) },
            (Container, "start") => ContainerEvent::Started,
            (Container, "rename" | "pause" | "unpause") => ContainerEvent::Changed,
            (Container, action) if action.starts_with("health_status") => ContainerEvent::HealthChanged,
            (Container, "kill") => ContainerEvent::Signalled(signal_number(attributes.get("signal")?)?),
            (Container, "die") => ContainerEvent::Exited,
            (Container, "destroy") => ContainerEvent::Removed,
            (Network, "connect") => ContainerEvent::Connected,
            (Network, "disconnect") => ContainerEvent::Disconnected(DockerNetworkId::new(id)),
            _ => return None,
        };

        let container = if self.kind == Network { attributes.get("container")? } else { id };
        Some((ContainerId::new(container), event))
    }
}

pub(crate) struct DockerEvents {
    body: Incoming,
    read: Vec<u8>,
}

impl DockerEvents {
    /// Opens the stream. If dockerd is starting, this waits until it has started its containers.
    pub(crate) async fn subscribe(api: &DockerApi) -> Result<DockerEvents, DockerApiError> {
        let filters = json!({ "type": ["container", "network", "service"], "event": SUBSCRIBED_ACTIONS });
        let path = format!("/events?filters={}", encode(&filters.to_string()));
        let response = api.open(Method::GET, &path, "", Bytes::new()).await?;
        Ok(DockerEvents { body: response.into_body(), read: Vec::new() })
    }

    /// `None` at the stream's end.
    pub(crate) async fn next(&mut self) -> Option<DockerEvent> {
        loop {
            while let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                if let Ok(event) = serde_json::from_slice(&line) {
                    return Some(event);
                }
            }
            if self.read.len() > MAX_DOCKER_EVENT_SIZE {
                return None;
            }
            let frame = self.body.frame().await?.ok()?;
            self.read.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

/// Reads a signal as Docker does: `SIGWINCH`, `winch`, `28`, `SIGRTMIN+3`.
pub(crate) fn signal_number(text: &str) -> Option<i32> {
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
    use super::*;

    #[test]
    fn signals_are_read_as_images_name_them() {
        let names = ["SIGWINCH", "winch", "28", "SIGRTMIN+3", "RTMAX-1", "SIGRTMIN", ""];
        let numbers = [Some(28), Some(28), Some(28), Some(37), Some(63), Some(34), None];
        assert_eq!(names.map(signal_number), numbers);
    }
}
