//! Runs the data plane's probe for BIG TCP in a network namespace of its own, so that no container and no firewall of
//! the host sees the frames.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::workers::big_tcp::{self, BigTcpFamilies};
use vxmesh_datapath::workers::fallback::KernelFeature;
use vxmesh_datapath::workers::tap::Tap;

use super::netns::Namespace;
use crate::host::net::netlink::{InterfaceSetup, KernelLink, Netlink, has_ipv6};

const PROBE_IFNAME: &str = "probe0";
const PROBE_TAP_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const PROBE_SENDER_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);

/// Tries both address families, and notes a fallback for each that fails.
pub(crate) fn probe() -> BigTcpFamilies {
    let probed = Namespace::new().and_then(|namespace| namespace.run_io(probe_here));
    probed.unwrap_or_else(|e| {
        let why = format!("cannot create a namespace with a TAP for the probe: {e}");
        KernelFeature::BigTcpIpv4.record_missing(&why);
        KernelFeature::BigTcpIpv6.record_missing(&why);
        BigTcpFamilies::default()
    })
}

fn probe_here() -> io::Result<BigTcpFamilies> {
    let (tap, _) = Tap::open(PROBE_IFNAME, TapKind::Fast)?;
    // The interface is then deleted with the namespace, in the background. Deleting it here would wait for RCU.
    tap.persist(true)?;

    let netlink = Netlink::open()?;
    let ifname = PROBE_IFNAME.to_owned();
    let addresses = Vec::new();
    let gateways = Vec::new();
    let setup = InterfaceSetup { ifname, mac: PROBE_TAP_MAC, mtu: 1500, gso_max_size: None, addresses, gateways };
    let link = netlink.prepare(&setup, tap.queue())?;
    netlink.set_up(PROBE_IFNAME)?;

    let passes = |feature: KernelFeature, ips| {
        probe_family(&netlink, &link, &tap, ips).inspect_err(|e| feature.record_missing(e)).is_ok()
    };
    let v4 = [1, 2].map(|n| Ipv4Addr::new(192, 0, 2, n).into());
    let v6 = [1, 2].map(|n| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, n).into());
    Ok(BigTcpFamilies {
        ipv4: passes(KernelFeature::BigTcpIpv4, v4),
        ipv6: has_ipv6() && passes(KernelFeature::BigTcpIpv6, v6),
    })
}

fn probe_family(netlink: &Netlink, link: &KernelLink, tap: &Tap, [own, sender]: [IpAddr; 2]) -> io::Result<()> {
    netlink.add_address(link, IpNet::new_assert(own, 24))?;
    if let IpAddr::V6(own) = own {
        netlink.add_local_route(link, own);
    }
    netlink.add_neighbour(link, sender, PROBE_SENDER_MAC)?;
    let envelope =
        FrameEnvelope { from: (PROBE_SENDER_MAC, sender), to: (PROBE_TAP_MAC, own), hop_limit: DEFAULT_HOP_LIMIT };
    big_tcp::probe(tap, &envelope)
}
