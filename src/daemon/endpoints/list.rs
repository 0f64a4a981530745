//! Lists and inspects endpoints for the API.

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::NamespaceId;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::Tables;
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id, Refusal};

use crate::api::{self, EndpointFilter, Sandbox};
use crate::daemon::Control;
use crate::daemon::commands::view;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;
use crate::host::sandbox::netns::{self, Namespace};

impl Control {
    /// Lists the cluster's endpoints that pass `filter`, sorted by network and name.
    pub fn endpoints(&self, filter: &EndpointFilter) -> Result<Vec<api::Endpoint>, Error> {
        let sandbox = filter.netns.as_deref().map(identity).transpose()?;
        let (state, network) = match &filter.network {
            Some(network) => {
                let (state, network) = self.find_network(network)?;
                (state, Some(network.id))
            }
            None => (self.lock(), None),
        };

        let mut all = Vec::new();
        for endpoint in state.node.tables.endpoints() {
            if passes(&state, endpoint, network, filter.here, sandbox) {
                all.push(view::endpoint(self, &state, endpoint));
            }
        }

        // The tables lack the endpoints of nodes that have been silent for long.
        if filter.away {
            for (host, endpoint) in state.node.endpoints_of_silent_nodes(self.now()) {
                if passes(&state, &endpoint, network, filter.here, sandbox) {
                    all.push(away_from(self, &state, host, &endpoint));
                }
            }
        }

        all.order_by(|a, b| (&a.network, &a.name).cmp(&(&b.network, &b.name)));
        Ok(all)
    }

    /// Looks up an endpoint, even if its node is down.
    pub fn endpoint(&self, reference: &str) -> Result<api::Endpoint, Error> {
        let state = self.lock();
        let refusal = match state.node.endpoint(self.now(), reference) {
            Ok(endpoint) => return Ok(view::endpoint(self, &state, endpoint)),
            Err(refusal) => refusal,
        };

        let mut away = state.node.endpoints_of_silent_nodes(self.now());
        match away.find(|(_, endpoint)| is_named(endpoint, reference)) {
            Some((host, endpoint)) if matches!(refusal, Refusal::NotFound(_)) => {
                Ok(away_from(self, &state, host, &endpoint))
            }
            _ => Err(refusal.into()),
        }
    }

    /// As [`Control::endpoint`], with the labels and the rate.
    pub(in crate::daemon) fn endpoint_details(&self, reference: &str) -> Result<api::EndpointDetails, Error> {
        let endpoint = self.endpoint(reference)?;
        let node = &self.lock().node;
        let id = node.tables.endpoint(&endpoint.id).ok().map(|record| record.id);
        let labels = id.and_then(|id| node.tables.labels_of(&id)).cloned().unwrap_or_default();
        let rate = id.and_then(|id| node.attachments.get(&id)).map(|attachment| attachment.rate).unwrap_or_default();
        let out_of_rotation = id.and_then(|id| why_out_of_rotation(&node.tables, &id)).map(str::to_owned);
        Ok(api::EndpointDetails { endpoint, labels, rate, out_of_rotation })
    }
}

fn why_out_of_rotation(tables: &Tables, id: &Id) -> Option<&'static str> {
    let endpoint = tables.get_endpoint(id)?;
    match tables.rotation(endpoint) {
        Rotation::Active => None,
        Rotation::Standby => Some("it has a volume, and stands by: see `vxmesh status`"),
        Rotation::Draining if endpoint.marks.is_drained => Some("its container is drained"),
        Rotation::Draining if tables.is_on_drained_host(endpoint) => Some("its host is drained"),
        Rotation::Draining => Some("it is about to stop or be detached, or is paused"),
    }
}

/// The API view of an endpoint whose node is down.
fn away_from(control: &Control, state: &DaemonState, host: String, endpoint: &EndpointRecord) -> api::Endpoint {
    let mut shown = api::Endpoint { away: true, ..view::endpoint(control, state, endpoint) };
    if let api::Holder::Remote { node, .. } = &mut shown.holder {
        *node = host;
    }
    shown
}

/// Resolves a network namespace's name or path to its current identity.
fn identity(netns: &str) -> Result<NamespaceId, Error> {
    let path = netns::path(&Sandbox::Netns(netns.to_owned()))?.unwrap_or_default();
    Ok(Namespace::open(&path)?.id())
}

fn is_named(endpoint: &EndpointRecord, reference: &str) -> bool {
    endpoint.name.eq_ignore_ascii_case(reference) || endpoint.id.to_string() == reference
}

/// Whether an endpoint meets the conditions of an [`EndpointFilter`], whose names are resolved.
fn passes(
    state: &DaemonState,
    endpoint: &EndpointRecord,
    network: Option<Id>,
    only_here: bool,
    sandbox: Option<NamespaceId>,
) -> bool {
    network.is_none_or(|network| endpoint.network == network)
        && (!only_here || endpoint.holder == EndpointLocation::Here)
        && sandbox.is_none_or(|sandbox| is_in(state, endpoint, sandbox))
}

fn is_in(state: &DaemonState, endpoint: &EndpointRecord, sandbox: NamespaceId) -> bool {
    state.node.attachments.get(&endpoint.id).is_some_and(|attachment| attachment.namespace == sandbox)
}
