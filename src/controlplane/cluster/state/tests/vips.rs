//! Virtual IPs, and the nodes to which they belong.

use vxmesh_datapath::core::collections::work;

use super::*;
use crate::tables::ServiceBody;

const SECOND: IpamResource = IpamResource::Pool(Id([2; 32]), 0);

/// A service on these networks.
fn service(networks: &[u8]) -> ServiceBody {
    ServiceBody {
        id: Id([9; 32]),
        name: "shop".into(),
        created: String::new(),
        mode: Default::default(),
        scheduler: Default::default(),
        affinity: None,
        health: None,
        drain: 10,
        aliases: Vec::new(),
        published: Vec::new(),
        networks: networks.iter().map(|n| network(*n).id).collect(),
        weights: Default::default(),
    }
}

fn services(host: &ClusterState) -> impl Iterator<Item = &ServiceBody> {
    host.replica().contents(EntryKey::Service(Id::FIRST)..=EntryKey::Service(Id::LAST)).map(|(_, s)| s)
}

fn write_service(host: &mut ClusterState, now: Now, service: ServiceBody) {
    host.write(now, EntryKey::Service(service.id), Some(EntryBody::Service(service)));
}

fn address(n: u8, last: u8) -> IpAddr {
    [10, n, 0, last].into()
}

/// A node gives the service an address on a network.
fn give(mesh: &mut Mesh, host: usize, n: u8, last: u8) {
    let (now, vips) = (mesh.now, [address(n, last)].into());
    mesh.hosts[host].publish_vips(now, &network(n).id, &service(&[]).id, vips);
}

/// The service's virtual IPs on a network, as a host knows them.
fn shown(mesh: &Mesh, host: usize, n: u8) -> BTreeSet<IpAddr> {
    let of_network = mesh.hosts[host].replica().vips().filter(|(_, network, ..)| *network == Id([n; 32]));
    of_network.flat_map(|(.., vips)| vips.iter().copied()).collect()
}

/// How many addresses of network 2 are in use, besides the three that no container gets.
fn used(mesh: &Mesh, host: usize) -> u128 {
    mesh.hosts[host].used(SECOND).count() - 3
}

/// Three hosts that know networks 1 and 2, made on host 0, and a service on the first.
fn mesh() -> Mesh {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.hosts[0].publish_network(now, &network(2));
    write_service(&mut mesh.hosts[0], now, service(&[1]));
    give(&mut mesh, 0, 1, 2);
    mesh.run(3000);
    mesh
}

/// Host 0 puts the service on network 2. Host 1 does not know that, and writes later versions of the service.
#[test]
fn an_address_is_not_free_because_a_change_was_lost() {
    let mut mesh = mesh();
    mesh.cut.insert(1);
    let now = mesh.now;
    write_service(&mut mesh.hosts[0], now, service(&[1, 2]));
    give(&mut mesh, 0, 2, 2);
    for n in 0..50 {
        write_service(&mut mesh.hosts[1], now, ServiceBody { drain: n + 20, ..service(&[1]) });
    }
    mesh.run(1000);
    mesh.cut.clear();
    for _ in 0..100 {
        mesh.run(200);
        assert_eq!(used(&mesh, 0), 1);
    }
    for host in 0..3 {
        assert_eq!(services(&mesh.hosts[host]).next().unwrap().drain, 69);
        assert_eq!(shown(&mesh, host, 2), [address(2, 2)].into());
    }
    // The address is free once the service is deleted.
    let now = mesh.now;
    mesh.hosts[2].write(now, EntryKey::Service(service(&[]).id), None);
    mesh.run(2000);
    assert_eq!([0, 1, 2].map(|host| used(&mesh, host)), [0; 3]);
}

#[test]
fn an_undone_change_leaves_no_address_taken() {
    let mut mesh = mesh();
    mesh.hosts[0].begin_undo();
    give(&mut mesh, 0, 2, 2);
    assert_eq!(used(&mesh, 0), 1);
    let (now, replaced) = (mesh.now, mesh.hosts[0].take_replaced());
    mesh.hosts[0].put_back(now, replaced);
    assert_eq!(used(&mesh, 0), 0);
}

#[test]
fn both_addresses_stay_that_two_hosts_chose_at_once() {
    let mut mesh = mesh();
    give(&mut mesh, 0, 2, 2);
    give(&mut mesh, 1, 2, 200);
    mesh.run(2000);
    for host in 0..3 {
        assert_eq!(shown(&mesh, host, 2), [address(2, 2), address(2, 200)].into());
    }
}

#[test]
fn deletion_beats_whatever_is_changed_at_the_same_time() {
    let mut mesh = mesh();
    mesh.cut.insert(1);
    let now = mesh.now;
    mesh.hosts[0].write(now, EntryKey::Service(service(&[]).id), None);
    for n in 0..20 {
        write_service(&mut mesh.hosts[1], now, ServiceBody { drain: n, ..service(&[1]) });
    }
    give(&mut mesh, 1, 1, 200);
    mesh.run(1000);
    assert!(services(&mesh.hosts[1]).next().is_some() && shown(&mesh, 1, 1).len() == 2);
    mesh.cut.clear();
    mesh.run(20_000);
    for host in 0..3 {
        assert!(services(&mesh.hosts[host]).next().is_none() && shown(&mesh, host, 1).is_empty());
    }
}

#[test]
fn an_address_of_a_deleted_network_is_let_go() {
    let mut mesh = mesh();
    give(&mut mesh, 0, 2, 2);
    mesh.run(2000);
    assert_eq!(shown(&mesh, 2, 2).len(), 1);
    let now = mesh.now;
    mesh.hosts[1].write(now, EntryKey::Network(network(2).id), None);
    mesh.run(2000);
    assert_eq!([0, 1, 2].map(|host| shown(&mesh, host, 2).len()), [0; 3]);
}

/// Only host 1 knows an address when the node that gave it dies.
#[test]
fn a_removed_nodes_virtual_ips_stay() {
    let mut mesh = mesh();
    mesh.cut.insert(2);
    give(&mut mesh, 0, 2, 2);
    mesh.run(500);
    assert_eq!((shown(&mesh, 1, 2).len(), shown(&mesh, 2, 2).len()), (1, 0));
    mesh.cut.extend([0, 1]);
    mesh.run(30_000);
    mesh.cut.remove(&2);
    mesh.cut.remove(&1);
    while !mesh.hosts[2].is_up(&id(1)) {
        mesh.run(10);
    }
    let now = mesh.now;
    mesh.hosts[2].remove(now, vec![id(0)]).unwrap();
    while mesh.removals.is_empty() {
        mesh.run(10);
        let owned = mesh.owned(2, 2, SECOND).is_some();
        assert!(!owned || used(&mesh, 2) == 1);
    }
    assert_eq!(mesh.removals, [Ok(())]);
    mesh.run(20_000);
    for host in [1, 2] {
        assert_eq!(shown(&mesh, host, 1), [address(1, 2)].into());
        assert_eq!(shown(&mesh, host, 2), [address(2, 2)].into());
    }
}

/// The deletion of a service frees a removed node's virtual IP, unless the disk refuses the deletion.
#[test]
fn an_undone_deletion_keeps_a_removed_nodes_virtual_ip() {
    let mut mesh = mesh();
    mesh.cut.insert(0);
    mesh.run(30_000);
    mesh.hosts[1].remove(mesh.now, vec![id(0)]).unwrap();
    mesh.run(20_000);
    assert_eq!(mesh.removals, [Ok(())]);
    let now = mesh.now;
    mesh.hosts[1].begin_undo();
    mesh.hosts[1].write(now, EntryKey::Service(service(&[]).id), None);
    assert!(shown(&mesh, 1, 1).is_empty());
    let replaced = mesh.hosts[1].take_replaced();
    mesh.hosts[1].put_back(now, replaced);
    assert_eq!(shown(&mesh, 1, 1), [address(1, 2)].into());
}

/// The addresses of a container engine are written by the leader of its cluster.
#[test]
fn a_new_leader_of_an_engine_replaces_what_the_last_one_wrote() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    let by_engine = NetworkBody { allocator: crate::tables::AddressAllocator::Engine, ..network(1) };
    mesh.hosts[0].publish_network(now, &by_engine);
    write_service(&mut mesh.hosts[0], now, service(&[1]));
    give(&mut mesh, 0, 1, 2);
    mesh.run(2000);
    give(&mut mesh, 1, 1, 3);
    mesh.run(2000);
    assert_eq!([0, 1, 2].map(|host| shown(&mesh, host, 1)), [(); 3].map(|()| [address(1, 3)].into()));
    // The engine may use the address again when the service has left the network.
    let now = mesh.now;
    write_service(&mut mesh.hosts[2], now, service(&[2]));
    mesh.run(2000);
    assert_eq!([0, 1, 2].map(|host| shown(&mesh, host, 1).len()), [0; 3]);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build counts no work")]
fn a_service_changes_at_the_same_cost_among_many() {
    let mut mesh = mesh();
    let (now, host) = (mesh.now, &mut mesh.hosts[0]);
    for n in 10..110 {
        write_service(host, now, ServiceBody { id: Id([n; 32]), ..service(&[2]) });
        host.publish_vips(now, &network(2).id, &Id([n; 32]), [address(2, n)].into());
    }
    let cost = work::of(|| {
        write_service(host, now, ServiceBody { drain: 20, ..service(&[1]) });
        host.write(now, EntryKey::Service(Id([10; 32])), None);
    });
    assert!(cost < 20, "{cost}");
    assert_eq!(used(&mesh, 0), 99);
}

#[test]
fn an_own_address_that_comes_after_its_services_deletion_is_freed() {
    let mut mesh = mesh();
    let now = mesh.now;
    mesh.hosts[0].write(now, EntryKey::Service(service(&[]).id), None);
    let key = EntryKey::Vips(mesh.hosts[0].me(), network(2).id, service(&[]).id);
    mesh.hosts[0].write(now, key, Some(EntryBody::Vips([address(2, 2)].into())));
    assert_eq!(shown(&mesh, 0, 2), [].into());
}
