//! Requests for shares of other hosts' addresses.

use super::*;

#[test]
fn another_share_is_given_before_gossip_tells_that_the_first_was_taken() {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.run(1000);
    let mut owned = Vec::new();
    for _ in 0..3 {
        let want = RangeRequest::Within(addresses(0, 255), 0);
        let query = mesh.hosts[1].request_range(POOL, want).unwrap();
        let answer = mesh.hosts[0].request(mesh.now, id(1), query);
        mesh.hosts[1].merge_entries(mesh.now, id(0), answer).unwrap();
        owned.push(mesh.owned(1, 1, POOL).unwrap().ranges.count());
    }
    assert!(owned.is_sorted_by(|a, b| a < b), "{owned:?}");
    assert_eq!(mesh.check(POOL), 256);
    // Host 1's own ranges may not be on its disk.
    mesh.hosts[1].set_store_failed(true);
    mesh.hosts[1].request_range(POOL, RangeRequest::Within(addresses(0, 255), 0)).unwrap_err();
}

#[test]
fn a_share_is_given_once_and_not_lost_with_its_answer() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.run(1000);
    let ask = |mesh: &mut Mesh, who: usize| {
        let want = RangeRequest::Within(addresses(0, 255), 0);
        let now = mesh.now;
        mesh.hosts[0].request(now, id(who), share(POOL, want))
    };
    let answer = ask(&mut mesh, 1);
    let now = mesh.now;
    mesh.hosts[1].merge_entries(now, id(0), answer.clone()).unwrap();
    let first = mesh.owned(1, 1, POOL).unwrap().ranges.clone();
    assert!(first.count() >= 16, "{first:?}");
    mesh.hosts[1].merge_entries(now, id(0), answer).unwrap();
    assert_eq!(mesh.owned(1, 1, POOL).unwrap().ranges, first, "an answer that comes twice");

    // Both answers get lost.
    let lost = ask(&mut mesh, 2);
    assert_eq!(ask(&mut mesh, 2), lost, "nothing more is given before that was taken");
    mesh.run(2000);
    assert_eq!(mesh.owned(2, 2, POOL).unwrap().ranges.count(), first.count());
    assert_eq!(mesh.owned(0, 0, POOL).unwrap().given, [], "all was seen taken");
    assert_eq!(mesh.check(POOL), 256);
    // Host 1 can get all the rest, and no more.
    for _ in 0..64 {
        if let RpcResponse::Entries(entries) = ask(&mut mesh, 1) {
            let now = mesh.now;
            mesh.hosts[1].merge_entries(now, id(0), RpcResponse::Entries(entries)).unwrap();
            mesh.run(500);
        }
    }
    assert_eq!(mesh.check(POOL), 256);
    assert_eq!(mesh.owned(0, 0, POOL).unwrap().ranges.count(), 3, "the reserved addresses");
    let RpcResponse::Refused(why) = ask(&mut mesh, 2) else { panic!() };
    assert!(why.contains("nothing free"), "{why}");
}

#[test]
fn a_transfer_that_overtakes_its_network_is_taken() {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.hosts[0].request(now, id(1), share(POOL, RangeRequest::Exactly(addresses(64, 95))));
    for key in [EntryKey::OwnedRanges(id(0), POOL), EntryKey::Network(network(1).id)] {
        let entry = mesh.hosts[0].replica().entry(&key).unwrap().clone();
        mesh.hosts[1].learn(now, id(0), vec![entry]);
    }
    assert_eq!(mesh.owned(1, 1, POOL).map(|owned| owned.ranges.count()), Some(32));
}
