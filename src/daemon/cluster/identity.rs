//! This host's identity: the stored secret, and the keys in its memory.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::SignedEntry;
use vxmesh_controlplane::cluster::extensions::UnderlayProfile;
use vxmesh_controlplane::cluster::state::IdentityOrigin;
use zeroize::Zeroizing;

use crate::daemon::Control;
use crate::daemon::shared::state::{
    ClusterRuntime, DaemonState, StoredIdentity, describe, generation, is_unused, profile, random,
};
use crate::host::error::Error;

/// How long a command waits for clone detection to finish, within a LAN.
const IDENTITY_DECISION_TIMEOUT: Duration = Duration::from_secs(8);
/// A forward step of the wall clock beyond this suggests a restored snapshot. Mere corrections are smaller.
const REKEY_CLOCK_STEP: Duration = Duration::from_secs(10);

impl Control {
    /// Replaces the state machine with a new one that has the given identity and entries.
    pub(super) fn restart_cluster_state(
        &self,
        state: &mut DaemonState,
        stored_identity: StoredIdentity,
        entries: Vec<SignedEntry>,
    ) -> Result<(), Error> {
        let node = describe(&self.options, &state.underlay)?;
        let mut started = ClusterRuntime::start(stored_identity, IdentityOrigin::Made, entries, node, self.now())?;
        // At once, or the voters of a young cluster would give an intermittent host a seat first.
        started.1.set_profile(self.now(), profile(&self.options, &state.underlay));
        // Likewise, or neighbours would begin by sealing their frames.
        let (link, trusted) = (self.public_link(&state.underlay), self.options.trusted_underlay.clone());
        started.1.set_underlay_profile(self.now(), &UnderlayProfile { link, trusted, ..UnderlayProfile::default() });
        state.replace_cluster(started);
        state.node.rebuild_tables(self.now());
        Ok(())
    }

    /// Restarts the state machine at the present address, with the same node and entries.
    pub(in crate::daemon) fn start_again(&self, state: &mut DaemonState) -> Result<(), Error> {
        let node = describe(&self.options, &state.underlay)?;
        let entries = state.node.machine.replica().entries().cloned().collect();
        let stored_identity = state.cluster.stored_identity.clone();
        // A copied data directory that has started without a network must go on asking for its original.
        let machine = &state.node.machine;
        let origin =
            IdentityOrigin::Disk { same_machine: machine.is_detecting_clones() || machine.check_not_cloned().is_ok() };
        let waiting = state.node.machine.is_waiting();
        state.replace_cluster(ClusterRuntime::start(stored_identity, origin, entries, node, self.now())?);
        state.node.machine.set_waiting(waiting);
        // These path MTUs were measured from the old address, and the containers would be resized to them.
        state.node.tables.forget_paths();
        Ok(())
    }

    /// Lets this host wait for its cluster. A host without networks waits as a new node: another
    /// one may have started with a copy of the data directory, and the two are to be counted as two.
    pub(super) fn begin_to_wait(&self, state: &mut DaemonState) -> Result<(), Error> {
        let entries: Vec<SignedEntry> = state.node.machine.replica().entries().cloned().collect();
        if is_unused(&entries) {
            let node = describe(&self.options, &state.underlay)?;
            state.replace_cluster(ClusterRuntime::start_unused(&entries, node, self.now())?);
        }
        state.node.machine.set_waiting(true);
        Ok(())
    }

    /// Returns when it is decided whether another host runs as this node, or after some seconds.
    pub(in crate::daemon) async fn identity_decided(&self) {
        let mut decided = pin!(async {
            loop {
                // Created before the check, so that a notification in between is not lost.
                let changed = self.decided.notified();
                if !self.lock().node.machine.is_detecting_clones() {
                    return;
                }
                changed.await;
            }
        });

        // The round trips are known only once members have answered. In the end, the command says why it fails.
        if timeout(IDENTITY_DECISION_TIMEOUT, &mut decided).await.is_err() {
            let _ = timeout(self.max_request_slack(), decided).await;
        }
    }

    /// Rekeys if the wall clock has stepped forward. A VM that resumes from a snapshot steps its clock, and another VM
    /// may resume from the same snapshot, with the same keys and nonces.
    pub(in crate::daemon) fn rekey_on_clock_step(&self) -> Result<(), Error> {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let started = since.saturating_sub(self.started.elapsed());
        let before = self.lock().started_at;
        if before.is_some_and(|before| started > before + REKEY_CLOCK_STEP) {
            tracing::info!("the clock jumped forward: this host is generating new keys for encrypted networks");
            self.renew_keys()?;
        }
        self.lock().started_at = Some(started);
        Ok(())
    }

    /// Replaces all keys and random seeds that are only in this host's memory.
    pub(in crate::daemon) fn renew_keys(&self) -> Result<(), Error> {
        let seed = random()?;
        let session = random()?;
        let secret = Zeroizing::new(random()?);
        let mut state = self.lock();
        state.node.machine.reseed(seed, session);
        self.dataplane.renew_keys(generation(), secret);
        state.last_peer_config = Default::default();
        self.sync_peer_config(&mut state);
        Ok(())
    }
}
