//! The network namespaces of the containers that may read Docker's API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vxmesh_controlplane::node::{NamespaceId, Sandbox};
use vxmesh_controlplane::tables::Id;

use crate::daemon::Control;
use crate::daemon::monitor::supervisor::Job;

/// The network namespace that the engine has made for a container.
#[derive(Clone, Debug)]
pub(crate) struct OwnNamespace {
    pub(crate) sandbox: Sandbox,
    pub(crate) id: NamespaceId,
    /// The network of each of the container's endpoints.
    pub(crate) networks: BTreeMap<Id, Id>,
}

impl Control {
    /// The namespaces of those of the engine's `containers` that have an endpoint, by the containers' ids.
    pub(crate) fn own_namespaces(&self, containers: &BTreeSet<String>) -> BTreeMap<String, OwnNamespace> {
        let node = &self.lock().node;
        let mut found = BTreeMap::new();
        for endpoint in node.tables.endpoints_here() {
            let Some(container) = endpoint.container.as_ref().filter(|id| containers.contains(*id)) else { continue };
            // Until the engine has moved it, an interface is in the host's namespace.
            let attachment = node.attachments.get(&endpoint.id);
            let Some(attachment) = attachment.filter(|it| it.engine && it.namespace != self.own.id()) else { continue };

            let namespace = found.entry(container.clone()).or_insert_with(|| OwnNamespace {
                sandbox: attachment.sandbox.clone(),
                id: attachment.namespace,
                networks: BTreeMap::new(),
            });
            namespace.networks.insert(endpoint.id, endpoint.network);
        }
        found
    }

    /// Keeps the port of Docker's API open under rules about names in these namespaces, and in no others. The job that
    /// serves DNS changes their firewalls, and reports a failure.
    pub(crate) fn exempt_docker_api_in(&self, namespaces: BTreeSet<NamespaceId>) {
        if **self.dns.with_docker_api.load() != namespaces {
            self.dns.with_docker_api.store(Arc::new(namespaces));
            self.supervisor.wake(Job::DNS);
        }
    }
}
