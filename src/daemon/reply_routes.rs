//! Keeps the routing rules by which containers answer the clients of their published ports through vxmesh, whatever
//! other route they have to them. A service's ports change while its containers run, other interfaces come and go, and
//! a VPN may put its own rules first, so sweeps look again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use super::state::{DaemonShared, locked};
use crate::core::compact::CollectBTree;
use crate::core::node::Sandbox;
use crate::core::tables::{Id, Protocol, Published};
use crate::host::interface;
use crate::host::netlink::ReplyPorts;

/// Endpoints whose rules one sweep checks. Each costs a thread in the container's namespace.
const REPLY_REFRESH_BATCH: usize = 8;
/// Sweeps that check an endpoint out of turn after a change. An engine adds a container's interfaces one after another.
const REPLY_EARLY_CHECKS: u8 = 3;
/// The most rules for one protocol of a service or endpoint. The kernel tries them one by one, for each route lookup.
const MAX_REPLY_RANGES: usize = 16;

#[derive(Debug)]
pub(super) struct ReplyRoutes {
    shared: Arc<DaemonShared>,
    /// Held while rules are added, so lock it before the state.
    routed: Mutex<RoutedPorts>,
}

#[derive(Debug, Default)]
struct RoutedPorts {
    by_endpoint: BTreeMap<Id, Vec<ReplyPorts>>,
    /// The endpoint after which the next refresh goes on.
    cursor: Option<Id>,
    /// How many of [`REPLY_EARLY_CHECKS`] are left.
    early_checks: BTreeMap<Id, u8>,
}

impl ReplyRoutes {
    pub(super) fn new(shared: Arc<DaemonShared>) -> ReplyRoutes {
        ReplyRoutes { shared, routed: Mutex::default() }
    }

    /// Changes the rules of endpoints whose ports have changed. Blocks, in the containers' namespaces.
    pub(super) fn sync(&self) {
        self.reconcile(&mut locked(&self.routed), BTreeSet::new());
    }

    /// As [`ReplyRoutes::sync`], and checks the rules of the next endpoints in turn.
    pub(super) fn refresh(&self) {
        let mut routed = locked(&self.routed);
        let rest = routed.by_endpoint.range((routed.cursor.map_or(Unbounded, Excluded), Unbounded));
        let mut batch: BTreeSet<Id> = rest.map(|(id, _)| *id).take(REPLY_REFRESH_BATCH).into_set();
        routed.cursor = batch.last().copied().filter(|_| batch.len() == REPLY_REFRESH_BATCH);
        routed.early_checks.retain(|id, left| {
            batch.insert(*id);
            *left -= 1;
            *left > 0
        });
        self.reconcile(&mut routed, batch);
    }

    fn reconcile(&self, routed: &mut RoutedPorts, mut due: BTreeSet<Id>) {
        let (before, wanted) = (&routed.by_endpoint, self.wanted());
        let changed: Vec<Id> =
            wanted.keys().chain(before.keys()).filter(|id| wanted.get(id) != before.get(id)).copied().collect();
        routed.early_checks.extend(changed.iter().map(|id| (*id, REPLY_EARLY_CHECKS)));
        due.extend(changed);
        for id in &due {
            self.apply(id, wanted.get(id).map_or(&[][..], Vec::as_slice));
        }
        routed.by_endpoint = wanted;
    }

    fn apply(&self, id: &Id, ports: &[ReplyPorts]) {
        let state = self.shared.lock();
        let Some((endpoint, attachment, _)) = state.attached(id) else { return };
        let Some(network) = state.host.tables.network_of(&endpoint) else { return };
        let addresses: Vec<_> = endpoint.prefixes(network).into_iter().zip(endpoint.gateways(network)).collect();
        drop(state);
        // An engine may not have given the interface its addresses yet, and a refresh tries again. Without policy
        // routing in the kernel, a container with one interface loses nothing.
        if let Err(e) = interface::route_port_replies(&attachment, &endpoint, &addresses, ports) {
            tracing::debug!(endpoint = endpoint.name, "published ports answer by the container's own routes: {e}");
        }
    }

    /// The published ports of this host's containers. A VM has routes of its own.
    fn wanted(&self) -> BTreeMap<Id, Vec<ReplyPorts>> {
        let host = &self.shared.lock().host;
        let mut of_services: BTreeMap<Id, Vec<ReplyPorts>> = BTreeMap::new();
        let mut wanted = BTreeMap::new();
        for (id, attachment) in &host.attachments {
            let has_left_host = attachment.namespace != self.shared.own.id();
            let is_vm = matches!(attachment.sandbox, Sandbox::Tap(_));
            let endpoint = host.tables.get_endpoint(id).filter(|e| host.has_egress(e) && host.tables.is_made(e));
            let Some(endpoint) = endpoint.filter(|_| has_left_host && !is_vm) else { continue };
            let mut ports = ranges(&endpoint.published);
            if let Some(service) = endpoint.service.as_ref().and_then(|b| host.tables.get_service(&b.service)) {
                ports.extend_from_slice(of_services.entry(service.id).or_insert_with(|| ranges(&service.published)));
            }
            if !ports.is_empty() {
                wanted.insert(*id, ports);
            }
        }
        wanted
    }
}

/// The containers' side of published ports. Too many ranges become one, with the ports between them.
fn ranges(published: &[Published]) -> Vec<ReplyPorts> {
    let mut all = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let ports: BTreeSet<u16> = published.iter().filter(|p| p.protocol == protocol).map(|p| p.target).into_set();
        let ports = Vec::from_iter(ports);
        let mut runs: Vec<&[u16]> = ports.chunk_by(|a, b| b - a == 1).collect();
        if runs.len() > MAX_REPLY_RANGES {
            runs = vec![&ports];
        }
        all.extend(runs.into_iter().filter_map(|run| Some((protocol, *run.first()?..=*run.last()?))));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_ports_share_a_rule() {
        let udp = (0..100).map(|n| Published::new(None, 5000 + 2 * n, Protocol::Udp));
        let tcp = [81, 443, 80, 80].map(|n| Published::new(None, n, Protocol::Tcp));
        let ports: Vec<Published> = tcp.into_iter().chain(udp).collect();
        assert_eq!(
            ranges(&ports),
            [(Protocol::Tcp, 80..=81), (Protocol::Tcp, 443..=443), (Protocol::Udp, 5000..=5198)]
        );
    }
}
