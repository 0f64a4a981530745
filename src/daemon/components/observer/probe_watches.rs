//! The TAPs at which `vxmesh explain` watches its probes. The workers feed them as they feed captures.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vxmesh_controlplane::tables::Refusal;
use vxmesh_datapath::core::probe::MAX_PROBE_TARGETS;
use vxmesh_datapath::workers::CaptureQueue;

use crate::api::probe::TapSightings;
use crate::daemon::shared::state::{locked, new_id};
use crate::host::error::Error;

/// The workers compare each frame's TAP with all of them.
const MAX_WATCHED_TAPS: usize = 2 * MAX_PROBE_TARGETS;
/// Longer than an explanation takes. It ends its watch itself, unless its host or its client goes away.
const PROBE_WATCH_LIFETIME: Duration = Duration::from_secs(25);

#[derive(Debug)]
struct ProbeWatch {
    /// `None` for an endpoint that is not here.
    taps: Vec<Option<Arc<CaptureQueue>>>,
    begun: Instant,
}

/// The watches by their ids. After each change, the workers need the new list.
#[derive(Debug, Default)]
pub(in crate::daemon) struct ProbeWatches(Mutex<BTreeMap<String, ProbeWatch>>);

impl ProbeWatches {
    pub(in crate::daemon) fn begin(&self, host: &str, taps: Vec<Option<Arc<CaptureQueue>>>) -> Result<String, Error> {
        let id = new_id()?.to_string();
        let mut all = locked(&self.0);
        if all.values().map(|watch| watch.taps.len().max(1)).sum::<usize>() + taps.len().max(1) > MAX_WATCHED_TAPS {
            return Err(Error::conflict(format!(
                "host {host} is already tracing too many test connections: try again"
            )));
        }
        all.insert(id.clone(), ProbeWatch { taps, begun: Instant::now() });
        Ok(id)
    }

    /// What each TAP of a watch has seen so far.
    pub(in crate::daemon) fn read(&self, id: &str, end: bool) -> Result<Vec<Option<TapSightings>>, Error> {
        let mut all = locked(&self.0);
        let watch =
            all.get(id).ok_or_else(|| Refusal::NotFound("the trace of the test connection has expired".to_owned()))?;
        let seen = watch.taps.iter().map(|tap| tap.as_ref().map(|tap| tap.probe_sightings())).collect();
        if end {
            all.remove(id);
        }
        Ok(seen)
    }

    /// Returns whether a watch has ended.
    pub(super) fn end_abandoned(&self) -> bool {
        locked(&self.0).extract_if(.., |_, watch| watch.begun.elapsed() >= PROBE_WATCH_LIFETIME).count() > 0
    }

    pub(super) fn taps(&self) -> Vec<Arc<CaptureQueue>> {
        locked(&self.0).values().flat_map(|watch| watch.taps.iter().flatten().cloned()).collect()
    }
}
