//! Members that name the same VTEP address.

use vxmesh_datapath::core::hidden::hidden_name;

use super::paths::mesh;
use super::*;

/// Host 1 writes the address of another into its own entry.
fn claim(mesh: &mut Mesh, victim: usize) {
    let now = mesh.now;
    mesh.hosts[1].describe(NodeBody { vtep: control(victim).ip(), ..node(1) });
    mesh.hosts[1].tick(now);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_member_cannot_take_anothers_address() {
    // Host 0 was admitted before the attacker, host 2 after it.
    for victim in [0, 2] {
        let mut mesh = mesh(4);
        let (witness, path) = (3, (3, control(victim).ip()));
        claim(&mut mesh, victim);
        for _ in 0..200 {
            mesh.run(100);
            assert!(mesh.hosts[witness].holds_its_vtep(&id(victim)), "host {victim}");
            assert!(mesh.hosts[victim].holds_its_vtep(&id(victim)));
            assert_eq!(mesh.paths[&path], Some(1500));
        }
        assert!(!mesh.hosts[witness].holds_its_vtep(&id(1)));
        let claims: Vec<_> = mesh.hosts[witness].false_claims().collect();
        assert_eq!(claims, [(id(1), id(victim))]);
        // After a restart, the witness knows only the entries. The answer to a probe decides.
        mesh.restart(witness);
        mesh.run(5000);
        assert!(mesh.hosts[witness].holds_its_vtep(&id(victim)), "host {victim}");
        // The attacker gives up.
        let now = mesh.now;
        mesh.hosts[1].describe(node(1));
        mesh.hosts[1].tick(now);
        mesh.run(2000);
        assert!((0..4).all(|n| mesh.hosts[witness].holds_its_vtep(&id(n))));
    }
}

#[test]
fn a_host_can_have_the_address_of_one_that_is_down() {
    let mut mesh = mesh(4);
    mesh.cut.insert(2);
    mesh.run(20_000);
    let now = mesh.now;
    mesh.hosts[3].describe(NodeBody { vtep: control(2).ip(), ..node(3) });
    mesh.hosts[3].tick(now);
    mesh.run(1000);
    for n in [0, 1] {
        assert!(mesh.hosts[n].holds_its_vtep(&id(3)));
        assert!(!mesh.hosts[n].holds_its_vtep(&id(2)));
        assert_eq!(mesh.hosts[n].false_claims().count(), 0, "that is nobody's fault");
    }
}

#[test]
fn the_first_holder_of_a_hidden_name_keeps_it_while_it_is_down() {
    // A birthday search has found these seeds. Their ids begin with the same 28 bits.
    let seeds = [17_280_u32, 28_402].map(|n| std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
    let [holder, twin] = seeds.map(|seed| NodeIdentity::from_seed(&seed).id());
    let family = control(0).ip();
    assert_eq!(hidden_name(&holder, family), hidden_name(&twin, family));
    let mut mesh = Mesh::new(1);
    let join = |mesh: &mut Mesh, n: usize, node: NodeBody| {
        let identity = NodeIdentity::from_seed(&seeds[n]);
        mesh.hosts[0].admit(mesh.now, identity.id(), RpcRequest::to_join(&identity, &node))
    };
    // The twin's admission is the earlier one, as a backdated one would be.
    let RpcResponse::Entries(entries) = join(&mut mesh, 1, node(2)) else { panic!("not admitted") };
    assert!(matches!(join(&mut mesh, 0, node(1).hidden(&holder, family)), RpcResponse::Entries(_)));
    mesh.run(60_000);
    let refused = join(&mut mesh, 1, node(2).hidden(&twin, family));
    assert!(matches!(&refused, RpcResponse::Refused(why) if why.contains("placeholder")), "{refused:?}");

    let identity = NodeIdentity::from_seed(&seeds[1]);
    let start = ClusterStart { identity, origin: IdentityOrigin::Made, node: node(2), generation: 1, entries };
    let mut claimant = ClusterState::new(mesh.now, start, [9; 32], [9; 16]);
    claimant.describe(node(2).hidden(&twin, family));
    let claim = claimant.replica().entry(&EntryKey::Node(twin)).cloned();
    mesh.hosts[0].merge_entries(mesh.now, twin, RpcResponse::Entries(claim.into_iter().collect())).unwrap();
    for _ in 0..20 {
        mesh.run(1000);
        assert_eq!([holder, twin].map(|id| mesh.hosts[0].holds_its_vtep(&id)), [true, false]);
    }
}
