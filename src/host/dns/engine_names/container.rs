//! What the resolver knows of one of Docker's containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_controlplane::tables::Id;

/// A container, as dockerd describes it.
#[derive(Clone, Debug)]
pub(crate) struct EngineContainer {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The name of the service of which it is a backend.
    pub(crate) service: Option<String>,
    pub(crate) compose_service: Option<ComposeService>,
    /// In the order of Docker's resolver.
    pub(crate) networks: Vec<JoinedNetwork>,
    /// Those of `--dns`.
    pub(crate) resolvers: Vec<IpAddr>,
}

/// A service of a Compose file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComposeService {
    pub(crate) project: String,
    pub(crate) name: String,
}

/// A container's place on one network, of any driver.
#[derive(Clone, Debug)]
pub(crate) struct JoinedNetwork {
    /// Docker's id of the network.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) endpoint: Id,
    pub(crate) is_ours: bool,
    /// The container's names that only Docker's resolver knows, in lower case. Empty on a network of ours.
    pub(crate) dns_names: Vec<String>,
    /// Also on a network of ours.
    pub(crate) aliases: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The names of the links' targets, by their alias. Both are in lower case.
    pub(crate) links: BTreeMap<String, BTreeSet<String>>,
}
