//! Reads a container's place in a Compose project from its labels, and the routes that make it a replica for a proxy.

use std::collections::BTreeMap;

use blake2::{Blake2s256, Digest};
use serde::Serialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{ComposeMember, ComposeRole};
use vxmesh_controlplane::tables::{COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};

/// "True" on the containers of `compose run`.
pub(crate) const COMPOSE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// Names the step that a container runs, such as `pre_start`.
const COMPOSE_HOOK_LABEL: &str = "com.docker.compose.hook";
const COMPOSE_NUMBER_LABEL: &str = "com.docker.compose.container-number";
const COMPOSE_DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
/// `PATH_MAX`. These labels are stored, and Docker does not limit their length.
const MAX_COMPOSE_LABEL_CHARS: usize = 4096;

/// `None` unless Compose has created the container. An image that Compose has built carries the project and the service
/// too, but none of the labels that tell the role.
fn role(labels: &BTreeMap<String, String>) -> Option<ComposeRole> {
    if labels.contains_key(COMPOSE_HOOK_LABEL) {
        Some(ComposeRole::Hook)
    } else if labels.get(COMPOSE_ONE_OFF_LABEL).is_some_and(|value| value == "True") {
        // Compose 1 gives such a container no hash.
        Some(ComposeRole::OneOff)
    } else {
        labels.contains_key(COMPOSE_HASH_LABEL).then_some(ComposeRole::Replica)
    }
}

/// Whether a container runs a hook or the command of `compose run`, such as a migration. It may have the server's
/// labels, but serves no clients.
pub(crate) fn is_auxiliary(labels: &BTreeMap<String, String>) -> bool {
    role(labels).is_some_and(|role| role != ComposeRole::Replica)
}

pub(crate) fn compose_member(labels: &BTreeMap<String, String>) -> Option<ComposeMember> {
    let role = role(labels)?;
    let text = |key| labels.get(key).map(|value| value.chars().take(MAX_COMPOSE_LABEL_CHARS).collect());
    // Some versions number the containers of `compose run` too, but not by a replica.
    let number = labels.get(COMPOSE_NUMBER_LABEL).filter(|_| role == ComposeRole::Replica);

    Some(ComposeMember {
        project: text(COMPOSE_PROJECT_LABEL)?,
        service: text(COMPOSE_SERVICE_LABEL)?,
        number: number.and_then(|number| number.parse().ok()),
        working_dir: text(COMPOSE_DIRECTORY_LABEL).unwrap_or_default(),
        role,
    })
}

/// As [`compose_member`], but not for a hook or the container of `compose run`.
pub(crate) fn compose_replica(labels: &BTreeMap<String, String>) -> Option<ComposeMember> {
    compose_member(labels).filter(|member| member.role == ComposeRole::Replica)
}

/// The labels by which Traefik routes to a container.
pub(crate) fn routes(labels: &BTreeMap<String, String>) -> BTreeMap<&String, &String> {
    labels.iter().filter(|(key, _)| key.starts_with("traefik.")).into_map()
}

/// Stands for labels between hosts, which need not know them: routes can have passwords.
pub(crate) fn hash_of(texts: &impl Serialize) -> u64 {
    // Texts, and maps with texts as keys, cannot fail.
    let hash: [u8; 32] = Blake2s256::digest(serde_json::to_vec(texts).unwrap_or_default()).into();
    u64::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

#[cfg(test)]
mod tests {
    use super::ComposeRole::{Hook, OneOff, Replica};
    use super::*;

    #[test]
    fn the_labels_of_a_built_image_make_no_member() {
        for (further, expected) in [
            ("version=5.5.0", None),
            ("config-hash=1f container-number=2 oneoff=False", Some((Replica, Some(2)))),
            ("config-hash=1f container-number=1 oneoff=True", Some((OneOff, None))),
            ("oneoff=True", Some((OneOff, None))),
            ("hook=pre_start", Some((Hook, None))),
        ] {
            let words = ["project=shop", "service=db"].into_iter().chain(further.split(' '));
            let pairs = words.map(|word| word.split_once('=').unwrap());
            let labels = pairs.map(|(key, value)| (format!("com.docker.compose.{key}"), value.to_owned())).collect();

            assert_eq!(compose_member(&labels).map(|it| (it.role, it.number)), expected, "{further}");
        }
    }
}
