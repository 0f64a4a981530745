//! Members with and without a known address.

use super::*;

fn calls(host: &mut ClusterState, to: SocketAddr) -> bool {
    let said = std::iter::from_fn(|| host.output()).collect::<Vec<_>>();
    said.iter().any(|o| matches!(o, ClusterOutput::Datagram { to: other, .. } if *other == to))
}

#[test]
fn a_member_is_looked_for_as_soon_as_it_is_known_where_it_is() {
    let mesh = Mesh::new(3);
    let mut entries: Vec<SignedEntry> = mesh.hosts[2].replica().entries().cloned().collect();
    entries.retain(|e| e.key != EntryKey::Node(id(0)));
    let mut host = mesh.machine(2, 3, entries);
    assert!(host.replica().is_member(&id(0)));
    assert!(calls(&mut host, control(1)) && !calls(&mut host, control(0)));
    let node = mesh.hosts[0].replica().entry(&EntryKey::Node(id(0))).cloned();
    let told = RpcRequest::Exchange { entries: node.into_iter().collect(), want: Vec::new() };
    host.request(mesh.now, id(1), told);
    assert!(calls(&mut host, control(0)));
    assert!(!calls(&mut host, control(1)), "it has been called");
}

/// Host 1 lacks the entry of host 0, for example because the entry came before the admission and was refused.
#[test]
fn a_member_that_answers_is_asked_though_nobody_has_told_where_it_is() {
    let mut mesh = Mesh::new(2);
    let mut entries: Vec<SignedEntry> = mesh.hosts[1].replica().entries().cloned().collect();
    entries.retain(|e| e.key != EntryKey::Node(id(0)));
    mesh.hosts[1] = mesh.machine(1, 3, entries);
    for _ in 0..300 {
        mesh.now += ms(10);
        for n in 0..2 {
            mesh.hosts[n].tick(mesh.now);
            while let Some(output) = mesh.hosts[n].output() {
                // Host 0's own calls fail, so that host 1 has to ask.
                match output {
                    ClusterOutput::Call { id, .. } if n == 0 => mesh.hosts[0].answered(mesh.now, id, None),
                    output => mesh.deliver(n, output),
                }
            }
        }
    }
    assert!(mesh.hosts[1].is_up(&id(0)));
    assert!(mesh.hosts[1].replica().node(&id(0)).is_some());
    assert_eq!(mesh.digests(0), mesh.digests(1));
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_new_member_gets_the_tables_at_once_although_most_members_have_just_stopped() {
    const HOSTS: usize = 24;
    let mut mesh = Mesh::new(HOSTS);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.run(3000);
    mesh.cut.extend(1..HOSTS);
    for new in HOSTS..HOSTS + 8 {
        // The first datagrams of the admitting host arrive before its answer.
        mesh.cut.insert(new);
        mesh.join(0, new);
        mesh.drain();
        mesh.cut.remove(&new);
        mesh.restart(new);
        mesh.run(400);
        assert_eq!(mesh.digests(new), mesh.digests(0), "host {new}");
        mesh.cut.insert(new);
    }
    assert!(mesh.hosts[0].up().len() > HOSTS / 2, "the stopped members still count as up");
}
