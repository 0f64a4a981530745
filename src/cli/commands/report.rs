//! `vxmesh report`: one archive for a bug report.
//!
//! Each part is the output of a command, so the archive shows what the user sees, and a part that fails or hangs does
//! not take the others with it. No part reads the state or the token's file, and none lists the labels of networks
//! and containers, in which users keep passwords.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::Value;

use crate::cli::output;
use crate::client::{Client, path};
use crate::host::config::DaemonSettings;
use crate::host::config::user_dirs::{config_of, is_users_socket};
use crate::host::os::redact::without_tokens;

/// The files that are the output of this binary, each with the arguments.
const OWN_COMMANDS: &[(&str, &str)] = &[
    ("version.txt", "version"),
    ("status.txt", "status --all"),
    ("status.json", "status --format json"),
    ("nodes.txt", "node ls"),
    ("cluster.json", "cluster inspect --format json"),
    ("events.txt", "events"),
    ("networks.txt", "network ls"),
    ("services.txt", "service ls"),
    ("rules.txt", "policy ls"),
    ("endpoints.txt", "endpoint ls --all"),
];

/// The files that are the output of other programs, if the host has them.
const HOST_COMMANDS: &[(&str, &str)] = &[
    ("host/kernel.txt", "uname -a"),
    ("host/os-release.txt", "cat /etc/os-release"),
    ("host/addresses.txt", "ip address"),
    ("host/routes.txt", "ip route"),
    ("host/routes6.txt", "ip -6 route"),
    ("host/journal.txt", "journalctl --unit vxmesh --lines 2000 --no-pager --output short-iso"),
];

/// Create an archive for a bug report, without keys or tokens
///
/// The archive contains the output of `version`, `status`, `doctor`, `events` and the `ls` commands. It also records
/// the effective configuration, recent journal entries, and the host's kernel, addresses and routes. It includes names
/// and addresses, but no keys, tokens or packets. If the daemon is down, the archive is incomplete. Prints the
/// archive's path.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh report
  vxmesh report --output /tmp/host-a.tar.gz
  ssh host-b sudo vxmesh report --output - >host-b.tar")]
pub(in crate::cli) struct ReportArgs {
    /// The output file, or - for stdout; compressed if the name ends in .gz or .tgz
    /// [default: vxmesh-report-HOST-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The configuration file to include if the daemon is down; a running daemon reports its own settings
    /// [default: /etc/vxmesh/vxmesh.toml; without root, ~/.config/vxmesh/vxmesh.toml]
    #[arg(long, value_name = "FILE")]
    #[allow(rustdoc::broken_intra_doc_links)] // the comment is the help, with the default in brackets
    config: Option<PathBuf>,
}

/// A file of the archive.
struct ReportPart {
    name: &'static str,
    text: String,
    /// Why the text is missing, or incomplete.
    failure: Option<String>,
}

impl ReportPart {
    fn failed(name: &'static str, why: String) -> ReportPart {
        ReportPart { name, text: String::new(), failure: Some(why) }
    }
}

impl ReportArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let is_stdout = self.output.as_deref() == Some(Path::new("-"));
        ensure!(
            !is_stdout || !io::stdout().is_terminal(),
            "cannot write an archive to a terminal: redirect the output"
        );

        let (mut parts, of_host) = output::with_progress("Collecting", || self.collect(client));
        // A host need not have `ip` or `journalctl`, so their failures get no warning.
        warn_of_failures(&parts);
        parts.extend(of_host);

        let now = SystemTime::now();
        let parts = with_failures(parts);
        let directory = directory_name(now);
        let archive = archive(&directory, &parts, now).context("cannot build the archive")?;

        let file = match self.output {
            _ if is_stdout => return io::stdout().write_all(&archive).context("cannot write to stdout"),
            Some(file) => write_named_file(file, archive)?,
            None => write_new_file(&directory, archive)?,
        };
        output::print(&output::lines([file.to_string_lossy()]))
    }

    /// Gathers the contents of a diagnostic report: runs vxmesh's own commands, such as `status`, and the host's, such
    /// as `ip address`, all in parallel. The output of each is one part of the report, under a file name.
    ///
    /// Returns first the parts about vxmesh, which include its configuration, and second those about the host.
    fn collect(&self, client: &Client) -> (Vec<ReportPart>, Vec<ReportPart>) {
        let is_rootless = is_users_socket(client.socket());
        let config_file = config_of(client.socket(), self.config.clone());
        let mut doctor = own_command(client, "doctor");
        if let Some(named) = &self.config {
            doctor.arg("--config").arg(named);
        }

        thread::scope(|scope| {
            let mut own_threads = Vec::new();
            for &(name, arguments) in OWN_COMMANDS {
                let command = own_command(client, arguments);
                own_threads.push(scope.spawn(move || output_of(name, command)));
            }
            own_threads.push(scope.spawn(move || output_of("doctor.txt", doctor)));

            let mut host_threads = Vec::new();
            for &(name, line) in HOST_COMMANDS {
                let command = host_command(line, is_rootless);
                host_threads.push(scope.spawn(move || output_of(name, command)));
            }

            let configuration = configuration(client, &config_file);
            // `flat_map` leaves out the part of a thread that has panicked.
            let of_vxmesh = own_threads.into_iter().flat_map(|thread| thread.join()).chain([configuration]).collect();
            let of_host = host_threads.into_iter().flat_map(|thread| thread.join()).collect();
            (of_vxmesh, of_host)
        })
    }
}

/// Writes the archive to the file of `--output`, compressed if its name says so.
fn write_named_file(file: PathBuf, archive: Vec<u8>) -> anyhow::Result<PathBuf> {
    let is_gzip = file.extension().is_some_and(|extension| extension == "gz" || extension == "tgz");
    let bytes = if is_gzip {
        gzip(&archive).context("cannot run gzip; use --output with a name ending in .tar")?
    } else {
        archive
    };
    fs::write(&file, bytes).with_context(|| cannot_write(&file))?;
    Ok(file)
}

/// Writes the archive to a new file in the working directory, compressed if the host has gzip.
fn write_new_file(stem: &str, archive: Vec<u8>) -> anyhow::Result<PathBuf> {
    let (extension, bytes) = match gzip(&archive) {
        Ok(compressed) => ("tar.gz", compressed),
        Err(_) => ("tar", archive),
    };
    let file = PathBuf::from(format!("{stem}.{extension}"));
    // O_EXCL: in /tmp, another user can put a symlink at a name that is easy to guess.
    File::create_new(&file).and_then(|mut file| file.write_all(&bytes)).with_context(|| cannot_write(&file))?;
    Ok(file)
}

fn cannot_write(file: &Path) -> String {
    format!("cannot write {}; choose another path with --output", file.display())
}

fn own_command(client: &Client, arguments: &str) -> Command {
    // This binary, even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("vxmesh").arg("--socket").arg(client.socket()).args(arguments.split(' '));
    command
}

/// A line of [`HOST_COMMANDS`]. A daemon without root has its journal in a user unit.
fn host_command(line: &str, is_rootless: bool) -> Command {
    let mut words = line.split(' ').map(|word| if word == "--unit" && is_rootless { "--user-unit" } else { word });
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

fn output_of(name: &'static str, mut command: Command) -> ReportPart {
    let output = match command.stdin(Stdio::null()).env("NO_COLOR", "1").output() {
        Ok(output) => output,
        Err(error) => return ReportPart::failed(name, format!("cannot run the command: {error}")),
    };

    // stderr counts after a success too: `events` names there the hosts that have not answered.
    let stderr = String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("vxmesh: ").replace('\n', "; ");
    let failure = if !stderr.is_empty() {
        Some(stderr)
    } else if !output.status.success() {
        Some(output.status.to_string())
    } else {
        None
    };
    ReportPart { name, text: String::from_utf8_lossy(&output.stdout).into_owned(), failure }
}

/// Builds the report's `config.toml` from the running daemon's options, or else from those that `file` gives. The file
/// itself is not copied, so its comments stay out of the report.
fn configuration(client: &Client, file: &Path) -> ReportPart {
    let name = "config.toml";
    let (source, settings) = match client.get::<BTreeMap<String, Value>>(&path(&["config"])) {
        Ok(settings) => ("The running daemon's settings.".to_owned(), Ok(settings)),
        Err(_) if matches!(file.try_exists(), Ok(false)) => {
            let source =
                format!("The daemon did not report its settings, and {file:?} does not exist: these are the defaults.");
            (source, DaemonSettings::default().resolve().map(|options| options.by_key()))
        }
        Err(_) => {
            let source = format!(
                "The daemon did not report its settings: this is {file:?} plus the defaults, without command-line \
                 options."
            );
            (source, DaemonSettings::load(file).and_then(DaemonSettings::resolve).map(|options| options.by_key()))
        }
    };
    let settings = match settings {
        Ok(settings) => settings,
        Err(error) => return ReportPart::failed(name, error.to_string()),
    };

    let mut text = format!("# {source}\n");
    for (key, value) in &settings {
        text += &match value {
            Value::Null => format!("# {key} is not set\n"),
            value => format!("{key} = {value}\n"),
        };
    }
    ReportPart { name, text, failure: None }
}

/// A line on stderr for each reason.
fn warn_of_failures(parts: &[ReportPart]) {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for part in parts {
        if let Some(why) = &part.failure {
            by_reason.entry(why).or_default().push(part.name);
        }
    }

    for (why, names) in by_reason {
        let why = output::escape_control(&without_tokens(why));
        anstream::eprintln!("warning: the report has incomplete data for {}: {why}", names.join(", "));
    }
}

/// Replaces the parts that have failed by a list of the reasons.
fn with_failures(mut parts: Vec<ReportPart>) -> Vec<ReportPart> {
    let mut reasons = String::new();
    for part in &parts {
        if let Some(why) = &part.failure {
            reasons += &format!("{}: {why}\n", part.name);
        }
    }

    parts.retain(|part| part.failure.is_none() || !part.text.is_empty());
    if !reasons.is_empty() {
        parts.push(ReportPart { name: "missing.txt", text: reasons, failure: None });
    }
    parts
}

fn directory_name(now: SystemTime) -> String {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let host = host.to_string_lossy().replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    // tar takes a name with a colon for that of a remote file.
    let time = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
    format!("vxmesh-report-{host}-{time}")
}

fn archive(directory: &str, parts: &[ReportPart], now: SystemTime) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for part in parts {
        let text = without_tokens(&part.text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs());
        archive.append_data(&mut header, format!("{directory}/{}", part.name), text.as_bytes())?;
    }
    archive.into_inner()
}

/// Compresses with the host's gzip: bug trackers refuse plain tar files, and nothing else here needs a compressor.
fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut gzip = Command::new("gzip").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let stdin = gzip.stdin.take();
    let output = thread::scope(|scope| {
        // Only a gzip that has failed stops reading, and its exit status says so.
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(bytes)));
        gzip.wait_with_output()
    })?;
    if output.status.success() { Ok(output.stdout) } else { Err(io::Error::other(output.status.to_string())) }
}
