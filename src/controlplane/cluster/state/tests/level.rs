//! The level, and members and newcomers of unsupported releases.

use vxmesh_datapath::core::release::Release;

use super::*;

const TODAY: &str = env!("CARGO_PKG_VERSION");
const UNSUPPORTED: &str = "0.3.0";

impl Mesh {
    /// Lets a host announce another version of its program.
    fn announce(&mut self, n: usize, program: &str) {
        self.hosts[n].describe(NodeBody { program: program.into(), ..node(n) });
        self.run(6000);
    }

    fn too_old(&self, n: usize) -> Vec<NodeId> {
        self.hosts[n].too_old().collect()
    }

    /// Host 0's answer to a newcomer that runs `program`.
    fn ask_to_join(&mut self, program: &str) -> RpcResponse {
        let newcomer = NodeBody { program: program.into(), ..node(7) };
        self.hosts[0].admit(self.now, id(7), RpcRequest::to_join(&identity(7), &newcomer))
    }
}

#[test]
fn the_level_is_the_lowest_release_even_of_an_absent_member() {
    let mut mesh = Mesh::new(3);
    assert_eq!(mesh.hosts[0].level(), Release::of(TODAY));

    mesh.announce(2, &Release::OLDEST_SUPPORTED.to_string());
    mesh.cut.insert(2);
    mesh.run(20_000);

    assert_eq!(mesh.hosts[0].level(), Release::OLDEST_SUPPORTED);
    assert_eq!(Vec::from_iter(mesh.hosts[0].older()), [id(2)]);
    assert_eq!(mesh.too_old(0), []);
}

#[test]
fn a_member_of_an_unsupported_release_is_too_old_and_does_not_lower_the_level() {
    let mut mesh = Mesh::new(2);
    mesh.announce(1, UNSUPPORTED);
    assert_eq!(mesh.hosts[0].level(), Release::OLDEST_SUPPORTED);
    assert_eq!(mesh.hosts[0].release_of(&id(1)), Release::of(UNSUPPORTED));
    assert_eq!(mesh.too_old(0), [id(1)]);

    mesh.announce(1, TODAY);
    assert_eq!((mesh.hosts[0].level(), mesh.too_old(0)), (Release::of(TODAY), vec![]));
}

#[test]
fn a_member_without_a_description_counts_as_the_oldest_supported_release() {
    let mut mesh = Mesh::new(2);
    let entries = mesh.hosts[0].replica().entries().filter(|entry| entry.key != EntryKey::Node(id(1)));
    mesh.hosts[0] = mesh.machine(0, 3, entries.cloned().collect());

    assert_eq!(mesh.hosts[0].release_of(&id(1)), Release::OLDEST_SUPPORTED);
    assert_eq!((mesh.hosts[0].level(), mesh.too_old(0)), (Release::OLDEST_SUPPORTED, vec![]));

    let request = mesh.hosts[0].replica().begin_sync(None);
    let response = mesh.hosts[1].request(mesh.now, id(0), request);
    assert!(mesh.hosts[0].replica().continue_sync(None, &response).is_some(), "{response:?}");
}

#[test]
fn a_host_starts_and_gossips_beside_a_member_that_is_too_old() {
    let mut mesh = Mesh::new(2);
    (0..2).for_each(|n| mesh.announce(n, UNSUPPORTED));

    // Until clone detection ends, the host's own entry still has the old version.
    let entries = mesh.hosts[0].replica().entries().cloned().collect();
    let origin = IdentityOrigin::Disk { same_machine: true };
    let start = ClusterStart { identity: identity(0), origin, node: node(0), generation: 3, entries };
    mesh.hosts[0] = ClusterState::new(mesh.now, start, [50; 32], [50; 16]);
    assert_eq!(mesh.too_old(0), [id(1)]);

    mesh.run(10_000);
    mesh.hosts[0].publish_network(mesh.now, &network(1));
    mesh.run(1000);
    assert!(mesh.hosts[0].is_up(&id(1)));
    assert_eq!(mesh.hosts[1].networks().count(), 1);
}

#[test]
fn a_newcomer_below_the_level_is_told_what_to_install() {
    let oldest = Release::OLDEST_SUPPORTED.to_string();
    let mut mesh = Mesh::new(2);
    let RpcResponse::Refused(why) = mesh.ask_to_join(&oldest) else { panic!("admitted") };
    assert!(why.ends_with(&format!("install {} here", Release::of(TODAY))), "{why}");

    // A member of the same unsupported release does not open the door.
    mesh.announce(1, UNSUPPORTED);
    let why = format!("this host runs vxmesh 0.3, but the cluster needs {oldest} or later: install {oldest} here");
    assert_eq!(mesh.ask_to_join(UNSUPPORTED), RpcResponse::Refused(why));

    assert!(matches!(mesh.ask_to_join(&oldest), RpcResponse::Entries(_)));
}
