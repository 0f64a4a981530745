//! Creates the kernel devices that only the lab needs (veth, bridge, vxlan, WireGuard), with addresses and routes.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use ipnet::IpNet;
use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric};
use rtnetlink::packet_route::tc::TcOption;
use rtnetlink::{LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan, LinkWireguard, RouteMessageBuilder};
use vxmesh_datapath::wire::mac::Mac;

use super::cleanup::until;
use crate::host::net::netlink::{KernelLink, Netlink};
use crate::host::sandbox::netns::Namespace;

/// One end of a veth pair.
#[derive(Clone, Copy, Debug)]
pub struct VethEnd<'a> {
    /// The namespace of this end.
    pub namespace: &'a Namespace,
    /// The interface's name, at most 15 bytes.
    pub name: &'a str,
}

/// Makes a veth pair, both ends up and carrying frames. `mtu` is the largest IP packet in bytes.
/// Fails with [`io::ErrorKind::Unsupported`] if the kernel has no veth.
pub fn veth(a: VethEnd<'_>, b: VethEnd<'_>, mtu: u32) -> io::Result<()> {
    let there = LinkMessageBuilder::<LinkUnspec>::new()
        .name(b.name)
        .mtu(mtu)
        .setns_by_fd(b.namespace.as_fd().as_raw_fd())
        .build();
    let here = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(a.name)
        .mtu(mtu)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(there)]))
        .build();
    add(a.namespace, here)?;
    // A veth end cannot be set up before it has its peer.
    for end in [a, b] {
        set_up(end.namespace, end.name)?;
    }
    await_carrier(a)?;
    await_carrier(b)
}

/// Waits for an interface's carrier. The kernel sets it with a delay, and drops frames that are
/// sent before.
fn await_carrier(end: VethEnd<'_>) -> io::Result<()> {
    let up = until(Duration::from_secs(5), || match with(end.namespace, end.name, |_, link| Ok(link.operational)) {
        Ok(false) => None,
        looked => Some(looked.map(drop)),
    });
    up.unwrap_or_else(|| {
        let text = format!("the veth interface {} has no carrier", end.name);
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}

/// Makes a bridge that is up and has no port yet.
pub fn bridge(namespace: &Namespace, name: &str, mtu: u32) -> io::Result<()> {
    add(namespace, LinkBridge::new(name).mtu(mtu).up().build())
}

/// Makes a kernel VXLAN device on UDP port 4789 with a single peer, up. `mtu` is the largest inner IP
/// packet in bytes. Fails with [`io::ErrorKind::Unsupported`] if the kernel has none.
pub fn vxlan(
    namespace: &Namespace,
    name: &str,
    vni: u32,
    local: Ipv4Addr,
    remote: Ipv4Addr,
    mtu: u32,
) -> io::Result<()> {
    let device = LinkVxlan::new(name, vni).local(local).remote(remote).port(4789);
    add(namespace, device.mtu(mtu).up().build())
}

/// Makes a kernel WireGuard device without keys. Fails with [`io::ErrorKind::Unsupported`] if the kernel has none.
pub(super) fn wireguard(namespace: &Namespace, name: &str) -> io::Result<()> {
    add(namespace, LinkWireguard::new(name).build())
}

pub(super) fn set_up(namespace: &Namespace, ifname: &str) -> io::Result<()> {
    Ok(namespace.run(|| Netlink::open()?.set_up(ifname))?)
}

/// Makes an interface a port of a bridge in the same namespace.
pub(crate) fn enslave(namespace: &Namespace, port: &str, bridge: &str) -> io::Result<()> {
    with(namespace, bridge, |netlink, link| {
        let change = LinkUnspec::new_with_name(port).controller(link.index).build();
        Ok(netlink.change(change, format!("cannot add {port} to the bridge {bridge}"))?)
    })
}

/// Gives an interface an address, usable at once (no duplicate address detection).
pub fn add_address(namespace: &Namespace, ifname: &str, address: IpNet) -> io::Result<()> {
    with(namespace, ifname, |netlink, link| Ok(netlink.add_address(link, address)?))
}

/// Adds an on-link route for a prefix.
pub(crate) fn add_link_route(namespace: &Namespace, ifname: &str, prefix: IpNet) -> io::Result<()> {
    with(namespace, ifname, |netlink, link| netlink.put_route(link_route(link, prefix)))
}

/// Adds a default route.
pub(crate) fn add_gateway(namespace: &Namespace, gateway: Ipv4Addr) -> io::Result<()> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(gateway).build();
    namespace.run_io(|| Netlink::open()?.put_route(route))
}

/// Adds an on-link host route with the congestion control cubic (RTAX_CC_ALGO), whatever the system's default is. Does
/// nothing if the kernel has no cubic.
pub(crate) fn use_cubic(namespace: &Namespace, ifname: &str, to: IpAddr) -> io::Result<()> {
    with(namespace, ifname, |netlink, link| {
        let mut route = link_route(link, to.into());
        let cubic = RouteMetric::CcAlgo("cubic".to_owned());
        route.attributes.push(RouteAttribute::Metrics(vec![cubic]));
        match netlink.put_route(route) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
            added => added,
        }
    })
}

/// Adds a static neighbour entry.
pub(crate) fn add_neighbour(namespace: &Namespace, ifname: &str, ip: IpAddr, mac: Mac) -> io::Result<()> {
    with(namespace, ifname, |netlink, link| Ok(netlink.add_neighbour(link, ip, mac)?))
}

/// Sets an interface's MTU.
pub(crate) fn set_mtu(namespace: &Namespace, ifname: &str, mtu: u32) -> io::Result<()> {
    let mtu = mtu.try_into().map_err(io::Error::other)?;
    with(namespace, ifname, |netlink, link| Ok(netlink.set_mtu(link, mtu)?))
}

/// Slows an interface down to so many Mbit/s, behind a FIFO of so many bytes (tc-tbf(8)). Fails with
/// [`io::ErrorKind::Unsupported`] if the kernel has no such qdisc.
pub(super) fn slow_down(namespace: &Namespace, ifname: &str, mbit: u32, queue_bytes: u32) -> io::Result<()> {
    const TCA_TBF_PARMS: u16 = 1;
    const TCA_TBF_BURST: u16 = 6;
    const TC_LINKLAYER_ETHERNET: u8 = 1;
    let rate = mbit * 125_000;
    // struct tc_tbf_qopt: the rate and the peak rate have 12 bytes each, and the limit follows them.
    let mut parameters = vec![0; 36];
    parameters[1] = TC_LINKLAYER_ETHERNET;
    parameters[8..12].copy_from_slice(&rate.to_ne_bytes());
    parameters[24..28].copy_from_slice(&queue_bytes.to_ne_bytes());
    // A millisecond, so that a late timer costs no throughput. The qdisc segments larger packets.
    let burst = (rate / 1000 + 1600).to_ne_bytes().to_vec();
    let options = [DefaultNla::new(TCA_TBF_PARMS, parameters), DefaultNla::new(TCA_TBF_BURST, burst)];
    with(namespace, ifname, |netlink, link| match netlink.add_qdisc(link, "tbf", options.map(TcOption::Other).into()) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(io::Error::new(io::ErrorKind::Unsupported, "no qdisc tbf"))
        }
        added => added,
    })
}

/// The names of a namespace's interfaces.
pub fn interfaces(namespace: &Namespace) -> io::Result<Vec<String>> {
    let links = namespace.run(|| Netlink::open()?.links())?;
    Ok(links.into_iter().map(|link| link.name).collect())
}

fn link_route(link: &KernelLink, to: IpNet) -> RouteMessage {
    let route = RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(to.addr(), to.prefix_len());
    route.output_interface(link.index).build()
}

fn add(namespace: &Namespace, device: LinkMessage) -> io::Result<()> {
    namespace.run_io(|| Netlink::open()?.add_link(device))
}

/// Runs `work` on an interface, inside its namespace.
fn with<T: Send>(
    namespace: &Namespace,
    ifname: &str,
    work: impl FnOnce(&Netlink, &KernelLink) -> io::Result<T> + Send,
) -> io::Result<T> {
    namespace.run_io(|| {
        let netlink = Netlink::open()?;
        let link = netlink.link(ifname)?.ok_or_else(|| io::Error::other(format!("no interface {ifname}")))?;
        work(&netlink, &link)
    })
}
