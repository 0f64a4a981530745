//! Configures an interface again that `status` has named as down, once it is up. The kernel deletes the routes and
//! IPv6 addresses of a link that goes down.
//!
//! Other interfaces are left alone: a container with a VPN may have deleted its default route on purpose.

use std::collections::BTreeSet;

use vxmesh_controlplane::node::Sandbox;
use vxmesh_controlplane::tables::Id;

use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::shared::state::DaemonShared;
use crate::host::error::Error;
use crate::host::net::netlink::{DefaultRoutePriority, Netlink};
use crate::host::sandbox::interface::{one_per_family, own_link};
use crate::host::sandbox::netns;

/// The endpoints whose interfaces have refused frames, and are not restored yet.
#[derive(Debug, Default)]
pub(super) struct DownedLinks(BTreeSet<Id>);

impl DownedLinks {
    pub(super) fn has_work(&self, shared: &DaemonShared) -> bool {
        !self.0.is_empty() || !refusing_endpoints(shared).is_empty()
    }

    /// Restores the interfaces that are up again, and returns the failures. Blocks.
    pub(super) fn restore(&mut self, shared: &DaemonShared) -> Vec<ActiveProblem> {
        self.0.extend(refusing_endpoints(shared));

        let mut failures = Vec::new();
        self.0.retain(|id| match restore_link(shared, id) {
            Ok(is_done) => !is_done,
            Err(e) => {
                let name = shared.lock().endpoint_here(id).map(|endpoint| endpoint.name.clone());
                if let Some(name) = name {
                    failures.push(codes::interface_unrestored(name, e));
                }
                true
            }
        });
        failures
    }
}

/// The endpoints that `status` names as refusing frames, if the daemon has configured their interfaces. dockerd fails
/// to start a container whose addresses are there already, and a VM sets its own.
fn refusing_endpoints(shared: &DaemonShared) -> Vec<Id> {
    let state = shared.lock();
    let code = codes::interface_refuses("").code;
    let problems = state.problems.of(ProblemSource::Counters).iter().filter(|problem| problem.code == code);
    let names: Vec<&String> = problems.filter_map(|problem| problem.object.as_ref()).collect();
    if names.is_empty() {
        return Vec::new();
    }

    let mut refusing = Vec::new();
    for (id, attachment) in &state.node.attachments {
        let is_configured_here = !attachment.engine && !matches!(attachment.sandbox, Sandbox::Tap(_));
        if is_configured_here && state.endpoint_here(id).is_some_and(|endpoint| names.contains(&&endpoint.name)) {
            refusing.push(*id);
        }
    }
    refusing
}

/// Returns `false` while the interface is down.
fn restore_link(shared: &DaemonShared, id: &Id) -> Result<bool, Error> {
    let state = shared.lock();
    let Some((endpoint, attachment, _)) = state.attached(id) else { return Ok(true) };
    let Some(network) = state.node.tables.network_of(&endpoint) else { return Ok(true) };
    let addresses = endpoint.prefixes(network);
    let gateways = one_per_family(endpoint.gateways(network));
    drop(state);

    let Some(namespace) = netns::of(&attachment)? else { return Ok(true) };
    let default_route = endpoint.default_route.then(|| DefaultRoutePriority::of(endpoint.container.as_deref()));
    namespace.run(|| {
        let netlink = Netlink::open()?;
        let Some(link) = own_link(&netlink, &attachment, &endpoint)? else { return Ok(true) };
        if link.up {
            netlink.restore_container(&link, &addresses, &gateways, default_route)?;
        }
        Ok(link.up)
    })
}
