//! The parts that one plan shares with the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Endpoint, Id, Service};
use crate::core::balance::Vip;
use crate::core::ledger::Ledger;
use crate::core::names::Zone;
use crate::core::plan;
use crate::core::traffic::Meter;

/// The forms that were built from the records. A change of a record drops its forms.
#[derive(Debug, Default)]
pub(super) struct Built {
    /// Networks in the data plane's form.
    pub(super) networks: BTreeMap<Id, Arc<plan::Network>>,
    /// Networks in the form for DNS.
    pub(super) zones: BTreeMap<Id, Arc<Zone>>,
    /// Virtual IPs in the data plane's form, by service, each after its network.
    pub(super) vips: BTreeMap<Id, Vec<(Id, Arc<Vip>)>>,
    /// The number of virtual IPs built so far.
    pub(super) vip_version: u64,
}

/// The state of a network that the worker writes. All plans with the network share this state.
#[derive(Clone, Debug, Default)]
pub(super) struct Lasting {
    /// The counters of an encrypted network.
    pub(super) ledger: Arc<Ledger>,
    /// The traffic of this host's containers.
    pub(super) meter: Arc<Meter>,
    /// The containers that have shared addresses.
    pub(super) holders: Arc<plan::Holders>,
}

impl Built {
    /// Drops the forms of a network.
    pub(super) fn touch_network(&mut self, id: &Id) {
        self.networks.remove(id);
        self.zones.remove(id);
    }

    /// Drops the forms of an endpoint's network and service.
    pub(super) fn touch_endpoint(&mut self, endpoint: Option<&Endpoint>) {
        let Some(endpoint) = endpoint else { return };
        self.touch_network(&endpoint.network);
        if let Some(backing) = &endpoint.service {
            self.vips.remove(&backing.service);
        }
    }

    /// Drops the forms of a service and of its networks.
    pub(super) fn touch_service(&mut self, service: Option<&Service>) {
        let Some(service) = service else { return };
        self.vips.remove(&service.id);
        service.networks.iter().for_each(|network| self.touch_network(network));
    }
}
