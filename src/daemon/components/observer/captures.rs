//! The packet captures running on this node. Readers poll for frames, and a capture that nobody polls expires.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use vxmesh_controlplane::tables::{Id, Refusal};
use vxmesh_datapath::core::capture_filter::CaptureFilter;
use vxmesh_datapath::core::connections::{ConnectionOutcome, LocalEndpointKey, TapDirection};
use vxmesh_datapath::workers::{CaptureQueue, CaptureRecord};

use super::parties::fate;
use super::probe_watches::ProbeWatches;
use crate::api;
use crate::daemon::shared::state::{DaemonShared, locked, new_id};
use crate::host::error::Error;

const MAX_CAPTURES: usize = 8;
/// A capture expires if it is not polled for this long.
const CAPTURE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// At the limit, a new capture evicts those that were not polled for this long.
const CAPTURE_EVICTION_AGE: Duration = Duration::from_secs(1);
/// How long a read waits for the first frame.
const CAPTURE_READ_TIMEOUT: Duration = Duration::from_millis(250);
const CAPTURE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Frame bytes per response. After Base64, they must still fit into one message between nodes.
const MAX_CAPTURE_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct RunningCapture {
    endpoint: Id,
    capture: Arc<CaptureQueue>,
    asked: Instant,
}

/// The captures, by their secret ids.
#[derive(Debug, Default)]
pub(in crate::daemon) struct CaptureRegistry {
    running: Mutex<BTreeMap<String, RunningCapture>>,
    /// Serializes the commands to the workers, so that an older list cannot overwrite a newer one.
    update_lock: Mutex<()>,
    pub(in crate::daemon) probes: ProbeWatches,
}

impl CaptureRegistry {
    /// Starts capturing an endpoint's frames, and returns the capture's id. May wait for the workers.
    pub(in crate::daemon) fn begin(
        &self,
        shared: &DaemonShared,
        endpoint: Id,
        owner: LocalEndpointKey,
        filter: CaptureFilter,
    ) -> Result<String, Error> {
        let id = new_id()?.to_string();
        let mut running = locked(&self.running);

        // At the limit, make room by dropping the captures that no client has polled for a while.
        if running.len() >= MAX_CAPTURES {
            running.retain(|_, capture| capture.asked.elapsed() < CAPTURE_EVICTION_AGE);
        }
        if running.len() >= MAX_CAPTURES {
            return Err(Error::conflict(format!(
                "{MAX_CAPTURES} captures are already running on host {}: stop one of them",
                shared.options.name
            )));
        }

        let capture = Arc::new(CaptureQueue::new(owner).with_filter(filter));
        running.insert(id.clone(), RunningCapture { endpoint, capture, asked: Instant::now() });
        drop(running);

        self.sync_workers(shared);
        Ok(id)
    }

    /// The next frames of a capture, and the number of lost ones. Waits a moment if there are none.
    pub(in crate::daemon) fn read(&self, endpoint: Id, id: &str) -> Result<(Vec<api::CapturedPacket>, u64), Error> {
        let capture = locked(&self.running).get_mut(id).filter(|it| it.endpoint == endpoint).map(|it| {
            it.asked = Instant::now();
            it.capture.clone()
        });
        let capture = capture.ok_or_else(|| {
            Refusal::NotFound(format!(
                "the capture ended because it was not read for {} s or the daemon restarted: start a new capture",
                CAPTURE_IDLE_TIMEOUT.as_secs()
            ))
        })?;

        let end = Instant::now() + CAPTURE_READ_TIMEOUT;
        loop {
            let frames = capture.take(MAX_CAPTURE_RESPONSE_BYTES);
            if !frames.is_empty() || Instant::now() >= end {
                return Ok((frames.into_iter().map(show).collect(), capture.take_lost()));
            }
            // Poll: workers do not signal captured frames.
            std::thread::sleep(CAPTURE_POLL_INTERVAL);
        }
    }

    /// Removes expired captures. If it returns true, [`CaptureRegistry::sync_workers`] must follow.
    pub(super) fn end_abandoned(&self) -> bool {
        let has_ended_probes = self.probes.end_abandoned();

        let mut running = locked(&self.running);
        let abandoned = running.extract_if(.., |_, capture| capture.asked.elapsed() >= CAPTURE_IDLE_TIMEOUT).count();
        has_ended_probes || abandoned > 0
    }

    /// Sends the list of running captures to the workers. May wait for them.
    pub(in crate::daemon) fn sync_workers(&self, shared: &DaemonShared) {
        let _turn = locked(&self.update_lock);
        let all: Vec<_> = locked(&self.running).values().map(|it| it.capture.clone()).collect();
        shared.dataplane.capture(&[all, self.probes.taps()].concat());
    }
}

fn show(CaptureRecord { time, way: direction, dropped, frame, length }: CaptureRecord) -> api::CapturedPacket {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let frame = api::CapturedFrame {
        time_microseconds: since.as_micros() as u64,
        sent: direction == TapDirection::Sent,
        fate: fate(dropped.map_or(ConnectionOutcome::Forwarded, ConnectionOutcome::Dropped)),
        bytes: frame,
    };
    api::CapturedPacket { frame, length }
}
