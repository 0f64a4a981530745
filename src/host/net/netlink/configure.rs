//! Brings a container's interface up: link settings, sysctls, addresses and default routes, in that order.

use std::net::IpAddr;
use std::{fs, io};

use ipnet::IpNet;
use rtnetlink::LinkUnspec;

use super::routes::DefaultRoutePriority;
use super::{InterfaceSetup, KernelLink, Netlink};
use crate::host::error::Error;

impl Netlink {
    /// Configures an interface, which keeps up to `queue` frames for the worker, and sets it up. Call this on a thread
    /// in the interface's namespace, because /proc/sys/net shows the calling thread's namespace.
    pub fn configure(&self, setup: &InterfaceSetup, queue: u32) -> Result<(), Error> {
        self.configure_container(setup, queue, DefaultRoutePriority::Sole)
    }

    /// As [`Netlink::configure`], for an interface that may not be its namespace's only one.
    pub(crate) fn configure_container(
        &self,
        setup: &InterfaceSetup,
        queue: u32,
        priority: DefaultRoutePriority,
    ) -> Result<(), Error> {
        let link = self.prepare(setup, queue)?;
        sysctls(setup);
        self.without_qdisc(&link);
        let up = LinkUnspec::new_with_ifindex(link.index).up().build();
        self.change(up, format!("cannot bring {} up", setup.ifname))?;
        for address in &setup.addresses {
            self.add_address(&link, *address)?;
        }
        for gateway in &setup.gateways {
            self.add_default_route(&link, *gateway, priority)?;
        }
        Ok(())
    }

    /// Restores the addresses and routes that a container's interface has lost by going down, as
    /// [`Netlink::configure_container`] had set them. `default_route` is `None` if another interface is to have that.
    pub(crate) fn restore_container(
        &self,
        link: &KernelLink,
        addresses: &[IpNet],
        gateways: &[IpAddr],
        default_route: Option<DefaultRoutePriority>,
    ) -> Result<(), Error> {
        let present = self.addresses()?;
        for address in addresses {
            if !present.iter().any(|other| other.index == link.index && other.net.addr() == address.addr()) {
                self.add_address(link, *address)?;
            }
        }

        let Some(priority) = default_route else { return Ok(()) };
        for gateway in gateways {
            self.add_default_route(link, *gateway, priority)?;
        }
        Ok(())
    }
}

/// Configures IPv6 on a container's interface: our addresses and no others. Changes nothing where
/// the kernel has no IPv6 or /proc/sys is read-only.
fn sysctls(setup: &InterfaceSetup) {
    let ifname = &setup.ifname;
    set_ipv6_sysctl(ifname, "accept_ra", "0");
    set_ipv6_sysctl(ifname, "accept_dad", "0");
    if setup.addresses.is_empty() {
        // No link-local address either: the VM behind the TAP has the one of this MAC.
        set_ipv6_sysctl(ifname, "addr_gen_mode", "1");
    }
    if setup.addresses.iter().any(|address| address.addr().is_ipv6()) {
        // Container engines start sandboxes with IPv6 switched off.
        set_ipv6_sysctl(ifname, "disable_ipv6", "0");
    }
}

fn set_ipv6_sysctl(ifname: &str, key: &str, value: &str) {
    let path = format!("/proc/sys/net/ipv6/conf/{ifname}/{key}");
    if let Err(e) = fs::write(&path, value)
        && e.kind() != io::ErrorKind::NotFound
    {
        tracing::debug!("cannot write {value} to {path}: {e}");
    }
}
