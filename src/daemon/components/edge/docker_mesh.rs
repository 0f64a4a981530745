//! Finds the published ports that Docker's own routing mesh has bound before vxmesh could.
//!
//! On a kernel without ip_vs, vxmesh opens the ports of all Swarm services. A dockerd that balances with nftables needs
//! no ip_vs, and also opens those of the services that were created outside the Docker context `vxmesh`. Whoever binds
//! a port first serves it. If that is Docker, the port is open, but its clients bypass vxmesh.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::tables::{Id, ListenSocket, Published, PublishedPortState};

const OPENED_BY_DOCKER: &str = "Docker's routing mesh serves it instead, so its clients bypass vxmesh";

/// The ports that vxmesh cannot bind on this host because Docker's routing mesh has them.
#[derive(Debug, Default)]
pub(super) struct DockerMeshPorts {
    pub(super) by_service: BTreeMap<Id, Vec<Published>>,
    sockets: BTreeSet<ListenSocket>,
}

impl DockerMeshPorts {
    /// Finds them among the `failed` sockets of `candidates`, which are ports of Swarm services.
    ///
    /// `is_held_by_docker` searches /proc, so it is asked about one socket of each service, and not again while the
    /// service's ports keep failing. That is enough, since dockerd opens all of a service's ports or none.
    pub(super) fn update<'a>(
        &mut self,
        candidates: impl Iterator<Item = &'a PublishedPortState>,
        failed: &BTreeMap<ListenSocket, String>,
        mut is_held_by_docker: impl FnMut(&ListenSocket) -> bool,
    ) {
        let before = std::mem::take(self);
        let mut is_in_mesh = BTreeMap::new();

        for PublishedPortState { owner, port, bindings, .. } in candidates {
            let sockets = bindings.iter().flatten().map(|(socket, _)| *socket);
            let sockets = Vec::from_iter(sockets.filter(|socket| failed.contains_key(socket)));
            let Some(first) = sockets.first() else { continue };

            let was_in_mesh = before.by_service.contains_key(owner);
            if *is_in_mesh.entry(owner).or_insert_with(|| was_in_mesh || is_held_by_docker(first)) {
                self.by_service.entry(*owner).or_default().push(port.clone());
                self.sockets.extend(sockets);
            }
        }
    }

    pub(super) fn contains(&self, socket: &ListenSocket) -> bool {
        self.sockets.contains(socket)
    }

    /// Replaces the reasons of these ports, which say only that they are in use.
    pub(super) fn explain(&self, failed: &mut BTreeMap<ListenSocket, String>) {
        failed.extend(self.sockets.iter().map(|socket| (*socket, OPENED_BY_DOCKER.to_owned())));
    }
}
