//! Published ports: chosen, refused, and opened where they lead somewhere.

use super::services::{join, put, service};
use super::*;

/// Takes service `shop`, which publishes these ports.
pub(super) fn publish(tables: &mut Tables, ports: &[Published]) {
    let shop = ServiceRecord { published: ports.to_vec(), ..service(2, "shop") };
    put(tables, shop, &["10.1.0.100", "fd00::100"]);
}

fn own() -> Vec<InterfaceAddress> {
    [("lo", "127.0.0.1"), ("eth0", "192.0.2.1"), ("eth1", "198.51.100.1"), ("eth1", "fe80::1")]
        .map(|(name, address)| (name.to_owned(), ip(address)))
        .to_vec()
}

/// Each opening as `PLACE>TARGET …`, or as the reason why it is closed.
fn port_states(tables: &mut Tables) -> Vec<String> {
    let shown = |(binding, to): &(ListenSocket, vxmesh_datapath::core::plan::IngressTarget)| {
        format!("{}>{}", binding.at, to.to)
    };
    let openings = tables.published_port_states(&own()).into_iter().map(|opening| match opening.bindings {
        Ok(bindings) => bindings.iter().map(shown).collect::<Vec<_>>().join(" "),
        Err(reason) => reason.to_string(),
    });
    openings.collect()
}

#[test]
fn ports_are_published_once() {
    let mut tables = web();
    publish(&mut tables, &[Published::tcp(80, 8080)]);
    let settle = |ports: &[Published]| {
        let mut ports = ports.to_vec();
        tables.assign_ports(&id(3), &mut ports).map(|()| ports)
    };
    refused(settle(&[Published::tcp(80, 1)]), "port 80/tcp is already published by service shop");
    refused(settle(&[Published::tcp(1, 2), Published::tcp(1, 3)]), "is published twice");
    refused(settle(&[Published::tcp(0, 2)]), "0 is not a valid port");
    refused(settle(&vec![Published::tcp(None, 2); 20_001]), "the maximum is 20000");
    let chosen = settle(&[Published::tcp(None, 1), Published::tcp(None, 1)]).unwrap();
    assert_eq!(chosen, [Published::tcp(30_000, 1), Published::tcp(30_001, 1)]);
    // A service keeps what it has.
    tables.assign_ports(&id(2), &mut [Published::tcp(80, 8080)]).unwrap();
}

#[test]
fn a_port_is_open_everywhere_while_a_container_is_ready() {
    let mut tables = web();
    publish(&mut tables, &[Published::tcp(80, 8080)]);
    assert_eq!(port_states(&mut tables), ["no container is ready"]);
    let there = EndpointRecord { service: Some(of_shop()), ..remote(1, 9, "r", &["10.1.0.9"], "192.0.2.2") };
    tables.put_endpoint(there);
    assert_eq!(port_states(&mut tables), ["0.0.0.0:80>10.1.0.100:8080 [::]:80>10.1.0.100:8080"]);
    join(&mut tables, 10, 2);
    assert_eq!(port_states(&mut tables), ["0.0.0.0:80>10.1.0.100:8080 [::]:80>[fd00::100]:8080"]);
}

#[test]
fn an_unspecified_address_stands_for_all_of_its_family() {
    let mut tables = web();
    let at = |any| Published { bind: Some(Bind::Address(ip(any))), ..Published::tcp(80, 8080) };
    let mut ports = [at("0.0.0.0"), at("::")];
    tables.assign_ports(&id(2), &mut ports).unwrap();
    publish(&mut tables, &ports);
    join(&mut tables, 10, 2);
    assert_eq!(port_states(&mut tables), ["0.0.0.0:80>10.1.0.100:8080", "[::]:80>[fd00::100]:8080"]);
}

#[test]
fn a_port_is_closed_while_its_containers_are_out_of_reach() {
    let mut tables = web();
    publish(&mut tables, &[Published::tcp(80, 8080)]);
    let (service, published) = (Some(of_shop()), vec![Published::tcp(81, 8080)]);
    let there = EndpointRecord { service, published, ..remote(1, 9, "r", &["10.1.0.9"], "192.0.2.2") };
    tables.put_endpoint(there);
    assert!(port_states(&mut tables).iter().all(|opening| opening.starts_with("0.0.0.0:8")));
    tables.set_peer_states([(ip("192.0.2.2"), PeerState::Lost(PeerFault::PathClosed))].into());
    assert_eq!(port_states(&mut tables), ["no container is ready"; 2]);
}

#[test]
fn a_port_stays_open_during_a_stall_and_a_udp_socket_afterwards() {
    let mut tables = web();
    let published = vec![Published { protocol: Protocol::Udp, ..Published::tcp(81, 8080) }];
    tables.put_endpoint(EndpointRecord { published, ..remote(1, 9, "r", &["10.1.0.9"], "192.0.2.2") });
    tables.set_peer_states([(ip("192.0.2.2"), PeerState::Doubted(PeerFault::PathClosed))].into());
    assert_eq!(port_states(&mut tables), ["0.0.0.0:81>10.1.0.9:8080 [::]:81>10.1.0.9:8080"]);

    tables.set_peer_states([(ip("192.0.2.2"), PeerState::Lost(PeerFault::PathClosed))].into());
    assert_eq!(port_states(&mut tables), ["no container is ready"]);
    let states = tables.published_port_states(&own());
    assert_eq!(tables.suspended_udp_bindings(&states, &own()).len(), 2, "one for each family");
}

pub(super) fn of_shop() -> ServiceMembership {
    ServiceMembership { service: id(2), weight: 1, standing: vxmesh_datapath::core::balance::BackendHealth::Ready }
}

#[test]
fn a_port_with_mode_host_leads_to_this_hosts_container() {
    let mut tables = web();
    let port = Published { mode: PublishMode::Host, ..Published::tcp(80, 8080) };
    publish(&mut tables, &[port]);
    let there = EndpointRecord { service: Some(of_shop()), ..remote(1, 9, "r", &["10.1.0.9"], "192.0.2.2") };
    tables.put_endpoint(there);
    assert_eq!(port_states(&mut tables), ["no container on this host is ready"]);
    assert!(tables.ingress_networks().is_empty());
    join(&mut tables, 10, 2);
    assert_eq!(port_states(&mut tables), ["0.0.0.0:80>10.1.0.10:8080 [::]:80>[fd00::a]:8080"]);
    // Containers that call another host are not led to this one.
    let openings = tables.published_port_states(&own());
    let called = tables.called(&openings, &own());
    let called: Vec<String> = called.keys().map(|(at, _)| at.to_string()).collect();
    assert_eq!(called, ["127.0.0.1:80", "192.0.2.1:80", "198.51.100.1:80", "[fe80::1]:80"]);
}

/// A container of Podman with `-p NUMBER:80`.
fn container_with_port(name: &str, address: &str, number: u16) -> NewEndpoint {
    let published = vec![Published::tcp(number, 80).at_host_ip(None)];
    NewEndpoint { published, container: Some(name.to_owned()), ..at(name, &[address]) }
}

#[test]
fn a_containers_own_port_is_taken_on_its_host_only() {
    let mut tables = web();
    let published = container_with_port("far", "10.1.0.9", 5432).published;
    tables.put_endpoint(EndpointRecord { published, ..remote(1, 9, "far", &["10.1.0.9"], "192.0.2.2") });
    assert!(tables.published_port_states(&own()).iter().all(|state| state.bindings.is_err()));

    add(&mut tables, 1, 10, container_with_port("db", "10.1.0.10", 5432)).unwrap();
    let second = container_with_port("twin", "10.1.0.11", 5432);
    refused(add(&mut tables, 1, 11, second), "port 5432/tcp is already published by endpoint db");

    let mut twice = container_with_port("twice", "10.1.0.11", 6379);
    twice.published.push(twice.published[0].clone());
    refused(add(&mut tables, 1, 11, twice), "is published twice");
}

#[test]
fn a_services_port_with_mode_host_is_taken_where_it_has_a_backend() {
    let mut tables = web();
    let port = Published { mode: PublishMode::Host, ..Published::tcp(80, 8080) };
    publish(&mut tables, std::slice::from_ref(&port));
    tables.assign_local_ports(&mut [port.clone()]).unwrap();

    join(&mut tables, 10, 2);
    refused(tables.assign_local_ports(&mut [port]), "is already published by service shop");
}

#[test]
fn a_container_with_a_port_on_all_hosts_joins_another_network() {
    let mut tables = web();
    let of_0_10 =
        NewEndpoint { published: vec![Published::tcp(5432, 80)], ..container_with_port("db", "10.1.0.10", 1) };
    add(&mut tables, 1, 10, of_0_10).unwrap();

    let again = NewEndpoint { container: Some("db".into()), ..container_with_port("db-2", "10.1.0.11", 5432) };
    add(&mut tables, 1, 11, again).unwrap();
}

#[test]
fn a_port_is_bound_to_an_address_or_an_interface() {
    let mut tables = web();
    let ports = ["127.0.0.1", "192.0.2.1", "192.0.2.9", "eth1"]
        .map(|bind| Published { bind: Some(Bind::try_from(bind.to_owned()).unwrap()), ..Published::tcp(80, 8080) });
    let new = NewEndpoint { published: ports.to_vec(), ..at("box", &["10.1.0.10"]) };
    add(&mut tables, 1, 10, new).unwrap();
    tables.bind(&id(10), PortId(1));
    assert_eq!(
        port_states(&mut tables),
        [
            "127.0.0.1:80>10.1.0.10:8080",
            "192.0.2.1:80>10.1.0.10:8080",
            "this host does not have the address 192.0.2.9",
            "198.51.100.1:80>10.1.0.10:8080",
        ]
    );
}

/// Containers that have called the port before can end their connections.
#[test]
fn containers_find_a_service_without_a_ready_container() {
    let mut tables = web();
    publish(&mut tables, &[Published::tcp(80, 8080)]);
    let openings = tables.published_port_states(&own());
    assert_eq!(openings[0].bindings, Err(PortClosedReason::Idle));
    let called = tables.called(&openings, &own());
    let called: Vec<String> = called.iter().map(|((at, _), to)| format!("{at}>{}", to.to)).collect();
    assert_eq!(called, ["0.0.0.0:80>10.1.0.100:8080", "[::]:80>[fd00::100]:8080"]);
}

/// Two parts of a cluster, which did not see each other, have published one port.
#[test]
fn the_older_of_two_has_a_port() {
    let mut tables = web();
    for (n, name, vip) in [(3, "new", "10.1.0.101"), (2, "old", "10.1.0.100")] {
        let port = [Published::tcp(80, 8080)];
        put(&mut tables, ServiceRecord { published: port.to_vec(), ..service(n, name) }, &[vip]);
        join(&mut tables, n + 10, n);
    }
    assert_eq!(
        port_states(&mut tables),
        ["0.0.0.0:80>10.1.0.100:8080 [::]:80>10.1.0.100:8080", "it is in use by service old"]
    );
}

/// The container `n` of another host, which publishes a port.
fn far(n: u8, port: &Published) -> EndpointRecord {
    let (address, vtep) = (format!("10.1.0.{n}"), format!("192.0.2.{n}"));
    let there = remote(1, n, &format!("c{n}"), &[&address], &vtep);
    EndpointRecord { published: vec![port.clone()], created: format!("{n}"), ..there }
}

/// Attaches container `n` of this host, which publishes a port.
fn near(tables: &mut Tables, n: u8, port: &Published) -> Result<(), Refusal> {
    let new = NewEndpoint { published: vec![port.clone()], ..endpoint(&format!("c{n}")) };
    add(tables, 1, n, new)?;
    tables.bind(&id(n), PortId(n.into()));
    Ok(())
}

#[test]
fn each_host_leads_a_port_to_its_own_container() {
    let mut tables = web();
    let port = Published::tcp(80, 8080);
    let shared = "on this host, the port forwards to endpoint";
    for n in [2, 3] {
        tables.put_endpoint(far(n, &port));
    }
    let oldest = "0.0.0.0:80>10.1.0.2:8080 [::]:80>10.1.0.2:8080";
    assert_eq!(port_states(&mut tables), [oldest.to_owned(), format!("{shared} c2")]);
    near(&mut tables, 10, &port).unwrap();
    let own = "0.0.0.0:80>10.1.0.10:8080 [::]:80>[fd00::a]:8080";
    let led = [own.to_owned(), format!("{shared} c10"), format!("{shared} c10")];
    assert_eq!(port_states(&mut tables), led);
    refused(near(&mut tables, 11, &port), "port 80/tcp is already published by endpoint c10:");
    // Containers that call another host get that host's container.
    let openings_here = tables.published_port_states(&self::own());
    let called = tables.called(&openings_here, &self::own());
    let called: Vec<String> = called.iter().map(|((at, _), to)| format!("{at}>{}", to.to)).collect();
    let expected = [
        "0.0.0.0:80>10.1.0.10:8080",
        "192.0.2.2:80>10.1.0.2:8080",
        "192.0.2.3:80>10.1.0.3:8080",
        "[::]:80>[fd00::a]:8080",
    ];
    assert_eq!(called, expected);
    // The next container answers for a host that is away.
    tables.remove_endpoint(&id(10));
    silence(&mut tables, "192.0.2.2");
    let next = "0.0.0.0:80>10.1.0.3:8080 [::]:80>10.1.0.3:8080";
    assert_eq!(port_states(&mut tables), [next, "no container is ready"]);
}

#[test]
fn a_port_of_one_address_and_one_of_all_cannot_be_open_together() {
    let mut tables = web();
    let bound = |address: &str| Published { bind: Some(Bind::Address(ip(address))), ..Published::tcp(80, 8080) };
    tables.put_endpoint(far(2, &Published::tcp(80, 8080)));
    tables.put_endpoint(far(3, &bound("127.0.0.1")));
    near(&mut tables, 10, &bound("192.0.2.1")).unwrap();
    let led = [
        "192.0.2.1:80>10.1.0.10:8080",
        "on this host, the port forwards to endpoint c10",
        "127.0.0.1:80>10.1.0.3:8080",
    ];
    assert_eq!(port_states(&mut tables), led);
    let udp = Published { protocol: Protocol::Udp, ..Published::tcp(80, 53) };
    near(&mut tables, 11, &udp).unwrap();
    publish(&mut tables, &[]);
    let taken = tables.assign_ports(&id(2), &mut [Published::tcp(80, 1)]);
    refused(taken, "port 80/tcp is already published by endpoint");
}

#[test]
fn containers_that_stop_do_not_move_a_port_to_another_network() {
    let mut tables = web();
    create(&mut tables, 3, named("back", &["10.2.0.0/24"])).unwrap();
    let (networks, published) = (vec![id(3), id(1)], vec![Published::tcp(80, 8080)]);
    put(&mut tables, ServiceRecord { networks, published, ..service(2, "shop") }, &["10.1.0.100"]);
    let stopping = ServiceMembership { standing: vxmesh_datapath::core::balance::BackendHealth::Draining, ..of_shop() };
    for (network, n, address, backing) in
        [(1, 10, "10.1.0.10", &of_shop()), (3, 11, "10.2.0.11", &stopping), (3, 12, "10.2.0.12", &stopping)]
    {
        let there = remote(network, n, &format!("c{n}"), &[address], "192.0.2.2");
        tables.put_endpoint(EndpointRecord { service: Some(backing.clone()), default_route: true, ..there });
    }
    assert_eq!(Vec::from_iter(tables.ingress_networks()), [&id(1)]);
}
