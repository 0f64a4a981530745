use rtnetlink::packet_route::address::AddressHeaderFlags as Flags;

use super::*;
use crate::host::net::netlink::KernelAddress;

const LO: u32 = 1;
const ETH0: u32 = 2;
const ETH1: u32 = 3;
const OTHER: u32 = 4;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn link(index: u32, name: &str, mtu: u32) -> KernelLink {
    KernelLink {
        peer: None,
        group: 0,
        index,
        name: name.into(),
        mac: None,
        mtu,
        up: true,
        operational: true,
        carrier: true,
        dead_end: name == "lo",
        bridge: false,
        master: None,
        veth_or_tap: false,
        alias: None,
    }
}

fn address(index: u32, net: &str, flags: Flags) -> KernelAddress {
    let global = !net.starts_with("127.") && !net.starts_with("fe80:");
    KernelAddress { index, net: net.parse().unwrap(), global, flags }
}

fn fixed(index: u32, net: &str) -> KernelAddress {
    address(index, net, Flags::Permanent)
}

fn route(to: &str, index: u32, metric: u32) -> KernelRoute {
    KernelRoute { destination: to.parse().unwrap(), index: Some(index), source: None, metric, mtu: None }
}

fn host() -> InterfaceSnapshot {
    let mut host = InterfaceSnapshot {
        links: vec![link(LO, "lo", 65536), link(ETH0, "eth0", 1500), link(ETH1, "eth1", 9000)],
        addresses: vec![
            fixed(LO, "127.0.0.1/8"),
            fixed(ETH0, "fe80::1/64"),
            fixed(ETH0, "2001:db8::2/64"),
            fixed(ETH0, "192.0.2.2/24"),
            fixed(ETH1, "198.51.100.3/24"),
        ],
        routes: Vec::new(),
        all_routes: Vec::new(),
    };
    host.set_routes(&[
        route("0.0.0.0/0", ETH1, 200),
        route("0.0.0.0/0", ETH0, 100),
        route("::/0", ETH0, 1),
        route("192.0.2.0/24", ETH0, 0),
        route("198.51.100.0/24", ETH1, 0),
    ]);
    host
}

impl InterfaceSnapshot {
    fn set_routes(&mut self, routes: &[KernelRoute]) {
        (self.routes, self.all_routes) = (routes.to_vec(), routes.to_vec());
    }

    fn remove(&mut self, text: &str) {
        self.addresses.retain(|a| a.net.addr() != ip(text));
    }

    fn find(
        &self,
        advertise: Option<&str>,
        last: Option<&HostUnderlay>,
        peers: &[&str],
    ) -> Result<HostUnderlay, Error> {
        let peers: Vec<IpAddr> = peers.iter().map(|peer| ip(peer)).collect();
        self.select(&VtepSelection { advertise, public: None, is_hidden: false, last, peers: &peers }, &|_, _| None)
    }

    /// The VTEP, or the sentence about why there is none.
    fn vtep(&self, advertise: Option<&str>, last: Option<&HostUnderlay>, peers: &[&str]) -> String {
        match self.find(advertise, last, peers) {
            Ok(found) => found.vtep.to_string(),
            Err(Error::Refused(why)) => why.to_string(),
            Err(e) => panic!("a daemon would not start: {e}"),
        }
    }
}

#[test]
fn the_default_route_of_lowest_metric_names_the_vtep() {
    let mut host = host();
    let found = host.find(None, None, &[]).unwrap();
    assert_eq!((found.vtep, &*found.interface), (ip("192.0.2.2"), "eth0"));
    host.routes.retain(|r| r.destination.addr().is_ipv6());
    assert_eq!(host.vtep(None, None, &[]), "2001:db8::2");
    host.routes.clear();
    assert!(host.vtep(None, None, &[]).contains("--advertise"));
    let last = HostUnderlay::absent(ip("192.0.2.2"), 1500);
    assert_eq!(host.vtep(None, Some(&last), &[]), "192.0.2.2", "the LAN is still there");
}

#[test]
fn an_address_or_an_interface_can_be_advertised() {
    let host = host();
    let found = host.find(Some("eth1"), None, &[]).unwrap();
    assert_eq!((found.vtep, found.mtu), (ip("198.51.100.3"), 9000));
    let message = host.vtep(Some("203.0.113.1"), None, &[]);
    assert!(message.contains("it has 2001:db8::2, 192.0.2.2, 198.51.100.3"), "{message}");
    assert!(host.vtep(Some("lo"), None, &[]).contains("lo has no stable address"));
    assert!(host.vtep(Some("wg0"), None, &[]).contains("no interface wg0"));
}

#[test]
fn a_dns_name_is_not_taken_for_an_interface() {
    assert!(host().vtep(Some("server.example"), None, &[]).contains("--advertise does not accept a DNS name"));
    assert!(host().vtep(Some("eth0.100"), None, &[]).contains("bring it up"));
    let refusal = HostUnderlay::awaited(Some("server.example.org"), None).unwrap_err();
    assert!(refusal.to_string().contains("--advertise does not accept a DNS name"), "{refusal}");
}

#[test]
fn a_daemon_waits_only_for_what_can_appear() {
    let last = HostUnderlay::absent(ip("10.8.0.2"), 1420);
    assert_eq!(HostUnderlay::awaited(Some("wg0"), Some(&last)).unwrap(), last);
    assert_eq!(HostUnderlay::awaited(None, Some(&last)).unwrap(), last);
    let named = HostUnderlay::awaited(Some("fd00::1"), None).unwrap();
    assert_eq!((named.vtep, named.mtu), (ip("fd00::1"), 1500));
    assert!(HostUnderlay::awaited(Some("eth0.100"), None).unwrap().vtep.is_loopback());
    for never in ["0.0.0.0", "::", "224.0.0.1", "192.0.2.300", "192.0.2.1/24", "192.0.2.1:80", ""] {
        assert!(HostUnderlay::awaited(Some(never), None).is_err(), "{never}");
    }
    assert!(HostUnderlay::awaited(Some("host-a.example.com"), None).is_err());
}

#[test]
fn only_stable_addresses_are_chosen() {
    for (net, flags) in [
        ("2001:db8::99/64", Flags::Secondary),
        ("2001:db8::99/64", Flags::Permanent | Flags::Deprecated),
        ("2001:db8::99/64", Flags::Permanent | Flags::Tentative),
        ("2001:db8::99/128", Flags::Permanent),
        ("192.0.2.99/24", Flags::Permanent | Flags::Secondary),
        ("192.0.2.99/24", Flags::Deprecated),
        ("192.0.2.99/32", Flags::Permanent),
    ] {
        let unstable = address(ETH0, net, flags);
        let bad = unstable.net.addr();
        let mut host = host();
        host.addresses.retain(|a| a.net.addr().is_ipv6() == bad.is_ipv6());
        host.addresses.insert(0, unstable);
        host.addresses.push(unstable);
        host.routes.iter_mut().for_each(|route| route.source = Some(bad));
        host.routes.retain(|route| route.destination.addr().is_ipv6() == bad.is_ipv6());
        let stable = if bad.is_ipv6() { "2001:db8::2" } else { "192.0.2.2" };
        // A stored state may have it.
        for last in [None, Some(&HostUnderlay::absent(bad, 1500))] {
            for advertise in [None, Some("eth0")] {
                assert_eq!(host.vtep(advertise, last, &[]), stable, "{net} {flags:?}");
            }
        }
        let running = host.find(Some("eth0"), None, &[]).unwrap();
        host.remove(stable);
        assert!(host.find(Some("eth0"), Some(&running), &[]).is_err(), "{net} {flags:?}");
        let named = host.find(Some(&bad.to_string()), None, &[]);
        assert_eq!(named.is_ok(), !flags.contains(Flags::Tentative), "{net} {flags:?}");
    }
}

#[test]
fn a_host_address_without_a_subnet_beside_it_is_the_hosts_own() {
    let mut host = host();
    host.remove("192.0.2.2");
    host.addresses.extend([fixed(ETH0, "203.0.113.7/32"), fixed(ETH0, "203.0.113.8/32")]);
    assert_eq!(host.vtep(None, None, &[]), "203.0.113.7");
    host.addresses.push(fixed(LO, "203.0.113.9/32"));
    host.routes[1].source = Some(ip("203.0.113.9"));
    assert_eq!(host.vtep(None, None, &[]), "203.0.113.9");
}

#[test]
fn a_running_daemon_follows_the_address_of_its_interface() {
    let mut host = host();
    let before = host.find(Some("eth0"), None, &[]).unwrap();
    let follow = |host: &InterfaceSnapshot, advertise| host.vtep(advertise, Some(&before), &["192.0.2.9"]);
    // The address stays, whatever else the interface has.
    host.addresses.insert(0, fixed(ETH0, "192.0.2.1/24"));
    assert_eq!([None, Some("eth0")].map(|a| follow(&host, a)), ["192.0.2.2"; 2]);
    host.remove("192.0.2.2");
    assert_eq!([None, Some("eth0")].map(|a| follow(&host, a)), ["192.0.2.1"; 2]);
    assert!(follow(&host, Some("192.0.2.2")).contains("does not have"), "the address is named");
    host.remove("192.0.2.1");
    assert!(follow(&host, Some("eth0")).contains("eth0 has no stable IPv4 address"));
    host.remove("198.51.100.3");
    assert!(follow(&host, None).contains("no IPv4 default route"), "its peers have no IPv6");
}

#[test]
fn a_deprecated_address_stays_until_there_is_a_better_one() {
    let mut host = host();
    host.remove("192.0.2.2");
    let before = host.find(Some("eth0"), None, &[]).unwrap();
    host.addresses[2].flags = Flags::Deprecated;
    let follow = |host: &InterfaceSnapshot| {
        [None, Some("eth0")].map(|advertise| host.vtep(advertise, Some(&before), &["2001:db8::9"]))
    };
    assert_eq!(follow(&host), ["2001:db8::2"; 2]);
    host.addresses.push(address(ETH0, "2001:db8:2::2/64", Flags::empty()));
    assert_eq!(follow(&host), ["2001:db8:2::2"; 2]);
}

#[test]
fn a_running_daemon_follows_the_default_route_unless_its_peers_are_elsewhere() {
    let mut host = host();
    let before = host.find(None, None, &[]).unwrap();
    let (on_lan, far) = (["192.0.2.9"], ["203.0.113.9"]);
    host.routes[0].metric = 50;
    assert_eq!(host.vtep(None, Some(&before), &on_lan), "192.0.2.2");
    assert_eq!(host.vtep(None, Some(&before), &far), "198.51.100.3");
    assert_eq!(host.vtep(None, Some(&before), &[]), "198.51.100.3");
    // A static address and its routes stay when the cable is pulled.
    host.routes[0].metric = 200;
    host.links[1].carrier = false;
    assert_eq!(host.vtep(None, Some(&before), &on_lan), "198.51.100.3");
    assert!(host.vtep(Some("eth0"), Some(&before), &on_lan).contains("has no carrier"));
    assert_eq!(host.vtep(Some("eth0"), Some(&before), &[]), "192.0.2.2", "nothing is lost");
}

#[test]
fn the_mtu_is_that_of_the_way_and_not_of_the_loopback() {
    let mut host = host();
    host.addresses.extend([fixed(LO, "203.0.113.7/32"), fixed(LO, "2001:db8:7::1/128")]);
    let mtu = |host: &InterfaceSnapshot, ip| host.find(Some(ip), None, &[]).unwrap().mtu;
    assert_eq!(mtu(&host, "203.0.113.7"), 1500);
    assert_eq!(mtu(&host, "2001:db8:7::1"), 1500);
    assert_eq!(host.find(Some("203.0.113.7"), None, &["198.51.100.9"]).unwrap().mtu, 9000);
    // Without default routes: the smallest, except that of the containers' own interface.
    host.links.push(link(OTHER, HOST_TAP_NAME, 1280));
    host.set_routes(&[route("198.51.100.0/24", ETH1, 0), route("10.0.0.0/8", OTHER, 0)]);
    assert_eq!(mtu(&host, "203.0.113.7"), 9000);
    host.routes.push(route("192.0.2.0/24", ETH0, 0));
    assert_eq!(mtu(&host, "203.0.113.7"), 1500);
    host.set_routes(&[]);
    assert_eq!(mtu(&host, "203.0.113.7"), u16::MAX, "nothing is known");
    let last = HostUnderlay::absent(ip("203.0.113.7"), 1400);
    assert_eq!(host.find(Some("203.0.113.7"), Some(&last), &[]).unwrap().mtu, 1400);
}

#[test]
fn an_interface_that_leads_to_no_peer_does_not_raise_the_mtu() {
    let mut host = host();
    host.links.push(link(OTHER, "d0", 9000));
    host.addresses.extend([fixed(OTHER, "2001:db8:1::1/128"), fixed(OTHER, "203.0.113.1/28")]);
    let own = ["2001:db8:1::1/128", "fe80::/64", "203.0.113.0/28"].map(|to| route(to, OTHER, 0));
    host.set_routes(&[&host.routes[..], &own].concat());
    let mtu = |host: &InterfaceSnapshot, ip, peers: &[&str]| host.find(Some(ip), None, peers).unwrap().mtu;
    assert_eq!(mtu(&host, "2001:db8:1::1", &[]), 1500);
    assert_eq!(mtu(&host, "2001:db8:1::1", &["2001:db8:1::2"]), 1500);
    assert_eq!(mtu(&host, "203.0.113.1", &["203.0.113.2"]), 9000);
    assert_eq!(mtu(&host, "203.0.113.1", &["203.0.113.99"]), 1500);
    // Another table leads there by the interface itself, which counts only if a policy rule selects that table.
    let of_other_table = route("0.0.0.0/0", OTHER, 0);
    host.all_routes.push(of_other_table);
    assert_eq!(mtu(&host, "203.0.113.1", &["203.0.113.99"]), 1500);
    let by_rule = host.mtu(ip("203.0.113.1"), &host.links[3], &[ip("203.0.113.99")], &|_, _| Some(of_other_table));
    assert_eq!(by_rule, Some(9000));
    host.links[3].mtu = 1280;
    assert_eq!(mtu(&host, "2001:db8:1::1", &[]), 1280, "a VPN without its routes");
}

#[test]
fn the_mtu_of_a_route_counts_where_it_is_below_that_of_its_interface() {
    let mut host = host();
    host.addresses.push(fixed(LO, "203.0.113.7/32"));
    let routes = [("0.0.0.0/0", 1400), ("192.0.2.0/24", 1460), ("192.0.2.77/32", 9000), ("::/0", 1480)];
    host.set_routes(&routes.map(|(to, mtu)| KernelRoute { mtu: Some(mtu), ..route(to, ETH0, 0) }));
    let mtu = |ip, peers: &[&str]| host.find(Some(ip), None, peers).unwrap().mtu;

    assert_eq!(mtu("192.0.2.2", &["198.18.0.1"]), 1400);
    assert_eq!(mtu("192.0.2.2", &["198.18.0.1", "192.0.2.3"]), 1460);
    assert_eq!(mtu("192.0.2.2", &["192.0.2.77"]), 1500);
    assert_eq!(mtu("2001:db8::2", &[]), 1480);
    assert_eq!([mtu("203.0.113.7", &[]), mtu("203.0.113.7", &["192.0.2.3"])], [1400, 1460]);
}

#[test]
fn a_hidden_host_without_a_route_is_not_told_to_advertise() {
    let mut host = host();
    host.routes.clear();
    let refusal = |is_hidden| {
        let selection = VtepSelection { advertise: None, public: None, is_hidden, last: None, peers: &[] };
        host.select(&selection, &|_, _| None).unwrap_err().to_string()
    };

    assert!(refusal(false).contains("--advertise"));
    assert!(refusal(true).ends_with("connect it to a network"), "{}", refusal(true));
}
