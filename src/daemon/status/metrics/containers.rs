//! Per-container metrics, for `daemon --container-metrics`.

use super::text::{MetricsPage, labels};
use crate::api::ContainerTraffic;

/// `containers` has the traffic and the failed connection count of each exported container. `endpoints` counts all
/// local ones.
pub(super) fn write(page: &mut MetricsPage, containers: &[(ContainerTraffic, u64)], endpoints: usize) {
    let help = "Payload bytes that a container sent.";
    page.counter("endpoint_sent_bytes", help, samples(containers, |traffic, _| traffic.amounts.sent_bytes));
    let help = "Payload bytes that a container received.";
    page.counter("endpoint_received_bytes", help, samples(containers, |traffic, _| traffic.amounts.received_bytes));

    let help = "Packets that a container sent on its connections.";
    page.counter("endpoint_sent_packets", help, samples(containers, |traffic, _| traffic.amounts.sent_packets));
    let help = "Packets that a container received on its connections.";
    page.counter("endpoint_received_packets", help, samples(containers, |traffic, _| traffic.amounts.received_packets));

    let help = "Outgoing connections from a container that were dropped, refused or unanswered.";
    page.counter("endpoint_connections_refused", help, samples(containers, |_, refused| refused));
    let help = "Connections that a container has open.";
    page.gauges("endpoint_connections_open", help, samples(containers, |traffic, _| traffic.connections));

    let help = "Endpoints on this host omitted because of the --container-metrics limit.";
    page.gauge("endpoints_without_metrics", help, endpoints.saturating_sub(containers.len()));
}

/// A sample for each container.
fn samples(
    containers: &[(ContainerTraffic, u64)],
    value: fn(&ContainerTraffic, u64) -> u64,
) -> impl Iterator<Item = (String, u64)> {
    containers.iter().map(move |(traffic, refused)| {
        let network = traffic.container.network.as_deref().unwrap_or_default();
        let labels = labels(&[("endpoint", &traffic.container.name), ("network", network)]);
        (labels, value(traffic, *refused))
    })
}
