//! The underlay: this host's VTEP, and the MTU of its interface.

use std::net::IpAddr;

use ipnet::IpNet;

use super::error::Error;
use super::netlink::{Address, Link, Netlink, Route};

/// The interface by which a host's own programs reach containers.
pub const HOST_PORT: &str = "vxmesh0";

/// This host's VTEP and the interface that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// The VTEP.
    pub vtep: IpAddr,
    /// The interface's name.
    pub interface: String,
    /// The interface's MTU in bytes.
    pub mtu: u16,
}

/// The kernel's tables.
#[derive(Debug)]
struct Interfaces {
    links: Vec<Link>,
    addresses: Vec<Address>,
    routes: Vec<Route>,
}

/// Finds the VTEP: the address given, the first of the interface given, or
/// that of the default route.
pub fn discover(netlink: &Netlink, advertise: Option<&str>) -> Result<Underlay, Error> {
    let host = Interfaces::read(netlink)?;
    match advertise {
        None => host.by_default_route(),
        Some(text) => match text.parse() {
            Ok(ip) => host.by_address(ip),
            Err(_) => host.by_interface(text, None),
        },
    }
}

/// Finds the VTEP of a running daemon: the same address while this host has it, or else another one
/// of the same interface and family, if the configuration names no address.
pub fn follow(
    netlink: &Netlink,
    before: &Underlay,
    advertise: Option<&str>,
) -> Result<Underlay, Error> {
    Interfaces::read(netlink)?.follow(before, advertise)
}

/// The destinations of this host's own routes, without default routes. After the loss of the daemon's state, routes to
/// its networks are still there, and must not prevent that these are created again.
pub fn host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.routes()?)
}

/// As [`host_routes`], for all routing tables.
pub fn all_host_routes(netlink: &Netlink) -> Result<Vec<IpNet>, Error> {
    destinations(netlink, netlink.all_routes()?)
}

fn destinations(netlink: &Netlink, mut routes: Vec<Route>) -> Result<Vec<IpNet>, Error> {
    for ours in netlink.links()?.into_iter().filter(Link::is_ours) {
        routes.retain(|route| route.index != Some(ours.index));
    }
    Ok(routes.iter().map(|route| route.destination).filter(|net| net.prefix_len() > 0).collect())
}

impl Interfaces {
    fn read(netlink: &Netlink) -> Result<Interfaces, Error> {
        Ok(Interfaces {
            links: netlink.links()?,
            addresses: netlink.addresses()?,
            routes: netlink.routes()?,
        })
    }

    fn follow(&self, before: &Underlay, advertise: Option<&str>) -> Result<Underlay, Error> {
        let named = advertise.is_some_and(|text| text.parse::<IpAddr>().is_ok());
        if named || self.addresses.iter().any(|a| a.net.addr() == before.vtep) {
            return self.by_address(before.vtep);
        }
        self.by_interface(&before.interface, Some(before.vtep.is_ipv6()))
    }

    fn by_address(&self, ip: IpAddr) -> Result<Underlay, Error> {
        let Some(address) = self.addresses.iter().find(|a| a.net.addr() == ip) else {
            let own: Vec<String> = self
                .addresses
                .iter()
                .filter(|a| a.global)
                .map(|a| a.net.addr().to_string())
                .collect();
            return Err(Error::invalid(format!(
                "this host does not have the address {ip} to advertise: it has {}",
                if own.is_empty() { "none".to_owned() } else { own.join(", ") }
            )));
        };
        self.underlay(ip, address.index)
    }

    fn by_interface(&self, name: &str, ipv6: Option<bool>) -> Result<Underlay, Error> {
        let Some(link) = self.links.iter().find(|l| l.name == name) else {
            let names: Vec<&str> = self.links.iter().map(|l| l.name.as_str()).collect();
            return Err(Error::invalid(format!(
                "{name:?} to advertise is neither an address nor an interface of this host: it has {}",
                names.join(", ")
            )));
        };
        let family = match ipv6 {
            None => "",
            Some(false) => "IPv4 ",
            Some(true) => "IPv6 ",
        };
        match self.first_address(link.index, ipv6) {
            Some(ip) => self.underlay(ip, link.index),
            None => Err(Error::invalid(format!(
                "interface {name} has no {family}address to advertise: give it one, or advertise another"
            ))),
        }
    }

    /// The default route with the lowest metric, IPv4 before IPv6.
    fn by_default_route(&self) -> Result<Underlay, Error> {
        let mut defaults: Vec<&Route> =
            self.routes.iter().filter(|r| r.destination.prefix_len() == 0).collect();
        defaults.sort_by_key(|r| (r.destination.addr().is_ipv6(), r.metric));
        for route in defaults {
            let Some(index) = route.index else { continue };
            let ipv6 = route.destination.addr().is_ipv6();
            if let Some(ip) = route.source.or_else(|| self.first_address(index, Some(ipv6))) {
                return self.underlay(ip, index);
            }
        }
        Err(Error::invalid(
            "this host has no default route to find its underlay address by: give --advertise with an address or an interface",
        ))
    }

    fn first_address(&self, index: u32, ipv6: Option<bool>) -> Option<IpAddr> {
        let fits = |a: &&Address| {
            a.index == index && a.global && ipv6.is_none_or(|ipv6| a.net.addr().is_ipv6() == ipv6)
        };
        let candidates = self.addresses.iter().filter(fits).map(|a| a.net.addr());
        candidates.min_by_key(IpAddr::is_ipv6)
    }

    fn underlay(&self, vtep: IpAddr, index: u32) -> Result<Underlay, Error> {
        let Some(link) = self.link(index) else {
            return Err(Error::Failed(format!("the interface of {vtep} is gone: try again")));
        };
        let way = if link.dead_end { self.way(vtep.is_ipv6()) } else { None };
        let mtu = u16::try_from(way.unwrap_or(link).mtu).unwrap_or(u16::MAX);
        Ok(Underlay { vtep, interface: link.name.clone(), mtu })
    }

    fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    /// The interface by which packets leave a host whose VTEP is on none of them: that of the default route, or the one
    /// with the smallest MTU among those that have routes.
    fn way(&self, ipv6: bool) -> Option<&Link> {
        let of_family = |r: &&Route| r.destination.addr().is_ipv6() == ipv6;
        let routes = self.routes.iter().filter(of_family);
        let ways = routes.filter_map(|route| Some((route, self.link(route.index?)?)));
        let ways = ways.filter(|(_, link)| !link.dead_end && link.name != HOST_PORT);
        let rank = |(route, link): &(&Route, &Link)| match route.destination.prefix_len() {
            0 => (false, route.metric),
            _ => (true, link.mtu),
        };
        ways.min_by_key(rank).map(|(_, link)| link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Interfaces {
        let link = |index, name: &str, mtu| Link {
            index,
            name: name.into(),
            mac: None,
            mtu,
            up: true,
            operational: true,
            dead_end: name == "lo",
            alias: None,
        };
        let address =
            |index, net: &str, global| Address { index, net: net.parse().unwrap(), global };
        let route = |to: &str, index, metric| Route {
            destination: to.parse().unwrap(),
            index: Some(index),
            source: None,
            metric,
        };
        Interfaces {
            links: vec![link(1, "lo", 65536), link(2, "eth0", 1500), link(3, "eth1", 9000)],
            addresses: vec![
                address(1, "127.0.0.1/8", false),
                address(2, "fe80::1/64", false),
                address(2, "2001:db8::2/64", true),
                address(2, "192.0.2.2/24", true),
                address(3, "198.51.100.3/24", true),
            ],
            routes: vec![
                route("0.0.0.0/0", 3, 200),
                route("0.0.0.0/0", 2, 100),
                route("::/0", 2, 1),
            ],
        }
    }

    #[test]
    fn the_default_route_of_lowest_metric_names_the_vtep() {
        let found = host().by_default_route().unwrap();
        assert_eq!(
            (found.vtep.to_string().as_str(), found.interface.as_str()),
            ("192.0.2.2", "eth0")
        );
        let mut host = host();
        host.routes.retain(|r| r.destination.addr().is_ipv6());
        assert_eq!(host.by_default_route().unwrap().vtep.to_string(), "2001:db8::2");
        host.routes.clear();
        assert!(host.by_default_route().unwrap_err().to_string().contains("--advertise"));
    }

    #[test]
    fn an_address_or_an_interface_can_be_advertised() {
        let found = host().by_interface("eth1", None).unwrap();
        assert_eq!((found.vtep.to_string().as_str(), found.mtu), ("198.51.100.3", 9000));
        let message = host().by_address("203.0.113.1".parse().unwrap()).unwrap_err().to_string();
        assert!(message.contains("it has 2001:db8::2, 192.0.2.2, 198.51.100.3"), "{message}");
        assert!(host().by_interface("lo", None).is_err(), "no global address");
    }

    #[test]
    fn the_mtu_is_that_of_the_way_and_not_of_the_loopback() {
        let mut host = host();
        let on_lo = |net: &str| Address { index: 1, net: net.parse().unwrap(), global: true };
        host.addresses.extend([on_lo("203.0.113.7/32"), on_lo("2001:db8:7::1/128")]);
        let mtu = |host: &Interfaces, ip: &str| host.by_address(ip.parse().unwrap()).unwrap().mtu;
        assert_eq!(mtu(&host, "203.0.113.7"), 1500);
        assert_eq!(mtu(&host, "2001:db8:7::1"), 1500);
        // Without default routes: the smallest, except that of the containers' own interface.
        host.links.push(Link {
            index: 4,
            name: HOST_PORT.into(),
            mtu: 1280,
            ..host.links[1].clone()
        });
        let route = |to: &str, index| Route {
            destination: to.parse().unwrap(),
            index: Some(index),
            source: None,
            metric: 0,
        };
        host.routes = vec![route("198.51.100.0/24", 3), route("10.0.0.0/8", 4)];
        assert_eq!(mtu(&host, "203.0.113.7"), 9000);
        host.routes.push(route("192.0.2.0/24", 2));
        assert_eq!(mtu(&host, "203.0.113.7"), 1500);
        host.routes.clear();
        assert_eq!(mtu(&host, "203.0.113.7"), u16::MAX, "nothing is known");
    }

    #[test]
    fn a_running_daemon_follows_the_address_of_its_interface() {
        let mut host = host();
        let before = host.by_interface("eth0", None).unwrap();
        let vtep = |found: Result<Underlay, Error>| found.unwrap().vtep.to_string();
        // The address stays, whatever else the interface has.
        host.addresses
            .insert(0, Address { index: 2, net: "192.0.2.1/24".parse().unwrap(), global: true });
        assert_eq!(vtep(host.follow(&before, None)), "192.0.2.2");
        host.addresses.retain(|a| a.net.addr() != before.vtep);
        assert_eq!(vtep(host.follow(&before, None)), "192.0.2.1");
        assert_eq!(vtep(host.follow(&before, Some("eth0"))), "192.0.2.1");
        assert!(host.follow(&before, Some("192.0.2.2")).is_err(), "the address is named");
        host.addresses.remove(0);
        let problem = host.follow(&before, None).unwrap_err().to_string();
        assert!(problem.contains("eth0 has no IPv4 address"), "{problem}");
    }
}
