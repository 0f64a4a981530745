//! The request bodies of libnetwork's remote driver and IPAM protocols. Unused fields are left out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{AddressAllocator, Bind, NewNetwork, Protocol, PublishMode, Published, Refusal};
use vxmesh_datapath::wire::mac::Mac;

use crate::daemon::endpoints::engine::HostPortRequest;
use crate::engine::containers::{self, nullable};
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::settings::{EngineSettings, SettingSource};
use crate::engine::typos;
use crate::host::Error;

/// The key under which dockerd passes the user's `--opt`s.
const GENERIC_OPTIONS_KEY: &str = "com.docker.network.generic";
const INTERNAL_OPTION_KEY: &str = "com.docker.network.internal";
const PORTMAP_OPTION_KEY: &str = "com.docker.network.portmap";
const ALLOW_DRIVER_OPT: &str = "allow-address";
/// Host ports for `-p` without a host port: the ephemeral range, as on Docker's bridges. Swarm allocates below it.
const DOCKER_EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// The body of AllocateNetwork and CreateNetwork.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DriverNetworkRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) id: DockerNetworkId,
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, Value>,
    #[serde(default, rename = "IPv4Data", deserialize_with = "nullable")]
    ipv4: Vec<DriverIpamData>,
    #[serde(default, rename = "IPv6Data", deserialize_with = "nullable")]
    ipv6: Vec<DriverIpamData>,
}

/// A subnet of a network.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DriverIpamData {
    /// Identifies the IPAM driver that chose the subnet.
    #[serde(default)]
    pub(crate) address_space: String,
    pub(crate) pool: IpNet,
    /// The gateway with the prefix length.
    pub(crate) gateway: Option<IpNet>,
    /// `--aux-address`: reserved addresses, by name.
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) aux_addresses: BTreeMap<String, IpNet>,
}

/// The body of RequestPool.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct IpamPoolRequest {
    /// The subnet that the user chose, or nothing.
    pub(crate) pool: String,
    /// The user's `--ip-range`, or nothing.
    pub(crate) sub_pool: String,
    #[serde(rename = "V6")]
    pub(crate) ipv6: bool,
}

/// The body of RequestAddress, ReleaseAddress and ReleasePool.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct IpamAddressRequest {
    /// The pool's id, from the reply to RequestPool.
    #[serde(rename = "PoolID")]
    pub(crate) pool: IpNet,
    /// The address that the user chose, or nothing.
    #[serde(default)]
    pub(crate) address: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) options: BTreeMap<String, String>,
}

/// The body of all calls about an endpoint.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DriverEndpointRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) network: DockerNetworkId,
    /// Docker's id of the endpoint.
    #[serde(rename = "EndpointID")]
    pub(crate) id: String,
    /// Only in CreateEndpoint.
    pub(crate) interface: Option<DriverEndpointInterface>,
    /// Only in Join: the path of the container's network namespace, as dockerd sees it.
    #[serde(default)]
    pub(crate) sandbox_key: String,
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, Value>,
}

/// The addresses that dockerd has chosen for an endpoint.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DriverEndpointInterface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_ipv6: String,
    pub(crate) mac_address: String,
    /// Addresses that the endpoint may use besides its own, from the endpoint's options.
    #[serde(skip)]
    pub(crate) allowed: Vec<IpNet>,
    /// The rules and the rate, from the endpoint's options.
    #[serde(skip)]
    pub(crate) settings: EngineSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerPortBinding {
    proto: u8,
    port: u16,
    #[serde(default)]
    host_port: u16,
    #[serde(default)]
    host_port_end: u16,
    #[serde(default, rename = "HostIP")]
    host_ip: String,
}

impl DockerPortBinding {
    fn into_request(self) -> HostPortRequest {
        let protocol = Protocol::numbered(self.proto).unwrap_or_default();
        // dockerd passes the address as the user wrote it: none for both families, and 0.0.0.0 or :: for one. Its
        // option `--ip` is only for the default bridge, and does not show here.
        let bind = self.host_ip.parse().ok().map(Bind::Address);
        let port = Published { mode: PublishMode::Host, bind, ..Published::new(None, self.port, protocol) };

        let numbers = match self.host_port {
            0 => DOCKER_EPHEMERAL_PORTS,
            first => first..=self.host_port_end.max(first),
        };
        HostPortRequest { port, numbers }
    }
}

impl DriverNetworkRequest {
    /// The options that the user gave.
    pub(crate) fn options(&self) -> BTreeMap<String, String> {
        let given = match self.options.get(GENERIC_OPTIONS_KEY) {
            Some(Value::Object(generic)) => generic.clone().into_iter().into_map(),
            _ => self.options.clone(),
        };

        let mut texts = BTreeMap::new();
        for (key, value) in given {
            if let Value::String(text) = value {
                texts.insert(key, text);
            }
        }
        texts
    }

    /// The request for a network with this name in the cluster.
    pub(crate) fn request(&self, name: String, allocator: AddressAllocator) -> NewNetwork {
        NewNetwork {
            name,
            subnets: self.pools().map(|pool| pool.pool).collect(),
            gateways: self.pools().filter_map(|pool| Some(pool.gateway?.addr())).collect(),
            internal: self.internal(),
            options: self.options(),
            allocator,
            ..NewNetwork::default()
        }
    }

    /// Whether all subnets come from the IPAM driver with this address space.
    pub(crate) fn is_given_by(&self, address_space: &str) -> bool {
        self.pools().all(|pool| pool.address_space == address_space)
    }

    /// Whether the user gave `--internal`.
    pub(crate) fn internal(&self) -> bool {
        self.options.get(INTERNAL_OPTION_KEY) == Some(&Value::Bool(true))
    }

    /// The network's subnets, IPv4 first.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &DriverIpamData> {
        self.ipv4.iter().chain(&self.ipv6)
    }
}

impl DriverEndpointRequest {
    /// The addresses that the endpoint may use besides its own. dockerd sends endpoints' options in
    /// CreateEndpoint only.
    pub(crate) fn allowed(&self) -> Result<Vec<IpNet>, String> {
        let others = self.options.keys().filter(|key| SettingSource::Option.setting(key).is_none());
        typos::check("driver-opt", others, &[ALLOW_DRIVER_OPT])?;
        let text = self.options.get(ALLOW_DRIVER_OPT).and_then(Value::as_str).unwrap_or_default();
        containers::allowed(text).map_err(|why| format!("driver-opt {ALLOW_DRIVER_OPT}: {why}"))
    }

    /// The rules and the rate among the endpoint's options.
    pub(crate) fn settings(&self) -> Result<EngineSettings, String> {
        let texts = self.options.iter().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
        EngineSettings::read(SettingSource::Option, texts)
    }

    /// The endpoint's published ports.
    pub(crate) fn published(&self) -> Vec<HostPortRequest> {
        let ports = self.options.get(PORTMAP_OPTION_KEY).cloned().unwrap_or_default();
        let ports: Vec<DockerPortBinding> = serde_json::from_value(ports).unwrap_or_default();

        // A mapping that is given for 0.0.0.0 and again for :: becomes one without an address. Both families then get
        // the same number, also from a range, and the container starts on a host without IPv6.
        let mut positions = BTreeMap::new();
        let mut requests: Vec<HostPortRequest> = Vec::new();
        for request in ports.into_iter().map(DockerPortBinding::into_request) {
            let Published { target, protocol, ref bind, .. } = request.port;
            let single_address = bind.clone().filter(|bind| !bind.is_unspecified());
            let mapping = (target, protocol, single_address, request.numbers.clone().into_inner());

            let position = *positions.entry(mapping).or_insert(requests.len());
            match requests.get_mut(position) {
                None => requests.push(request),
                Some(same) if same.port.bind != *bind => same.port.bind = None,
                Some(_) => {}
            }
        }
        requests
    }
}

impl DriverEndpointInterface {
    /// The endpoint's addresses, IPv4 first.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let given = [&self.address, &self.address_ipv6];
        given.iter().filter_map(|net| Some(net.parse::<IpNet>().ok()?.addr())).collect()
    }

    /// The MAC that the user chose, or that CreateEndpoint has derived.
    pub(crate) fn mac(&self) -> Option<Mac> {
        self.mac_address.parse().ok()
    }
}

pub(crate) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|e| Refusal::Invalid(format!("cannot parse Docker's request: {e}")).into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unspecified_address_opens_one_family_and_no_address_both() {
        for (given, expected) in [
            (&[("", 8080)][..], &[("*", 8080)][..]),
            (&[("0.0.0.0", 8080), ("::", 8081)], &[("0.0.0.0", 8080), ("::", 8081)]),
            (&[("0.0.0.0", 0), ("0.0.0.0", 0)], &[("0.0.0.0", 32_768)]),
            (&[("0.0.0.0", 0), ("::", 0)], &[("*", 32_768)]),
            (&[("::", 8080), ("", 8080), ("0.0.0.0", 8080)], &[("*", 8080)]),
            (&[("127.0.0.1", 8080), ("::", 8080)], &[("127.0.0.1", 8080), ("::", 8080)]),
        ] {
            let binding =
                |&(ip, port)| json!({"Proto": 6, "Port": 80, "HostIP": ip, "HostPort": port, "HostPortEnd": port});
            let options = json!({ PORTMAP_OPTION_KEY: Value::from_iter(given.iter().map(binding)) });
            let message = json!({ "NetworkID": "n", "EndpointID": "e", "Options": options });

            let requests = serde_json::from_value::<DriverEndpointRequest>(message).unwrap().published();

            let found = requests.into_iter().map(|request| (request.port.bind, *request.numbers.start()));
            let expected = expected.iter().map(|(ip, first)| (ip.parse().ok().map(Bind::Address), *first));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "{given:?}");
        }
    }

    #[test]
    fn an_endpoint_may_use_the_addresses_of_its_driver_options() {
        let allowed = |options: Value| {
            let message = json!({ "NetworkID": "n", "EndpointID": "e", "Options": options });
            serde_json::from_value::<DriverEndpointRequest>(message).unwrap().allowed()
        };
        let address: IpNet = "10.1.0.200/32".parse().unwrap();
        assert_eq!(allowed(json!({ "allow-address": "10.1.0.200" })), Ok(vec![address]));
        assert_eq!(allowed(json!(null)), Ok(Vec::new()));
        assert!(allowed(json!({ "allow-address": "x" })).unwrap_err().contains("driver-opt"));
        let why = allowed(json!({ "allowed-address": "10.1.0.200" })).unwrap_err();
        assert!(why.contains("\"allowed-address\": use \"allow-address\""), "{why}");
        assert_eq!(allowed(json!({ PORTMAP_OPTION_KEY: [] })), Ok(Vec::new()));
    }
}
