//! Lists and inspects endpoints for the API.

use std::net::SocketAddr;

use super::state::DaemonState;
use super::{Control, view};
use crate::api::{self, EndpointFilter, Sandbox};
use crate::core::compact::OrderBy;
use crate::core::node::NamespaceId;
use crate::core::tables::{EndpointLocation, EndpointRecord, Id, Protocol, Refusal};
use crate::host::error::Error;
use crate::host::netns::{self, Namespace};
use crate::host::sockets;

impl Control {
    /// The endpoints that pass a filter, by network and name.
    pub fn endpoints(&self, filter: &EndpointFilter) -> Result<Vec<api::Endpoint>, Error> {
        let sandbox = filter.netns.as_deref().map(identity).transpose()?;
        let (state, network) = match &filter.network {
            Some(network) => {
                let (state, network) = self.find_network(network)?;
                (state, Some(network.id))
            }
            None => (self.lock(), None),
        };
        let passes = |e: &&EndpointRecord| {
            network.as_ref().is_none_or(|id| e.network == *id)
                && (!filter.here || e.holder == EndpointLocation::Here)
                && sandbox.is_none_or(|sandbox| is_in(&state, e, sandbox))
        };
        let passing = state.host.tables.endpoints().filter(passes);
        let mut all: Vec<_> = passing.map(|e| view::endpoint(self, &state, e)).collect();
        if filter.away {
            let away = state.host.endpoints_of_silent_nodes(self.now()).filter(|(_, e)| passes(&e));
            all.extend(away.map(|(host, e)| away_from(self, &state, host, &e)));
        }
        all.order_by(|a, b| (&a.network, &a.name).cmp(&(&b.network, &b.name)));
        Ok(all)
    }

    /// Looks up an endpoint, even if its node is down.
    pub fn endpoint(&self, reference: &str) -> Result<api::Endpoint, Error> {
        let state = self.lock();
        let refusal = match state.host.endpoint(self.now(), reference) {
            Ok(endpoint) => return Ok(view::endpoint(self, &state, endpoint)),
            Err(refusal) => refusal,
        };
        let is_meant = |e: &EndpointRecord| e.name.eq_ignore_ascii_case(reference) || e.id.to_string() == reference;
        match state.host.endpoints_of_silent_nodes(self.now()).find(|(_, e)| is_meant(e)) {
            Some((host, e)) if matches!(refusal, Refusal::NotFound(_)) => Ok(away_from(self, &state, host, &e)),
            _ => Err(refusal.into()),
        }
    }

    /// As [`Control::endpoint`], with the labels and the rate.
    pub(super) fn endpoint_details(&self, reference: &str) -> Result<api::EndpointDetails, Error> {
        let endpoint = self.endpoint(reference)?;
        let host = &self.lock().host;
        let id = host.tables.endpoint(&endpoint.id).ok().map(|record| record.id);
        let labels = id.and_then(|id| host.tables.labels_of(&id)).cloned().unwrap_or_default();
        let rate = id.and_then(|id| host.attachments.get(&id)).map(|a| a.rate).unwrap_or_default();
        Ok(api::EndpointDetails { endpoint, labels, rate })
    }

    /// The listening sockets of a local container; `None` for a VM or gVisor. Blocks.
    pub(super) fn listeners(&self, id: &Id, protocol: Protocol) -> Result<Option<Vec<SocketAddr>>, Error> {
        let place = self.lock().host.attachments.get(id).cloned();
        let gone = || Refusal::NotFound(format!("endpoint {} has been detached", id.short()));
        let place = Some(place.ok_or_else(gone)?).filter(|it| !matches!(it.sandbox, Sandbox::Tap(_)));
        let place = place.filter(|it| !self.lock().has_userspace_stack(it));
        place.map(|place| sockets::listening_in(&place, protocol)).transpose()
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

fn is_in(state: &DaemonState, endpoint: &EndpointRecord, sandbox: NamespaceId) -> bool {
    state.host.attachments.get(&endpoint.id).is_some_and(|a| a.namespace == sandbox)
}
