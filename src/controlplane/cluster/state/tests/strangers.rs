//! Members that do not know each other.

use super::*;

/// Host 1 has admitted host 2 while host 0 was away, and has died. Host 2 knows host 0, but host 0 does not
/// know host 2. The two cannot reach each other yet.
fn one_knows_the_other() -> Mesh {
    let mut mesh = Mesh::new(2);
    mesh.cut.insert(0);
    mesh.join(1, 2);
    mesh.run(20_000);
    assert_eq!(mesh.hosts[1].up(), [id(2)]);
    mesh.cut.insert(1);
    mesh.run(20_000);
    assert!(mesh.hosts[2].replica().is_member(&id(0)));
    assert!(!mesh.hosts[0].replica().is_member(&id(2)));
    mesh
}

/// This also works after either host has rotated its keys.
#[test]
fn a_member_joins_again_by_one_that_does_not_know_it() {
    for turning in [None, Some(0), Some(2)] {
        let mut mesh = one_knows_the_other();
        for _ in 0..3 {
            let now = mesh.now;
            turning.into_iter().for_each(|n: usize| mesh.hosts[n].rotate_key(now));
            mesh.run(20_000);
        }
        let key = |n: usize| mesh.hosts[n].key_number();
        assert_eq!(key(0) == key(2), turning.is_none());
        mesh.cut.remove(&0);
        // Only a call can introduce host 2, and calls have backed off.
        mesh.run(30_000);
        assert_eq!(mesh.hosts[0].up(), [id(2)], "{turning:?}");
        assert_eq!(mesh.hosts[2].up(), [id(0)], "{turning:?}");
        assert_eq!(mesh.digests(0), mesh.digests(2));
    }
}

/// Another host with the same name may only seem to be there, just after a start.
#[test]
fn a_member_joins_again_whatever_its_name() {
    let mut mesh = one_knows_the_other();
    mesh.hosts[2].describe(NodeBody { name: "n0".into(), ..node(2) });
    let (now, request) = (mesh.now, mesh.hosts[2].join_request());
    let answer = mesh.hosts[0].admit(now, id(2), request);
    assert!(matches!(answer, RpcResponse::Entries(_)), "{answer:?}");
    assert!(mesh.hosts[0].replica().is_member(&id(2)));
}

#[test]
fn a_host_that_never_answers_is_looked_for_gently() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    mesh.run(20_000);
    let (mut calls, end) = (0, mesh.now + ms(60_000));
    while mesh.now < end {
        mesh.now += ms(10);
        for n in 0..2 {
            mesh.hosts[n].tick(mesh.now);
            while let Some(output) = mesh.hosts[n].output() {
                calls += usize::from(matches!(&output, ClusterOutput::Call { to, .. } if *to == id(2)));
                mesh.deliver(n, output);
            }
        }
    }
    // Each attempt is a sync, and then a request to join again.
    assert!((10..=40).contains(&calls), "{calls} in a minute by two hosts");
}
