//! Gives containers that mount dockerd's socket the proxy's socket instead. Traefik, Prometheus and Portainer then see
//! the same ports and drivers as the user who has deployed them.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::fields::{remove_label, set_label};
use crate::engine::docker::paths::{is_same_socket, root_of_dockerd};

/// The label of a container or service whose mount was changed. Its value is the source that the user named.
pub(super) const ORIGINAL_SOCKET_LABEL: &str = "vxmesh.socket";

/// Where a container, an inspected container and a service list their mounts.
const MOUNT_LISTS: [&str; 4] =
    ["/HostConfig/Binds", "/HostConfig/Mounts", "/Mounts", "/TaskTemplate/ContainerSpec/Mounts"];

pub(super) struct SocketMounts {
    dockerd: PathBuf,
    /// The proxy's socket, without symlinks. Empty if it has no path.
    proxy: String,
}

impl SocketMounts {
    pub(super) fn new(dockerd: &Path, proxy: Option<&Path>) -> SocketMounts {
        let proxy = proxy.and_then(|path| path.canonicalize().ok()?.into_os_string().into_string().ok());
        SocketMounts { dockerd: dockerd.to_owned(), proxy: proxy.unwrap_or_default() }
    }

    /// Changes a container that is about to be created, or a service's specification.
    pub(super) fn redirect(&self, spec: &mut Value) {
        if let Some(named) = replace_sources(spec, |source| self.can_replace(source), &self.proxy) {
            set_label(spec, ORIGINAL_SOCKET_LABEL, named.into());
        }
    }

    /// Whether a mount's source is dockerd's socket, and the proxy's can take its place.
    fn can_replace(&self, source: &str) -> bool {
        is_same_socket(Path::new(source), &self.dockerd) && self.is_seen_by_dockerd()
    }

    /// A daemon in a container may have its socket where dockerd cannot mount it.
    fn is_seen_by_dockerd(&self) -> bool {
        self.proxy.strip_prefix('/').is_some_and(|path| root_of_dockerd(&self.dockerd).join(path).exists())
    }

    /// Shows a container, inspected or in a list, with the mount that the user named.
    pub(super) fn show_container(&self, container: &mut Value) {
        let named = match container.get_mut("Config") {
            Some(config) => remove_label(config, ORIGINAL_SOCKET_LABEL),
            None => remove_label(container, ORIGINAL_SOCKET_LABEL),
        };
        self.restore(container, named);
    }

    /// Shows a service with the mount that the user named.
    pub(super) fn show_service(&self, service: &mut Value) {
        for spec in ["Spec", "PreviousSpec"] {
            if let Some(spec) = service.get_mut(spec) {
                let named = remove_label(spec, ORIGINAL_SOCKET_LABEL);
                self.restore(spec, named);
            }
        }
    }

    fn restore(&self, spec: &mut Value, named: Option<Value>) {
        if let Some(Value::String(named)) = named {
            replace_sources(spec, |source| source == self.proxy, &named);
        }
    }
}

/// Gives the chosen bind mounts the source `new`. Returns one of the sources that were replaced.
fn replace_sources(spec: &mut Value, is_chosen: impl Fn(&str) -> bool, new: &str) -> Option<String> {
    let mut replaced = None;
    for list in MOUNT_LISTS {
        for mount in spec.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let (text, length) = match mount {
                // `SOURCE:TARGET[:OPTIONS]`. A path alone is an anonymous volume.
                Value::String(bind) => {
                    let Some(length) = bind.find(':') else { continue };
                    (bind, length)
                }
                _ => {
                    let Some(Value::String(source)) = mount.get_mut("Source") else { continue };
                    let length = source.len();
                    (source, length)
                }
            };
            if text.starts_with('/') && is_chosen(&text[..length]) {
                replaced = Some(text[..length].to_owned());
                text.replace_range(..length, new);
            }
        }
    }
    replaced
}
