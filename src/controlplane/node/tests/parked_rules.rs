//! The rules of stopped containers, over removed networks and restarts.

use vxmesh_datapath::core::policy::{Labels, Subject};

use super::rules::{change, cluster, join, texts};
use super::*;

const RULE: &str = "allow pypi.org";

/// A host with the networks red and blue, and a container with [`RULE`] on red.
fn closed_container() -> (NodeState, EndpointRecord, Id) {
    let ([mut host, _], red) = cluster();
    let blue = create(&mut host, "blue", "10.2.0.0/24");
    let endpoint = join(&mut host, &red, 2, Labels::new(), None);
    change(&mut host, &Subject::Endpoint(endpoint.id), &[RULE], &[]);
    (host, endpoint, blue)
}

fn leave(host: &mut NodeState, endpoint: &EndpointRecord) {
    host.detach(NOW, endpoint);
    host.update_tables(NOW);
}

fn remove(host: &mut NodeState, network: &Id) {
    host.withdraw_network(NOW, network).unwrap();
    host.update_tables(NOW);
}

fn stored_rows(host: &NodeState) -> Vec<(Id, ParkedContainer)> {
    host.parked.rows.keys().filter_map(|id| Some((*id, host.parked.stored(id)?.clone()))).collect()
}

fn restart(host: &mut NodeState, rows: Vec<(Id, ParkedContainer)>) {
    host.parked = ParkedTable::default();
    host.parked.restore(rows);
    host.rebuild_tables(NOW);
    host.update_tables(NOW);
}

fn rules_on_return(host: &mut NodeState, network: &Id) -> Vec<String> {
    let endpoint = join(host, network, 202, Labels::new(), None);
    texts(host, &Subject::Endpoint(endpoint.id))
}

#[test]
fn rules_that_an_earlier_version_has_parked_outlive_their_network() {
    let (mut host, on_red, blue) = closed_container();
    leave(&mut host, &on_red);
    restart(&mut host, Vec::new());

    remove(&mut host, &on_red.network);
    let rows = stored_rows(&host);
    restart(&mut host, rows);

    assert_eq!(rules_on_return(&mut host, &blue), [RULE]);
    assert_eq!(stored_rows(&host), []);
}

#[test]
fn rules_outlive_a_network_that_is_removed_under_their_container() {
    let (mut host, on_red, blue) = closed_container();
    remove(&mut host, &on_red.network);
    leave(&mut host, &on_red);

    assert_eq!(rules_on_return(&mut host, &blue), [RULE]);
}

#[test]
fn a_rule_that_is_removed_from_the_entries_alone_does_not_come_back() {
    for is_red_removed in [false, true] {
        let (mut host, on_red, blue) = closed_container();
        let on_blue = join(&mut host, &blue, 102, Labels::new(), None);
        leave(&mut host, &on_red);
        if is_red_removed {
            remove(&mut host, &on_red.network);
        }

        // Only the entries change, as in a state that 0.6 has last written. The stored rows stay as they are.
        let rows = stored_rows(&host);
        change(&mut host, &Subject::Endpoint(on_blue.id), &[], &[RULE]);
        leave(&mut host, &on_blue);
        restart(&mut host, rows);

        assert!(rules_on_return(&mut host, &blue).is_empty(), "{is_red_removed}");
    }
}

#[test]
fn only_a_stopped_container_that_still_exists_is_expected_on_all_networks() {
    let (mut host, on_red, blue) = closed_container();
    let [own, other] = ["engine-2", "engine-3"].map(|id| BTreeSet::from([id.to_owned()]));
    leave(&mut host, &on_red);
    assert!(!host.stopped_with_rules(&own).is_empty() && host.stopped_with_rules(&other).is_empty());

    rules_on_return(&mut host, &blue);
    assert!(host.stopped_with_rules(&own).is_empty());
}
