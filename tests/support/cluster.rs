//! Checks that all hosts of a cluster agree.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;
use vxmesh::api::{Capacity, Endpoint, Holder, NodeState};
use vxmesh_controlplane::cluster::voting::MAX_VOTERS;

use crate::host::{AUTOMATIC, Host};
use crate::lab::wait_members;
use crate::netns::Netns;
use crate::{CONVERGENCE_WAIT, holds_within};

/// An endpoint, as every host must show it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shown {
    id: String,
    name: String,
    network: String,
    mac: String,
    addresses: Vec<String>,
    vtep: IpAddr,
}

/// The state that a host shows: endpoints, networks with their peers, and owners of ranges.
type View = (BTreeSet<Shown>, BTreeSet<(String, String, Vec<(String, IpAddr)>)>, Vec<Capacity>);

fn shown(host: &Host, endpoint: &Endpoint) -> Shown {
    let vtep = match &endpoint.holder {
        Holder::Local { .. } if host.vtep == AUTOMATIC => host.nodes().iter().find(|node| node.this).unwrap().vtep,
        Holder::Local { .. } => host.vtep,
        Holder::Remote { vtep, .. } => *vtep,
        Holder::Later(holder) => panic!("{holder}"),
    };
    Shown {
        id: endpoint.id.clone(),
        name: endpoint.name.clone(),
        network: endpoint.network_id.clone(),
        mac: endpoint.mac.to_string(),
        addresses: endpoint.addresses.iter().map(ToString::to_string).collect(),
        vtep,
    }
}

fn view(host: &Host) -> View {
    let endpoints = host.endpoints().iter().map(|e| shown(host, e)).collect();
    let networks = host.networks().into_iter().map(|n| {
        let mut peers: Vec<_> = n.peers.into_iter().map(|p| (p.name, p.ip)).collect();
        peers.sort();
        (n.id, n.name, peers)
    });
    (endpoints, networks.collect(), host.status().cluster.capacity)
}

/// Returns the endpoints that hosts hold themselves. Every host must show exactly these.
fn held(hosts: &[&Host]) -> BTreeSet<Shown> {
    let local = |e: &Endpoint| matches!(e.holder, Holder::Local { .. });
    let of =
        |host: &&Host| -> Vec<Shown> { host.endpoints().iter().filter(|e| local(e)).map(|e| shown(host, e)).collect() };
    hosts.iter().flat_map(of).collect()
}

/// Waits until a new cluster is at rest: these hosts are its members and up, the voters are seated, and all show the
/// same tables. Hosts that join after a restart of the voters get their seats only after a day.
#[track_caller]
pub fn wait_settled(hosts: &[&Host]) {
    wait_members(hosts);

    let steady = hosts.iter().filter(|host| !host.arguments.iter().any(|it| it == "--intermittent"));
    let seats = steady.count().min(MAX_VOTERS);
    for host in hosts {
        let are_seated = holds_within(CONVERGENCE_WAIT, || host.nodes().iter().filter(|it| it.votes).count() == seats);
        assert!(are_seated, "{} does not see {seats} voters: {:#?}", host.ns.name(), host.nodes());
    }

    let views = || Vec::from_iter(hosts.iter().map(|host| view(host)));
    let are_equal = holds_within(CONVERGENCE_WAIT, || views().windows(2).all(|pair| pair[0] == pair[1]));
    assert!(are_equal, "the hosts show different tables: {:#?}", views());
}

/// In a larger cluster, two given hosts compare their tables too seldom to wait for it.
const COMPARED_SOON: usize = 3;

/// Waits until all hosts show exactly the endpoints that exist, and find no difference between
/// their tables. Then checks that no address is used twice.
pub fn wait_agreement(hosts: &[&Host]) {
    let count = hosts.len();
    let agree = holds_within(CONVERGENCE_WAIT, || {
        // `held` are the endpoints that exist. A view is what one host shows: endpoints, networks and capacity.
        let held = held(hosts);
        let first = view(hosts[0]);
        hosts.iter().all(|host| {
            let cluster = host.status().cluster;
            let view = view(host);
            view.0 == held
                && view == first
                && (cluster.nodes, cluster.up) == (count, count)
                && (count > COMPARED_SOON || cluster.differing.is_empty())
        })
    });
    assert!(
        agree,
        "no agreement within {CONVERGENCE_WAIT:?}; held: {:#?}; shown: {:#?}; differing: {:?}",
        held(hosts),
        hosts.iter().map(|h| view(h)).collect::<Vec<_>>(),
        hosts.iter().map(|h| h.status().cluster.differing).collect::<Vec<_>>(),
    );

    let mut addresses = BTreeSet::new();
    for endpoint in held(hosts) {
        for address in endpoint.addresses {
            let place = (endpoint.network.clone(), address);
            assert!(addresses.insert(place.clone()), "{place:?} is there twice");
        }
    }
}

/// Waits until `host` says that the node of `other` is down.
pub fn wait_down(host: &Host, other: &Host) {
    let down = holds_within(CONVERGENCE_WAIT, || {
        let is_down = |n: &vxmesh::api::Node| n.name == other.ns.name() && matches!(n.state, NodeState::Down { .. });
        host.nodes().iter().any(is_down)
    });
    assert!(down, "{} does not see {} go down", host.ns.name(), other.ns.name());
}

/// Waits until each host knows the service, and sees exactly `ready` of its backends as ready.
#[track_caller]
pub fn wait_backends<'a>(hosts: impl IntoIterator<Item = &'a Host>, service: &str, ready: usize) {
    for host in hosts {
        let shown = || host.api("GET", &format!("/v1/services/{service}"), &Value::Null).body;
        let is_seen = holds_within(CONVERGENCE_WAIT, || shown()["ready"] == ready);
        assert!(is_seen, "{} does not see {ready} ready backends: {:#}", host.ns.name(), shown());
    }
}

/// Attaches a new container to a network.
pub fn container(host: &Host, network: &str, more: &str) -> Container {
    let ns = Netns::new("c");
    let endpoint = host.attach(network, &ns, more);
    let ip = endpoint.addresses[0].addr();
    Container { ns, endpoint, ip }
}

/// A container with one address.
#[derive(Debug)]
pub struct Container {
    pub ns: Netns,
    pub endpoint: Endpoint,
    pub ip: IpAddr,
}

impl Container {
    pub fn name(&self) -> &str {
        self.ns.name()
    }
}

/// Pings between all pairs of containers.
pub fn all_ping(containers: &[&Container]) {
    for from in containers {
        for to in containers.iter().filter(|to| to.ip != from.ip) {
            from.ns.ping(to.ip);
        }
    }
}

/// Returns the capacity that `status` shows for a resource, such as `vni` or a network's name.
pub fn capacity(host: &Host, resource: &str) -> Capacity {
    let all = host.status().cluster.capacity;
    let named = |c: &&Capacity| c.resource.split(' ').next() == Some(resource);
    all.iter().find(named).unwrap_or_else(|| panic!("no {resource} in {all:?}")).clone()
}

/// Returns an address of 10.1.0.0/24, the subnet of most networks here.
pub fn ip(last: u8) -> IpAddr {
    Ipv4Addr::new(10, 1, 0, last).into()
}

/// Returns a value in KiB from a daemon's /proc status, such as `VmRSS:`.
pub fn memory(host: &Host, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.pid())).unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix(name)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}
