//! An internet of one router, with public hosts and with NAT routers that have hosts behind them.

use std::net::IpAddr;

use vxmesh_controlplane::node::TapKind;

use crate::faulty_cable::FaultyCable;
use crate::host::{AUTOMATIC, Host};
use crate::lab::{Family, UNDERLAY};
use crate::netns::Netns;

/// How a router translates, and whom it lets in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NatKind {
    /// 1:1: everything goes to the host with the number 2.
    Cloud,
    /// One outer port for all peers. Everybody may send to it, once the host has sent. IPv4 only.
    Cone,
    /// One outer port for all peers. Only those may send to it to which the host has sent.
    Home,
    /// As `Home` without a firewall: a datagram that comes too early takes the port away.
    Careless,
    /// A random outer port for each peer.
    Symmetric,
    /// As `Home`, and no UDP passes.
    TcpOnly,
}

/// Routes between sites, and drops packets to private addresses.
#[derive(Debug)]
pub struct Internet {
    ns: Netns,
    family: Family,
}

/// A NAT router. All have the same private subnet.
#[derive(Debug)]
pub struct Router {
    pub ns: Netns,
    pub public: IpAddr,
    family: Family,
}

fn forward(ns: &Netns) {
    ns.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0");
}

fn add_address(ns: &Netns, family: Family, ip: IpAddr, interface: &str) {
    ns.address(&format!("{ip}/{}", family.prefix()), interface);
}

impl Internet {
    pub fn new(family: Family) -> Internet {
        let ns = Netns::new("internet");
        forward(&ns);
        ns.ip("route add blackhole default");
        ns.ip("-6 route add blackhole default");
        Internet { ns, family }
    }

    /// An address of a site. The internet's router has the number 1, and the site 2.
    pub fn address(&self, site: u8, number: u8) -> IpAddr {
        match self.family {
            Family::V4 => IpAddr::from([198, 18, site, number]),
            Family::V6 => IpAddr::from([0x2001, 0xdb8, site.into(), 0, 0, 0, 0, number.into()]),
        }
    }

    /// A namespace with a public address.
    pub fn site(&self, site: u8) -> Netns {
        let ns = Netns::new(&format!("s{site}"));
        self.ns.ip(&format!("link add p{site} up type veth peer name {UNDERLAY} netns {}", ns.name()));
        self.configure(site, ns)
    }

    fn configure(&self, site: u8, ns: Netns) -> Netns {
        ns.run(&format!("sysctl -qw net.ipv6.conf.{UNDERLAY}.accept_dad=0"));
        ns.ip(&format!("link set {UNDERLAY} up"));
        add_address(&self.ns, self.family, self.address(site, 1), &format!("p{site}"));
        add_address(&ns, self.family, self.address(site, 2), UNDERLAY);
        ns.ip(&format!("route add default via {}", self.address(site, 1)));
        ns
    }

    /// A public host.
    pub fn host(&self, site: u8) -> Host {
        Host::start(self.site(site), self.address(site, 2), &[])
    }

    pub fn router(&self, site: u8, kind: NatKind) -> Router {
        self.make_router(self.site(site), site, kind)
    }

    /// A router whose line can delay and lose packets.
    pub fn router_on_cable(&self, site: u8, kind: NatKind) -> (Router, FaultyCable) {
        let ns = Netns::new(&format!("s{site}"));
        let cable = FaultyCable::between([(&self.ns, &format!("p{site}")), (&ns, UNDERLAY)], TapKind::Plain);
        (self.make_router(self.configure(site, ns), site, kind), cable)
    }

    fn make_router(&self, ns: Netns, site: u8, kind: NatKind) -> Router {
        let router = Router { ns, public: self.address(site, 2), family: self.family };
        forward(&router.ns);
        router.ns.ip("link add lan up type bridge");
        // The keys exist only with br_netfilter, which would translate bridged frames too.
        router.ns.try_run("sysctl -qw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0");
        add_address(&router.ns, self.family, router.private(1), "lan");
        router.translate(kind);
        router
    }

    /// Gives a router another public address, as providers do. The kernel forgets all mappings.
    pub fn readdress(&self, router: &mut Router, site: u8) {
        router.ns.ip(&format!("addr del {}/{} dev {UNDERLAY}", router.public, self.family.prefix()));
        router.public = self.address(site, 3);
        add_address(&router.ns, self.family, router.public, UNDERLAY);
        router.ns.ip(&format!("route replace default via {}", self.address(site, 1)));
    }
}

impl Router {
    pub fn private(&self, number: u8) -> IpAddr {
        match self.family {
            Family::V4 => IpAddr::from([192, 168, 1, number]),
            Family::V6 => IpAddr::from([0xfd68, 0, 0, 0, 0, 0, 0, number.into()]),
        }
    }

    /// Makes the router behave as a NAT of this kind, by replacing all its nftables rules.
    fn translate(&self, kind: NatKind) {
        let (family, address) = if self.family == Family::V4 { ("ip", "ipv4_addr") } else { ("ip6", "ipv6_addr") };

        // What each chain of the ruleset below gets. The defaults are those of a home router.
        let (mut inbound, mut outbound, mut input, mut forward) = (String::new(), "", "ct state new drop", "");
        match kind {
            NatKind::Cloud => inbound = format!("iif {UNDERLAY} dnat to {}", self.private(2)),
            NatKind::Cone => {
                forward = "iif lan meta l4proto udp update @open { udp sport : ip saddr }";
                inbound = format!("iif {UNDERLAY} dnat to udp dport map @open");
            }
            NatKind::Home => {}
            NatKind::Careless => input = "accept",
            NatKind::Symmetric => outbound = "fully-random",
            NatKind::TcpOnly => forward = "meta l4proto udp drop",
        }

        let rules = format!(
            "flush ruleset
            table {family} nat {{
                map open {{ type inet_service : {address}; flags dynamic, timeout; timeout 2m; }}
                chain pre {{ type nat hook prerouting priority -100; {inbound}
                }}
                chain post {{ type nat hook postrouting priority 100; oif {UNDERLAY} masquerade {outbound}
                }}
                chain input {{ type filter hook input priority 0; iif {UNDERLAY} {input}
                }}
                chain forward {{ type filter hook forward priority 0; {forward}
                    iif {UNDERLAY} ct state new ct status ! dnat drop
                }}
            }}\n"
        );

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), rules).unwrap();
        self.ns.run(&format!("nft -f {}", file.path().display()));
    }

    /// Connects a namespace to the router's LAN, and gives it the default route there.
    pub fn connect(&self, ns: &Netns, interface: &str, number: u8) {
        self.ns.ip(&format!("link add p{number} up master lan type veth peer name {interface} netns {}", ns.name()));
        ns.run(&format!("sysctl -qw net.ipv6.conf.{interface}.accept_dad=0"));
        ns.ip(&format!("link set {interface} up"));
        add_address(ns, self.family, self.private(number), interface);
        ns.ip(&format!("route replace default via {} dev {interface}", self.private(1)));
    }

    /// A host behind the router, with these arguments for its daemon.
    pub fn host(&self, number: u8, arguments: &[&str]) -> Host {
        let ns = Netns::new("behind");
        self.connect(&ns, UNDERLAY, number);
        Host::start(ns, AUTOMATIC, arguments)
    }

    /// A host with `--behind-nat` that has joined `member`.
    pub fn hidden_member(&self, number: u8, member: &Host) -> Host {
        let host = self.host(number, &["--behind-nat"]);
        host.join(member);
        host
    }

    /// The host to which a [`NatKind::Cloud`] forwards, with the options for that.
    pub fn forwarded_host(&self) -> Host {
        self.host(2, &["--advertise", &self.public.to_string(), "--listen", UNDERLAY])
    }
}
