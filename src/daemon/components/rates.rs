//! Names the containers that their own bandwidth limit holds back. That is what the limit is for, so it is no problem.

use vxmesh_controlplane::tables::Id;

use crate::daemon::shared::state::DaemonShared;

const MAX_NAMED_HELD_BACK: usize = 10;

impl DaemonShared {
    /// Returns a note for each local endpoint that `is_chosen` and whose rate limit is delaying its frames. Waits for
    /// the workers if any of them has a limit.
    pub(in crate::daemon) fn held_back(&self, is_chosen: &dyn Fn(&Id) -> bool) -> Vec<String> {
        let (names, ports): (Vec<_>, Vec<_>) = {
            let node = &self.lock().node;
            let limited = node.attachments.iter().filter(|(id, place)| !place.rate.is_unlimited() && is_chosen(id));
            limited
                .filter_map(|(id, _)| Some((node.tables.get_endpoint(id)?.name.clone(), node.tables.port(id)?)))
                .unzip()
        };

        let mut notes = Vec::new();
        for (name, reached) in names.iter().zip(self.dataplane.reached_rates(&ports)) {
            let rates = match (reached.egress, reached.ingress) {
                (None, None) => continue,
                (Some(rate), None) => format!("{rate} out"),
                (None, Some(rate)) => format!("{rate} in"),
                (Some(_), Some(_)) => reached.to_string(),
            };
            notes.push(format!("{name} is being throttled by its rate limit, {rates}"));
        }

        if notes.len() > MAX_NAMED_HELD_BACK + 1 {
            let more = notes.drain(MAX_NAMED_HELD_BACK..).count();
            notes.push(format!("{more} more containers are being throttled by their rate limits"));
        }
        notes
    }
}
