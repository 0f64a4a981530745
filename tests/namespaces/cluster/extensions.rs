//! Entries of a later version.

use serde_json::Value;
use vxmesh::host::storage::store::{NODE, Store};
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, EntryVersion, ExtensionKey, Realm, SignedEntry};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;

use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::Host;
use support::{root, wait_until};

/// Writes an entry into a host's state, as a later version would have.
fn extend(store: &Store) -> SignedEntry {
    let node: Vec<(String, Value)> = store.all(NODE).unwrap();
    let seed: [u8; 32] = serde_json::from_value(node[0].1["seed"].clone()).unwrap();
    let identity = NodeIdentity::from_seed(&seed);
    let latest = store.entries().unwrap().iter().map(|entry| entry.version.0).max().unwrap();
    let (owner, id) = (Some(identity.id()), identity.id().id());
    let key = EntryKey::Extension(ExtensionKey { owner, realm: Realm::Cluster, kind: 60_000, id });
    let body = EntryBody::Extension(b"from a later version".to_vec());
    let entry = identity.sign_entry(key, EntryVersion(latest + 1), Some(body));
    store.commit(|changes| changes.put_entry(&entry)).unwrap();
    entry
}

fn wait_for(entry: &SignedEntry, host: &mut Host) {
    wait_until("the host has heard of it", || host.log().contains("extensions 1"));
    host.terminate();
    let stored = Store::open(&host.data_dir()).unwrap().entries().unwrap();
    assert!(stored.contains(entry), "not on its disk");
}

/// The third host hears of the entry from the second one, which has restarted.
#[test]
fn an_entry_of_an_unknown_kind_is_kept_and_passed_on() {
    need!(root());
    let fabric = Fabric::new();
    let host = |number| Host::start(fabric.plug(number), Fabric::vtep(number), &["-v"]);
    let [mut first, mut second, mut third] = [host(1), host(2), host(3)];
    [&second, &third].into_iter().for_each(|host| host.join(&first));
    wait_settled(&[&first, &second, &third]);
    third.terminate();
    first.terminate();
    let entry = extend(&Store::open(&first.data_dir()).unwrap());
    first.restart();
    wait_for(&entry, &mut second);
    first.terminate();
    second.restart();
    third.restart();
    wait_for(&entry, &mut third);
}
