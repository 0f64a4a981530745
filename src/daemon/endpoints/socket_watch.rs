//! Counts the sockets in each container, and acts on two findings:
//!
//! - Many raw sockets make each frame slow. The TAP gets threaded NAPI, before a first frame stalls the worker.
//! - A packet socket on an interface without its address is a userspace network stack, such as gVisor's. The kernel
//!   then knows nothing of the container's routes and sockets, and the container cannot reach 127.0.0.11.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::dns::stub::StubConfig;
use vxmesh_controlplane::node::{Attachment, NamespaceId, Sandbox, TapKind};
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::plan::PortId;

use super::attach::port_limits;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::dns::{GatewayResolvConfs, RESOLVER_IP, ResolverFiles};
use crate::host::inspect::container;
use crate::host::sandbox::netns;
use crate::host::sandbox::socket_count::RawSocketWatch;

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
pub(in crate::daemon) struct SocketWatches(BTreeMap<NamespaceId, SocketWatch>);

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

/// One of a container's interfaces.
struct WatchedTap {
    endpoint: Id,
    port: PortId,
    kind: TapKind,
}

/// A network stack in userspace, such as gVisor's.
struct UserspaceStack {
    /// Set if the container asks the resolver at 127.0.0.11, which it cannot reach.
    problem: Option<ActiveProblem>,
}

impl SocketWatches {
    /// Watches the raw sockets in each sandbox for two things: so many of them that they slow every frame down, and a
    /// network stack in userspace, such as gVisor's. Call this once a second. Blocks.
    pub(in crate::daemon) fn refresh(&mut self, control: &Control) {
        let sandboxes = control.watched_sandboxes();
        self.0.retain(|namespace, _| sandboxes.contains_key(namespace));

        let mut due = Vec::new();
        for (namespace, taps) in &sandboxes {
            debug_assert!(!taps.is_empty(), "a sandbox is listed for its TAPs");
            let watch = self.0.entry(*namespace).or_default();
            let count = watch.recount(|| control.lock().node.attachments.get(&taps[0].endpoint).cloned());
            if count.is_some_and(|count| count >= MAX_INLINE_RAW_SOCKETS) {
                move_socket_filters_to_kernel_threads(control, taps);
            }
            if watch.is_inspection_due() {
                due.push((watch.inspections, namespace));
            }
        }

        // Only a few are inspected for a userspace stack in each pass. Those with the fewest inspections so far go
        // first, so that a container whose count keeps changing cannot starve the others.
        due.order_by_key(|(inspections, _)| *inspections);
        for (_, namespace) in due.into_iter().take(MAX_INSPECTIONS_PER_PASS) {
            let ids: Vec<Id> = sandboxes[namespace].iter().map(|tap| tap.endpoint).collect();
            let stack = control.find_userspace_stack(&ids);
            let has_problem = stack.as_ref().is_some_and(|stack| stack.problem.is_some());
            self.0.entry(*namespace).or_default().record_inspection(has_problem);
            control.set_userspace_stack(*namespace, &ids, stack);
        }
    }
}

/// Enables threaded NAPI on a container's TAPs. Without it, the filters of all its raw sockets run for each frame,
/// inside the data plane's write to a `Fast` TAP.
fn move_socket_filters_to_kernel_threads(control: &Control, taps: &[WatchedTap]) {
    for tap in taps.iter().filter(|tap| tap.kind == TapKind::Fast) {
        control.enable_threaded_napi(tap.port);
    }
}

impl SocketWatch {
    /// An inspection for a userspace stack is due after the count has changed, or to recheck a problem.
    fn is_inspection_due(&self) -> bool {
        self.inspections_due > 0 || self.recheck_at.is_some_and(|at| at <= Instant::now())
    }

    fn record_inspection(&mut self, has_problem: bool) {
        self.inspections = self.inspections.saturating_add(1);
        self.inspections_due = self.inspections_due.saturating_sub(1);
        self.recheck_at = if has_problem { Some(Instant::now() + RESOLV_CONF_RECHECK) } else { None };
    }

    /// Counts the raw sockets, and makes inspections due if their number has changed.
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
    /// The containers on this host, each with at least one TAP. Forgets the userspace stacks of all other sandboxes.
    fn watched_sandboxes(&self) -> BTreeMap<NamespaceId, Vec<WatchedTap>> {
        let mut sandboxes: BTreeMap<NamespaceId, Vec<WatchedTap>> = BTreeMap::new();
        let mut state = self.lock();
        for (id, attachment) in &state.node.attachments {
            if let Some(port) = state.node.tables.port(id)
                && attachment.namespace != self.own.id()
                && !matches!(attachment.sandbox, Sandbox::Tap(_))
            {
                let tap = WatchedTap { endpoint: *id, port, kind: attachment.kind };
                sandboxes.entry(attachment.namespace).or_default().push(tap);
            }
        }

        state.userspace_stacks.retain(|namespace, _| sandboxes.contains_key(namespace));
        sandboxes
    }

    /// Detects whether the container with the endpoints `ids` runs a network stack in userspace, such as gVisor's. Such
    /// a stack cannot reach vxmesh's resolver at 127.0.0.11, so the result has a problem if the container's resolv.conf
    /// names that first. Returns `None` if there is no such stack, and on any error. Blocks.
    fn find_userspace_stack(&self, ids: &[Id]) -> Option<UserspaceStack> {
        let attached: Vec<_> = ids.iter().filter_map(|id| self.lock().attached(id)).collect();
        // All endpoints of a container are in one namespace, so any attachment leads there.
        let (_, attachment, _) = attached.first()?;
        let interfaces: Vec<_> =
            attached.iter().map(|(endpoint, attachment, _)| (endpoint, attachment.index)).collect();
        let endpoint = endpoint_with_userspace_stack(attachment, &interfaces)?;

        let asks_loopback = asks_loopback_resolver_first(attachment);
        let network = self.lock().node.tables.network_of(endpoint)?.name.clone();
        if !asks_loopback {
            return Some(UserspaceStack { problem: None });
        }

        // The daemon keeps a resolv.conf for each network that names the gateway as the resolver. The problem tells
        // the user its path.
        let gateway_file = GatewayResolvConfs::directory(&self.options.socket).join(network);
        Some(UserspaceStack { problem: Some(codes::resolver_unreachable(&endpoint.name, gateway_file.display())) })
    }

    /// Records whether a sandbox has a userspace stack. A change affects its ports' limits and its health checks.
    fn set_userspace_stack(&self, namespace: NamespaceId, ids: &[Id], stack: Option<UserspaceStack>) {
        let mut state = self.lock();
        let has_stack = stack.is_some();
        let before = match stack {
            Some(UserspaceStack { problem }) => state.userspace_stacks.insert(namespace, problem),
            None => state.userspace_stacks.remove(&namespace),
        };

        if before.is_some() != has_stack {
            for (id, port) in ids.iter().filter_map(|id| Some((id, state.node.tables.port(id)?))) {
                self.dataplane.limit_port(port, port_limits(&state, id));
            }
            self.backends_changed.notify_one();
        }
    }
}

/// The endpoint whose interface a userspace stack has taken over: it has lost its address, and has a packet socket.
/// `interfaces` are the endpoints in the namespace of `attachment`, each with its ifindex. `None` on any error, too.
fn endpoint_with_userspace_stack<'a>(
    attachment: &Attachment,
    interfaces: &[(&'a EndpointRecord, Option<u32>)],
) -> Option<&'a EndpointRecord> {
    let namespace = netns::of(attachment).ok()??;
    namespace.run(|| container::taken_by_userspace(interfaces)).ok()?
}

/// Whether 127.0.0.11 is the first nameserver in the resolv.conf of a container with a userspace stack.
fn asks_loopback_resolver_first(attachment: &Attachment) -> bool {
    // Such a stack does not read /etc/netns, so look at the files that the container's processes see.
    let ignore_etc_netns = true;
    let Some(files) = ResolverFiles::of(attachment, ignore_etc_netns) else { return false };
    let servers = StubConfig::parse(&files.resolv_conf).servers;
    servers.first() == Some(&RESOLVER_IP.into())
}
