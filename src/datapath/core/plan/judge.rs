//! The plan's verdicts about new connections.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::policy::{EndpointTags, NetworkTags, PlannedPolicy};
use super::{IngressTarget, Neighbor, NetworkPlan, Plan, PortId};
use crate::core::policy::{Attempt, EndpointPolicy, Neighborhood, PeerPlace, PeerTag, PolicyVerdict, is_public};
use crate::wire::frame::protocol::UDP;
use crate::wire::mac::Mac;

impl Plan {
    pub fn with_policy(self, policy: Arc<PlannedPolicy>) -> Plan {
        Plan { policy, ..self }
    }

    /// The rules of a TAP's endpoint. `None` if it has none.
    #[inline]
    pub fn policy(&self, port: PortId) -> Option<&EndpointPolicy> {
        self.policy.ports.get(port.0 as usize)?.as_deref()
    }

    /// The rules of all local endpoints, in the order of their TAPs.
    pub(crate) fn policies(&self) -> impl Iterator<Item = &Arc<EndpointPolicy>> {
        self.policy.ports.iter().flatten()
    }

    /// Whether any local endpoint has rules.
    #[inline]
    pub fn has_policy(&self) -> bool {
        !self.policy.ports.is_empty()
    }

    /// Changes whenever a verdict may change. Never 0, and not comparable between daemons.
    #[inline]
    pub fn policy_version(&self) -> u64 {
        self.policy.version + 1
    }

    /// Decides about a new connection of a TAP's endpoint.
    pub fn judge(&self, port: PortId, attempt: &Attempt<'_>) -> PolicyVerdict {
        match (self.policy(port), self.port(port)) {
            (Some(policy), Some((network, _))) => policy.judge(attempt, &self.around(network)),
            _ => PolicyVerdict::Allow(None),
        }
    }

    /// See [`EndpointPolicy::judge_stranger`].
    pub(crate) fn judge_stranger(&self, port: PortId, attempt: &Attempt<'_>) -> PolicyVerdict {
        match (self.policy(port), self.port(port)) {
            (Some(policy), Some((network, _))) => policy.judge_stranger(attempt, &self.around(network)),
            _ => PolicyVerdict::Allow(None),
        }
    }

    /// Adds the ids of the local endpoints.
    pub fn with_port_owners(mut self, owners: impl IntoIterator<Item = (PortId, [u8; 32])>) -> Plan {
        for (PortId(port), id) in owners {
            self.port_owners.resize(self.port_owners.len().max(port as usize + 1), None);
            self.port_owners[port as usize] = Some(id);
        }
        self
    }

    /// The id of a TAP's endpoint.
    pub(crate) fn port_owner(&self, port: PortId) -> Option<[u8; 32]> {
        *self.port_owners.get(port.0 as usize)?
    }

    /// Where a port leads that another host publishes with `mode=host`. Only plans with rules know these.
    pub(crate) fn remote_host_port(&self, at: SocketAddr, protocol: u8) -> Option<IngressTarget> {
        let (vni, to) = *self.policy.remote_host_ports.get(&(at, protocol))?;
        Some(IngressTarget { vni, to, udp: protocol == UDP })
    }

    /// As [`Plan::judge`], for a connection to a host's published port that leads to `to`. A rule about either counts.
    pub fn judge_published(&self, port: PortId, attempt: &Attempt<'_>, to: IngressTarget) -> PolicyVerdict {
        let (Some(policy), Some((network, _)), Some(there)) =
            (self.policy(port), self.port(port), self.network(to.vni))
        else {
            return self.judge(port, attempt);
        };
        let behind = Attempt { peer: to.to.ip(), mac: None, port: to.to.port(), names: &[], ..*attempt };
        policy.judge_published((attempt, &self.around(network)), (&behind, &self.around(there)))
    }

    fn around<'a>(&'a self, network: &'a NetworkPlan) -> PlannedNeighborhood<'a> {
        PlannedNeighborhood { network, tags: self.policy.tags(network.vni) }
    }

    /// Gives a TAP rules that name no containers.
    #[cfg(test)]
    pub(crate) fn with_port_policy(self, port: PortId, policy: Arc<EndpointPolicy>) -> Plan {
        use std::sync::atomic::{AtomicU64, Ordering};
        static VERSION: AtomicU64 = AtomicU64::new(1);
        let mut planned = PlannedPolicy { version: VERSION.fetch_add(1, Ordering::Relaxed), ..(*self.policy).clone() };
        planned.ports.resize(planned.ports.len().max(port.0 as usize + 1), None);
        planned.ports[port.0 as usize] = Some(policy);
        self.with_policy(Arc::new(planned))
    }
}

struct PlannedNeighborhood<'a> {
    network: &'a NetworkPlan,
    tags: Option<&'a NetworkTags>,
}

impl PlannedNeighborhood<'_> {
    /// The tags of the endpoint with this MAC. The router's MAC names no endpoint.
    #[inline]
    fn endpoint_tags<'t>(&self, tags: &'t NetworkTags, mac: Option<Mac>) -> Option<&'t EndpointTags> {
        let mac = mac.filter(|mac| *mac != self.network.router_mac)?;
        tags.endpoints.get(&mac).map(Arc::as_ref)
    }
}

impl Neighborhood for PlannedNeighborhood<'_> {
    fn place(&self, ip: IpAddr, mac: Option<Mac>) -> PeerPlace {
        let network = self.network;

        // The switch delivers by MAC, whatever the IP header says.
        let receiver = mac.filter(|mac| *mac != network.router_mac && network.owner_of(ip) != Some(*mac));
        let receiver = receiver.and_then(|mac| Some(Neighbor { mac, target: network.lookup(mac)? }));

        if receiver.is_some_and(|receiver| !network.may_send(ip, &receiver)) {
            PeerPlace::Misaddressed
        } else if network.is_gateway(ip) {
            PeerPlace::Gateway
        } else if network.subnet_of(ip).is_some() || (ip.is_ipv6() && network.owner_of(ip).is_some()) {
            PeerPlace::Inside
        } else if network.exit.as_ref().is_some_and(|exit| exit.rules.own.contains(&ip)) {
            PeerPlace::OwnHost
        } else if network.exit.as_ref().is_some_and(|exit| exit.hosts.contains(&ip)) {
            PeerPlace::Host
        } else {
            PeerPlace::Outside
        }
    }

    fn is_internet(&self, ip: IpAddr) -> bool {
        self.network.exit.as_ref().map_or_else(|| is_public(ip), |exit| exit.lan.is_internet(ip))
    }

    fn visit_tags(&self, ip: IpAddr, mac: Option<Mac>, mut visit: impl FnMut(PeerTag)) {
        let Some(tags) = self.tags else { return };
        let endpoint = self.endpoint_tags(tags, mac).or_else(|| self.endpoint_tags(tags, self.network.mac_of(ip)));
        let service = match endpoint {
            Some(endpoint) => endpoint.service.and_then(|id| tags.services.get(&id)),
            None => tags.vips.get(&ip),
        };

        for tag in endpoint.iter().flat_map(|endpoint| &endpoint.own) {
            visit(*tag);
        }
        for tag in service.into_iter().flat_map(|tags| tags.iter()) {
            visit(*tag);
        }
        if endpoint.is_some() || self.network.subnet_of(ip).is_some() {
            for tag in tags.network {
                visit(tag);
            }
        }
    }

    fn backends(&self, ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.network.vip(ip).into_iter().flat_map(|vip| &vip.backends).map(|backend| backend.ip)
    }
}
