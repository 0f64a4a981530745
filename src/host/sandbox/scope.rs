//! Which sandboxes a reconciliation concerns.

use vxmesh_controlplane::node::NamespaceId;

/// The periodic jobs look at all sandboxes. An attach must not, or it would take longer with each container.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SandboxScope {
    All,
    One(NamespaceId),
}

impl SandboxScope {
    pub(crate) fn contains(self, sandbox: &NamespaceId) -> bool {
        match self {
            SandboxScope::All => true,
            SandboxScope::One(own) => own == *sandbox,
        }
    }
}
