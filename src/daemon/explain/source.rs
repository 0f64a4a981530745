//! The source container of an explanation.

use std::net::IpAddr;

use crate::core::Now;
use crate::core::node::{Attachment, NodeState, Sandbox};
use crate::core::tables::{EndpointRecord, NetworkRecord, Refusal, listed};
use crate::host::dns::DnsClient;

/// A local container with all its networks.
#[derive(Clone, Debug)]
pub(super) struct TraceSource {
    pub(super) name: String,
    pub(super) attachment: Attachment,
    /// Never empty. The endpoint that the user has named comes first.
    pub(super) interfaces: Vec<(EndpointRecord, NetworkRecord)>,
}

impl TraceSource {
    /// The container of a local endpoint.
    pub(super) fn of(host: &NodeState, named: &EndpointRecord) -> Option<TraceSource> {
        let place = host.attachments.get(&named.id)?.clone();
        let is_machine = matches!(place.sandbox, Sandbox::Tap(_));
        let same = host
            .attachments
            .iter()
            .filter(|(id, other)| **id != named.id && !is_machine && other.namespace == place.namespace);
        let endpoints = same.filter_map(|(id, _)| host.tables.get_endpoint(id));
        let leg = |e: &EndpointRecord| Some((e.clone(), host.tables.network_of(e)?.clone()));
        let legs = [leg(named)?].into_iter().chain(endpoints.filter_map(leg)).collect();
        Some(TraceSource { name: named.name.clone(), attachment: place, interfaces: legs })
    }

    pub(super) fn is_vm(&self) -> bool {
        matches!(self.attachment.sandbox, Sandbox::Tap(_))
    }

    /// The container's identity as a DNS client.
    pub(super) fn dns_client(&self) -> DnsClient {
        match self.is_vm() {
            true => DnsClient::Endpoint(self.interfaces[0].0.id),
            false => DnsClient::Sandbox(self.attachment.namespace),
        }
    }

    pub(super) fn is_on(&self, network: &NetworkRecord) -> bool {
        self.interfaces.iter().any(|(_, own)| own.id == network.id)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.interfaces.iter().flat_map(|(endpoint, _)| endpoint.addresses.iter().copied())
    }

    /// The names of the container's networks.
    pub(super) fn networks(&self) -> String {
        listed(self.interfaces.iter().map(|(_, network)| &network.name))
    }
}

/// Resolves a name or id to an endpoint. A name that one container has on several networks is not ambiguous here.
pub(super) fn find<'a>(host: &'a NodeState, now: Now, reference: &str) -> Result<&'a EndpointRecord, Refusal> {
    let found = host.endpoints_meant(now, reference).map(|all| all[0]);
    let mut named = host.tables.endpoints().filter(|e| e.name.eq_ignore_ascii_case(reference));
    let place = |e: &EndpointRecord| (e.holder, host.attachments.get(&e.id).map(|place| place.namespace));
    match named.next() {
        Some(first) if found.is_err() && named.all(|other| place(other) == place(first)) => Ok(first),
        _ => found,
    }
}
