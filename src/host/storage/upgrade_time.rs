//! When this host was upgraded from a release without claims to names. Containers from before that keep the names that
//! they share with another host's, also after a reboot, until they are recreated.

use std::collections::BTreeSet;
use std::time::SystemTime;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_datapath::core::release::Release;

use super::store::{ENGINE_STATE, Store};
use crate::host::error::Error;

/// Followed by the node's id. Each value of the table is read as a set of texts.
const UPGRADE_TIME_PREFIX: &str = "upgraded_at/";

#[derive(Clone, Copy, Debug)]
pub(crate) struct UpgradeTime {
    /// A host that becomes a new node has been away for long, and its databases may have been replaced.
    pub(crate) node: NodeId,
    pub(crate) unix_nanos: u64,
    /// Whether this daemon is the first since the upgrade.
    pub(crate) is_now: bool,
}

impl UpgradeTime {
    /// Call this before the node's new description is stored. `None` if no earlier release has run as this node.
    pub(crate) fn load(store: &Store, node: NodeId) -> Result<Option<UpgradeTime>, Error> {
        let key = format!("{UPGRADE_TIME_PREFIX}{}", node.id());
        let last_release =
            store.nodes()?.into_iter().find(|(id, _)| *id == node).map(|(_, it)| Release::of(&it.program));
        if last_release.is_none_or(|release| release >= Release::WITH_ROTATION) {
            let row = store.all::<BTreeSet<String>>(ENGINE_STATE)?.into_iter().find(|(stored, _)| *stored == key);
            let unix_nanos = row.and_then(|(_, texts)| texts.first()?.parse().ok());
            return Ok(unix_nanos.map(|unix_nanos| UpgradeTime { node, unix_nanos, is_now: false }));
        }

        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let unix_nanos = since_1970.as_nanos() as u64;
        // A daemon must start on a full disk. Its description is not stored either then, so the next one tries again.
        if let Err(e) = store.commit(|changes| changes.put(ENGINE_STATE, &key, &[unix_nanos.to_string()])) {
            tracing::warn!("cannot store the time of this upgrade: {e}");
        }
        Ok(Some(UpgradeTime { node, unix_nanos, is_now: true }))
    }
}
