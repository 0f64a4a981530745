//! Finds servers that listen in only one address family, while their published port is open in both.
//!
//! The host has accepted a client before it learns that the server refuses. So the client gets a reset, and unlike
//! after a refusal, it does not try the host's other address. Such clients are not forwarded in the other family,
//! because the server would not see their addresses.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Bind, EndpointRecord, Protocol, Published, Tables, listed};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::plan::Plan;
use vxmesh_datapath::wire::vxlan::Vni;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::error::Error;
use crate::host::inspect::container;

/// How many of a container's published ports are checked. One with thousands binds them all alike.
const MAX_CHECKED_PORTS: usize = 64;

/// A published port that leads to one of the two addresses of a dual-stack container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServedPort {
    /// `service` or `container`.
    sort: &'static str,
    /// The name of the service or container that publishes it.
    publisher: String,
    container: String,
    port: Published,
    /// Where the port's clients arrive.
    address: IpAddr,
    /// The container's address in the other family.
    other_address: IpAddr,
}

/// Where the sockets that this host has open for published ports lead: a container or a virtual IP, and whether by UDP.
pub(super) struct OpenTargets {
    plan: Arc<Plan>,
    reachable_families: BTreeSet<IpFamily>,
    /// Collected at the first use: most hosts have no dual-stack container, and some have thousands of ports.
    targets: OnceCell<BTreeSet<(Vni, SocketAddr, bool)>>,
}

impl OpenTargets {
    pub(super) fn of(plan: Arc<Plan>, reachable_families: BTreeSet<IpFamily>) -> OpenTargets {
        OpenTargets { plan, reachable_families, targets: OnceCell::new() }
    }

    /// Whether `port` takes clients to `endpoint` by way of `to`, which is on the network `vni`.
    fn has(&self, port: &Published, endpoint: &EndpointRecord, vni: Vni, to: IpAddr) -> bool {
        let targets =
            self.targets.get_or_init(|| self.plan.ingress_targets().map(|it| (it.vni, it.to, it.udp)).into_set());
        match port.bind {
            Some(Bind::Address(ip)) if ip.is_ipv4() != to.is_ipv4() => false,
            // Another host may have the address. Its clients enter by the network with the default route.
            Some(Bind::Address(ip)) if !ip.is_unspecified() && !ip.is_loopback() && endpoint.default_route => true,
            // A host opens sockets in both families, also if it has no address at which to call them.
            None if !self.reachable_families.contains(&IpFamily::of(to)) => false,
            _ => targets.contains(&(vni, SocketAddr::new(to, port.target), port.protocol == Protocol::Udp)),
        }
    }
}

/// The ports of an endpoint and its service that lead to it, once for each open family. None unless it has both.
pub(super) fn served_ports(tables: &Tables, endpoint: &EndpointRecord, open: &OpenTargets) -> Vec<ServedPort> {
    let [ipv4, ipv6] = [true, false].map(|ipv4| endpoint.addresses.iter().copied().find(|ip| ip.is_ipv4() == ipv4));
    let (Some(ipv4), Some(ipv6)) = (ipv4, ipv6) else { return Vec::new() };
    let Some(network) = tables.network_of(endpoint).filter(|network| !network.internal) else { return Vec::new() };

    // Each publisher with the addresses that its ports can lead to. A port with `mode=host` skips the virtual IP.
    let mut publishers = vec![("container", &endpoint.name, &endpoint.published, vec![ipv4, ipv6])];
    let service = endpoint.service.as_ref().and_then(|membership| tables.get_service(&membership.service));
    if let Some(service) = service.filter(|service| endpoint.takes_flows(service)) {
        let targets = tables.vips(&service.id, &network.id).copied().chain([ipv4, ipv6]).collect();
        publishers.push(("service", &service.name, &service.published, targets));
    }

    let mut served = Vec::new();
    for (sort, publisher, ports, targets) in publishers {
        for port in ports.iter().filter(|port| port.protocol.opens_on_hosts()).take(MAX_CHECKED_PORTS) {
            for (address, other_address) in [(ipv6, ipv4), (ipv4, ipv6)] {
                let mut of_family = targets.iter().filter(|to| to.is_ipv4() == address.is_ipv4());
                if of_family.any(|to| open.has(port, endpoint, network.vni, *to)) {
                    let (publisher, container) = (publisher.clone(), endpoint.name.clone());
                    served.push(ServedPort { sort, publisher, container, port: port.clone(), address, other_address });
                }
            }
        }
    }
    served
}

/// Those of `served` whose server listens only at the container's other address. One that listens at neither is down
/// or starting, which is no matter of families. Call this in the sandbox's namespace.
pub(super) fn find_unanswered(served: &[ServedPort]) -> Result<Vec<ServedPort>, Error> {
    let mut unanswered = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut of_protocol = served.iter().filter(|served| served.port.protocol == protocol).peekable();
        if of_protocol.peek().is_none() {
            continue;
        }
        let Some(sockets) = container::all_listeners(protocol)? else { continue };

        let listens = |ip, port| sockets.iter().any(|socket| socket.accepts(SocketAddr::new(ip, port)));
        let is_unanswered =
            |it: &&ServedPort| listens(it.other_address, it.port.target) && !listens(it.address, it.port.target);
        unanswered.extend(of_protocol.filter(is_unanswered).cloned());
    }
    Ok(unanswered)
}

/// A problem for each service or container and family, however many ports and backends it concerns.
pub(super) fn problems<'a>(unanswered: impl Iterator<Item = &'a ServedPort>) -> Vec<ActiveProblem> {
    let mut by_publisher: BTreeMap<_, Vec<&ServedPort>> = BTreeMap::new();
    for served in unanswered {
        by_publisher.entry((served.sort, &served.publisher, served.address.is_ipv6())).or_default().push(served);
    }
    by_publisher.into_values().filter_map(|ports| problem(&ports)).collect()
}

fn problem(unanswered: &[&ServedPort]) -> Option<ActiveProblem> {
    let ServedPort { sort, publisher, port, address, .. } = unanswered.first()?;
    let (family, wildcard, other_wildcard) =
        if address.is_ipv6() { ("IPv6", "[::]", "0.0.0.0") } else { ("IPv4", "0.0.0.0", "[::]") };

    let ports =
        listed(unanswered.iter().map(|it| with_protocol(it.port.published.unwrap_or_default(), &it.port)).into_set());
    let containers = listed(unanswered.iter().map(|it| &it.container).into_set());
    let example =
        format!("{other_wildcard}:{}:{}", port.published.unwrap_or_default(), with_protocol(port.target, port));
    Some(codes::server_single_stack(publisher, sort, family, ports, containers, wildcard, example))
}

/// A port's number as `--publish` takes it.
fn with_protocol(number: u16, port: &Published) -> String {
    if port.protocol == Protocol::Tcp { number.to_string() } else { format!("{number}/{}", port.protocol) }
}
