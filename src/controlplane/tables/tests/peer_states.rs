//! What the state of a host moves to other hosts.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use vxmesh_datapath::core::balance::BackendHealth;

use super::services::{of, put, resolve, service, vip};
use super::*;
use crate::dns::{DnsTransport, DnsVerdict, DnsView, answer, stub};

const FIRST_HOST: &str = "192.0.2.2";
const SECOND_HOST: &str = "192.0.2.3";

/// A client on the networks `web` and `yard`.
fn two_networks() -> Tables {
    let mut tables = web();
    create(&mut tables, 5, named("yard", &["10.5.0.0/24"])).unwrap();
    for (network, n) in [(1, 8), (5, 9)] {
        add(&mut tables, network, n, endpoint("client")).unwrap();
        tables.bind(&id(n), PortId(n.into()));
    }
    tables
}

fn backend(network: u8, n: u8, address: &str, host: &str, service: u8) -> EndpointRecord {
    let endpoint = remote(network, n, &format!("c{n}"), &[address], host);
    EndpointRecord { service: Some(of(service)), default_route: true, ..endpoint }
}

fn port_targets(tables: &mut Tables) -> Vec<IpAddr> {
    let sockets = tables.published_port_states(&[]).into_iter().flat_map(|port| port.bindings.unwrap_or_default());
    Vec::from_iter(BTreeSet::from_iter(sockets.map(|(_, target)| target.to.ip())))
}

/// From which state of a host on its clients go elsewhere.
#[derive(Clone, Copy, PartialEq)]
enum MovesAfter {
    Stall,
    Failure,
}

/// Checks that clients get `moved` if the first host is down and the second is not, and `usual` otherwise.
#[track_caller]
fn assert_moves(
    mut tables: Tables,
    after: MovesAfter,
    ask: impl Fn(&mut Tables) -> Vec<IpAddr>,
    usual: &[&str],
    moved: &str,
) {
    use PeerFault::*;
    use PeerState::*;
    for (first, second, moves) in [
        (Sound, Sound, false),
        (Lossy, Sound, false),
        (Unheard, Unheard, false),
        (Unheard, Sound, after == MovesAfter::Stall),
        // The networks are not encrypted.
        (Doubted(NoSession), Sound, false),
        (Doubted(Silent), Doubted(PathClosed), false),
        (Doubted(Silent), Sound, after == MovesAfter::Stall),
        (Doubted(PathClosed), Lossy, after == MovesAfter::Stall),
        (Failed(Silent), Failed(PathClosed), false),
        (Failed(Silent), Sound, true),
        (Lost(PathClosed), Sound, true),
        (Lost(Silent), Doubted(Silent), true),
        (Presumed, Sound, false),
    ] {
        tables.set_peer_states([(ip(FIRST_HOST), first), (ip(SECOND_HOST), second)].into());
        let expected = if moves { vec![ip(moved)] } else { usual.iter().map(|text| ip(text)).collect() };
        assert_eq!(ask(&mut tables), expected, "{first:?} beside {second:?}");
    }
}

#[test]
fn a_port_of_two_containers_leaves_only_a_host_that_is_down() {
    let mut tables = web();
    for (n, address, host) in [(11, "10.1.0.11", FIRST_HOST), (12, "10.1.0.12", SECOND_HOST)] {
        let published = vec![Published::tcp(80, 80)];
        tables.put_endpoint(EndpointRecord { published, ..remote(1, n, &format!("c{n}"), &[address], host) });
    }
    assert_moves(tables, MovesAfter::Stall, port_targets, &["10.1.0.11"], "10.1.0.12");
}

#[test]
fn a_services_port_takes_the_family_and_the_network_of_a_live_backend() {
    for (network, address, usual, moved) in [
        (1, "fd00::12", &["10.1.0.100", "fd00::100"][..], "fd00::100"),
        (5, "10.5.0.12", &["10.1.0.100"], "10.5.0.100"),
    ] {
        let mut tables = two_networks();
        let published = vec![Published::tcp(80, 80)];
        let shop = ServiceRecord { published, networks: vec![id(1), id(5)], ..service(2, "shop") };
        put(&mut tables, shop, &["10.1.0.100", "fd00::100"]);
        tables.put_vips(&id(2), &id(5), [ip("10.5.0.100")].into());
        tables.put_endpoint(backend(1, 11, "10.1.0.11", FIRST_HOST, 2));
        tables.put_endpoint(backend(network, 12, address, SECOND_HOST, 2));
        assert_moves(tables, MovesAfter::Failure, port_targets, usual, moved);
    }
}

#[test]
fn an_alias_of_two_services_leaves_only_a_host_that_is_down() {
    let mut tables = two_networks();
    for (n, host) in [(2, FIRST_HOST), (3, SECOND_HOST)] {
        let version = ServiceRecord { aliases: vec!["api".into()], ..service(n, &format!("v{n}")) };
        put(&mut tables, version, &[&format!("10.1.0.10{n}")]);
        tables.put_endpoint(backend(1, 10 + n, &format!("10.1.0.1{n}"), host, n));
    }
    let ask = |tables: &mut Tables| resolve(tables, "api").unwrap();
    assert_moves(tables, MovesAfter::Stall, ask, &["10.1.0.102", "10.1.0.103"], "10.1.0.103");
}

#[test]
fn a_name_passes_to_another_network_only_when_its_owner_is_detached() {
    let mut tables = two_networks();
    let own = remote(1, 11, "db", &["10.1.0.11"], FIRST_HOST);
    tables.put_endpoint(own.clone());
    tables.put_endpoint(remote(5, 12, "db", &["10.5.0.12"], SECOND_HOST));

    for state in [PeerState::Unheard, PeerState::Doubted(PeerFault::Silent), PeerState::Lost(PeerFault::PathClosed)] {
        tables.set_peer_states([(ip(FIRST_HOST), state)].into());
        assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.1.0.11")]), "{state:?}");
    }
    tables.set_peer_states([(ip(FIRST_HOST), PeerState::GONE)].into());
    assert_eq!(resolve(&mut tables, "db"), None);

    // A new host has got the address of the dead one.
    tables.put_absent_endpoint(own);
    tables.set_peer_states([(ip(FIRST_HOST), PeerState::Sound)].into());
    assert_eq!(resolve(&mut tables, "db"), None);

    tables.put_endpoint(remote(1, 13, "db", &["10.1.0.13"], SECOND_HOST));
    assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.1.0.13")]), "a replacement takes the name over");

    tables.remove_endpoint(&id(13));
    tables.remove_endpoint(&id(11));
    assert_eq!(resolve(&mut tables, "db"), Some(vec![ip("10.5.0.12")]));
}

/// The RCODE and the number of records that a container of Docker gets. After REFUSED, Docker's resolver is asked.
fn answer_in_docker(tables: &mut Tables, name: &str) -> (ResponseCode, usize) {
    let view = DnsView::new(tables.zones().into_values().collect(), tables.subnets()).of_engine();
    let query = stub::query(1, name, RecordType::A).unwrap();
    let DnsVerdict::Answer(reply) = answer(&view, DnsTransport::Tcp, &query, 0) else { panic!("{name} is forwarded") };
    (ResponseCode::from_low(reply[3] & 0xf), reply[7].into())
}

#[test]
fn the_names_of_a_lost_host_go_neither_to_dockers_resolver_nor_to_another_network() {
    for allocator in [AddressAllocator::Vxmesh, AddressAllocator::Engine] {
        let mut tables = two_networks();
        for network in [id(1), id(5)] {
            tables.put_network(NetworkRecord { allocator, ..tables.get_network(&network).unwrap().clone() });
        }
        put(&mut tables, ServiceRecord { aliases: vec!["db".into()], ..service(2, "shop") }, &["10.1.0.100"]);
        let task = backend(1, 11, "10.1.0.11", FIRST_HOST, 2);
        tables.put_endpoint(remote(5, 12, "db", &["10.5.0.12"], SECOND_HOST));
        tables.set_peer_states([(ip(FIRST_HOST), PeerState::GONE)].into());

        for put_task in [Tables::put_endpoint, Tables::put_absent_endpoint] {
            put_task(&mut tables, task.clone());
            for name in ["db", "shop", "tasks.shop"] {
                assert_eq!(answer_in_docker(&mut tables, name), (ResponseCode::NoError, 0), "{name}, {allocator:?}");
            }
            assert_eq!(answer_in_docker(&mut tables, "c11"), (ResponseCode::NXDomain, 0), "{allocator:?}");
        }

        tables.remove_endpoint(&task.id);
        assert_eq!(answer_in_docker(&mut tables, "c11"), (ResponseCode::Refused, 0));
    }
}

/// The balancer moves the UDP flows of an unhealthy backend, and keeps those that a silent one has answered.
#[test]
fn udp_flows_leave_only_a_host_that_has_failed_and_only_for_a_live_one() {
    let mut tables = two_networks();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    tables.put_endpoint(backend(1, 11, "10.1.0.11", FIRST_HOST, 2));
    tables.put_endpoint(backend(1, 12, "10.1.0.12", SECOND_HOST, 2));

    let doubted = PeerState::Doubted(PeerFault::Silent);
    let failed = PeerState::Failed(PeerFault::Silent);
    for (first, second, standing) in [
        (doubted, PeerState::Sound, BackendHealth::Silent),
        (failed, PeerState::Sound, BackendHealth::Unhealthy),
        (failed, doubted, BackendHealth::Ready),
        (doubted, PeerState::Unheard, BackendHealth::Silent),
        (doubted, doubted, BackendHealth::Ready),
        (PeerState::Unheard, PeerState::Sound, BackendHealth::Silent),
        (PeerState::Lossy, PeerState::Sound, BackendHealth::Ready),
    ] {
        tables.set_peer_states([(ip(FIRST_HOST), first), (ip(SECOND_HOST), second)].into());
        assert_eq!(vip(&mut tables, "10.1.0.100").unwrap().backends[0].standing, standing, "{first:?}, {second:?}");
    }
}

/// The container `n` at 10.NETWORK.0.N, which publishes port 80. A lower number is older.
fn publisher(network: u8, n: u8, host: &str) -> EndpointRecord {
    let endpoint = remote(network, n, &format!("c{n}"), &[&format!("10.{network}.0.{n}")], host);
    EndpointRecord { published: vec![Published::tcp(80, 80)], created: format!("{n}"), ..endpoint }
}

/// Where a container's connection to port 80 of a host leads, unless it takes the entry for all hosts.
fn target_at(tables: &mut Tables, host: &str) -> Option<IpAddr> {
    let states = tables.published_port_states(&[]);
    let hairpins = tables.called(&states, &[]);
    hairpins.get(&((ip(host), 80).into(), Protocol::Tcp.number())).map(|target| target.to.ip())
}

#[test]
fn a_port_passes_to_another_network_only_when_its_owner_is_detached() {
    let mut tables = two_networks();
    tables.put_endpoint(publisher(1, 11, FIRST_HOST));
    tables.put_endpoint(publisher(5, 12, SECOND_HOST));

    for state in [PeerState::Doubted(PeerFault::Silent), PeerState::Failed(PeerFault::PathClosed)] {
        tables.set_peer_states([(ip(FIRST_HOST), state)].into());
        assert_eq!(port_targets(&mut tables), [ip("10.1.0.11")], "{state:?}");
    }
    tables.set_peer_states([(ip(FIRST_HOST), PeerState::GONE)].into());
    assert!(port_targets(&mut tables).is_empty());
    tables.put_absent_endpoint(publisher(1, 11, FIRST_HOST));
    assert!(port_targets(&mut tables).is_empty());
    assert_eq!(target_at(&mut tables, SECOND_HOST), Some(ip("10.5.0.12")));

    tables.put_endpoint(publisher(1, 13, "192.0.2.4"));
    assert_eq!(port_targets(&mut tables), [ip("10.1.0.13")], "a replacement takes the port over");

    tables.remove_endpoint(&id(13));
    tables.remove_endpoint(&id(11));
    assert_eq!(port_targets(&mut tables), [ip("10.5.0.12")]);
}

#[test]
fn a_hosts_address_leads_to_its_own_container_until_another_host_has_the_address() {
    let mut tables = web();
    tables.put_endpoint(publisher(1, 11, FIRST_HOST));
    tables.put_endpoint(publisher(1, 12, SECOND_HOST));

    for state in [PeerState::Doubted(PeerFault::Silent), PeerState::Lost(PeerFault::PathClosed), PeerState::GONE] {
        tables.set_peer_states([(ip(FIRST_HOST), state)].into());
        assert_eq!(target_at(&mut tables, FIRST_HOST), Some(ip("10.1.0.11")), "{state:?}");
    }
    tables.put_absent_endpoint(publisher(1, 11, FIRST_HOST));
    assert_eq!(target_at(&mut tables, FIRST_HOST), Some(ip("10.1.0.11")));

    tables.put_endpoint(remote(1, 13, "unrelated", &["10.1.0.11"], SECOND_HOST));
    assert_eq!(target_at(&mut tables, FIRST_HOST), Some(ip("0.0.0.0")));

    tables.set_peer_states([(ip(FIRST_HOST), PeerState::Sound)].into());
    assert_eq!(target_at(&mut tables, FIRST_HOST), None);
}

#[test]
fn a_replica_with_its_default_route_on_another_network_gets_the_port_after_a_failure() {
    let mut tables = two_networks();
    tables.put_endpoint(publisher(1, 11, FIRST_HOST));
    for (network, n) in [(1, 12), (5, 13)] {
        let container = Some("replica".to_owned());
        tables.put_endpoint(EndpointRecord { container, default_route: n == 13, ..publisher(network, n, SECOND_HOST) });
    }
    assert_moves(tables, MovesAfter::Failure, port_targets, &["10.1.0.11"], "10.5.0.13");
}

#[test]
fn a_replica_on_the_owners_second_network_gets_the_port_after_a_failure() {
    let mut tables = two_networks();
    for (network, n) in [(1, 11), (5, 12)] {
        let container = Some("owner".to_owned());
        tables.put_endpoint(EndpointRecord { container, default_route: n == 11, ..publisher(network, n, FIRST_HOST) });
    }
    tables.put_endpoint(publisher(5, 13, SECOND_HOST));
    assert_moves(tables, MovesAfter::Failure, port_targets, &["10.1.0.11"], "10.5.0.13");
}

#[test]
fn a_new_service_gets_the_port_of_a_container_whose_host_is_long_dead() {
    let mut tables = two_networks();
    tables.put_absent_endpoint(publisher(5, 11, FIRST_HOST));

    let mut published = vec![Published::tcp(80, 80)];
    tables.assign_ports(&id(2), &mut published).unwrap();
    put(&mut tables, ServiceRecord { published, ..service(2, "shop") }, &["10.1.0.100"]);
    tables.put_endpoint(backend(1, 12, "10.1.0.12", SECOND_HOST, 2));
    assert_eq!(port_targets(&mut tables), [ip("10.1.0.100")]);
}

#[test]
fn a_paused_backend_has_a_substitute_only_if_that_can_take_its_clients() {
    use BackendHealth::{Draining, Ready, Unhealthy};
    let mut tables = two_networks();
    put(&mut tables, ServiceRecord { networks: vec![id(1), id(5)], ..service(2, "shop") }, &["10.1.0.100"]);
    tables.put_endpoint(backend(5, 13, "10.5.0.13", FIRST_HOST, 2));

    for (states, expected) in [
        ([Ready, Unhealthy], [false, true]),
        ([Ready, Draining], [false, true]),
        ([Draining, Ready], [true, false]),
        ([Draining, Draining], [false, true]),
        ([Ready, Ready], [true, true]),
    ] {
        for (n, host, standing) in [(11, FIRST_HOST, states[0]), (12, SECOND_HOST, states[1])] {
            let service = Some(ServiceMembership { standing, ..of(2) });
            tables.put_endpoint(EndpointRecord { service, ..backend(1, n, &format!("10.1.0.{n}"), host, 2) });
        }
        assert_eq!([11, 12].map(|n| tables.has_substitute(&id(n))), expected, "{states:?}");
    }

    let shop = tables.get_service(&id(2)).unwrap().clone();
    let on_own_host = vec![Published { mode: PublishMode::Host, ..Published::tcp(8080, 80) }];
    put(&mut tables, ServiceRecord { published: on_own_host, ..shop.clone() }, &["10.1.0.100"]);
    assert!(!tables.has_substitute(&id(11)));
    put(&mut tables, shop, &["10.1.0.100"]);

    tables.set_peer_states([(ip(SECOND_HOST), PeerState::GONE)].into());
    assert!(!tables.has_substitute(&id(11)));
}
