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
    /// Keep the state in this directory [default: /var/lib/vxmesh; without root, ~/.local/state/vxmesh]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The socket of the API. On the command line, this is a global option.
    #[arg(skip)]
    pub socket: Option<PathBuf>,
    /// Let this group's members use the API's socket, and so do all that root can do with vxmesh
    #[arg(long, value_name = "GROUP")]
    pub socket_group: Option<String>,
    /// Become this user after the start, confined by seccomp and Landlock; a small helper process keeps root. With
    /// root, the daemon is not confined
    #[arg(long, value_name = "NAME", env = "VXMESH_USER", hide_env_values = true)]
    pub user: Option<String>,
    /// The node's name [default: the host's]
    #[arg(long)]
    pub name: Option<String>,
    /// The VTEP, where VXLAN is sent from and received at [default: the default route's interface]
    #[arg(long, value_name = "IP|IFACE")]
    pub advertise: Option<String>,
    /// Bind this address or interface, to which a cloud or a router forwards the address of --advertise (1:1 NAT)
    #[arg(long, value_name = "IP|IFACE")]
    pub listen: Option<String>,
    /// Take part from behind a NAT router, without any open port; all traffic is encrypted. The cluster needs a member
    /// without this option
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub behind_nat: Option<bool>,
    /// This host is often away, as a laptop is: it does not vote, keeps few free addresses, and its absence is no
    /// problem on other hosts
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub intermittent: Option<bool>,
    /// The UDP port of VXLAN, here and at every peer [default: 4789]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub data_port: Option<u16>,
    /// The UDP and TCP port of this host for control traffic [default: 7946]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub gossip_port: Option<u16>,
    /// Super-frames and checksum offload at the containers' TAPs [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub offload: Option<OffloadMode>,
    /// UDP segmentation offload, to other hosts and to the outside [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub udp_gso: Option<OffloadMode>,
    /// Partial inner TCP checksums to other nodes [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub partial_checksums: Option<OffloadMode>,
    /// TCP frames above 64 KiB to containers [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    pub big_tcp: Option<OffloadMode>,
    /// Threads that carry frames, 1 to 15; auto is 1 up to 3 cores, then a quarter of the cores,
    /// from 2 to 8 [default: auto]
    #[arg(long, value_name = "N|auto", env = "VXMESH_WORKERS", hide_env_values = true)]
    pub workers: Option<WorkerCount>,
    /// Poll briefly for replies instead of sleeping; false saves CPU time, but adds latency [default: true]
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub busy_poll: Option<bool>,
    /// A resolver for names outside the cluster; repeat for more [default: the host's]
    #[arg(long, value_name = "IP", value_parser = address)]
    pub dns: Option<Vec<IpAddr>>,
    /// The cipher of encrypted networks; auto is the fastest one [default: auto]
    #[arg(long, value_enum, value_name = "CIPHER")]
    pub cipher: Option<CipherSetting>,
    /// Let containers reach this address or subnet, though refused by default (the host's own
    /// addresses, link-local ones, the cloud's metadata); repeat for more
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    #[serde(default, deserialize_with = "destinations")]
    pub allow_egress: Option<Vec<IpNet>>,
    /// Keep containers' TCP source ports below 1024 towards this address or subnet, as NFS servers
    /// demand; the servers then trust all containers like root of this host; repeat for more
    #[arg(long, value_name = "CIDR", value_parser = destination)]
    #[serde(default, deserialize_with = "destinations")]
    pub allow_privileged_ports: Option<Vec<IpNet>>,
    /// Serve this host's Docker at this socket [default: $DOCKER_HOST, or
    /// unix:///var/run/docker.sock]. The default ports are then 4790 and 7947
    #[arg(long, value_name = "SOCKET")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub docker: Option<String>,
    /// Let Prometheus read /metrics at this address of the host, such as 192.0.2.1:9105
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub metrics: Option<String>,
    /// Give this many containers metrics of their own, the oldest first [default: 0]
    #[arg(long, value_name = "N")]
    pub container_metrics: Option<usize>,
    /// Append a line of JSON for each connection of this host's containers; at 64 MiB the file becomes FILE.1
    #[arg(long, value_name = "FILE")]
    pub flow_log: Option<PathBuf>,
    /// The networks whose frames root on other hosts may capture here [default: plain]
    #[arg(long, value_enum, value_name = "NETWORKS")]
    pub remote_capture: Option<RemoteCapture>,
    /// The most that this host relays between hosts behind NAT, such as 100mbit [default: 10gbit]
    #[arg(long, value_name = "RATE")]
    pub relay_limit: Option<String>,
    /// Share a full line to other hosts fairly: auto, off, or a rate such as 18mbit if the bottleneck is a router with
    /// 20 Mbit/s [default: auto]
    #[arg(long, value_name = "auto|off|RATE")]
    pub uplink: Option<String>,
    /// How to write the log: for people, or as one JSON object a line [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// The least important lines of the log; each -v is one level more [default: info]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub log_level: Option<LogLevel>,
    /// Join the cluster of this host at every start, unless this host is a member; repeat for more.
    /// The first host of the list sets the cluster up once more than half of the list answers
    #[arg(long, value_name = "HOST[:PORT]", value_parser = host)]
    pub join: Option<Vec<String>>,
    /// The file with the token to join with, from `vxmesh cluster token --new`. Without --join, this host waits for
    /// `vxmesh cluster invite` on a member
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Remove hosts from the cluster that stay away for this long, such as 24h [default: never].
    /// A removed host that comes back joins as a new node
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
    /// AEGIS-256X2 only, which hosts before version 0.3 lack.
    #[serde(rename = "aegis-256x2")]
    #[value(name = "aegis-256x2")]
    Aegis256X2,
}

/// Which frames root on other hosts may capture.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum RemoteCapture {
    /// None.
    Off,
    /// Frames of networks without encryption.
    #[default]
    Plain,
    /// Frames of all networks.
    All,
}

named! {
    /// How the daemon writes its log.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub enum LogFormat {
        /// For people.
        #[default]
        Text = "text",
        /// One JSON object a line.
        Json = "json",
    }
}

named! {
    /// How much the daemon logs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub enum LogLevel {
        /// Problems.
        Warn = "warn",
        /// Also changes of hosts, networks and endpoints.
        #[default]
        Info = "info",
        /// Also the steps between them.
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
    Err("not a host: write its name or address and, after a colon, a port if it is not 7946; \
         an IPv6 address with a port stands in brackets, [fd00::1]:7946"
        .into())
}

/// `10.1.0.2`.
pub(crate) fn address(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| "not an IP address: write it without a prefix length, 10.1.0.2 or fd00:1::2".into())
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
