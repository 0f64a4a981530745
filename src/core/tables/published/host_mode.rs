//! Ports that other hosts publish with `mode=host`. Containers reach them through the edge process like any server
//! outside, but policy must know who is behind them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::owner::PortPublisher;
use super::sockets::sockets_with_targets;
use crate::core::tables::{EndpointLocation, EndpointRecord, PublishMode, Tables};
use crate::wire::vxlan::Vni;

impl Tables {
    /// The container or virtual IP behind each such port, by the other host's VTEP, the port and the protocol.
    pub(in crate::core::tables) fn remote_host_ports(&self) -> BTreeMap<(SocketAddr, u8), (Vni, SocketAddr)> {
        let vtep = |endpoint: &EndpointRecord| match endpoint.holder {
            EndpointLocation::Vtep(vtep) => Some(vtep),
            _ => None,
        };
        let mut found = BTreeMap::new();
        for owner in self.publishers() {
            let ports = owner.published().iter();
            let ports = ports.filter(|port| port.mode == PublishMode::Host && port.protocol.opens_on_hosts());
            let Some(network) = ports.clone().next().and_then(|_| self.ingress_network_of(owner)) else { continue };
            let (hosts, targets): (Vec<IpAddr>, Vec<IpAddr>) = match owner {
                PortPublisher::Endpoint(endpoint) => (vtep(endpoint).into_iter().collect(), endpoint.addresses.clone()),
                PortPublisher::Service(service) => {
                    let backends = || self.backends_on(&service.id, network.id);
                    let vips = self.vips(&service.id, &network.id).copied();
                    // Without a virtual IP, one container stands for all.
                    let first = backends().take(1).flat_map(|backend| backend.addresses.iter().copied());
                    (backends().filter_map(vtep).collect(), first.chain(vips).collect())
                }
            };
            for port in ports {
                let is_bound = |vtep: IpAddr| port.bind.as_ref().is_none_or(|bind| bind.covers(vtep));
                let sockets = sockets_with_targets(network, port, &hosts, &targets).into_iter();
                let sockets = sockets.filter(|(socket, _)| is_bound(socket.at.ip()));
                found.extend(sockets.map(|(socket, to)| (socket.called_at(socket.at.ip()), (to.vni, to.to))));
            }
        }
        found
    }
}
