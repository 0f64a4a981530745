//! The TAP `vxmesh0` and its routes, by which the host's programs reach containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::edge::{HOST_MAC, HOST_V4, HOST_V6};
use vxmesh_datapath::core::plan::PortId;
use vxmesh_datapath::core::shard::ShardId;

use super::egress::{outside_mtus, setup};
use super::shadowed;
use crate::daemon::shared::state::DaemonShared;
use crate::host::error::{Error, failed};
use crate::host::net::netlink::{KernelAddress, KernelLink, KernelRoute, Netlink, RouteWatch, usable};
use crate::host::net::underlay::HOST_TAP_NAME as IFNAME;
use crate::host::sandbox::interface::open_tap;

const HOST_TAP_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(HOST_V4), IpAddr::V6(HOST_V6)];
/// While no subnet and no address of the host changes. A check lists the routing rules, which would
/// be much of an idle daemon's work if the edge's job did it each second.
const HOST_TAP_CHECK_INTERVAL: Duration = Duration::from_millis(2900);

/// The interface, while a network here can be reached.
#[derive(Debug)]
pub(super) struct HostTap {
    /// Subnets that get no route, each with the reason.
    pub(super) left_out: BTreeMap<IpNet, String>,
    /// Why the routes could not be updated the last time.
    pub(super) failure: Option<String>,
    /// The last check that succeeded.
    checked: Option<HostTapCheck>,
    routes: RouteWatch,
}

/// When the interface and its routes were checked, and against what.
#[derive(Debug)]
struct HostTapCheck {
    at: Instant,
    subnets: Vec<IpNet>,
    /// The host's addresses that were up.
    up: BTreeSet<IpAddr>,
}

impl HostTap {
    /// Creates the interface, or reopens the one of an earlier daemon.
    pub(super) fn open(shared: &DaemonShared) -> Result<HostTap, Error> {
        let opened = shared.own.run(|| {
            let netlink = Netlink::open()?;
            let existed = netlink.link(IFNAME)?.is_some();
            let opened = open_tap(IFNAME, shared.options.offload)?;
            if existed {
                return Ok(opened);
            }

            let [_, mtu] = outside_mtus(shared);
            netlink.configure(&setup(IFNAME, HOST_MAC, mtu, HOST_TAP_ADDRESSES), opened.tap.queue())?;
            netlink.without_neighbours(IFNAME)?;
            if let Some(link) = netlink.link(IFNAME)? {
                netlink.add_local_route(&link, HOST_V6);
            }
            opened.tap.persist(true).map_err(failed(format!("cannot make {IFNAME} persistent")))?;
            Ok(opened)
        })?;

        shared.dataplane.add_port(PortId::HOST, ShardId::COMMON, opened.tap);
        Ok(HostTap { left_out: BTreeMap::new(), failure: None, checked: None, routes: RouteWatch::default() })
    }

    /// Whether the interface and its routes were checked lately, with the same subnets and addresses.
    pub(super) fn is_fresh(&self, shared: &DaemonShared, up: &BTreeSet<IpAddr>) -> bool {
        self.checked.as_ref().is_some_and(|check| {
            check.at.elapsed() < HOST_TAP_CHECK_INTERVAL && check.up == *up && check.subnets == wanted_subnets(shared)
        })
    }

    /// Returns whether the interface can stay, and removes it unless it [`is_intact`].
    pub(super) fn keep(shared: &DaemonShared, is_intact: bool) -> bool {
        if !is_intact {
            tracing::warn!("another program deleted or changed interface {IFNAME}: recreating it");
            HostTap::close(shared);
        }
        is_intact
    }

    /// Deletes the interface, and with it all routes.
    pub(super) fn close(shared: &DaemonShared) {
        drop(shared.dataplane.remove_port(PortId::HOST));
        let deleted = shared.own.run(|| {
            let netlink = Netlink::open()?;
            netlink.remove_own_rules();
            netlink.link(IFNAME)?.map_or(Ok(()), |link| netlink.delete(&link))
        });
        if let Err(e) = deleted {
            tracing::warn!("cannot delete interface {IFNAME}: {e}");
        }
    }

    /// Updates the routes by which the host's own programs reach containers through the TAP `vxmesh0`, and records for
    /// `is_fresh` on what they were based. `up` are the addresses of the host's interfaces that are up.
    pub(super) fn reconcile_routes(&mut self, shared: &DaemonShared, up: &BTreeSet<IpAddr>) -> Result<(), Error> {
        // If this update fails, the previous one must not count as still valid.
        self.checked = None;
        let start = Instant::now();
        let subnets = wanted_subnets(shared);
        self.left_out = route_harmless_subnets(shared, &subnets, &mut self.routes)?;
        self.checked = Some(HostTapCheck { at: start, subnets, up: up.clone() });
        Ok(())
    }
}

/// Routes `subnets` to the TAP `vxmesh0`, but for those whose route would do harm. Returns these, each with the reason.
fn route_harmless_subnets(
    shared: &DaemonShared,
    subnets: &[IpNet],
    watch: &mut RouteWatch,
) -> Result<BTreeMap<IpNet, String>, Error> {
    let [ipv4_mtu, _] = outside_mtus(shared);

    let host_namespace = &shared.own;
    host_namespace.run(|| {
        let netlink = Netlink::open()?;
        let Some(tap) = netlink.link(IFNAME)? else { return Ok(BTreeMap::new()) };
        // Public subnets get no route anyway, and a wide one would overlap most routes of a BGP router.
        let private: Vec<IpNet> = subnets.iter().copied().filter(|net| is_private(*net)).collect();
        let routes = watch.around(&netlink, &private)?;

        let mut left_out = public_or_already_routed(subnets, &tap, &routes.of_main_table());
        // The subnets whose route would cut the host off from another host, its gateway or its DNS server.
        left_out.extend(shadowed::find(shared, subnets, routes));

        let harmless = subnets.iter().copied().filter(|net| !left_out.contains_key(net)).into_set();
        netlink.route_to_containers(&tap, &harmless, ipv4_mtu, routes)?;
        Ok(left_out)
    })
}

/// Those `subnets` that are public, or that overlap a route by another interface than `tap`, each with the reason.
fn public_or_already_routed(subnets: &[IpNet], tap: &KernelLink, routes: &[KernelRoute]) -> BTreeMap<IpNet, String> {
    let why = "the host already has a route to that subnet, or the subnet is public";
    let taken = subnets.iter().filter(|net| !is_free(**net, tap, routes));
    taken.map(|net| (*net, why.to_owned())).into_map()
}

fn wanted_subnets(shared: &DaemonShared) -> Vec<IpNet> {
    usable(shared.lock().node.tables.host_subnets())
}

/// Whether the interface is as it was made. A network manager may delete it, set it down, give it another MAC, or take
/// an address away.
pub(super) fn is_intact(links: &[KernelLink], addresses: &[KernelAddress]) -> bool {
    let Some(link) = links.iter().find(|link| link.name == IFNAME) else { return false };
    if !link.up || link.mac != Some(HOST_MAC) {
        return false;
    }

    let wanted: Vec<IpNet> = usable(HOST_TAP_ADDRESSES);
    wanted.iter().all(|net| addresses.iter().any(|address| address.index == link.index && address.net == *net))
}

/// Whether the host may have a route to a subnet. Any member of the cluster can create a network,
/// so only private subnets get a route, and only if the host has no other route to them.
fn is_free(net: IpNet, link: &KernelLink, routes: &[KernelRoute]) -> bool {
    let mut others = routes.iter().filter(|route| route.index != Some(link.index) && !route.is_catch_all());
    let overlaps = others.any(|route| route.destination.contains(&net) || net.contains(&route.destination));
    is_private(net) && !overlaps
}

/// RFC 1918, the shared address space 100.64.0.0/10 (RFC 6598), or unique local addresses (RFC 4193).
fn is_private(net: IpNet) -> bool {
    match net {
        IpNet::V4(net) => {
            let shared = net.addr().octets()[0] == 100 && net.addr().octets()[1] & 0xc0 == 64;
            (net.addr().is_private() && net.broadcast().is_private()) || shared
        }
        IpNet::V6(net) => net.network().is_unique_local() && net.broadcast().is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn only_private_subnets_that_the_host_does_not_use_are_led_to_containers() {
        let link = KernelLink {
            peer: None,
            group: 0,
            index: 7,
            name: IFNAME.into(),
            mac: None,
            mtu: 1400,
            up: true,
            operational: true,
            carrier: true,
            dead_end: false,
            bridge: false,
            master: None,
            veth_or_tap: false,
            alias: None,
        };
        let route =
            |to, index| KernelRoute { destination: net(to), index: Some(index), source: None, metric: 0, mtu: None };
        let routes = [
            route("0.0.0.0/0", 2),
            route("192.168.1.0/24", 2),
            route("10.9.8.0/24", 3),
            route("10.1.0.0/24", 7),
            route("fd01::/64", 2),
        ];
        for (subnet, free) in [
            ("10.1.0.0/24", true),
            ("172.16.0.0/16", true),
            ("100.64.3.0/24", true),
            ("fd02::/64", true),
            ("192.168.1.0/28", false),
            ("192.168.0.0/16", false),
            ("10.9.8.0/24", false),
            ("10.8.0.0/14", false),
            ("fd01::/64", false),
            ("8.8.8.0/24", false),
            ("2001:db8::/64", false),
            ("0.0.0.0/0", false),
        ] {
            assert_eq!(is_free(net(subnet), &link, &routes), free, "{subnet}");
        }
    }
}
