//! `vxmesh install cni`: installs the plug-in's symlink and a network's conflist.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;

use super::{CNI_PLUGIN_NAME, keys, loopback};
use crate::api;
use crate::client::Client;
use crate::engine::containers::RESOLVER_OPTION;
use crate::engine::steps::{InstallSteps, is_own_link, link, read_if_present, remove, remove_if_marked, write};

/// CNI binary directories. The first is the specification's.
const CNI_BIN_DIRS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];
/// CNI configuration directories. The second is Nomad's.
const CNI_CONF_DIRS: [&str; 2] = ["/etc/cni/net.d", "/opt/cni/config"];

/// Makes a network available to container engines, and says if another one comes before it. Pods may choose this
/// network, and those in `allow`.
pub fn install(daemon: &Client, network: &str, allow: &[String], steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    provide(daemon, network, allow, steps)?;
    if let Some(first) = first_before(Path::new(CNI_CONF_DIRS[0]), &file_of(network)) {
        steps.note(&first);
    }
    Ok(())
}

/// Installs the plug-in and a network's conflist, and creates the network if the cluster has none of this name.
/// Idempotent.
pub(in crate::engine) fn provide(
    daemon: &Client,
    network: &str,
    allow: &[String],
    steps: &InstallSteps<'_>,
) -> anyhow::Result<()> {
    // The user may have edited the conflist, and a mistake in it must not get lost in the new one.
    let file = Path::new(CNI_CONF_DIRS[0]).join(file_of(network));
    let old_conflist = read_if_present(&file)?;
    if let Some(text) = &old_conflist {
        check_edited(text).map_err(|why| anyhow::anyhow!("{}: {why}", file.display()))?;
    }

    provide_network(daemon, network, steps)?;
    link_plugins(steps)?;

    let allowed_networks = allowed(network, allow, old_conflist.as_deref());
    let text = conflist(network, allowed_networks, daemon.socket());
    let text = with_resolver_of(text, old_conflist.as_deref());
    for directory in CNI_CONF_DIRS {
        write(&Path::new(directory).join(file_of(network)), &text, CNI_PLUGIN_NAME, steps)?;
    }
    Ok(())
}

fn provide_network(daemon: &Client, network: &str, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let networks = daemon.networks()?;
    let exists = networks.iter().any(|known| known.name == network);

    steps.take(&format!("network {network}"), exists, || {
        let new = api::NetworkCreate { name: network.to_owned(), ..api::NetworkCreate::default() };
        daemon.create_network(&new)?;
        Ok(())
    })
}

/// Links this binary as the plug-in, and as `loopback` where the host has no such plug-in.
fn link_plugins(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    for directory in directories() {
        link(&directory.join(CNI_PLUGIN_NAME), steps)?;

        let loopback = directory.join(loopback::LOOPBACK_PLUGIN_NAME);
        // Our own symlink dangles after the binary has moved.
        if !loopback.exists() && (!loopback.is_symlink() || is_own_link(&loopback)) {
            link(&loopback, steps)?;
        }
    }
    Ok(())
}

/// Says which configuration engines prefer to `own`, if there is one. containerd and cri-o take the first file.
fn first_before(directory: &Path, own: &str) -> Option<String> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|file| file.path());
    let first = files.filter(|file| is_configuration(file)).min()?;
    if first >= directory.join(own) {
        return None;
    }

    let text = fs::read_to_string(&first).unwrap_or_default();
    let list: Value = serde_json::from_str(&text).unwrap_or_default();
    let name = list["name"].as_str().unwrap_or("another network");
    Some(format!(
        "pods will use {name} instead of this network, because containerd and CRI-O use only the first file ({}): \
         remove that file, or rename it to sort after {own}",
        first.display()
    ))
}

/// Whether engines read this file as a network's configuration.
fn is_configuration(file: &Path) -> bool {
    let extension = file.extension().and_then(OsStr::to_str).unwrap_or_default();
    ["conf", "conflist", "json"].contains(&extension) && !file.is_dir()
}

/// Removes the plug-in and all configurations of vxmesh.
pub fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    for directory in CNI_CONF_DIRS {
        for file in conflists_in(directory).with_context(|| format!("cannot list {directory}"))? {
            remove_if_marked(&file, CNI_PLUGIN_NAME, steps)?;
        }
    }

    for directory in CNI_BIN_DIRS {
        for name in [CNI_PLUGIN_NAME, loopback::LOOPBACK_PLUGIN_NAME] {
            let link = Path::new(directory).join(name);
            if is_own_link(&link) {
                remove(&link, steps)?;
            }
        }
    }
    Ok(())
}

/// The files that are named as those of vxmesh.
fn conflists_in(directory: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let file = entry?.path();
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(CONFLIST_PREFIX) && name.ends_with(".conflist") && file.is_file() {
            files.push(file);
        }
    }
    Ok(files)
}

/// The directory of the specification, and existing directories of distributions.
fn directories() -> impl Iterator<Item = PathBuf> {
    let all = CNI_BIN_DIRS.iter().map(PathBuf::from).enumerate();
    all.filter(|(n, directory)| *n == 0 || directory.is_dir()).map(|(_, directory)| directory)
}

/// Engines that want a single network, such as containerd, take the first file.
const CONFLIST_PREFIX: &str = "10-vxmesh-";

fn file_of(network: &str) -> String {
    format!("{CONFLIST_PREFIX}{network}.conflist")
}

/// Refuses a file with a misspelt or misplaced list of networks. The new file would have no list, and allow all.
fn check_edited(text: &str) -> Result<(), String> {
    let list: Value = serde_json::from_str(text).unwrap_or_default();
    let mut outer = list.as_object().into_iter().flatten();
    if let Some((key, _)) = outer.find(|(key, value)| keys::is_list_of_networks(key, value)) {
        return Err(format!(
            "container engines ignore {key:?} where it is now: put {:?} next to \"type\": \"{CNI_PLUGIN_NAME}\"",
            keys::ALLOWED_NETWORKS
        ));
    }
    keys::check(list["plugins"][0].as_object().into_iter().flatten())
}

/// The networks that pods may choose. An existing file keeps its list, or stays without one.
fn allowed(network: &str, allow: &[String], before: Option<&str>) -> Option<Value> {
    let before: Option<Value> = before.and_then(|text| serde_json::from_str(text).ok());
    let before = before.map(|list| list["plugins"][0]["allowedNetworks"].clone());
    if let Some(before) = before.as_ref().filter(|_| allow.is_empty()) {
        return Some(before.clone()).filter(|list| !list.is_null());
    }
    let known = before.as_ref().and_then(Value::as_array).into_iter().flatten();
    let known = known.filter_map(Value::as_str);
    let all = [network].into_iter().chain(known).chain(allow.iter().map(String::as_str));
    Some(json!(all.into_set()))
}

/// A network's conflist. Engines fill `runtimeConfig` only for the keys under `capabilities`.
fn conflist(network: &str, allowed: Option<Value>, socket: &Path) -> String {
    let mut plugin = json!({
        "type": CNI_PLUGIN_NAME,
        "network": network,
        "capabilities": {
            "portMappings": true, "ips": true, "mac": true, "aliases": true, "dns": true, "bandwidth": true,
            "io.kubernetes.cri.pod-annotations": true,
        },
    });
    if let Some(allowed) = allowed {
        plugin["allowedNetworks"] = allowed;
    }
    if socket != Path::new(api::DEFAULT_SOCKET) {
        plugin["socket"] = json!(socket);
    }
    // Newer engines take the highest supported version from `cniVersions`. Earlier ones take `cniVersion`.
    let list = json!({
        "cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": network, "plugins": [plugin],
    });
    format!("{list:#}\n")
}

/// Keeps the `resolver` that the user has written into the file before.
fn with_resolver_of(text: String, before: Option<&str>) -> String {
    let [mut list, before] = [&text, before.unwrap_or_default()].map(|it| it.parse::<Value>().unwrap_or_default());
    let Some(resolver) = before["plugins"][0].get(RESOLVER_OPTION) else { return text };
    list["plugins"][0][RESOLVER_OPTION] = resolver.clone();
    format!("{list:#}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(allow: &[&str], before: Option<&str>) -> Value {
        let allow: Vec<String> = allow.iter().map(|name| (*name).to_owned()).collect();
        let text = conflist("web", allowed("web", &allow, before), Path::new(api::DEFAULT_SOCKET));
        serde_json::from_str::<Value>(&text).unwrap()["plugins"][0]["allowedNetworks"].clone()
    }

    #[test]
    fn the_file_that_engines_prefer_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let before = || first_before(directory.path(), &file_of("web"));
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        assert_eq!(before(), None, "a dry run has written nothing");
        write(&file_of("web"), "{}");
        write("87-podman.conflist", "{}");
        write("00-README", "");
        assert_eq!(before(), None);
        write("10-flannel.conflist", r#"{"name": "cbr0"}"#);
        let said = before().unwrap();
        assert!(said.starts_with("pods will use cbr0 instead of this network"), "{said}");
        assert!(said.contains("/10-flannel.conflist): remove that file"), "{said}");
        fs::remove_file(directory.path().join("10-flannel.conflist")).unwrap();
        write(&file_of("blue"), r#"{"name": "blue"}"#);
        assert!(before().unwrap().starts_with("pods will use blue"));
    }

    #[test]
    fn a_misspelt_list_is_not_dropped_from_an_edited_file() {
        let text = conflist("web", Some(json!(["web"])), Path::new("/run/v.sock"));
        assert_eq!(check_edited(&text), Ok(()));
        let why = check_edited(&text.replace("allowedNetworks", "allowed_networks")).unwrap_err();
        assert!(why.contains("\"allowed_networks\": use \"allowedNetworks\""), "{why}");
        let outside = json!({ "allowedNetworks": ["web"], "plugins": [{ "type": CNI_PLUGIN_NAME }] });
        assert!(check_edited(&outside.to_string()).unwrap_err().contains("next to \"type\""));
    }

    #[test]
    fn the_resolver_of_an_edited_file_stays() {
        let text = conflist("web", None, Path::new(api::DEFAULT_SOCKET));
        assert_eq!(with_resolver_of(text.clone(), Some(&text)), text);
        let edited = json!({ "plugins": [{ "resolver": "gateway" }] }).to_string();
        assert!(with_resolver_of(text, Some(&edited)).contains(r#""resolver": "gateway""#));
    }

    #[test]
    fn pods_may_choose_what_the_administrator_allows() {
        assert_eq!(written(&[], None), json!(["web"]));
        assert_eq!(written(&["blue"], None), json!(["blue", "web"]));
        let of_0_1 = conflist("web", None, Path::new(api::DEFAULT_SOCKET));
        assert_eq!(written(&[], Some(&of_0_1)), Value::Null, "goes on as it is");
        assert_eq!(written(&["blue"], Some(&of_0_1)), json!(["blue", "web"]));
        let edited = conflist("web", Some(json!(["red"])), Path::new("/run/v.sock"));
        assert_eq!(written(&[], Some(&edited)), json!(["red"]));
        assert_eq!(written(&["blue"], Some(&edited)), json!(["blue", "red", "web"]));
    }
}
