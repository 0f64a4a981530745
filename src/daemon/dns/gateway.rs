//! DNS at a network's gateway address, for VMs and host processes. The data plane intercepts the queries, and the
//! responses are injected as frames.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::Receiver;

use crate::core::dns::{DnsTransport, DnsVerdict, nxdomain_after_refusal};
use crate::core::frames::gateway_dns;
use crate::core::plan::PortId;
use crate::daemon::state::DaemonShared;
use crate::host::dns::DnsClient;
use crate::wire::frame::View;

/// How long a VM's other resolvers have for a name that an internal network's gateway has refused.
const NXDOMAIN_DELAY: Duration = Duration::from_millis(500);
/// Beyond this many pending NXDOMAIN responses, clients only get REFUSED.
const MAX_DELAYED_NXDOMAINS: usize = 4096;

/// Serves queries until the data plane stops.
pub(in crate::daemon) async fn run(shared: Arc<DaemonShared>, mut queries: Receiver<(PortId, Vec<u8>)>) {
    let mut waiting = FuturesUnordered::new();
    let mut delayed = FuturesUnordered::new();
    loop {
        let query = tokio::select! {
            // `waiting` is bounded by the forwarder's limit on pending queries.
            Some(answered) = waiting.next() => {
                let (port, view, answer): (PortId, View, Vec<u8>) = answered;
                reply(&shared, port, &view, &answer);
                continue;
            }
            Some(due) = delayed.next() => {
                let (client, port, view, answer): (DnsClient, PortId, View, Vec<u8>) = due;
                // The port may belong to another endpoint by now.
                if shared.dns.client_at(port, view.destination).is_some_and(|(now, _)| now == client) {
                    reply(&shared, port, &view, &answer);
                }
                continue;
            }
            query = queries.recv() => query,
        };
        let Some((port, frame)) = query else { return };
        let Ok(view) = View::parse(&frame) else { continue };
        let service = shared.dns.service.clone();
        // The endpoint may have been detached meanwhile.
        let Some((client, mtu)) = shared.dns.client_at(port, view.destination) else { continue };
        let transport = DnsTransport::DatagramOnly(gateway_dns::room(&view, mtu));
        let message = gateway_dns::message(&frame, &view);
        match service.decide(&client, transport, message) {
            DnsVerdict::Answer(answer) => {
                reply(&shared, port, &view, &answer);
                if matches!(client, DnsClient::Endpoint(_))
                    && delayed.len() < MAX_DELAYED_NXDOMAINS
                    && let Some(nxdomain) = nxdomain_after_refusal(message, &answer)
                {
                    delayed.push(async move {
                        tokio::time::sleep(NXDOMAIN_DELAY).await;
                        (client, port, view, nxdomain)
                    });
                }
            }
            DnsVerdict::Forward(query) => waiting.push(async move {
                let answer = match service.begin(client, query) {
                    Ok(pending) => pending.forward(transport).await,
                    Err(refusal) => refusal,
                };
                (port, view, answer)
            }),
            DnsVerdict::Drop => {}
        }
    }
}

fn reply(shared: &DaemonShared, port: PortId, view: &View, answer: &[u8]) {
    if let Some(frame) = gateway_dns::answer(view, answer) {
        shared.dataplane.answer(port, frame);
    }
}
