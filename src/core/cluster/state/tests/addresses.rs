//! Members that name the same VTEP address.

use super::paths::mesh;
use super::*;

/// Host 1 writes the address of another into its own entry.
fn claim(mesh: &mut Mesh, victim: usize) {
    let now = mesh.now;
    mesh.hosts[1].describe(NodeBody { vtep: control(victim).ip(), ..node(1) });
    mesh.hosts[1].tick(now);
}

#[test]
fn a_member_cannot_take_anothers_address() {
    // Host 0 was admitted before the attacker, host 2 after it.
    for victim in [0, 2] {
        let mut mesh = mesh(4);
        let (witness, path) = (3, (3, control(victim).ip()));
        claim(&mut mesh, victim);
        for _ in 0..200 {
            mesh.run(100);
            assert!(mesh.hosts[witness].has_its_address(&id(victim)), "host {victim}");
            assert!(mesh.hosts[victim].has_its_address(&id(victim)));
            assert_eq!(mesh.paths[&path], Some(1500));
        }
        assert!(!mesh.hosts[witness].has_its_address(&id(1)));
        let claims: Vec<_> = mesh.hosts[witness].false_claims().collect();
        assert_eq!(claims, [(id(1), id(victim))]);
        // After a restart, the witness knows only the entries. The answer to a probe decides.
        mesh.restart(witness);
        mesh.run(5000);
        assert!(mesh.hosts[witness].has_its_address(&id(victim)), "host {victim}");
        // The attacker gives up.
        let now = mesh.now;
        mesh.hosts[1].describe(node(1));
        mesh.hosts[1].tick(now);
        mesh.run(2000);
        assert!((0..4).all(|n| mesh.hosts[witness].has_its_address(&id(n))));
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
        assert!(mesh.hosts[n].has_its_address(&id(3)));
        assert!(!mesh.hosts[n].has_its_address(&id(2)));
        assert_eq!(mesh.hosts[n].false_claims().count(), 0, "that is nobody's fault");
    }
}
