//! Chooses the VTEP address that this host advertises.
//!
//! Firewalls, `join` lists and hosts that are off know that address, so it must be a stable one. An address that
//! `--advertise` names counts whatever it is. Behind 1:1 NAT, the same rules choose the address of `--listen`.

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_route::address::AddressHeaderFlags as Flags;

use super::interfaces::InterfaceSnapshot;
use super::mtu::RouteLookup;
use crate::host::error::Error;
use crate::host::net::netlink::KernelAddress;

/// The MTU of a host that has never had an address: Ethernet's.
const DEFAULT_UNDERLAY_MTU: u16 = 1500;

/// The address that this host binds, and the interface that has it. Without NAT, that is its VTEP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostUnderlay {
    pub vtep: IpAddr,
    /// The prefix length that the interface has for it.
    pub prefix_len: Option<u8>,
    /// The interface's name. Empty if the host has not had the VTEP since the daemon's start.
    pub interface: String,
    /// The MTU towards other hosts, in bytes.
    pub mtu: u16,
    /// This host's floating /32 and /128 addresses. Once the interface has lost its own address, nothing else tells
    /// them from the /32 that some clouds give a host.
    pub floating: Vec<IpAddr>,
}

impl HostUnderlay {
    /// An underlay that the host does not have at present.
    pub(crate) fn absent(vtep: IpAddr, mtu: u16) -> HostUnderlay {
        HostUnderlay { vtep, prefix_len: None, interface: String::new(), mtu, floating: Vec::new() }
    }

    /// What a daemon starts with while the host has no address to advertise. Other hosts know the last address, and
    /// containers have its MTU. Fails if `advertise` can never appear.
    pub(crate) fn awaited(advertise: Option<&str>, last: Option<&HostUnderlay>) -> Result<HostUnderlay, Error> {
        let named = advertise.map(|text| check_named(text, ADVERTISE)).transpose()?.flatten();
        let vtep = named.or(last.map(|last| last.vtep)).unwrap_or(Ipv4Addr::LOCALHOST.into());
        Ok(HostUnderlay::absent(vtep, last.map_or(DEFAULT_UNDERLAY_MTU, |last| last.mtu)))
    }

    /// As [`HostUnderlay::awaited`], for `--listen`. The public address stands in for that of an interface.
    pub(crate) fn awaited_behind(
        public: IpAddr,
        listen: &str,
        last: Option<&HostUnderlay>,
    ) -> Result<HostUnderlay, Error> {
        let vtep = check_named(listen, LISTEN)?.unwrap_or(public);
        Ok(HostUnderlay::absent(vtep, last.map_or(DEFAULT_UNDERLAY_MTU, |last| last.mtu)))
    }
}

/// The option that names the address, as messages speak of it.
#[derive(Clone, Copy, Debug)]
struct AddressOption {
    flag: &'static str,
    purpose: &'static str,
}

const ADVERTISE: AddressOption = AddressOption { flag: "--advertise", purpose: "to advertise" };
const LISTEN: AddressOption = AddressOption { flag: "--listen", purpose: "to listen on" };

/// What the choice depends on, besides the kernel's tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VtepSelection<'a> {
    /// `--advertise`, or `--listen` if there is a `public` address: an address or an interface.
    pub(crate) advertise: Option<&'a str>,
    /// What other hosts know in place of the chosen address: that of 1:1 NAT, or a hidden host's name.
    pub(crate) public: Option<IpAddr>,
    /// Whether the host is behind NAT. It then takes no `--advertise`.
    pub(crate) is_hidden: bool,
    /// The underlay so far, also from before a restart.
    pub(crate) last: Option<&'a HostUnderlay>,
    /// The other VTEPs.
    pub(crate) peers: &'a [IpAddr],
}

impl VtepSelection<'_> {
    fn option(&self) -> AddressOption {
        if self.public.is_some() { LISTEN } else { ADVERTISE }
    }

    /// A remedy by an option. A hidden host has none.
    fn or_give(&self, what: &str) -> String {
        if self.is_hidden { String::new() } else { format!(", or specify {what}") }
    }

    /// Whether the address must be IPv6, or must not. A host keeps the family that it shares with peers: at boot, SLAAC
    /// is often faster than DHCP.
    fn needs_ipv6(&self) -> Option<bool> {
        if let Some(public) = self.public {
            return Some(public.is_ipv6());
        }
        let ipv6 = self.last?.vtep.is_ipv6();
        let shares_family = self.peers.iter().any(|peer| peer.is_ipv6() == ipv6);
        if shares_family { Some(ipv6) } else { None }
    }

    /// The family for a sentence, with a trailing space.
    fn family(&self) -> &'static str {
        self.needs_ipv6().map_or("", |ipv6| if ipv6 { "IPv6 " } else { "IPv4 " })
    }

    /// Whether this run of the daemon has had the last address.
    fn is_running(&self) -> bool {
        self.last.is_some_and(|last| !last.interface.is_empty())
    }
}

/// The remedy if `text` looks like a DNS name. A VLAN's name has a dot too, but ends with a number.
fn dns_name_remedy(text: &str, flag: &str) -> Option<String> {
    let (_, last) = text.rsplit_once('.')?;
    if !last.starts_with(|c: char| c.is_ascii_alphabetic()) || text.contains([':', '/']) {
        return None;
    }
    Some(format!(
        "{flag} does not accept a DNS name, so specify an address or an interface; other hosts can still use the name \
         to join"
    ))
}

/// Returns the address if `text` is one. Fails if no host can ever have an address or an interface like that.
fn check_named(text: &str, AddressOption { flag, purpose }: AddressOption) -> Result<Option<IpAddr>, Error> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST {
            return Err(Error::invalid(format!(
                "the address {ip} {purpose} is not a unicast address: set {flag} to one of this host's addresses or \
                 interfaces"
            )));
        }
        return Ok(Some(ip));
    }

    // As dev_valid_name() in the kernel. Digits and dots alone are a mistyped address.
    let is_name = text.len() < libc::IFNAMSIZ
        && !text.contains(|c: char| c == '/' || c == ':' || c.is_whitespace())
        && !text.chars().all(|c| c.is_ascii_digit() || c == '.');
    if !is_name {
        let remedy =
            dns_name_remedy(text, flag).unwrap_or_else(|| format!("set {flag} to a value such as 192.0.2.1 or eth0"));
        return Err(Error::invalid(format!(
            "the value {text:?} {purpose} is neither an address nor an interface name: {remedy}"
        )));
    }
    Ok(None)
}

impl InterfaceSnapshot {
    /// Chooses this host's VTEP address, and finds its interface and the MTU towards other hosts. The user may name an
    /// address or an interface; otherwise the default route decides. If there are other VTEPs to reach, the interface
    /// must have a carrier.
    pub(super) fn select(&self, selection: &VtepSelection, look_up: RouteLookup<'_>) -> Result<HostUnderlay, Error> {
        let address = match selection.advertise {
            Some(text) => match text.parse() {
                Ok(ip) => self.by_address(ip, selection)?,
                Err(_) => self.by_interface(text, selection)?,
            },
            None => self.by_default_route(selection)?,
        };
        let vtep = address.net.addr();
        let Some(link) = self.link(address.index) else {
            return Err(Error::conflict(format!("the interface with address {vtep} no longer exists")));
        };

        if !link.carrier && !selection.peers.is_empty() {
            return Err(no_carrier(&link.name, vtep, selection));
        }

        // The routes to the peers give the MTU. While there are none, keep the previous MTU, or take the interface's.
        let last_mtu = selection.last.map(|last| u32::from(last.mtu));
        let mtu = self.mtu(vtep, link, selection.peers, look_up).or(last_mtu).unwrap_or(link.mtu);
        // Remember the /32 and /128 that keepalived or kube-vip move between hosts, so that a later choice does not
        // mistake one for the host's own address.
        let floating = self.addresses.iter().filter(|address| self.is_floating_address(address, selection));
        Ok(HostUnderlay {
            vtep,
            prefix_len: Some(address.net.prefix_len()),
            interface: link.name.clone(),
            mtu: u16::try_from(mtu).unwrap_or(u16::MAX),
            floating: floating.map(|address| address.net.addr()).collect(),
        })
    }

    /// Finds the address that the user has named among those of this host. Fails with advice if the host lacks it, or
    /// if duplicate address detection has failed or not ended.
    fn by_address(&self, ip: IpAddr, selection: &VtepSelection) -> Result<&KernelAddress, Error> {
        let AddressOption { flag, purpose } = selection.option();
        let why = match self.address(ip) {
            Some(address) if address.flags.contains(Flags::DadFailed) => {
                format!(
                    "the address {ip} {purpose} is also in use by another machine: change the address on one of them"
                )
            }
            Some(address) if address.flags.contains(Flags::Tentative) => {
                format!("the address {ip} {purpose} is still tentative: check whether its interface has a carrier")
            }
            Some(address) => return Ok(address),
            None => {
                let own = self.addresses.iter().filter(|a| a.global);
                let own: Vec<String> = own.map(|a| a.net.addr().to_string()).collect();
                let behind_nat = match selection.public {
                    None => "; if the address is forwarded to this host by NAT, add --listen with the local interface",
                    Some(_) => "",
                };
                format!(
                    "this host does not have the address {ip} {purpose} (it has {}): add the address, or use a \
                     different {flag}{behind_nat}",
                    if own.is_empty() { "none".to_owned() } else { own.join(", ") }
                )
            }
        };
        Err(Error::conflict(why))
    }

    fn by_interface(&self, name: &str, selection: &VtepSelection) -> Result<&KernelAddress, Error> {
        let AddressOption { flag, purpose } = selection.option();
        // The sentence lists no interfaces: it would change with each container of Docker's bridge.
        let Some(link) = self.links.iter().find(|l| l.name == name) else {
            let remedy = dns_name_remedy(name, flag)
                .unwrap_or_else(|| format!("bring it up, or set {flag} to an interface listed by `ip link`"));
            return Err(Error::conflict(format!("this host has no interface {name} {purpose}: {remedy}")));
        };

        let stable = self.stable_address(link.index, selection.needs_ipv6(), selection);
        let address = stable.or_else(|| self.last_address(selection).filter(|last| last.index == link.index));
        address.ok_or_else(|| {
            Error::conflict(format!(
                "interface {name} has no stable {}address {purpose} (temporary, deprecated and floating addresses are \
                 skipped): add one, or specify an address with {flag}",
                selection.family()
            ))
        })
    }

    /// Chooses the VTEP address if the user has named none: that of the default route with a carrier and the lowest
    /// metric, IPv4 before IPv6. `last` is the address that was in use so far.
    fn by_default_route(&self, selection: &VtepSelection) -> Result<&KernelAddress, Error> {
        let last = self.last_address(selection);
        let connected_last = last.filter(|address| self.has_carrier(address.index));

        // A VPN that takes over the default route must not take a host away from its peers on the LAN.
        if let Some(address) = connected_last
            && selection.is_running()
            && self.is_stable(address, selection)
            && self.leads_to_any(address.index, selection.peers)
        {
            return Ok(address);
        }

        let best = self.best_default_source(selection);
        let connected_best = best.filter(|address| self.has_carrier(address.index));
        // Without any default route, the last address still reaches its LAN.
        connected_best.or(connected_last).or(best).or(last).ok_or_else(|| {
            Error::conflict(format!(
                "this host has no {}default route through an interface with a stable address: connect it to a \
                 network{}",
                selection.family(),
                selection.or_give("--advertise with an address or an interface")
            ))
        })
    }

    /// Whether the route to one of the peers leaves by this interface.
    fn leads_to_any(&self, index: u32, peers: &[IpAddr]) -> bool {
        peers.iter().filter_map(|peer| self.link_towards(*peer)).any(|link| link.index == index)
    }

    /// The stable source address of the best default route that has one.
    fn best_default_source(&self, selection: &VtepSelection) -> Option<&KernelAddress> {
        let mut candidates = Vec::new();
        for route in self.routes.iter().filter(|route| route.destination.prefix_len() == 0) {
            let is_ipv6 = route.destination.addr().is_ipv6();
            if selection.needs_ipv6().is_some_and(|needs_ipv6| needs_ipv6 != is_ipv6) {
                continue;
            }
            let Some(index) = route.index else { continue };

            let preferred_source = route.source.and_then(|ip| self.address(ip));
            let stable_source = preferred_source.filter(|address| self.is_stable(address, selection));
            if let Some(address) = stable_source.or_else(|| self.stable_address(index, Some(is_ipv6), selection)) {
                // The lowest rank wins: a carrier first, then IPv4, then the metric.
                let rank = (!self.has_carrier(index), is_ipv6, route.metric);
                candidates.push((rank, address));
            }
        }

        candidates.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, address)| address)
    }

    /// The address so far, if the host has it. One that is deprecated while in use is better than none.
    fn last_address(&self, selection: &VtepSelection) -> Option<&KernelAddress> {
        // A hidden host takes its cluster's family when it joins.
        let last = selection.last?.vtep;
        let fits = selection.public.is_none_or(|public| public.is_ipv6() == last.is_ipv6());
        let address = self.address(last).filter(|a| a.global && fits)?;
        let in_use = selection.is_running() && !address.flags.contains(Flags::Tentative);
        if in_use || self.is_stable(address, selection) { Some(address) } else { None }
    }

    /// A stable address of an interface: IPv4 before IPv6, then the one so far, then the oldest.
    fn stable_address(&self, index: u32, ipv6: Option<bool>, selection: &VtepSelection) -> Option<&KernelAddress> {
        let candidates = self.addresses.iter().filter(|address| {
            let has_family = ipv6.is_none_or(|ipv6| address.net.addr().is_ipv6() == ipv6);
            address.index == index && has_family && self.is_stable(address, selection)
        });
        let (v6, v4): (Vec<&KernelAddress>, Vec<&KernelAddress>) =
            candidates.partition(|address| address.net.addr().is_ipv6());

        let last = selection.last.map(|last| last.vtep);
        // The kernel lists IPv4 addresses oldest first, and IPv6 addresses newest first.
        let by_age = v4.into_iter().chain(v6.into_iter().rev());
        by_age.min_by_key(|address| (address.net.addr().is_ipv6(), Some(address.net.addr()) != last))
    }

    fn is_stable(&self, address: &KernelAddress, selection: &VtepSelection) -> bool {
        is_preferred(address) && !self.is_floating_address(address, selection)
    }

    /// Whether an address is a static /32 or /128 beside an address with a subnet, as keepalived and kube-vip add them.
    /// Alone, it is the host's own: a VPN's, a routed host's, or that of a cloud such as GCE.
    fn is_floating_address(&self, address: &KernelAddress, selection: &VtepSelection) -> bool {
        if !is_host_prefix(address) || !address.flags.contains(Flags::Permanent) {
            return false;
        }

        let ip = address.net.addr();
        let was_floating = selection.last.is_some_and(|last| last.floating.contains(&ip));
        let mut siblings = self
            .addresses
            .iter()
            .filter(|other| other.index == address.index && other.net.addr().is_ipv6() == ip.is_ipv6());
        was_floating || siblings.any(|other| !is_host_prefix(other) && is_preferred(other))
    }
}

/// The error for a VTEP address whose interface cannot reach other hosts.
fn no_carrier(interface: &str, vtep: IpAddr, selection: &VtepSelection) -> Error {
    let other_remedy = selection.or_give(&format!("another {}", selection.option().flag));
    Error::conflict(format!(
        "interface {interface}, which has this host's address {vtep}, is down or has no carrier: connect \
         it{other_remedy}"
    ))
}

/// Whether an address is a /32 or a /128.
fn is_host_prefix(address: &KernelAddress) -> bool {
    address.net.prefix_len() == address.net.max_prefix_len()
}

/// Whether an address is global, and not temporary (RFC 8981), deprecated, tentative or a static secondary.
fn is_preferred(address: &KernelAddress) -> bool {
    let flags = address.flags;
    // A secondary with a lease is the host's own: it came back after the kernel had promoted a floating address.
    let is_lease = address.net.addr().is_ipv4() && !flags.contains(Flags::Permanent);
    address.global
        && !flags.intersects(Flags::Deprecated | Flags::Tentative | Flags::DadFailed)
        && (is_lease || !flags.contains(Flags::Secondary))
}
