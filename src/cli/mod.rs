//! The command line (CLI): one file for each verb, each a thin client of the HTTP API ([`crate::api`]) on the daemon's
//! Unix socket.
//!
//! | module | what it is for |
//! | --- | --- |
//! | `complete` | dynamic shell completion |
//! | `hangup`, `log` | SIGHUP in helper processes; logging |
//! | `filter`, `template` | `--filter` and `--format '{{.Name}}'`, as Docker has them |
//! | `objects` | the common steps of `ls`, `inspect` and `rm` |
//! | `output` | tables and JSON on stdout, failures on stderr |
//! | `parse` | parsers for option values |
//! | `ports` | published ports, as users write and read them |
//! | `seal` | encrypted networks, in the tables of other verbs |
//! | `service_text` | settings of services, as users write and read them |
//! | `traffic_text` | compact byte counts and addresses, for `top`, `flows` and `capture` |
//! | the others | the verb of that name |
//!
//! Exit status: 0 for success, 1 for a failure (a sentence on stderr says what), 2 for a usage error, 78 if the daemon
//! cannot start until somebody changes its configuration or its state.

mod attach;
mod bench;
mod capture;
mod cluster;
mod complete;
mod completion;
mod connect;
mod daemon;
mod demo;
mod detach;
mod docker_plugin;
mod doctor;
mod edge;
mod endpoint;
mod events;
mod explain;
mod filter;
mod flows;
mod hangup;
mod hold;
mod install;
mod log;
mod man;
mod network;
mod node;
mod objects;
mod output;
mod parse;
mod ping;
mod ports;
mod seal;
mod service;
mod service_text;
mod status;
mod tap_socket;
mod template;
mod top;
mod traffic_text;
mod ui;
mod verify;
mod version;
mod vtep;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};

use crate::api;
use crate::client::Client;
use crate::core::abridge::abridge;
use crate::engine::{cni, netavark};
use crate::host::Error;
use crate::host::config::LogFormat;

const EXAMPLES: &str = "\
Examples:
  vxmesh daemon --advertise eth0
  vxmesh cluster token
  vxmesh network create web --subnet 10.1.0.0/24
  vxmesh attach web --netns box1
  vxmesh status";

const GLOBAL: &str = "Global options";

/// A userspace VXLAN overlay network for containers
///
/// One daemon on each host carries Ethernet frames between containers through TAP devices, VXLAN (RFC 7348) and UDP
/// sockets; no kernel module takes part. All other commands talk to the daemon of this host.
#[derive(Debug, Parser)]
#[command(name = "vxmesh", version, after_help = EXAMPLES, max_term_width = 100)]
pub struct Cli {
    /// The daemon's API socket [default: /run/vxmesh/vxmesh.sock]
    #[arg(long, global = true, env = "VXMESH_SOCKET", hide_env_values = true)]
    #[arg(value_name = "PATH", help_heading = GLOBAL)]
    socket: Option<PathBuf>,

    /// Log more to stderr; repeat for more (RUST_LOG overrides this)
    #[arg(short, long, global = true, action = clap::ArgAction::Count, help_heading = GLOBAL)]
    verbose: u8,

    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Daemon(daemon::Daemon),
    Edge(edge::Edge),
    Hold(hold::Hold),
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    #[command(subcommand)]
    Node(node::Node),
    #[command(subcommand)]
    Network(network::Network),
    Attach(attach::Attach),
    Detach(detach::Detach),
    #[command(subcommand)]
    Endpoint(endpoint::Endpoint),
    #[command(subcommand)]
    Service(service::Service),
    #[command(subcommand)]
    Vtep(vtep::Vtep),
    TapSocket(tap_socket::TapSocket),
    Ping(ping::Ping),
    #[command(visible_alias = "info")]
    Status(status::Status),
    Version(version::Version),
    Events(events::Events),
    Top(top::Top),
    Flows(flows::FlowsVerb),
    Explain(explain::Explain),
    Capture(capture::Capture),
    Ui(ui::Ui),
    Doctor(doctor::Doctor),
    #[command(subcommand)]
    Install(install::Install),
    #[command(subcommand)]
    Uninstall(install::Uninstall),
    DockerPlugin(docker_plugin::DockerPlugin),
    Demo(demo::Demo),
    Bench(bench::Bench),
    Completion(completion::Completion),
    Man(man::Man),
}

/// Parses the process's arguments, does what they say, and reports failures.
pub fn main() -> ExitCode {
    // A multi-call binary: container engines run it through links with other names.
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    if cni::is_called(&program) {
        return cni::main(&program);
    }
    if netavark::is_called(&program) {
        return netavark::main();
    }
    complete::answer_shell(Cli::command);
    // Wireshark runs a link too.
    let is_extcap = capture::extcap::is_called(&program);
    match if is_extcap { capture::extcap::run() } else { parse().run() } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let status = status_of(&error);
            output::complain(error);
            status
        }
    }
}

/// Like [`Parser::parse`], but abridges errors: clap quotes a bad argument however long it is.
fn parse() -> Cli {
    Cli::try_parse().unwrap_or_else(|error| {
        let (whole, is_help) = (error.to_string(), error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand);
        let short = abridge(&whole);
        if !error.use_stderr() || is_help || short == whole {
            error.exit();
        }
        anstream::eprint!("{short}");
        std::process::exit(error.exit_code())
    })
}

/// EX_CONFIG of sysexits(3). The systemd unit lists it in RestartPreventExitStatus.
const SETUP: u8 = 78;

fn status_of(error: &anyhow::Error) -> ExitCode {
    match error.downcast_ref() {
        Some(Error::Setup(_)) => SETUP.into(),
        _ => ExitCode::FAILURE,
    }
}

impl Cli {
    fn run(self) -> anyhow::Result<()> {
        // These verbs start their log after they have read their options.
        if !matches!(self.verb, Verb::Daemon(_) | Verb::Edge(_)) {
            log::start(self.verbose, "warn", LogFormat::Text);
        }
        let socket = self.socket.clone();
        let client = || Client::new(socket.unwrap_or_else(|| api::DEFAULT_SOCKET.into()));
        match self.verb {
            Verb::Daemon(verb) => verb.run(self.socket, self.verbose),
            Verb::Edge(verb) => verb.run(self.socket, self.verbose),
            Verb::Hold(verb) => verb.run(),
            Verb::Cluster(verb) => verb.run(&client()?),
            Verb::Node(verb) => verb.run(&client()?),
            Verb::Network(verb) => verb.run(&client()?),
            Verb::Attach(verb) => verb.run(&client()?),
            Verb::Detach(verb) => verb.run(&client()?),
            Verb::Endpoint(verb) => verb.run(&client()?),
            Verb::Service(verb) => verb.run(&client()?),
            Verb::Vtep(verb) => verb.run(&client()?),
            Verb::Ping(verb) => verb.run(&client()?),
            Verb::Status(verb) => verb.run(&client()?),
            Verb::Version(verb) => verb.run(&client()?),
            Verb::Events(verb) => verb.run(&client()?),
            Verb::Top(verb) => verb.run(&client()?),
            Verb::Flows(verb) => verb.run(&client()?),
            Verb::Explain(verb) => verb.run(&client()?),
            Verb::Capture(verb) => verb.run(&client()?),
            Verb::Ui(verb) => verb.run(&client()?),
            Verb::Doctor(verb) => verb.run(&client()?),
            Verb::Install(verb) => verb.run(&client()?),
            Verb::Uninstall(verb) => verb.run(&client()?),
            Verb::TapSocket(verb) => verb.run(),
            Verb::DockerPlugin(verb) => verb.run(),
            Verb::Demo(verb) => verb.run(),
            Verb::Bench(verb) => verb.run(),
            Verb::Completion(verb) => verb.run(),
            Verb::Man(verb) => verb.run(Cli::command()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }
}
