//! What must not grow with the tables or with the members, and what a host has missed in a long absence.

use vxmesh_datapath::core::collections::sorted_list::steps_of;

use super::*;

fn container() -> EndpointBody {
    EndpointBody {
        name: "c".into(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        addresses: vec![IpAddr::from([10, 1, 0, 2])],
        aliases: Vec::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
        created: String::new(),
    }
}

fn numbered(n: u16) -> Id {
    let mut id = [9; 32];
    id[..2].copy_from_slice(&n.to_be_bytes());
    Id(id)
}

/// Runs a sync of host 0 with host 1. Returns the bytes of its messages.
fn sync(mesh: &mut Mesh) -> usize {
    mesh.hosts[0].local.sync(id(1), SyncProgress::default());
    let mut bytes = 0;
    while let Some(output) = mesh.hosts[0].output() {
        let ClusterOutput::Call { id: call, request, .. } = output else { continue };
        bytes += postcard::to_vec(&request).unwrap().len();
        let response = mesh.hosts[1].request(mesh.now, id(0), request);
        bytes += postcard::to_vec(&response).unwrap().len();
        mesh.hosts[0].answered(mesh.now, call, Some(response));
    }
    assert_eq!(mesh.digests(0), mesh.digests(1));
    bytes
}

/// The steps in the indexes and the bytes of an idle sync and of one that finds a difference, and the steps for
/// received changes of each kind, with this many entries of the other host.
fn costs(entries: u16) -> [usize; 5] {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    mesh.hosts[0].write_endpoint(now, numbered(0), Some(container()));
    mesh.hosts[1].write_endpoint(now, numbered(0), Some(container()));
    mesh.run(2000);
    for n in 1..=entries {
        // Half are in one network, and the others in a network each.
        let network = if n % 2 == 0 { network(1).id } else { numbered(n) };
        let (key, body) = (EntryKey::Endpoint(id(1), network, numbered(n)), EntryBody::Endpoint(container()));
        mesh.hosts[1].write(now, key, Some(body));
    }
    sync(&mut mesh);
    mesh.run(3000);
    let (mut idle_bytes, mut repair_bytes, now) = (0, 0, mesh.now);
    let idle = steps_of(|| idle_bytes = sync(&mut mesh));
    mesh.hosts[1].write_endpoint(now, numbered(u16::MAX), Some(container()));
    let repair = steps_of(|| repair_bytes = sync(&mut mesh));

    let endpoint = EntryKey::Endpoint(id(1), network(1).id, numbered(u16::MAX - 1));
    let changes = [
        (endpoint, Some(EntryBody::Endpoint(container()))),
        (endpoint, None),
        (EntryKey::Network(network(2).id), Some(EntryBody::Network(network(2)))),
        (EntryKey::Network(network(2).id), None),
        (EntryKey::Service(numbered(1)), None),
    ];
    let (sender, first) = (identity(1), mesh.hosts[1].replica().newest().0 + 1);
    let host = &mut mesh.hosts[0];
    let received = steps_of(|| {
        for ((key, body), version) in changes.into_iter().zip(first..) {
            host.learn(now, id(1), vec![sender.sign_entry(key, EntryVersion(version), body)]);
            assert_eq!(host.replica().entry(&key).map(|entry| entry.version.0), Some(version));
        }
    });
    assert_eq!(host.probes.next_survey, None, "a survey visits the endpoints");
    [idle, idle_bytes, repair, repair_bytes, received]
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_sync_and_a_received_change_cost_the_same_with_many_entries_as_with_few() {
    let (few, many) = (costs(10), costs(3000));
    assert_eq!((many[0], many[4]), (few[0], few[4]), "{few:?} and {many:?}");
    // A digest of nothing takes one byte instead of ten, and a bucket has a key or two more.
    assert!(many[1] <= 700 && many[2] <= few[2] + 20 && many[3] <= 3500, "{few:?} and {many:?}");
}

#[test]
fn many_tombstones_go_in_seconds_and_the_last_ones_in_an_hour() {
    let mut mesh = Mesh::new(2);
    let tombstones = |mesh: &Mesh| mesh.hosts[1].replica().entries().filter(|entry| entry.body.is_none()).count();
    let delete = |mesh: &mut Mesh, numbers: std::ops::Range<u16>| {
        for n in numbers {
            mesh.hosts[0].write_endpoint(mesh.now, numbered(n), Some(container()));
            mesh.hosts[0].write_endpoint(mesh.now, numbered(n), None);
        }
        mesh.run(12_000);
    };
    delete(&mut mesh, 0..40);
    assert_eq!(tombstones(&mesh), 0);
    delete(&mut mesh, 40..43);
    assert_eq!(tombstones(&mesh), 3);
    mesh.now += Duration::from_secs(3600);
    mesh.run(20_000);
    assert_eq!((tombstones(&mesh), mesh.digests(0)), (0, mesh.digests(1)));
}

#[test]
fn a_burst_of_new_entries_is_gossiped_within_a_second() {
    let mut mesh = Mesh::new(2);
    (0..400).for_each(|n| mesh.hosts[0].write_endpoint(mesh.now, numbered(n), Some(container())));
    mesh.hosts.iter_mut().for_each(|host| host.next_sync = Now::MAX);
    mesh.run(1000);
    assert_eq!(mesh.hosts[1].endpoints().count(), 400);
}

/// The entries of the versions between are deleted, and their tombstones are gone.
#[test]
fn a_host_catches_up_after_millions_of_versions() {
    let mut mesh = Mesh::new(2);
    let key = EntryKey::Endpoint(id(1), network(1).id, numbered(1));
    let late = identity(1).sign_entry(key, EntryVersion(10_000_000), Some(EntryBody::Endpoint(container())));
    mesh.hosts[1].local.replica.restore([late]);
    sync(&mut mesh);
    assert!(mesh.hosts[0].replica().get(&key).is_some());
}
