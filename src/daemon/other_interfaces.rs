//! Finds containers whose traffic can go around their rules or their rate, by another interface. Engines and users add
//! interfaces at any time, so sweeps look again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::problem::{ActiveProblem, ProblemSource, codes};
use super::state::{DaemonShared, locked};
use crate::core::compact::CollectBTree;
use crate::core::node::{Attachment, NamespaceId, NodeState, Sandbox};
use crate::core::tables::EndpointRecord;
use crate::host::error::Error;
use crate::host::netlink::{KernelLink, Netlink};
use crate::host::netns;
use crate::wire::mac::Mac;

/// Sandboxes that one sweep looks into. Each costs a thread in the container's namespace.
const INTERFACE_CHECK_BATCH: usize = 32;
const INTERFACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct OtherInterfaces {
    shared: Arc<DaemonShared>,
    /// The names of each sandbox's foreign interfaces, and when they were read. Held meanwhile, so lock it before the
    /// state.
    found: Mutex<BTreeMap<NamespaceId, (Instant, Vec<String>)>>,
}

/// A container with rules or a rate.
struct LimitedSandbox {
    attachment: Attachment,
    name: String,
    has_rules: bool,
    /// Of all its endpoints.
    macs: Vec<Mac>,
    /// A network whose rules close something outside, and one that leads around them.
    open_way_out: Option<(String, String)>,
}

impl OtherInterfaces {
    pub(super) fn new(shared: Arc<DaemonShared>) -> OtherInterfaces {
        OtherInterfaces { shared, found: Mutex::default() }
    }

    /// Looks into the sandboxes that have waited longest, new ones first. Blocks.
    pub(super) fn refresh(&self) {
        let mut found = locked(&self.found);
        let limited = self.limited();
        found.retain(|id, _| limited.contains_key(id));
        let mut due: Vec<_> = limited.keys().map(|id| (found.get(id).map(|(at, _)| *at), *id)).collect();
        due.retain(|(at, _)| at.is_none_or(|at| at.elapsed() >= INTERFACE_CHECK_INTERVAL));
        due.sort();
        for (_, id) in due.into_iter().take(INTERFACE_CHECK_BATCH) {
            let names = foreign_interfaces(&limited[&id]).unwrap_or_else(|e| {
                tracing::debug!(endpoint = limited[&id].name, "cannot list the container's interfaces: {e}");
                found.get(&id).map(|(_, names)| names.clone()).unwrap_or_default()
            });
            found.insert(id, (Instant::now(), names));
        }
        let problem = |(id, sandbox)| bypass(sandbox, found.get(id).and_then(|(_, names)| names.first()));
        self.shared.report_problems(ProblemSource::OtherInterfaces, limited.iter().filter_map(problem).collect());
    }

    fn limited(&self) -> BTreeMap<NamespaceId, LimitedSandbox> {
        let host = &self.shared.lock().host;
        let mut sandboxes: BTreeMap<NamespaceId, Vec<(&EndpointRecord, &Attachment)>> = BTreeMap::new();
        for (id, attachment) in &host.attachments {
            let has_left_host = attachment.namespace != self.shared.own.id();
            if let Some(endpoint) = host.tables.get_endpoint(id)
                && has_left_host
                && !matches!(attachment.sandbox, Sandbox::Tap(_))
            {
                sandboxes.entry(attachment.namespace).or_default().push((endpoint, attachment));
            }
        }
        sandboxes.into_iter().filter_map(|(id, all)| Some((id, LimitedSandbox::of(host, &all)?))).into_map()
    }
}

impl LimitedSandbox {
    fn of(host: &NodeState, all: &[(&EndpointRecord, &Attachment)]) -> Option<LimitedSandbox> {
        let ruled = all.iter().find(|(endpoint, _)| host.tables.has_rules(endpoint));
        let (endpoint, attachment) = ruled.or_else(|| all.iter().find(|(_, a)| !a.rate.is_unlimited()))?;
        let endpoints: Vec<&EndpointRecord> = all.iter().map(|(endpoint, _)| *endpoint).collect();
        let network = |endpoint| Some(host.tables.network_of(endpoint)?.name.clone());
        Some(LimitedSandbox {
            attachment: (*attachment).clone(),
            name: endpoint.name.clone(),
            has_rules: ruled.is_some(),
            macs: all.iter().map(|(endpoint, _)| endpoint.mac).collect(),
            open_way_out: host.open_way_out(&endpoints).and_then(|(closed, open)| network(closed).zip(network(open))),
        })
    }
}

/// The interfaces that can lead out of a container, and are none of its endpoints. A bridge in the container, as of
/// Docker in Docker, leads inwards, and its ports have no addresses.
fn foreign_interfaces(sandbox: &LimitedSandbox) -> Result<Vec<String>, Error> {
    let Some(namespace) = netns::of(&sandbox.attachment)? else { return Ok(Vec::new()) };
    namespace.run(|| {
        let netlink = Netlink::open()?;
        let addresses = netlink.addresses()?;
        let leads_out = |link: &KernelLink| {
            let has_address = addresses.iter().any(|address| address.index == link.index && address.global);
            let is_endpoint = link.mac.is_some_and(|mac| sandbox.macs.contains(&mac));
            link.up && has_address && !link.dead_end && !link.bridge && !is_endpoint
        };
        Ok(netlink.links()?.into_iter().filter(leads_out).map(|link| link.name).collect())
    })
}

fn bypass(sandbox: &LimitedSandbox, foreign: Option<&String>) -> Option<ActiveProblem> {
    let LimitedSandbox { name, attachment, .. } = sandbox;
    let Some(ifname) = foreign else {
        return sandbox.open_way_out.as_ref().map(|(closed, open)| codes::bypass_by_network(name, closed, open));
    };
    let limit = if sandbox.has_rules { "rules" } else { "rate" };
    let remedy = match attachment.engine_bridge {
        true => "restart the container, which then gets no interface on Docker's bridge",
        false => "take the container off that network, or remove the interface",
    };
    Some(codes::bypass_by_interface(name, format!("{ifname:?}"), limit, remedy))
}
