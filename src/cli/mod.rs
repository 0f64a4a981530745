//! The command line (CLI): one file for each verb, each a thin client of the HTTP API ([`crate::api`]) on the daemon's
//! Unix socket.
//!
//! | module | what it is for |
//! | --- | --- |
//! | `commands` | the verbs that users type |
//! | `internal` | the verbs that only the daemon or Docker runs |
//! | `args` | parsers of option values, shell completion, tips for unknown verbs |
//! | `output` | tables, JSON and templates on stdout; failures and the log on stderr; the layout of `--help` |
//!
//! Exit status: 0 for success, 1 for a failure (a sentence on stderr says what), 2 for a usage error, 78 if the daemon
//! cannot start until somebody changes its configuration or its state. `run` has the status of its command.

mod args;
mod commands;
mod internal;
mod output;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};
use vxmesh_datapath::core::limits::abridge::abridge;

use crate::client::Client;
use crate::engine::{cni, netavark};
use crate::host::Error;
use crate::host::config::LogFormat;
use crate::host::config::user_dirs;
use crate::run;

const CLI_EXAMPLES: &str = "\
Examples:
  vxmesh daemon --advertise eth0
  vxmesh cluster token
  vxmesh network create web --subnet 10.1.0.0/24
  vxmesh attach web --netns box1
  vxmesh status";

const GLOBAL_OPTIONS_HEADING: &str = "Global options";

/// A userspace VXLAN overlay network for containers
///
/// A daemon on each host carries Ethernet frames between containers using TAP devices, VXLAN (RFC 7348) and UDP
/// sockets, with no kernel module. The other commands talk to the local daemon.
#[derive(Debug, Parser)]
#[command(name = "vxmesh", version, after_help = CLI_EXAMPLES, max_term_width = 100)]
pub struct Cli {
    /// The daemon's API socket [default: /run/vxmesh/vxmesh.sock; without root, in $XDG_RUNTIME_DIR/vxmesh]
    #[arg(long, global = true, env = "VXMESH_SOCKET", hide_env_values = true)]
    #[arg(value_name = "PATH", help_heading = GLOBAL_OPTIONS_HEADING)]
    socket: Option<PathBuf>,

    /// Increase log verbosity on stderr (repeatable; RUST_LOG overrides this)
    #[arg(short, long, global = true, action = clap::ArgAction::Count, help_heading = GLOBAL_OPTIONS_HEADING)]
    verbose: u8,

    #[command(subcommand)]
    verb: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Daemon(commands::daemon::DaemonArgs),
    Edge(internal::edge::EdgeArgs),
    Helper(internal::helper::HelperArgs),
    Hold(internal::hold::HoldArgs),
    Run(run::RunArgs),
    RunInit(run::InitArgs),
    #[command(subcommand)]
    Cluster(commands::cluster::ClusterCommand),
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    #[command(subcommand)]
    Network(commands::network::NetworkCommand),
    Attach(commands::attach::AttachArgs),
    Detach(commands::detach::DetachArgs),
    #[command(subcommand)]
    Endpoint(commands::endpoint::EndpointCommand),
    #[command(subcommand)]
    Service(commands::service::ServiceCommand),
    #[command(subcommand)]
    Policy(commands::policy::PolicyCommand),
    #[command(subcommand)]
    Vtep(commands::vtep::VtepCommand),
    Apply(commands::apply::ApplyArgs),
    Export(commands::export::ExportArgs),
    TapSocket(commands::tap_socket::TapSocketArgs),
    Ping(commands::ping::PingArgs),
    #[command(visible_alias = "info")]
    Status(commands::status::StatusArgs),
    Version(commands::version::VersionArgs),
    Events(commands::events::EventsArgs),
    Top(commands::top::TopArgs),
    Flows(commands::flows::FlowsArgs),
    Explain(commands::explain::ExplainArgs),
    Capture(commands::capture::CaptureArgs),
    Ui(commands::ui::UiArgs),
    Doctor(commands::doctor::DoctorArgs),
    Report(commands::report::ReportArgs),
    #[command(subcommand)]
    Install(commands::install::InstallCommand),
    #[command(subcommand)]
    Uninstall(commands::install::UninstallCommand),
    DockerPlugin(internal::docker_plugin::DockerPluginArgs),
    Demo(commands::demo::DemoArgs),
    Bench(commands::bench::BenchArgs),
    Completion(commands::completion::CompletionArgs),
    Man(commands::man::ManArgs),
}

/// Parses the process's arguments, does what they say, and reports failures.
pub fn main() -> ExitCode {
    // Keep glibc from loading NSS modules: those of another glibc crash a static binary.
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    crate::host::os::static_glibc::look_up_without_modules();

    // A multi-call binary: container engines run it through links with other names.
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    if cni::is_called(&program) {
        output::log::start_for_plugin();
        return cni::main(&program);
    }
    if netavark::is_called(&program) {
        output::log::start_for_plugin();
        return netavark::main();
    }

    // If a shell asks for tab completions, this prints them and exits.
    args::completers::answer_shell(Cli::command);

    // Wireshark also runs this binary through a link, with the arguments of extcap instead of a verb.
    let is_extcap = commands::capture::extcap::is_called(&program);
    let result = if is_extcap { commands::capture::extcap::run() } else { parse().run() };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let status = status_of(&error);
            output::report_error(error);
            status
        }
    }
}

/// Parses the command line, or prints the help or a usage error and exits. Unlike clap's own `parse`, it lists the
/// verbs in groups, gives better tips, and shortens errors.
fn parse() -> Cli {
    // To clap, `--help` and `--version` are errors too.
    Cli::try_parse().unwrap_or_else(|error| print_and_exit(&with_grouped_help_and_tips(error)))
}

/// Parses the command line again, with the grouped help page. That takes time to render, so a valid command line does
/// without it.
fn with_grouped_help_and_tips(plain: clap::Error) -> clap::Error {
    let grouped = output::help::with_groups(Cli::command(), GLOBAL_OPTIONS_HEADING);
    let mut error = grouped.try_get_matches().err().unwrap_or(plain);
    let arguments = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    args::hints::improve(&mut error, &Cli::command(), &arguments);
    error
}

/// Prints the help, the version or a usage error, and exits.
fn print_and_exit(error: &clap::Error) -> ! {
    let is_usage_error = error.use_stderr();
    let text = error.to_string();

    // `run` passes on its command's exit status, so it must not exit with clap's status 2 for a usage error.
    if is_usage_error && is_verb_run() {
        let sentence = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        run::fail(anyhow::Error::msg(sentence.replace('\n', "")));
    }

    // clap quotes a bad argument however long it is. Help is never shortened.
    let shortened = abridge(&text);
    let is_help = !is_usage_error || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_help || shortened == text {
        error.exit();
    }
    anstream::eprint!("{shortened}");
    std::process::exit(error.exit_code())
}

/// Whether the verb is `run`, even if the rest of the command line is wrong.
fn is_verb_run() -> bool {
    let lenient = Cli::command().ignore_errors(true).try_get_matches();
    lenient.is_ok_and(|matches| matches.subcommand_name() == Some("run"))
}

/// EX_CONFIG of sysexits(3). The systemd unit lists it in RestartPreventExitStatus.
const EX_CONFIG: u8 = 78;

fn status_of(error: &anyhow::Error) -> ExitCode {
    match error.downcast_ref() {
        Some(Error::Setup(_)) => EX_CONFIG.into(),
        _ => ExitCode::FAILURE,
    }
}

impl Cli {
    /// Starts the log, and runs the subcommand (verb) of the command line. Most verbs get a client for the daemon's
    /// socket.
    fn run(self) -> anyhow::Result<()> {
        // The daemon and two of its helper processes start the log themselves, as their own options say.
        if !matches!(self.verb, CliCommand::Daemon(_) | CliCommand::Edge(_) | CliCommand::Helper(_)) {
            // For `demo`, the first `-v` shows the demo's checks, and only further ones raise the log level.
            let verbose = self.verbose.saturating_sub(matches!(self.verb, CliCommand::Demo(_)).into());
            output::log::start(verbose, "warn", LogFormat::Text);
        }

        let socket = self.socket;
        match self.verb {
            // The daemon and its helper processes: `Edge` proxies egress and published ports, `Helper` does what needs
            // root, and `Hold` keeps TAPs and sockets open while the daemon restarts.
            CliCommand::Daemon(verb) => verb.run(socket, self.verbose),
            CliCommand::Edge(verb) => verb.run(socket, self.verbose),
            CliCommand::Helper(verb) => verb.run(self.verbose),
            CliCommand::Hold(verb) => verb.run(),

            // The sandbox of `vxmesh run`.
            CliCommand::Run(verb) => verb.run(socket),
            CliCommand::RunInit(verb) => verb.run().map_err(|error| run::fail(error)),

            // Verbs that manage the cluster's objects.
            CliCommand::Cluster(verb) => verb.run(&client(socket)?),
            CliCommand::Node(verb) => verb.run(&client(socket)?),
            CliCommand::Network(verb) => verb.run(&client(socket)?),
            CliCommand::Attach(verb) => verb.run(&client(socket)?),
            CliCommand::Detach(verb) => verb.run(&client(socket)?),
            CliCommand::Endpoint(verb) => verb.run(&client(socket)?),
            CliCommand::Service(verb) => verb.run(&client(socket)?),
            CliCommand::Policy(verb) => verb.run(&client(socket)?),
            CliCommand::Vtep(verb) => verb.run(&client(socket)?),
            CliCommand::Apply(verb) => verb.run(&client(socket)?),
            CliCommand::Export(verb) => verb.run(&client(socket)?),

            // Verbs that observe and troubleshoot.
            CliCommand::Ping(verb) => verb.run(&client(socket)?),
            CliCommand::Status(verb) => verb.run(&client(socket)?),
            CliCommand::Version(verb) => verb.run(&client(socket)?),
            CliCommand::Events(verb) => verb.run(&client(socket)?),
            CliCommand::Top(verb) => verb.run(&client(socket)?),
            CliCommand::Flows(verb) => verb.run(&client(socket)?),
            CliCommand::Explain(verb) => verb.run(&client(socket)?),
            CliCommand::Capture(verb) => verb.run(&client(socket)?),
            CliCommand::Ui(verb) => verb.run(&client(socket)?),
            CliCommand::Doctor(verb) => verb.run(&client(socket)?),
            CliCommand::Report(verb) => verb.run(&client(socket)?),

            CliCommand::Install(verb) => verb.run(&client(socket)?),
            CliCommand::Uninstall(verb) => verb.run(&client(socket)?),

            // Verbs that take no client.
            CliCommand::TapSocket(verb) => verb.run(),
            CliCommand::DockerPlugin(verb) => verb.run(),
            CliCommand::Demo(verb) => verb.run(),
            CliCommand::Bench(verb) => verb.run(),
            CliCommand::Completion(verb) => verb.run(),
            CliCommand::Man(verb) => verb.run(Cli::command()),
        }
    }
}

/// A client for the daemon at `--socket`, or at this user's default socket.
fn client(socket: Option<PathBuf>) -> anyhow::Result<Client> {
    Client::new(socket.unwrap_or_else(user_dirs::default_socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }
}
