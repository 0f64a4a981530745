//! Which drops and counters stand for traffic that a container should not have lost.

use std::collections::BTreeMap;

use vxmesh_datapath::core::limits::bounds::{MAX_FLOWS, is_overload};
use vxmesh_datapath::core::stats::drops::DropReason;

use super::history::LossThreshold::{self, Once, Repeated};
use super::history::TrafficLoss;
use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// The name under which a sample has the entries that the replica has refused for lack of room.
pub(super) const ENTRIES_WITHOUT_ROOM: &str = "entries_without_room";
/// The name under which a sample has `Plan::holder_overflows`.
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
        drops.chain(self.of_counters()).collect()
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

    /// Decides whether frames that were dropped for `reason` since the last reading of the counters are a problem to
    /// show in `status`. Returns the problem and its threshold: whether a loss in one sample is enough (`Once`), or it
    /// takes several (`Repeated`). `None` if such drops are normal, or are reported elsewhere.
    ///
    /// `container` names a container that has lost such a frame, if one is known.
    fn of_drop(&self, reason: DropReason, container: Option<String>) -> Option<TrafficLoss> {
        let who = container.as_ref().map_or("a container".to_owned(), |name| format!("container {name}"));
        let (threshold, mut fault) = self.classify_drop(reason, who)?;

        // `who` is a phrase for the message. The `object` of a problem about a container is its bare name, if known.
        let is_about_container = fault.object.is_some();
        if is_about_container {
            fault.object = container;
        }
        Some(TrafficLoss { fault, threshold })
    }

    /// The problem that `status` shows for frames dropped for `reason`, and whether drops in one sample of the counters
    /// are enough to show it (`Once`), or it takes several (`Repeated`). `None` if such drops are normal, or are
    /// reported elsewhere. `who` is the affected container in the problem's message, such as "container web".
    ///
    /// The match has no wildcard, so that a new reason must be classified before it compiles.
    fn classify_drop(&self, reason: DropReason, who: String) -> Option<(LossThreshold, ActiveProblem)> {
        use DropReason::*;
        let drop_counter = reason.name();
        let (threshold, problem) = match reason {
            // Broken, forged or forbidden frames, and frames from unknown senders, are meant to be dropped.
            Malformed | EtherType | BadOffload | GuardMac | GuardIp | GuardArp | GuardNd | GuardRa | Multicast
            | GatewayClosed | Egress | PortZero | VipTransport | StrayError | VxlanTruncated | VxlanFlags
            | UnknownVni | Stranger | OwnAddress | InnerMalformed | SpoofedMac | SpoofedIp | ClearOnEncrypted
            | WrongTag | SealedMalformed | SealedLane | SealedForged | SealedReplay | HandshakeForged
            | HandshakeStranger | HandshakeReplay | HostForwarded | Isolated | Policy => return None,
            // The destination does not exist, or no longer.
            NoEndpoint | UnknownNeighbour | UnknownUnicast | NoRoute | HostUnreachable | NoFlow | BackendGone
            | NotHere | PeerSilent => return None,
            // The drop is a signal that the sender acts on (ICMP, a port in use), or hits only a probe.
            TimeExceeded | TooBig | PortInUse | VerifyRate => return None,
            // `service::view`, `edge` and `seal::view` report these, and name the service, container or network.
            NoBackend | EdgeFull | ClearLeaving => return None,
            // On a full uplink each sender still gets its share, and `status` shows a note instead.
            UplinkFull => return None,
            // The user has set the rate limit. The wait for a container's labels is a short pause, which
            // `daemon::endpoints::engine` reports if it lasts.
            RateLimit | LabelsPending => return None,
            // Anybody on the underlay can cause these. If a member's traffic suffers, its host counts `NoSession`.
            SealedUnknownKey | SealedExpired | HandshakeFlood | HandshakeCipher => return None,
            // The sending host notices that nothing gets through this relay, and takes another path or reports it.
            RelayRefused => return None,

            MulticastRate => (Once, codes::broadcast_rate(who)),
            QuestionRate => (Once, codes::gateway_query_rate(who)),
            FlowRate => (Once, codes::flow_rate(who)),
            FlowTableFull => (Once, codes::flow_table_full(who)),
            ReturnPathsFull => (Once, codes::return_paths_full()),
            PolicyFull => (Once, codes::policy_table_full(who)),
            PolicyPending => (Repeated, codes::packets_without_rules(who)),
            FlowClash => (Repeated, codes::flow_without_port(who)),
            LostFragment => (Repeated, codes::fragments_lost(who)),
            TapRefused => (Repeated, codes::interface_refuses(who)),
            RelayLimit => (Repeated, codes::relay_rate()),
            NoEdge => (Repeated, codes::edge_starting()),
            NoSession => (Repeated, codes::frames_without_session()),
            UnderlayUnreachable => (Repeated, codes::send_refused()),

            // Short bursts overflow any queue. These count only if the drops are many compared with the frames that got
            // through, whose counter is the second argument.
            UnderlayFull if self.is_overloaded(drop_counter, "udp_datagrams_out") => (Repeated, codes::underlay_full()),
            Overload if self.is_overloaded(drop_counter, "udp_datagrams_in") => (Repeated, codes::overload_by_hosts()),
            WorkerBusy if self.is_overloaded(drop_counter, "handed_frames") => {
                (Repeated, codes::overload_within("between workers"))
            }
            UnderlayFull | Overload | WorkerBusy => return None,
        };
        Some((threshold, problem))
    }

    fn of_counters(&self) -> impl Iterator<Item = TrafficLoss> {
        let risen = LOSS_COUNTERS.iter().filter(|(counter, ..)| self.rise(counter) > 0 && self.rise_matters(counter));
        risen.map(|(_, threshold, problem)| TrafficLoss { fault: problem(), threshold: *threshold })
    }

    fn rise_matters(&self, counter: &str) -> bool {
        match counter {
            // In a table with room, only a container's own unanswered flows are evicted.
            "flows_evicted" => self.value("flows_active") >= MAX_FLOWS as u64 / 2,
            "socket_overflow" => self.is_overloaded(counter, "udp_receives"),
            // While other queries are answered, the fault is that of some domain's servers.
            "names_upstream_silent" => self.rise("names_upstream_replies") == 0,
            _ => true,
        }
    }
}

type LossCounter = (&'static str, LossThreshold, fn() -> ActiveProblem);

/// The counters of lost traffic that are no drop reasons.
const LOSS_COUNTERS: &[LossCounter] = &[
    ("flows_evicted", Once, codes::flows_evicted),
    ("flows_evicted_in_use", Once, codes::udp_flows_evicted),
    ("policy_addresses_evicted", Once, codes::opened_addresses_evicted),
    ("fdb_refused", Once, codes::fdb_full),
    (HOLDER_OVERFLOWS, Once, codes::shared_addresses_full),
    (ENTRIES_WITHOUT_ROOM, Once, codes::entries_without_room),
    ("socket_overflow", Repeated, codes::overload_by_hosts),
    ("outside_in_refused", Repeated, codes::ingress_short_of_ports),
    ("outside_orders_lost", Once, codes::edge_behind),
    ("outside_short_of_ports", Once, codes::egress_short_of_ports),
    ("outside_short_of_privileged_ports", Once, codes::egress_short_of_privileged_ports),
    ("outside_short_of_files", Once, codes::edge_short_of_files),
    ("outside_short_of_memory", Once, codes::edge_short_of_memory),
    ("outside_short_of_buffer", Repeated, codes::edge_receive_buffer_full),
    ("outside_short_of_send_buffer", Repeated, codes::edge_send_buffer_full),
    ("outside_firewalled", Repeated, codes::egress_firewalled),
    ("outside_short_of_raw_socket", Once, codes::edge_without_icmp),
    ("names_over_limit", Once, codes::queries_over_limit),
    ("names_queue_overflow", Once, codes::query_queue_overflow),
    ("names_upstream_silent", Repeated, codes::resolvers_silent),
];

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
    let fault = match owner {
        QueueOwner::Container(name) => codes::overload_by_endpoint(name, "container"),
        QueueOwner::Vm(name) => codes::overload_by_endpoint(name, "VM"),
        QueueOwner::Edge => codes::overload_within("from external hosts"),
        QueueOwner::Host => codes::overload_within("from this host's own processes"),
    };
    if is_overload(lost, passed) { Some(TrafficLoss { fault, threshold: Repeated }) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_datapath::workers::counters::TRAFFIC;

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
        assert_eq!((fault.code.kind, fault.object.as_deref()), ("limit", Some("web")));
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
    fn a_full_table_that_costs_traffic_is_a_loss() {
        assert_eq!(faults(&[("return-paths-full", 1)]), [codes::return_paths_full()]);
        assert_eq!(faults(&[("flows_evicted_in_use", 1)]), [codes::udp_flows_evicted()]);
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
            assert_eq!(faults(&[(lost, 10_000), (passed, 100_000)])[0].code.kind, "overload", "{lost}");
        }
    }

    #[test]
    fn one_dead_domain_is_no_dead_resolver() {
        assert_eq!(faults(&[("names_upstream_silent", 5), ("names_upstream_replies", 1)]), []);
        assert_eq!(faults(&[("names_upstream_silent", 5)])[0].code.kind, "dns");
    }
}
