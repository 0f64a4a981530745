//! Which labels of a container its endpoints get. Every host stores them, so long texts and bookkeeping stay behind.

use std::collections::BTreeMap;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{BACKEND_OF_LABEL, SERVICE_LABEL};
use vxmesh_datapath::core::policy::{Labels, MAX_ENDPOINT_LABEL_BYTES, MAX_ENDPOINT_LABELS, Peer, parse_targets};

use super::settings::SettingSource;

/// The labels that say what a container belongs to.
const WORKLOAD_LABELS: [&str; 5] = [
    "com.docker.compose.project",
    "com.docker.compose.service",
    "com.docker.stack.namespace",
    SERVICE_LABEL,
    BACKEND_OF_LABEL,
];
/// Prefixes of engines' bookkeeping, of images' descriptions, and of Traefik's routes, which can have passwords.
const SKIPPED_LABELS: [&str; 10] = [
    "com.docker.",
    "desktop.docker.io/",
    "io.buildah.",
    "io.podman.",
    "maintainer",
    "org.label-schema.",
    "org.opencontainers.",
    "traefik.http.",
    "traefik.tcp.",
    "vxmesh.socket",
];
/// Of a key, and of a value.
const MAX_ENGINE_LABEL_LEN: usize = 128;

/// The labels for an endpoint, and the keys of those that have found no room.
pub(super) fn of_endpoint(container: &BTreeMap<String, String>) -> (Labels, Vec<&str>) {
    let mut wanted: Vec<_> = container.iter().filter(|(key, value)| is_wanted(key, value)).collect();
    // If not all fit, the short ones get the room: labels that select containers are short.
    wanted.order_by_key(|(key, value)| (!is_workload(key), key.len() + value.len()));

    let mut labels = Labels::new();
    let mut bytes = 0;
    let mut left_out = Vec::new();
    for (key, value) in wanted {
        bytes += key.len() + value.len();
        if labels.len() < MAX_ENDPOINT_LABELS && bytes <= MAX_ENDPOINT_LABEL_BYTES {
            labels.insert(key.clone(), value.clone());
        } else {
            left_out.push(key.as_str());
        }
    }
    (labels, left_out)
}

/// Whether a label is worth storing on every host, and can be written as `KEY=VALUE`.
fn is_wanted(key: &str, value: &str) -> bool {
    let is_skipped = SKIPPED_LABELS.iter().any(|prefix| key.starts_with(prefix));
    let is_setting = SettingSource::Label.setting(key).is_some();
    let is_valid_key = is_plain(key) && !key.is_empty() && !key.contains('=');
    (is_workload(key) || !is_skipped && !is_setting) && is_valid_key && is_plain(value)
}

fn is_workload(key: &str) -> bool {
    WORKLOAD_LABELS.contains(&key)
}

fn is_plain(text: &str) -> bool {
    text.len() <= MAX_ENGINE_LABEL_LEN && !text.contains(char::is_control)
}

/// The labels that allow something and that the container has from its image. Beside a network's rules, an image must
/// not widen them.
pub(super) fn allowed_by_image<'a>(
    container: &'a BTreeMap<String, String>,
    image: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = &'a String> {
    container.keys().filter(|key| is_allow(key) && container.get(*key) == image.get(*key))
}

/// Whether an `allow` label opens the container's host, which an image must not do on any network.
pub(super) fn opens_host(value: &str) -> bool {
    let Ok(targets) = parse_targets(value) else { return false };
    targets.iter().any(|target| target.peer == Peer::Host || target.may_mean_host())
}

pub(super) fn is_allow(key: &str) -> bool {
    SettingSource::Label.setting(key).is_some_and(|setting| setting.starts_with("allow"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn composes_labels_and_short_ones_fit_whatever_else_there_is() {
        let mut all: BTreeMap<String, String> = (0..500).map(|n| (format!("a{n:03}"), "x".repeat(100))).collect();
        for key in ["com.docker.compose.project", "com.docker.compose.config-hash", "team", "vxmesh.allow"] {
            all.insert(key.to_owned(), "shop".to_owned());
        }
        all.insert("text".to_owned(), "\x1b[2J".to_owned());
        let (labels, left_out) = of_endpoint(&all);
        let named: Vec<&String> = labels.keys().filter(|key| !key.starts_with('a')).collect();
        assert_eq!(named, ["com.docker.compose.project", "team"]);
        assert!(labels.len() <= MAX_ENDPOINT_LABELS && labels.len() + left_out.len() == 502);
    }
}
