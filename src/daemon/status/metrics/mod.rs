//! Prometheus metrics. `docs/reference/metrics.md` lists them; names and labels are frozen.

mod containers;
pub(in crate::daemon) mod listener;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::core::stats::encryption::EncryptionStats;
use vxmesh_datapath::core::stats::traffic::TrafficTotals;
use vxmesh_datapath::workers::counters::TRAFFIC;

use self::text::{MetricsPage, distinct, labels};
use crate::api;
use crate::daemon::commands::service;
use crate::daemon::components::cpu_shortage;
use crate::daemon::components::seal::view::SessionViews;
use crate::daemon::shared::state::DaemonState;
use crate::daemon::{Control, cluster};

pub(in crate::daemon) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Names and HELP texts of the control plane's counters.
const CONTROL_PLANE_COUNTERS: &[(&str, &str)] = &[
    ("endpoints_released", "Endpoints that were released because their container no longer exists."),
    ("names_answered", "DNS queries that this host answered itself."),
    ("names_forwarded", "DNS queries that were forwarded to upstream resolvers."),
    ("names_unanswered_upstream", "DNS queries that no upstream resolver answered."),
    ("names_dropped", "DNS queries that were dropped."),
    ("names_over_limit", "DNS queries that failed because too many were waiting for upstream resolvers."),
    ("names_upstream_replies", "Replies from upstream resolvers, including errors."),
    ("names_upstream_silent", "DNS queries for external names that got no reply at all."),
];

/// The data plane's counters that are exported as gauges.
const DATAPLANE_GAUGES: &[&str] = &["flows_active"];

/// Egress and ingress connections: the counter's name in `status`, and its labels.
const EDGE_CONNECTION_COUNTERS: &[(&str, &str)] = &[
    ("outside_out_tcp", r#"{direction="out",protocol="tcp"}"#),
    ("outside_out_udp", r#"{direction="out",protocol="udp"}"#),
    ("outside_in_tcp", r#"{direction="in",protocol="tcp"}"#),
    ("outside_in_udp", r#"{direction="in",protocol="udp"}"#),
];
const EDGE_REFUSAL_COUNTERS: &[(&str, &str)] =
    &[("outside_out_refused", r#"{direction="out"}"#), ("outside_in_refused", r#"{direction="in"}"#)];

struct NetworkMetrics {
    label: String,
    traffic: TrafficTotals,
    /// `None` unless the network is encrypted.
    encryption: Option<EncryptionStats>,
    /// Each subnet with its cluster-wide address usage.
    subnets: Vec<(IpNet, api::Capacity)>,
}

/// Another host, or a foreign VTEP.
struct PeerMetrics {
    label: String,
    traffic: TrafficTotals,
    /// `None` for a foreign VTEP, which is never probed.
    up: Option<bool>,
    is_excused: bool,
    /// The data path's round-trip time; `None` without a common network.
    round_trip: Option<Duration>,
    /// The data path's loss; `None` without a common network.
    loss_percent: Option<u8>,
    since_handshake: Option<Duration>,
}

impl PeerMetrics {
    fn labels(&self) -> String {
        labels(&[("peer", &self.label)])
    }
}

impl Control {
    /// Renders all metrics in the text exposition format.
    pub(in crate::daemon) fn metrics(&self) -> String {
        let status = self.status();
        let mut page = MetricsPage::default();
        state(&mut page, &status);
        networks(&mut page, &networks_of(&self.lock()));
        peers(&mut page, &self.peers());
        services(&mut page, &self.services(), &self.services_down());
        if let max @ 1.. = self.options.container_metrics {
            containers::write(&mut page, &self.observer.oldest(max), status.endpoints);
        }
        outside(&mut page, &status);
        traffic(&mut page, &status);

        let waited: Duration = cpu_shortage::wait_by_worker(&self.dataplane).iter().map(|wait| wait.for_core).sum();
        let help = "Time that the workers spent waiting for a CPU.";
        page.counter("worker_cpu_wait_seconds", help, [("", waited.as_secs_f64())]);
        page.into_text()
    }

    /// The ids of the services that `status` reports for having no usable backend.
    fn services_down(&self) -> BTreeSet<String> {
        let mut state = self.lock();
        // A backend that a scrape has shown counts, even if it ends before the next scan for problems.
        state.update_served(self.now());

        let down = state.node.tables.shown_services().filter(|record| service::view::is_idle(&state, record));
        down.map(|record| record.id.to_string()).into_set()
    }

    /// Collects the traffic and health of each peer for the metrics page: first the other members of the cluster, then
    /// the foreign VTEPs (such as Linux vxlan devices), which are never probed and have traffic counters only.
    fn peers(&self) -> Vec<PeerMetrics> {
        let traffic: BTreeMap<IpAddr, TrafficTotals> = self.dataplane.peer_traffic();
        let reports = self.dataplane.sessions();
        let state = self.lock();
        let sessions = SessionViews::new(&reports, &state);
        let machine = &state.node.machine;

        let others: Vec<NodeId> = machine.replica().others().collect();
        // Each member gets one label: its name, with the start of its id if several have that name.
        let labels = distinct(others.iter().map(|id| (id.to_string(), machine.name_of(id))));
        let mut peers = Vec::new();
        for (id, label) in others.iter().zip(labels) {
            let exchanged = machine.replica().node(id).and_then(|node| traffic.get(&node.vtep));
            peers.push(PeerMetrics {
                label,
                traffic: exchanged.copied().unwrap_or_default(),
                up: Some(machine.is_up(id)),
                is_excused: machine.is_excused(id),
                round_trip: machine.data_path(id).and_then(|path| path.standing.round_trip()),
                loss_percent: machine.data_path(id).map(|path| path.loss.percent),
                since_handshake: sessions.with(id).and_then(|session| session.handshake).map(Duration::from_secs),
            });
        }

        for vtep in state.node.tables.all_foreign() {
            peers.push(PeerMetrics {
                label: vtep.to_string(),
                traffic: traffic.get(&vtep).copied().unwrap_or_default(),
                up: None,
                is_excused: false,
                round_trip: None,
                loss_percent: None,
                since_handshake: None,
            });
        }
        peers
    }
}

fn networks_of(state: &DaemonState) -> Vec<NetworkMetrics> {
    let tables = &state.node.tables;
    let labels = distinct(tables.networks().map(|network| (network.id.to_string(), network.name.clone())));

    let mut metrics = Vec::new();
    for (network, label) in tables.networks().zip(labels) {
        metrics.push(NetworkMetrics {
            label,
            traffic: tables.traffic(&network.id),
            encryption: tables.encryption_counters(&network.id),
            subnets: cluster::view::subnets(&state.node.machine, &network.entry()),
        });
    }
    metrics
}

fn state(page: &mut MetricsPage, status: &api::Status) {
    let version = labels(&[("version", &status.version)]);
    page.gauges("build_info", "The daemon's version.", [(version, 1)]);
    page.gauge("uptime_seconds", "Time since the daemon started.", status.uptime);
    page.gauge("networks", "Networks in the cluster.", status.networks);
    page.gauge("services", "Services in the cluster.", status.services);
    page.gauge("endpoints", "Endpoints on this host.", status.endpoints);
    page.gauge("remote_endpoints", "Endpoints on other hosts.", status.remote_endpoints);
    page.gauge("nodes", "Members of the cluster, including this host.", status.cluster.nodes);
    page.gauge("nodes_up", "Members of the cluster that are up.", status.cluster.up);
    problems(page, &status.problems);
}

/// One sample for each kind that has problems, or else a single 0 without labels. Queries with `> 0`, `== 0` and
/// `sum()` work only if no kind ever has a sample of 0, and no total is exported next to the kinds.
fn problems(page: &mut MetricsPage, problems: &[api::Problem]) {
    let mut samples: BTreeMap<String, usize> = BTreeMap::new();
    for problem in problems {
        *samples.entry(labels(&[("kind", &problem.kind)])).or_default() += 1;
    }
    if samples.is_empty() {
        samples.insert(String::new(), 0);
    }
    page.gauges("problems", "Problems reported by vxmesh status.", samples);
}

fn networks(page: &mut MetricsPage, networks: &[NetworkMetrics]) {
    let help = "Packets that local containers sent on a network.";
    page.counter("network_sent_packets", help, per_network(networks, |traffic| traffic.sent.packets));
    let help = "Bytes that local containers sent on a network.";
    page.counter("network_sent_bytes", help, per_network(networks, |traffic| traffic.sent.bytes));
    let help = "Packets that local containers received on a network.";
    page.counter("network_received_packets", help, per_network(networks, |traffic| traffic.received.packets));
    let help = "Bytes that local containers received on a network.";
    page.counter("network_received_bytes", help, per_network(networks, |traffic| traffic.received.bytes));

    let help = "Used addresses in a subnet, across the cluster.";
    page.gauges("network_addresses_used", help, per_subnet(networks, |capacity| capacity.used));
    let help = "Free addresses in a subnet, across the cluster.";
    let free = per_subnet(networks, |capacity| capacity.total.saturating_sub(capacity.used));
    page.gauges("network_addresses_free", help, free);

    let help = "Incoming plaintext frames dropped on an encrypted network.";
    let refused = per_encrypted_network(networks, |encryption| encryption.clear_refused);
    page.counter("network_clear_frames_refused", help, refused);
    let help = "Frames dropped on an encrypted network because a vxmesh bug left them unencrypted.";
    let leaks = per_encrypted_network(networks, |encryption| encryption.clear_sent + encryption.clear_accepted);
    page.counter("network_clear_frames_stopped", help, leaks);
}

/// The label set and the value of each sample of a metric.
type Samples = Vec<(String, u64)>;

fn per_network(networks: &[NetworkMetrics], value: fn(&TrafficTotals) -> u64) -> Samples {
    networks.iter().map(|network| (labels(&[("network", &network.label)]), value(&network.traffic))).collect()
}

fn per_subnet(networks: &[NetworkMetrics], value: fn(&api::Capacity) -> u64) -> Samples {
    let mut samples = Vec::new();
    for network in networks {
        for (subnet, capacity) in &network.subnets {
            let subnet = subnet.to_string();
            samples.push((labels(&[("network", &network.label), ("subnet", &subnet)]), value(capacity)));
        }
    }
    samples
}

fn per_encrypted_network(networks: &[NetworkMetrics], value: fn(&EncryptionStats) -> u64) -> Samples {
    let mut samples = Vec::new();
    for network in networks {
        if let Some(encryption) = &network.encryption {
            samples.push((labels(&[("network", &network.label)]), value(encryption)));
        }
    }
    samples
}

/// Writes the `peer_*` metrics to the Prometheus page, with one sample for each other host or foreign VTEP (such as a
/// Linux vxlan device). A peer without a value for a metric is left out of it.
fn peers(page: &mut MetricsPage, peers: &[PeerMetrics]) {
    let up = peers.iter().filter_map(|peer| Some((peer.labels(), u8::from(peer.up?))));
    page.gauges("peer_up", "Whether another host answers (1) or not (0).", up);

    // Only members of the cluster have `up`. One is excused if it is down but set to be often away, as a laptop is.
    let members = peers.iter().filter(|peer| peer.up.is_some());
    let excused = members.map(|peer| (peer.labels(), u8::from(peer.is_excused)));
    page.gauges("peer_excused", "Whether another host is intermittent and currently offline (1) or not (0).", excused);

    let help = "Round-trip time of a probe on the VXLAN port to another host.";
    let round_trips = peers.iter().filter_map(|peer| Some((peer.labels(), peer.round_trip?.as_secs_f64())));
    page.gauges("peer_round_trip_seconds", help, round_trips);

    let help = "Round-trip loss ratio of probes to another host's VXLAN port.";
    let losses = peers.iter().filter_map(|peer| Some((peer.labels(), f64::from(peer.loss_percent?) / 100.0)));
    page.gauges("peer_loss_ratio", help, losses);

    let help = "Data datagrams sent to another host.";
    page.counter("peer_sent_packets", help, per_peer(peers, |traffic| traffic.sent.packets));
    let help = "Bytes of data traffic sent to another host.";
    page.counter("peer_sent_bytes", help, per_peer(peers, |traffic| traffic.sent.bytes));
    let help = "Data datagrams received from another host.";
    page.counter("peer_received_packets", help, per_peer(peers, |traffic| traffic.received.packets));
    let help = "Bytes of data traffic received from another host.";
    page.counter("peer_received_bytes", help, per_peer(peers, |traffic| traffic.received.bytes));

    let help = "Unix time of the last encryption handshake with another host.";
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let handshakes =
        peers.iter().filter_map(|peer| Some((peer.labels(), now.saturating_sub(peer.since_handshake?).as_secs())));
    page.gauges("peer_last_handshake_timestamp_seconds", help, handshakes);
}

fn per_peer(peers: &[PeerMetrics], value: fn(&TrafficTotals) -> u64) -> Samples {
    peers.iter().map(|peer| (peer.labels(), value(&peer.traffic))).collect()
}

fn services(page: &mut MetricsPage, services: &[api::Service], down: &BTreeSet<String>) {
    let names = distinct(services.iter().map(|service| (service.id.clone(), service.name.clone())));
    let label_sets = names.iter().map(|name| labels(&[("service", name)]));

    let help = "Endpoints that belong to a service.";
    let backends = services.iter().map(|service| service.backends.len());
    page.gauges("service_backends", help, label_sets.clone().zip(backends));

    let help = "Service endpoints that accept new connections.";
    let ready = services.iter().map(|service| service.ready);
    page.gauges("service_backends_ready", help, label_sets.clone().zip(ready));

    let help = "Whether a service has no usable endpoint (1) or not (0). Jobs and new services report 0.";
    let are_down = services.iter().map(|service| u8::from(down.contains(&service.id)));
    page.gauges("service_down", help, label_sets.zip(are_down));
}

fn outside(page: &mut MetricsPage, status: &api::Status) {
    let help = "Egress and ingress connections that were opened.";
    let opened = EDGE_CONNECTION_COUNTERS.iter().map(|(name, labels)| (*labels, count(status, name)));
    page.counter("outside_connections", help, opened);

    let help = "Egress and ingress connections that were refused.";
    let refused = EDGE_REFUSAL_COUNTERS.iter().map(|(name, labels)| (*labels, count(status, name)));
    page.counter("outside_connections_refused", help, refused);

    let help = "Egress and ingress connections that are open.";
    page.gauge("outside_connections_open", help, count(status, "outside_open"));
}

/// Drops, and all other counters of the data plane and of DNS.
fn traffic(page: &mut MetricsPage, status: &api::Status) {
    let drops = DropReason::ALL.iter().map(|reason| {
        let dropped = status.drops.iter().find(|dropped| dropped.reason == reason.name());
        (labels(&[("reason", reason.name())]), dropped.map_or(0, |dropped| dropped.frames))
    });
    page.counter("drops", "Frames that were dropped, by reason.", drops);

    for (name, help) in TRAFFIC.iter().chain(CONTROL_PLANE_COUNTERS) {
        match name {
            name if name.starts_with("outside_") && !name.ends_with("_drops") => {}
            name if DATAPLANE_GAUGES.contains(name) => page.gauge(name, help, count(status, name)),
            name => page.counter(name, help, [("", count(status, name))]),
        }
    }
}

fn count(status: &api::Status, name: &str) -> u64 {
    status.counters.get(name).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(kinds: &[&str]) -> Vec<String> {
        let of = |kind: &&str| api::Problem { kind: (*kind).to_owned(), ..Default::default() };
        let mut page = MetricsPage::default();
        problems(&mut page, &kinds.iter().map(of).collect::<Vec<_>>());
        page.into_text().lines().skip(2).map(str::to_owned).collect()
    }

    #[test]
    fn problems_sum_up_to_their_number_and_only_a_healthy_host_has_a_zero() {
        assert_eq!(samples(&[]), ["vxmesh_problems 0"]);
        let by_kind = [r#"vxmesh_problems{kind="dns"} 1"#, r#"vxmesh_problems{kind="node"} 2"#];
        assert_eq!(samples(&["node", "dns", "node"]), by_kind);
    }
}
