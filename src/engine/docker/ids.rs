//! The driver's name, Docker's ids, and vxmesh's ids for Docker's objects. The latter are hashes of Docker's ids, so
//! all hosts derive the same.

use std::fmt;
use std::ops::Deref;

use blake2::{Blake2s256, Digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use vxmesh_controlplane::tables::{Id, SWARM_SERVICE_ID_SUFFIX};

/// The name of the managed plug-in, which is also the network driver's name in Swarm.
pub const SWARM_DRIVER: &str = "vxmesh:swarm";
/// The name of the network driver and of the IPAM driver without Swarm.
pub(super) const STANDALONE_DRIVER: &str = "vxmesh";
/// Docker's default network driver.
pub(super) const BRIDGE_DRIVER: &str = "bridge";

/// Makes a type for one kind of Docker's ids, which can be read as its text.
macro_rules! docker_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(crate) struct $name(String);

        impl $name {
            pub(super) fn new(text: impl Into<String>) -> $name {
                $name(text.into())
            }
        }

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

docker_id! {
    /// Docker's full id of a container.
    ContainerId
}

docker_id! {
    /// Docker's full id of a network. Without Swarm, each dockerd has another one for the same network of the cluster.
    DockerNetworkId
}

/// The seed of a network's id.
pub(super) fn network(id: &str) -> [u8; 32] {
    Blake2s256::digest(format!("docker network {id}")).into()
}

/// The ids that a network can have if Docker has created it: plaintext, and encrypted.
pub(super) fn networks(id: &str) -> [Id; 2] {
    [false, true].map(|encrypted| Id::of_network(network(id), encrypted))
}

pub(super) fn service(id: &str) -> Id {
    let mut bytes: [u8; 32] = Blake2s256::digest(format!("docker service {id}")).into();
    bytes[32 - SWARM_SERVICE_ID_SUFFIX.len()..].copy_from_slice(&SWARM_SERVICE_ID_SUFFIX);
    Id(bytes)
}

/// Docker's endpoint ids are 32 bytes in hex, like ours, and are used as they are.
pub(super) fn endpoint(id: &str) -> Id {
    match HEXLOWER.decode(id.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok()) {
        Some(bytes) => Id(bytes),
        None => Id(Blake2s256::digest(format!("docker endpoint {id}")).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_keeps_its_id_and_a_service_says_whose_it_is() {
        let docker = "59830d795420ce92ae27fd82f6074a1086a74ba1462de399358288e36a331c4d";
        assert_eq!(endpoint(docker).to_string(), docker);
        assert_ne!(endpoint("short"), endpoint("other"));
        assert!(service("a").0.ends_with(b"docker"));
        assert_ne!(service("a"), service("b"));
    }
}
