//! Published ports whose containers have ingress rules, and lack an address family.

use std::sync::Arc;

use vxmesh_datapath::core::plan::{Egress, OtherFamilyLimits, PortId};
use vxmesh_datapath::core::policy::Subject;
use vxmesh_datapath::wire::frame::protocol::TCP;
use vxmesh_datapath::wire::mac::Mac;

use super::published::{of_shop, publish};
use super::services::join;
use super::*;

fn own() -> Vec<InterfaceAddress> {
    let loopback = [("lo", "127.0.0.1"), ("lo", "::1")];
    let others = [("eth0", "192.0.2.1"), ("eth0", "2001:db8::1"), ("vpn0", "100.64.0.1"), ("vpn0", "fd7a::1")];
    loopback.into_iter().chain(others).map(|(name, address)| (name.to_owned(), ip(address))).collect()
}

/// The addresses at which the only port is open, or why it is closed.
fn open_at(tables: &mut Tables, own: &[InterfaceAddress]) -> String {
    match tables.published_port_states(own).remove(0).bindings {
        Ok(sockets) => sockets.iter().map(|(socket, _)| socket.at.ip().to_string()).collect::<Vec<_>>().join(" "),
        Err(reason) => reason.to_string(),
    }
}

fn port_at(bind: &str) -> Published {
    Published { bind: Bind::try_from(bind.to_owned()).ok(), ..Published::tcp(8080, 80) }
}

/// Adds backend `n` of `shop` on another host. Its network has both families, whichever the backend has.
fn add_backend(tables: &mut Tables, n: u8, addresses: &[&str], rule: Option<&str>) {
    let backend = remote(1, n, &format!("shop-{n}"), addresses, "192.0.2.2");
    tables.put_endpoint(EndpointRecord { service: Some(of_shop()), ..backend });
    tables.put_endpoint_rules(id(n), &Vec::from_iter(rule.map(str::to_owned))).unwrap();
}

fn shop(bind: &str, addresses: &[&str], rule: &str) -> Tables {
    let mut tables = web();
    publish(&mut tables, &[port_at(bind)]);
    add_backend(&mut tables, 9, addresses, Some(rule));
    tables
}

#[test]
fn a_port_listens_only_where_the_rules_can_hold() {
    let (ipv4, ipv6, both) = (&["10.1.0.9"][..], &["fd00::9"][..], &["10.1.0.9", "fd00::9"][..]);
    let closed = "its containers have no IPv6, so their ingress rules cannot see the addresses of IPv6 clients";
    for (bind, addresses, rule, expected) in [
        ("", ipv4, "deny ingress internet", "0.0.0.0 ::1"),
        ("", ipv6, "deny ingress internet", "127.0.0.1 ::"),
        ("", both, "deny ingress internet", "0.0.0.0 ::"),
        ("", ipv4, "deny ingress internet dry-run", "0.0.0.0 ::"),
        ("", ipv4, "deny ingress 203.0.113.7", "0.0.0.0 ::"),
        ("", ipv4, "allow ingress any:80", "0.0.0.0 ::"),
        ("", ipv4, "deny ingress internet:8080", "0.0.0.0 ::"),
        ("", ipv4, "deny internet", "0.0.0.0 ::"),
        ("::", ipv4, "deny ingress internet", "::1"),
        ("::1", ipv4, "deny ingress any", "::1"),
        ("eth0", ipv4, "deny ingress internet", "192.0.2.1"),
        ("vpn0", ipv4, "deny ingress internet", "100.64.0.1 fd7a::1"),
        ("vpn0", ipv4, "allow ingress private", "100.64.0.1 fd7a::1"),
        ("vpn0", ipv4, "allow ingress 100.64.0.0/10", "100.64.0.1"),
        ("fd7a::1", ipv4, "deny ingress internet", "fd7a::1"),
        ("2001:db8::1", ipv4, "deny ingress internet", closed),
    ] {
        assert_eq!(open_at(&mut shop(bind, addresses, rule), &own()), expected, "{bind} {addresses:?} {rule}");
    }
}

#[test]
fn a_host_without_the_loopback_address_gets_no_socket_for_it() {
    let mut own = own();
    own.retain(|(_, ip)| ip.is_ipv4());
    assert_eq!(open_at(&mut shop("", &["10.1.0.9"], "deny ingress internet"), &own), "0.0.0.0");
}

#[test]
fn one_backend_closes_a_family_until_another_has_it() {
    let mut tables = shop("", &["10.1.0.9"], "allow ingress any");
    let is_closed_to_check = |tables: &Tables| {
        tables.port_closed_to_family(tables.get_endpoint(&id(9)).unwrap(), ip("2001:db8::7"), TCP, 80).is_some()
    };
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::");
    assert!(!is_closed_to_check(&tables));

    add_backend(&mut tables, 8, &["10.1.0.8"], Some("deny ingress internet"));
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::1");
    assert!(is_closed_to_check(&tables));

    add_backend(&mut tables, 7, &["10.1.0.7", "fd00::7"], None);
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::");
    assert!(!is_closed_to_check(&tables));
}

#[test]
fn awaited_rules_close_nothing() {
    let mut tables = shop("", &["10.1.0.9"], "deny internet");
    tables.put_rule_set(Subject::Network(id(1)), Vec::new(), true);
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::");
}

#[test]
fn only_the_backend_whose_rules_are_awaited_is_avoided() {
    let mut tables = shop("", &["10.1.0.9"], "deny internet");
    add_backend(&mut tables, 8, &["10.1.0.8"], None);

    tables.put_rule_set(Subject::Endpoint(id(8)), Vec::new(), true);

    let mut expected = OtherFamilyLimits::default();
    expected.await_rules(tables.get_network(&id(1)).unwrap().vni, ip("10.1.0.8"));
    assert_eq!(tables.other_family_limits(), expected);
}

#[test]
fn the_first_plan_with_a_backend_or_a_rule_has_its_limits() {
    let mut tables = shop("", &["10.1.0.9"], "deny internet");
    tables.set_exit(Some(Arc::new(Egress {
        port: PortId::EDGE,
        host: None,
        mac: Mac([2; 6]),
        rules: Default::default(),
        entrances: Default::default(),
        bindings: Default::default(),
        hosts: Vec::new(),
        node_ids: Vec::new(),
        udp_sources: Arc::default(),
        other_family: Arc::default(),
        lan: Default::default(),
    })));
    let vni = tables.get_network(&id(1)).unwrap().vni;
    let is_limited = |tables: &mut Tables| {
        let plan = tables.plan();
        *plan.network(vni).unwrap().exit.as_ref().unwrap().other_family != OtherFamilyLimits::default()
    };
    tables.put_endpoint_rules(id(8), &["deny ingress internet".to_owned()]).unwrap();
    assert!(!is_limited(&mut tables));

    add_backend(&mut tables, 8, &["10.1.0.8"], Some("deny ingress internet"));
    assert!(is_limited(&mut tables));

    tables.put_endpoint_rules(id(8), &[]).unwrap();
    assert!(!is_limited(&mut tables));
}

#[test]
fn with_mode_host_only_this_hosts_backend_counts() {
    let mut tables = tables();
    create(&mut tables, 1, named("web", &["10.1.0.0/24"])).unwrap();
    publish(&mut tables, &[Published { mode: PublishMode::Host, ..port_at("") }]);
    add_backend(&mut tables, 9, &["10.1.0.9"], Some("deny ingress internet"));
    join(&mut tables, 10, 2);
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::");

    tables.put_endpoint_rules(id(10), &["deny ingress internet".to_owned()]).unwrap();
    assert_eq!(open_at(&mut tables, &own()), "0.0.0.0 ::1");
}

#[test]
fn a_closed_socket_does_not_fall_to_another_container() {
    let mut tables = web();
    for n in [8, 9] {
        let container = remote(1, n, &format!("c{n}"), &[&format!("10.1.0.{n}")], &format!("192.0.2.{n}"));
        tables.put_endpoint(EndpointRecord { published: vec![port_at("2001:db8::1")], ..container });
    }
    tables.put_endpoint_rules(id(8), &["deny ingress internet".to_owned()]).unwrap();
    assert!(tables.published_port_states(&own()).iter().all(|state| state.bindings.is_err()));
}
