//! Endpoints of nodes that do not answer.

use super::paths::endpoint;
use super::*;

fn hidden(mesh: &Mesh, later: Duration) -> Vec<NodeId> {
    let network = network(1).id;
    let all = mesh.hosts[0].hidden_endpoints(mesh.now + later, &network);
    all.map(|(node, _)| node).collect()
}

#[test]
fn for_a_day_endpoints_of_a_node_that_is_away_count() {
    let (hour, mut mesh) = (Duration::from_secs(3600), Mesh::new(3));
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.hosts[1].write_endpoint(now, Id([1; 32]), Some(endpoint(1)));
    mesh.hosts[2].write_endpoint(now, Id([2; 32]), Some(endpoint(2)));
    mesh.run(12_000);
    assert_eq!(hidden(&mesh, Duration::ZERO), []);
    mesh.cut.insert(2);
    mesh.run(20_000);
    assert_eq!([Duration::ZERO, 23 * hour].map(|n| hidden(&mesh, n)), [[id(2)], [id(2)]]);
    assert_eq!(hidden(&mesh, 24 * hour), []);
    assert!(mesh.hosts[0].used(POOL).count() == 5, "its address is its own still");
    // After a restart, host 0 does not know how long host 2 has been away.
    mesh.restart(0);
    mesh.run(12_000);
    assert_eq!(mesh.hosts[0].down_since(&id(2)), None);
    assert_eq!([Duration::ZERO, 23 * hour].map(|n| hidden(&mesh, n)), [[id(2)], [id(2)]]);
    assert_eq!(hidden(&mesh, 24 * hour), []);
    mesh.cut.clear();
    mesh.run(20_000);
    assert_eq!(hidden(&mesh, Duration::ZERO), [], "it is back, and shown");
}

/// Whether host 0 considers host 2 silent.
fn is_silent(mesh: &Mesh) -> bool {
    mesh.hosts[0].is_silent(mesh.now, &id(2))
}

/// Runs until [`is_silent`] changes, and returns how long that took.
fn until_changed(mesh: &mut Mesh) -> Duration {
    let (before, since) = (is_silent(mesh), mesh.now);
    while is_silent(mesh) == before && mesh.now < since + ms(600_000) {
        mesh.run(10);
    }
    assert_eq!(mesh.visible.get(&0), Some(&mesh.now), "it says so at once");
    mesh.now - since
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_node_is_given_up_after_five_silent_minutes() {
    let mut mesh = Mesh::new(3);
    assert!(!is_silent(&mesh), "it answers");
    mesh.cut.insert(2);
    until_changed(&mut mesh);
    assert!(is_silent(&mesh));
    assert_eq!(mesh.hosts[0].down_since(&id(2)), Some(mesh.now));
    assert_eq!(until_changed(&mut mesh), ms(300_000));
    assert!(!is_silent(&mesh));
    mesh.cut.clear();
    mesh.run(20_000);
    assert!(mesh.hosts[0].is_visible(mesh.now, &id(2)) && !is_silent(&mesh), "it is back");
}

/// A host that has just started does not know for how long others have been silent.
#[test]
#[ignore = "slow: the gate runs it"]
fn silence_counts_from_the_start_of_the_host_that_hears_nothing() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    mesh.run(100_000);
    mesh.restart(0);
    assert!(mesh.hosts[0].is_visible(mesh.now, &id(2)), "it has had no time to answer");
    assert_eq!(until_changed(&mut mesh), ms(10_000));
    assert!(is_silent(&mesh));
    assert_eq!(until_changed(&mut mesh), ms(290_000));
}

#[test]
fn a_removed_node_is_not_waited_for() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    until_changed(&mut mesh);
    let now = mesh.now;
    mesh.hosts[0].remove(now, vec![id(2)]).unwrap();
    assert!(until_changed(&mut mesh) < ms(5000));
    mesh.run(2000);
    assert_eq!(mesh.removals, [Ok(())]);
    assert!(!is_silent(&mesh));
}
