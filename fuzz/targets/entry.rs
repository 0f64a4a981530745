//! An entry from another host. If its signature is valid, it still is after the entry was encoded
//! and decoded again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use vxmesh_controlplane::cluster::entry::SignedEntry;
use vxmesh_controlplane::cluster::secret::identity::verify;

fuzz_target!(|input: &[u8]| {
    let Ok(entry) = postcard::from_bytes::<SignedEntry>(input) else { return };
    let bytes = postcard::to_vec(&entry).expect("it was read");
    let again: SignedEntry = postcard::from_bytes(&bytes).expect("it was written");
    assert_eq!(again, entry);
    assert_eq!(verify(&again), verify(&entry));
});
