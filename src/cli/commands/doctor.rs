//! `vxmesh doctor`: preflight checks for missing kernel features, what fails without them, and port conflicts.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anstyle::AnsiColor;
use anyhow::bail;
use clap::Args;
use serde::Serialize;

use crate::api;
use crate::cli::output::{self, FormatArg, row};
use crate::client::{Client, path};
use crate::engine::docker::checks::user_chain;
use crate::engine::features::{self, BrokenEngineFeature, Engine};
use crate::host::Error;
use crate::host::config::user_dirs::{config_of, is_users_socket};
use crate::host::config::{DaemonOptions, DaemonSettings, default_ports};
use crate::host::inspect::doctor::fallbacks::{self, FallbackFinding};
use crate::host::inspect::doctor::ports::{self, PortFinding};
use crate::host::inspect::doctor::rootless;
use crate::host::kernel::{self, KernelFinding, KernelPart};
use crate::host::os::build_profile::{UNOPTIMIZED_NOTE, is_unoptimized};

/// The kernel features that vxmesh cannot work without.
const REQUIRED_KERNEL_PARTS: [KernelPart; 2] = [KernelPart::Namespaces, KernelPart::Tun];
/// How long a daemon may take to report its ports.
const DOCTOR_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Check whether vxmesh can run here: kernel features, ports and configuration
///
/// Probes the kernel features that container networks use. Reports what would fail in vxmesh, Docker, Podman or
/// Kubernetes, which settings they need on this kernel, and where vxmesh uses a slower fallback. Also shows which
/// processes use the daemon's ports, and validates the configuration file (but not the daemon's command-line options).
///
/// No daemon is required. Without root, most checks are inconclusive, and the result applies to rootless Podman. The
/// checks change nothing, except that the kernel may load modules and Podman may initialize its storage.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh doctor
  vxmesh doctor --check && systemctl restart vxmesh
  vxmesh doctor --format json | jq -r '.failures[].feature'")]
pub(in crate::cli) struct DoctorArgs {
    /// The daemon's configuration file [default: the running daemon's, or /etc/vxmesh/vxmesh.toml; without root,
    /// ~/.config/vxmesh/vxmesh.toml]
    #[arg(long, value_name = "FILE")]
    #[allow(rustdoc::broken_intra_doc_links)] // the comment is the help, with the default in brackets
    config: Option<PathBuf>,
    /// Exit with status 1 unless vxmesh works here
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    output: FormatArg,
}

#[derive(Serialize)]
struct DoctorReport {
    /// Whether vxmesh works here; `None` if only root can find out.
    works: Option<bool>,
    /// The reasons against it, a sentence each.
    obstacles: Vec<String>,
    kernel: Vec<KernelFinding>,
    engines: Vec<Engine>,
    failures: Vec<BrokenEngineFeature>,
    /// The settings that the engines need on this kernel, a sentence for each engine.
    engine_settings: Vec<String>,
    fallbacks: Vec<FallbackFinding>,
    ports: Vec<PortFinding>,
    /// Firewall rules that do not apply to vxmesh's ports, a sentence each.
    firewall: Vec<String>,
    /// If the verdict is about a daemon without root: its limits here, each with the command that lifts it.
    rootless: Option<Vec<String>>,
    /// Whether this binary is unoptimized. That is no obstacle, and a running daemon may be another binary.
    unoptimized: bool,
}

impl DoctorArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let report = DoctorReport::examine(client, self.config);
        self.output.show(&report, &page(&report))?;

        match report.works {
            Some(false) if self.check => bail!("this host needs attention: {}", report.obstacles.join("; ")),
            None if self.check => bail!("checking whether vxmesh works here requires root: run the command as root"),
            _ => Ok(()),
        }
    }
}

impl DoctorReport {
    /// Finds out for `doctor` whether vxmesh can run on this host: probes the kernel, the container engines, the
    /// configuration and the daemon's ports. Whatever keeps vxmesh from running is an obstacle in the report. No daemon
    /// needs to be running. `config` is the value of `--config`.
    fn examine(client: &Client, config: Option<PathBuf>) -> DoctorReport {
        let mut kernel = kernel::examine(&KernelPart::ALL);
        let engines = features::installed();
        let has_docker = engines.contains(&Engine::Docker);
        let rootless_findings = examine_rootless(client, &mut kernel);
        let broken_engine_features = features::failures(&engines, &kernel);
        let engine_settings = engines.iter().filter_map(|it| features::needed_settings(*it, &kernel)).collect();

        // A daemon that root runs beside Docker has other default ports, since Swarm takes the usual ones.
        let has_docker_defaults = has_docker && rootless_findings.is_none();
        let daemon = examine_daemon(client, config, has_docker_defaults);

        let mut all_obstacles = daemon.obstacles;
        all_obstacles.extend(obstacles(&kernel, &daemon.port_conflicts));
        if let Some(found) = &rootless_findings {
            all_obstacles.extend_from_slice(&found.obstacles);
        }

        // The rules in the iptables chain DOCKER-USER do not apply to the ports of services.
        let bypassed_firewall_rules = if has_docker { user_chain::notes() } else { Vec::new() };
        let mut report = DoctorReport {
            works: None,
            obstacles: all_obstacles,
            kernel,
            engines,
            failures: broken_engine_features,
            engine_settings,
            fallbacks: daemon.fallbacks,
            ports: daemon.ports,
            firewall: bypassed_firewall_rules,
            rootless: rootless_findings.map(|found| found.limits),
            unoptimized: is_unoptimized(),
        };
        report.works = works(&report);
        report
    }
}

/// Finds the obstacles and limits of a daemon without root. Returns `None` if the question is not about such a daemon:
/// the client's socket is not this user's own, or there is no Podman. Limits do not keep the daemon from running.
fn examine_rootless(client: &Client, kernel: &mut [KernelFinding]) -> Option<rootless::RootlessFindings> {
    if is_users_socket(client.socket()) { rootless::examine(kernel) } else { None }
}

/// What `doctor` has found out about the running daemon, or about its next start.
struct DaemonFindings {
    /// What is wrong with its configuration, and that its containers have no DNS.
    obstacles: Vec<String>,
    /// The slower ways that vxmesh takes where the kernel lacks an offload or another feature.
    fallbacks: Vec<FallbackFinding>,
    ports: Vec<PortFinding>,
    /// Those of `ports` that the daemon certainly cannot bind.
    port_conflicts: Vec<PortFinding>,
}

/// Checks the daemon's configuration file, offloads and ports. `config` is the value of `--config`.
fn examine_daemon(client: &Client, config: Option<PathBuf>, has_docker_defaults: bool) -> DaemonFindings {
    // Check the configuration file even if a daemon runs: it may have been edited, and would fail the next start.
    let running: Option<api::StatusWithCodes> = client.get_soon(&path(&["status"]), DOCTOR_STATUS_TIMEOUT);
    let config_of_daemon = running.as_ref().and_then(|it| it.details.config_file.as_ref()).map(PathBuf::from);
    let (options, mut obstacles) = match options_of_next_start(client, config, config_of_daemon) {
        Ok(options) => (options, Vec::new()),
        Err(error) => (None, vec![format!("the daemon cannot start: {error}")]),
    };
    obstacles.extend(running.as_ref().and_then(missing_dns));

    let daemon = running.map(|running| running.details.status);
    let fallbacks = fallbacks::examine(daemon.as_ref().map_or(&[], |daemon| &daemon.offload));

    let mut ports = examine_ports(daemon.as_ref(), options, has_docker_defaults);
    // If this user may not connect to the daemon's socket, a taken port may well be the daemon's own.
    let is_socket_forbidden = daemon.is_none() && is_forbidden(UnixStream::connect(client.socket()));
    let port_conflicts = certain_conflicts(&mut ports, daemon.is_some(), is_socket_forbidden);
    DaemonFindings { obstacles, fallbacks, ports, port_conflicts }
}

/// The first problem by which the running daemon says that a container resolves no names.
fn missing_dns(status: &api::StatusWithCodes) -> Option<String> {
    let problem = status.problems.iter().find(|problem| problem.has_code("dns_missing"))?;
    Some(problem.problem.what.clone())
}

/// Reads the file that the user has `named` with `--config`, else that of the running daemon, else the default one.
fn options_of_next_start(
    client: &Client,
    named: Option<PathBuf>,
    of_daemon: Option<PathBuf>,
) -> Result<Option<DaemonOptions>, Error> {
    let is_named = named.is_some();
    let file = config_of(client.socket(), named.or(of_daemon));
    configured(&file, is_named)
}

/// Finds out who has the daemon's ports: those of the running daemon, else the configured ones, else the defaults.
fn examine_ports(
    daemon: Option<&api::Status>,
    options: Option<DaemonOptions>,
    is_for_docker: bool,
) -> Vec<PortFinding> {
    let ((data_port, control_port), is_behind_nat) = match (daemon, options) {
        (Some(daemon), _) => {
            ((daemon.underlay.port, daemon.cluster.control.port()), daemon.underlay.behind_nat.is_some())
        }
        (None, Some(options)) => ((options.data_port, options.gossip_port), options.behind_nat),
        (None, None) => (default_ports(is_for_docker), false),
    };

    let mut ports = ports::examine((data_port, control_port), daemon.map(|daemon| daemon.pid));
    // A host behind NAT has no control port.
    if is_behind_nat {
        ports.retain(|port| port.port == data_port);
    }
    ports
}

/// Returns the ports that the daemon certainly cannot bind. Other taken ports are marked as the daemon's, or as
/// unknown. `is_daemon_hidden` says that this user may not connect to the daemon's socket.
fn certain_conflicts(ports: &mut [PortFinding], is_daemon_running: bool, is_daemon_hidden: bool) -> Vec<PortFinding> {
    let mut conflicts = Vec::new();
    for port in ports.iter_mut().filter(|port| is_taken(port)) {
        // Only root sees the sockets of another user's process.
        if port.holder_pid.is_some() {
            conflicts.push(port.clone());
        } else if is_daemon_running {
            port.ours = true;
        } else if is_daemon_hidden || port.needs_privilege() {
            port.why = Some("only root can check this".to_owned());
        } else {
            conflicts.push(port.clone());
        }
    }
    conflicts
}

fn is_taken(port: &PortFinding) -> bool {
    !port.free && !port.ours
}

/// The options of a configuration file. `None` for a default file that is missing, and for one that this user may not
/// read.
fn configured(file: &Path, is_named: bool) -> Result<Option<DaemonOptions>, Error> {
    let is_missing = file.symlink_metadata().is_err_and(|e| e.kind() == ErrorKind::NotFound);
    if (is_missing && !is_named) || is_forbidden(File::open(file)) {
        return Ok(None);
    }
    DaemonSettings::load(file).and_then(DaemonSettings::resolve).map(Some)
}

/// Whether this user lacks a permission that the daemon has.
fn is_forbidden<T>(attempt: io::Result<T>) -> bool {
    attempt.is_err_and(|e| e.kind() == ErrorKind::PermissionDenied)
}

/// The reasons why vxmesh cannot work on this host.
fn obstacles(kernel: &[KernelFinding], ports: &[PortFinding]) -> Vec<String> {
    let mut obstacles = Vec::new();
    for finding in kernel {
        if REQUIRED_KERNEL_PARTS.contains(&finding.part) && finding.works == Some(false) {
            let why = finding.why.as_deref().unwrap_or_default();
            obstacles.push(format!("the kernel does not provide {} on this host: {why}", finding.part.name()));
        }
    }

    for port in ports.iter().filter(|port| is_taken(port)) {
        let option = if port.purpose == "containers" { "--data-port" } else { "--gossip-port" };
        let why = port.why.as_deref().unwrap_or_default();
        obstacles
            .push(format!("port {}/{} is taken: {why}; choose another port with {option}", port.port, port.protocol));
    }
    obstacles
}

fn works(report: &DoctorReport) -> Option<bool> {
    if !report.obstacles.is_empty() {
        return Some(false);
    }

    let mut required = report.kernel.iter().filter(|finding| REQUIRED_KERNEL_PARTS.contains(&finding.part));
    // A port that is taken, and no obstacle, has a holder that this user cannot see.
    let is_unknown = required.any(|finding| finding.works.is_none()) || report.ports.iter().any(is_taken);
    if is_unknown { None } else { Some(true) }
}

fn page(report: &DoctorReport) -> String {
    let mut parts = vec![kernel(&report.kernel), failures(&report.failures)];
    parts.extend(report.engine_settings.iter().map(|settings| format!("{settings}\n")));
    parts.extend(fallbacks(&report.fallbacks));
    parts.push(ports(&report.ports));
    parts.extend(report.firewall.iter().map(|note| format!("{}\n", output::escape_control(note))));
    if let Some(limits) = report.rootless.as_ref().filter(|limits| !limits.is_empty()) {
        let lines = limits.iter().map(|limit| format!("  {}\n", output::escape_control(limit)));
        parts.push(format!("Rootless limitations, and how root can remove them:\n{}", lines.collect::<String>()));
    }
    if report.unoptimized {
        parts.push(format!("{UNOPTIMIZED_NOTE}\n"));
    }
    format!("{}\n{}", verdict(report), parts.join("\n"))
}

fn verdict(report: &DoctorReport) -> String {
    let good = AnsiColor::Green.on_default().bold();
    let bad = AnsiColor::Red.on_default().bold();
    let how = if report.rootless.is_some() { " without root" } else { "" };
    match report.works {
        Some(true) => format!("{good}vxmesh works here{how}{good:#}\n"),
        None => "vxmesh may work here: run the command as root to find out\n".to_owned(),
        Some(false) => {
            let obstacles = report.obstacles.iter().map(|what| format!("  {}\n", output::escape_control(what)));
            format!("{bad}vxmesh does not work here{how}{bad:#}\n{}", obstacles.collect::<String>())
        }
    }
}

fn kernel(findings: &[KernelFinding]) -> String {
    let rows = findings
        .iter()
        .map(|finding| vec![finding.part.name().to_owned(), answer(finding.works), reason(&finding.why)]);
    output::table(&["KERNEL", "WORKS", "WHY NOT"], rows)
}

fn failures(failures: &[BrokenEngineFeature]) -> String {
    if failures.is_empty() {
        return "No known failures affect the container engines installed here.\n".to_owned();
    }

    let rows = failures.iter().map(|failure| {
        let instead = failure.instead.unwrap_or("-");
        row([failure.feature, failure.lacks.name(), &answer(Some(failure.silent)), instead])
    });
    let mut text = output::table(&["FAILS HERE", "LACKS", "SILENT", "INSTEAD"], rows);
    if failures.iter().any(|failure| failure.silent) {
        text += "Silent: the commands succeed, but no traffic arrives.\n";
    }
    text
}

fn fallbacks(fallbacks: &[FallbackFinding]) -> Option<String> {
    if fallbacks.is_empty() {
        return None;
    }
    let rows = fallbacks.iter().map(|fallback| row([fallback.feature, fallback.since, fallback.instead]));
    let table = output::table(&["NOT USED", "SINCE LINUX", "FALLBACK"], rows);
    Some(table + "These features are unavailable; `--format json` shows why.\n")
}

fn ports(ports: &[PortFinding]) -> String {
    let rows = ports.iter().map(|port| {
        let state = match port {
            PortFinding { free: true, .. } => "free".to_owned(),
            PortFinding { ours: true, .. } => "used by the daemon".to_owned(),
            _ => output::highlight(reason(&port.why)),
        };
        vec![format!("{}/{}", port.port, port.protocol), port.purpose.to_owned(), state]
    });
    output::table(&["PORT", "FOR", "STATE"], rows)
}

fn answer(yes: Option<bool>) -> String {
    match yes {
        Some(true) => "yes",
        Some(false) => "no",
        None => "?",
    }
    .to_owned()
}

/// As much of a reason as fits a line of 80 characters; the JSON has all of it.
fn reason(why: &Option<String>) -> String {
    const MAX_REASON_COLUMNS: usize = 50;
    let why = why.as_deref().unwrap_or("-");
    match why.char_indices().nth(MAX_REASON_COLUMNS) {
        Some(_) => why.chars().take(MAX_REASON_COLUMNS - 1).chain(['…']).collect(),
        None => why.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_controlplane::tables::Protocol;

    fn report(missing: &[KernelPart], engines: &[Engine]) -> DoctorReport {
        let kernel = KernelPart::ALL.map(|part| {
            let works = !missing.contains(&part);
            let why = (!works).then(|| "Operation not supported (os error 95)".to_owned());
            KernelFinding { part, works: Some(works), why }
        });
        let failures = features::failures(engines, &kernel);
        let why = Some("a-long-program- (process 4194304) has it".to_owned());
        let port = |why: Option<String>| {
            let (port, protocol, purpose) = (4790, Protocol::Udp, "containers");
            PortFinding { port, protocol, purpose, free: why.is_none(), why, ours: false, holder_pid: None }
        };
        let ports = vec![port(None), port(why)];
        let obstacles = obstacles(&kernel, &ports);
        let (kernel, engines) = (kernel.into(), engines.into());
        let (fallbacks, firewall, rootless) = (Vec::new(), Vec::new(), None);
        let report = DoctorReport {
            works: None,
            obstacles,
            kernel,
            engines,
            failures,
            engine_settings: Vec::new(),
            fallbacks,
            ports,
            firewall,
            rootless,
            unoptimized: false,
        };
        DoctorReport { works: works(&report), ..report }
    }

    /// The page without colours.
    fn plain(report: &DoctorReport) -> String {
        anstream::adapter::strip_str(&page(report)).to_string()
    }

    #[test]
    fn the_first_line_says_whether_vxmesh_works() {
        let mut good = report(&[KernelPart::Veth, KernelPart::Vxlan], &[Engine::Vxmesh]);
        good.ports.pop();
        good.obstacles = obstacles(&good.kernel, &good.ports);
        good.works = works(&good);
        assert!(plain(&good).starts_with("vxmesh works here\n\n"));
        let bad = plain(&report(&[KernelPart::Tun], &[Engine::Vxmesh]));
        assert!(bad.starts_with("vxmesh does not work here\n  the kernel does not provide tun"), "{bad}");
        good.kernel[1].works = None;
        good.works = works(&good);
        assert!(plain(&good).starts_with("vxmesh may work here: run the command as root"));
    }

    #[test]
    fn the_page_names_what_fails_and_what_to_use_instead() {
        let page = plain(&report(&[KernelPart::IpVs], &[Engine::Vxmesh, Engine::Docker]));
        let expected = "\
vxmesh does not work here
  port 4790/udp is taken: a-long-program- (process 4194304) has it; choose another port with --data-port

KERNEL       WORKS   WHY NOT
namespaces   yes     -
tun          yes     -
veth         yes     -
bridge       yes     -
nat          yes     -
vxlan        yes     -
ip_vs        no      Operation not supported (os error 95)
esp          yes     -

FAILS HERE                    LACKS   SILENT   INSTEAD
docker service: virtual IPs   ip_vs   yes      -d vxmesh:swarm
docker service: --publish     ip_vs   yes      -d vxmesh:swarm
Silent: the commands succeed, but no traffic arrives.

PORT       FOR          STATE
4790/udp   containers   free
4790/udp   containers   a-long-program- (process 4194304) has it
";
        assert_eq!(page, expected);
    }

    #[test]
    fn an_unoptimized_build_adds_a_note_and_changes_nothing_else() {
        let optimized = report(&[], &[Engine::Vxmesh]);
        let expected = format!("{}\n{UNOPTIMIZED_NOTE}\n", plain(&optimized));
        assert_eq!(plain(&DoctorReport { unoptimized: true, ..optimized }), expected);
    }

    #[test]
    fn each_fallback_has_a_line_of_80_columns_at_most() {
        use vxmesh_datapath::workers::fallback::KernelFeature;
        let fallbacks = KernelFeature::ALL.map(|feature| FallbackFinding::of(feature, "refused")).into();
        let page = plain(&DoctorReport { fallbacks, ..report(&[], &[Engine::Vxmesh]) });
        for feature in KernelFeature::ALL {
            let line = page.lines().find(|line| line.starts_with(feature.name())).unwrap();
            assert!(line.ends_with(feature.fallback()) && line.len() <= 80, "{line}");
        }
    }

    #[test]
    fn every_line_fits_80_columns() {
        let engines = [Engine::Vxmesh, Engine::Docker, Engine::Podman, Engine::Kubernetes];
        for part in KernelPart::ALL {
            let page = plain(&report(&[part], &engines));
            // The sentences at the top are whole.
            for line in page.lines().skip_while(|line| !line.is_empty()) {
                assert!(line.chars().count() <= 80, "{line}");
            }
        }
        assert_eq!(reason(&Some("é".repeat(51))).chars().count(), 50);
        assert_eq!(reason(&Some("é".repeat(50))), "é".repeat(50));
    }

    #[test]
    fn a_kernel_with_everything_has_no_table_of_failures() {
        let page = page(&report(&[], &[Engine::Vxmesh, Engine::Docker]));
        assert!(page.contains("\nNo known failures affect the container engines installed here.\n"));
    }
}
