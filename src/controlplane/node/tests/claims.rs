//! Claims to a database's names, beyond what `tests/simulation/databases.rs` covers.

use super::rules::{cluster, sync};
use super::*;
use crate::rotation::Rotation;

/// Starts `db` as endpoint `n` of a host.
fn start_db(hosts: &mut [NodeState; 2], host: usize, network: Id, n: u8, predates_upgrade: bool) -> Id {
    let new = NewEndpoint { name: Some(format!("db-{n}")), ..NewEndpoint::default() };
    let attachment = attachment(&format!("eth{n}"));
    let mut allocation = Allocation::new(|node: &mut NodeState, now| {
        node.attach(now, &network, &new, &Id([n; 32]), &attachment, CREATED)
    });
    let mut endpoint = loop {
        match allocation.next(&mut hosts[host], NOW).unwrap() {
            AllocationStep::Done(endpoint) => break endpoint,
            AllocationStep::Ask(call) => {
                let asker = hosts[host].machine.me();
                let answer = hosts[1 - host].machine.request(NOW, asker, call.request);
                allocation.answered(&mut hosts[host], NOW, Ok(answer));
            }
        }
    };

    let id = claim_id("shop", "db");
    endpoint.marks.claim = Some(id);
    hosts[host].claim_names(NOW, &ClaimRequest { id, networks: [network].into(), routes: 0, predates_upgrade });
    hosts[host].complete_attach(NOW, endpoint, Default::default(), |_| ()).unwrap();
    hosts[host].update_tables(NOW);
    Id([n; 32])
}

/// Lets each host ask the other, and then gossips.
fn decide_all(hosts: &mut [NodeState; 2]) {
    for host in [0, 1, 0] {
        let Some(round) = hosts[host].begin_claim_round(NOW) else { continue };
        let other = &hosts[1 - host];
        let answers = [(other.machine.me(), other.known_claims(&round.keys()))].into();
        hosts[host].end_claim_round(NOW, &round, &answers);
        hosts[host].update_tables(NOW);
    }
    sync(hosts);
}

fn stop(hosts: &mut [NodeState; 2], host: usize, id: Id) {
    let endpoint = hosts[host].tables.get_endpoint(&id).unwrap().clone();
    hosts[host].detach(NOW, &endpoint);
    hosts[host].update_tables(NOW);
    sync(hosts);
}

/// As both hosts see it.
fn stands_by(hosts: &[NodeState; 2], id: Id) -> bool {
    let [first, second] = hosts.each_ref().map(|host| host.tables.rotation(host.tables.get_endpoint(&id).unwrap()));
    assert_eq!(first, second);
    first == Rotation::Standby
}

/// The first host has the names, and the second stands by.
fn holder_and_standby() -> ([NodeState; 2], [Id; 2]) {
    let (mut hosts, network) = cluster();
    let ids = [0, 1].map(|host| {
        let id = start_db(&mut hosts, host, network, 10 + host as u8, false);
        decide_all(&mut hosts);
        id
    });
    assert_eq!(ids.map(|id| stands_by(&hosts, id)), [false, true]);
    (hosts, ids)
}

#[test]
fn a_standbys_entry_has_no_names_but_its_record_has() {
    let (hosts, [_, standby]) = holder_and_standby();
    let (.., entry) = hosts[0].machine.endpoints().find(|(_, _, id, _)| *id == standby).unwrap();
    assert_eq!((&entry.name, entry.aliases.len()), (&standby.short(), 0));
    assert_eq!(hosts[0].container_name(hosts[0].tables.get_endpoint(&standby).unwrap()), "db-11");
}

#[test]
fn a_standby_that_is_first_on_a_new_network_stands_by_there_too() {
    let (mut hosts, old) = holder_and_standby();
    let network = create(&mut hosts[0], "blue", "10.2.0.0/24");
    sync(&mut hosts);

    let new = [1, 0].map(|host| {
        stop(&mut hosts, host, old[host]);
        let id = start_db(&mut hosts, host, network, 20 + host as u8, false);
        decide_all(&mut hosts);
        id
    });
    assert_eq!(new.map(|id| stands_by(&hosts, id)), [true, false]);
    assert_eq!(hosts[0].own_claims().len(), 1, "the holder has given up the network that it has left");
}

#[test]
fn of_databases_from_before_the_upgrade_a_recreated_one_yields_only_to_one_that_runs() {
    for is_other_stopped in [false, true] {
        let (mut hosts, network) = cluster();
        let old = [0, 1].map(|host| start_db(&mut hosts, host, network, 10 + host as u8, true));
        decide_all(&mut hosts);
        assert_eq!(old.map(|id| stands_by(&hosts, id)), [false, false]);
        assert!(matches!(hosts[0].name_conflicts()[..], [NameConflict { kind: NameConflictKind::SharedWith(_), .. }]));

        if is_other_stopped {
            stop(&mut hosts, 1, old[1]);
        }
        stop(&mut hosts, 0, old[0]);
        let new = start_db(&mut hosts, 0, network, 20, false);
        decide_all(&mut hosts);
        assert_eq!(stands_by(&hosts, new), !is_other_stopped);
    }
}

#[test]
fn a_host_that_rejoins_as_a_new_node_keeps_a_verdict_and_asks_for_a_grant_again() {
    let (hosts, _) = holder_and_standby();
    for (old, expected) in hosts.iter().zip([ClaimStanding::Pending, ClaimStanding::Standby]) {
        // A newcomer has no networks yet.
        let mut newcomer = start(3, Vec::new());
        newcomer.adopt_claims(NOW, old.own_claims());
        newcomer.update_tables(NOW);
        assert_eq!(Vec::from_iter(newcomer.own_claims().iter().map(|(_, claim)| claim.standing)), [expected]);
    }
}
