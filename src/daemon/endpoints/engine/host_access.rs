//! What engines need to know and say about this host's own addresses and ports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::policy::is_public;

use crate::daemon::Control;
use crate::daemon::components::edge::PublishedSocket;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;
use crate::host::storage::engine_ports::EnginePorts;

impl Control {
    /// Lets the container of a local endpoint reach this host's addresses, or only port 53 of those among `resolvers`.
    /// This is stored, so that its connections survive a restart of the daemon.
    pub(crate) fn open_host_to(&self, id: &Id, host_gateway: bool, resolvers: &[IpAddr]) -> Result<(), Error> {
        let is_unchanged = self
            .lock()
            .node
            .attachments
            .get(id)
            .is_none_or(|attachment| attachment.host_gateway == host_gateway && attachment.resolvers == resolvers);
        if is_unchanged {
            return Ok(());
        }

        self.change(|state| {
            state.node.change_attachment(id, |attachment| {
                attachment.host_gateway = host_gateway;
                attachment.resolvers = resolvers.to_vec();
            });
            Ok(())
        })?;
        self.edge.reconcile();
        Ok(())
    }

    /// Lets all containers reach the ports that the engine itself publishes on this host. This is stored, so that
    /// their connections survive a restart of the daemon.
    pub(crate) fn open_engine_ports(&self, ports: EnginePorts) -> Result<(), Error> {
        if self.lock().engine_ports == ports {
            return Ok(());
        }
        // First, so that a full disk keeps no port open.
        self.lock().engine_ports = ports.clone();
        self.edge.reconcile();
        ports.save(&self.store)
    }

    /// Records, for `status`, whether dockerd runs Swarm's routing mesh without ip_vs.
    pub(crate) fn set_docker_balances_with_nftables(&self, with_nftables: bool) {
        self.lock().docker_balances_with_nftables = with_nftables;
    }

    /// Records, for `status`, whether dockerd serves its resolver's port although the kernel has no NAT.
    pub(crate) fn set_docker_resolves_without_nat(&self, does: bool) {
        self.dns.engine_serves_without_nat.store(does, Ordering::Relaxed);
    }

    /// Whether IPv6 clients from the internet can reach this host. Blocks.
    pub(crate) fn has_public_ipv6(&self) -> Result<bool, Error> {
        let addresses = self.own.run(|| Netlink::open()?.addresses())?;
        Ok(addresses.iter().map(|address| address.net.addr()).any(|ip| ip.is_ipv6() && is_public(ip)))
    }

    /// Whether a local endpoint has left its ports to Docker's bridge, although it could get IPv6 clients itself. One
    /// that has got rules since does not count: `status` already asks for its restart.
    pub(crate) fn has_ipv6_beside_bridge(&self, id: &Id) -> bool {
        let node = &self.lock().node;
        let Some((endpoint, attachment)) = node.tables.get_endpoint(id).zip(node.attachments.get(id)) else {
            return false;
        };
        let has_ipv6 = endpoint.addresses.iter().any(IpAddr::is_ipv6);
        attachment.engine_bridge && has_ipv6 && node.has_egress(endpoint) && !node.tables.has_rules(endpoint)
    }

    /// Records, for `status`, the containers that see IPv6 clients as the gateway of Docker's bridge.
    pub(crate) fn set_containers_with_hidden_clients(&self, names: BTreeMap<Id, String>) {
        self.lock().containers_with_hidden_clients = names;
    }

    /// Whether a local endpoint is recorded with other addresses on networks of other drivers than these.
    pub(crate) fn has_outdated_addresses_on_other_drivers(&self, id: &Id, addresses: &[IpAddr]) -> bool {
        self.lock().node.attachments.get(id).is_some_and(|it| it.addresses_on_other_drivers != addresses)
    }

    /// Records the addresses that an endpoint's container has on networks of other drivers. Rules in DOCKER-USER know
    /// the container by those. This is stored, so that they hold from the start of the next daemon. Blocks.
    pub(crate) fn set_addresses_on_other_drivers(&self, id: &Id, addresses: Vec<IpAddr>) {
        self.change_nowait(|state| state.node.change_attachment(id, |it| it.addresses_on_other_drivers = addresses));
        self.edge.reconcile();
    }

    /// The sockets of this host's published ports. Blocks.
    pub(crate) fn published_sockets(&self) -> Result<Vec<PublishedSocket>, Error> {
        self.edge.published_sockets()
    }
}
