//! The shards' reports on their way to the history. A connection that has ended is only here for that moment, so a
//! query drains the queue itself instead of leaving that to the observer's task.

use std::future::poll_fn;
use std::sync::Mutex;
use std::task::Poll;

use tokio::sync::mpsc::Receiver;
use vxmesh_datapath::core::connections::ConnectionReport;

use crate::daemon::shared::state::locked;

#[derive(Debug)]
pub(super) struct ReportQueue {
    inbox: Mutex<ReportInbox>,
    /// Held while reports are out of the inbox, and not in the history yet.
    draining: Mutex<()>,
}

#[derive(Debug)]
struct ReportInbox {
    channel: Receiver<Vec<ConnectionReport>>,
    /// The channel cannot announce a batch without handing it over.
    received: Vec<Vec<ConnectionReport>>,
}

impl ReportQueue {
    pub(super) fn new(channel: Receiver<Vec<ConnectionReport>>) -> ReportQueue {
        ReportQueue { inbox: Mutex::new(ReportInbox { channel, received: Vec::new() }), draining: Mutex::default() }
    }

    /// Waits until a shard sends reports. They stay in the queue.
    pub(super) async fn arrival(&self) {
        poll_fn(|context| {
            let mut inbox = locked(&self.inbox);
            let Poll::Ready(Some(batch)) = inbox.channel.poll_recv(context) else { return Poll::Pending };
            inbox.received.push(batch);
            Poll::Ready(())
        })
        .await;
    }

    /// Gives the waiting batches to `take`, after any other thread has finished with earlier ones.
    pub(super) fn drain(&self, take: &mut dyn FnMut(Vec<ConnectionReport>)) {
        let _draining = locked(&self.draining);
        let mut inbox = locked(&self.inbox);
        let mut batches = std::mem::take(&mut inbox.received);
        while let Ok(batch) = inbox.channel.try_recv() {
            batches.push(batch);
        }
        drop(inbox);

        batches.into_iter().for_each(take);
    }
}
