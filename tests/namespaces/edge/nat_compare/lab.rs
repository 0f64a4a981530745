//! Three containers behind a host that does NAT, a router, and the world outside. All have IPv4 and IPv6.
//!
//! ```text
//!   containers --- host === router --- outside
//! ```
//!
//! The second and third link between host and router stand for VPNs, one for each family.

use std::fs;
use std::net::IpAddr;

use support::host::Host;
use support::netns::Netns;
use support::wait_until;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NatKind {
    /// A bridge with masquerading and DNAT, as Docker sets it up.
    Kernel,
    Vxmesh,
}

/// The first three bytes of an IPv4 /24, and the first four groups of an IPv6 /64.
#[derive(Clone, Copy)]
pub(super) struct Subnet([u8; 3], [u16; 4]);

pub(super) const INSIDE: Subnet = Subnet([10, 1, 0], [0xfd00, 1, 0, 0]);
pub(super) const UPLINK: Subnet = Subnet([198, 51, 100], [0x2001, 0xdb8, 0x51, 0]);
pub(super) const OUTSIDE: Subnet = Subnet([192, 0, 2], [0x2001, 0xdb8, 2, 0]);
/// The host has no route to it.
pub(super) const UNROUTED: Subnet = Subnet([203, 0, 113], [0x2001, 0xdb8, 0x99, 0]);
const VPN: Subnet = Subnet([172, 31, 0], [0x2001, 0xdb8, 0x31, 0]);

// Host numbers in `OUTSIDE`.
pub(super) const PEER: u8 = 2;
pub(super) const OTHER_PEER: u8 = 3;
pub(super) const BEHIND_VPN: u8 = 4;
/// The path to these has [`NARROW_MTU`]. Kernels remember that, so each situation takes another one.
pub(super) const BEHIND_NARROW_PATH: [u8; 5] = [64, 65, 66, 67, 68];
/// The router rejects packets to this number plus n with "destination unreachable", code n.
pub(super) const REJECTED: u8 = 100;

/// The codes that nftables can send, for IPv4 and for IPv6.
pub(super) const REJECT_CODES: [&[u8]; 2] = [&[0, 1, 2, 3, 9, 10, 13], &[0, 1, 3, 4, 5, 6]];
const NARROW_MTU: u16 = 1300;
const CONTAINER_MTU: u16 = 1450;
/// The first port that is published for a container itself, and for a service. The second container's are 100 higher.
pub(super) const FIRST_PUBLISHED_PORTS: [u16; 2] = [21_000, 22_000];
/// The only port of the third container. Ports of long ranges may have small buffers.
pub(super) const SINGLE_UDP_PORT: u16 = 23_000;

impl Subnet {
    pub(super) fn ip(self, v6: bool, number: u8) -> IpAddr {
        let Subnet([a, b, c], [d, e, f, g]) = self;
        if v6 { [d, e, f, g, 0, 0, 0, number.into()].into() } else { [a, b, c, number].into() }
    }

    fn with_prefix(self, v6: bool, number: u8) -> String {
        format!("{}/{}", self.ip(v6, number), if v6 { 64 } else { 24 })
    }

    fn add_to(self, interface: &str, v6: bool, number: u8) -> String {
        format!("addr add {} dev {interface} {}\n", self.with_prefix(v6, number), if v6 { "nodad" } else { "" })
    }
}

enum NatHost {
    Kernel(Netns),
    Vxmesh(Box<Host>),
}

pub(super) struct NatLab {
    host: NatHost,
    pub(super) containers: [Netns; 3],
    pub(super) outside: Netns,
    _router: Netns,
}

impl NatLab {
    /// Each range of published ports has `ports` ports.
    pub(super) fn new(kind: NatKind, ports: u16) -> NatLab {
        assert!(ports <= 100);
        let [host, router, outside, first, second, third] =
            ["host", "router", "outside", "c1", "c2", "c3"].map(namespace);
        let containers = [first, second, third];
        wire(&host, &router, &outside);
        let host = match kind {
            NatKind::Kernel => NatHost::Kernel(kernel_nat(host, &containers, ports)),
            NatKind::Vxmesh => NatHost::Vxmesh(Box::new(vxmesh_nat(host, &containers, ports))),
        };
        // On a busy machine, a new cable drops packets for some seconds.
        for (container, v6) in containers.iter().flat_map(|container| [(container, false), (container, true)]) {
            for peer in [PEER, BEHIND_VPN] {
                let once = format!("ping -c 1 -W 1 {}", OUTSIDE.ip(v6, peer));
                wait_until("a container reaches the outside", || container.try_run(&once).ok());
            }
        }
        NatLab { host, containers, outside, _router: router }
    }

    pub(super) fn host(&self) -> &Netns {
        match &self.host {
            NatHost::Kernel(ns) => ns,
            NatHost::Vxmesh(host) => &host.ns,
        }
    }

    pub(super) fn remove_vpn(&self, v6: bool) {
        self.host().ip(&format!("link del vpn{}", u8::from(v6)));
    }
}

pub(super) fn container_ip(container: usize, v6: bool) -> IpAddr {
    INSIDE.ip(v6, 11 + container as u8)
}

/// A namespace whose kernel holds no ICMP error back, and whose addresses work at once.
fn namespace(label: &str) -> Netns {
    let ns = Netns::new(label);
    let forwards = if matches!(label, "host" | "router") { "1" } else { "0" };
    let settings = [
        ("ipv4/icmp_ratemask", "0"),
        ("ipv6/icmp/ratelimit", "0"),
        ("ipv6/conf/default/accept_dad", "0"),
        ("ipv4/ping_group_range", "0 0"),
        ("ipv4/conf/all/rp_filter", "0"),
        ("ipv4/conf/default/rp_filter", "0"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/default/send_redirects", "0"),
        // Many situations send fragments from one address at the same time.
        ("ipv4/ipfrag_max_dist", "0"),
        ("ipv4/ip_forward", forwards),
        ("ipv6/conf/all/forwarding", forwards),
    ];
    // Not every kernel has these.
    let optional = [
        ("ipv6/icmp/ratemask", "0"),
        ("bridge/bridge-nf-call-iptables", "0"),
        ("bridge/bridge-nf-call-ip6tables", "0"),
    ];
    ns.enter(|| {
        let set = |(name, value): (&str, &str)| fs::write(format!("/proc/sys/net/{name}"), value);
        settings.into_iter().try_for_each(set).unwrap();
        optional.into_iter().for_each(|setting| drop(set(setting)));
    });
    ns
}

/// Runs a program that takes a file of commands.
fn run_script(ns: &Netns, program: &str, script: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, script).unwrap();
    ns.run(&format!("{program} {}", file.path().display()));
}

fn wire(host: &Netns, router: &Netns, outside: &Netns) {
    let [mut on_host, mut on_router, mut on_outside, mut rejects] = [const { String::new() }; 4];
    for link in ["up0", "vpn0", "vpn1"] {
        on_router += &format!("link add {link} type veth peer name {link} netns {}\n", host.name());
        on_router += &format!("link set {link} up\n");
        on_host += &format!("link set {link} up\n");
    }
    on_router += &format!("link add out0 type veth peer name out0 netns {}\nlink set out0 up\n", outside.name());
    on_outside += "link set out0 up\n";
    for v6 in [false, true] {
        let vpn = format!("vpn{}", u8::from(v6));
        on_host += &(UPLINK.add_to("up0", v6, 1) + &VPN.add_to(&vpn, v6, 1));
        on_host += &format!("route add {} via {}\n", OUTSIDE.with_prefix(v6, 0), UPLINK.ip(v6, 2));
        on_host += &format!("route add {} via {}\n", OUTSIDE.ip(v6, BEHIND_VPN), VPN.ip(v6, 2));
        on_router += &(UPLINK.add_to("up0", v6, 2) + &VPN.add_to(&vpn, v6, 2) + &OUTSIDE.add_to("out0", v6, 1));
        for number in BEHIND_NARROW_PATH {
            on_router += &format!("route add {} dev out0 mtu lock {NARROW_MTU}\n", OUTSIDE.ip(v6, number));
        }
        for number in [PEER, OTHER_PEER, BEHIND_VPN].into_iter().chain(BEHIND_NARROW_PATH) {
            on_outside += &OUTSIDE.add_to("out0", v6, number);
        }
        // Below the containers' MTU, so that no situation depends on what another has discovered.
        on_outside += &format!("route add default via {} mtu 1400\n", OUTSIDE.ip(v6, 1));
        let (ip, icmp) = if v6 { ("ip6", "icmpv6") } else { ("ip", "icmp") };
        for code in REJECT_CODES[usize::from(v6)] {
            rejects += &format!("{ip} daddr {} reject with {icmp} type {code}\n", OUTSIDE.ip(v6, REJECTED + code));
        }
    }
    for (ns, script) in [(router, on_router), (host, on_host), (outside, on_outside)] {
        run_script(ns, "ip -batch", &script);
    }
    let chain = format!("chain forward {{\ntype filter hook forward priority 0\n{rejects}}}");
    run_script(router, "nft -f", &format!("table inet rejects {{\n{chain}\n}}\n"));
}

/// A container's own range of published ports, and its service's.
fn published_ranges(container: usize, ports: u16) -> [String; 2] {
    FIRST_PUBLISHED_PORTS.map(|first| first + 100 * container as u16).map(|at| format!("{at}-{}", at + ports - 1))
}

fn kernel_nat(host: Netns, containers: &[Netns; 3], ports: u16) -> Netns {
    let mut on_host =
        format!("link add br0 address 02:00:00:00:00:01 mtu {CONTAINER_MTU} type bridge mcast_snooping 0\n");
    on_host += &("link set br0 up\n".to_owned() + &INSIDE.add_to("br0", false, 1) + &INSIDE.add_to("br0", true, 1));
    for (i, container) in containers.iter().enumerate() {
        let peer = format!("peer name eth0 mtu {CONTAINER_MTU} netns {}", container.name());
        on_host += &format!("link add c{i} mtu {CONTAINER_MTU} type veth {peer}\nlink set c{i} master br0 up\n");
    }
    run_script(&host, "ip -batch", &on_host);
    let mut dnat = String::new();
    for (i, container) in containers.iter().enumerate() {
        let mut script = "link set eth0 up\n".to_owned();
        let ranges = if i < 2 { published_ranges(i, ports).join(", ") } else { SINGLE_UDP_PORT.to_string() };
        for (v6, ip) in [(false, "ip"), (true, "ip6")] {
            script += &INSIDE.add_to("eth0", v6, 11 + i as u8);
            script += &format!("route add default via {}\n", INSIDE.ip(v6, 1));
            let called = format!("{ip} daddr {} meta l4proto {{ tcp, udp }} th dport {{ {ranges} }}", UPLINK.ip(v6, 1));
            dnat += &format!("{called} dnat {ip} to {}\n", container_ip(i, v6));
        }
        run_script(container, "ip -batch", &script);
    }
    let masquerade = "iifname br0 oifname != br0 masquerade\niifname br0 ct status dnat masquerade\n";
    let prerouting = format!("chain pre {{\ntype nat hook prerouting priority -100\n{dnat}}}");
    let postrouting = format!("chain post {{\ntype nat hook postrouting priority 100\n{masquerade}}}");
    run_script(&host, "nft -f", &format!("table inet nat {{\n{prerouting}\n{postrouting}\n}}\n"));
    host
}

fn vxmesh_nat(host: Netns, containers: &[Netns; 3], ports: u16) -> Host {
    let host = Host::start(host, UPLINK.ip(false, 1), &[]);
    let [v4, v6] = [false, true].map(|v6| INSIDE.with_prefix(v6, 0));
    host.ok(&format!("network create blue --subnet {v4} --subnet {v6} --mtu {CONTAINER_MTU}"));
    let addresses = |i| format!("--ip {} --ip {}", container_ip(i, false), container_ip(i, true));
    for (i, container) in containers[..2].iter().enumerate() {
        let publish = |range| format!("--publish {range}:{range} --publish {range}:{range}/udp");
        let [own, service] = published_ranges(i, ports).map(publish);
        host.ok(&format!("service create s{i} --network blue {service}"));
        host.attach("blue", container, &format!("{} --service s{i} {own}", addresses(i)));
    }
    let firsts = FIRST_PUBLISHED_PORTS.into_iter().flat_map(|first| [first, first + 100]);
    let published: Vec<u16> = firsts.flat_map(|first| first..first + ports).collect();
    wait_open(&host, "--tcp", &published);
    wait_open(&host, "--udp", &published);
    let single = format!("--publish {SINGLE_UDP_PORT}:{SINGLE_UDP_PORT}/udp");
    host.attach("blue", &containers[2], &format!("{} {single}", addresses(2)));
    wait_open(&host, "--udp", &[SINGLE_UDP_PORT]);
    host
}

fn wait_open(host: &Host, protocol: &str, ports: &[u16]) {
    wait_until("the published ports are open for both families", || {
        let listening = host.ns.run(&format!("ss --listening --numeric {protocol}"));
        ports.iter().all(|port| listening.matches(&format!(":{port} ")).count() == 2)
    });
}
