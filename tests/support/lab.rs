//! Ready-made laboratories: two namespaces with a cable, one host, a cluster of two.

use std::net::IpAddr;

use vxmesh::api::{Endpoint, NodeState};

use crate::cluster::wait_settled;
use crate::host::Host;
use crate::netns::{Netns, cable};
use crate::{CONVERGENCE_WAIT, holds_within, wait_until};

/// The underlay's interface in every namespace that has one.
pub const UNDERLAY: &str = "u0";

/// The underlay's address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns the underlay address of the host with this number.
    pub fn vtep(self, number: u8) -> IpAddr {
        match self {
            Family::V4 => IpAddr::from([10, 99, 0, number]),
            Family::V6 => IpAddr::from([0xfd99, 0, 0, 0, 0, 0, 0, u16::from(number)]),
        }
    }

    /// Returns the length of the underlay's prefix.
    pub fn prefix(self) -> u8 {
        match self {
            Family::V4 => 24,
            Family::V6 => 64,
        }
    }
}

/// Creates two namespaces with a cable, which have the underlay's addresses 1 and 2.
pub fn underlay(family: Family) -> (Netns, Netns) {
    let (a, b) = (Netns::new("a"), Netns::new("b"));
    cable(&a, &b, UNDERLAY);
    for (ns, number) in [(&a, 1), (&b, 2)] {
        ns.address(&format!("{}/{}", family.vtep(number), family.prefix()), UNDERLAY);
    }
    (a, b)
}

/// Starts a single host, whose underlay has no other hosts.
pub fn one_host() -> Host {
    let ns = Netns::new("host");
    ns.ip(&format!("link add {UNDERLAY} type veth peer name u1"));
    for end in [UNDERLAY, "u1"] {
        ns.ip(&format!("link set {end} up"));
    }
    ns.address("10.99.0.1/24", UNDERLAY);
    Host::start(ns, Family::V4.vtep(1), &[])
}

/// Two hosts of one cluster.
#[derive(Debug)]
pub struct Pair {
    pub a: Host,
    pub b: Host,
}

impl Pair {
    /// Starts two hosts with these further arguments for the daemons. The second joins the first, and they settle.
    pub fn start(family: Family, a_arguments: &[&str], b_arguments: &[&str]) -> Pair {
        let (a, b) = underlay(family);
        let a = Host::start(a, family.vtep(1), a_arguments);
        let b = Host::start(b, family.vtep(2), b_arguments);
        b.join(&a);
        wait_settled(&[&a, &b]);
        Pair { a, b }
    }

    /// Creates a network on the first host, and waits until the second knows it.
    pub fn create(&self, name: &str, vni: u32, more: &str) {
        self.a.ok(&format!("network create {name} --vni {vni} {more}"));
        wait_network(name, &[&self.b]);
    }

    /// Attaches a container on the first host, and waits until the second knows it.
    pub fn on_a(&self, network: &str, container: &Netns, more: &str) -> Endpoint {
        attach_known(&self.a, network, container, more, &[&self.b])
    }

    /// Attaches a container on the second host, and waits until the first knows it.
    pub fn on_b(&self, network: &str, container: &Netns, more: &str) -> Endpoint {
        attach_known(&self.b, network, container, more, &[&self.a])
    }
}

/// Waits until the cluster's nodes are exactly these hosts, and all are up. After the joins that make a cluster, use
/// [`wait_settled`].
pub fn wait_members(hosts: &[&Host]) {
    let count = hosts.len();
    for host in hosts {
        let all_up = holds_within(CONVERGENCE_WAIT, || {
            let nodes = host.nodes();
            nodes.len() == count && nodes.iter().all(|n| n.state == NodeState::Up)
        });
        assert!(all_up, "{} does not see {count} nodes up: {:?}", host.ns.name(), host.nodes());
    }
}

/// Waits until all hosts have a network with this name.
pub fn wait_network(name: &str, hosts: &[&Host]) {
    for host in hosts {
        wait_until(&format!("{} has network {name}", host.ns.name()), || {
            host.networks().iter().any(|n| n.name == name)
        });
    }
}

/// Attaches a container, and waits until the other hosts know it.
pub fn attach_known(host: &Host, network: &str, container: &Netns, more: &str, others: &[&Host]) -> Endpoint {
    let endpoint = host.attach(network, container, more);
    for other in others {
        wait_until(&format!("{} knows {}", other.ns.name(), endpoint.name), || other.knows(&endpoint));
    }
    endpoint
}

/// Creates a Linux `vxlan` device as the other VTEP, with `remote` as its peer. The device sends
/// from the namespace `at`, and is the `eth0` of a new container.
pub fn kernel_vtep(at: &Netns, vni: u32, local: IpAddr, remote: IpAddr, mtu: u16) -> Netns {
    let container = Netns::new("kernel");
    at.ip(&format!("link add vxlan0 type vxlan id {vni} local {local} remote {remote} dstport 4789"));
    // The device still sends from the namespace in which it was made.
    at.ip(&format!("link set vxlan0 netns {} name eth0", container.name()));
    container.ip(&format!("link set eth0 mtu {mtu} up"));
    container
}
