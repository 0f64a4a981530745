//! Keeps the subnet of an engine's bridge apart from the cluster's. No container can have both if they overlap.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use ipnet::IpNet;
use vxmesh_controlplane::tables::{NetworkRecord, Refusal};
use vxmesh_datapath::core::ipam::overlap;

use crate::daemon::Control;
pub(crate) use crate::daemon::shared::docker_bridge::GATEWAY_BRIDGE;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;

/// Containers start in parallel. With a metric of its own, each removes only its own routes.
static NEXT_MARKER_METRIC: AtomicU32 = AtomicU32::new(1);

/// While this exists, dockerd gives a new bridge none of the cluster's IPv4 subnets. It avoids only on-link routes, and
/// those to `vxmesh0` have a gateway.
pub(crate) struct SubnetMarkers {
    control: Arc<Control>,
    subnets: Vec<IpNet>,
    metric: u32,
}

impl SubnetMarkers {
    /// A failure is only logged, since most subnets are outside Docker's pools anyway.
    pub(crate) fn add(control: Arc<Control>) -> SubnetMarkers {
        let ipv4_subnets = control.cluster_subnets().into_iter().filter(|net| net.addr().is_ipv4());
        let subnets = IpNet::aggregate(&ipv4_subnets.collect());
        let markers = SubnetMarkers { control, subnets, metric: NEXT_MARKER_METRIC.fetch_add(1, Ordering::Relaxed) };
        if let Err(e) = markers.change_routes(Netlink::add_marker_route) {
            tracing::warn!("Docker may give its bridge a subnet of the cluster: {e}");
        }
        markers
    }

    fn change_routes(&self, change: fn(&Netlink, IpNet, u32) -> Result<(), Error>) -> Result<(), Error> {
        self.control.own.run(|| {
            let netlink = Netlink::open()?;
            self.subnets.iter().try_for_each(|net| change(&netlink, *net, self.metric))
        })
    }
}

impl Drop for SubnetMarkers {
    fn drop(&mut self) {
        if let Err(e) = self.change_routes(Netlink::remove_marker_route) {
            tracing::debug!("{e}");
        }
    }
}

impl Control {
    /// Whether the host's interface `bridge` exists, and has a subnet that overlaps one of the network's.
    pub(crate) fn overlaps_bridge(&self, network: &NetworkRecord, bridge: &str) -> Result<bool, Error> {
        let subnets = self.subnets_of_interface(bridge)?;
        Ok(subnets.iter().any(|net| network.pools.iter().any(|pool| overlap(pool.net, *net))))
    }

    /// Replaces a conflict with one that names Docker's bridge, if that has one of the `subnets`. The tables know only
    /// its route, which tells the user nothing: Docker has created the bridge unasked.
    pub(in crate::daemon) fn blame_docker_bridge(&self, error: Error, subnets: &[IpNet]) -> Error {
        if !matches!(error, Error::Refused(Refusal::Conflict(_))) {
            return error;
        }
        // A subnet that a network of the cluster has would still be refused without the bridge.
        let taken = self.cluster_subnets();
        let of_bridge = self.subnets_of_interface(GATEWAY_BRIDGE).unwrap_or_default();

        for net in subnets.iter().filter(|net| !taken.iter().any(|other| overlap(*other, **net))) {
            if let Some(other) = of_bridge.iter().find(|other| overlap(**other, *net)) {
                return Error::conflict(format!(
                    "subnet {net} overlaps {other} of Docker's bridge {GATEWAY_BRIDGE}: choose another subnet, \
                     or stop the containers on that bridge, run `docker network rm {GATEWAY_BRIDGE}` and try again"
                ));
            }
        }
        error
    }

    fn cluster_subnets(&self) -> Vec<IpNet> {
        self.lock().node.tables.networks().flat_map(|network| &network.pools).map(|pool| pool.net).collect()
    }

    /// Empty if the host has no such interface.
    fn subnets_of_interface(&self, name: &str) -> Result<Vec<IpNet>, Error> {
        self.own.run(|| {
            let netlink = Netlink::open()?;
            let Some(link) = netlink.link(name)? else { return Ok(Vec::new()) };
            let addresses = netlink.addresses()?.into_iter().filter(|address| address.index == link.index);
            Ok(addresses.map(|address| address.net.trunc()).collect())
        })
    }
}
