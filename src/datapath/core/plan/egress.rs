//! The part of the plan for traffic that leaves or enters this host's networks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::deny_list::EgressDenyList;
use super::ingress_target::IngressTarget;
use super::other_family::OtherFamilyLimits;
use super::target::PortId;
use super::udp_sources::UdpSourcePorts;
use crate::core::policy::LanSubnets;
use crate::wire::mac::Mac;

/// The configuration of egress and ingress: how packets leave and enter this host's networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Egress {
    /// The edge's TAP.
    pub port: PortId,
    /// The TAP `vxmesh0`, through which processes of the host reach containers.
    pub host: Option<PortId>,
    /// The MAC of the edge's interface.
    pub mac: Mac,
    /// The egress deny list. The switch uses that of the sender's network, so the networks of one plan may differ
    /// in [`EgressDenyList::allowed`].
    pub rules: EgressDenyList,
    /// Ingress targets, by the edge's listeners.
    pub entrances: BTreeMap<u32, IngressTarget>,
    /// The hairpin table: as `entrances`, by the address, port and protocol that containers connect to. An
    /// unspecified address means all addresses of all hosts.
    pub bindings: BTreeMap<(SocketAddr, u8), IngressTarget>,
    /// The VTEPs of all hosts of the cluster. Clients outside may come through any of them.
    pub hosts: Vec<IpAddr>,
    /// The node id of each of `hosts`, by which a host is recognized at another address.
    pub node_ids: Vec<[u8; 32]>,
    /// The host's ports from which containers' UDP may leave.
    pub udp_sources: Arc<UdpSourcePorts>,
    pub other_family: Arc<OtherFamilyLimits>,
    pub lan: LanSubnets,
}

impl Egress {
    /// The new VTEPs of hosts that have changed their address since `before`, by their old ones. An address that
    /// two nodes have named is left out: a member must not take another's clients along.
    pub(crate) fn moved_hosts(&self, before: &[([u8; 32], IpAddr)]) -> BTreeMap<IpAddr, IpAddr> {
        let present: BTreeMap<[u8; 32], IpAddr> = self.nodes().collect();

        let mut moved = BTreeMap::new();
        for (id, old) in before {
            let Some(new) = present.get(id).filter(|new| *new != old) else { continue };
            let old_holders = before.iter().filter(|(_, vtep)| vtep == old).count();
            let was_new_taken = before.iter().any(|(_, vtep)| vtep == new);
            if old_holders == 1 && !was_new_taken {
                moved.insert(*old, *new);
            }
        }
        moved
    }

    /// The node id and the VTEP of each host.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = ([u8; 32], IpAddr)> {
        self.node_ids.iter().copied().zip(self.hosts.iter().copied())
    }

    /// Whether a TAP belongs to the edge process or to the host.
    pub fn is_outside(&self, port: PortId) -> bool {
        self.port == port || self.host == Some(port)
    }

    /// The target of a container's connection to a host's published port (hairpin).
    pub fn binding(&self, to: SocketAddr, protocol: u8) -> Option<IngressTarget> {
        if let Some(binding) = self.bindings.get(&(to, protocol)) {
            return Some(*binding);
        }
        let any = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let binding = self.bindings.get(&(SocketAddr::new(any, to.port()), protocol))?;
        let is_to_host = self.hosts.contains(&to.ip()) || self.rules.own.contains(&to.ip());
        if is_to_host { Some(*binding) } else { None }
    }
}
