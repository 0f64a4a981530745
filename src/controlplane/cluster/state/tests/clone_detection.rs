//! Copied data directories: hosts that start as the same node.

use super::*;
use crate::cluster::extensions::{NodeProfile, UnderlayProfile};

const SAME: IdentityOrigin = IdentityOrigin::Disk { same_machine: true };
const OTHER: IdentityOrigin = IdentityOrigin::Disk { same_machine: false };

impl Mesh {
    pub(super) fn rename(&mut self, n: usize, seed: &ClusterSecret, entries: Vec<SignedEntry>) {
        self.renamed.push(n);
        let identity = NodeIdentity::from_seed(&seed.0);
        self.begin(n, identity, IdentityOrigin::Made, entries);
    }

    fn begin(&mut self, n: usize, identity: NodeIdentity, origin: IdentityOrigin, entries: Vec<SignedEntry>) {
        let node = NodeBody { start: 100 + n as u64 + self.now.as_secs() * 1000, ..node(n) };
        let start = ClusterStart { identity, origin, node, generation: 3, entries };
        let seed = [self.seed + n as u8 + 50; 32];
        let machine = ClusterState::new(self.now, start, seed, [n as u8 + 50; 16]);
        match self.hosts.get_mut(n) {
            Some(host) => *host = machine,
            None => self.hosts.push(machine),
        }
    }

    /// Starts host `n` with a copy of the data directory of host `of`.
    fn copy(&mut self, of: usize, n: usize, origin: IdentityOrigin) {
        let entries = self.hosts[of].replica().entries().cloned().collect();
        self.begin(n, identity(of), origin, entries);
    }

    fn ids(&self) -> BTreeSet<NodeId> {
        self.hosts.iter().map(ClusterState::me).collect()
    }

    fn sole(&self, n: usize) -> bool {
        self.hosts[n].check_not_cloned().is_ok()
    }
}

#[test]
fn a_copy_of_a_running_member_becomes_a_new_node() {
    let mut mesh = Mesh::new(3);
    mesh.copy(1, 3, SAME);
    assert!(mesh.hosts[3].is_detecting_clones() && !mesh.sole(3));
    mesh.run(5000);
    assert_eq!((mesh.ids().len(), &mesh.renamed), (4, &vec![3]));
    assert_eq!(mesh.copied, [(1, control(3))]);
    assert!((0..4).all(|n| mesh.sole(n) && mesh.hosts[n].up().len() == 3));
    assert!(mesh.owned(3, 3, IpamResource::Ipv4).is_none(), "it has nothing of the other's ranges");
}

#[test]
fn of_copies_that_start_at_once_one_goes_on() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    let entries: Vec<SignedEntry> = mesh.hosts[2].replica().entries().cloned().collect();
    for n in 3..8 {
        mesh.begin(n, identity(2), SAME, entries.clone());
    }
    mesh.run(10_000);
    mesh.hosts.remove(2);
    assert_eq!((mesh.ids().len(), mesh.renamed.len()), (7, 4));
    assert!(mesh.hosts.iter().all(|host| host.check_not_cloned().is_ok()));
}

#[test]
fn a_restart_goes_on_at_once() {
    let mut mesh = Mesh::new(3);
    mesh.copy(1, 1, SAME);
    mesh.drain();
    assert!(mesh.sole(1));
    mesh.run(3000);
    assert!(mesh.renamed.is_empty() && mesh.copied.is_empty());
    assert_eq!(mesh.hosts[1].up().len(), 2);
}

#[test]
fn the_underlay_profile_can_be_written_as_soon_as_the_nodes_entry_is() {
    let profile = UnderlayProfile { link: "192.0.2.1/24".parse().ok(), ..UnderlayProfile::default() };
    // At another address, the entry may be a running original's, and waits for clone detection.
    for (host, is_written) in [(1, true), (3, false)] {
        let mut mesh = Mesh::new(3);
        mesh.copy(1, host, SAME);
        let (now, started) = (mesh.now, &mut mesh.hosts[host]);

        started.set_underlay_profile(now, &profile);

        assert!(!started.takes_part());
        assert_eq!(started.replica().node(&id(1)).unwrap().start == started.own().start, is_written);
        assert_eq!(started.underlay_profile_of(&id(1)) == profile, is_written);
    }
}

#[test]
fn alone_only_the_same_machine_goes_on() {
    let mut mesh = Mesh::new(2);
    mesh.cut.insert(0);
    mesh.copy(1, 1, SAME);
    mesh.run(100);
    assert!(mesh.sole(1));
    mesh.copy(1, 1, OTHER);
    mesh.run(10_000);
    assert!(!mesh.sole(1) && !mesh.hosts[1].is_detecting_clones());
    let why = mesh.hosts[1].check_not_cloned().unwrap_err();
    assert!(why.contains("machine-id"), "{why}");
    mesh.cut.clear();
    mesh.run(10_000);
    assert!(mesh.sole(1) && mesh.renamed.is_empty());
}

#[test]
fn who_recovers_the_cluster_goes_on_alone() {
    let mut mesh = Mesh::new(2);
    mesh.cut.insert(0);
    mesh.copy(1, 1, OTHER);
    mesh.run(15_000);
    let now = mesh.now;
    mesh.hosts[1].recover(now).unwrap();
    mesh.run(5000);
    assert!(mesh.sole(1));
}

/// Host 1 is a laptop. Host 2, if there is one, is lost.
#[test]
fn a_restored_server_recovers_and_keeps_its_absent_laptop() {
    for hosts in [2, 3] {
        let mut mesh = Mesh::new(hosts);
        mesh.run(3000);
        mesh.hosts[1].set_profile(mesh.now, NodeProfile { intermittent: true, listen: None });
        mesh.run(10_000);
        assert!(!mesh.hosts[0].voters().contains(&id(1)));

        mesh.cut.extend(1..hosts);
        let entries = mesh.hosts[0].replica().entries().cloned().collect();
        let node = NodeBody { start: 7, ..node(0) };
        let start = ClusterStart { identity: identity(0), origin: OTHER, node, generation: 3, entries };
        mesh.hosts[0] = ClusterState::new(mesh.now, start, [50; 32], [50; 16]);
        mesh.run(15_000);
        assert!(mesh.hosts[0].check_not_cloned().unwrap_err().contains("`vxmesh cluster recover`"));

        assert_eq!(mesh.hosts[0].recover(mesh.now), Ok((2..hosts).map(id).collect()));
        mesh.run(100);
        assert!(mesh.sole(0));

        mesh.cut.remove(&1);
        mesh.run(30_000);
        assert_eq!(mesh.hosts[0].up(), [id(1)]);
    }
}

/// Two hosts run as one node, and a partition hides them from each other.
#[test]
#[ignore = "slow: the gate runs it"]
fn after_a_partition_neither_allocates_until_one_starts_again() {
    let mut mesh = Mesh::new(4);
    // Hosts 1 and 4 have the same directory, each on its side.
    mesh.apart = [0, 1].into();
    mesh.copy(1, 4, SAME);
    mesh.run(10_000);
    assert!(mesh.sole(1) && mesh.sole(4));
    mesh.apart.clear();
    mesh.run(10_000);
    for (n, other) in [(1, control(4)), (4, control(1))] {
        let why = mesh.hosts[n].check_not_cloned().unwrap_err();
        assert!(why.contains(&other.ip().to_string()), "{why}");
        let now = mesh.now;
        let want = RangeRequest::Within(NumberRange { first: 0, last: u128::from(u32::MAX) }, 8);
        let share = mesh.hosts[n].request(now, id(0), share(IpamResource::Ipv4, want));
        assert!(matches!(share, RpcResponse::Refused(_)), "{share:?}");
    }
    assert!(mesh.renamed.is_empty());
    mesh.copy(1, 1, SAME);
    mesh.run(10_000);
    assert_eq!(mesh.renamed, [1]);
    assert!(mesh.sole(1) && mesh.sole(4));
    assert_eq!(mesh.ids().len(), 5);
}
