//! `vxmesh daemon`: runs the daemon.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;

use super::{log, output};
use crate::daemon::{life, manager};
use crate::engine;
use crate::host::Error;
use crate::host::config::{DEFAULT_DOCKER, LogFormat, Settings};

/// Run the daemon of this host
///
/// Stays in the foreground and logs to stderr; SIGTERM and SIGINT end it. The containers keep their
/// interfaces, and the next start restores them. Options override the configuration file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh daemon
  vxmesh daemon --advertise 192.0.2.1 --name host-a
  vxmesh daemon --config /etc/vxmesh/vxmesh.toml -v
  vxmesh daemon --log-format json 2>vxmesh.log")]
pub(super) struct Daemon {
    /// Read options from this TOML file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: Settings,
}

impl Daemon {
    /// `socket` and `verbose` are global options.
    pub(super) fn run(self, socket: Option<PathBuf>, verbose: u8) -> anyhow::Result<()> {
        let started = Instant::now();
        let file = self.config.as_deref().map(Settings::load).transpose();
        let of_file = file.as_ref().ok().and_then(|file| file.as_ref()?.log_format);
        let format = self.flags.log_format.or(of_file).unwrap_or_default();
        log::start(verbose, "info", format);
        let flags = Settings { socket, docker: self.flags.docker.map(docker_host), ..self.flags };
        let settings = file.map(|file| flags.over(file.unwrap_or_default()));
        let options = settings.and_then(Settings::resolve).map_err(Error::of_setup);
        let ended = options.and_then(|options| life::run(options, engine::start));
        ended.map_err(|error| {
            match format {
                LogFormat::Text => output::say(&error.to_string()),
                LogFormat::Json => tracing::error!("{error}"),
            }
            manager::give_up(started, &error.to_string());
            anyhow::Error::new(error).context(output::Failures::told())
        })
    }
}

/// The address of Docker's API: as the user says, or else as for Docker's own command line.
fn docker_host(named: String) -> String {
    let of_environment = || std::env::var("DOCKER_HOST").ok();
    let socket = Some(named).filter(|socket| !socket.is_empty()).or_else(of_environment);
    socket.filter(|socket| !socket.is_empty()).unwrap_or_else(|| DEFAULT_DOCKER.to_owned())
}
