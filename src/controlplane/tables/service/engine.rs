//! What a container engine knows about one of its services, beyond the service's own entry.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::compact::CollectBTree;
use crate::tables::{Id, MAX_PUBLISHED_PORTS, PortRange, Protocol, Published};

/// The most aliases of a service on one network.
pub const MAX_NETWORK_ALIASES: usize = 64;
/// The most ranges of ports opened by Docker that a service's record lists. They are only shown.
const MAX_DOCKER_PORT_RANGES: usize = 64;
/// The bounds of [`EngineServiceState::former_targets`]: its items, and their endpoints together. They must fit into
/// the extension beside the stopping endpoints.
const MAX_FORMER_TARGETS: usize = 64;
const MAX_FORMER_TARGET_ENDPOINTS: usize = 256;
/// The end of the id of each service of Swarm.
pub const SWARM_SERVICE_ID_SUFFIX: [u8; 6] = *b"docker";

/// Only Swarm's leader writes this. The fields are an extension's content, so new ones go at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineServiceState {
    /// Whether the service is meant to be without tasks, now or at times: it is a job, or scaled to 0.
    pub is_dormant: bool,
    /// Whether the service is also on networks of other drivers.
    pub has_foreign_networks: bool,
    /// The aliases on each network.
    pub aliases: BTreeMap<Id, Vec<String>>,
    /// Endpoints that are about to stop, and for which the entry has no weight left. Whole ids would take four times
    /// the room.
    pub stopping: BTreeSet<[u8; 8]>,
    /// The id of the swarm that has the service. Empty if a leader before version 0.4 has written it.
    pub swarm: String,
    /// The published ports that dockerd opens itself, with the kernel's IPVS. Their clients bypass vxmesh.
    pub opened_by_docker: Vec<PortRange>,
    pub former_targets: Vec<FormerTarget>,
}

/// Tasks that began before an update gave a published port another target. They listen at the old one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerTarget {
    pub protocol: Protocol,
    /// The present target.
    pub target: u16,
    pub former: u16,
    /// See [`EngineServiceState::key`].
    pub endpoints: BTreeSet<[u8; 8]>,
}

impl EngineServiceState {
    /// An endpoint as [`EngineServiceState::stopping`] has it.
    pub fn key(endpoint: &Id) -> [u8; 8] {
        std::array::from_fn(|index| endpoint.0[index])
    }

    /// Caps what another node has written: DNS keeps all of a service's addresses for each alias.
    pub fn bounded(mut self) -> EngineServiceState {
        for aliases in self.aliases.values_mut() {
            aliases.truncate(MAX_NETWORK_ALIASES);
        }
        self.opened_by_docker.truncate(MAX_DOCKER_PORT_RANGES);

        self.former_targets.truncate(MAX_FORMER_TARGETS);
        let mut room = MAX_FORMER_TARGET_ENDPOINTS;
        for former in &mut self.former_targets {
            former.endpoints = former.endpoints.iter().copied().take(room).into_set();
            room -= former.endpoints.len();
        }
        self.former_targets.retain(|former| former.former != 0 && !former.endpoints.is_empty());
        self
    }

    /// The former targets that an endpoint still has.
    pub(crate) fn former_targets_of(&self, endpoint: &Id) -> impl Iterator<Item = &FormerTarget> {
        let key = EngineServiceState::key(endpoint);
        self.former_targets.iter().filter(move |former| former.endpoints.contains(&key))
    }

    /// The port at which an endpoint serves a published port.
    pub fn target_at(&self, endpoint: &Id, port: &Published) -> u16 {
        let mut all = self.former_targets_of(endpoint);
        all.find(|it| it.protocol == port.protocol && it.target == port.target).map_or(port.target, |it| it.former)
    }

    /// The single ports of [`EngineServiceState::opened_by_docker`].
    pub fn ports_opened_by_docker(&self) -> impl Iterator<Item = Published> {
        self.opened_by_docker.iter().flat_map(PortRange::ports).take(MAX_PUBLISHED_PORTS)
    }
}
