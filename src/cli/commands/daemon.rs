//! `vxmesh daemon`: runs the daemon.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use clap::Args;

use crate::api::DEFAULT_SOCKET;
use crate::cli::output;
use crate::cli::output::log::{self, LogLevelHandle};
use crate::client::unit;
use crate::daemon::components::settings::ConfigFile;
use crate::daemon::lifecycle;
use crate::daemon::monitor::systemd;
use crate::engine;
use crate::host::Error;
use crate::host::config::user_dirs::{UserDirs, default_config, is_plain_user};
use crate::host::config::{DEFAULT_DOCKER, DaemonOptions, DaemonSettings, LogFormat};
use crate::host::privsep::podman_userns::PodmanNamespaces;

/// Run the daemon on this host
///
/// Runs in the foreground and logs to stderr until it receives SIGTERM or SIGINT. Containers keep their interfaces when
/// the daemon stops, and are reconnected when it starts again. Options override the configuration file. SIGHUP reloads
/// allow-egress, allow-privileged-ports, uplink, dns and log-level from the file, and reopens the flow log.
///
/// Without root, the daemon serves your Podman containers and reads ~/.config/vxmesh/vxmesh.toml.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh daemon
  vxmesh daemon --advertise 192.0.2.1 --name host-a
  vxmesh daemon --advertise 203.0.113.7 --listen eth0
  vxmesh daemon --behind-nat
  vxmesh daemon --behind-nat --intermittent
  vxmesh daemon --config /etc/vxmesh/vxmesh.toml -v
  vxmesh daemon --log-format json 2>vxmesh.log")]
pub(in crate::cli) struct DaemonArgs {
    /// Read options from this TOML file [default: /etc/vxmesh/vxmesh.toml, unless --data-dir or
    /// --socket is given]
    #[arg(long, value_name = "FILE")]
    #[allow(rustdoc::broken_intra_doc_links)]
    // the comment is the help, with the default in brackets
    config: Option<PathBuf>,
    /// The default for --user; set by the deb and rpm packages
    #[arg(long, value_name = "NAME")]
    default_user: Option<String>,
    /// Serve one command of `vxmesh run`
    #[arg(long, hide = true)]
    for_run: bool,
    #[command(flatten)]
    flags: DaemonSettings,
}

impl DaemonArgs {
    /// Runs `daemon`: loads the settings from the flags and the configuration file, starts the log, and runs the daemon
    /// until it ends. `socket` and `verbose` are the global options `--socket` and `-v`.
    pub(in crate::cli) fn run(self, socket: Option<PathBuf>, verbose: u8) -> anyhow::Result<()> {
        let started = Instant::now();
        let flags = DaemonSettings { socket, docker: self.flags.docker.map(docker_host), ..self.flags };
        let sources = ConfigSources {
            flags,
            config: self.config,
            default_user: self.default_user,
            is_for_run: self.for_run,
            user: UserDirs::find(),
        };

        // Without root, `enter_podman` executes this program anew in Podman's user namespace. It comes before `load`,
        // since a configuration that comes from a pipe can be read only once.
        let settings = sources.enter_podman().and_then(|()| sources.load().map_err(Error::of_setup));

        // If the settings cannot be loaded, the flags alone set up the log, so that the error can be reported.
        let log_settings = settings.as_ref().unwrap_or(&sources.flags);
        let format = log_settings.log_format.unwrap_or_default();
        let level = log::start(verbose, log_settings.log_level.unwrap_or_default().name(), format);

        let ended = settings.and_then(|settings| run_until_stopped(settings, sources, level));
        ended.map_err(|error| report_fatal(error, format, started))
    }
}

/// Runs the daemon with the `settings` that were loaded from `sources`, until it ends.
fn run_until_stopped(settings: DaemonSettings, sources: ConfigSources, level: LogLevelHandle) -> Result<(), Error> {
    let mut options = resolve(settings.clone()).map_err(Error::of_setup)?;
    sources.log_config_source();
    options.config_file = sources.config.clone().unwrap_or_else(default_config);
    options.is_for_run = sources.is_for_run;

    // `status` tells when this file differs from the settings in force. SIGHUP reloads the settings.
    let watched_file = sources.watched_file(settings, &options);
    let on_sighup = Arc::new(move || sources.reload().inspect(|new| level.set(new.log_level.name())));
    lifecycle::run_reloadable(options, on_sighup, watched_file, &mut engine::EngineServices::default())
}

/// Reports the error that ends the daemon, in the log's format and to systemd. The result is not printed again.
fn report_fatal(error: Error, format: LogFormat, started: Instant) -> anyhow::Error {
    match format {
        LogFormat::Text => output::print_error(&error.to_string()),
        LogFormat::Json => tracing::error!("{error}"),
    }
    systemd::give_up(started, &error.to_string());
    anyhow::Error::new(error).context(output::CommandFailures::already_logged())
}

/// Where the daemon's settings come from, at the start and at each SIGHUP.
#[derive(Clone)]
struct ConfigSources {
    flags: DaemonSettings,
    config: Option<PathBuf>,
    default_user: Option<String>,
    is_for_run: bool,
    user: Option<UserDirs>,
}

impl ConfigSources {
    /// Moves the daemon of a user without root to where it can attach that user's containers.
    fn enter_podman(&self) -> Result<(), Error> {
        if self.user.is_none() || !is_plain_user() || self.flags.user.is_some() {
            return Ok(());
        }
        let why = match PodmanNamespaces::open() {
            Ok(Some(namespaces)) => return Err(namespaces.restart_inside()),
            Ok(None) => Error::Setup(format!(
                "without root, the daemon serves only Podman, which is not installed: install it, or run `sudo {}`",
                root_unit().unwrap_or("vxmesh daemon")
            )),
            Err(why) => why,
        };
        // A node without containers needs no privileges, and one of these options asks for such a node.
        if self.flags.data_dir.is_some() || self.config.is_some() { Ok(()) } else { Err(why) }
    }

    /// The file to read. A daemon with a directory or socket of its own may be a second one on its
    /// host, and must not take the first one's ports, name and cluster.
    fn file(&self) -> Option<PathBuf> {
        self.config.clone().or_else(|| default_file().filter(|_| self.takes_default_file()))
    }

    fn takes_default_file(&self) -> bool {
        self.flags.data_dir.is_none() && self.flags.socket.is_none()
    }

    /// Chooses the configuration file that the daemon watches, so that `status` can tell when it differs from the
    /// settings in force. That may be a default one that does not exist yet. `None` if there is no file that could be
    /// read again. The arguments are those of the start.
    fn watched_file(&self, settings: DaemonSettings, options: &DaemonOptions) -> Option<ConfigFile> {
        let path = match &self.config {
            Some(path) => path.clone(),
            None if self.takes_default_file() => default_config(),
            None => return None,
        };
        if is_special_file(&path) {
            return None;
        }

        // `read` loads the settings anew, and returns the options that they would give now.
        let sources = self.clone();
        let name = options.name.clone();
        let workers = options.workers;
        let read = Arc::new(move || {
            let new = sources.load()?;
            let mut options = new.clone().resolve()?;
            // The defaults of these two follow the hostname and the number of CPUs. Keep the values from the start
            // unless the setting itself has changed, or a new hostname would look like an edit of the file.
            if new.name == settings.name {
                options.name.clone_from(&name);
            }
            if new.workers == settings.workers {
                options.workers = workers;
            }
            Ok(options)
        });
        Some(ConfigFile { path: std::path::absolute(&path).unwrap_or(path), read })
    }

    fn load(&self) -> Result<DaemonSettings, Error> {
        let file = self.file().as_deref().map(DaemonSettings::load).transpose()?;
        let defaults = DaemonSettings { user: self.default_user.clone(), ..DaemonSettings::default() };
        let settings = self.flags.clone().over(file.unwrap_or_default()).over(defaults);
        let Some(user) = &self.user else { return Ok(settings) };
        if settings.docker.is_some() {
            let command = if root_unit().is_some() { "vxmesh install docker" } else { "vxmesh daemon --docker" };
            return Err(Error::invalid(format!("Docker needs the vxmesh daemon to run as root: run `sudo {command}`")));
        }
        Ok(settings.over(user.settings()))
    }

    fn reload(&self) -> Result<DaemonOptions, Error> {
        // A pipe would be empty now, and reset all settings.
        if let Some(file) = self.file().filter(|file| is_special_file(file)) {
            return Err(Error::invalid(format!(
                "cannot reload {} because it is not a regular file: restart the daemon",
                file.display()
            )));
        }
        let options = resolve(self.load()?)?;
        self.log_config_source();
        Ok(options)
    }

    fn log_config_source(&self) {
        if let Some(file) = self.file() {
            tracing::info!(file = %file.display(), "configuration read");
        }
        if let Some(default) = default_file().filter(|default| self.file().as_ref() != Some(default)) {
            let default = default.display();
            tracing::info!(
                "{default} is not read when --config, --data-dir or --socket is given: pass --config {default} to \
                 read it"
            );
        }
    }
}

/// The options of these settings. Logs what was probably not meant.
fn resolve(settings: DaemonSettings) -> Result<DaemonOptions, Error> {
    for warning in settings.warnings() {
        tracing::warn!("{warning}");
    }
    settings.resolve()
}

/// The command that starts root's daemon, if that has a unit.
fn root_unit() -> Option<&'static str> {
    unit::start_command(Path::new(DEFAULT_SOCKET))
}

/// Whether a file is a pipe or a device, which can be read only once.
fn is_special_file(file: &Path) -> bool {
    file.exists() && !file.is_file()
}

/// The default file, unless there is none. One that cannot be read is an error later.
fn default_file() -> Option<PathBuf> {
    let file = default_config();
    let is_missing = file.symlink_metadata().is_err_and(|e| e.kind() == ErrorKind::NotFound);
    if is_missing { None } else { Some(file) }
}

/// The address of Docker's API: as the user says, or else as for Docker's own command line.
fn docker_host(named: String) -> String {
    if !named.is_empty() {
        return named;
    }
    let of_environment = std::env::var("DOCKER_HOST").ok().filter(|socket| !socket.is_empty());
    of_environment.unwrap_or_else(|| DEFAULT_DOCKER.to_owned())
}
