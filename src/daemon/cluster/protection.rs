//! The protection of frames between members: announces what decides it, and shows the result.

use vxmesh_controlplane::cluster::protection::PathProtection;
use vxmesh_controlplane::tables::listed;

use crate::api;
use crate::daemon::Control;

impl Control {
    /// Tells the others of this host's link, and of members with which tags have failed. Call this once a second.
    pub(in crate::daemon) fn announce_underlay(&self) {
        let due = self.due_underlay_profile(&self.lock());
        if let Some(profile) = due {
            self.with_machine(|machine, now| machine.set_underlay_profile(now, &profile));
        }
    }

    /// The notes for `status` about paths that are protected in another way than their addresses suggest.
    pub(in crate::daemon) fn protection_notes(&self) -> Vec<String> {
        let machine = &self.lock().node.machine;
        let protections = machine.protections();
        let with = |meant: PathProtection| protections.iter().filter(move |(_, it)| *it == meant).map(|(id, _)| id);
        let mut notes = Vec::new();

        let old = listed(with(PathProtection::OldRelease { is_exposed: true }).map(|id| machine.name_of(id)));
        if !old.is_empty() {
            notes.push(format!(
                "traffic to {old} may cross the internet in plain text, except on encrypted networks: upgrade vxmesh \
                 there to 0.11"
            ));
        }

        // Only a path in use is probed, so only its result is current.
        let blocked = with(PathProtection::TagsBlocked).filter(|id| machine.data_path(id).is_some());
        let blocked = listed(blocked.map(|id| machine.name_of(id)));
        if !blocked.is_empty() {
            notes.push(format!(
                "frames to {blocked} are encrypted, because a device on the path drops or changes VXLAN's reserved \
                 bits: let it pass them, or set trusted-underlay on both hosts"
            ));
        }
        notes
    }
}

pub(in crate::daemon) fn view(protection: PathProtection) -> api::FrameProtection {
    let (reason, explanation) = match protection {
        PathProtection::Nat => ("nat", "a host is behind NAT"),
        PathProtection::Internet => ("internet", "a host has a public address, and the other is not on its link"),
        PathProtection::TagsGuessed => ("tags-guessed", "many forged frames have come from one host's address"),
        PathProtection::TagsBlocked => ("tags-blocked", "a device on the path drops or changes tagged frames"),
        PathProtection::Private => ("private", "both hosts have private addresses"),
        PathProtection::OneLink => ("one-link", "the hosts are on one link"),
        PathProtection::Trusted => ("trusted", "each host has the other in trusted-underlay"),
        PathProtection::OldRelease { .. } => ("old-version", "a host runs a version before 0.11"),
    };
    api::FrameProtection {
        encrypted: protection.is_sealed(),
        tagged: protection.is_tagged(),
        reason: reason.to_owned(),
        explanation: explanation.to_owned(),
    }
}
