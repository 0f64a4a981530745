//! The labels of a Podman container. Podman passes them to neither CNI nor netavark, so the plug-ins ask for them.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::labels;
use super::settings::{EngineSettings, SettingSource, pairs};
use crate::api;
use crate::client::{Client, encode, path};

/// Far longer than an answer takes. It ends a deadlock, should a later Podman take the container's lock.
const PODMAN_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_PODMAN_ANSWER_SIZE: u64 = 16 << 20;
/// The options that choose Podman's database.
const PODMAN_STORE_OPTIONS: [&str; 5] = ["--root", "--runroot", "--storage-driver", "--tmpdir", "--db-backend"];

#[derive(Debug, Deserialize)]
struct PodmanContainer {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    image: String,
}

/// The Podman that has started this plug-in.
#[derive(Debug)]
struct CallingPodman {
    program: PathBuf,
    options: Vec<String>,
}

/// Adds the container's labels to a request, with the rules and rates among them, if Podman is the engine.
pub(super) fn add(daemon: &Client, request: &mut api::AttachWithPolicy) -> anyhow::Result<()> {
    let Some((podman, id)) = CallingPodman::find().zip(request.endpoint.container.as_deref()) else { return Ok(()) };
    // Most containers have no rules, and must start all the same.
    let Ok(container) = podman.container(id) else {
        request.labels_unknown = true;
        return Ok(());
    };
    let settings = EngineSettings::read(SettingSource::Label, pairs(&container.labels)).map_err(anyhow::Error::msg)?;
    let network = &request.endpoint.network;
    if let Some(key) = podman.allowed_by_image(&container)?
        && !network_rules(daemon, network)?.is_empty()
    {
        bail!(
            "the container has the label {key} from its image, which cannot widen the rules of network {network}: \
             give the container a label of its own, or take this one out of the image"
        );
    }
    let (labels, left_out) = labels::of_endpoint(&container.labels);
    if let Some(key) = left_out.first() {
        let all = daemon.get::<api::Policy>(&path(&["policy"])).unwrap_or_default().rules;
        let has_label_rules = all.iter().any(|rule| rule.subject.contains('='));
        ensure!(!has_label_rules, "the container has too many labels, so rules would not see {key:?}: give it fewer");
    }
    request.labels.extend(labels);
    request.rules.extend(settings.rules);
    request.rate = request.rate.or(settings.rate);
    Ok(())
}

pub(super) fn network_rules(daemon: &Client, network: &str) -> anyhow::Result<Vec<api::PolicyRule>> {
    let subject = encode(&format!("network:{network}"));
    Ok(daemon.get::<api::Policy>(&format!("{}?subject={subject}", path(&["policy"])))?.rules)
}

impl CallingPodman {
    /// Podman runs a CNI plug-in itself, and netavark's by netavark.
    fn find() -> Option<CallingPodman> {
        let parent = parent_id();
        CallingPodman::at(parent).or_else(|| {
            let status = fs::read_to_string(format!("/proc/{parent}/status")).ok()?;
            CallingPodman::at(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?)
        })
    }

    fn at(pid: u32) -> Option<CallingPodman> {
        let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        // The kernel appends this if Podman was upgraded while its service ran.
        let program = Path::new(program.to_str()?.trim_end_matches(" (deleted)")).to_owned();
        program.file_name().filter(|name| *name == "podman")?;
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        Some(CallingPodman { program, options: store_options(String::from_utf8_lossy(&line).split('\0').skip(1)) })
    }

    /// `podman inspect` would wait for the container's lock, which the caller holds until this plug-in has ended.
    fn container(&self, id: &str) -> anyhow::Result<PodmanContainer> {
        self.ask(&["generate", "spec", id])
    }

    /// See [`labels::allowed_by_image`].
    fn allowed_by_image(&self, container: &PodmanContainer) -> anyhow::Result<Option<String>> {
        // A container of `--rootfs` has no image.
        if container.image.is_empty() || !container.labels.keys().any(|key| labels::is_allow(key)) {
            return Ok(None);
        }
        let image: Option<_> = self.ask(&["image", "inspect", "--format", "{{json .Labels}}", &container.image])?;
        Ok(labels::allowed_by_image(&container.labels, &image.unwrap_or_default()).next().cloned())
    }

    fn ask<T: DeserializeOwned>(&self, arguments: &[&str]) -> anyhow::Result<T> {
        let line = format!("`podman {}`", arguments.join(" "));
        let mut command = Command::new(&self.program);
        command.args(&self.options).args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().with_context(|| format!("cannot run {line}"))?;
        let (stdout, (tell, told)) = (child.stdout.take().context("no pipe")?, mpsc::channel());
        thread::spawn(move || {
            let mut answer = Vec::new();
            let _ = tell.send(stdout.take(MAX_PODMAN_ANSWER_SIZE).read_to_end(&mut answer).map(|_| answer));
        });
        let answer = told.recv_timeout(PODMAN_TIMEOUT).inspect_err(|_| drop(child.kill()));
        let status = child.wait()?;
        let answer = answer.with_context(|| format!("{line} does not answer"))??;
        ensure!(status.success(), "{line} has failed");
        serde_json::from_slice(&answer).with_context(|| format!("the answer of {line} cannot be read"))
    }
}

/// Picks [`PODMAN_STORE_OPTIONS`] from a command line, up to the verb: the container's own command may have a `--root`.
fn store_options<'a>(arguments: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut options, mut arguments) = (Vec::new(), arguments.peekable());
    while let Some(argument) = arguments.next_if(|argument| argument.starts_with('-')) {
        let is_verb = |next: &&str| ["run", "start", "restart", "container", "pod", "system"].contains(next);
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (argument, arguments.next_if(|next| !next.starts_with('-') && !is_verb(next))),
        };
        if let Some(value) = value.filter(|_| PODMAN_STORE_OPTIONS.contains(&name)) {
            options.push(format!("{name}={value}"));
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_podmans_own_options_choose_the_database() {
        let options = |line: &str| store_options(line.split(' '));
        let line = "--log-level debug --root /a --runroot=/b --syslog run --rm busybox tool --root /c";
        assert_eq!(options(line), ["--root=/a", "--runroot=/b"]);
        assert!(options("--syslog run --root /c").is_empty());
    }
}
