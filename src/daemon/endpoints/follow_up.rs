//! What must follow when a container gains or loses an interface.

use crate::daemon::Control;
use crate::host::sandbox::scope::SandboxScope;

impl Control {
    /// Brings DNS and routes in the sandboxes of `scope`, and the edge process, in line with this host's endpoints.
    /// Jobs repeat each step and report its failures; call this where the caller's answer must wait for them. Blocks,
    /// so the state must not be locked.
    ///
    /// Docker's Join takes these steps one by one, because the interface reaches the container only afterwards: see
    /// [`Control::plug_in`] and [`Control::note_interface`].
    pub(in crate::daemon) fn follow_up_endpoints(&self, scope: SandboxScope) {
        // DNS comes first: the container may run already, and a failed lookup is seldom repeated.
        self.container_dns.serve(scope);
        // Routes come before the edge opens a published port, or the first replies could leave by another interface.
        self.sandboxes.sync(scope);
        self.edge.reconcile();
    }
}
