//! The state of data paths, and when a host forgets them. `tests/simulation/paths.rs` has those with delays.

use vxmesh_datapath::core::pmtu::PathStatus;

use super::*;

pub(super) fn endpoint(n: usize) -> EndpointBody {
    EndpointBody {
        name: format!("c{n}"),
        mac: Mac([2, 0, 0, 0, 0, n as u8]),
        addresses: vec![IpAddr::from([10, 1, 0, n as u8 + 2])],
        aliases: Vec::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
        created: String::new(),
    }
}

/// Returns `n` hosts, each with an endpoint of network 1.
pub(super) fn mesh(n: usize) -> Mesh {
    let mut mesh = Mesh::new(n);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    for (n, host) in mesh.hosts[..n].iter_mut().enumerate() {
        host.write_endpoint(now, Id([n as u8; 32]), Some(endpoint(n)));
    }
    mesh.run(10_000);
    mesh
}

fn path(mesh: &Mesh, from: usize, to: IpAddr) -> Option<u16> {
    mesh.paths.get(&(from, to)).copied().flatten()
}

#[test]
fn the_path_to_a_removed_host_is_forgotten() {
    let mut mesh = mesh(3);
    let gone = control(2).ip();
    assert_eq!([0, 1].map(|n| path(&mesh, n, gone)), [Some(1500); 2]);
    mesh.cut.insert(2);
    mesh.run(20_000);
    assert_eq!(path(&mesh, 0, gone), Some(1500), "it may come back");
    let now = mesh.now;
    mesh.hosts[0].remove(now, vec![id(2)]).unwrap();
    mesh.run(5000);
    assert_eq!([0, 1].map(|n| path(&mesh, n, gone)), [None; 2]);
    assert_eq!(path(&mesh, 0, control(1).ip()), Some(1500));
}

#[test]
fn the_path_to_a_host_that_has_moved_is_another() {
    let mut mesh = mesh(2);
    let (old, new) = (control(1).ip(), IpAddr::from([10, 0, 0, 99]));
    let now = mesh.now;
    // The mesh finds hosts by their control address, which stays the same.
    mesh.hosts[1].describe(NodeBody { vtep: new, ..node(1) });
    mesh.hosts[1].tick(now);
    mesh.run(5000);
    assert_eq!([old, new].map(|to| path(&mesh, 0, to)), [None, Some(1500)]);
}

/// Host 1 takes over the address of host 2, which is removed after that.
#[test]
fn an_address_that_is_taken_over_keeps_its_path() {
    let mut mesh = mesh(3);
    mesh.cut.insert(2);
    mesh.run(20_000);
    let (now, shared) = (mesh.now, control(2).ip());
    mesh.hosts[1].describe(NodeBody { vtep: shared, ..node(1) });
    mesh.hosts[1].tick(now);
    mesh.run(5000);
    mesh.hosts[0].remove(mesh.now, vec![id(2)]).unwrap();
    mesh.run(5000);
    assert_eq!(path(&mesh, 0, shared), Some(1500));
}

#[test]
fn a_closed_data_port_is_known_to_both_hosts_and_its_end_too() {
    let mut mesh = mesh(2);
    let path = |mesh: &Mesh, n: usize| mesh.hosts[n].data_path(&id(1 - n)).unwrap();
    let is_well = |path: DataPathState| path.is_heard && matches!(path.standing, PathStatus::Answers(_));
    assert!([0, 1].into_iter().all(|n| is_well(path(&mesh, n))));
    mesh.closed.insert((0, 1));
    mesh.run(9000);
    assert!(matches!(path(&mesh, 0).standing, PathStatus::Silent(_)));
    assert!(path(&mesh, 0).is_heard && !path(&mesh, 1).is_heard);
    assert!(matches!(path(&mesh, 1).standing, PathStatus::Answers(_)));
    mesh.closed.clear();
    mesh.run(5000);
    assert!([0, 1].into_iter().all(|n| is_well(path(&mesh, n))));
}

fn closed_paths(mesh: &Mesh, from: usize) -> Vec<NodeId> {
    let host = &mesh.hosts[from];
    let unusable =
        Vec::from_iter(host.up().into_iter().filter(|id| host.data_path(id).is_some_and(|path| !path.is_usable())));
    assert!(unusable.iter().all(|id| host.data_path(id).unwrap().closed_since.is_some()));
    unusable
}

#[test]
fn a_path_counts_as_closed_only_while_probes_get_lost() {
    let mut mesh = mesh(3);
    mesh.closed.insert((0, 1));
    mesh.run(60_000);
    assert_eq!([0, 1, 2].map(|n| closed_paths(&mesh, n)), [vec![id(1)], vec![id(0)], vec![]]);
    mesh.closed.clear();
    mesh.run(1000);
    assert_eq!([0, 1].map(|n| closed_paths(&mesh, n)), [[]; 2]);
}

#[test]
fn traffic_without_replies_finds_either_direction_closed_in_three_seconds() {
    for closed in [(0, 1), (1, 0)] {
        let mut mesh = mesh(2);
        mesh.closed.insert(closed);
        mesh.hosts[0].check_paths(mesh.now, &[control(1).ip()]);
        assert!(mesh.hosts[0].is_path_undecided(&id(1)));
        mesh.run(3000);
        assert_eq!(closed_paths(&mesh, 0), [id(1)]);
        assert_eq!(mesh.hosts[0].data_path(&id(1)).unwrap().is_heard, closed == (0, 1));
        assert!(!mesh.hosts[0].is_path_undecided(&id(1)));
    }
}

#[test]
fn a_closed_gossip_port_closes_no_data_path_and_hides_no_closed_one() {
    let mut mesh = mesh(2);
    mesh.without_gossip = true;
    for _ in 0..300 {
        mesh.run(100);
        assert!(mesh.hosts[0].is_up(&id(1)) && mesh.hosts[0].data_path(&id(1)).unwrap().is_usable());
    }
    mesh.closed.extend([(0, 1), (1, 0)]);
    mesh.run(5000);
    let path = mesh.hosts[0].data_path(&id(1)).unwrap();
    assert!(!path.is_usable() && path.closed_since.is_none(), "so far it may be a full queue: {path:?}");
    mesh.run(8000);
    assert_eq!(closed_paths(&mesh, 0), [id(1)]);
}

#[test]
fn paths_of_published_ports_are_probed_from_hosts_without_a_container() {
    let mut mesh = mesh(2);
    let now = mesh.now;
    mesh.hosts[0].write_endpoint(now, Id([0; 32]), None);
    mesh.run(5000);
    assert!(mesh.hosts.iter().all(|host| host.data_peers().count() == 0));
    let now = mesh.now;
    for host in &mut mesh.hosts {
        assert!(host.set_ingress_networks(now, [network(1).id].into()));
    }
    // The replies of the container are lost.
    mesh.closed.insert((1, 0));
    mesh.run(12_000);
    assert_eq!(closed_paths(&mesh, 0), [id(1)]);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_host_sends_few_probes_however_many_others_there_are() {
    let mut mesh = mesh(12);
    mesh.probes = 0;
    mesh.run(10_000);
    assert!(mesh.probes <= 12 * 5 * 6, "{} probes", mesh.probes);
}

#[test]
fn a_ping_shows_which_way_is_closed() {
    let mut mesh = Mesh::new(2);
    mesh.closed.insert((1, 0));
    let now = mesh.now;
    let pings = [ProbeDirection::Control, ProbeDirection::Data, ProbeDirection::Back];
    let [control, data, _] = pings.map(|direction| mesh.hosts[0].send_ping(now, &id(1), direction, 0).unwrap());
    mesh.hosts[0].tick(now);
    mesh.run(1000);
    assert_eq!(mesh.pongs, [control, data]);
}
