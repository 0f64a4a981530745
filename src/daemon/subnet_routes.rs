//! Gives each container routes to the other subnets of its network, and the default route for IPv6 beside Docker's
//! bridge.
//!
//! The default route does not do: an internal network has none, and that of a container on several networks leads to
//! only one of them. `network update` adds subnets while containers run, so every sweep compares. The kernel
//! deletes the routes when the container sets its link down, so sweeps also add them again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use ipnet::{IpNet, Ipv6Net};

use super::problem::{ProblemSource, codes};
use super::state::{DaemonShared, locked};
use crate::core::compact::CollectBTree;
use crate::core::node::Sandbox;
use crate::core::tables::Id;
use crate::host::interface;

/// Endpoints whose routes one sweep adds again. Each costs a thread in the container's namespace.
const ROUTE_REFRESH_BATCH: usize = 32;

/// Subnets, each with the gateway that leads there.
type GatewayRoutes = Vec<(IpNet, IpAddr)>;

/// The routes that this daemon has added in containers.
#[derive(Debug)]
pub(super) struct SubnetRoutes {
    shared: Arc<DaemonShared>,
    /// By endpoint; `None` if the last attempt has failed. Held while routes are added, so lock it before the state.
    added: Mutex<BTreeMap<Id, Option<GatewayRoutes>>>,
    /// The endpoint after which the next refresh goes on.
    refresh_cursor: Mutex<Option<Id>>,
}

impl SubnetRoutes {
    pub(super) fn new(shared: Arc<DaemonShared>) -> SubnetRoutes {
        SubnetRoutes { shared, added: Mutex::default(), refresh_cursor: Mutex::default() }
    }

    /// As [`SubnetRoutes::sync`], and restores the routes of the next endpoints in turn.
    pub(super) fn refresh(&self) {
        {
            let (mut added, mut cursor) = (locked(&self.added), locked(&self.refresh_cursor));
            let rest = added.range((cursor.map_or(Unbounded, Excluded), Unbounded));
            let batch: Vec<Id> =
                rest.filter(|(_, routes)| routes.is_some()).map(|(id, _)| *id).take(ROUTE_REFRESH_BATCH).collect();
            *cursor = batch.get(ROUTE_REFRESH_BATCH - 1).copied();
            added.retain(|id, _| !batch.contains(id));
        }
        self.sync();
    }

    /// Adds the missing routes. Blocks, in the containers' namespaces.
    pub(super) fn sync(&self) {
        let mut added = locked(&self.added);
        let wanted = self.wanted();
        added.retain(|id, _| wanted.contains_key(id));
        let mut faults = Vec::new();
        for (id, routes) in wanted {
            if added.get(&id).is_some_and(|added| added.as_ref() == Some(&routes)) {
                continue;
            }
            let Some((endpoint, attachment, _)) = self.shared.lock().attached(&id) else {
                continue;
            };
            match interface::add_routes(&attachment, &endpoint, &routes) {
                Ok(true) => _ = added.insert(id, Some(routes)),
                Ok(false) => {}
                // The first attempt can come before an engine has given the interface its addresses.
                Err(_) if added.insert(id, None) != Some(None) => {}
                Err(e) => faults.push(codes::subnet_routes_missing(&endpoint.name, e)),
            }
        }
        self.shared.report_problems(ProblemSource::SubnetRoutes, faults);
    }

    /// The routes of the containers that need some. A VM gets them by DHCP and router advertisements.
    fn wanted(&self) -> BTreeMap<Id, GatewayRoutes> {
        let host = &self.shared.lock().host;
        let in_containers = host.attachments.iter().filter(|(id, attachment)| {
            let has_left_host = attachment.namespace != self.shared.own.id();
            let is_vm = matches!(attachment.sandbox, Sandbox::Tap(_));
            has_left_host && !is_vm && host.tables.port(id).is_some()
        });
        let routes = in_containers.filter_map(|(id, attachment)| {
            let endpoint = host.tables.get_endpoint(id)?;
            let network = host.tables.network_of(endpoint)?;
            let mut routes = endpoint.subnet_routes(network);
            // Docker takes the gateways of both families from one network until version 28, and its bridge has no
            // IPv6. As a static route in Join, this one would make the start fail beside another network with IPv6.
            if attachment.engine_bridge {
                let gateway = endpoint.gateways(network).into_iter().find(IpAddr::is_ipv6);
                routes.extend(gateway.map(|gateway| (IpNet::V6(Ipv6Net::default()), gateway)));
            }
            Some((*id, routes))
        });
        routes.filter(|(_, routes)| !routes.is_empty()).into_map()
    }
}
