//! Which clients a published port forwards from one address family to the other.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::ingress_target::IngressTarget;
use crate::core::policy::OtherFamilyClients;

/// Whether the client of a published port gets the gateway's address, because `server` could not reply to its own.
pub fn appears_as_gateway(client: IpAddr, server: IpAddr) -> bool {
    let is_link_local = matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local());
    client.is_loopback() || is_link_local || client.is_ipv4() != server.is_ipv4()
}

/// The targets of published ports whose ingress rules keep out some clients of the other family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OtherFamilyLimits(BTreeMap<IngressTarget, OtherFamilyClients>);

impl OtherFamilyLimits {
    /// Adds what one port lets through to `target`. If several ports lead there, the most open one counts.
    pub fn add(&mut self, target: IngressTarget, clients: OtherFamilyClients) {
        let known = self.0.entry(target).or_insert(clients);
        *known = clients.max(*known);
    }

    /// Who may reach `target` by the family that it does not have.
    pub fn of(&self, target: &IngressTarget) -> OtherFamilyClients {
        self.0.get(target).copied().unwrap_or(OtherFamilyClients::All)
    }

    /// Whether a client may be forwarded to `target`. In the target's own family, the container's rules decide.
    pub(crate) fn admits(&self, target: &IngressTarget, client: IpAddr) -> bool {
        client.is_ipv4() == target.to.is_ipv4() || self.of(target).includes(client)
    }
}
