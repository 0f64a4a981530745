//! Buffers HTTP request bodies, with a timeout and one memory budget for all connections.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body, Bytes};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// Bodies of up to this size need no share of [`BODY_MEMORY_BUDGET`], so that large ones never hold up usual requests.
const MAX_UNBUDGETED_BODY: usize = 32 << 10;
/// Bytes for all larger bodies of this process.
static BODY_MEMORY_BUDGET: Semaphore = Semaphore::const_new(32 << 20);
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// A whole body. It counts against the budget until this is dropped.
#[derive(Debug)]
pub(crate) struct BufferedBody {
    pub(crate) bytes: Bytes,
    _share: Option<SemaphorePermit<'static>>,
}

/// Reads a body of at most `limit` bytes. An error has the status and the sentence for the client.
pub(crate) async fn read(
    body: impl Body<Data = Bytes, Error = hyper::Error> + Unpin,
    limit: usize,
) -> Result<BufferedBody, (StatusCode, String)> {
    timeout(BODY_TIMEOUT, collect(body, limit)).await.unwrap_or_else(|_| {
        let seconds = BODY_TIMEOUT.as_secs();
        let why = format!(
            "the request body was not received within {seconds} s: send it faster, or send fewer large requests at a \
             time"
        );
        Err((StatusCode::REQUEST_TIMEOUT, why))
    })
}

/// Buffers a body of at most `limit` bytes. A large one waits for its share of the memory budget, so the caller must
/// set a timeout. An error has the status and the sentence for the client.
async fn collect(
    mut body: impl Body<Data = Bytes, Error = hyper::Error> + Unpin,
    limit: usize,
) -> Result<BufferedBody, (StatusCode, String)> {
    let size = body.size_hint().upper().map_or(limit, |size| size.min(limit as u64) as usize);
    let mut bytes = Vec::new();
    let mut share = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| (StatusCode::BAD_REQUEST, format!("the request body was cut off: {e}")))?;
        let Ok(data) = frame.into_data() else { continue };

        let len = bytes.len() + data.len();
        if len > limit {
            let why = format!("the request body is too large: the maximum is {limit} bytes");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, why));
        }

        if len > MAX_UNBUDGETED_BODY && share.is_none() {
            // Acquire the whole size at once: two bodies that each held a part could deadlock.
            share = BODY_MEMORY_BUDGET.acquire_many(size as u32).await.ok();
            bytes.reserve_exact(size.saturating_sub(bytes.len()));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(BufferedBody { bytes: bytes.into(), _share: share })
}
