//! The daemon's options: flags over the configuration file over defaults.
//!
//! ```toml
//! data-dir = "/var/lib/vxmesh"
//! advertise = "eth1"
//! offload = "auto"
//! dns = ["192.0.2.53"]
//! join = ["host-a", "host-b"]
//! token-file = "/etc/vxmesh/token"
//! forget-after = "24h"
//! ```

pub mod ciphers;
mod diagnostics;
mod effective;
mod load;
mod settings;
pub(crate) mod user_dirs;
mod workers;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use vxmesh_datapath::core::limits::bandwidth::BitRate;
use vxmesh_datapath::core::limits::relay::DEFAULT_RELAY_LIMIT;
use vxmesh_datapath::core::uplink::UplinkMode;
use vxmesh_datapath::wire::vxlan;

use super::error::{Error, failed};
use crate::api::DEFAULT_SOCKET;
pub(crate) use diagnostics::{invisible_character, most_similar};
pub use settings::{CipherSetting, DaemonSettings, LogFormat, LogLevel, OffloadMode, RemoteCapture};
pub(crate) use settings::{address, destination, host};
pub use workers::WorkerCount;

/// They are announced to the cluster, in one entry.
const MAX_TRUSTED_SUBNETS: usize = 128;

pub(crate) const DEFAULT_CONFIG: &str = "/etc/vxmesh/vxmesh.toml";

pub(crate) const DEFAULT_DATA_DIR: &str = "/var/lib/vxmesh";

/// The default gossip port, UDP and TCP.
pub(crate) const DEFAULT_GOSSIP_PORT: u16 = 7946;

/// The default address of Docker's API.
pub(crate) const DEFAULT_DOCKER: &str = "unix:///var/run/docker.sock";

/// The default VXLAN and gossip ports. Docker Swarm occupies the usual ones, 4789 and 7946.
pub(crate) fn default_ports(beside_docker: bool) -> (u16, u16) {
    if beside_docker { (4790, 7947) } else { (vxlan::PORT, DEFAULT_GOSSIP_PORT) }
}

/// The most containers with metrics of their own. Each has six series.
const MAX_CONTAINER_METRICS: usize = 5000;

/// Auto-join: the cluster that a host joins or bootstraps at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoJoinConfig {
    /// Names or addresses of hosts, the same list on all of them. Empty if this host waits for an invitation.
    pub join: Vec<String>,
    /// The file with the cluster's token.
    pub token_file: PathBuf,
}

/// The effective configuration, with defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DaemonOptions {
    /// The configuration file, for advice. It need not exist.
    pub config_file: PathBuf,
    /// Whether `vxmesh run` has started this daemon for one command.
    pub is_for_run: bool,
    pub data_dir: PathBuf,
    /// The socket of the API.
    pub socket: PathBuf,
    /// The group that may use the socket, besides root.
    pub socket_group: Option<String>,
    /// The user that the daemon becomes.
    pub user: Option<String>,
    pub name: String,
    /// The VTEP: an address of this host, or an interface that has one; the
    /// default route's if `None`.
    pub advertise: Option<String>,
    /// The address or interface that is bound if `advertise` is an address that NAT translates.
    pub listen: Option<String>,
    /// Whether this host is hidden: it accepts nothing unasked, and its VTEP is a name.
    pub behind_nat: bool,
    /// Whether this host is often away.
    pub intermittent: bool,
    /// The VXLAN port, here and at every peer.
    pub data_port: u16,
    /// The port of this host for gossip and RPCs, UDP and TCP.
    pub gossip_port: u16,
    /// TAPs with virtio headers and super-frames.
    pub offload: OffloadMode,
    /// UDP_SEGMENT on the underlay.
    pub udp_gso: OffloadMode,
    /// Whether TCP segments to other nodes may have partial checksums.
    pub partial_checksums: OffloadMode,
    /// Whether TCP super-frames to containers may exceed 64 KiB.
    pub big_tcp: OffloadMode,
    /// The number of threads that carry frames of containers.
    pub workers: usize,
    /// Whether these threads may poll instead of sleeping.
    pub busy_poll: bool,
    /// The resolvers for names outside the cluster, in order; the host's if empty.
    pub dns: Vec<IpAddr>,
    /// The allowed ciphers for encrypted networks.
    pub cipher: CipherSetting,
    /// The subnets whose members get standard VXLAN, if they list this host too.
    pub trusted_underlay: Vec<IpNet>,
    /// Destinations that containers may reach although they are refused by default.
    pub allow_egress: Vec<IpNet>,
    /// Servers towards which containers keep source ports below 1024.
    pub allow_privileged_ports: Vec<IpNet>,
    /// The socket of Docker's API, if vxmesh is the network of this host's Docker.
    pub docker: Option<PathBuf>,
    pub log_format: LogFormat,
    pub log_level: LogLevel,
    /// The listen address of the Prometheus endpoint.
    pub metrics: Option<SocketAddr>,
    /// How many containers have metrics of their own.
    pub container_metrics: usize,
    /// The file that gets a line for each connection.
    pub flow_log: Option<PathBuf>,
    /// Which frames other hosts may capture.
    pub remote_capture: RemoteCapture,
    /// The most that this host relays between hidden hosts.
    pub relay_limit: BitRate,
    /// When frames to other hosts are queued fairly.
    pub uplink: UplinkMode,
    pub fleet: Option<AutoJoinConfig>,
    /// How long a host may stay away before the others remove it.
    pub forget_after: Option<Duration>,
}

impl DaemonOptions {
    /// The advertised address, if it is a router's or a cloud's, and not the one that is bound.
    pub(crate) fn public_address(&self) -> Option<IpAddr> {
        self.listen.as_ref().and(self.advertise.as_ref())?.parse().ok()
    }

    /// What the daemon binds on a host with this address. A hidden host follows no interface.
    pub(crate) fn bound_address(&self, local: IpAddr) -> IpAddr {
        match local {
            _ if !self.behind_nat => local,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// The address or interface to bind, if one is named.
    pub(crate) fn local_address(&self) -> Option<&str> {
        self.listen.as_deref().or(self.advertise.as_deref())
    }
}

impl DaemonSettings {
    /// What is valid, but probably not what was meant.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (key, rate) in [("relay-limit", &self.relay_limit), ("uplink", &self.uplink)] {
            if let Some(warning) = rate.as_deref().and_then(BitRate::unit_warning) {
                warnings.push(format!("{key}: {warning}"));
            }
        }
        warnings
    }

    /// Turns the settings that the user has given into the complete options that the daemon runs with, by filling in
    /// defaults. Fails at the first setting that is invalid, or contradicts another.
    pub fn resolve(self) -> Result<DaemonOptions, Error> {
        let name = node_name(self.name)?;
        let docker = self.docker.as_deref().map(docker_socket).transpose()?;

        let serves_docker = docker.is_some();
        let (default_data_port, default_gossip_port) = default_ports(serves_docker);
        let data_port = self.data_port.unwrap_or(default_data_port);
        let gossip_port = self.gossip_port.unwrap_or(default_gossip_port);
        check_ports(data_port, gossip_port)?;

        let trusted_underlay = self.trusted_underlay.unwrap_or_default();
        if trusted_underlay.len() > MAX_TRUSTED_SUBNETS {
            return Err(Error::invalid(format!(
                "trusted-underlay has {} subnets, but the limit is {MAX_TRUSTED_SUBNETS}: list wider ones",
                trusted_underlay.len()
            )));
        }

        let behind_nat = self.behind_nat.unwrap_or_default();
        if behind_nat {
            check_unset_behind_nat("advertise", self.advertise.as_deref())?;
            check_unset_behind_nat("listen", self.listen.as_deref())?;
        }
        if let Some(listen) = &self.listen {
            check_listen(listen, self.advertise.as_deref())?;
        }

        // `fleet` says how the host joins a cluster by itself: with a token, through the members in `join`. With an
        // empty list it waits for a member to contact it, which NAT prevents.
        let fleet = fleet(self.join.unwrap_or_default(), self.token_file)?;
        if behind_nat && fleet.as_ref().is_some_and(|fleet| fleet.join.is_empty()) {
            return Err(Error::invalid("a host behind NAT cannot be invited: set join as well as token-file"));
        }

        Ok(DaemonOptions {
            // The daemon's process.
            config_file: DEFAULT_CONFIG.into(),
            is_for_run: false,
            data_dir: self.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into()),
            socket: self.socket.unwrap_or_else(|| DEFAULT_SOCKET.into()),
            socket_group: self.socket_group,
            user: self.user,
            docker,

            // The node, as its peers see it.
            name,
            advertise: self.advertise,
            listen: self.listen,
            behind_nat,
            trusted_underlay,
            intermittent: self.intermittent.unwrap_or_default(),
            data_port,
            gossip_port,

            // The data plane.
            offload: self.offload.unwrap_or_default(),
            udp_gso: self.udp_gso.unwrap_or_default(),
            partial_checksums: self.partial_checksums.unwrap_or_default(),
            big_tcp: self.big_tcp.unwrap_or_default(),
            workers: self.workers.unwrap_or_default().count(),
            busy_poll: self.busy_poll.unwrap_or(true),
            cipher: self.cipher.unwrap_or_default(),

            // Egress.
            dns: self.dns.unwrap_or_default(),
            allow_egress: self.allow_egress.unwrap_or_default(),
            allow_privileged_ports: self.allow_privileged_ports.unwrap_or_default(),

            // Logs, metrics and captures.
            log_format: self.log_format.unwrap_or_default(),
            log_level: self.log_level.unwrap_or_default(),
            metrics: self.metrics.as_deref().map(metrics_address).transpose()?,
            container_metrics: check_container_metrics(self.container_metrics.unwrap_or_default())?,
            flow_log: self.flow_log,
            remote_capture: self.remote_capture.unwrap_or_default(),

            // Bandwidth.
            relay_limit: parse_relay_limit(self.relay_limit.as_deref())?,
            uplink: parse_uplink(self.uplink.as_deref())?,

            // Membership.
            fleet,
            forget_after: self.forget_after.as_deref().map(parse_forget_after).transpose()?,
        })
    }
}

/// The configured name, or else the host's.
fn node_name(configured: Option<String>) -> Result<String, Error> {
    let name = match configured {
        Some(name) => name,
        None => {
            let hostname = nix::unistd::gethostname().map_err(failed("cannot read the hostname; set --name"))?;
            hostname.to_string_lossy().into_owned()
        }
    };

    if name.is_empty() {
        return Err(Error::invalid("the host's name is empty: set --name"));
    }
    Ok(name)
}

fn check_ports(data_port: u16, gossip_port: u16) -> Result<(), Error> {
    if data_port == 0 {
        return Err(Error::invalid("data port 0 is not a valid port: omit the setting to use 4789"));
    }
    if gossip_port == 0 {
        return Err(Error::invalid("gossip port 0 is not a valid port: omit the setting to use 7946"));
    }
    if gossip_port == data_port {
        return Err(Error::invalid(format!(
            "the data port and the gossip port are both {data_port}: change one of them"
        )));
    }
    Ok(())
}

fn check_unset_behind_nat(key: &str, address: Option<&str>) -> Result<(), Error> {
    if address.is_some() {
        return Err(Error::invalid(format!(
            "a host with --behind-nat has no address that other hosts can use: remove --{key} from the command line \
             and the configuration file, or remove --behind-nat if ports are forwarded to this host"
        )));
    }
    Ok(())
}

fn parse_relay_limit(text: Option<&str>) -> Result<BitRate, Error> {
    let limit = text.map_or(DEFAULT_RELAY_LIMIT.try_into(), str::parse);
    limit.map_err(|why| Error::invalid(format!("relay-limit: {why}")))
}

fn parse_uplink(text: Option<&str>) -> Result<UplinkMode, Error> {
    let Some(text) = text else { return Ok(UplinkMode::Auto) };
    text.parse().map_err(|why| Error::invalid(format!("uplink: {why}")))
}

fn is_unicast(ip: &IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && *ip != Ipv4Addr::BROADCAST
}

fn check_listen(listen: &str, advertise: Option<&str>) -> Result<(), Error> {
    let Some(public) = advertise.and_then(|text| text.parse().ok()).filter(is_unicast) else {
        let given = advertise.map(|text| format!(", but {text:?} is not such an address")).unwrap_or_default();
        return Err(Error::invalid(format!(
            "--listen needs the IP address at which other hosts reach this one{given}: set it with --advertise, or \
             without NAT use only --advertise {listen}"
        )));
    };

    match listen.parse::<IpAddr>() {
        Ok(local) if local.is_ipv4() != public.is_ipv4() => Err(Error::invalid(format!(
            "--advertise {public} and --listen {local} are in different address families: use two IPv4 or two IPv6 \
             addresses"
        ))),
        _ => Ok(()),
    }
}

fn parse_forget_after(text: &str) -> Result<Duration, Error> {
    let limit = humantime::parse_duration(text).ok().filter(|limit| !limit.is_zero());
    limit.ok_or_else(|| {
        Error::invalid(format!(
            "{text:?} is not a valid time for forget-after: use a duration such as 24h, or omit the setting"
        ))
    })
}

fn check_container_metrics(containers: usize) -> Result<usize, Error> {
    match containers <= MAX_CONTAINER_METRICS {
        true => Ok(containers),
        false => Err(Error::invalid(format!(
            "cannot export metrics for {containers} containers: set container-metrics to {MAX_CONTAINER_METRICS} or \
             less"
        ))),
    }
}

fn metrics_address(text: &str) -> Result<SocketAddr, Error> {
    let address = text.parse().ok().filter(|address: &SocketAddr| address.port() != 0);
    address.ok_or_else(|| {
        Error::invalid(format!(
            "cannot serve metrics on {text:?}: specify a local address and port, such as 192.0.2.1:9105"
        ))
    })
}

fn fleet(join: Vec<String>, token_file: Option<PathBuf>) -> Result<Option<AutoJoinConfig>, Error> {
    match (join.is_empty(), token_file) {
        (true, None) => Ok(None),
        (_, Some(token_file)) => Ok(Some(AutoJoinConfig { join, token_file })),
        (false, None) => Err(Error::invalid("joining a cluster requires its token: set token-file as well as join")),
    }
}

/// The path in a Docker address, as in DOCKER_HOST.
pub(crate) fn docker_socket(host: &str) -> Result<PathBuf, Error> {
    match host.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') => Ok(path.into()),
        _ => Err(Error::invalid(format!(
            "{host:?} is not a supported Docker address: give the socket of this host's dockerd, such as \
             {DEFAULT_DOCKER}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::load::MAX_CONFIG_FILE_SIZE;
    use super::*;

    fn load(text: &str) -> Result<DaemonSettings, Error> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        DaemonSettings::load(&path)
    }

    #[test]
    fn flags_go_over_the_file_and_the_file_over_defaults() {
        let file = load("name = \"a\"\ndata-port = 8472\ngossip-port = 7947\noffload = \"off\"\n").unwrap();
        let flags = DaemonSettings { name: Some("b".into()), ..DaemonSettings::default() };
        let options = flags.over(file).resolve().unwrap();
        assert_eq!(options.name, "b");
        assert_eq!((options.data_port, options.gossip_port), (8472, 7947));
        assert_eq!((options.offload, options.udp_gso), (OffloadMode::Off, OffloadMode::Auto));
        assert_eq!(options.data_dir, Path::new(DEFAULT_DATA_DIR));
    }

    #[test]
    fn listen_needs_a_public_address_of_its_family() {
        let options = |text: &str| load(text).unwrap().resolve();
        let cloud = options("advertise = '2001:db8::7'\nlisten = 'eth0'").unwrap();
        assert_eq!((cloud.public_address(), cloud.local_address()), ("2001:db8::7".parse().ok(), Some("eth0")));
        assert_eq!(options("advertise = '192.0.2.7'").unwrap().public_address(), None);
        for (text, words) in [
            ("behind-nat = true\nadvertise = 'eth0'", "remove --advertise"),
            ("listen = 'eth0'", "use only --advertise eth0"),
            ("listen = 'eth0'\nadvertise = 'eth1'", "\"eth1\" is not such an address"),
            ("listen = 'eth0'\nadvertise = '0.0.0.0'", "\"0.0.0.0\" is not such an address"),
            ("listen = 'fd00::1'\nadvertise = '192.0.2.7'", "different address families"),
        ] {
            assert!(options(text).unwrap_err().to_string().contains(words), "{text}");
        }
    }

    #[test]
    fn a_file_has_a_bounded_size() {
        let comment = |len| "#".repeat(len as usize);
        assert_eq!(load(&comment(MAX_CONFIG_FILE_SIZE)).unwrap(), DaemonSettings::default());
        for refused in [load(&comment(MAX_CONFIG_FILE_SIZE + 1)), DaemonSettings::load(Path::new("/dev/zero"))] {
            let message = refused.unwrap_err().to_string();
            assert!(message.contains("is larger than 1 MiB"), "{message}");
        }
    }

    #[test]
    fn containers_may_be_let_to_an_address_or_a_subnet() {
        let options = load("allow-egress = [\"192.0.2.1\", \"fd00::/64\"]").unwrap().resolve();
        let allowed: Vec<String> = options.unwrap().allow_egress.iter().map(ToString::to_string).collect();
        assert_eq!(allowed, ["192.0.2.1/32", "fd00::/64"]);
        let message = load("allow-egress = [\"192.0.2\"]").unwrap_err().to_string();
        assert!(message.contains("\"192.0.2\" is not an address or subnet"), "{message}");
    }

    #[test]
    fn beside_docker_other_ports_are_the_default() {
        let options = load("docker = \"unix:///run/docker.sock\"").unwrap().resolve().unwrap();
        assert_eq!((options.data_port, options.gossip_port), (4790, 7947));
        assert_eq!(options.docker.as_deref(), Some(Path::new("/run/docker.sock")));
        let message = load("docker = \"tcp://192.0.2.1:2375\"").unwrap().resolve().unwrap_err();
        assert!(message.to_string().contains("tcp://192.0.2.1:2375"), "{message}");
    }

    #[test]
    fn hosts_are_removed_after_a_time_with_a_unit() {
        let after = |text: &str| load(&format!("forget-after = {text:?}")).unwrap().resolve();
        assert_eq!(after("36h").unwrap().forget_after, Some(Duration::from_secs(36 * 3600)));
        for wrong in ["24", "0s", "soon"] {
            assert!(after(wrong).unwrap_err().to_string().contains(wrong));
        }
    }

    #[test]
    fn metrics_need_an_address_and_a_port() {
        let at = |text: &str| load(&format!("metrics = {text:?}")).unwrap().resolve();
        let address = at("[fd00::1]:9105").unwrap().metrics.unwrap();
        assert_eq!(address.to_string(), "[fd00::1]:9105");
        for wrong in ["9105", "192.0.2.1", "192.0.2.1:0", "host-a:9105"] {
            assert!(at(wrong).unwrap_err().to_string().contains(wrong));
        }
    }

    #[test]
    fn a_cluster_to_join_has_hosts_and_a_token() {
        let fleet = |text: &str| load(text).unwrap().resolve().map(|options| options.fleet);
        let both = fleet("join = [\"host-a\", \"host-b:7946\"]\ntoken-file = \"/t\"\n");
        let join = vec!["host-a".to_owned(), "host-b:7946".to_owned()];
        assert_eq!(both.unwrap(), Some(AutoJoinConfig { join, token_file: "/t".into() }));
        assert_eq!(fleet("").unwrap(), None);
        assert!(fleet("join = [\"a\"]").unwrap_err().to_string().contains("token-file"));
        assert!(fleet("token-file = '/t'").unwrap().unwrap().join.is_empty());
        assert!(fleet("token-file = '/t'\nbehind-nat = true").unwrap_err().to_string().contains("set join"));
    }

    #[test]
    fn ciphers_go_by_their_names() {
        let cipher = |text: &str| load(text).map(|settings| settings.cipher);
        for (name, expected) in [
            ("auto", CipherSetting::Auto),
            ("aes-256-gcm", CipherSetting::Aes256Gcm),
            ("chacha20-poly1305", CipherSetting::ChaCha20Poly1305),
            ("aegis-256x2", CipherSetting::Aegis256X2),
        ] {
            assert_eq!(cipher(&format!("cipher = \"{name}\"")).unwrap(), Some(expected));
            assert_eq!(<CipherSetting as clap::ValueEnum>::from_str(name, false), Ok(expected));
        }
        assert!(cipher("cipher = \"null\"").is_err());
        let flags = DaemonSettings { cipher: Some(CipherSetting::Auto), ..DaemonSettings::default() };
        let file = DaemonSettings { cipher: Some(CipherSetting::Aes256Gcm), ..DaemonSettings::default() };
        assert_eq!(flags.over(file).cipher, Some(CipherSetting::Auto));
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        let message = load("name = \"a\"\ndata_port = 1\n").unwrap_err().to_string();
        assert!(message.contains("line 2") && message.contains("data_port"), "{message}");
        assert!(load("offload = \"maybe\"").is_err());
        for (data, gossip) in [(0, 7946), (4789, 0), (7946, 7946)] {
            let ports = DaemonSettings {
                name: Some("a".into()),
                data_port: Some(data),
                gossip_port: Some(gossip),
                ..DaemonSettings::default()
            };
            assert!(ports.resolve().unwrap_err().to_string().contains("port"), "{data} {gossip}");
        }
    }
}
