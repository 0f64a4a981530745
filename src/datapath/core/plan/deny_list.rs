//! The egress deny list: destinations that containers may not reach.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::forward_filter::ForwardFilter;
use crate::core::family::IpFamily;
use crate::core::policy::ANY_PUBLIC_ADDRESS;
use crate::core::stand_in::stand_in_range;

/// The addresses of cloud metadata services that are not link-local. They hand out the instance's credentials.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 4] = [
    IpAddr::V4(std::net::Ipv4Addr::new(100, 100, 100, 200)), // Alibaba
    IpAddr::V4(std::net::Ipv4Addr::new(168, 63, 129, 16)),   // Azure
    IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 0, 192)),     // Oracle
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)), // AWS
];

/// The destinations outside their network that containers of this host may not reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressDenyList {
    /// The subnets of the cluster's networks. Always denied.
    pub subnets: Vec<IpNet>,
    /// The VXLAN and gossip ports of members and foreign VTEPs. After SNAT, a container's packets would seem to
    /// come from its host. Always denied.
    pub underlay: Vec<SocketAddr>,
    /// This host's own addresses. Denied unless in `allowed`.
    pub own: Vec<IpAddr>,
    /// Where other hosts may serve metrics. Denied unless in `allowed`.
    pub metrics: Vec<SocketAddr>,
    /// The destinations that `--allow-egress` opens.
    pub allowed: Vec<IpNet>,
    /// The servers of `--allow-privileged-ports`. Others never see a source port below 1024.
    pub privileged: Vec<IpNet>,
    /// The addresses of containers that may reach `own`, because their users have named Docker's `host-gateway`.
    pub host_clients: BTreeSet<IpAddr>,
    /// The addresses of containers for which that is not known yet: dockerd tells it only after their start.
    pub undecided: BTreeSet<IpAddr>,
    /// The ports at `own` that all containers may reach, each with its IP protocol: the host's resolver, and those that
    /// an engine publishes.
    pub host_ports: BTreeSet<(SocketAddr, u8)>,
    /// The addresses of containers, each with a resolver that the container's user has named.
    pub container_resolvers: BTreeSet<(IpAddr, SocketAddr)>,
    /// The ports that Docker has opened for containers whose ingress rules may refuse ours, each with its IP protocol.
    /// The server would take the edge process for a program of its host, which passes all rules. Always denied.
    pub guarded_ports: BTreeSet<(SocketAddr, u8)>,
    /// The addresses on Docker's bridges of the containers that have ingress rules there. Always denied, likewise.
    pub guarded_addresses: BTreeSet<IpAddr>,
    /// What the host's firewall refuses to Docker's containers. No option or rule of vxmesh opens that.
    pub forward: ForwardFilter,
}

impl EgressDenyList {
    /// Whether a container may send to an address. Port 0 stands for a protocol without ports.
    pub fn allow(&self, to: SocketAddr) -> bool {
        let ip = to.ip();
        let allowed = self.allowed.iter().any(|net| net.contains(&ip));
        !is_martian(ip)
            && !self.is_inside(ip)
            && !self.underlay.contains(&to)
            && (allowed || !(is_link_local_or_metadata(ip) || self.own.contains(&ip) || self.metrics.contains(&to)))
    }

    /// Whether a server may see a container's connection come from a port below 1024.
    pub(crate) fn allow_privileged_port(&self, server: IpAddr) -> bool {
        self.privileged.iter().any(|net| net.contains(&server))
    }

    /// As [`EgressDenyList::allow`], for the container with the address `from`.
    pub fn allow_from(&self, from: IpAddr, to: SocketAddr, protocol: u8) -> bool {
        if self.is_guarded(to, protocol) {
            return false;
        }
        if self.allow(to) {
            return true;
        }

        let is_opened = self.host_clients.contains(&from)
            || self.host_ports.contains(&(to, protocol))
            || self.container_resolvers.contains(&(from, to));
        is_opened && self.is_host_service(to)
    }

    /// Whether a destination leads to a container on Docker's bridge, past its ingress rules.
    pub fn is_guarded(&self, to: SocketAddr, protocol: u8) -> bool {
        self.guarded_addresses.contains(&to.ip()) || self.guarded_ports.contains(&(to, protocol))
    }

    /// The text of the rule in DOCKER-USER that refuses a flow of the container with the address `from`. As on a
    /// bridge, the chain does not apply to the host's own addresses.
    pub fn refusing_docker_rule(&self, from: IpAddr, to: SocketAddr, protocol: u8) -> Option<&str> {
        self.forward.refusing_rule(from, to, protocol).filter(|_| !self.own.contains(&to.ip()))
    }

    /// Whether a container may be allowed to reach an address in a moment.
    pub(crate) fn is_undecided(&self, from: IpAddr, to: IpAddr) -> bool {
        self.undecided.contains(&from) && self.own.contains(&to)
    }

    /// Whether a destination is on this host, and no port of vxmesh, which may listen at all addresses.
    pub fn is_host_service(&self, to: SocketAddr) -> bool {
        let ip = to.ip();
        if !self.own.contains(&ip) || is_martian(ip) || self.is_inside(ip) || is_link_local_or_metadata(ip) {
            return false;
        }

        let mut vxmesh_sockets = self.underlay.iter().chain(&self.metrics);
        !vxmesh_sockets.any(|socket| socket.port() == to.port() && self.own.contains(&socket.ip()))
    }

    /// Whether an address is in one of the cluster's networks.
    pub fn is_inside(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|net| net.contains(&ip))
    }
}

/// Whether an address is not unicast, is reserved, or means the local host to a socket.
fn is_martian(ip: IpAddr) -> bool {
    let special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast() || ip.octets()[0] == 0 || ip.octets()[0] >= 240,
        // IPv4-mapped and IPv4-compatible addresses.
        IpAddr::V6(ip) => ip.to_ipv4().is_some(),
    };
    // The stand-ins of IPv4 clients are NAT64's addresses, which also lead to real servers.
    // No client gets the range's last address, by which `policy check` judges a site that it cannot resolve.
    let is_stand_in = stand_in_range(IpFamily::V4).contains(&ip) && ip != ANY_PUBLIC_ADDRESS;
    special || is_stand_in || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified()
}

/// Link-local addresses and cloud metadata services.
fn is_link_local_or_metadata(ip: IpAddr) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    link_local || CLOUD_METADATA_ADDRESSES.contains(&ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules() -> EgressDenyList {
        EgressDenyList {
            subnets: vec!["10.0.0.0/8".parse().unwrap(), "fd76::/16".parse().unwrap()],
            underlay: ["192.0.2.2:4789", "192.0.2.2:7946"].map(|at| at.parse().unwrap()).to_vec(),
            own: vec!["192.0.2.1".parse().unwrap()],
            metrics: vec!["192.0.2.2:9105".parse().unwrap()],
            ..EgressDenyList::default()
        }
    }

    fn allowed(rules: &EgressDenyList, to: &str) -> bool {
        rules.allow(to.parse().unwrap())
    }

    #[test]
    fn a_client_of_the_host_reaches_its_services_and_nothing_more() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut rules = EgressDenyList { host_clients: [ip("10.0.0.2")].into(), ..rules() };
        rules.own.extend(["172.17.0.1", "127.0.0.1", "fe80::1"].map(ip));
        rules.underlay.push("192.0.2.1:4790".parse().unwrap());
        rules.metrics.push("192.0.2.1:9105".parse().unwrap());
        let allowed = |from, to: &str| rules.allow_from(ip(from), to.parse().unwrap(), 6);
        assert!(allowed("10.0.0.2", "172.17.0.1:5432") && !allowed("10.0.0.3", "172.17.0.1:5432"));
        for to in ["172.17.0.1:4790", "172.17.0.1:9105", "127.0.0.1:80", "[fe80::1]:80", "192.0.2.2:9105"] {
            assert!(!allowed("10.0.0.2", to), "{to}");
        }
    }

    #[test]
    fn an_opened_port_of_the_host_opens_nothing_else() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let [client, other] = [2, 3].map(|n| IpAddr::from([10, 0, 0, n]));
        let mut rules = rules();
        rules.own.push([127, 0, 0, 1].into());
        rules.host_ports = ["192.0.2.1:5432", "127.0.0.1:5432"].map(|to| (at(to), 6)).into();
        rules.container_resolvers = ["192.0.2.1:53", "[fe80::1]:53"].map(|to| (client, at(to))).into();
        assert!(rules.allow_from(other, at("192.0.2.1:5432"), 6) && rules.allow_from(client, at("192.0.2.1:53"), 17));
        for to in ["192.0.2.1:22", "127.0.0.1:5432", "[fe80::1]:53"] {
            assert!(!rules.allow_from(client, at(to), 6), "{to}");
        }
        assert!(!rules.allow_from(other, at("192.0.2.1:5432"), 17) && !rules.allow_from(other, at("192.0.2.1:53"), 17));
    }

    #[test]
    fn the_world_is_open() {
        for to in ["198.51.100.1:80", "192.168.1.1:53", "[2001:db8::1]:443", "192.0.2.2:22"] {
            assert!(allowed(&rules(), to), "{to}");
        }
    }

    #[test]
    fn some_addresses_are_refused_whatever_is_allowed() {
        let everything = ["0.0.0.0/0", "::/0"].map(|net| net.parse().unwrap()).to_vec();
        let generous = EgressDenyList { allowed: everything, ..rules() };
        for to in [
            "10.1.2.3:80",
            "[fd76::1]:80",
            "192.0.2.2:4789",
            "192.0.2.2:7946",
            "0.0.0.0:80",
            "0.1.2.3:80",
            "127.0.0.1:80",
            "127.9.9.9:80",
            "224.0.0.1:80",
            "255.255.255.255:80",
            "[::]:80",
            "[::1]:80",
            "[::ffff:127.0.0.1]:80",
            "[::ffff:198.51.100.1]:80",
            "[ff02::1]:80",
        ] {
            assert!(!allowed(&generous, to), "{to}");
        }
    }

    #[test]
    fn the_host_and_the_clouds_secrets_are_refused_unless_allowed() {
        let close = ["192.0.2.1:22", "169.254.169.254:80", "[fd00:ec2::254]:80", "[fe80::1]:80"];
        let others = ["100.100.100.200:80", "168.63.129.16:80", "192.0.2.2:9105"];
        for to in close.iter().chain(&others) {
            assert!(!allowed(&rules(), to), "{to}");
            let to: SocketAddr = to.parse().unwrap();
            let opened = EgressDenyList { allowed: vec![to.ip().into()], ..rules() };
            assert!(opened.allow(to), "{to}");
        }
    }
}
