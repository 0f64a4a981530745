//! Decides which containers of Compose have state, and so must claim their names, and when a claim ends.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Deserialize;
use vxmesh_controlplane::node::{ClaimRequest, claim_id, declares_replicas};
use vxmesh_controlplane::tables::{Id, STAND_IN_LABEL};

use super::compose::{compose_replica, hash_of, routes};
use super::inspect::{ContainerInspect, ImageInspect};
use super::labels::{ServiceLabel, service_label};
use super::tracker::DescribedContainer;
use crate::engine::containers::nullable;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::ids;
use crate::engine::docker::state::DockerDriver;

/// Values of a volume's option `type` with which several hosts have the same files.
const NETWORK_FILESYSTEMS: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeInspect {
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
}

/// Whether a container keeps data on its host.
#[derive(Debug, PartialEq, Eq)]
enum LocalState {
    Present,
    Absent,
    /// That depends on its image, which was removed.
    ImageRemoved,
}

/// The id of the claim that a container with these labels has if it has state.
pub(crate) fn claim_by_labels(labels: &BTreeMap<String, String>) -> Option<Id> {
    let member = compose_replica(labels).filter(|_| !declares_replicas(labels))?;
    Some(claim_id(&member.project, &member.service))
}

impl DockerDriver {
    /// What a running container on our `networks` must claim. `None` if replicas on other hosts may share its names.
    pub(super) async fn claim_request(
        &self,
        described: &DescribedContainer,
        mut networks: BTreeSet<Id>,
    ) -> Option<ClaimRequest> {
        let container = &described.container;
        let id = claim_by_labels(&container.config.labels)?;
        // No other host is on a stand-in for a bridge.
        networks.retain(|id| self.control.known_network(id).is_some_and(|it| !it.labels.contains_key(STAND_IN_LABEL)));
        if networks.is_empty() || matches!(service_label(described), Ok(ServiceLabel::Joins(_))) {
            return None;
        }

        // In doubt, a container that has been described stays as it is. Otherwise an error could take a replica's
        // names, or give a standby's.
        let has_state = match self.local_state(container).await {
            Ok(LocalState::Present) => true,
            Ok(LocalState::Absent) => false,
            Ok(LocalState::ImageRemoved) => self
                .was_described_with_state(container)
                .unwrap_or_else(|| self.control.read_node(|node, _| node.own_claim_ids().contains(&id))),
            Err(e) => {
                tracing::warn!("cannot tell whether container {} has state: {e}", container.name());
                self.was_described_with_state(container).unwrap_or(true)
            }
        };

        let predates_upgrade = container.created.is_some_and(|created| self.control.predates_upgrade(created));
        has_state.then(|| ClaimRequest {
            id,
            networks,
            routes: hash_of(&routes(&container.config.labels)),
            predates_upgrade,
        })
    }

    /// `None` if none of a container's endpoints has been described.
    fn was_described_with_state(&self, container: &ContainerInspect) -> Option<bool> {
        let ids = container.network_settings.networks.values().map(|joined| ids::endpoint(&joined.endpoint));
        self.control.read_node(|node, _| {
            let described = ids.filter_map(|id| node.tables.get_endpoint(&id)).filter(|it| it.container.is_some());
            described.map(|endpoint| endpoint.marks.claim.is_some()).max()
        })
    }

    /// State is a writable volume on this host's disk, or a writable mount where the image declares a volume.
    async fn local_state(&self, container: &ContainerInspect) -> Result<LocalState, DockerApiError> {
        let writable = || container.mounts.iter().flatten().filter(|mount| mount.is_writable);
        for mount in writable().filter(|mount| mount.kind == "volume" && mount.driver == "local") {
            let volume: VolumeInspect = self.api.get(&format!("/volumes/{}", mount.name)).await?;
            if volume.options.get("type").is_none_or(|kind| !NETWORK_FILESYSTEMS.contains(&kind.as_str())) {
                return Ok(LocalState::Present);
            }
        }

        // The container's own list has all of the image's paths, so most containers need no further request.
        let others = writable().filter(|mount| mount.kind != "volume").map(|mount| &mount.destination);
        let paths = others.chain(container.host_config.tmpfs.iter().flat_map(BTreeMap::keys));
        let paths: Vec<&PathBuf> = paths.filter(|path| container.config.volumes.contains_key(*path)).collect();
        if paths.is_empty() {
            return Ok(LocalState::Absent);
        }
        Ok(match self.api.find::<ImageInspect>(&container.image_path()).await? {
            Some(image) if paths.iter().any(|path| image.config.volumes.contains_key(*path)) => LocalState::Present,
            Some(_) => LocalState::Absent,
            None => LocalState::ImageRemoved,
        })
    }

    /// Ends the claims for the Compose services of which this host has no container any more, as after `compose down`.
    pub(super) fn release_unused_claims(&self) {
        let mut unused = self.control.read_node(|node, _| node.own_claim_ids());
        if unused.is_empty() {
            return;
        }

        {
            let containers = self.containers();
            if !containers.has_all_containers() {
                return;
            }
            for (_, record) in containers.records() {
                // One that is not inspected yet may be the successor that Compose has just created.
                let Some(container) = &record.last_seen else { return };
                if record.labelled_service().is_none()
                    && let Some(id) = claim_by_labels(&container.config.labels)
                {
                    unused.remove(&id);
                }
            }
        }
        if !unused.is_empty() {
            self.control.release_claims(&unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{StatusCode, Uri};
    use serde_json::json;

    use super::*;
    use crate::engine::docker::testing::driver_with_dockerd;

    /// Each volume has its name as its `type`. The image `db` declares /data/.
    fn dockerd() -> Router {
        Router::new().fallback(async |uri: Uri| match uri.path().rsplit('/').collect::<Vec<_>>()[..] {
            ["plain", "volumes", ..] => (StatusCode::OK, json!({ "Options": null }).to_string()),
            [name, "volumes", ..] => (StatusCode::OK, json!({ "Options": { "type": name } }).to_string()),
            ["json", "db", ..] => (StatusCode::OK, json!({ "Config": { "Volumes": { "/data/": {} } } }).to_string()),
            ["json", "gone", ..] => (StatusCode::NOT_FOUND, String::new()),
            _ => (StatusCode::OK, "{}".to_owned()),
        })
    }

    #[tokio::test]
    async fn state_is_a_local_volume_or_a_mount_at_a_volume_of_the_image() {
        use LocalState::{Absent, ImageRemoved, Present};
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd());

        for (mount, image, expected) in [
            ("volume plain local /x rw", "web", Present),
            ("volume none local /x rw", "web", Present),
            ("volume plain local /x ro", "web", Absent),
            ("volume plain rclone /data rw", "db", Absent),
            ("volume nfs local /data rw", "db", Absent),
            ("volume cifs local /data rw", "db", Absent),
            ("bind - - /data rw", "db", Present),
            ("tmpfs - - /data rw", "db", Present),
            ("bind - - /data ro", "db", Absent),
            ("bind - - /x rw", "db", Absent),
            // Compose 1 lists each mount among the container's volumes.
            ("bind - - /data rw", "web", Absent),
            ("bind - - /data rw", "gone", ImageRemoved),
        ] {
            let [kind, name, driver, path, mode] = mount.split(' ').collect::<Vec<_>>()[..] else { unreachable!() };
            let container = json!({
                "Id": "1", "Name": "/db", "Image": image, "State": { "Running": true }, "NetworkSettings": {},
                "Config": { "Volumes": { "/data": {} } },
                "Mounts": [{ "Type": kind, "Name": name, "Driver": driver, "Destination": path, "RW": mode == "rw" }],
            });
            let found = docker.local_state(&serde_json::from_value(container).unwrap()).await.unwrap();
            assert_eq!(found, expected, "{mount} in {image}");
        }
    }
}
