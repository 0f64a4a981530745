//! Gratuitous ARP and unsolicited neighbor advertisements, when an address gets another MAC.
//!
//! An address may move from one container to another, to a service, or back. A stale neighbor cache entry would send
//! traffic to the old MAC for up to 48 seconds. The switch answers all ARP and ND requests, so it knows which MACs
//! containers have cached, and corrects them with the plan that changes one.

use std::collections::BTreeMap;
use std::mem;
use std::net::IpAddr;

use super::guard;
use super::neighbor::{self, owner};
use crate::core::balance::GeneratedFrame;
use crate::core::plan::{ForwardTarget, NetworkPlan, Plan};
use crate::core::shard::ShardId;
use crate::wire::mac::Mac;
use crate::wire::vxlan::Vni;

/// Most addresses that are remembered. Half of them may have no owner at the moment.
const MAX_ADVERTISED_MACS: usize = 65_536;

/// The MACs that the switch has given out in ARP and ND replies.
#[derive(Debug, Default)]
pub(super) struct AdvertisedMacs {
    macs: BTreeMap<(Vni, IpAddr), Mac>,
}

impl AdvertisedMacs {
    pub(super) fn record(&mut self, vni: Vni, ip: IpAddr, mac: Mac) {
        if self.macs.len() < MAX_ADVERTISED_MACS || self.macs.contains_key(&(vni, ip)) {
            self.macs.insert((vni, ip), mac);
        }
    }

    /// Announces each address whose MAC differs in this plan.
    pub(super) fn correct(&mut self, plan: &Plan, shard: ShardId, notices: &mut Vec<GeneratedFrame>) {
        let roomy = self.macs.len() < MAX_ADVERTISED_MACS / 2;
        self.macs.retain(|(vni, ip), mac| {
            let Some(network) = plan.network(*vni) else { return false };
            let Some((new, router)) = owner(network, *ip) else { return roomy };
            if mem::replace(mac, new) != new {
                announce_mac(notices, network, shard, *ip, new, router);
            }
            true
        });
    }
}

/// Queues a gratuitous ARP or an unsolicited neighbor advertisement for `ip` in `notices`. It goes to this shard's
/// containers on the network, or from the common shard to all, except the address's owner. Only the endpoint's own host
/// also sends it to foreign VTEPs.
pub(super) fn announce_mac(
    notices: &mut Vec<GeneratedFrame>,
    network: &NetworkPlan,
    shard: ShardId,
    ip: IpAddr,
    mac: Mac,
    router: bool,
) {
    let frame = neighbor::announcement(ip, mac, router);

    for port in network.ports.iter().filter(|port| !guard::owns(port, ip)) {
        if shard == ShardId::COMMON || ShardId::of(port.mac) == shard {
            let target = ForwardTarget::Port(port.id);
            notices.push(GeneratedFrame { vni: network.vni, target, frame: frame.clone() });
        }
    }

    let is_here = matches!(network.lookup(mac), Some(ForwardTarget::Port(_)));
    if is_here {
        for vtep in network.foreign.iter() {
            let target = ForwardTarget::Vtep(*vtep);
            notices.push(GeneratedFrame { vni: network.vni, target, frame: frame.clone() });
        }
    }
}
