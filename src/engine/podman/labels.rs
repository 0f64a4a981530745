//! The labels and options of a Podman container. Podman passes them to neither CNI nor netavark, so the plug-ins ask
//! for them.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::dns::stub::MAX_STUB_SERVERS;
use vxmesh_controlplane::tables::SERVICE_LABEL;

use super::command;
use crate::api;
use crate::client::Client;
use crate::engine::labels;
use crate::engine::settings::{EngineSettings, SettingSource, is_misspelt_service_label, pairs};
use crate::engine::typos;

/// Far longer than an answer takes. It ends a deadlock, should a later Podman take the container's lock.
const PODMAN_TIMEOUT: Duration = Duration::from_secs(20);
/// The options that choose Podman's database.
const PODMAN_STORE_OPTIONS: [&str; 5] = ["--root", "--runroot", "--storage-driver", "--tmpdir", "--db-backend"];
/// The first words of the commands in which Podman calls a plug-in.
const PODMAN_VERBS: [&str; 9] = ["run", "start", "restart", "container", "pod", "kube", "play", "network", "system"];
/// Starts the id of a container of Buildah, which `podman build` uses too. Podman's own ids are hexadecimal.
const BUILDAH_ID_PREFIX: &str = "buildah-";

/// The interface by which an engine has called the plug-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PluginKind {
    Cni,
    Netavark,
}

#[derive(Debug, Default, Deserialize)]
struct PodmanContainer {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    image: String,
    /// The program's arguments in the container: the image's, or the end of `create_command`.
    #[serde(default)]
    command: Vec<String>,
    /// Empty for the infra container of a pod, and for the containers of `kube play`.
    #[serde(default, rename = "containerCreateCommand")]
    create_command: Vec<String>,
    /// The id of the container's pod, or empty.
    #[serde(default)]
    pod: String,
    #[serde(default)]
    netns: PodmanNamespace,
}

#[derive(Debug, Default, Deserialize)]
struct PodmanNamespace {
    #[serde(default)]
    nsmode: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PodmanListItem {
    id: String,
}

impl PodmanContainer {
    fn may_be_infra(&self) -> bool {
        // Podman 4.3 gives the infra container the command that has created its pod.
        let is_of_pod_create = self.create_command.windows(2).any(|words| words == ["pod", "create"]);
        !self.pod.is_empty() && (self.create_command.is_empty() || is_of_pod_create)
    }

    fn shares_network(&self) -> bool {
        matches!(self.netns.nsmode.as_str(), "" | "pod" | "container")
    }

    /// Takes over the labels of a container that uses this one's network namespace.
    fn adopt_labels(&mut self, member: &PodmanContainer) -> anyhow::Result<()> {
        // `kube play` gives the pod's labels to each container but the infra container.
        let has_labels_of_pod = member.create_command.is_empty();

        for (key, value) in &member.labels {
            let is_setting = key == SERVICE_LABEL || SettingSource::Label.meant(key).is_some();
            if !is_setting && !has_labels_of_pod {
                continue;
            }

            let own = self.labels.entry(key.clone()).or_insert_with(|| value.clone());
            ensure!(
                own == value || !is_setting,
                "the pod's containers share one interface but have different values for the label {key}: set the label \
                 only on the pod"
            );
        }
        Ok(())
    }

    /// The values of an option of `podman run`. The specification leaves `--dns` and `--add-host` out.
    fn option<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let line = self.create_command.strip_suffix(&self.command[..]).unwrap_or(&self.create_command);

        // The value is the next word, or follows a `=`.
        let values = line.iter().enumerate().filter_map(move |(at, word)| match word.strip_prefix(name)? {
            "" => line.get(at + 1).map(String::as_str),
            rest => rest.strip_prefix('='),
        });
        values.flat_map(|list| list.split(','))
    }

    /// Adds `--dns`, `host-gateway` and the container's service to a request.
    fn add_dns_and_service(&self, request: &mut api::AttachWithPolicy) -> anyhow::Result<()> {
        let resolvers = self.option("--dns").filter_map(|text| text.parse::<IpAddr>().ok());
        // The container asks these itself. From the daemon's namespace, they would be the host's.
        request.resolvers = resolvers.filter(|ip| !ip.is_loopback()).take(MAX_STUB_SERVERS).collect();
        request.host_gateway = self.option("--add-host").any(|host| host.ends_with(":host-gateway"));

        if let Some(key) = self.labels.keys().find(|key| is_misspelt_service_label(key)) {
            bail!(typos::sentence("label", key, SERVICE_LABEL));
        }
        let service = &mut request.endpoint.service;
        *service = service.take().or_else(|| self.labels.get(SERVICE_LABEL).cloned());
        Ok(())
    }
}

/// The Podman that has started this plug-in.
#[derive(Debug)]
struct CallingPodman {
    program: PathBuf,
    options: Vec<String>,
    /// One of [`PODMAN_VERBS`].
    verb: Option<&'static str>,
}

/// Adds a Podman container's labels to the request that attaches it to a network, with the firewall rules and the
/// bandwidth limit that they ask for. Podman passes no labels to network plug-ins, so this asks the Podman that has
/// started the plug-in. Does nothing under another engine. An error keeps the container from starting.
pub(crate) fn add(daemon: &Client, plugin: PluginKind, request: &mut api::AttachWithPolicy) -> anyhow::Result<()> {
    // The container of a build step has no labels, and Podman does not know it.
    let id = request.endpoint.container.clone().filter(|id| !id.starts_with(BUILDAH_ID_PREFIX));
    let Some(id) = id else { return Ok(()) };

    // Many engines use CNI, but besides Buildah only Podman uses netavark, whatever its program is called.
    let Some(podman) = CallingPodman::find() else {
        request.labels_unknown = plugin == PluginKind::Netavark;
        return Ok(());
    };

    // If Podman does not answer, attach the container all the same, since most have no rules. The daemon reports
    // `labels_unknown` as a problem.
    let Ok(mut container) = podman.container(&id) else {
        request.labels_unknown = true;
        return Ok(());
    };

    // The members of a pod share one interface, that of its infra container, so their labels count too.
    let members = find_pod_members(&podman, &id, &container)?;
    if members.is_none() {
        request.labels_unknown = true;
    }

    // Refuse labels by which an image, and not the user, would widen the container's access.
    check_image_labels(daemon, &podman, &request.endpoint.network, &container)?;
    for member in members.iter().flatten() {
        check_image_labels(daemon, &podman, &request.endpoint.network, member)?;
        container.adopt_labels(member)?;
    }

    let settings = EngineSettings::read(SettingSource::Label, pairs(&container.labels)).map_err(anyhow::Error::msg)?;
    container.add_dns_and_service(request)?;
    add_labels_that_fit(daemon, &container, request)?;
    request.rules.extend(settings.rules);
    request.rate = request.rate.or(settings.rate);
    Ok(())
}

/// The members of the pod whose infra container is `container`: an empty list outside a pod, and `None` if Podman does
/// not tell.
///
/// Only a timeout is an error, because it shows that there are settings to miss: the query selects the members that
/// have a label of vxmesh, and hangs if the calling Podman holds the lock of one of them.
fn find_pod_members(
    podman: &CallingPodman,
    id: &str,
    container: &PodmanContainer,
) -> anyhow::Result<Option<Vec<PodmanContainer>>> {
    match podman.pod_members(id, container) {
        Ok(members) => Ok(Some(members)),
        Err(e) if e.is::<RecvTimeoutError>() => bail!(
            "cannot read a container's vxmesh label while its pod is starting: start the pod with `podman pod start`, \
             or pass the label to `podman pod create`"
        ),
        Err(_) => Ok(None),
    }
}

/// Adds as many of the container's labels as the daemon has room for. Leaving one out is an error only if some rule
/// selects containers by label, which is a subject of the form `KEY=VALUE`.
fn add_labels_that_fit(
    daemon: &Client,
    container: &PodmanContainer,
    request: &mut api::AttachWithPolicy,
) -> anyhow::Result<()> {
    let (labels, left_out) = labels::of_endpoint(&container.labels);
    if let Some(key) = left_out.first() {
        let rules = daemon.rules(None).unwrap_or_default().rules;
        let has_label_rules = rules.iter().any(|rule| rule.subject.contains('='));
        ensure!(
            !has_label_rules,
            "the container has too many labels, so rules would not see {key:?}: remove some labels"
        );
    }
    request.labels.extend(labels);
    Ok(())
}

/// Fails if a container has inherited a label from its image that only its user may set: one that joins a service,
/// opens a port of the host, or widens the network's rules.
fn check_image_labels(
    daemon: &Client,
    podman: &CallingPodman,
    network: &str,
    container: &PodmanContainer,
) -> anyhow::Result<()> {
    if container.labels.contains_key(SERVICE_LABEL)
        && podman.image_labels(container)?.get(SERVICE_LABEL) == container.labels.get(SERVICE_LABEL)
    {
        bail!(
            "the container inherits the label {SERVICE_LABEL} from its image, but image labels cannot add a container \
             to a service: remove it from the image"
        );
    }

    // The keys of the labels by which the image allows connections.
    let of_image = podman.allowed_by_image(container)?;
    if let Some(key) = of_image.iter().find(|key| labels::opens_host(&container.labels[*key])) {
        bail!(
            "the container inherits the label {key} from its image, but image labels cannot allow access to host \
             ports: remove it from the image"
        );
    }
    if let Some(key) = of_image.first()
        && !network_rules(daemon, network)?.is_empty()
    {
        bail!(
            "the container inherits the label {key} from its image, but image labels cannot loosen the rules of \
             network {network}: set the label on the container, or remove it from the image"
        );
    }
    Ok(())
}

/// Whether the plug-in's caller is `podman system service`, which serves Podman's socket.
pub(crate) fn is_called_through_socket() -> bool {
    CallingPodman::find().is_some_and(|podman| podman.verb == Some("system"))
}

pub(crate) fn network_rules(daemon: &Client, network: &str) -> anyhow::Result<Vec<api::PolicyRule>> {
    let subject = format!("network:{network}");
    Ok(daemon.rules(Some(&subject))?.rules.into_iter().filter(|rule| !rule.kept).collect())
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
        program.file_name()?.to_str().filter(|name| is_podman_program(name))?;
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);

        let arguments = line.split('\0').skip(1);
        let verb = arguments.clone().find_map(|word| PODMAN_VERBS.into_iter().find(|verb| *verb == word));
        Some(CallingPodman { program, options: store_options(arguments), verb })
    }

    /// `podman inspect` would wait for the container's lock, which the caller holds until this plug-in has ended.
    fn container(&self, id: &str) -> anyhow::Result<PodmanContainer> {
        self.ask(&["generate", "spec", id])
    }

    /// The containers of an infra container's pod whose labels concern its interface.
    ///
    /// `podman pod inspect` would wait for the pod's lock, and `podman ps` waits for that of each container that passes
    /// its filters. The caller holds the lock of a container that it starts before the pod's network is up.
    fn pod_members(&self, id: &str, infra: &PodmanContainer) -> anyhow::Result<Vec<PodmanContainer>> {
        if !infra.may_be_infra() {
            return Ok(Vec::new());
        }

        // `kube play` creates init containers first, so the last container is not locked. It has the pod's labels.
        if matches!(self.verb, Some("kube" | "play" | "pod"))
            && let Ok(last) = self.list_members(id, &infra.pod, "--last=1")
            && last.iter().any(|member| member.create_command.is_empty())
        {
            return Ok(last);
        }
        self.list_members(id, &infra.pod, "--filter=label=*vxmesh*")
    }

    /// The containers of a pod that use its network, among those that `selection`, an option of `podman ps`, lets pass.
    fn list_members(&self, infra_id: &str, pod: &str, selection: &str) -> anyhow::Result<Vec<PodmanContainer>> {
        let of_pod = format!("--filter=pod={pod}");
        let after_infra = format!("--filter=since={infra_id}");
        let listed: Vec<PodmanListItem> =
            self.ask(&["ps", "--all", "--format=json", &of_pod, &after_infra, selection])?;

        let mut members = Vec::new();
        for item in listed {
            members.push(self.container(&item.id)?);
        }
        members.retain(PodmanContainer::shares_network);
        Ok(members)
    }

    /// See [`labels::allowed_by_image`].
    fn allowed_by_image(&self, container: &PodmanContainer) -> anyhow::Result<Vec<String>> {
        if !container.labels.keys().any(|key| labels::is_allow(key)) {
            return Ok(Vec::new());
        }
        Ok(labels::allowed_by_image(&container.labels, &self.image_labels(container)?).cloned().collect())
    }

    fn image_labels(&self, container: &PodmanContainer) -> anyhow::Result<BTreeMap<String, String>> {
        // A container of `--rootfs` has no image.
        if container.image.is_empty() {
            return Ok(BTreeMap::new());
        }
        let labels: Option<_> = self.ask(&["image", "inspect", "--format", "{{json .Labels}}", &container.image])?;
        Ok(labels.unwrap_or_default())
    }

    fn ask<T: DeserializeOwned>(&self, arguments: &[&str]) -> anyhow::Result<T> {
        let line = format!("`podman {}`", arguments.join(" "));
        let mut command = Command::new(&self.program);
        command.args(&self.options).args(arguments);

        let output = command::output(&mut command, &line, PODMAN_TIMEOUT)?;
        ensure!(output.status.success(), "{line} failed");
        serde_json::from_slice(&output.stdout).with_context(|| format!("cannot parse the output of {line}"))
    }
}

/// Nix puts a script in Podman's place, and renames the program. Each further wrapper appends an underscore.
fn is_podman_program(file_name: &str) -> bool {
    file_name == "podman" || file_name.trim_end_matches('_') == ".podman-wrapped"
}

/// Picks [`PODMAN_STORE_OPTIONS`] from a command line, up to the verb: the container's own command may have a `--root`.
fn store_options<'a>(arguments: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut options = Vec::new();
    let mut arguments = arguments.peekable();
    while let Some(argument) = arguments.next_if(|argument| argument.starts_with('-')) {
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (argument, arguments.next_if(|next| !next.starts_with('-') && !PODMAN_VERBS.contains(next))),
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
    fn the_containers_own_arguments_are_no_options() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        let request = |options: &str, command: &str, label: &str| {
            let labels = [(label.to_owned(), "shop".to_owned())].into();
            let create_command = words(&format!("podman run {options} busybox {command}"));
            let mut request = api::AttachWithPolicy::default();
            let container = PodmanContainer { labels, command: words(command), create_command, ..Default::default() };
            container.add_dns_and_service(&mut request).map(|()| request)
        };
        let options = "--dns 192.0.2.1 --dns-search a --dns=127.0.0.1,192.0.2.2 --add-host h:host-gateway";
        let given = request(options, "web", SERVICE_LABEL).unwrap();
        assert_eq!(given.resolvers, [1, 2].map(|n| IpAddr::from([192, 0, 2, n])));
        assert!(given.host_gateway && given.endpoint.service.as_deref() == Some("shop"));
        assert_eq!(request("-d", &format!("web {options}"), "vxmesh.team").unwrap(), api::AttachWithPolicy::default());
        assert!(request("-d", "web", "vxmesh.servce").unwrap_err().to_string().contains(SERVICE_LABEL));
    }

    #[test]
    fn podman_is_recognized_behind_the_wrappers_of_nix() {
        assert!(["podman", ".podman-wrapped", ".podman-wrapped_"].into_iter().all(is_podman_program));
        assert!(!["podman-compose", ".podman-compose-wrapped", "netavark"].into_iter().any(is_podman_program));
    }

    #[test]
    fn only_podmans_own_options_choose_the_database() {
        let options = |line: &str| store_options(line.split(' '));
        let line = "--log-level debug --root /a --runroot=/b --syslog run --rm busybox tool --root /c";
        assert_eq!(options(line), ["--root=/a", "--runroot=/b"]);
        assert!(options("--syslog run --root /c").is_empty());
    }
}
