//! Parses a CNI invocation: the `CNI_*` environment variables, and the network configuration on stdin.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::os::unix::process::parent_id;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::limits::bandwidth::{Bandwidth, BitRate};
use vxmesh_datapath::core::policy::Labels;
use vxmesh_datapath::wire::mac::Mac;

use super::error::{self, CniError};
use super::keys;
use crate::api::{self, Origin, Published, Sandbox};
use crate::engine::containers::{self, Resolver, nullable};
use crate::engine::settings::{self, EngineSettings, SettingSource};

/// The supported CNI versions, oldest first.
pub(super) const CNI_VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// `CNI_COMMAND`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CniCommand {
    Add,
    Del,
    Check,
    Status,
    Gc,
    Version,
}

impl CniCommand {
    pub(super) fn of(variable: &dyn Fn(&str) -> Option<String>) -> Result<CniCommand, CniError> {
        match variable("CNI_COMMAND").as_deref() {
            Some("ADD") => Ok(CniCommand::Add),
            Some("DEL") => Ok(CniCommand::Del),
            Some("CHECK") => Ok(CniCommand::Check),
            Some("STATUS") => Ok(CniCommand::Status),
            Some("GC") => Ok(CniCommand::Gc),
            Some("VERSION") => Ok(CniCommand::Version),
            other => Err(CniError::new(
                error::CNI_ERR_INVALID_ENV,
                format!(
                    "CNI_COMMAND is {:?}: this program is meant to be run by a container engine; see `vxmesh install \
                     cni --help`",
                    other.unwrap_or_default()
                ),
            )),
        }
    }
}

/// The longest DNS label (RFC 1035). The ids that engines generate are longer.
const MAX_POD_NAME_LEN: usize = 63;

/// The container that an invocation is about, from the environment.
#[derive(Debug)]
pub(super) struct CniEnv {
    pub(super) container: String,
    pub(super) ifname: String,
    /// The path of the container's namespace. Empty if the namespace is gone.
    pub(super) netns: String,
    /// `CNI_ARGS`.
    args: BTreeMap<String, String>,
}

impl CniEnv {
    pub(super) fn of(variable: &dyn Fn(&str) -> Option<String>) -> Result<CniEnv, CniError> {
        let args = variable("CNI_ARGS").unwrap_or_default();
        let pairs = args.split(';').filter_map(|pair| pair.split_once('='));
        Ok(CniEnv {
            container: required(variable, "CNI_CONTAINERID")?,
            ifname: required(variable, "CNI_IFNAME")?,
            netns: variable("CNI_NETNS").unwrap_or_default(),
            args: pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into_map(),
        })
    }

    /// Whether an endpoint is the container's interface.
    pub(super) fn is_of(&self, endpoint: &api::Endpoint) -> bool {
        containers::is_of(endpoint, &self.container, &self.ifname)
    }

    fn arg(&self, key: &str) -> Option<&String> {
        self.args.get(key).filter(|value| !value.is_empty())
    }

    /// The pod's Kubernetes namespace.
    fn pod_namespace(&self) -> Option<&String> {
        self.arg("K8S_POD_NAMESPACE").filter(|_| self.arg("K8S_POD_NAME").is_some())
    }

    /// `POD.NAMESPACE`, which is unique. `None` if it is too long.
    fn full_name(&self) -> Option<String> {
        let full = format!("{}.{}", self.arg("K8S_POD_NAME")?, self.pod_namespace()?);
        Some(full).filter(|name| name.len() <= MAX_POD_NAME_LEN)
    }

    /// The name of the pod, allocation or container.
    fn name(&self) -> Option<String> {
        let group = self.arg("NOMAD_GROUP_NAME").zip(self.arg("NOMAD_ALLOC_ID"));
        let group = group.map(|(group, id)| format!("{group}-{}", id.get(..8).unwrap_or(id)));
        // `ctr` has only an id, made of containerd's namespace and the name that the user has given.
        let id = Some(&self.container).filter(|id| id.len() <= MAX_POD_NAME_LEN);
        self.arg("K8S_POD_NAME").cloned().or(group).or(id.cloned())
    }
}

/// An environment variable that must be set, and not empty.
fn required(variable: &dyn Fn(&str) -> Option<String>, name: &str) -> Result<String, CniError> {
    let value = variable(name).filter(|value| !value.is_empty());
    value.ok_or_else(|| CniError::new(error::CNI_ERR_INVALID_ENV, format!("{name} is missing")))
}

/// The configuration of a network, as `vxmesh install cni` writes it, with what the engine has added.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CniConfig {
    #[serde(rename = "cniVersion")]
    pub(super) version: String,
    /// The network's name in the engine, which is the key of the aliases.
    #[serde(default)]
    name: String,
    /// The configuration's network. A pod may have chosen another.
    #[serde(rename = "network")]
    own_network: Option<String>,
    /// The networks that a pod's annotation may name; any if `None`, as in files of version 0.1.
    allowed_networks: Option<Vec<String>>,
    socket: Option<PathBuf>,
    resolver: Option<String>,
    #[serde(default, rename = "runtimeConfig", deserialize_with = "nullable")]
    runtime: CniRuntimeConfig,
    prev_result: Option<CniPrevResult>,
    #[serde(default, rename = "cni.dev/valid-attachments", deserialize_with = "nullable")]
    valid: Vec<CniValidAttachment>,
    /// The container's network: the pod's choice, or else the configuration's.
    #[serde(skip)]
    pub(super) network: String,
    /// Keys of the specification, of the engine and of other tools, or misspelt ones.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// The engine's data about a container. Engines send only capabilities that the configuration declares.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CniRuntimeConfig {
    #[serde(deserialize_with = "nullable")]
    port_mappings: Vec<BTreeMap<String, Value>>,
    #[serde(deserialize_with = "nullable")]
    ips: Vec<String>,
    mac: Option<Mac>,
    /// By the engine's name of each network.
    #[serde(deserialize_with = "nullable")]
    aliases: BTreeMap<String, Vec<String>>,
    #[serde(rename = "io.kubernetes.cri.pod-annotations", deserialize_with = "nullable")]
    annotations: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    dns: BTreeMap<String, Option<Vec<String>>>,
    #[serde(deserialize_with = "nullable")]
    bandwidth: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
struct CniPrevResult {
    #[serde(default, deserialize_with = "nullable")]
    ips: Vec<CniPrevResultIp>,
}

#[derive(Debug, Deserialize)]
struct CniPrevResultIp {
    address: String,
}

#[derive(Debug, Deserialize)]
struct CniValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// The `cniVersion` that the result must have.
pub(super) fn version(text: &str) -> String {
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    value["cniVersion"].as_str().unwrap_or(CNI_VERSIONS[CNI_VERSIONS.len() - 1]).to_owned()
}

impl CniConfig {
    pub(super) fn parse(text: &str) -> Result<CniConfig, CniError> {
        let config: CniConfig = serde_json::from_str(text)
            .map_err(|e| CniError::new(error::CNI_ERR_DECODE, format!("cannot parse the configuration: {e}")))?;
        if !CNI_VERSIONS.contains(&config.version.as_str()) {
            return Err(CniError::new(
                error::CNI_ERR_INCOMPATIBLE_VERSION,
                format!(
                    "vxmesh does not support CNI version {:?}: use one of {}",
                    config.version,
                    CNI_VERSIONS.join(", ")
                ),
            ));
        }
        let annotated = config.runtime.annotations.get("vxmesh/network").cloned();
        let Some(network) = annotated.or_else(|| config.own_network.clone()) else {
            return Err(CniError::new(
                error::CNI_ERR_INVALID_CONFIG,
                "the configuration does not specify a network: add \"network\": \"NAME\"",
            ));
        };
        Ok(CniConfig { network, ..config })
    }

    pub(super) fn resolver(&self) -> Result<Resolver, CniError> {
        Resolver::parse(self.resolver.as_deref()).map_err(|why| CniError::new(error::CNI_ERR_INVALID_CONFIG, why))
    }

    /// The daemon's socket.
    pub(super) fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| api::DEFAULT_SOCKET.into())
    }

    /// The request to the daemon for a new container.
    pub(super) fn attach(&self, call: &CniEnv) -> Result<api::Attach, CniError> {
        let spelling = self.check_keys().and_then(|()| keys::check_annotations(&self.runtime.annotations));
        spelling.map_err(|why| CniError::new(error::CNI_ERR_INVALID_CONFIG, why))?;
        self.check_allowed()?;

        Ok(api::Attach {
            network: self.network.clone(),
            sandbox: Sandbox::Netns(call.netns.clone()),
            default_name: call.name(),
            ifname: Some(call.ifname.clone()),
            ips: self.ips(call)?,
            mac: self.runtime.mac.or(parsed(call.arg("MAC"), "MAC")?),
            aliases: self.aliases(call),
            service: self.runtime.annotations.get("vxmesh/service").cloned(),
            allowed: self.allowed()?,
            origin: Some(Origin { engine: self.engine().unwrap_or_default(), domain: call.pod_namespace().cloned() }),
            container: Some(call.container.clone()),
            published: self.ports()?,
            ..Default::default()
        })
    }

    /// A container's further names: those from the engine, those of its annotation, and `POD.NAMESPACE`.
    fn aliases(&self, call: &CniEnv) -> Vec<String> {
        let mut aliases = self.runtime.aliases.get(&self.name).cloned().unwrap_or_default();
        if let Some(annotated) = self.runtime.annotations.get("vxmesh/aliases") {
            aliases.extend(annotated.split(',').map(|alias| alias.trim().to_owned()));
        }
        aliases.extend(call.full_name());
        aliases
    }

    /// The parent process's binary, and the engine's name for the network. `None` if `/proc/PPID/exe` cannot be read.
    pub(super) fn engine(&self) -> Option<String> {
        let program = fs::read_link(format!("/proc/{}/exe", parent_id())).ok()?;
        // The kernel appends " (deleted)" if the engine's binary was replaced after it started.
        let program = program.to_string_lossy().trim_end_matches(" (deleted)").to_owned();
        Some(format!("{program} {}", self.name))
    }

    /// What the engine says about the container's resolver: servers, search domains or options. containerd capitalizes
    /// the keys.
    pub(super) fn dns(&self, key: &str) -> Vec<String> {
        let mut all = self.runtime.dns.iter();
        let found = all.find(|(own, _)| own.eq_ignore_ascii_case(key));
        found.and_then(|(_, list)| list.clone()).unwrap_or_default()
    }

    /// Refuses a misspelt key. Not a part of [`CniConfig::parse`], because existing pods must remain removable.
    pub(super) fn check_keys(&self) -> Result<(), String> {
        keys::check(&self.others).map_err(|why| format!("configuration {}: {why}", self.name))
    }

    /// The rules and the rate of a new container: from the capability `bandwidth`, its annotations, and `CNI_ARGS`,
    /// which Nomad lets a job set.
    pub(super) fn settings(&self, call: &CniEnv) -> Result<EngineSettings, CniError> {
        let annotated = EngineSettings::read(SettingSource::Annotation, settings::pairs(&self.runtime.annotations));
        let given = annotated.and_then(|annotated| {
            Ok(annotated.and(EngineSettings::read(SettingSource::Label, settings::pairs(&call.args))?))
        });
        let given = given.map_err(|why| CniError::new(error::CNI_ERR_INVALID_CONFIG, why))?;
        let rate = Bandwidth::new(self.rate("egressRate")?, self.rate("ingressRate")?);
        Ok(EngineSettings { rate: rate.or(given.rate), ..given })
    }

    /// A rate of the capability `bandwidth`, in bits a second; 0 is none. containerd capitalizes the keys. Their bursts
    /// are ignored: Kubernetes has no annotation for them, and engines pass the largest number.
    fn rate(&self, key: &str) -> Result<Option<BitRate>, CniError> {
        let Some(value) = get_any_case(&self.runtime.bandwidth, key) else { return Ok(None) };
        if value.is_null() || *value == 0 {
            return Ok(None);
        }

        let bits = value.as_u64().ok_or_else(|| wrong(key, &value.to_string()))?;
        let rate = BitRate::try_from(bits).map(Some);
        rate.map_err(|why| CniError::new(error::CNI_ERR_INVALID_CONFIG, format!("{key}: {why}")))
    }

    /// The labels of a pod's endpoint. Engines pass a pod's annotations on, but not its labels.
    pub(super) fn labels(&self) -> Result<Labels, CniError> {
        let text = self.runtime.annotations.get("vxmesh/labels").map_or("", String::as_str);

        let mut labels = Labels::new();
        for pair in text.split([',', '\n']).filter(|pair| !pair.trim().is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                let why = format!("annotation vxmesh/labels: {pair:?} is not a valid label: use KEY=VALUE");
                return Err(CniError::new(error::CNI_ERR_INVALID_CONFIG, why));
            };
            labels.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        Ok(labels)
    }

    /// The addresses that the container may use besides its own.
    fn allowed(&self) -> Result<Vec<IpNet>, CniError> {
        let text = self.runtime.annotations.get("vxmesh/allow-address");
        let allowed = containers::allowed(text.map_or("", String::as_str));
        allowed.map_err(|why| CniError::new(error::CNI_ERR_INVALID_CONFIG, format!("vxmesh/allow-address: {why}")))
    }

    /// Refuses a pod's network that this host does not allow. Existing pods stay, and can be removed.
    fn check_allowed(&self) -> Result<(), CniError> {
        let CniConfig { network, own_network, allowed_networks, .. } = self;
        let is_own = own_network.as_ref() == Some(network);
        if is_own || allowed_networks.as_ref().is_none_or(|allowed| allowed.contains(network)) {
            return Ok(());
        }
        let own = own_network.as_deref().unwrap_or("NETWORK");
        Err(CniError::new(
            error::CNI_ERR_INVALID_CONFIG,
            format!(
                "pods on this host are not allowed to use network {network}: an administrator can allow it with \
                 `vxmesh install cni {own} --allow {network}`"
            ),
        ))
    }

    /// The addresses that the user has chosen, with a prefix or without.
    fn ips(&self, call: &CniEnv) -> Result<Vec<IpAddr>, CniError> {
        let mut ips = Vec::new();
        for text in self.runtime.ips.iter().chain(call.arg("IP")) {
            let ip = match text.parse::<IpNet>() {
                Ok(net) => net.addr(),
                Err(_) => text.parse().map_err(|_| wrong("the address", text))?,
            };
            ips.push(ip);
        }
        Ok(ips)
    }

    /// The ports that the container publishes.
    fn ports(&self) -> Result<Vec<Published>, CniError> {
        let mut ports = Vec::new();
        for mapping in &self.runtime.port_mappings {
            // The engine lists all ports of a pod. Ports without `hostPort` are not published.
            if get_any_case(mapping, "hostPort").is_some_and(|port| *port != 0) {
                ports.push(published_port(mapping)?);
            }
        }
        Ok(ports)
    }

    /// The addresses of an earlier ADD, with their prefixes.
    pub(super) fn previous_addresses(&self) -> Vec<String> {
        let ips = self.prev_result.iter().flat_map(|previous| &previous.ips);
        ips.map(|ip| ip.address.clone()).collect()
    }

    /// Whether the engine still knows an endpoint's container.
    pub(super) fn is_valid(&self, endpoint: &api::Endpoint) -> bool {
        self.valid.iter().any(|v| containers::is_of(endpoint, &v.container, &v.ifname))
    }
}

/// Reads one entry of the capability `portMappings`.
fn published_port(mapping: &BTreeMap<String, Value>) -> Result<Published, CniError> {
    let protocol = get_any_case(mapping, "protocol").and_then(Value::as_str).unwrap_or("tcp");
    let protocol = containers::protocol(protocol).ok_or_else(|| wrong("the protocol", protocol))?;

    let host_ip = get_any_case(mapping, "hostIP").and_then(Value::as_str).filter(|text| !text.is_empty());
    let host_ip: Option<IpAddr> = parsed(host_ip.map(str::to_owned).as_ref(), "hostIP")?;

    let host_port = port_number(mapping, "hostPort")?;
    let container_port = port_number(mapping, "containerPort")?;
    Ok(Published::new(Some(host_port), container_port, protocol).at_host_ip(host_ip))
}

fn port_number(mapping: &BTreeMap<String, Value>, key: &str) -> Result<u16, CniError> {
    let value = get_any_case(mapping, key).unwrap_or(&Value::Null);
    let port = value.as_u64().and_then(|port| u16::try_from(port).ok());
    port.filter(|port| *port > 0).ok_or_else(|| wrong(key, &value.to_string()))
}

/// containerd capitalizes the keys, so they are matched in any case.
fn get_any_case<'a>(object: &'a BTreeMap<String, Value>, key: &str) -> Option<&'a Value> {
    object.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value)
}

fn parsed<T: std::str::FromStr>(text: Option<&String>, what: &str) -> Result<Option<T>, CniError> {
    text.map(|text| text.parse().map_err(|_| wrong(what, text))).transpose()
}

fn wrong(what: &str, value: &str) -> CniError {
    CniError::new(error::CNI_ERR_INVALID_CONFIG, format!("{what} {value:?} is invalid"))
}
