//! The lab's underlay network: a veth pair for two hosts, and a bridge for more. If the kernel has neither, all hosts
//! share a loopback interface with an address for each.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::link::{self, VethEnd};
use crate::host::sandbox::netns::Namespace;

/// The hosts' interface to the underlay.
const LAB_UNDERLAY_IFNAME: &str = "eth0";

/// The hosts' namespaces, and the network between them.
#[derive(Debug)]
pub struct LabUnderlay {
    /// One site for each host.
    pub sites: Vec<UnderlaySite>,
    /// A description of the network, for people.
    pub kind: &'static str,
    /// Largest IP packet, in bytes.
    pub mtu: u32,
    /// Holds the bridge, if there is one.
    pub(super) wire: Option<Namespace>,
}

/// A host's namespace and address in the underlay.
#[derive(Clone, Debug)]
pub struct UnderlaySite {
    /// The host's namespace; all hosts have the same one on a loopback underlay.
    pub namespace: Arc<Namespace>,
    /// The host's address on the underlay.
    pub vtep: IpAddr,
    /// The interface that has this address.
    pub ifname: &'static str,
}

impl LabUnderlay {
    /// Connects up to 200 hosts. `mtu` is the largest IP packet in bytes.
    pub fn new(hosts: u8, mtu: u32) -> io::Result<LabUnderlay> {
        match LabUnderlay::wired(hosts, mtu) {
            Err(e) if e.kind() == io::ErrorKind::Unsupported => LabUnderlay::loopback(hosts, mtu),
            made => made,
        }
    }

    fn wired(hosts: u8, mtu: u32) -> io::Result<LabUnderlay> {
        let sites = (1..=hosts)
            .map(|n| {
                let vtep = Ipv4Addr::new(192, 0, 2, n);
                Ok(UnderlaySite { namespace: Namespace::new()?.into(), vtep: vtep.into(), ifname: LAB_UNDERLAY_IFNAME })
            })
            .collect::<io::Result<Vec<UnderlaySite>>>()?;
        let (kind, wire) = match &sites[..] {
            [a, b] => {
                link::veth(a.end(), b.end(), mtu)?;
                ("a veth pair", None)
            }
            _ => ("veth pairs and a bridge", Some(bridged(&sites, mtu)?)),
        };
        for site in &sites {
            site.add_address(site.vtep, 24)?;
        }
        Ok(LabUnderlay { sites, kind, mtu, wire })
    }

    /// As [`LabUnderlay::new`] on a kernel without veth: the hosts share one namespace.
    pub fn loopback(hosts: u8, mtu: u32) -> io::Result<LabUnderlay> {
        let namespace = Arc::new(Namespace::new()?);
        link::set_mtu(&namespace, "lo", mtu)?;
        let mut sites = Vec::new();
        for n in 1..=hosts {
            let vtep = Ipv4Addr::new(127, 1, 0, n).into();
            let site = UnderlaySite { namespace: namespace.clone(), vtep, ifname: "lo" };
            site.add_address(vtep, 32)?;
            sites.push(site);
        }
        let kind = "one loopback interface, since this kernel has no veth";
        Ok(LabUnderlay { sites, kind, mtu, wire: None })
    }
}

impl UnderlaySite {
    /// Gives the host an additional IPv4 address on the underlay.
    pub fn add_address(&self, ip: IpAddr, prefix_len: u8) -> io::Result<()> {
        let net = ipnet::IpNet::new(ip, prefix_len).map_err(io::Error::other)?;
        link::add_address(&self.namespace, self.ifname, net)
    }

    fn end(&self) -> VethEnd<'_> {
        VethEnd { namespace: &self.namespace, name: self.ifname }
    }
}

/// A bridge in a namespace of its own, with a port for each host.
fn bridged(sites: &[UnderlaySite], mtu: u32) -> io::Result<Namespace> {
    let wire = Namespace::new()?;
    link::bridge(&wire, "wire", mtu)?;
    for (n, site) in sites.iter().enumerate() {
        let port = format!("port{n}");
        link::veth(site.end(), VethEnd { namespace: &wire, name: &port }, mtu)?;
        link::enslave(&wire, &port, "wire")?;
    }
    Ok(wire)
}
