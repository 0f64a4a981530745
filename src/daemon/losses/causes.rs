//! Which drops and counters stand for traffic that a container should not have lost, and what to do about each.

use std::collections::BTreeMap;

use super::history::LossThreshold::{self, Once, Repeated};
use super::history::TrafficLoss;
use crate::core::connections::{MAX_RECORDS_PER_CONTAINER, MAX_RECORDS_PER_HOST};
use crate::core::dns::forward::{MAX_PENDING_QUERIES, MAX_PENDING_QUERIES_PER_CLIENT};
use crate::core::limits::bounds::{
    CONGESTION_PERCENT, CONTAINER_BROADCAST_RATE, GATEWAY_QUERY_RATE, MAX_FDB_ENTRIES, MAX_FLOWS,
    MAX_NAMES_PER_OPENED_ADDRESS, MAX_OPENED_ADDRESSES, MAX_RETURN_PATHS, MAX_SHARED_ADDRESSES, NETWORK_BROADCAST_RATE,
    NEW_FLOW_RATE, is_overload,
};
use crate::core::stats::drops::DropReason;
use crate::daemon::state::ActiveProblem;

/// The name of the replica's counter among the others.
pub(super) const ENTRIES_WITHOUT_ROOM: &str = "entries_without_room";
/// The same for `Plan::holder_overflows`.
pub(super) const HOLDER_OVERFLOWS: &str = "holder_overflows";

/// Two readings of all counters, a second apart.
pub(super) struct CounterSample<'a> {
    pub(super) before: &'a BTreeMap<&'static str, u64>,
    pub(super) now: &'a BTreeMap<&'static str, u64>,
}

impl CounterSample<'_> {
    /// `container` names one whose frame was dropped for a reason, if the data plane knows one.
    pub(super) fn losses(&self, container: impl Fn(DropReason) -> Option<String>) -> Vec<TrafficLoss> {
        let dropped = DropReason::ALL.iter().filter(|reason| self.rise(reason.name()) > 0);
        let drops = dropped.filter_map(|reason| self.of_drop(*reason, container(*reason)));
        drops.chain(self.of_tables()).chain(self.of_edge()).chain(self.of_dns()).collect()
    }

    fn value(&self, name: &str) -> u64 {
        debug_assert!(self.now.contains_key(name), "there is no counter {name}");
        self.now.get(name).copied().unwrap_or(0)
    }

    /// The kernel's counters restart at 0 when the sockets are bound to another address.
    fn rise(&self, name: &str) -> u64 {
        self.value(name).saturating_sub(self.before.get(name).copied().unwrap_or(0))
    }

    fn is_overloaded(&self, lost: &str, passed: &str) -> bool {
        is_overload(self.rise(lost), self.rise(passed))
    }

    /// No wildcard here: a new reason must be classified before it compiles.
    fn of_drop(&self, reason: DropReason, container: Option<String>) -> Option<TrafficLoss> {
        use DropReason::*;
        let who = container.as_ref().map_or("a container".to_owned(), |c| format!("container {c}"));
        let is_overloaded = |passed| self.is_overloaded(reason.name(), passed);
        let (kind, threshold, what) = match reason {
            // Broken, forged or forbidden frames, and those of strangers.
            Malformed | EtherType | BadOffload | GuardMac | GuardIp | GuardArp | GuardNd | GuardRa | Multicast
            | GatewayClosed | Egress | PortZero | VipTransport | StrayError | VxlanTruncated | VxlanFlags
            | UnknownVni | Stranger | OwnAddress | InnerMalformed | SpoofedMac | SpoofedIp | ClearOnEncrypted
            | SealedOnPlain | SealedMalformed | SealedLane | SealedForged | SealedReplay | HandshakeForged
            | HandshakeStranger | HandshakeReplay | HostForwarded | Isolated | Policy => return None,
            // The destination does not exist, or no longer.
            NoEndpoint | UnknownNeighbour | UnknownUnicast | NoRoute | HostUnreachable | NoFlow | BackendGone
            | NotHere | PeerSilent => return None,
            // Signals that the sender acts on, and frames of no container.
            TimeExceeded | TooBig | Congestion | PortInUse | VerifyRate => return None,
            // Named with their service, container or network by `service::view`, `edge::quota_problems` and
            // `seal::view`.
            NoBackend | EdgeFull | ClearLeaving => return None,
            // A limit that the user has set; a pause, which `daemon::engine` names if it lasts.
            RateLimit | LabelsPending => return None,
            // Strangers can cause these. If a member's traffic suffers, its host counts `NoSession`.
            SealedUnknownKey | SealedExpired | HandshakeFlood | HandshakeCipher => return None,
            // The sender finds its path silent, and takes another or names the host.
            RelayRefused => return None,

            MulticastRate => (
                "limit",
                Once,
                format!(
                    "broadcast and multicast of {who} are dropped above {CONTAINER_BROADCAST_RATE} frames a second, \
                     or {NETWORK_BROADCAST_RATE} for its whole network: send fewer, or use unicast"
                ),
            ),
            QuestionRate => (
                "dns",
                Once,
                format!(
                    "DNS queries of {who} to its gateway are dropped above {GATEWAY_QUERY_RATE} a second: let it \
                     cache the answers"
                ),
            ),
            FlowRate => (
                "limit",
                Once,
                format!(
                    "new connections of {who} to services are dropped above {NEW_FLOW_RATE} a second: let it reuse \
                     its connections"
                ),
            ),
            FlowTableFull => (
                "limit",
                Once,
                format!(
                    "new connections of {who} to services are dropped, because this host tracks {MAX_FLOWS} at most: \
                     `vxmesh top` shows who has so many"
                ),
            ),
            PolicyFull => (
                "limit",
                Once,
                format!(
                    "new connections of {who} are refused, because its policy needs a record of each, and there are \
                     {MAX_RECORDS_PER_CONTAINER} of one container or {MAX_RECORDS_PER_HOST} of this host at most: \
                     `vxmesh top` shows who has so many"
                ),
            ),
            PolicyPending => (
                "endpoint",
                Repeated,
                format!(
                    "packets of {who} are dropped, because its rules have not reached this host: see whether `vxmesh \
                     node ls` shows all hosts as up"
                ),
            ),
            FlowClash => (
                "limit",
                Repeated,
                format!(
                    "new connections of {who} are dropped, because no source port is free for their backend: reuse \
                     connections, or add backends"
                ),
            ),
            LostFragment => (
                "limit",
                Repeated,
                format!(
                    "IP fragments of {who} to a service or the outside are dropped, because their first fragment is \
                     missing or long gone: send datagrams that fit the MTU"
                ),
            ),
            TapRefused => (
                "endpoint",
                Repeated,
                format!(
                    "frames for {who} are dropped, because its interface takes none: set the interface up, or detach \
                     the container; for a VM, see whether it is paused or lacks CPU time"
                ),
            ),
            RelayLimit => (
                "limit",
                Repeated,
                "frames that this host relays between hosts behind NAT are dropped above its --relay-limit: raise the \
                 limit, or see `vxmesh node ls` on those hosts for why they have no direct path"
                    .to_owned(),
            ),
            NoEdge => (
                "outside",
                Repeated,
                "packets to the outside are dropped, because the edge process has not started yet: see the log"
                    .to_owned(),
            ),
            NoSession => (
                "encryption",
                Repeated,
                "frames of encrypted networks, or of hosts behind NAT, are dropped, because there is no session with \
                 another host: `vxmesh status --all` names the host and the reason"
                    .to_owned(),
            ),
            UnderlayUnreachable => (
                "underlay",
                Repeated,
                "the kernel refuses to send datagrams to another host: check this host's link, routes and outgoing \
                 firewall; `vxmesh ping HOST` tests a path"
                    .to_owned(),
            ),

            UnderlayFull if is_overloaded("udp_datagrams_out") => (
                "overload",
                Repeated,
                format!(
                    "over {CONGESTION_PERCENT} % of the frames to other hosts are dropped, because the underlay's \
                     link is full: `vxmesh top` shows who sends most"
                ),
            ),
            Overload if is_overloaded("udp_datagrams_in") => ("overload", Repeated, cannot_keep_up_with_hosts()),
            WorkerBusy if is_overloaded("handed_frames") => ("overload", Repeated, cannot_keep_up("between workers")),
            UnderlayFull | Overload | WorkerBusy => return None,
        };
        let object = container.filter(|_| what.contains(&who));
        Some(TrafficLoss { fault: ActiveProblem { kind, object, what }, threshold })
    }

    fn when(&self, counter: &str, kind: &'static str, threshold: LossThreshold, what: String) -> Option<TrafficLoss> {
        (self.rise(counter) > 0).then_some(TrafficLoss { fault: ActiveProblem { kind, object: None, what }, threshold })
    }

    fn of_tables(&self) -> impl Iterator<Item = TrafficLoss> {
        // In a table with room, only a container's own unanswered flows are evicted.
        let is_conntrack_full = self.value("flows_active") >= MAX_FLOWS as u64 / 2;
        [
            self.when("flows_evicted", "limit", Once, format!(
                "old connections to services are forgotten, because this host tracks {MAX_FLOWS} at most: `vxmesh \
                 top` shows who has so many"
            )).filter(|_| is_conntrack_full),
            self.when("flows_without_return_path", "limit", Once, format!(
                "new connections from this host's programs, or through other hosts' published ports, are refused, \
                 because {MAX_RETURN_PATHS} are open or have ended within a minute: reuse connections, or publish with \
                 mode=host"
            )),
            self.when("policy_addresses_evicted", "limit", Once, format!(
                "some addresses of allowed names are closed before their time, because {MAX_OPENED_ADDRESSES} are \
                 kept for one container at most, with {MAX_NAMES_PER_OPENED_ADDRESS} names each: allow their subnets \
                 by address"
            )),
            self.when("fdb_refused", "limit", Once, format!(
                "some hosts behind a foreign VTEP are out of reach, because {MAX_FDB_ENTRIES} MACs or addresses of \
                 one VTEP are learned at most: split its network"
            )),
            self.when(HOLDER_OVERFLOWS, "limit", Once, format!(
                "some addresses of --allow-address are out of reach from other subnets and the outside, because the \
                 holders of {MAX_SHARED_ADDRESSES} of them are known at most in one network: let fewer addresses move \
                 between containers, or split the network"
            )),
            self.when(ENTRIES_WITHOUT_ROOM, "limit", Once, String::from(
                "some networks, services or containers of other hosts are unknown here, because the cluster's tables \
                 are full: remove unused ones; `vxmesh status --all` shows whose are refused"
            )),
            self.when("socket_overflow", "overload", Repeated, cannot_keep_up_with_hosts())
                .filter(|_| self.is_overloaded("socket_overflow", "udp_receives")),
        ].into_iter().flatten()
    }

    fn of_edge(&self) -> impl Iterator<Item = TrafficLoss> {
        [
            (
                "outside_in_refused",
                Repeated,
                "clients of published ports are refused, because no source port is free for their address: let them \
                 reuse connections",
            ),
            (
                "outside_orders_lost",
                Once,
                "new connections to the outside are dropped, because the edge process does not keep up: see whether \
                 vxmesh-edge lacks CPU time, and `vxmesh top` for who opens so many",
            ),
            (
                "outside_short_of_ports",
                Once,
                "new connections to the outside fail, because this host has no free source port or address: widen \
                 net.ipv4.ip_local_port_range, or reuse connections",
            ),
            (
                "outside_short_of_privileged_ports",
                Once,
                "new connections to the servers of --allow-privileged-ports fail, because this host has no free source \
                 port below 1024: see `vxmesh flows` for who opens so many",
            ),
            (
                "outside_short_of_files",
                Once,
                "new connections with the outside fail, because the edge process cannot open more files: raise \
                 LimitNOFILE of the unit, or fs.file-max",
            ),
            (
                "outside_short_of_memory",
                Once,
                "new connections with the outside fail, because the kernel has no memory for their sockets: free \
                 memory, or raise net.ipv4.tcp_mem and fs.epoll.max_user_watches",
            ),
            (
                "outside_short_of_buffer",
                Repeated,
                "UDP to or from the outside is dropped, because the edge process's receive buffer overflows: see \
                 whether vxmesh-edge lacks CPU time, or raise net.core.rmem_max for bursts",
            ),
            (
                "outside_short_of_send_buffer",
                Repeated,
                "UDP to the outside is dropped, because this host's link does not take it fast enough: `vxmesh top` \
                 shows who sends most; raise net.core.wmem_max for bursts",
            ),
            (
                "outside_firewalled",
                Repeated,
                "UDP to the outside is dropped by this host's firewall: check its output rules, and whether \
                 net.netfilter.nf_conntrack_max is reached",
            ),
            (
                "outside_short_of_raw_socket",
                Once,
                "pings to the outside are dropped, because the edge process has no ICMP socket: give the daemon \
                 CAP_NET_RAW, or set the sysctl net.ipv4.ping_group_range to \"0 2147483647\"",
            ),
        ]
        .into_iter()
        .filter_map(|(counter, threshold, what)| self.when(counter, "outside", threshold, what.to_owned()))
    }

    fn of_dns(&self) -> impl Iterator<Item = TrafficLoss> {
        [
            self.when(
                "names_over_limit",
                "dns",
                Once,
                format!(
                    "DNS queries for outside names fail, because {MAX_PENDING_QUERIES_PER_CLIENT} of one container \
                     or {MAX_PENDING_QUERIES} of all already wait for an answer: give the daemon a faster resolver \
                     with --dns"
                ),
            ),
            self.when(
                "names_queue_overflow",
                "dns",
                Once,
                "DNS queries to gateways are dropped, because the daemon does not keep up: let the clients cache the \
                 answers"
                    .to_owned(),
            ),
            // While other queries are answered, the fault is that of some domain's servers.
            self.when(
                "names_upstream_silent",
                "dns",
                Repeated,
                "containers cannot resolve outside names, because no upstream resolver answers: check this host's \
                 /etc/resolv.conf, or give the daemon --dns"
                    .to_owned(),
            )
            .filter(|_| self.rise("names_upstream_replies") == 0),
        ]
        .into_iter()
        .flatten()
    }
}

/// Who sends into a queue that a worker reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueOwner {
    Container(String),
    Vm(String),
    Edge,
    Host,
}

/// The loss of a queue that has dropped and passed so many frames.
pub(super) fn of_tap_queue(owner: &QueueOwner, lost: u64, passed: u64) -> Option<TrafficLoss> {
    let (object, which) = match owner {
        QueueOwner::Container(name) => (Some(name.clone()), format!("that container {name} sends")),
        QueueOwner::Vm(name) => (Some(name.clone()), format!("that VM {name} sends")),
        QueueOwner::Edge => (None, "from the outside".to_owned()),
        QueueOwner::Host => (None, "from this host's own processes".to_owned()),
    };
    let fault = ActiveProblem { kind: "overload", object, what: cannot_keep_up(&which) };
    is_overload(lost, passed).then_some(TrafficLoss { fault, threshold: Repeated })
}

/// Only root's sockets may exceed that sysctl.
fn cannot_keep_up_with_hosts() -> String {
    cannot_keep_up("from other hosts") + "; without root, raise net.core.rmem_max and restart the daemon"
}

fn cannot_keep_up(which: &str) -> String {
    format!(
        "over {CONGESTION_PERCENT} % of the frames {which} are dropped, because this host cannot keep up: give the \
         daemon more CPU time or --workers; `vxmesh top` shows who sends most"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataplane::counters::TRAFFIC;

    /// The faults of a sample in which these counters have risen.
    fn faults(risen: &[(&'static str, u64)]) -> Vec<ActiveProblem> {
        let names = TRAFFIC.iter().map(|(name, _)| *name).chain([ENTRIES_WITHOUT_ROOM, HOLDER_OVERFLOWS]);
        let names = names.chain(DropReason::ALL.iter().map(|reason| reason.name()));
        let names = names.chain(["names_over_limit", "names_upstream_replies", "names_upstream_silent"]);
        let before: BTreeMap<_, _> = names.map(|name| (name, 7)).collect();
        let mut now = before.clone();
        risen.iter().for_each(|(name, rise)| *now.get_mut(name).unwrap() += rise);
        let losses = CounterSample { before: &before, now: &now }.losses(|_| Some("web".to_owned()));
        losses.into_iter().map(|loss| loss.fault).collect()
    }

    #[test]
    fn a_limit_is_named_with_its_number_and_its_container() {
        let [fault] = &faults(&[("flow-rate", 1)])[..] else { panic!() };
        assert_eq!((fault.kind, fault.object.as_deref()), ("limit", Some("web")));
        assert!(fault.what.contains("container web") && fault.what.contains("20000"), "{fault:?}");
        assert_eq!(faults(&[("no-session", 1)])[0].object, None);
    }

    #[test]
    fn what_is_rightly_refused_is_no_loss() {
        let refused = ["stranger", "guard-ip", "egress", "sealed-forged", "port-in-use", "policy"];
        assert_eq!(faults(&refused.map(|name| (name, 1000))), []);
        assert_eq!(faults(&[("flows_evicted", 9)]), []);
        assert_eq!(faults(&[("flows_evicted", 9), ("flows_active", 1 << 20)]).len(), 1);
    }

    #[test]
    fn a_policy_that_fails_closed_is_a_loss() {
        for counter in ["policy-full", "policy-pending", "policy_addresses_evicted"] {
            assert_eq!(faults(&[(counter, 1)]).len(), 1, "{counter}");
        }
    }

    #[test]
    fn the_congestion_of_tcp_is_no_overload() {
        for (lost, passed) in [
            ("underlay-full", "udp_datagrams_out"),
            ("overload", "udp_datagrams_in"),
            ("worker-busy", "handed_frames"),
            ("socket_overflow", "udp_receives"),
        ] {
            assert_eq!(faults(&[(lost, 1000), (passed, 100_000)]), [], "{lost}");
            assert_eq!(faults(&[(lost, 10_000), (passed, 100_000)])[0].kind, "overload", "{lost}");
        }
    }

    #[test]
    fn one_dead_domain_is_no_dead_resolver() {
        assert_eq!(faults(&[("names_upstream_silent", 5), ("names_upstream_replies", 1)]), []);
        assert_eq!(faults(&[("names_upstream_silent", 5)])[0].kind, "dns");
    }
}
