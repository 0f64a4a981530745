//! Counts the sockets in each container, and acts on two findings:
//!
//! - Many raw sockets make each frame slow. The TAP gets threaded NAPI, before a first frame stalls the worker.
//! - A packet socket on an interface without its address is a userspace network stack, such as gVisor's. The kernel
//!   then knows nothing of the container's routes and sockets, and the container cannot reach 127.0.0.11.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Control;
use super::attach::port_limits;
use super::problem::{ActiveProblem, codes};
use crate::core::compact::OrderBy;
use crate::core::dns::stub::StubConfig;
use crate::core::node::{Attachment, NamespaceId, Sandbox, TapKind};
use crate::core::plan::PortId;
use crate::core::tables::Id;
use crate::host::dns::{GatewayResolvConfs, RESOLVER_IP, ResolverFiles};
use crate::host::socket_count::RawSocketWatch;
use crate::host::{inspect, netns};

/// So many sockets with slow filters take 2 ms for a frame. The kernel needs far longer to compile a filter than to run
/// it, so no container gets far beyond this number between two counts.
const MAX_INLINE_RAW_SOCKETS: u64 = 100;
/// Inspections after a change of the count. runsc opens its socket before it takes the addresses.
const INSPECTIONS_PER_CHANGE: u8 = 2;
/// Each costs a thread in the container's namespace, and busy containers change their count all the time.
const MAX_INSPECTIONS_PER_PASS: usize = 4;
/// How often a wrong resolv.conf is read again. That walks through all processes.
const RESOLV_CONF_RECHECK: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct SocketWatches(BTreeMap<NamespaceId, SocketWatch>);

#[derive(Debug, Default)]
struct SocketWatch {
    /// `None` while the sockets cannot be counted.
    counter: Option<RawSocketWatch>,
    count: Option<u64>,
    inspections_due: u8,
    /// All so far. Quiet containers go first.
    inspections: u32,
    recheck_at: Option<Instant>,
}

impl SocketWatches {
    /// Call this once a second. Blocks.
    pub(super) fn follow(&mut self, control: &Control) {
        let mut sandboxes: BTreeMap<NamespaceId, Vec<(Id, PortId, TapKind)>> = BTreeMap::new();
        {
            let mut state = control.lock();
            for (id, place) in &state.host.attachments {
                if let Some(port) = state.host.tables.port(id)
                    && place.namespace != control.own.id()
                    && !matches!(place.sandbox, Sandbox::Tap(_))
                {
                    sandboxes.entry(place.namespace).or_default().push((*id, port, place.kind));
                }
            }
            state.userspace_stacks.retain(|namespace, _| sandboxes.contains_key(namespace));
        }
        self.0.retain(|namespace, _| sandboxes.contains_key(namespace));
        let mut due = Vec::new();
        for (namespace, taps) in &sandboxes {
            let attachment = || control.lock().host.attachments.get(&taps[0].0).cloned();
            let watch = self.0.entry(*namespace).or_default();
            if watch.recount(attachment) >= Some(MAX_INLINE_RAW_SOCKETS) {
                let inline = taps.iter().filter(|(.., kind)| *kind == TapKind::Fast);
                inline.for_each(|(_, port, _)| control.enable_threaded_napi(*port));
            }
            if watch.inspections_due > 0 || watch.recheck_at.is_some_and(|at| at <= Instant::now()) {
                due.push((watch.inspections, namespace));
            }
        }
        due.order_by_key(|(inspections, _)| *inspections);
        for (_, namespace) in due.into_iter().take(MAX_INSPECTIONS_PER_PASS) {
            let ids: Vec<Id> = sandboxes[namespace].iter().map(|(id, ..)| *id).collect();
            let stack = control.find_userspace_stack(&ids);
            let watch = self.0.entry(*namespace).or_default();
            watch.inspections = watch.inspections.saturating_add(1);
            watch.inspections_due = watch.inspections_due.saturating_sub(1);
            watch.recheck_at = matches!(stack, Some(Some(_))).then(|| Instant::now() + RESOLV_CONF_RECHECK);
            control.note_userspace_stack(*namespace, &ids, stack);
        }
    }
}

impl SocketWatch {
    fn recount(&mut self, attachment: impl Fn() -> Option<Attachment>) -> Option<u64> {
        if self.counter.is_none() {
            self.counter = RawSocketWatch::open(&attachment()?);
        }
        let count = self.counter.as_mut().map(|counter| counter.at_most(MAX_INLINE_RAW_SOCKETS, attachment));
        if std::mem::replace(&mut self.count, count) != count {
            self.inspections_due = INSPECTIONS_PER_CHANGE;
        }
        count
    }
}

impl Control {
    /// `Some` if the container with these endpoints has a userspace stack, with its problem if any. Blocks.
    fn find_userspace_stack(&self, ids: &[Id]) -> Option<Option<ActiveProblem>> {
        let attached: Vec<_> = ids.iter().filter_map(|id| self.lock().attached(id)).collect();
        let (_, place, _) = attached.first()?;
        let interfaces: Vec<_> = attached.iter().map(|(endpoint, place, _)| (endpoint, place.index)).collect();
        let endpoint = netns::of(place).ok()??.run(|| inspect::taken_by_userspace(&interfaces)).ok()??;
        // Such a stack does not read /etc/netns.
        let servers = ResolverFiles::of(place, true).map(|files| StubConfig::parse(&files.resolv_conf).servers);
        let network = self.lock().host.tables.network_of(endpoint)?.name.clone();
        let file = GatewayResolvConfs::directory(&self.options.socket).join(network);
        let asks_loopback = servers.is_some_and(|servers| servers.first() == Some(&RESOLVER_IP.into()));
        Some(asks_loopback.then(|| codes::resolver_unreachable(&endpoint.name, file.display())))
    }

    fn note_userspace_stack(&self, namespace: NamespaceId, ids: &[Id], stack: Option<Option<ActiveProblem>>) {
        let (mut state, is_there) = (self.lock(), stack.is_some());
        let before = match stack {
            Some(problem) => state.userspace_stacks.insert(namespace, problem),
            None => state.userspace_stacks.remove(&namespace),
        };
        if before.is_some() != is_there {
            for (id, port) in ids.iter().filter_map(|id| Some((id, state.host.tables.port(id)?))) {
                self.dataplane.limit_port(port, port_limits(&state, id));
            }
            self.backends_changed.notify_one();
        }
    }
}
