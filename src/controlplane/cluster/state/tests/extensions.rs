//! Extensions of unknown kinds.

use super::*;
use crate::cluster::entry::{ExtensionKey, Realm};

fn key(owner: Option<usize>, realm: Realm) -> EntryKey {
    EntryKey::Extension(ExtensionKey { owner: owner.map(id), realm, kind: 77, id: Id([3; 32]) })
}

impl Mesh {
    fn extend(&mut self, n: usize, key: EntryKey) {
        let now = self.now;
        self.hosts[n].write(now, key, Some(EntryBody::Extension(vec![1, 2, 3])));
        self.run(1000);
    }

    /// The hosts that have an extension.
    fn holders(&self, key: &EntryKey) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| self.hosts[*n].replica().get(key).is_some()).collect()
    }
}

/// Host 2 gets the entry from a host that has restarted and does not know its kind.
#[test]
fn an_unknown_kind_is_kept_and_passed_on() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    let key = key(Some(0), Realm::Cluster);
    mesh.extend(0, key);
    assert_eq!(mesh.holders(&key), [0, 1]);
    let entry = mesh.hosts[0].replica().entry(&key).cloned();
    mesh.restart(1);
    mesh.cut = [0].into();
    mesh.run(20_000);
    assert_eq!(mesh.hosts[2].replica().entry(&key), entry.as_ref(), "byte for byte");
    assert_eq!(mesh.hosts[2].replica().refused().len(), 0);
}

#[test]
fn extensions_go_with_their_network_and_with_their_owner() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.hosts[0].publish_network(now, &network(2));
    let of_network = key(Some(0), Realm::Network(network(1).id));
    let shared = key(None, Realm::Network(network(1).id));
    let of_host = key(Some(2), Realm::Network(network(2).id));
    [(0, of_network), (1, shared), (2, of_host)].into_iter().for_each(|(n, k)| mesh.extend(n, k));
    let all = [of_network, shared, of_host].map(|key| mesh.holders(&key).len());
    assert_eq!(all, [3, 3, 3]);
    let now = mesh.now;
    mesh.hosts[1].write(now, EntryKey::Network(network(1).id), None);
    mesh.run(1000);
    assert_eq!([of_network, shared, of_host].map(|key| mesh.holders(&key).len()), [0, 0, 3]);
    mesh.cut.insert(2);
    mesh.run(20_000);
    let now = mesh.now;
    mesh.hosts[1].remove(now, vec![id(2)]).unwrap();
    mesh.run(20_000);
    assert_eq!(mesh.holders(&of_host), [2]);
    assert_eq!(mesh.digests(0), mesh.digests(1));
}

#[test]
fn an_extension_is_written_by_its_owner_only_and_has_a_bound() {
    let mut mesh = Mesh::new(2);
    let key = key(Some(0), Realm::Cluster);
    let now = mesh.now;
    mesh.hosts[1].write(now, key, Some(EntryBody::Extension(vec![6])));
    let long = self::key(Some(1), Realm::Cluster);
    mesh.hosts[1].write(now, long, Some(EntryBody::Extension(vec![0; 20_000])));
    mesh.run(10_000);
    assert!(!mesh.holders(&key).contains(&0) && !mesh.holders(&long).contains(&0));
    let refused = mesh.hosts[0].replica().refused();
    assert!(refused[&(id(1), EntryRefusal::NotTheOwner)] > 0, "{refused:?}");
    assert!(refused[&(id(1), EntryRefusal::Oversize)] > 0, "{refused:?}");
}
