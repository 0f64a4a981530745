//! Opens sockets in a sandbox, to ask a resolver as the container itself would.

use std::io;

use tokio::sync::Mutex;
use vxmesh_controlplane::node::{NamespaceId, Sandbox};

use crate::host::error::Error;
use crate::host::sandbox::netns;
use crate::host::thread_pools::blocking;

#[derive(Debug)]
pub(super) struct SandboxSocketOpener {
    sandbox: Sandbox,
    identity: NamespaceId,
    /// A socket in the sandbox takes a thread, and one container must not occupy many.
    turn: Mutex<()>,
}

impl SandboxSocketOpener {
    pub(super) fn new(sandbox: Sandbox, identity: NamespaceId) -> SandboxSocketOpener {
        SandboxSocketOpener { sandbox, identity, turn: Mutex::new(()) }
    }

    /// Calls `open` on a thread in the sandbox's namespace.
    pub(super) async fn open<S: Send + 'static>(
        &self,
        open: impl FnOnce() -> io::Result<S> + Send + 'static,
    ) -> io::Result<S> {
        let _turn = self.turn.lock().await;
        let (sandbox, identity) = (self.sandbox.clone(), self.identity);
        let opened = blocking(move || match netns::find(&sandbox, identity)? {
            Some(namespace) => Ok(namespace.run_io(open)),
            None => Err(Error::Failed("the container's network namespace is gone".to_owned())),
        });
        opened.await?
    }
}
