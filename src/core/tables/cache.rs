//! Caches and counters that one plan shares with the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{EndpointRecord, Id, ServiceRecord};
use crate::core::balance::Vip;
use crate::core::dns::DnsZone;
use crate::core::plan;
use crate::core::stats::encryption::EncryptionCounters;
use crate::core::stats::traffic::TrafficMeter;

/// A cache of what was built from the records. Changing a record invalidates its entries.
#[derive(Debug, Default)]
pub(super) struct PlanCache {
    /// For the data plane.
    pub(super) networks: BTreeMap<Id, Arc<plan::NetworkPlan>>,
    /// For DNS.
    pub(super) zones: BTreeMap<Id, Arc<DnsZone>>,
    /// Virtual IPs for the data plane, by service, each paired with its network.
    pub(super) vips: BTreeMap<Id, Vec<(Id, Arc<Vip>)>>,
    /// The number of virtual IPs built so far.
    pub(super) vip_version: u64,
}

/// A network's state that workers write. It survives rebuilds: all plans with the network share it.
#[derive(Clone, Debug, Default)]
pub(super) struct NetworkRuntime {
    /// The counters of an encrypted network.
    pub(super) counters: Arc<EncryptionCounters>,
    /// The traffic of this host's containers.
    pub(super) meter: Arc<TrafficMeter>,
    /// Which container currently holds each shared address.
    pub(super) holders: Arc<plan::AddressHolders>,
}

impl PlanCache {
    /// Invalidates a network.
    pub(super) fn touch_network(&mut self, id: &Id) {
        self.networks.remove(id);
        self.zones.remove(id);
    }

    /// Invalidates an endpoint's network and service.
    pub(super) fn touch_endpoint(&mut self, endpoint: Option<&EndpointRecord>) {
        let Some(endpoint) = endpoint else { return };
        self.touch_network(&endpoint.network);
        if let Some(backing) = &endpoint.service {
            self.vips.remove(&backing.service);
        }
    }

    /// Invalidates a service and its networks.
    pub(super) fn touch_service(&mut self, service: Option<&ServiceRecord>) {
        let Some(service) = service else { return };
        self.vips.remove(&service.id);
        service.networks.iter().for_each(|network| self.touch_network(network));
    }
}
