//! `vxmesh run`: runs a command in a network namespace of its own, under rules.
//!
//! ```text
//! vxmesh run                       user and mount namespaces, with a tmpfs for all state
//!   +- init - vxmesh daemon - edge   a PID namespace; absent with --network
//!   +- init - the command            PID, mount and network namespaces
//! ```
//!
//! Each init exits when its socket to this process closes, and the kernel then ends its PID namespace. So nothing is
//! left, however this process ends.
//!
//! | file | what it does |
//! | --- | --- |
//! | `capabilities` | gets them for the daemon and the inits, and keeps them from the command |
//! | `child` | starts an init, passes signals to it, and waits |
//! | `init`, `process_ids` | the first process of a PID namespace; the ids of the others |
//! | `signal_relay` | lets each signal reach the command once |
//! | `survey` | asks `socket_search`, `ssh_config` and `account` about the host |
//! | `sandbox` | confines the command: `hidden_sockets`, `hidden_directories`, `resolv_conf`, `seccomp` |
//! | `mounts` | the state's tmpfs, /proc, bind mounts |
//! | `own_daemon` | the daemon for this one command |
//! | `target_list`, `allow_file` | reads lists of targets; reads and writes the file of `--allow-file` |
//! | `network` | sets up all of the following |
//! | `rules`, `hosts_file`, `short_names` | localhost, the names of /etc/hosts, and those without a dot in rules |
//! | `host_network` | whether an address is the host's, or on the internet |
//! | `host_ports`, `proxy`, `relay` | `--host-port` and `--publish`; the HTTP proxy; their connections |
//! | `drain`, `relayed_connection` | waits for the command's last bytes; what a relay holds of them |
//! | `follower`, `endpoint`, `localhost_watch` | collects refusals: from the daemon, and at the command's localhost |
//! | `verdict` | which refusals fail a job |
//! | `advice`, `summary`, `learning` | the option for each refusal; the summary; `--learn` |
//! | `engine_client` | the summary's line for `docker` and the like, whose socket is hidden |
//! | `refusal_log`, `output_file` | `--log`; writes where the command can put links |
//! | `background` | starts their threads |

mod account;
mod advice;
mod allow_file;
mod background;
mod capabilities;
mod child;
mod drain;
mod endpoint;
mod engine_client;
mod follower;
mod hidden_directories;
mod hidden_sockets;
mod host_network;
mod host_ports;
mod hosts_file;
mod init;
mod learning;
mod localhost_watch;
mod mounts;
mod network;
mod output_file;
mod own_daemon;
mod process_ids;
mod proxy;
mod refusal_log;
mod relay;
mod relayed_connection;
mod resolv_conf;
mod rules;
mod sandbox;
mod seccomp;
mod short_names;
mod signal_relay;
mod socket_search;
mod ssh_config;
mod summary;
mod survey;
mod target_list;
mod verdict;

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use nix::unistd::getegid;
use vxmesh_datapath::core::policy::parse_targets;

use self::allow_file::{AllowFile, LearnedFile, mistaken_file_warning};
use self::child::InitChild;
use self::drain::{Drain, DrainOutcome};
use self::follower::Summary;
pub(crate) use self::init::InitArgs;
use self::init::{PROGRAM_NOT_FOUND, PROGRAM_UNUSABLE};
use self::network::{CommandNetwork, CommandPolicy, NetworkArgs};
use self::own_daemon::{OWN_NETWORK, OwnDaemon};
use self::survey::{HostSurvey, SurveyChild};
use self::target_list::{FileLists, allowed_targets, ignored_targets, targets};
use crate::api::{self, Action, Direction, RuleSpec};
use crate::client::Client;
use crate::host::config::user_dirs;
use crate::host::os::stderr;
use crate::host::sandbox::netns::Namespace;

/// The status for a failure of vxmesh itself, as env(1) and `docker run` have it.
const RUN_FAILED: i32 = 125;
/// The status of `--fail-on-refusal`. timeout(1) has 124.
const SOMETHING_REFUSED: i32 = 123;
/// An allowlist with only this target opens nothing: no packet is forwarded to that address.
const NO_SERVER: &str = "0.0.0.0";

/// Run a command with a network allowlist, or on a vxmesh network
///
/// The allowlist covers every program and protocol. Neither root nor a daemon is required. The command keeps its user,
/// terminal, signals and exit status. When it exits, refused connections are listed on stderr and any leftover
/// processes are killed.
///
/// If $https_proxy, $http_proxy or $all_proxy specifies an HTTP proxy, the command gets a local proxy that enforces the
/// rules and forwards allowed requests.
///
/// Files are not protected: the command can read and change anything you can. However, /run and any Unix sockets
/// listening at startup are hidden, because sockets like Docker's or tmux's could bypass the rules.
///
/// The exit status is 125 if vxmesh fails, 126 if the program cannot be run, and 127 if it is not found.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh run --allow pypi.org:443,files.pythonhosted.org:443 -- pip install requests
  vxmesh run --learn -- npm ci
  vxmesh run --allow-file allow.txt --fail-on-refusal -- make test
  vxmesh run --allow api.example.com:443 --host-port 11434 -- agent
  vxmesh run --allow registry.npmjs.org:443 --publish 5173 --log refused.json -- npm run dev
  vxmesh run --allow github.com:22 --keep-socket \"$SSH_AUTH_SOCK\" -- git pull
  sudo vxmesh run --network blue -- psql -h db")]
pub(crate) struct RunArgs {
    /// Allow connections to these targets only; see `vxmesh policy allow --help`
    #[arg(long, value_name = "TARGET", value_parser = allowed_targets)]
    allow: Vec<String>,
    /// Allow the targets in this file, one per line; --learn appends new ones
    #[arg(long, value_name = "FILE")]
    allow_file: Option<PathBuf>,
    /// Refuse connections to these targets, such as `private`
    #[arg(long, value_name = "TARGET", value_parser = targets)]
    deny: Vec<String>,
    /// Print the --allow list that the command needs; only unlisted host ports are blocked
    #[arg(long, conflicts_with_all = ["allow", "deny"])]
    learn: bool,
    /// Exit with status 123 if anything was refused, even if the command ignored it
    #[arg(long, conflicts_with = "learn")]
    fail_on_refusal: bool,
    /// Exclude these targets from --fail-on-refusal and --learn, without allowing them
    #[arg(long, value_name = "TARGET", value_parser = ignored_targets)]
    ignore_refusal: Vec<String>,
    /// Attach the command to this network through the host's daemon; requires root
    #[arg(long)]
    network: Option<String>,
    /// Make the command a backend of this service on --network
    #[arg(long, requires = "network")]
    service: Option<String>,
    /// The command's name on --network, for DNS and rules
    #[arg(long, requires = "network")]
    name: Option<String>,
    #[command(flatten)]
    forwarding: NetworkArgs,
    /// Let the command use this Unix socket, whose server can bypass the rules (repeatable)
    #[arg(long, value_name = "PATH")]
    keep_socket: Vec<PathBuf>,
    /// Also block Unix sockets not found at startup; requires Linux 7.1 and prevents mounting
    #[arg(long)]
    strict_sockets: bool,
    /// The program and its arguments
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl RunArgs {
    /// Ends the process as the command has ended. `socket` is the global option.
    pub(crate) fn run(self, socket: Option<PathBuf>) -> ! {
        match self.supervise(socket) {
            Ok(status) => child::exit_as(status),
            Err(error) => fail(error),
        }
    }

    /// Does the work of `run`: builds a sandbox with its own network namespace and firewall rules, runs the user's
    /// command in it, and prints the connections that were refused. Returns the status to exit with.
    fn supervise(&self, socket: Option<PathBuf>) -> anyhow::Result<ExitStatus> {
        // With `--network`, the host's daemon serves the command. Otherwise it gets one of its own.
        let uses_host_daemon = self.network.is_some();
        let file = self.read_allow_file()?;
        // This checks the rules, the forwarded ports and the user's HTTP proxies, before anything is started.
        let mut command_net = CommandNetwork::prepare(&self.forwarding, self.policy(&file.lists)?, uses_host_daemon)?;
        let init_options = self.init_options()?;
        let learned_path = self.allow_file.as_deref().filter(|_| self.learn);
        let learned_file = learned_path.map(|path| LearnedFile::open(path, file)).transpose()?;
        let host_socket = socket.unwrap_or_else(user_dirs::default_socket);

        // A child process surveys the host, for example for the unix sockets to hide from the command. It must start
        // now, since it could not inspect other processes from inside the namespaces that follow.
        let survey = SurveyChild::spawn()?;
        // Unless the host's daemon is used, this enters a new user namespace.
        capabilities::obtain(uses_host_daemon)?;
        let state_directory = mounts::private_directory()?;
        let namespace = new_network_namespace()?;
        let daemon = if uses_host_daemon {
            ServingDaemon::of_host(host_socket, &namespace)?
        } else {
            ServingDaemon::start_own(&state_directory, &namespace)?
        };
        let mut variables = command_net.open_localhost_ports(&namespace)?;
        variables.extend(capabilities::fakeroot_variable());

        // Start the sandbox's init process, which reads the survey, and holds the command back until `init.run()`.
        survey.save(&state_directory)?;
        if let Some(copy) = &command_net.hosts_copy {
            fs::write(state_directory.join(hosts_file::HOSTS_COPY), copy)?;
        }
        let control_socket = state_directory.join("command");
        let mut init = InitChild::spawn(&namespace, &control_socket, &init_options, &self.command, &variables, None)?;

        // The command may run once its network interface (the endpoint) has the rules, and a thread collects refusals.
        let client = &daemon.client;
        let endpoint = self.attach(client, &daemon.netns_path, &command_net.rules.specs)?;
        let follower = command_net.start_network_services(&namespace, client, &endpoint)?;
        let status = init.run()?;
        let is_interrupted = init.was_told_to_exit || status.signal().is_some();
        // The end of the init also ends the processes that the command has left behind.
        drop(init);

        let relays = &command_net.relays;
        let drain = Drain {
            namespace: &namespace,
            relays,
            client,
            endpoint: &endpoint.id,
            is_interrupted,
            has_command_failed: !status.success(),
        };
        let drained = drain.run();
        let summary = follower.finish();
        print_summary(&summary, &drained, daemon.own.as_ref());
        if uses_host_daemon {
            // Detach at once. If this fails, the host's daemon does it a second after this process has ended.
            _ = client.detach_exited(&endpoint.id);
        }
        // `docker run` has the statuses 126 and 127 too.
        if status.code().is_some_and(|code| code != 0) {
            self.print_hidden_engine(&state_directory);
        }
        // A signal is no failure of the command's own, and a program that cannot start has missed no socket.
        if status.code().is_some_and(|code| ![0, PROGRAM_UNUSABLE, PROGRAM_NOT_FOUND].contains(&code)) {
            summary::print(&hidden_sockets::advice(surveyed_sockets(&state_directory), &self.keep_socket));
            summary::print(&command_net.proxy_password_advice());
        }
        if let Some(file) = learned_file {
            file.write(summary.learned.as_ref().context("nothing was learned for --allow-file: try again")?)?;
        }
        Ok(self.final_status(status, &summary, &drained))
    }

    /// The command's status, unless that would hide lost data, or a refusal from a job that asks for them.
    fn final_status(&self, of_command: ExitStatus, summary: &Summary, drained: &DrainOutcome) -> ExitStatus {
        if let Some(signal) = drained.signal {
            return ExitStatus::from_raw(signal);
        }

        let is_in_doubt = summary.is_log_file_wrong || (self.fail_on_refusal && summary.failure.is_some());
        let code = match of_command.code() {
            Some(_) if self.fail_on_refusal && summary.has_refusals => SOMETHING_REFUSED,
            Some(0) if is_in_doubt || drained.loss.is_some() => RUN_FAILED,
            // A death by a signal is always passed on, or Ctrl-C would not end the calling script.
            _ => return of_command,
        };
        ExitStatus::from_raw(libc::W_EXITCODE(code, 0))
    }

    fn print_hidden_engine(&self, state_directory: &Path) {
        let Some(program) = self.command.first() else { return };
        let advice = engine_client::advice(program, &surveyed_sockets(state_directory), &self.keep_socket);
        summary::print(advice.as_slice());
    }

    /// The options by which the command's init confines it.
    fn init_options(&self) -> anyhow::Result<Vec<OsString>> {
        let mut options: Vec<OsString> = vec!["--confine".into()];
        options.extend(["--last-pid".into(), process_ids::choose_last().to_string().into()]);

        for kept in &self.keep_socket {
            if !fs::metadata(kept).is_ok_and(|found| found.file_type().is_socket()) {
                bail!("{kept:?} is not a unix socket: --keep-socket expects the path of a socket");
            }
            options.extend(["--keep-socket".into(), std::path::absolute(kept)?.into()]);
        }

        if self.strict_sockets {
            sandbox::check_strict_sockets()?;
            options.push("--strict-sockets".into());
        }
        Ok(options)
    }

    /// Gives the command's network namespace an endpoint, together with its rules.
    fn attach(&self, client: &Client, netns: &Path, rules: &[RuleSpec]) -> anyhow::Result<api::Endpoint> {
        // Unlike a process id, this is unique among hosts.
        let random_name = format!("run-{:08x}", getrandom::u32()?);
        let attach = api::Attach {
            network: self.network.clone().unwrap_or_else(|| OWN_NETWORK.to_owned()),
            sandbox: api::Sandbox::Netns(netns.display().to_string()),
            name: Some(self.name.clone().unwrap_or(random_name)),
            service: self.service.clone(),
            ..Default::default()
        };

        let request = api::AttachWithPolicy { rules: rules.to_vec(), ..attach.into() };
        let endpoint = client.attach_with_policy(&request)?;
        stderr::report("warning", &endpoint.warnings);
        Ok(endpoint)
    }

    fn read_allow_file(&self) -> anyhow::Result<AllowFile> {
        match &self.allow_file {
            // `--learn` creates a missing file later, and refuses one that is not a regular file.
            Some(path) if !self.learn || path.is_file() => AllowFile::read(path),
            _ => Ok(AllowFile::default()),
        }
    }

    fn policy(&self, file: &FileLists) -> anyhow::Result<CommandPolicy> {
        let mut ignored = Vec::new();
        for list in self.ignore_refusal.iter().chain(&file.ignored) {
            ignored.extend(parse_targets(list).map_err(anyhow::Error::msg)?);
        }
        let learned_before = if self.learn { Some(egress_rules(Action::Allow, &file.allowed)) } else { None };
        Ok(CommandPolicy { rules: self.rules(file)?, learned_before, ignored })
    }

    /// Builds the command's egress rules from `--allow`, `--allow-file` and `--deny`. Fails if the command is missing,
    /// or if no option says what it may reach.
    fn rules(&self, file: &FileLists) -> anyhow::Result<Vec<RuleSpec>> {
        if self.command.is_empty() {
            bail!("the command is missing: put it after --, as in `vxmesh run --allow pypi.org:443 -- make`");
        }

        let warnings: Vec<_> = self.allow.iter().chain(&self.deny).filter_map(|it| mistaken_file_warning(it)).collect();
        stderr::report("warning", &warnings);

        let mut allowed = self.allow.clone();
        if self.allow_file.is_some() && !self.learn {
            allowed.extend_from_slice(&file.allowed);
            // An empty file is an allowlist too. Without any `allow`, everything would be open.
            if allowed.is_empty() {
                allowed.push(NO_SERVER.to_owned());
            }
        }

        // A command with only forwarded ports gets an allowlist that opens nothing else.
        if allowed.is_empty() && self.deny.is_empty() && !self.learn && self.network.is_none() {
            if !self.forwarding.has_ports() {
                bail!("no rules were given: add --allow TARGET, --learn to discover the targets, or --network NETWORK");
            }
            allowed.push(NO_SERVER.to_owned());
        }

        Ok([egress_rules(Action::Allow, &allowed), egress_rules(Action::Deny, &self.deny)].concat())
    }
}

/// The sockets that were found on the host. They only serve advice, so an error must not replace the
/// command's status.
fn surveyed_sockets(state_directory: &Path) -> Vec<PathBuf> {
    let Ok(survey) = HostSurvey::load(state_directory) else { return Vec::new() };
    survey.sockets.into_iter().map(Into::into).collect()
}

fn egress_rules(action: Action, lists: &[String]) -> Vec<RuleSpec> {
    lists.iter().map(|list| RuleSpec::new(action, Direction::Egress, list)).collect()
}

/// The daemon that routes the command's traffic.
struct ServingDaemon {
    client: Arc<Client>,
    /// `None` for the host's daemon.
    own: Option<OwnDaemon>,
    /// The path by which the daemon opens the command's network namespace.
    netns_path: PathBuf,
}

impl ServingDaemon {
    fn of_host(socket: PathBuf, namespace: &Namespace) -> anyhow::Result<ServingDaemon> {
        let netns_path = namespace.path();
        Ok(ServingDaemon { client: Arc::new(Client::new(socket)?), own: None, netns_path })
    }

    fn start_own(state_directory: &Path, namespace: &Namespace) -> anyhow::Result<ServingDaemon> {
        // From its PID namespace, the daemon does not see this process in /proc.
        let netns_path = mounts::pin_namespace(namespace, state_directory)?;
        let (daemon, client) = OwnDaemon::start(state_directory)?;
        Ok(ServingDaemon { client: Arc::new(client), own: Some(daemon), netns_path })
    }
}

/// Reports a failure of vxmesh itself, and exits. A usage error is one too, since the command may have the status 2.
pub(crate) fn fail(error: anyhow::Error) -> ! {
    stderr::print_error(&format!("{error:#}"));
    std::process::exit(RUN_FAILED)
}

fn new_network_namespace() -> anyhow::Result<Namespace> {
    let namespace = Namespace::new().context("cannot create a network namespace")?;
    // Let the command open ICMP sockets for ping without CAP_NET_RAW. A kernel may lack this sysctl.
    _ = namespace.run_io(|| fs::write("/proc/sys/net/ipv4/ping_group_range", format!("{0} {0}", getegid())));
    Ok(namespace)
}

/// Prints what was refused or not acknowledged. A failure is only printed, so that `run` can still exit with the
/// command's status.
fn print_summary(summary: &Summary, drained: &DrainOutcome, own_daemon: Option<&OwnDaemon>) {
    summary::print(&summary.lines);
    summary::print(drained.warning.as_slice());
    summary::print(drained.loss.as_slice());
    if let Some(error) = drained.failure.as_ref().or(summary.failure.as_ref()) {
        // If the command's own daemon has failed, that is the cause to report.
        let cause = own_daemon.and_then(OwnDaemon::failure);
        stderr::print_error(&format!("{:#}", cause.as_ref().unwrap_or(error)));
    }
}
