//! The source container of an explanation.

use std::net::IpAddr;

use vxmesh_controlplane::node::{Attachment, NodeState, Sandbox};
use vxmesh_controlplane::tables::{EndpointRecord, NetworkRecord, listed};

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
    pub(super) fn of(node: &NodeState, named: &EndpointRecord) -> Option<TraceSource> {
        let attachment = node.attachments.get(&named.id)?.clone();
        let mut interfaces = vec![(named.clone(), node.tables.network_of(named)?.clone())];

        // The endpoints in one namespace are one container's. That does not hold for the TAPs of virtual machines.
        let is_vm = matches!(attachment.sandbox, Sandbox::Tap(_));
        for (id, other) in node.attachments.iter() {
            if is_vm || *id == named.id || other.namespace != attachment.namespace {
                continue;
            }
            let Some(endpoint) = node.tables.get_endpoint(id) else { continue };
            let Some(network) = node.tables.network_of(endpoint) else { continue };
            interfaces.push((endpoint.clone(), network.clone()));
        }
        Some(TraceSource { name: named.name.clone(), attachment, interfaces })
    }

    pub(super) fn interface_in_subnet_of(&self, ip: IpAddr) -> Option<&(EndpointRecord, NetworkRecord)> {
        self.interfaces.iter().find(|(_, network)| network.pool_of(ip).is_some())
    }

    /// The endpoint whose rules judge the packets to `to`.
    pub(super) fn sending_interface(&self, to: IpAddr) -> &EndpointRecord {
        let by_default = self.interfaces.iter().find(|(endpoint, _)| endpoint.default_route);
        let (endpoint, _) = self.interface_in_subnet_of(to).or(by_default).unwrap_or(&self.interfaces[0]);
        endpoint
    }

    pub(super) fn has_family_of(&self, ip: IpAddr) -> bool {
        self.addresses().any(|address| address.is_ipv4() == ip.is_ipv4())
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
