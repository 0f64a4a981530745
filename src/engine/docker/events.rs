//! Reads a stream of dockerd's events.

use std::collections::BTreeMap;

use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::Incoming;
use serde::Deserialize;

use super::ids::ContainerId;
use crate::engine::containers::nullable;

/// In bytes.
const MAX_DOCKER_EVENT_SIZE: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerEvent {
    #[serde(rename = "Type")]
    pub(super) kind: String,
    pub(super) action: String,
    pub(super) actor: DockerEventActor,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerEventActor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    /// A container's labels are among these.
    #[serde(default, deserialize_with = "nullable")]
    pub(super) attributes: BTreeMap<String, String>,
}

impl DockerEvent {
    /// The container that the event is about. For a network, that is the one that it has gained or lost.
    pub(super) fn container(&self) -> Option<ContainerId> {
        match self.kind.as_str() {
            "container" => Some(ContainerId::new(&self.actor.id)),
            "network" => self.actor.attributes.get("container").map(ContainerId::new),
            _ => None,
        }
    }
}

pub(super) struct DockerEvents {
    body: Incoming,
    read: Vec<u8>,
}

impl DockerEvents {
    pub(super) fn new(response: Response<Incoming>) -> DockerEvents {
        DockerEvents { body: response.into_body(), read: Vec::new() }
    }

    /// `None` at the stream's end.
    pub(super) async fn next(&mut self) -> Option<DockerEvent> {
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
