//! What this host announces of its underlay, which decides how frames between members are protected.

use ipnet::IpNet;
use vxmesh_controlplane::cluster::extensions::UnderlayProfile;
use vxmesh_datapath::core::policy::is_public;

use super::state::{DaemonShared, DaemonState};
use crate::host::net::underlay::HostUnderlay;

impl DaemonShared {
    /// This host's profile, if it differs from the announced one and may be written now.
    pub(in crate::daemon) fn due_underlay_profile(&self, state: &DaemonState) -> Option<UnderlayProfile> {
        if awaits_address(state) {
            return None;
        }
        let profile = state.node.underlay_profile(self.public_link(&state.underlay), &self.options.trusted_underlay);
        state.node.machine.is_underlay_profile_due(&profile).then_some(profile)
    }

    /// Writes this host's link and `trusted-underlay` into its profile. The rest stays, because a daemon that has just
    /// started does not know it yet.
    pub(super) fn announce_link(&self, state: &mut DaemonState) {
        if awaits_address(state) {
            return;
        }
        let (link, trusted) = (self.public_link(&state.underlay), self.options.trusted_underlay.clone());
        let machine = &mut state.node.machine;
        let profile = UnderlayProfile { link, trusted, ..machine.underlay_profile_of(&machine.me()) };
        machine.set_underlay_profile(self.now(), &profile);
    }

    /// This host's VTEP with its prefix length. A host behind any NAT is on no link, and a private one needs none.
    pub(in crate::daemon) fn public_link(&self, underlay: &HostUnderlay) -> Option<IpNet> {
        let has_nat = self.options.behind_nat || self.options.public_address().is_some_and(|ip| ip != underlay.vtep);
        IpNet::new(underlay.vtep, underlay.prefix_len?).ok().filter(|link| !has_nat && is_public(link.addr()))
    }
}

/// A host that waits for its address has not left its link, so its announced profile stays.
fn awaits_address(state: &DaemonState) -> bool {
    state.underlay.interface.is_empty()
}
