//! The packet captures running on this node. Readers poll for frames, and a capture that nobody polls expires.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use super::parties::fate;
use crate::api;
use crate::core::connections::{ConnectionOutcome, LocalEndpointKey, TapDirection};
use crate::core::tables::{Id, Refusal};
use crate::daemon::state::{Shared, locked, new_id};
use crate::dataplane::{CaptureQueue, CaptureRecord};
use crate::host::error::Error;

const MOST: usize = 8;
/// A capture expires if it is not polled for this long.
const ABANDONED: Duration = Duration::from_secs(10);
/// At the limit, a new capture evicts those that were not polled for this long.
const SILENT: Duration = Duration::from_secs(1);
/// How long a read waits for the first frame.
const PATIENCE: Duration = Duration::from_millis(250);
const LOOK: Duration = Duration::from_millis(10);
/// Frame bytes per response. After Base64, they must still fit into one message between nodes.
const PORTION: usize = 1 << 20;

#[derive(Debug)]
struct Running {
    endpoint: Id,
    capture: Arc<CaptureQueue>,
    asked: Instant,
}

/// The captures, by their secret ids.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Captures {
    running: Mutex<BTreeMap<String, Running>>,
    /// Serializes the commands to the workers, so that an older list cannot overwrite a newer one.
    telling: Mutex<()>,
}

impl Captures {
    /// Starts capturing an endpoint's frames, and returns the capture's id. May wait for the workers.
    pub(in crate::daemon) fn begin(
        &self,
        shared: &Shared,
        endpoint: Id,
        owner: LocalEndpointKey,
    ) -> Result<String, Error> {
        let id = new_id()?.to_string();
        let mut running = locked(&self.running);
        if running.len() >= MOST {
            running.retain(|_, capture| capture.asked.elapsed() < SILENT);
        }
        if running.len() >= MOST {
            return Err(Error::conflict(format!(
                "{MOST} captures run on host {} already: end one of them",
                shared.options.name
            )));
        }
        let capture = Arc::new(CaptureQueue::new(owner));
        running.insert(id.clone(), Running { endpoint, capture, asked: Instant::now() });
        drop(running);
        self.tell(shared);
        Ok(id)
    }

    /// The next frames of a capture, and the number of lost ones. Waits a moment if there are none.
    pub(in crate::daemon) fn read(&self, endpoint: Id, id: &str) -> Result<(Vec<api::CapturedFrame>, u64), Error> {
        let capture = locked(&self.running).get_mut(id).filter(|it| it.endpoint == endpoint).map(|it| {
            it.asked = Instant::now();
            it.capture.clone()
        });
        let capture = capture.ok_or_else(|| {
            Refusal::NotFound(format!(
                "the capture has ended, because nobody has read it for {} s, or the daemon was restarted: \
                 begin another",
                ABANDONED.as_secs()
            ))
        })?;
        let end = Instant::now() + PATIENCE;
        loop {
            let frames = capture.take(PORTION);
            if !frames.is_empty() || Instant::now() >= end {
                return Ok((frames.into_iter().map(show).collect(), capture.take_lost()));
            }
            // Poll: workers do not signal captured frames.
            std::thread::sleep(LOOK);
        }
    }

    /// Removes expired captures. If it returns true, [`Captures::tell`] must follow.
    pub(super) fn end_abandoned(&self) -> bool {
        let abandoned = |_: &String, it: &mut Running| it.asked.elapsed() >= ABANDONED;
        locked(&self.running).extract_if(.., abandoned).count() > 0
    }

    /// Sends the list of running captures to the workers. May wait for them.
    pub(super) fn tell(&self, shared: &Shared) {
        let _turn = locked(&self.telling);
        let all: Vec<_> = locked(&self.running).values().map(|it| it.capture.clone()).collect();
        shared.dataplane.capture(&all);
    }
}

fn show(CaptureRecord { time, way, dropped, frame }: CaptureRecord) -> api::CapturedFrame {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    api::CapturedFrame {
        time_microseconds: since.as_micros() as u64,
        sent: way == TapDirection::Sent,
        fate: fate(dropped.map_or(ConnectionOutcome::Forwarded, ConnectionOutcome::Dropped)),
        bytes: frame,
    }
}
