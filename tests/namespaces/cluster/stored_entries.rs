//! Writes entries into a host's state, where commands would take too long to make them. Other hosts cannot tell them
//! from real ones.

use serde::Deserialize;
use vxmesh::host::storage::store::{NODE, Store};
use vxmesh_controlplane::cluster::entry::{EndpointBody, EntryBody, EntryKey, EntryVersion};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::tables::Id;

use support::host::Host;

#[derive(Deserialize)]
struct StoredIdentity {
    seed: [u8; 32],
}

pub(crate) fn endpoint_id(number: u32) -> Id {
    Id(std::array::from_fn(|at| number.to_le_bytes()[at % 4]))
}

/// Stops the daemon, and writes numbered endpoints of its first network. `None` is the tombstone of a deleted one.
pub(crate) fn stop_and_write_endpoints(host: &mut Host, endpoints: impl Iterator<Item = (u32, Option<EndpointBody>)>) {
    let network: Id = serde_json::from_value(host.networks()[0].id.as_str().into()).unwrap();
    assert!(host.terminate().success());
    let store = Store::open(&host.data_dir()).unwrap();
    let (_, stored): (String, StoredIdentity) = store.all(NODE).unwrap().remove(0);
    let identity = NodeIdentity::from_seed(&stored.seed);
    let newest = store.entries().unwrap().iter().map(|entry| entry.version.0).max().unwrap();
    let mut entries = endpoints.zip(newest + 1..).map(|((number, body), version)| {
        let key = EntryKey::Endpoint(identity.id(), network, endpoint_id(number));
        identity.sign_entry(key, EntryVersion(version), body.map(EntryBody::Endpoint))
    });
    store.commit(|changes| entries.try_for_each(|entry| changes.put_entry(&entry))).unwrap();
}
