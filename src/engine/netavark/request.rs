//! The JSON that Podman and netavark pass to the plug-in.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use crate::api::{self, Published, Sandbox};
use crate::daemon::endpoints::engine::podman_socket::OPTIONS_UNKNOWN_LABEL;
use crate::engine::containers::{self, RESOLVER_OPTION, Resolver, protocol};
use crate::engine::settings::{self, EngineSettings, SettingSource};
use crate::engine::typos;

/// The options of a container on a network, beside its rules and rates.
const ALLOW_ADDRESS_OPTION: &str = "allow-address";
const SERVICE_OPTION: &str = "service";

/// Podman's network definition. `create` returns it with all fields that came in, and with the subnets filled in.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct NetavarkNetwork {
    pub(super) name: String,
    pub(super) subnets: Option<Vec<NetavarkSubnet>>,
    #[serde(default)]
    pub(super) internal: bool,
    #[serde(default)]
    pub(super) ipv6_enabled: bool,
    options: Option<BTreeMap<String, String>>,
    /// Whether Podman may have dropped options of the user.
    #[serde(skip)]
    may_lack_options: bool,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct NetavarkSubnet {
    pub(super) subnet: IpNet,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) gateway: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease_range: Option<Value>,
}

impl NetavarkNetwork {
    /// Call this for a request through Podman's socket. Docker's API there turns DNS off for all drivers but `bridge`,
    /// and drops the options that it does not know. Podman's own API does neither.
    pub(super) fn allow_for_docker_api(&mut self) {
        if self.rest.get("dns_enabled") == Some(&Value::Bool(false)) {
            self.rest.insert("dns_enabled".to_owned(), Value::Bool(true));
            self.may_lack_options = true;
        }
    }

    /// Translates Podman's description of a network into the daemon's request to create it. `--opt vni=N` and `--opt
    /// mtu=N` become fields of the request. Fails for an invalid or unsupported option.
    pub(super) fn request(&self) -> anyhow::Result<api::NetworkCreate> {
        let mut options = self.options.clone().unwrap_or_default();
        remove_plugin_options(&mut options)?;
        self.check_supported()?;
        let vni = options.remove("vni").as_deref().map(parse_vni).transpose()?;
        let mtu = options
            .remove("mtu")
            .map(|text| text.parse().with_context(|| format!("{text:?} is not a valid MTU: specify a number of bytes")))
            .transpose()?;

        let mut labels = BTreeMap::new();
        // Podman's Docker-compatible API drops options that it does not know. Mark a network that came that way, since
        // it may lack some that the user has asked for.
        if self.may_lack_options {
            labels.insert(OPTIONS_UNKNOWN_LABEL.to_owned(), "true".to_owned());
        }
        Ok(api::NetworkCreate {
            name: self.name.clone(),
            subnets: self.subnets.iter().flatten().map(|subnet| subnet.subnet).collect(),
            gateways: self.subnets.iter().flatten().filter_map(|subnet| subnet.gateway).collect(),
            vni,
            mtu,
            internal: self.internal,
            options,
            labels,
            ..Default::default()
        })
    }

    /// The rules among the options.
    pub(super) fn rules(&self) -> anyhow::Result<Vec<api::RuleSpec>> {
        let labels = self.rest.get("labels").and_then(Value::as_object).into_iter().flat_map(Map::keys);
        settings::check_network_labels(labels).map_err(anyhow::Error::msg)?;
        settings::take_network_rules(&mut self.options.clone().unwrap_or_default()).map_err(anyhow::Error::msg)
    }

    /// Refuses options of `podman network create` that vxmesh does not have.
    fn check_supported(&self) -> anyhow::Result<()> {
        let ranged = self.subnets.iter().flatten().any(|subnet| subnet.lease_range.is_some());
        ensure!(!ranged, "vxmesh divides the subnet among the hosts itself: omit --ip-range");

        for (key, option) in [
            ("dns_enabled", "--disable-dns"),
            ("routes", "--route"),
            ("network_dns_servers", "--dns"),
            ("network_interface", "--interface-name"),
        ] {
            ensure!(!self.is_given(key), "vxmesh does not support {option}: remove it");
        }

        let driver = &self.rest.get("ipam_options").unwrap_or(&Value::Null)["driver"];
        ensure!(*driver != "dhcp", "vxmesh assigns container addresses itself: omit --ipam-driver");
        Ok(())
    }

    /// Whether a field has another value than Podman's default. The only switch among them, `dns_enabled`, is on.
    fn is_given(&self, key: &str) -> bool {
        match self.rest.get(key) {
            None | Some(Value::Null) => false,
            Some(Value::Bool(dns_enabled)) => !dns_enabled,
            Some(Value::Array(list)) => !list.is_empty(),
            Some(Value::String(text)) => !text.is_empty(),
            Some(_) => true,
        }
    }

    /// Fills in what the daemon has chosen, and switches Podman's IPAM off: on each host, it would assign the same
    /// addresses.
    pub(super) fn describe(&mut self, network: &api::Network) {
        let mut subnets = Vec::new();
        for pool in &network.ipam.config {
            subnets.push(NetavarkSubnet { subnet: pool.subnet, gateway: Some(pool.gateway), lease_range: None });
        }
        self.subnets = Some(subnets);

        self.ipv6_enabled = network.enable_ipv6;
        self.internal = network.internal;
        let of_cluster = network.options.iter().map(|(key, value)| (key.clone(), value.clone()));
        self.options.get_or_insert_default().extend(of_cluster);
        self.rest.insert("ipam_options".to_owned(), json!({ "driver": "none" }));
    }
}

/// Validates and removes the options that the plug-in handles itself. It sends firewall rules to the daemon separately.
/// The option `resolver` stays with Podman, which passes it to the plug-in for each container.
fn remove_plugin_options(options: &mut BTreeMap<String, String>) -> anyhow::Result<()> {
    settings::take_network_rules(options).map_err(anyhow::Error::msg)?;
    Resolver::parse(options.remove(RESOLVER_OPTION).as_deref()).map_err(anyhow::Error::msg)?;
    Ok(())
}

fn parse_vni(text: &str) -> anyhow::Result<Vni> {
    let vni = text.parse().ok().and_then(Vni::new);
    vni.with_context(|| format!("{text:?} is not a valid VNI: choose a number up to {}", Vni::MAX))
}

/// The input of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
pub(super) struct NetavarkExec {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<NetavarkPortMapping>>,
    network: NetavarkExecNetwork,
    network_options: NetavarkNetworkOptions,
}

#[derive(Debug, Deserialize)]
struct NetavarkExecNetwork {
    name: String,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct NetavarkNetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<Mac>,
    /// What the user has written as `--network NAME:KEY=VALUE`, and Podman does not know.
    options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct NetavarkPortMapping {
    container_port: u16,
    host_port: u16,
    #[serde(default)]
    host_ip: String,
    /// One protocol, or several with commas between them.
    protocol: String,
    /// The number of consecutive ports, starting at `host_port` and `container_port`.
    range: u16,
}

impl NetavarkExec {
    /// Whether an endpoint is the container's interface.
    pub(super) fn is_of(&self, endpoint: &api::Endpoint) -> bool {
        containers::is_of(endpoint, &self.container_id, self.ifname())
    }

    pub(super) fn ifname(&self) -> &str {
        &self.network_options.interface_name
    }

    /// The rules and the rate among the container's options.
    pub(super) fn settings(&self) -> anyhow::Result<EngineSettings> {
        let options = settings::pairs(self.network_options.options.iter().flatten());
        EngineSettings::read(SettingSource::Option, options).map_err(anyhow::Error::msg)
    }

    /// The container's option, or else its network's.
    pub(super) fn resolver(&self) -> anyhow::Result<Resolver> {
        let mut options = self.network_options.options.iter().chain(&self.network.options);
        let option = options.find_map(|options| options.get(RESOLVER_OPTION));
        Resolver::parse(option.map(String::as_str)).map_err(anyhow::Error::msg)
    }

    /// One of the container's options on this network.
    fn option(&self, key: &str) -> Option<&String> {
        self.network_options.options.as_ref()?.get(key)
    }

    /// Refuses an option that looks like a typo of a known one. Rules and rates have their own check.
    fn check_spelling(&self) -> anyhow::Result<()> {
        let keys = self.network_options.options.iter().flat_map(BTreeMap::keys);
        let keys = keys.filter(|key| SettingSource::Option.setting(key).is_none());
        typos::check("option", keys, &[ALLOW_ADDRESS_OPTION, SERVICE_OPTION, RESOLVER_OPTION])
            .map_err(anyhow::Error::msg)
    }

    /// Translates Podman's setup of a container into the daemon's attach request. `netns` is the path of the
    /// container's network namespace.
    pub(super) fn attach(&self, netns: &str) -> anyhow::Result<api::Attach> {
        let mut published = Vec::new();
        for mapping in self.port_mappings.iter().flatten() {
            published.extend(mapping.published()?);
        }

        self.check_spelling()?;
        let allowed = match self.option(ALLOW_ADDRESS_OPTION) {
            Some(text) => containers::allowed(text).map_err(anyhow::Error::msg)?,
            None => Vec::new(),
        };

        let options = &self.network_options;
        Ok(api::Attach {
            network: self.network.name.clone(),
            sandbox: Sandbox::Netns(netns.to_owned()),
            default_name: Some(self.container_name.clone()),
            ifname: Some(options.interface_name.clone()),
            ips: options.static_ips.clone().unwrap_or_default(),
            mac: options.static_mac,
            aliases: options.aliases.clone().unwrap_or_default(),
            allowed,
            service: self.option(SERVICE_OPTION).cloned(),
            container: Some(self.container_id.clone()),
            published,
            ..Default::default()
        })
    }
}

impl NetavarkPortMapping {
    fn published(&self) -> anyhow::Result<Vec<Published>> {
        let at = match self.host_ip.as_str() {
            "" => None,
            text => Some(text.parse().with_context(|| format!("{text:?} is not a valid address"))?),
        };
        let mut all = Vec::new();
        for name in self.protocol.split(',') {
            let protocol = protocol(name).with_context(|| format!("{name:?} is not a valid protocol"))?;
            for offset in 0..self.range.max(1) {
                let published = self.host_port.checked_add(offset).context("the port range goes past 65535")?;
                let target = self.container_port.checked_add(offset).context("the port range goes past 65535")?;
                all.push(Published::new(Some(published), target, protocol).at_host_ip(at));
            }
        }
        Ok(all)
    }
}
