//! Runs blocking work for async code: on tokio's pool, or on threads that are reserved for one purpose.

use std::any::Any;
use std::thread;

use tokio::sync::{Semaphore, oneshot};

use super::error::{Error, failed};

/// Runs work on tokio's blocking pool. All requests to the state may block.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    // Erase the types, so that `spawn_blocking` is monomorphized only once.
    type Done = Box<dyn Any + Send>;
    let work: Box<dyn FnOnce() -> Done + Send> = Box::new(move || Box::new(work()));
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|e| Error::Failed(format!("the request was not carried out: {e}")))?;
    *done.downcast().expect("the box has the work's result")
}

/// For `status` and the metrics.
pub(crate) static STATUS_THREADS: Semaphore = Semaphore::const_new(4);
/// For work that decides about traffic: health checks, and a new address of the host.
pub(crate) static TRAFFIC_THREADS: Semaphore = Semaphore::const_new(16);

/// As [`blocking`], for work that must be done also while all of the pool's threads wait for a stalled worker or a
/// hanging disk.
pub(crate) async fn blocking_reserved<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let permit = threads.acquire().await.map_err(failed("the request was not carried out"))?;
    let (tell, told) = oneshot::channel();
    let thread = thread::Builder::new().name("reserved".into()).spawn(move || {
        // An error means that the client has gone.
        let _ = tell.send(work());
        drop(permit);
    });
    thread.map_err(failed("cannot start a thread"))?;
    told.await.map_err(failed("the request was not carried out"))
}
