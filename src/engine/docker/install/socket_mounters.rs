//! Finds what mounts the context's socket, and so would no longer start once vxmesh is gone.

use std::path::Path;

use serde_json::Value;

use super::dockerd::BlockingDockerApi;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::paths::is_same_socket;

const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// Warns of the containers and Swarm services that mount `socket`, which ends with vxmesh. Returns a sentence with the
/// remedy for each such container of this host, and for each such service that it runs or manages.
pub(super) fn notes(dockerd: &BlockingDockerApi, socket: &Path) -> Result<Vec<String>, DockerApiError> {
    let containers: Vec<Value> = dockerd.find("/containers/json?all=1")?.unwrap_or_default();
    let services: Vec<Value> = match dockerd.find("/services") {
        // Only a manager lists them.
        Err(DockerApiError::Refused(..)) => Vec::new(),
        listed => listed?.unwrap_or_default(),
    };

    let mut mounters = Vec::new();
    for container in containers.iter().filter(|container| has_source(&container["Mounts"], socket)) {
        mounters.push(match container["Labels"].get(SERVICE_NAME_LABEL) {
            Some(service) => ("service", service),
            None => ("container", &container["Names"][0]),
        });
    }
    for spec in services.iter().map(|service| &service["Spec"]) {
        if has_source(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"], socket) {
            mounters.push(("service", &spec["Name"]));
        }
    }

    let mut notes = Vec::new();
    for (kind, name) in mounters {
        let note = format!(
            "{kind} {} mounts {}, which will stop working without vxmesh: recreate the {kind} in the default Docker \
             context",
            name.as_str().unwrap_or_default().trim_start_matches('/'),
            socket.display()
        );
        if !notes.contains(&note) {
            notes.push(note);
        }
    }
    Ok(notes)
}

fn has_source(mounts: &Value, socket: &Path) -> bool {
    let sources = mounts.as_array().into_iter().flatten().filter_map(|mount| mount["Source"].as_str());
    // The socket's directory is missing if no daemon has run since the boot.
    sources.map(Path::new).any(|source| source == socket || is_same_socket(source, socket))
}
