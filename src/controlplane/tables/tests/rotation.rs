//! Endpoints that take no new clients, in DNS and behind a virtual IP.

use super::services::{join, put, resolve, service, vip};
use super::*;
use crate::peer_state::{PeerFault, PeerState};
use crate::rotation::RotationMarks;

const DRAINED: RotationMarks = RotationMarks { is_stopping: false, is_drained: true, claim: None, stands_by: false };
const STOPPING: RotationMarks = RotationMarks { is_stopping: true, is_drained: false, ..DRAINED };
const STANDBY: RotationMarks = RotationMarks { is_drained: false, stands_by: true, ..DRAINED };

/// A client's network, on which the hosts 192.0.2.2 and 192.0.2.3 each have a container with the alias `app`.
fn two_replicas() -> Tables {
    let mut tables = web();
    add(&mut tables, 1, 10, endpoint("client")).unwrap();
    tables.bind(&id(10), PortId(10));
    for n in [2, 3] {
        let replica = remote(1, 20 + n, &format!("app-{n}"), &[&format!("10.1.0.2{n}")], &format!("192.0.2.{n}"));
        tables.put_endpoint(EndpointRecord { aliases: vec!["app".into()], ..replica });
    }
    assert_eq!(resolve(&mut tables, "app"), addresses(&[22, 23]));
    tables
}

fn mark(tables: &mut Tables, n: u8, marks: RotationMarks) {
    tables.put_endpoint(EndpointRecord { marks, ..tables.get_endpoint(&id(n)).unwrap().clone() });
}

fn addresses(hosts: &[u8]) -> Option<Vec<IpAddr>> {
    Some(hosts.iter().map(|n| IpAddr::from([10, 1, 0, *n])).collect())
}

#[test]
fn a_draining_container_leaves_a_shared_name_unless_it_is_the_last() {
    for marks in [DRAINED, STOPPING] {
        let mut tables = two_replicas();
        mark(&mut tables, 22, marks);
        assert_eq!(resolve(&mut tables, "app"), addresses(&[23]));
        assert_eq!(resolve(&mut tables, "app-2"), addresses(&[22]));

        mark(&mut tables, 23, marks);
        assert_eq!(resolve(&mut tables, "app"), addresses(&[22, 23]));
        mark(&mut tables, 22, RotationMarks::default());
        assert_eq!(resolve(&mut tables, "app"), addresses(&[22]));
    }
}

#[test]
fn the_containers_of_a_drained_host_leave_shared_names_until_it_is_active() {
    let mut tables = two_replicas();
    tables.set_drained([EndpointLocation::Vtep(ip("192.0.2.3"))].into());
    assert_eq!(resolve(&mut tables, "app"), addresses(&[22]));

    tables.set_drained(BTreeSet::new());
    assert_eq!(resolve(&mut tables, "app"), addresses(&[22, 23]));
}

#[test]
fn a_draining_container_is_better_than_one_whose_host_is_down() {
    let mut tables = two_replicas();
    mark(&mut tables, 22, DRAINED);
    tables.set_peer_states([(ip("192.0.2.3"), PeerState::Failed(PeerFault::Silent))].into());
    assert_eq!(resolve(&mut tables, "app"), addresses(&[22]));
}

#[test]
fn a_name_leads_neither_to_a_standby_nor_to_its_namesake_on_another_network() {
    let mut tables = two_replicas();
    create(&mut tables, 2, named("zoo", &["10.2.0.0/24"])).unwrap();
    add(&mut tables, 2, 11, endpoint("app")).unwrap();
    tables.bind(&id(11), PortId(11));
    mark(&mut tables, 22, STANDBY);
    assert_eq!(resolve(&mut tables, "app"), addresses(&[23]));

    tables.remove_endpoint(&id(23));
    assert_eq!(["app", "app-2"].map(|name| resolve(&mut tables, name)), [None, None]);
}

#[test]
fn a_drained_backend_gets_no_new_flows() {
    let mut tables = web();
    put(&mut tables, service(2, "shop"), &["10.1.0.100"]);
    join(&mut tables, 10, 2);
    join(&mut tables, 11, 2);
    mark(&mut tables, 10, DRAINED);

    let backends = &vip(&mut tables, "10.1.0.100").unwrap().backends;
    assert_eq!(Vec::from_iter(backends.iter().map(|backend| backend.is_usable())), [false, true]);
    assert_eq!(resolve(&mut tables, "tasks.shop"), addresses(&[11]));
}
