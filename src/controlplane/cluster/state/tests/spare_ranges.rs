//! The VNIs and subnets that members get unasked.

use ipnet::IpNet;

use super::*;
use crate::cluster::extensions::NodeProfile;

/// A cluster whose hosts have each rebalanced a few times.
fn balanced(hosts: usize) -> Mesh {
    let mut mesh = Mesh::new(hosts);
    mesh.run(6000);
    rebalance(&mut mesh);
    mesh
}

fn rebalance(mesh: &mut Mesh) {
    for _ in 0..3 {
        for host in &mut mesh.hosts {
            host.rebalance(mesh.now);
        }
        mesh.run(1000);
    }
}

fn next_subnet(mesh: &Mesh, n: usize) -> IpNet {
    mesh.hosts[n].view(mesh.now, IpamResource::Ipv4).subnet(&["10.0.0.0/8".parse().unwrap()], 24, &[]).unwrap()
}

#[test]
fn each_member_has_vnis_and_subnets_while_the_founder_is_off() {
    let mut mesh = balanced(3);
    assert_eq!(next_subnet(&mesh, 0).to_string(), "10.0.0.0/24");
    assert_eq!(mesh.check(IpamResource::Ipv4), 1 << 32);

    mesh.cut.insert(0);
    mesh.run(15_000);
    let subnets = BTreeSet::from([1, 2].map(|n| next_subnet(&mesh, n).to_string()));
    assert_eq!(Vec::from_iter(subnets), ["10.248.0.0/24", "10.248.16.0/24"]);
    for n in [1, 2] {
        assert_eq!(mesh.owned(n, n, IpamResource::Vni).unwrap().ranges.count(), 16);
        mesh.hosts[n].view(mesh.now, IpamResource::Vni).vni().unwrap();
    }
}

#[test]
fn ranges_that_wait_for_a_laptop_are_missed_once_nothing_else_is_free() {
    let mut mesh = balanced(4);
    mesh.hosts[3].set_profile(mesh.now, NodeProfile { intermittent: true, listen: None });
    mesh.run(10_000);
    mesh.cut.insert(3);
    // No rebalancing follows, so the founder has all addresses of the network.
    mesh.hosts[0].publish_network(mesh.now, &network(1));
    mesh.run(10_000);
    assert_eq!(mesh.hosts[1].excused_from_reclaim(), []);

    mesh.cut.insert(0);
    mesh.run(10_000);
    mesh.hosts[1].remove(mesh.now, vec![id(0)]).unwrap();
    mesh.run(10_000);
    assert_eq!(mesh.hosts[1].excused_from_reclaim(), [id(3)]);
    assert_eq!(mesh.hosts[1].starved_resources(mesh.now), [POOL], "spare VNIs and subnets are left");

    mesh.cut.remove(&3);
    mesh.run(30_000);
    assert_eq!(mesh.hosts[1].starved_resources(mesh.now), []);
}
