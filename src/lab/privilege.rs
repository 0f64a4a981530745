//! Obtains the capabilities that the lab needs.

use crate::host::privsep::privilege;

/// How this process got its capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabPrivilege {
    /// The process already had them.
    Root,
    /// The process is now root in its own user namespace.
    UserNamespace,
}

/// Makes sure that this process can create namespaces, links and TAPs. If necessary, it enters a user namespace, which
/// unshare(2) allows only while there is a single thread. An error says what is missing.
pub fn obtain() -> anyhow::Result<LabPrivilege> {
    privilege::check_tun()?;
    if privilege::has_capabilities()? {
        return Ok(LabPrivilege::Root);
    }
    privilege::enter_user_namespace(0, 0).map(|()| LabPrivilege::UserNamespace)
}
