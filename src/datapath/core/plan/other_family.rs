//! Which clients a published port forwards from one address family to the other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::ingress_target::IngressTarget;
use crate::core::policy::OtherFamilyClients;
use crate::wire::vxlan::Vni;

/// Whether NAT replaces the address of a published port's client, because `server` could not reply to it.
pub fn hides_client(client: IpAddr, server: IpAddr) -> bool {
    let is_link_local = matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local());
    client.is_loopback() || is_link_local || client.is_ipv4() != server.is_ipv4()
}

/// What the ingress rules behind published ports mean for clients of the other family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OtherFamilyLimits {
    /// The targets that keep out some of them.
    clients: BTreeMap<IngressTarget, OtherFamilyClients>,
    /// The targets whose rules would refuse their stand-ins.
    without_stand_ins: BTreeSet<IngressTarget>,
    /// The addresses of containers whose rules have not reached this host. They get no new clients of the other family.
    /// That limits no target, since it would end the connections to a service's other backends.
    awaiting_rules: BTreeSet<(Vni, IpAddr)>,
}

impl OtherFamilyLimits {
    /// Adds what one port lets through to `target`. If several ports lead there, the most open one counts.
    pub fn add(&mut self, target: IngressTarget, clients: OtherFamilyClients) {
        let known = self.clients.entry(target).or_insert(clients);
        *known = clients.max(*known);
    }

    /// Makes all clients of the other family appear at `target` as the gateway.
    pub fn keep_gateway(&mut self, target: IngressTarget) {
        self.without_stand_ins.insert(target);
    }

    /// Keeps new clients of the other family from a container's address, because its rules are not all known.
    pub fn await_rules(&mut self, vni: Vni, container: IpAddr) {
        self.awaiting_rules.insert((vni, container));
    }

    #[inline]
    pub fn awaits_rules(&self, vni: Vni, container: IpAddr) -> bool {
        self.awaiting_rules.contains(&(vni, container))
    }

    /// Who may reach `target` by the family that it does not have.
    pub fn of(&self, target: &IngressTarget) -> OtherFamilyClients {
        self.clients.get(target).copied().unwrap_or(OtherFamilyClients::All)
    }

    pub(crate) fn takes_stand_ins(&self, target: &IngressTarget) -> bool {
        !self.without_stand_ins.contains(target)
    }

    /// Whether a client may be forwarded to `target`. In the target's own family, the container's rules decide.
    pub(crate) fn admits(&self, target: &IngressTarget, client: IpAddr) -> bool {
        client.is_ipv4() == target.to.is_ipv4() || self.of(target).includes(client)
    }
}
