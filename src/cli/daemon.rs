//! `vxmesh daemon`: runs the daemon.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use ipnet::IpNet;

use super::{log, output, parse};
use crate::daemon::{life, manager};
use crate::engine;
use crate::host::Error;
use crate::host::config::{
    Cipher, DEFAULT_DOCKER, LogFormat, Mode, RemoteCapture, Settings, Workers, destination,
};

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
    /// Keep the state in this directory [default: /var/lib/vxmesh]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The node's name [default: the host's]
    #[arg(long)]
    name: Option<String>,
    /// The VTEP, where VXLAN is sent from and received at [default: the default route's interface]
    #[arg(long, value_name = "IP|IFACE")]
    advertise: Option<String>,
    /// The UDP port of VXLAN, here and at every peer [default: 4789]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    data_port: Option<u16>,
    /// The UDP and TCP port of this host for control traffic [default: 7946]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gossip_port: Option<u16>,
    /// Super-frames and checksum offload at the containers' TAPs [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    offload: Option<Mode>,
    /// UDP segmentation offload on the underlay [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    udp_gso: Option<Mode>,
    /// Threads that carry frames, 1 to 15; auto is 1 up to 3 cores, then a quarter of the cores,
    /// from 2 to 8 [default: auto]
    #[arg(long, value_name = "N|auto", env = "VXMESH_WORKERS", hide_env_values = true)]
    workers: Option<Workers>,
    /// A resolver for names outside the cluster; repeat for more [default: the host's]
    #[arg(long, value_name = "IP", value_parser = parse::address)]
    dns: Vec<IpAddr>,
    /// The cipher of encrypted networks; auto is the faster one [default: auto]
    #[arg(long, value_enum, value_name = "CIPHER")]
    cipher: Option<Cipher>,
    /// Let containers reach this address or subnet, though refused by default (the host's own
    /// addresses, link-local ones, the cloud's metadata); repeat for more
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    allow_egress: Vec<IpNet>,
    /// Serve this host's Docker at this socket [default: $DOCKER_HOST, or
    /// unix:///var/run/docker.sock]. The default ports are then 4790 and 7947
    #[arg(long, value_name = "SOCKET")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "")]
    docker: Option<String>,
    /// Let Prometheus read /metrics at this address of the host, such as 192.0.2.1:9105
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<String>,
    /// Give this many containers metrics of their own, the oldest first [default: 0]
    #[arg(long, value_name = "N")]
    container_metrics: Option<usize>,
    /// Append a line of JSON for each connection of this host's containers; at 64 MiB the file becomes FILE.1
    #[arg(long, value_name = "FILE")]
    flow_log: Option<PathBuf>,
    /// The networks whose frames root on other hosts may capture here [default: plain]
    #[arg(long, value_enum, value_name = "NETWORKS")]
    remote_capture: Option<RemoteCapture>,
    /// How to write the log: for people, or as one JSON object a line [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Join the cluster of this host at every start, unless this host is a member; repeat for more.
    /// The first host of the list sets the cluster up once more than half of the list answers
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse::host)]
    join: Vec<String>,
    /// The file with the token to join with, from `vxmesh cluster token --new`
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Remove hosts from the cluster that stay away for this long, such as 24h [default: never].
    /// A removed host that comes back joins as a new node
    #[arg(long, value_name = "TIME")]
    forget_after: Option<String>,
}

impl Daemon {
    /// `socket` and `verbose` are global options.
    pub(super) fn run(self, socket: Option<PathBuf>, verbose: u8) -> anyhow::Result<()> {
        let started = Instant::now();
        let file = self.config.as_deref().map(Settings::load).transpose();
        let of_file = file.as_ref().ok().and_then(|file| file.as_ref()?.log_format);
        let format = self.log_format.or(of_file).unwrap_or_default();
        log::start(verbose, "info", format);
        let settings = file.map(|file| self.settings(socket).over(file.unwrap_or_default()));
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

    fn settings(self, socket: Option<PathBuf>) -> Settings {
        Settings {
            data_dir: self.data_dir,
            socket,
            name: self.name,
            advertise: self.advertise,
            data_port: self.data_port,
            gossip_port: self.gossip_port,
            offload: self.offload,
            udp_gso: self.udp_gso,
            workers: self.workers,
            dns: Some(self.dns).filter(|dns| !dns.is_empty()),
            cipher: self.cipher,
            allow_egress: Some(self.allow_egress).filter(|nets| !nets.is_empty()),
            docker: self.docker.map(docker_host),
            log_format: self.log_format,
            metrics: self.metrics,
            container_metrics: self.container_metrics,
            flow_log: self.flow_log,
            remote_capture: self.remote_capture,
            join: Some(self.join).filter(|hosts| !hosts.is_empty()),
            token_file: self.token_file,
            forget_after: self.forget_after,
        }
    }
}

/// The address of Docker's API: as the user says, or else as for Docker's own command line.
fn docker_host(named: String) -> String {
    let of_environment = || std::env::var("DOCKER_HOST").ok();
    let socket = Some(named).filter(|socket| !socket.is_empty()).or_else(of_environment);
    socket.filter(|socket| !socket.is_empty()).unwrap_or_else(|| DEFAULT_DOCKER.to_owned())
}
