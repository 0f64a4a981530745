//! The Tokio runtime on which a client's calls block.

use std::io;

use tokio::runtime::{Builder, Runtime};

/// A runtime that can be dropped in async code. A plain one panics there, because it waits for its blocking threads.
#[derive(Debug)]
pub(super) struct ClientRuntime {
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl ClientRuntime {
    pub(super) fn new() -> io::Result<ClientRuntime> {
        Ok(ClientRuntime { runtime: Some(Builder::new_current_thread().enable_all().build()?) })
    }

    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.as_ref().expect("only the drop takes the runtime").block_on(future)
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        // This leaves no work behind, since a client starts no tasks or threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
