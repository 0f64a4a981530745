//! Settings that extensions carry: allowed addresses, many ports, and the state of an engine's service.

use ipnet::IpNet;
use vxmesh_datapath::core::balance::Scheduler;

use super::*;
use crate::cluster::entry::Realm;
use crate::cluster::replica;
use crate::tables::{Mode, Protocol, Published, ServiceRecord};

/// Begins to attach endpoint `n`, which may use further addresses.
fn try_allow(host: &mut NodeState, network: &Id, n: u8, allowed: &[&str]) -> Result<EndpointRecord, String> {
    let allowed: Vec<IpNet> = allowed.iter().map(|text| text.parse().unwrap()).collect();
    let new = NewEndpoint { default_name: Some(format!("c{n}")), allowed, ..NewEndpoint::default() };
    let (id, attachment) = (Id([n; 32]), attachment(&format!("eth{n}")));
    let decide = |host: &mut NodeState, now| host.attach(now, network, &new, &id, &attachment, CREATED);
    match Allocation::new(decide).next(host, NOW) {
        Ok(AllocationStep::Done(endpoint)) => Ok(endpoint),
        Ok(AllocationStep::Ask(_)) => Err("asks another host".to_owned()),
        Err(why) => Err(why.to_string()),
    }
}

fn allow(host: &mut NodeState, network: &Id, n: u8, allowed: &[&str]) -> EndpointRecord {
    let endpoint = try_allow(host, network, n, allowed).unwrap();
    host.complete_attach(NOW, endpoint.clone(), Default::default(), |_| {}).unwrap();
    host.update_tables(NOW);
    host.tables.get_endpoint(&endpoint.id).unwrap().clone()
}

/// Gives all entries of one host to another.
fn tell(from: &NodeState, to: &mut NodeState) {
    let entries = from.machine.replica().entries().cloned().collect();
    *to = start(2, entries);
}

#[test]
fn a_port_can_be_published_on_several_hosts() {
    let [mut one, mut other] = pair();
    let network = create(&mut one, "web", "10.1.0.0/24");
    let publish = |host: &mut NodeState, n: u8| {
        let published = vec![Published::tcp(80, 8080)];
        let ips = vec![format!("10.1.0.{n}").parse().unwrap()];
        let new = NewEndpoint { default_name: Some(format!("c{n}")), ips, published, ..Default::default() };
        let attachment = attachment(&format!("eth{n}"));
        let endpoint = host.attach(NOW, &network, &new, &Id([n; 32]), &attachment, CREATED);
        let endpoint = endpoint.map_err(|why| format!("{why:?}"))?;
        host.complete_attach(NOW, endpoint.clone(), Default::default(), |_| {}).unwrap();
        host.update_tables(NOW);
        Ok::<_, String>(())
    };
    publish(&mut one, 5).unwrap();
    tell(&one, &mut other);

    // Only the address is missing.
    let why = publish(&mut other, 6).unwrap_err();
    assert!(why.starts_with("Share"), "{why}");
}

/// A service with this many published ports.
fn with_ports(count: u16, network: Id) -> ServiceRecord {
    let ports = (0..count).map(|n| Published::tcp(30_000 + n, 10_000 + n)).collect();
    ServiceRecord {
        id: Id([9; 32]),
        name: "phone".into(),
        created: String::new(),
        mode: Mode::Vip,
        scheduler: Scheduler::RoundRobin,
        affinity: None,
        health: None,
        drain: 0,
        aliases: Vec::new(),
        published: ports,
        networks: vec![network],
        weights: BTreeMap::new(),
        prefer_local: false,
        engine: Default::default(),
    }
}

#[test]
fn thousands_of_ports_reach_all_hosts_as_ranges() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let service = with_ports(2000, network);
    decide(&mut host, |host, now| host.create_service(now, &service));
    host.machine.replica().entries().for_each(|entry| assert_eq!(replica::shape(entry), Ok(())));
    let mut other = start(2, Vec::new());
    tell(&host, &mut other);
    assert_eq!(other.tables.get_service(&service.id).unwrap().published, service.published);
    // Ports at the endpoints are taken off one by one, or as a range.
    let target = |target| Target { target, protocol: Protocol::Tcp };
    let published_rm = (10_050..12_000).map(target).collect();
    let fewer = ServiceUpdate { published_rm, ..ServiceUpdate::default() };
    let networks = ServiceNetworkChange::default();
    decide(&mut host, |host, now| host.update_service(now, &service.id, &networks, &fewer));
    assert_eq!(host.tables.get_service(&service.id).unwrap().published, service.published[..50]);
    host.remove_service(NOW, &service.id).unwrap();
    host.update_tables(NOW);
    assert!(host.tables.get_service(&service.id).is_none());
    let left = records::overflow_ports(&host.machine, None, Realm::Cluster, service.id);
    assert!(left.is_empty());
}

#[test]
fn an_allowed_address_is_nobodys_own() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let first = allow(&mut host, &network, 1, &["10.1.0.3/32", "172.16.0.0/16"]);
    assert_eq!(first.allowed.len(), 2);
    assert_eq!(first.addresses, ["10.1.0.2".parse::<IpAddr>().unwrap()]);
    let second = allow(&mut host, &network, 2, &["10.1.0.3/32"]);
    assert_eq!(second.addresses, ["10.1.0.4".parse::<IpAddr>().unwrap()]);
    for (taken, says) in [
        ("10.1.0.1/32", "gateway's"),
        ("10.1.0.2/32", "assigned to endpoint c1 and cannot be shared"),
        ("10.1.0.9/24", "use 10.1.0.9 for the single address"),
    ] {
        let why = try_allow(&mut host, &network, 3, &[taken]).unwrap_err();
        assert!(why.contains(says), "{why}");
    }
    // The addresses are free again with the last endpoint that may use them.
    for endpoint in [first, second] {
        host.detach(NOW, &endpoint);
        host.update_tables(NOW);
    }
    allow(&mut host, &network, 4, &[]);
    let free = allow(&mut host, &network, 5, &[]);
    assert_eq!(free.addresses, ["10.1.0.3".parse::<IpAddr>().unwrap()]);
}

#[test]
fn other_hosts_and_the_next_daemon_know_allowed_addresses() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let endpoint = allow(&mut host, &network, 1, &["10.1.0.100/32"]);
    let mut other = start(2, Vec::new());
    tell(&host, &mut other);
    let seen = other.tables.get_endpoint(&endpoint.id).unwrap();
    assert_eq!((&seen.allowed, seen.holder), (&endpoint.allowed, EndpointLocation::Vtep(node(1).vtep)));
    host.rebuild_tables(NOW);
    assert_eq!(host.tables.get_endpoint(&endpoint.id), Some(&endpoint));
}

#[test]
fn an_engines_service_reaches_all_hosts_with_ports_in_any_order_and_stopping_tasks() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let mut service = with_ports(2000, network);
    service.published.reverse();
    service.engine.stopping = (0..1500_u64).map(u64::to_be_bytes).collect();
    service.engine.aliases.insert(network, vec!["voice".to_owned()]);
    host.provide_service(NOW, &service, &BTreeMap::new()).unwrap();
    host.update_tables(NOW);
    host.machine.replica().entries().for_each(|entry| assert_eq!(replica::shape(entry), Ok(())));
    let mut other = start(2, Vec::new());
    tell(&host, &mut other);
    let heard = other.tables.get_service(&service.id).unwrap();
    assert_eq!((heard.published.len(), &heard.engine), (2000, &service.engine));
    // Only the extension changes.
    for is_dormant in [false, true] {
        service.engine = crate::tables::EngineServiceState { is_dormant, ..Default::default() };
        host.provide_service(NOW, &service, &BTreeMap::new()).unwrap();
        host.update_tables(NOW);
        assert_eq!(host.tables.get_service(&service.id).unwrap().engine, service.engine);
    }
}

#[test]
fn the_ingress_network_of_swarm_is_isolated() {
    let mut host = start(1, Vec::new());
    let id = create(&mut host, "vxmesh-ingress", "10.1.0.0/24");
    let mut network = host.tables.get_network(&id).unwrap().clone();
    assert!(!host.tables.is_isolated(&network));

    network.allocator = crate::tables::AddressAllocator::Engine;
    assert!(host.tables.is_isolated(&network));
}
