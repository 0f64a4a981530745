//! What one host tells another about its Docker containers, for the readers of Docker's API there. Addresses are not
//! among it: the asking host takes them from the tables.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::wire::protocol::Protocol;

/// The most bytes of JSON that the containers of one answer may take. An RPC can carry twice as many.
pub(crate) const MAX_CONTAINER_LIST_SIZE: usize = 2 << 20;
/// Room for the rest of an answer.
const ANSWER_OVERHEAD: usize = 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerQuery {
    /// The networks of the asking host's readers.
    pub(crate) networks: BTreeSet<Id>,
    /// The digest of the list that the asking host has.
    pub(crate) known: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ContainerAnswer {
    /// The host has not listed its dockerd yet, or knows no endpoint of the asking host on one of the networks.
    NotReady,
    Unchanged,
    Listed(ContainerList),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerList {
    pub(crate) digest: u64,
    pub(crate) containers: Vec<SharedContainer>,
    /// How many containers have found no room.
    pub(crate) left_out: usize,
}

/// A running container on some of the asking host's networks.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedContainer {
    pub(crate) details: ContainerDetails,
    /// Its endpoints on those networks.
    pub(crate) endpoints: Vec<Id>,
}

/// The part of a container's description that means the same on every host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerDetails {
    /// Docker's full id.
    pub(crate) id: String,
    pub(crate) name: String,
    /// Docker's word, such as `running`, `paused` or `exited`.
    pub(crate) state: String,
    /// Docker's word, if the container has a health check.
    pub(crate) health: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// The ports that it exposes or publishes, by their numbers in the container.
    pub(crate) ports: BTreeSet<(u16, Protocol)>,
    /// The image's name, as the user has given it. A host with 0.10 sends none.
    #[serde(default)]
    pub(crate) image: String,
    /// The time of its creation, in nanoseconds since 1970. A host with 0.10 sends none.
    pub(crate) created: Option<u64>,
}

impl ContainerDetails {
    /// Whether it has a process. As for Docker, a paused container runs too.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    /// Whether it serves clients: it is not paused, and passes its health check if it has one.
    pub(crate) fn is_healthy(&self) -> bool {
        self.state == "running" && self.health.as_ref().is_none_or(|health| health == "healthy")
    }
}

impl ContainerAnswer {
    /// Reads another host's answer.
    pub(crate) fn read(json: &str) -> Result<ContainerAnswer, String> {
        if json.len() > MAX_CONTAINER_LIST_SIZE + ANSWER_OVERHEAD {
            return Err(format!("its list of {} bytes is too long", json.len()));
        }
        let mut answer = serde_json::from_slice(json.as_bytes()).map_err(|e| format!("its list is unreadable: {e}"))?;

        // A reader puts each id into the path of a request.
        if let ContainerAnswer::Listed(list) = &mut answer {
            list.containers.retain(|container| is_container_id(&container.details.id));
        }
        Ok(answer)
    }
}

fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
