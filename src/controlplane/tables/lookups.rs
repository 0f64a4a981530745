//! The parts of the plan and of the DNS zones that grow with a network. They are built once, and then follow each
//! change of an endpoint.

use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_datapath::core::collections::ranked_map::RankedMap;
use vxmesh_datapath::core::plan::{self, ForwardTarget, ForwardingTables, Neighbor, PlannedEndpoint, PortId};

use super::index::rank;
use super::{EndpointLocation, EndpointRecord};
use crate::dns::{Availability, EndpointNames, ZoneEndpoint};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupChange {
    Add,
    /// The record and the port must be those with which the endpoint was added.
    Remove,
}

/// The lookup tables of a network that is in the plan.
#[derive(Debug)]
pub(super) struct NetworkLookups {
    pub(super) forwarding: ForwardingTables,
    pub(super) names: EndpointNames,
    /// The network in the last plan, from which the next one is derived.
    pub(super) planned: Option<Arc<plan::NetworkPlan>>,
}

impl NetworkLookups {
    /// Adds an endpoint to the network's forwarding table and DNS names, or removes it. `port` is the TAP of a local
    /// endpoint. Without one, it is still being attached, and in neither table.
    pub(super) fn change(
        &mut self,
        change: LookupChange,
        endpoint: &EndpointRecord,
        port: Option<PortId>,
        availability: Availability,
    ) {
        let target = match (endpoint.holder, port) {
            (EndpointLocation::Vtep(vtep), _) => ForwardTarget::Vtep(vtep),
            (EndpointLocation::Here, Some(port)) => ForwardTarget::Port(port),
            (EndpointLocation::Here, None) => return,
        };

        // If several endpoints claim one address or MAC, the lowest rank wins.
        let EndpointRecord { addresses, allowed, .. } = endpoint;
        let neighbor = Neighbor { mac: endpoint.mac, target };
        let planned = PlannedEndpoint { rank: rank(endpoint), neighbor, addresses, allowed };

        match change {
            LookupChange::Add => self.forwarding.add(planned),
            LookupChange::Remove => self.forwarding.remove(planned),
        }
        self.change_names(change, endpoint, availability);
    }

    pub(super) fn change_names(&mut self, change: LookupChange, endpoint: &EndpointRecord, availability: Availability) {
        let EndpointRecord { name, aliases, addresses, .. } = endpoint;
        let named = ZoneEndpoint { name, aliases, addresses };
        match change {
            LookupChange::Add => self.names.add(availability, rank(endpoint), named),
            LookupChange::Remove => self.names.remove(availability, rank(endpoint), named),
        }
    }
}

/// Changes the table of containers that may connect to published ports. `own` is this host's VTEP.
pub(super) fn change_hairpin_clients(
    hairpin_clients: &mut RankedMap<IpAddr, IpAddr>,
    change: LookupChange,
    endpoint: &EndpointRecord,
    own: IpAddr,
) {
    let vtep = match endpoint.holder {
        EndpointLocation::Vtep(vtep) => vtep,
        EndpointLocation::Here => own,
    };
    for ip in &endpoint.addresses {
        match change {
            LookupChange::Add => hairpin_clients.claim(*ip, 0, vtep),
            LookupChange::Remove => hairpin_clients.withdraw(*ip, 0, vtep),
        }
    }
}
