//! Services: their names beside others', their virtual IPs, and what follows.

use vxmesh_datapath::core::balance::{BackendHealth, Scheduler, Vip};

use super::*;
use crate::dns::{DnsTransport, DnsVerdict, DnsView, answer};

/// The membership of a healthy endpoint in a service.
pub(super) fn of(n: u8) -> ServiceMembership {
    ServiceMembership { service: id(n), weight: 1, standing: BackendHealth::Ready }
}

/// A service on network 1.
pub(super) fn service(n: u8, name: &str) -> ServiceRecord {
    ServiceRecord {
        id: id(n),
        name: name.into(),
        created: format!("2026-01-01T00:00:{n:02}Z"),
        mode: Mode::Vip,
        scheduler: Scheduler::RoundRobin,
        affinity: None,
        health: None,
        drain: 10,
        aliases: Vec::new(),
        published: Vec::new(),
        networks: vec![id(1)],
        weights: BTreeMap::new(),
        prefer_local: false,
        engine: Default::default(),
    }
}

/// Takes a service, with these virtual IPs on network 1.
pub(super) fn put(tables: &mut Tables, service: ServiceRecord, vips: &[&str]) {
    let id = service.id;
    tables.put_service(service);
    tables.put_vips(&id, &super::id(1), vips.iter().map(|v| ip(v)).collect());
}

/// An endpoint of a service, here.
pub(super) fn join(tables: &mut Tables, n: u8, service: u8) {
    let new = NewEndpoint { backing: Some(of(service)), ..endpoint(&format!("c{n}")) };
    add(tables, 1, n, new).unwrap();
    tables.bind(&id(n), PortId(n.into()));
}

pub(super) fn vip(tables: &mut Tables, address: &str) -> Option<Arc<Vip>> {
    let plan = tables.plan();
    plan.network(Vni::new(4096).unwrap())?.vip(ip(address)).cloned()
}

/// The IPv4 addresses of a name for a client on all networks; `None` if there is no such name.
pub(super) fn resolve(tables: &mut Tables, name: &str) -> Option<Vec<IpAddr>> {
    let view = DnsView::new(tables.zones().into_values().collect(), tables.subnets());
    let labels = name.split('.').flat_map(|l| [&[l.len() as u8][..], l.as_bytes()].concat());
    let name: Vec<u8> = labels.collect();
    let query = [&[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], &name, &[0, 0, 1, 0, 1]].concat();
    let DnsVerdict::Answer(reply) = answer(&view, DnsTransport::Datagram(4096), &query, 1) else {
        return None;
    };
    let (records, _) = reply[query.len()..].as_chunks();
    let address = |r: &[u8; 16]| IpAddr::from([r[12], r[13], r[14], r[15]]);
    let mut addresses: Vec<IpAddr> = records.iter().map(address).collect();
    addresses.sort();
    (reply[3] & 0xf == 0).then_some(addresses)
}

#[test]
fn a_virtual_ip_follows_its_endpoints_and_its_service() {
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    join(&mut tables, 10, 2);
    join(&mut tables, 11, 2);
    let first = vip(&mut tables, "10.1.0.100").unwrap();
    assert_eq!(first.backends.len(), 2);
    assert!(Arc::ptr_eq(&first, &vip(&mut tables, "10.1.0.100").unwrap()), "it is made once");

    // A service's weight for an endpoint overrides the endpoint's own.
    let weights = [(id(11), 0)].into();
    put(&mut tables, ServiceRecord { weights, ..service(2, "shop") }, &["10.1.0.100"]);
    let second = vip(&mut tables, "10.1.0.100").unwrap();
    assert_eq!(second.backends.iter().map(|b| b.weight).collect::<Vec<_>>(), [1, 0]);
    assert_ne!(second.version, first.version);
    assert_eq!(resolve(&mut tables, "tasks.shop"), Some(vec![ip("10.1.0.10")]));

    tables.remove_endpoint(&id(10));
    assert!(vip(&mut tables, "10.1.0.100").unwrap().is_down());
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![]), "a name without data");
    put(&mut tables, ServiceRecord { mode: Mode::Dnsrr, ..service(2, "shop") }, &["10.1.0.100"]);
    assert!(vip(&mut tables, "10.1.0.100").is_none());
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![ip("10.1.0.11")]));
    assert!(tables.remove_service(&id(2)) && !tables.remove_service(&id(2)));
    assert_eq!(resolve(&mut tables, "shop"), None);
    assert_eq!(tables.backends_of(&id(2)).count(), 1, "it may be heard of later");
}

#[test]
fn with_prefer_local_a_name_has_this_hosts_backends_while_one_is_ready() {
    let mut tables = web();
    let shop = ServiceRecord { mode: Mode::Dnsrr, prefer_local: true, ..service(2, "shop") };
    put(&mut tables, shop.clone(), &[]);
    join(&mut tables, 10, 2);
    tables.put_endpoint(EndpointRecord { service: Some(of(2)), ..remote(1, 11, "far", &["10.1.0.11"], "192.0.2.2") });
    let [near, far] = [ip("10.1.0.10"), ip("10.1.0.11")];
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![near]));
    assert_eq!(resolve(&mut tables, "tasks.shop"), Some(vec![near, far]));
    put(&mut tables, ServiceRecord { weights: [(id(10), 0)].into(), ..shop }, &[]);
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![far]));
}

#[test]
fn the_order_in_which_things_are_heard_of_does_not_matter() {
    let mut tables = tables();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    let mut far = remote(1, 11, "far", &["10.1.0.11"], "192.0.2.2");
    far.service = Some(of(2));
    tables.put_endpoint(far.clone());
    create(&mut tables, 1, named("web", &["10.1.0.0/24"])).unwrap();
    let web = tables.network("web").unwrap().clone();
    tables.put_network(web);
    join(&mut tables, 10, 3);
    assert_eq!(vip(&mut tables, "10.1.0.100").unwrap().backends.len(), 1);
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![ip("10.1.0.100")]));
    put(&mut tables, service(3, "late"), &["10.1.0.101"]);
    assert_eq!(resolve(&mut tables, "tasks.late"), Some(vec![ip("10.1.0.10")]));
    // The endpoint changes its service and its state.
    far.service = Some(ServiceMembership { standing: BackendHealth::Unhealthy, ..of(3) });
    tables.put_endpoint(far.clone());
    assert_eq!(vip(&mut tables, "10.1.0.100").unwrap().backends.len(), 0);
    assert_eq!(vip(&mut tables, "10.1.0.101").unwrap().backends.len(), 2);
    assert_eq!(resolve(&mut tables, "tasks.late"), Some(vec![ip("10.1.0.10")]));
    far.service = None;
    tables.put_endpoint(far);
    assert_eq!(tables.backends_of(&id(3)).count(), 1);
}

/// No host chooses such addresses, but a hostile member may write them.
#[test]
fn a_virtual_ip_that_cannot_be_is_none() {
    let mut tables = web();
    let bad = ["10.1.0.1", "10.1.0.0", "10.1.0.255", "10.9.0.9", "fd00::1"];
    put(&mut tables, service(2, "shop"), &bad);
    join(&mut tables, 10, 2);
    for address in bad {
        assert!(vip(&mut tables, address).is_none(), "{address}");
    }
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![]));
    // An endpoint's address is the endpoint's, also in DNS.
    put(&mut tables, service(2, "shop"), &["10.1.0.10", "10.1.0.100"]);
    assert!(vip(&mut tables, "10.1.0.10").is_none());
    assert_eq!(resolve(&mut tables, "shop"), Some(vec![ip("10.1.0.100")]));
}

/// If two services name one address, the younger has it, in the plan and in DNS. The order of
/// arrival does not matter. When the younger service leaves, the older one has the address.
#[test]
fn no_two_services_have_a_virtual_ip() {
    for order in [[2, 3], [3, 2]] {
        let mut tables = web();
        join(&mut tables, 10, 2);
        join(&mut tables, 11, 3);
        let named = |n: u8| service(n, &format!("s{n}"));
        order.into_iter().for_each(|n| put(&mut tables, named(n), &["10.1.0.100"]));
        let is_of = |tables: &mut Tables, n: u8, backend: &str| {
            let vip = vip(tables, "10.1.0.100").unwrap();
            assert_eq!(vip.backends.iter().map(|b| b.ip).collect::<Vec<_>>(), [ip(backend)]);
            assert_eq!(resolve(tables, &format!("s{n}")), Some(vec![ip("10.1.0.100")]));
            let holders = tables.vip_holders(&id(1));
            assert_eq!(holders.values().map(|s| &s.id).collect::<Vec<_>>(), [&id(n)]);
        };
        is_of(&mut tables, 3, "10.1.0.11");
        assert_eq!(resolve(&mut tables, "s2"), Some(vec![]));
        tables.put_service(ServiceRecord { networks: Vec::new(), ..named(3) });
        is_of(&mut tables, 2, "10.1.0.10");
        tables.put_service(named(3));
        is_of(&mut tables, 3, "10.1.0.11");
        tables.remove_service(&id(3));
        is_of(&mut tables, 2, "10.1.0.10");
    }
}

#[test]
fn virtual_ips_are_taken_also_where_the_service_has_left() {
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    refused(add(&mut tables, 1, 10, at("c", &["10.1.0.100"])), "taken by service shop");
    refused(tables.check_unused(tables.network("web").unwrap()), "network web is in use by service shop");
    tables.put_service(ServiceRecord { networks: Vec::new(), ..service(2, "shop") });
    refused(add(&mut tables, 1, 10, at("c", &["10.1.0.100"])), "taken by service shop");
    tables.check_unused(tables.network("web").unwrap()).unwrap();
}

#[test]
fn names_that_would_be_ambiguous_are_refused() {
    let mut tables = web();
    let shop = ServiceRecord { aliases: vec!["front".into()], ..service(2, "shop") };
    tables.check_service(&shop).unwrap();
    tables.put_service(shop.clone());
    let box1 = NewEndpoint { aliases: vec!["db".into(), "Front".into()], ..endpoint("box1") };
    add(&mut tables, 1, 10, box1).unwrap();
    let new = |name: &str, aliases: &[&str]| ServiceRecord {
        aliases: aliases.iter().map(|a| (*a).to_owned()).collect(),
        ..service(3, name)
    };
    for (new, part) in [
        (new("Shop", &[]), "service shop already exists (0200"),
        (new("FRONT", &[]), "FRONT is already used by service shop"),
        (new("new", &["shop"]), "shop is already used by service shop"),
        (new("box1", &[]), "box1 is already the name of endpoint box1 on network web"),
        (new("DB", &[]), "db is already the alias of endpoint box1"),
        (new("new", &["Box1"]), "box1 is already the name of endpoint box1"),
    ] {
        refused(tables.check_service(&new), part);
    }
    // Aliases may be shared, and a service does not conflict with itself.
    tables.check_service(&new("new", &["front", "db"])).unwrap();
    tables.check_service(&shop).unwrap();
    // On another network, only the service's own name can conflict.
    let elsewhere = |new: ServiceRecord| ServiceRecord { networks: vec![id(9)], ..new };
    tables.check_service(&elsewhere(new("front", &["box1"]))).unwrap();
    refused(tables.check_service(&elsewhere(new("shop", &[]))), "already exists");

    for (new, part) in [
        (endpoint("SHOP"), "SHOP is already used by service shop on network web"),
        (endpoint("front"), "front is already used by service shop"),
        (endpoint("tasks.shop"), "tasks.shop is already used by service shop"),
        (NewEndpoint { aliases: vec!["shop".into()], ..endpoint("c") }, "shop is already used by"),
        (NewEndpoint { aliases: vec!["Tasks.front".into()], ..endpoint("c") }, "is already used by"),
    ] {
        refused(add(&mut tables, 1, 11, new), part);
    }
    let default = NewEndpoint { name: None, default_name: Some("shop".into()), ..endpoint("") };
    assert_eq!(add(&mut tables, 1, 11, default).unwrap().name, "shop-0b0000000000");
}

#[test]
fn a_port_on_every_host_needs_a_virtual_ip_also_behind_one_of_sctp() {
    let port = |protocol| Published::new(Some(80), 80, protocol);
    let with = |published| ServiceRecord { mode: Mode::Dnsrr, published, ..service(2, "shop") };
    tables().check_service(&with(vec![port(Protocol::Sctp)])).unwrap();
    let both = with(vec![port(Protocol::Sctp), port(Protocol::Tcp)]);
    refused(tables().check_service(&both), "has no virtual IP in dnsrr mode");
}

#[test]
fn services_are_found_by_name_then_id_then_prefix() {
    let mut tables = web();
    put(&mut tables, service(0x20, "shop"), &[]);
    put(&mut tables, service(0x21, "db"), &[]);
    assert_eq!(tables.service("SHOP").unwrap().id, id(0x20));
    assert_eq!(tables.service("21").unwrap().name, "db");
    refused(tables.service("2"), "several services: 200000000000, 210000000000");
    refused(tables.service("x"), "there is no service \"x\": `vxmesh service ls`");
    // Two parts of a split cluster have each created a service.
    put(&mut tables, service(0x22, "Shop"), &[]);
    refused(tables.service("shop"), "several services named shop: 200000000000, 220000000000");
    assert_eq!(tables.service("22").unwrap().name, "Shop");
}

/// The data plane still has the endpoint. People, DNS and other endpoints do not see it.
#[test]
fn an_endpoint_of_a_silent_host_keeps_its_connections_and_takes_no_new_ones() {
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    join(&mut tables, 10, 2);
    let far = EndpointRecord { service: Some(of(2)), ..remote(1, 11, "far", &["10.1.0.11"], "192.0.2.2") };
    tables.put_endpoint(far.clone());
    tables.set_path_mtu(ip("192.0.2.2"), Some(1400));
    let mtu = tables.mtu(tables.network("web").unwrap());
    let standings = |tables: &mut Tables| {
        let vip = vip(tables, "10.1.0.100").unwrap();
        vip.backends.iter().map(|b| b.standing).collect::<Vec<_>>()
    };
    assert_eq!(standings(&mut tables), [BackendHealth::Ready; 2]);

    assert!(silence(&mut tables, "192.0.2.2"));
    assert_eq!(standings(&mut tables), [BackendHealth::Ready, BackendHealth::Unhealthy]);
    let plan = tables.plan();
    let network = plan.network(Vni::new(4096).unwrap()).unwrap();
    assert!(network.is_member(ip("192.0.2.2")));
    assert_eq!(network.lookup(far.mac), Some(ForwardTarget::Vtep(ip("192.0.2.2"))));
    assert_eq!(network.mac_of(ip("10.1.0.11")), Some(far.mac));
    assert_eq!(tables.mtu(tables.network("web").unwrap()), mtu, "packets fit when it is back");

    assert_eq!((tables.endpoints().count(), tables.backends_of(&id(2)).count()), (1, 1));
    assert_eq!(resolve(&mut tables, "tasks.shop"), Some(vec![ip("10.1.0.10")]));
    assert_eq!(resolve(&mut tables, "far"), None);
    refused(tables.endpoint("far"), "there is no endpoint");
    refused(tables.endpoint(&id(11).to_string()), "there is no endpoint");

    assert!(tables.set_peer_states([].into()));
    assert_eq!(standings(&mut tables), [BackendHealth::Ready; 2]);
    assert_eq!(resolve(&mut tables, "far"), Some(vec![ip("10.1.0.11")]));
    silence(&mut tables, "192.0.2.2");
    assert!(tables.remove_endpoint(&id(11)));
    assert_eq!(standings(&mut tables), [BackendHealth::Ready]);
}

#[test]
fn an_endpoint_out_of_reach_keeps_its_name_and_takes_no_new_flows() {
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    join(&mut tables, 10, 2);
    let far = EndpointRecord { service: Some(of(2)), ..remote(1, 11, "far", &["10.1.0.11"], "192.0.2.2") };
    tables.put_endpoint(far.clone());
    for (why, standing, tasks) in [
        (None, BackendHealth::Ready, 2),
        (Some(PeerFault::PathClosed), BackendHealth::Unhealthy, 1),
        // The network is not encrypted.
        (Some(PeerFault::NoSession), BackendHealth::Ready, 2),
    ] {
        tables.set_peer_states([(ip("192.0.2.2"), why.map_or(PeerState::Sound, PeerState::Lost))].into());
        assert_eq!(vip(&mut tables, "10.1.0.100").unwrap().backends[1].standing, standing);
        assert_eq!(resolve(&mut tables, "tasks.shop").unwrap().len(), tasks);
        assert_eq!(resolve(&mut tables, "far"), Some(vec![ip("10.1.0.11")]));
    }
    let encrypted = EndpointRecord { network: Id::of_network([1; 32], true), ..far };
    assert_eq!(tables.host_state(&encrypted).fault(), Some(PeerFault::NoSession));
}

/// The addresses of the backends that get new flows, without the fallback.
fn tasks_in_use(tables: &mut Tables) -> Vec<IpAddr> {
    let usable = vip(tables, "10.1.0.100").unwrap().backends.iter().filter(|b| b.is_usable()).map(|b| b.ip).collect();
    let mut named = resolve(tables, "tasks.shop").unwrap_or_default();
    named.sort_unstable();
    assert_eq!(named, usable, "DNS and the balancer agree");
    usable
}

#[test]
fn a_doubted_host_keeps_its_flows_and_names_while_there_is_no_other() {
    for (doubt, silent) in [(PeerState::Doubted(PeerFault::Silent), true), (PeerState::Unheard, false)] {
        let mut tables = web();
        add(&mut tables, 1, 10, endpoint("client")).unwrap();
        tables.bind(&id(10), PortId(10));
        put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
        let backend = |n, address, vtep| EndpointRecord {
            service: Some(of(2)),
            aliases: vec!["db".to_owned()],
            ..remote(1, n, &format!("c{n}"), &[address], vtep)
        };
        tables.put_endpoint(backend(11, "10.1.0.11", "192.0.2.2"));
        tables.plan();

        tables.set_peer_states([(ip("192.0.2.2"), doubt)].into());
        assert_eq!(tasks_in_use(&mut tables), [ip("10.1.0.11")]);
        assert_eq!(resolve(&mut tables, "shop"), Some(vec![ip("10.1.0.100")]));
        assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.1.0.11")]));

        tables.put_endpoint(backend(12, "10.1.0.12", "192.0.2.3"));
        assert_eq!(tasks_in_use(&mut tables), [ip("10.1.0.12")]);
        assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.1.0.12")]));
        assert_eq!(resolve(&mut tables, "c11"), Some(vec![ip("10.1.0.11")]));

        tables.remove_endpoint(&id(12));
        tables.set_peer_states(
            [(ip("192.0.2.2"), if silent { PeerState::Lost(PeerFault::Silent) } else { PeerState::Sound })].into(),
        );
        assert_eq!(tasks_in_use(&mut tables).is_empty(), silent);
        assert_eq!(resolve(&mut tables, "db").is_none(), silent);
    }
}

/// A container that is started again on another host keeps its name and its MAC.
#[test]
fn an_endpoint_takes_the_place_of_one_of_a_silent_host() {
    let mut tables = web();
    add(&mut tables, 1, 10, endpoint("client")).unwrap();
    tables.bind(&id(10), PortId(10));
    let old = remote(1, 11, "db", &["10.1.0.11"], "192.0.2.2");
    let new = EndpointRecord { mac: old.mac, ..remote(1, 12, "db", &["10.1.0.12"], "192.0.2.3") };
    tables.put_endpoint(old.clone());
    silence(&mut tables, "192.0.2.2");
    tables.put_endpoint(new);
    assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.1.0.12")]));
    let plan = tables.plan();
    let network = plan.network(Vni::new(4096).unwrap()).unwrap();
    assert_eq!(network.lookup(old.mac), Some(ForwardTarget::Vtep(ip("192.0.2.3"))));
}

#[test]
fn all_names_the_backends_before_their_first_health_check() {
    use crate::dns::{self, DnsTransport, DnsVerdict, DnsView};
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    let standings = [BackendHealth::Ready, BackendHealth::Starting, BackendHealth::Unhealthy, BackendHealth::Draining];
    for (n, standing) in (3..).zip(standings) {
        let backing = Some(ServiceMembership { standing, ..of(2) });
        add(&mut tables, 1, n, NewEndpoint { backing, ..endpoint(&format!("c{n}")) }).unwrap();
        tables.bind(&id(n), PortId(n.into()));
    }
    let view = DnsView::new(tables.zones().into_values().collect(), tables.subnets());
    let count = |name: &[u8]| {
        let query = [&[0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], name, &[0, 0, 1, 0, 1]].concat();
        let DnsVerdict::Answer(answer) = dns::answer(&view, DnsTransport::Tcp, &query, 0) else { panic!("{name:?}") };
        answer[7]
    };
    assert_eq!([count(b"\x05tasks\x04shop"), count(b"\x03all\x04shop")], [1, 3]);
}
