//! What each host contributes to an explanation: it watches its containers' TAPs, and looks into the containers.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node::{Attachment, Sandbox};
use vxmesh_controlplane::tables::{Id, Tables};
use vxmesh_datapath::core::connections::{LocalEndpointKey, TapDirection};
use vxmesh_datapath::core::probe::{MAX_PROBE_TARGETS, MAX_PROBES, ProbeFilter};
use vxmesh_datapath::workers::CaptureQueue;

use crate::api::probe::{ContainerState, InspectRequest, ProbeQuery, ProbeWatchRequest};
use crate::daemon::Control;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::{Error, failed};
use crate::host::inspect::container::ContainerKernel;
use crate::host::sandbox::netns::{self, Namespace};
use crate::host::thread_pools::blocking;

/// The clients of one explanation have few addresses.
const MAX_INSPECTED_CLIENTS: usize = 16;

impl Control {
    /// Asks a node; `None` is this one. The error is a sentence.
    pub(super) async fn ask_about_probes<T: DeserializeOwned>(
        self: &Arc<Self>,
        node: Option<NodeId>,
        query: ProbeQuery,
    ) -> Result<T, String> {
        let Some(node) = node else {
            let control = self.clone();
            let json =
                blocking(move || control.answer_local_probe_query(query)).await.map_err(|error| error.to_string())?;
            return serde_json::from_str(&json).map_err(|error| error.to_string());
        };
        self.query_peer(&node, &PeerQuery::Probe(query)).await.map_err(|error| error.to_string())
    }

    /// Answers a query about this host's containers and ports, in JSON. Blocks.
    pub(super) fn answer_local_probe_query(&self, query: ProbeQuery) -> Result<String, Error> {
        let captures = &self.observer.captures;
        match query {
            ProbeQuery::Watch(request) => json(self.watch_probes(&request)?),
            ProbeQuery::Sightings { watch, end } => {
                let seen = captures.probes.read(&watch, end)?;
                if end {
                    captures.sync_workers(self);
                }
                json(seen)
            }
            ProbeQuery::Inspect(request) => {
                let mut states = Vec::new();
                for (id, port) in request.endpoints.iter().take(MAX_PROBE_TARGETS) {
                    states.push(self.inspect(id, *port, &request).map_err(|error| error.to_string()));
                }
                json(states)
            }
            ProbeQuery::Port { port, protocol } => json(self.edge.port_state(port, protocol)?),
            ProbeQuery::LabelOfRule { endpoint, rule } => {
                let rule = rule.parse().map_err(Error::invalid)?;
                json(self.lock().node.label_of_rule(&endpoint, &rule))
            }
            ProbeQuery::CallBack { .. } => Err(Error::invalid("a host cannot send a test connection to itself")),
        }
    }

    /// Begins to watch the TAPs of the request's endpoints for its calls. Returns the watch's id.
    fn watch_probes(&self, request: &ProbeWatchRequest) -> Result<String, Error> {
        if request.endpoints.len() > MAX_PROBE_TARGETS || request.clients.len() > MAX_PROBES {
            return Err(Error::invalid(format!("a host can trace at most {MAX_PROBES} test connections")));
        }

        let queues = {
            let tables = &self.lock().node.tables;
            request.endpoints.iter().map(|id| capture_queue(tables, id, request)).collect()
        };
        let id = self.observer.captures.probes.begin(&self.options.name, queues)?;
        self.observer.captures.sync_workers(self);

        // The first SYN must not overtake the command.
        self.dataplane.wait_for_commands();
        Ok(id)
    }

    fn inspect(&self, id: &Id, port: u16, request: &InspectRequest) -> Result<ContainerState, Error> {
        let attached = self.lock().attached(id);
        let (endpoint, place, _) = attached.ok_or_else(|| Error::conflict("it has been detached"))?;
        let clients = &request.clients[..request.clients.len().min(MAX_INSPECTED_CLIENTS)];
        let state = self.namespace_of(&place)?.run(|| {
            let kernel = ContainerKernel::open()?;
            kernel.state(kernel.interface(&endpoint, place.index), (port, request.protocol), clients)
        })?;
        Ok(ContainerState { held_back: self.held_back(&|other| other == id).pop(), ..state })
    }

    /// A container's network namespace. The error says why there is none to look into. Blocks.
    pub(super) fn namespace_of(&self, place: &Attachment) -> Result<Namespace, Error> {
        if matches!(place.sandbox, Sandbox::Tap(_)) {
            return Err(Error::conflict("it is a virtual machine"));
        }
        if self.lock().has_userspace_stack(place) {
            return Err(Error::conflict("it has its own network stack, such as gVisor's"));
        }
        // Until an engine has made the sandbox, the interface is in the host's namespace.
        let found = netns::of(place)?.filter(|namespace| !place.engine || namespace.id() != self.own.id());
        found.ok_or_else(|| Error::conflict("its network namespace does not exist"))
    }
}

/// A queue for the request's calls at one endpoint's TAP. `None` if this host has no open interface for it.
fn capture_queue(tables: &Tables, id: &Id, request: &ProbeWatchRequest) -> Option<Arc<CaptureQueue>> {
    let endpoint = tables.port(id).and(tables.get_endpoint(id))?;
    let network = tables.network_of(endpoint)?;

    let key = LocalEndpointKey { vni: network.vni, mac: endpoint.mac };
    let filter = ProbeFilter {
        protocol: request.protocol.number(),
        clients: request.clients.clone(),
        gateways: network.pools.iter().map(|pool| pool.gateway).collect(),
        requests: if request.are_clients { TapDirection::Sent } else { TapDirection::Received },
    };
    Some(Arc::new(CaptureQueue::of_probes(key, filter)))
}

pub(super) fn json(answer: impl Serialize) -> Result<String, Error> {
    serde_json::to_string(&answer).map_err(failed("cannot encode the response as JSON"))
}
