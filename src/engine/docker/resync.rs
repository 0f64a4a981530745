//! Describes containers again for the job `docker-check`.
//!
//! dockerd answers no inspection of a container during its start or a `docker cp`. That is no fault, so the job must
//! not wait for it: it would be reported as stuck. [`super::unreadable`] waits instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::api::DockerApiError;
use super::ids::ContainerId;
use super::inspect::ContainerInspect;
use super::state::DockerDriver;

const LOCKED_CONTAINER_TIMEOUT: Duration = Duration::from_secs(2);
/// No further container is begun after this time.
const RESYNC_TIME_LIMIT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_RESYNCS: usize = 8;

impl DockerDriver {
    /// As [`DockerDriver::container`], but soon gives up.
    pub(super) async fn inspect_unless_locked(&self, id: &ContainerId) -> Result<ContainerInspect, DockerApiError> {
        let inspected = timeout(LOCKED_CONTAINER_TIMEOUT, self.container(id)).await;
        inspected.unwrap_or_else(|_| Err(DockerApiError::Away(self.api.socket().into(), "it is busy".to_owned())))
    }

    /// Syncs the containers that dockerd describes at once, and returns them. The others are inspected again later.
    pub(super) async fn sync_unless_locked(self: &Arc<DockerDriver>, ids: Vec<ContainerId>) -> Vec<ContainerInspect> {
        let until = Instant::now() + RESYNC_TIME_LIMIT;
        let syncs = stream::iter(ids).map(|id| async move {
            if Instant::now() > until {
                self.schedule_inspection(&id);
                return None;
            }
            let inspected = self.inspect_unless_locked(&id).await;
            let container = inspected.inspect_err(|e| self.note_failed_inspection(&id, e)).ok()?;
            Some(self.sync_inspected(container).await)
        });
        let synced: Vec<_> = syncs.buffer_unordered(MAX_CONCURRENT_RESYNCS).collect().await;
        synced.into_iter().flatten().collect()
    }
}
