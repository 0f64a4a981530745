//! An endpoint: the request and the record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::frames::guest_nat::GuestAddress;
use vxmesh_datapath::wire::mac::Mac;

use super::{Id, NetworkRecord, Published, ServiceMembership, ServiceRecord};
use crate::peer_state::{PeerFault, PeerState};
use crate::rotation::{Rotation, RotationMarks};

/// The record of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// Never changes.
    pub id: Id,
    pub network: Id,
    /// Unique on its network.
    pub name: String,
    /// The only source MAC that the endpoint may use.
    pub mac: Mac,
    /// At most one in each subnet.
    pub addresses: Vec<IpAddr>,
    /// Further names, not unique.
    pub aliases: Vec<String>,
    /// RFC 3339, UTC.
    pub created: String,
    /// The endpoint's service.
    pub service: Option<ServiceMembership>,
    /// Whether the container's default route uses this endpoint's network.
    pub default_route: bool,
    /// The container's id in its engine.
    pub container: Option<String>,
    pub published: Vec<Published>,
    /// Addresses that the endpoint may use besides its own.
    pub allowed: Vec<IpNet>,
    #[serde(default)]
    pub marks: RotationMarks,
    pub holder: EndpointLocation,
    /// Whether its host has the fault [`PeerFault::Silent`]; the tables set this. The data plane still carries
    /// the endpoint's frames and flows, but [`super::Tables::endpoints`] leaves the endpoint out.
    pub silent: bool,
}

/// The most `--allow-address` prefixes of one endpoint.
pub const MAX_ALLOWED_PREFIXES: usize = 32;

/// The host that has an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointLocation {
    /// This host.
    Here,
    /// The host with this VTEP.
    Vtep(IpAddr),
}

impl EndpointRecord {
    /// The state of the endpoint's host as far as it concerns the endpoint, from `states` by VTEP.
    pub(super) fn host_state(&self, states: &BTreeMap<IpAddr, PeerState>) -> PeerState {
        let EndpointLocation::Vtep(vtep) = self.holder else { return PeerState::Sound };
        states.get(&vtep).map_or(PeerState::Sound, |state| state.on_network(self.network.is_encrypted()))
    }

    /// Whether it takes new clients, if the hosts in `drained` take none.
    pub(super) fn rotation(&self, drained: &BTreeSet<EndpointLocation>) -> Rotation {
        let RotationMarks { is_stopping, is_drained, stands_by, .. } = self.marks;
        let leaves_service = self.service.as_ref().is_some_and(|it| it.standing == BackendHealth::Draining);
        if stands_by {
            Rotation::Standby
        } else if is_stopping || is_drained || leaves_service || drained.contains(&self.holder) {
            Rotation::Draining
        } else {
            Rotation::Active
        }
    }

    /// Its name, and then its aliases.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.aliases)
    }

    /// The record with `silent` as `states` say.
    pub(super) fn with_silence(self, states: &BTreeMap<IpAddr, PeerState>) -> EndpointRecord {
        EndpointRecord { silent: self.host_state(states).fault() == Some(PeerFault::Silent), ..self }
    }

    /// Whether the endpoint has an address of the same family as `ip`.
    pub(super) fn has_family_of(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.is_ipv4() == ip.is_ipv4())
    }

    /// The addresses with the prefix lengths of their subnets.
    pub fn prefixes(&self, network: &NetworkRecord) -> Vec<IpNet> {
        self.addresses.iter().filter_map(|ip| IpNet::new(*ip, network.pool_of(*ip)?.net.prefix_len()).ok()).collect()
    }

    /// The gateway for each address; none on internal networks.
    pub fn gateways(&self, network: &NetworkRecord) -> Vec<IpAddr> {
        if network.internal {
            return Vec::new();
        }
        self.addresses.iter().filter_map(|ip| Some(network.pool_of(*ip)?.gateway)).collect()
    }

    /// Routes to the network's subnets in which the endpoint has no address, each via its gateway of that family.
    pub fn subnet_routes(&self, network: &NetworkRecord) -> Vec<(IpNet, IpAddr)> {
        let own_pools: Vec<_> = self.addresses.iter().filter_map(|ip| network.pool_of(*ip)).collect();
        let mut routes = Vec::new();
        for pool in &network.pools {
            if own_pools.iter().all(|own| own.net != pool.net)
                && let Some(first_hop) = own_pools.iter().find(|own| own.gateway.is_ipv4() == pool.net.addr().is_ipv4())
            {
                routes.push((pool.net, first_hop.gateway));
            }
        }
        routes
    }

    /// Whether the endpoint takes new flows as a backend of its service.
    pub fn takes_flows(&self, service: &ServiceRecord) -> bool {
        self.service.as_ref().is_some_and(|membership| service.can_use(&self.id, membership))
    }

    /// The single addresses in a network's subnets that the endpoint may use besides its own.
    pub(crate) fn shared_addresses(&self, network: &NetworkRecord) -> Vec<IpAddr> {
        let single = self.allowed.iter().filter_map(|prefix| single(*prefix));
        single.filter(|ip| network.pool_of(*ip).is_some()).collect()
    }
}

/// A container interface to create.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, expecting = "struct Attach")]
pub struct NewEndpoint {
    /// Name or id of the network.
    pub network: String,
    /// Where to create the interface.
    pub sandbox: Sandbox,
    /// The sandbox's namespace, as an open file descriptor of the caller. The sandbox's path may not exist in the
    /// daemon's mount namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub descriptor: Option<i32>,
    /// The endpoint's name. By default, it is derived from the sandbox's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The endpoint's name if `name` is omitted. It is adjusted if it is invalid or already in use. If both fields
    /// are omitted, the name is derived from the sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_name: Option<String>,
    /// The interface name in the sandbox. Defaults to `eth0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    /// The addresses, at most one per subnet. For each of the network's address families that is not listed, the
    /// endpoint gets the lowest free address in the first subnet that has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<IpAddr>,
    /// The MAC. Defaults to 02:42 followed by the last four bytes of the endpoint's first address (IPv4 before IPv6).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Additional DNS names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The endpoint's service, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The endpoint's load-balancing weight (default 1). With 0, it receives no new flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// The absolute path of the sandbox's resolv.conf. The daemon writes 127.0.0.11 as the resolver
    /// into the file, and restores the file on detach. For a namespace NAME under /run/netns, the default is
    /// `/etc/netns/NAME/resolv.conf`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolv_conf: Option<String>,
    /// The container's id in its engine, at most 128 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// Host ports that are forwarded to the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Published>,
    /// The guest's own MAC and IP address, for a VM restored from a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestAddress>,
    /// The id of the user who may open a VM's TAP. Defaults to the daemon's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<u32>,
    /// Whether the VMM opens the TAP with several queues (IFF_MULTI_QUEUE).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub multi_queue: bool,
    /// Whether the endpoint is reattached when the container restarts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// Addresses that the container may use besides its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub allowed: Vec<IpNet>,
    /// Metadata from the container engine's plug-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The membership that the daemon has made from `service` and `weight`. The API does not have this field.
    #[serde(skip)]
    pub backing: Option<ServiceMembership>,
}

impl NewEndpoint {
    /// The endpoint's name if the user has chosen none. The name may be invalid or taken.
    pub fn proposed_name(&self) -> String {
        self.default_name.clone().unwrap_or_else(|| default_name(&self.sandbox))
    }
}

/// Where to create a container's interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Sandbox {
    /// A network namespace: a name under /run/netns, or an absolute path.
    Netns(String),
    /// The network namespace of a process.
    Pid(u32),
    /// A TAP with this name in the host's namespace, for a VM.
    Tap(String),
}

/// A namespace without a name, to which the daemon attaches nothing.
impl Default for Sandbox {
    fn default() -> Sandbox {
        Sandbox::Netns(String::new())
    }
}

/// Metadata about a container from its engine's plug-in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Origin {
    /// The engine that runs the container, and its configuration of the network. Other engines do not know the
    /// container, and must not remove the endpoint.
    pub engine: String,
    /// The first search domain for names without a dot, such as the pod's Kubernetes namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
}

/// The default name of an endpoint.
fn default_name(sandbox: &Sandbox) -> String {
    match sandbox {
        Sandbox::Tap(name) => name.clone(),
        Sandbox::Pid(pid) => format!("pid-{pid}"),
        Sandbox::Netns(path) => match path.strip_prefix("/proc/") {
            Some(rest) => format!("pid-{}", rest.split('/').next().unwrap_or_default()),
            None => path.rsplit('/').next().unwrap_or_default().to_owned(),
        },
    }
}

/// The address of a /32 or /128 prefix.
pub(super) fn single(prefix: IpNet) -> Option<IpAddr> {
    if prefix.prefix_len() == prefix.max_prefix_len() { Some(prefix.addr()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_from_sandboxes() {
        let named = |path: &str| default_name(&Sandbox::Netns(path.into()));
        assert_eq!(named("c1"), "c1");
        assert_eq!(named("/run/docker/netns/3f2a"), "3f2a");
        assert_eq!(named("/proc/17/ns/net"), "pid-17");
        assert_eq!(default_name(&Sandbox::Pid(17)), "pid-17");
    }
}
