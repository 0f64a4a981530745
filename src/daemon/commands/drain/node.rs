//! `vxmesh node drain` and `vxmesh node update`. Flows to backends that outlast their service's drain timeout are
//! reset. Direct connections are awaited too, but never reset: the containers stay attached, and can go on serving.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::tables::{EndpointRecord, Id};

use super::wait::{ClientWait, DrainedEndpoint, container_timeout, wait_for_gossip};
use crate::api;
use crate::daemon::Control;
use crate::daemon::cluster::verbs::find_node;
use crate::daemon::components::drain::drain_timeout;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

impl Control {
    /// Drains a node, or makes it active again, without waiting for flows.
    pub(in crate::daemon) fn update_node(&self, reference: &str, update: &api::NodeUpdate) -> Result<api::Node, Error> {
        if let Some(drained) = update.drained {
            self.set_availability(reference, drained)?;
        }
        self.node(reference)
    }

    /// Drains the node that `reference` names, and waits for the clients of its service backends, and of its other
    /// containers that have a ready replica. Those of a lone database have nowhere to go.
    pub(in crate::daemon) async fn drain_node(
        self: Arc<Self>,
        reference: String,
        request: api::NodeDrain,
    ) -> Result<api::DrainedNodeDetails, Error> {
        let control = self.clone();
        let drained = true;
        let node = blocking(move || control.set_availability(&reference, drained)).await?;
        let began = Instant::now();

        let mut endpoints = self.backends_at(node, request.drain);
        let backend_count = endpoints.len();
        let all = self.records_at(node);
        let replicas = self.survey_replicas(&all).await;
        for endpoint in all.iter().filter(|it| it.service.is_none() && replicas.replaced.contains(&it.id)) {
            let deadline = began + container_timeout(request.drain);
            let awaited = DrainedEndpoint { name: endpoint.name.clone(), node, deadline, is_reset_when_overdue: false };
            endpoints.insert(endpoint.id, awaited);
        }

        let wait = ClientWait {
            endpoints,
            began,
            hosts: self.live_hosts(),
            replaced_for_readers: replicas.replaced_for_readers.into_iter().collect(),
        };
        let left = self.wait_for_clients(&wait, &|| self.check_still_drained(node)).await?;

        let name = self.lock().node.machine.name_of(&node);
        let reset = left.reset.into_iter().collect();
        let node = api::DrainedNode { name, backends: backend_count, reset, missing: left.missing };
        Ok(api::DrainedNodeDetails { node, direct: left.direct })
    }

    fn check_still_drained(&self, drained: NodeId) -> Result<(), Error> {
        let node = &self.lock().node;
        if !node.is_drained(drained) {
            return Err(Error::conflict(format!(
                "host {} was reactivated or removed while it was being drained: see `vxmesh node ls`",
                node.machine.name_of(&drained)
            )));
        }
        Ok(())
    }

    fn backends_at(&self, node: NodeId, drain: Option<u32>) -> BTreeMap<Id, DrainedEndpoint> {
        let state = self.lock();
        let now = Instant::now();

        let mut backends = BTreeMap::new();
        for (_, _, id, body) in state.node.machine.endpoints_at(node) {
            if body.service.is_some() {
                let deadline = now + drain_timeout(&state, &id, drain);
                backends.insert(
                    id,
                    DrainedEndpoint { name: body.name.clone(), node, deadline, is_reset_when_overdue: true },
                );
            }
        }
        backends
    }

    fn records_at(&self, host: NodeId) -> Vec<EndpointRecord> {
        let node = &self.lock().node;
        node.machine.endpoints_at(host).filter_map(|(_, _, id, _)| node.tables.get_endpoint(&id)).cloned().collect()
    }

    /// Drains this host, or makes it active again. Waits for the disk.
    pub(in crate::daemon) fn set_drained(&self, drained: bool) -> Result<(), Error> {
        let was_drained = self.change(|state| {
            let was_drained = state.node.is_drained(state.node.machine.me());
            state.node.set_drained(self.now(), drained)?;
            Ok(was_drained)
        })?;
        // Ports with `mode=host` are closed, or open, when the command returns.
        self.edge.reconcile();
        if was_drained != drained {
            tracing::info!("{}", if drained { "node drained" } else { "node active again" });
        }
        Ok(())
    }

    /// Drains a node, or makes it active again, and returns its id. Another node is asked to do so itself. Blocks until
    /// this host has heard of the change.
    fn set_availability(&self, reference: &str, drained: bool) -> Result<NodeId, Error> {
        let (node, is_here) = {
            let state = self.lock();
            let node = find_node(&state, reference)?;
            (node, node == state.node.machine.me())
        };

        match is_here {
            true => self.set_drained(drained)?,
            false => self.runtime.block_on(self.query_peer::<()>(&node, &PeerQuery::SetDrained { drained }))?,
        }

        let find_late = || (self.lock().node.is_drained(node) != drained).then(|| format!("host {reference}"));
        self.runtime.block_on(wait_for_gossip(find_late))?;
        Ok(node)
    }
}
