//! Answers questions that the data plane takes out of frames to a gateway's address.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::Receiver;

use crate::core::names::{Transport, Verdict, gateway};
use crate::core::plan::PortId;
use crate::daemon::state::Shared;
use crate::wire::frame::View;

/// Answers until the data plane ends.
pub(in crate::daemon) async fn run(
    shared: Arc<Shared>,
    mut questions: Receiver<(PortId, Vec<u8>)>,
) {
    let mut waiting = FuturesUnordered::new();
    loop {
        let question = tokio::select! {
            // The forwarder limits the number of waiting questions.
            Some(answered) = waiting.next() => {
                let (port, view, answer): (PortId, View, Vec<u8>) = answered;
                reply(&shared, port, &view, &answer);
                continue;
            }
            question = questions.recv() => question,
        };
        let Some((port, frame)) = question else { return };
        let Ok(view) = View::parse(&frame) else { continue };
        let service = shared.dns.service.clone();
        // The endpoint may have been detached meanwhile.
        let Some((asker, mtu)) = shared.dns.asker_at(port, view.destination) else { continue };
        let transport = Transport::DatagramOnly(gateway::room(&view, mtu));
        match service.decide(&asker, transport, gateway::message(&frame, &view)) {
            Verdict::Answer(answer) => reply(&shared, port, &view, &answer),
            Verdict::Forward(question) => waiting.push(async move {
                let answer = match service.begin(asker, question) {
                    Ok(pending) => pending.forward(transport).await,
                    Err(refusal) => refusal,
                };
                (port, view, answer)
            }),
            Verdict::Drop => {}
        }
    }
}

fn reply(shared: &Shared, port: PortId, view: &View, answer: &[u8]) {
    if let Some(frame) = gateway::answer(view, answer) {
        shared.dataplane.answer(port, frame);
    }
}
