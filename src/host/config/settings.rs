//! The daemon's settings. Each field is both a flag, and a key of the configuration file.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use vxmesh_datapath::core::named;

use super::workers::WorkerCount;

/// Settings from flags, or from a TOML table with these keys in kebab case. Unknown keys are refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, clap::Args)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[allow(rustdoc::broken_intra_doc_links)] // the fields' comments are the help, with defaults in brackets
pub struct DaemonSettings {
    /// The state directory [default: /var/lib/vxmesh; without root, ~/.local/state/vxmesh]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The socket of the API. On the command line, this is a global option.
    #[arg(skip)]
    pub socket: Option<PathBuf>,
    /// Let this group use the API socket; its members get full control of vxmesh
    #[arg(long, value_name = "GROUP")]
    pub socket_group: Option<String>,
    /// Switch to this user after startup, confined by seccomp and Landlock; a small helper process keeps root. `--user
    /// root` disables confinement
    #[arg(long, value_name = "NAME", env = "VXMESH_USER", hide_env_values = true)]
    pub user: Option<String>,
    /// This host's name in the cluster [default: the hostname]
    #[arg(long)]
    pub name: Option<String>,
    /// The address for sending and receiving VXLAN (the VTEP) [default: the default route's interface]
    #[arg(long, value_name = "IP|IFACE")]
    pub advertise: Option<String>,
    /// The local address or interface to bind to, if a cloud or router forwards the --advertise address to this host
    /// (1:1 NAT)
    #[arg(long, value_name = "IP|IFACE")]
    pub listen: Option<String>,
    /// Run behind a NAT router with no open ports; all traffic is encrypted. The cluster needs at least one member
    /// without this option
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub behind_nat: Option<bool>,
    /// Mark this host as often offline, like a laptop: it does not vote, reserves few addresses, and other hosts do not
    /// report its absence
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub intermittent: Option<bool>,
    /// The UDP port for VXLAN, the same on all hosts [default: 4789]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub data_port: Option<u16>,
    /// This host's UDP and TCP port for control traffic [default: 7946]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gossip_port: Option<u16>,
    /// Segmentation and checksum offload on the containers' TAPs [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub offload: Option<OffloadMode>,
    /// UDP segmentation offload to other hosts and external networks [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub udp_gso: Option<OffloadMode>,
    /// Send partial inner TCP checksums to other hosts [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub partial_checksums: Option<OffloadMode>,
    /// Send TCP frames above 64 KiB to containers [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub big_tcp: Option<OffloadMode>,
    /// Forwarding threads, from 1 to 15. With auto, hosts with up to 3 cores use one thread, and larger hosts use one
    /// per four cores (2 to 8 threads) [default: auto]
    #[arg(long, value_name = "N|auto", env = "VXMESH_WORKERS", hide_env_values = true)]
    pub workers: Option<WorkerCount>,
    /// Poll briefly for replies instead of sleeping, which lowers latency but uses more CPU time [default: true]
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub busy_poll: Option<bool>,
    /// A resolver for names outside the cluster (repeatable) [default: the host's resolvers]
    #[arg(long, value_name = "IP", value_parser = address)]
    pub dns: Option<Vec<IpAddr>>,
    /// The cipher for encrypted networks; auto picks the fastest [default: auto]
    #[arg(long, value_enum, value_name = "CIPHER")]
    pub cipher: Option<CipherSetting>,
    /// Use standard VXLAN, without encryption or tags, with members in this subnet that list this host too. Encrypted
    /// networks and hosts behind NAT are not affected (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    #[serde(default, deserialize_with = "destinations")]
    pub trusted_underlay: Option<Vec<IpNet>>,
    /// Let containers reach this address or subnet; host, link-local and cloud metadata addresses are blocked by
    /// default (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    #[serde(default, deserialize_with = "destinations")]
    pub allow_egress: Option<Vec<IpNet>>,
    /// Preserve TCP source ports below 1024 when containers connect to this address or subnet, as NFS requires. Those
    /// servers will then trust every container as they trust root on this host (repeatable)
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    #[serde(default, deserialize_with = "destinations")]
    pub allow_privileged_ports: Option<Vec<IpNet>>,
    /// Provide networking for the Docker daemon at this socket [default: $DOCKER_HOST, or unix:///var/run/docker.sock].
    /// Changes the default ports to 4790 and 7947
    #[arg(long, value_name = "SOCKET")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub docker: Option<String>,
    /// Serve Prometheus metrics at /metrics on this local address, such as 192.0.2.1:9105
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub metrics: Option<String>,
    /// Export per-container metrics for up to this many containers, starting with the oldest [default: 0]
    #[arg(long, value_name = "N")]
    pub container_metrics: Option<usize>,
    /// Log local containers' connections to this file as JSON lines; rotated to FILE.1 at 64 MiB
    #[arg(long, value_name = "FILE")]
    pub flow_log: Option<PathBuf>,
    /// The traffic that root on other hosts may capture here [default: off]
    #[arg(long, value_enum, value_name = "NETWORKS")]
    pub remote_capture: Option<RemoteCapture>,
    /// The bandwidth limit for relaying between hosts behind NAT, such as 100mbit [default: 10gbit]
    #[arg(long, value_name = "RATE")]
    pub relay_limit: Option<String>,
    /// Fair queueing on a saturated uplink: auto, off, or a rate limit (such as 18mbit behind a 20 Mbit/s router)
    /// [default: auto]
    #[arg(long, value_name = "auto|off|RATE")]
    pub uplink: Option<String>,
    /// The log format: plain text, or one JSON object per line [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// The minimum level to log; each -v adds one level of detail [default: info]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub log_level: Option<LogLevel>,
    /// Join the cluster through this host at startup, unless already a member (repeatable). The first host listed
    /// creates the cluster when a majority of those listed answer
    #[arg(long, value_name = "HOST[:PORT]", value_parser = host)]
    pub join: Option<Vec<String>>,
    /// A file containing the join token from `vxmesh cluster token --new`. Without --join, this host waits for a member
    /// to run `vxmesh cluster invite`
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Remove hosts that have been down for this long, such as 24h [default: never]. A removed host that returns joins
    /// as a new member
    #[arg(long, value_name = "TIME")]
    pub forget_after: Option<String>,
}

impl DaemonSettings {
    /// Merges two layers of settings, such as the flags over the configuration file. A setting of `self` wins, and one
    /// that it lacks comes from `below`.
    pub fn over(self, below: DaemonSettings) -> DaemonSettings {
        DaemonSettings {
            // The daemon's process.
            data_dir: self.data_dir.or(below.data_dir),
            socket: self.socket.or(below.socket),
            socket_group: self.socket_group.or(below.socket_group),
            user: self.user.or(below.user),

            // The node, as its peers see it.
            name: self.name.or(below.name),
            advertise: self.advertise.or(below.advertise),
            listen: self.listen.or(below.listen),
            behind_nat: self.behind_nat.or(below.behind_nat),
            intermittent: self.intermittent.or(below.intermittent),
            data_port: self.data_port.or(below.data_port),
            gossip_port: self.gossip_port.or(below.gossip_port),

            // The data plane, DNS and egress.
            offload: self.offload.or(below.offload),
            udp_gso: self.udp_gso.or(below.udp_gso),
            partial_checksums: self.partial_checksums.or(below.partial_checksums),
            big_tcp: self.big_tcp.or(below.big_tcp),
            workers: self.workers.or(below.workers),
            busy_poll: self.busy_poll.or(below.busy_poll),
            dns: self.dns.or(below.dns),
            cipher: self.cipher.or(below.cipher),
            trusted_underlay: self.trusted_underlay.or(below.trusted_underlay),
            allow_egress: self.allow_egress.or(below.allow_egress),
            allow_privileged_ports: self.allow_privileged_ports.or(below.allow_privileged_ports),
            docker: self.docker.or(below.docker),

            // Logs, metrics and captures.
            log_format: self.log_format.or(below.log_format),
            log_level: self.log_level.or(below.log_level),
            metrics: self.metrics.or(below.metrics),
            container_metrics: self.container_metrics.or(below.container_metrics),
            flow_log: self.flow_log.or(below.flow_log),
            remote_capture: self.remote_capture.or(below.remote_capture),

            // Bandwidth.
            relay_limit: self.relay_limit.or(below.relay_limit),
            uplink: self.uplink.or(below.uplink),

            // Membership.
            join: self.join.or(below.join),
            token_file: self.token_file.or(below.token_file),
            forget_after: self.forget_after.or(below.forget_after),
        }
    }
}

/// Whether a fast path is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum OffloadMode {
    /// If the kernel supports it.
    #[default]
    Auto,
    /// Never.
    Off,
}

/// The allowed ciphers for encrypted networks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
pub enum CipherSetting {
    /// The fastest one that both hosts support.
    #[default]
    #[serde(rename = "auto")]
    Auto,
    /// AES-256-GCM only.
    #[serde(rename = "aes-256-gcm")]
    #[value(name = "aes-256-gcm")]
    Aes256Gcm,
    /// ChaCha20-Poly1305 only.
    #[serde(rename = "chacha20-poly1305")]
    #[value(name = "chacha20-poly1305")]
    ChaCha20Poly1305,
    /// AEGIS-256X2 only.
    #[serde(rename = "aegis-256x2")]
    #[value(name = "aegis-256x2")]
    Aegis256X2,
}

/// Which frames root on other hosts may capture.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum RemoteCapture {
    /// None.
    #[default]
    Off,
    /// Frames on unencrypted networks.
    Plain,
    /// Frames on all networks.
    All,
}

named! {
    /// How the daemon writes its log.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub enum LogFormat {
        /// Human-readable text.
        #[default]
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
}

named! {
    /// How much the daemon logs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub enum LogLevel {
        /// Problems only.
        Warn = "warn",
        /// Also changes to hosts, networks and endpoints.
        #[default]
        Info = "info",
        /// Also the intermediate steps.
        Debug = "debug",
        /// Everything.
        Trace = "trace",
    }
}

/// `host-a`, `192.0.2.1:7946`, `fd00::1` or `[fd00::1]:7946`.
pub(crate) fn host(text: &str) -> Result<String, String> {
    let is_address =
        text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0);

    let (name, port) = text.split_once(':').unwrap_or((text, "7946"));
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let is_port = port.parse::<u16>().is_ok_and(|port| port != 0);

    if is_address || (is_name && is_port) {
        return Ok(text.into());
    }
    Err("not a host: write a name or an address, followed by :PORT if the port is not 7946; an IPv6 address with a \
        port needs brackets, as in [fd00::1]:7946"
        .into())
}

/// `10.1.0.2`.
pub(crate) fn address(text: &str) -> Result<IpAddr, String> {
    text.parse()
        .map_err(|_| "not an IP address: write it without a prefix length, such as 10.1.0.2 or fd00:1::2".into())
}

/// An address or a subnet.
pub(crate) fn destination(text: &str) -> Result<IpNet, String> {
    text.parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| format!("{text:?} is not an address or subnet: write 192.0.2.1 or 192.0.2.0/24"))
}

fn destinations<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Vec<IpNet>>, D::Error> {
    let texts = Vec::<String>::deserialize(value)?;
    let all: Result<Vec<IpNet>, String> = texts.iter().map(|text| destination(text)).collect();
    all.map(Some).map_err(D::Error::custom)
}
