//! Installs and removes the managed (v2) plug-in. Swarm accepts no other kind.

use std::path::Path;

use anyhow::{bail, ensure};
use axum::http::Method;
use serde::Deserialize;

use super::bundle;
use super::dockerd::BlockingDockerApi;
use crate::engine::containers::nullable;
use crate::engine::docker::ids::SWARM_DRIVER as NAME;
use crate::engine::steps::{InstallSteps, wait_for};

/// The driver's name for standalone Docker.
const STANDALONE_DRIVER: &str = "vxmesh";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManagedPlugin {
    enabled: bool,
    settings: ManagedPluginSettings,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ManagedPluginSettings {
    #[serde(default, deserialize_with = "nullable")]
    env: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    mounts: Vec<ManagedPluginMount>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManagedPluginMount {
    #[serde(default, deserialize_with = "nullable")]
    source: String,
}

impl ManagedPlugin {
    fn find(dockerd: &BlockingDockerApi) -> anyhow::Result<Option<ManagedPlugin>> {
        Ok(dockerd.find(&format!("/plugins/{NAME}/json"))?)
    }

    fn has_program(&self, digest: &str) -> bool {
        self.settings.env.iter().any(|variable| *variable == format!("{}={digest}", bundle::DIGEST_ENV_VAR))
    }

    fn has_directory(&self, directory: &Path) -> bool {
        self.settings.mounts.iter().any(|mount| Path::new(&mount.source) == directory)
    }
}

/// Creates and enables vxmesh's managed Docker plug-in, whose process finds the daemon's socket in `directory`. A
/// plug-in with another binary or directory is replaced if no network uses it.
///
/// `steps.take` prints a step, and runs it unless this is a dry run or its second argument says that it is done.
pub(super) fn install(dockerd: &BlockingDockerApi, directory: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let digest = bundle::digest()?;
    let mut plugin = ManagedPlugin::find(dockerd)?;
    if let Some(old) = &plugin
        && !(old.has_program(&digest) && old.has_directory(directory))
    {
        let users = dockerd.networks(NAME)?;
        if users.is_empty() {
            steps.take(&format!("old plug-in {NAME} removed"), false, || remove(dockerd, old.enabled))?;
            plugin = None;
        } else {
            keep_outdated(old, directory, &users.join(", "), steps)?;
        }
    }

    let enabled = plugin.as_ref().is_some_and(|plugin| plugin.enabled);
    steps.take(&format!("plug-in {NAME}"), enabled, || {
        if plugin.is_none() {
            let archive = wait_for("the plug-in's files to be packed", || bundle::archive(&digest, directory))?;
            let path = format!("/plugins/create?name={NAME}");
            dockerd.tell("install the plug-in", Method::POST, &path, "application/x-tar", archive)?;
        }
        let path = format!("/plugins/{NAME}/enable?timeout=30");
        Ok(dockerd.tell("start the plug-in", Method::POST, &path, "application/json", Vec::new())?)
    })
}

/// Says that an outdated plug-in stays, because the networks `users` use it. Fails if it cannot find the daemon.
fn keep_outdated(old: &ManagedPlugin, directory: &Path, users: &str, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    if !old.has_directory(directory) {
        bail!(
            "plug-in {NAME} does not look for the daemon's socket in {}: remove the networks that use the plug-in \
             ({users}), then run this command again",
            directory.display()
        );
    }

    steps.note(&format!(
        "plug-in {NAME} is from a different version of vxmesh, but still works; to replace it, remove the networks \
         that use the plug-in ({users}), then run this command again"
    ));
    Ok(())
}

/// Removes the plug-in, unless Docker has vxmesh networks.
pub(super) fn uninstall(dockerd: &BlockingDockerApi, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let networks = dockerd.networks(STANDALONE_DRIVER)?;
    ensure!(
        networks.is_empty(),
        "Docker still has vxmesh networks: leave the cluster first with `vxmesh cluster leave`, or remove them on all \
         hosts with `vxmesh network rm {}`",
        networks.join(" ")
    );
    let networks = dockerd.networks(NAME)?;
    ensure!(
        networks.is_empty(),
        "Docker still has vxmesh networks: remove them first with `docker network rm {}`",
        networks.join(" ")
    );
    let plugin = ManagedPlugin::find(dockerd)?;
    let enabled = plugin.as_ref().is_some_and(|plugin| plugin.enabled);
    steps.take(&format!("plug-in {NAME} removed"), plugin.is_none(), || remove(dockerd, enabled))
}

fn remove(dockerd: &BlockingDockerApi, enabled: bool) -> anyhow::Result<()> {
    let path = format!("/plugins/{NAME}");
    if enabled {
        let disable = format!("{path}/disable");
        dockerd.tell("stop the plug-in", Method::POST, &disable, "application/json", Vec::new())?;
    }
    Ok(dockerd.tell("remove the plug-in", Method::DELETE, &path, "application/json", Vec::new())?)
}
