//! Transactions on the daemon's state, with group commit and rollback. Every change goes through this module.
//!
//! | step | state lock |
//! | --- | --- |
//! | Apply the change; update the tables, the plan, DNS and the peer list. | held briefly |
//! | One thread commits all pending changes in one transaction. | free |
//! | The caller gets its response, and the change is gossiped. | free |
//!
//! If the write fails, all pending changes are rolled back, newest first, and their callers get the error. The node
//! then announces no new entries until a write succeeds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};
use vxmesh_controlplane::cluster::extensions::NodeProfile;
use vxmesh_controlplane::node::DirtyRecords;

use super::state::{DaemonShared, DaemonState, Journal, JournalBatch, JournalProgress, JournalUndo, locked, random};
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::Error;

/// How long an outgoing message waits for the disk. Equal to the time that peers wait for a response.
const STATE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
pub(in crate::daemon) const DEFERRED_RULES_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl DaemonShared {
    /// Runs `work` on the daemon's state as a transaction, and blocks until its changes are on disk and in the plan. If
    /// `work` or the write fails, they are rolled back.
    pub(in crate::daemon) fn change<T>(
        &self,
        work: impl FnOnce(&mut DaemonState) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (value, number) = {
            let mut state = self.lock();

            // Between `begin` and `end`, the node records the old values, for a rollback.
            state.node.begin();
            let result = work(&mut state);
            let before = JournalUndo { node: state.node.end(), cluster: state.journal.replaced.take() };

            // Fail also if `work` has written an entry that peers would refuse, or for which the cluster has no room.
            let result = result.and_then(|value| {
                state.node.check_written(&before.node)?;
                Ok(value)
            });

            // In both cases, `propagate` brings the tables, the plan and DNS in line with the state.
            if result.is_err() {
                self.roll_back(&mut state, before);
                self.propagate(&mut state);
                return result;
            }
            self.propagate(&mut state);
            (result?, state.journal.await_disk(before))
        };

        // The journal has only queued the change under this number. Wait for the write without the lock.
        self.await_disk(number)?;

        // The caller may go on to confirm a rule, or to let a paused container's traffic pass. Many kinds of change can
        // give a container its first rule, such as a new label or service, so all of them wait.
        while self.has_deferred_rules() {
            std::thread::sleep(DEFERRED_RULES_POLL_INTERVAL);
        }
        Ok(value)
    }

    /// Whether a container's first rule does not apply yet, because its sockets are still to be read after a crash.
    pub(in crate::daemon) fn has_deferred_rules(&self) -> bool {
        self.lock().node.tables.endpoints_with_deferred_rules().next().is_some()
    }

    /// As [`DaemonShared::change`], for changes that cannot be rolled back. If the write fails, the caller gets the
    /// error, but the change stays and is written with the next successful commit.
    pub(in crate::daemon) fn change_without_rollback<T>(
        &self,
        work: impl FnOnce(&mut DaemonState) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (value, number) = {
            let mut state = self.lock();
            let result = work(&mut state);
            self.propagate(&mut state);
            (result?, state.journal.await_disk(JournalUndo::default()))
        };

        self.await_disk(number)?;
        Ok(value)
    }

    /// Applies a change that no caller waits for, such as entries from peers. Never blocks on the disk.
    pub(in crate::daemon) fn change_nowait<T>(&self, work: impl FnOnce(&mut DaemonState) -> T) -> T {
        let mut state = self.lock();
        let machine = &mut state.node.machine;
        if machine.wants_random(self.now())
            && let Ok(fresh) = random()
        {
            machine.mix_entropy(self.now(), fresh);
        }

        let value = work(&mut state);
        self.propagate(&mut state);
        value
    }

    /// Makes a change of the node's state take effect: updates the tables, passes on to the data plane and DNS what
    /// they need, and queues the changed records in the journal, to be written to disk.
    fn propagate(&self, state: &mut DaemonState) {
        state.sync_vtep();

        // Store and send the underlay's profile with a new description of this node. Without it, neighbours would seal
        // their frames for a moment, and a container that is attached meanwhile would keep the lower MTU.
        if state.node.machine.has_changed(&EntryKey::Node(state.node.machine.me())) {
            self.announce_link(state);
        }

        let changes = state.node.update_tables(self.now());
        super::policy_view::log_changes(&mut state.node);
        // Whether this host has made the change, rather than learned of it by gossip.
        let is_own = state.node.has_made(&changes) || state.journal.is_rewriting_all();
        state.cluster.logged.record_entries(&state.node.machine, &changes.entries);
        for key in &changes.entries {
            trace_applied(state, key);
        }

        self.publish_changes(state, &changes, is_own);

        // Wake the gossip task, and whoever waits to learn whether another host is a clone of this node.
        self.wake.notify_one();
        if !state.node.machine.is_detecting_clones() {
            self.decided.notify_waiters();
        }

        // Queue the records. If the change is this host's own, wake the job that writes them to disk.
        state.journal.count(changes, is_own);
        if is_own {
            self.supervisor.wake(Job::STATE);
        }
    }

    /// Passes on to the data plane and DNS no more than `changes` need. `is_own` says that this host has made them.
    /// Every case syncs the encryption keys, which rotate without a command.
    fn publish_changes(&self, state: &mut DaemonState, changes: &DirtyRecords, is_own: bool) {
        let needs_new_plan = std::mem::take(&mut state.node.stale);
        let has_remote_endpoint_changes = std::mem::take(&mut state.node.has_remote_endpoint_changes);
        if !needs_new_plan {
            if has_remote_endpoint_changes {
                self.publish_unused_networks(state);
            }
            if changes.entries.iter().any(affects_peer_config) {
                self.sync_peer_config(state);
            } else {
                self.sync_key_ring(state);
            }
            return;
        }

        // The most frequent change gets a shortcut: another node's endpoint on an unencrypted network concerns neither
        // encrypted sessions nor, as a rule, published ports.
        let me = state.node.machine.me();
        let only_remote_plaintext =
            !changes.entries.is_empty() && changes.entries.iter().all(|key| is_remote_plaintext_endpoint(key, me));
        if only_remote_plaintext && !is_own && !state.node.tables.has_port_changes() {
            self.sync_key_ring(state);
            self.publish_plan(state);
        } else {
            self.publish(state);
        }
    }

    /// Publishes the tables to the data plane and DNS, and wakes the tasks that follow them.
    pub(in crate::daemon) fn publish(&self, state: &mut DaemonState) {
        self.sync_peer_config(state);
        self.publish_plan(state);
        self.backends_changed.notify_one();
        self.supervisor.wake(Job::EDGE);
        self.engine_changed.notify_one();
    }

    /// Passes on the little that this host needs of networks that it does not use: their names, which must not go to
    /// upstream resolvers, and their containers' addresses, if those may connect to published ports.
    fn publish_unused_networks(&self, state: &mut DaemonState) {
        self.dns.publish_known_names(&state.node.tables);
        if state.node.tables.plans_hairpin_clients() {
            self.replace_plan(state);
        }
    }

    fn publish_plan(&self, state: &mut DaemonState) {
        self.replace_plan(state);
        self.dns.publish(&mut state.node);
    }

    fn replace_plan(&self, state: &mut DaemonState) {
        self.plan.store(Arc::new(state.node.tables.plan()));
        self.dataplane.replan();
        self.names_changed.notify_one();
        self.endpoints_changed.notify_one();
        self.claims_changed.notify_one();
    }

    /// Blocks until change `number` is on disk. Group commit: the first waiter writes for all.
    fn await_disk(&self, number: Option<u64>) -> Result<(), Error> {
        let Some(number) = number else { return Ok(()) };
        self.group_commit(|journal| journal.awaits(number));
        match self.lock().journal.take_refusal(number) {
            Some(why) => Err(Error::Failed(why)),
            None => Ok(()),
        }
    }

    /// Writes the changes that no caller waits for, such as entries from peers. Blocks.
    pub(in crate::daemon) fn flush(&self) {
        self.group_commit(|_| true);
    }

    /// Takes the write lock, and commits all pending changes unless `needed` finds that the previous holder already
    /// has.
    fn group_commit(&self, needed: impl FnOnce(&Journal) -> bool) {
        let _turn = locked(&self.writer.turn);
        let batch = {
            let state = &mut *self.lock();
            if needed(&state.journal) {
                state.journal.take_batch(&state.node, &state.cluster, &state.served)
            } else {
                None
            }
        };
        let Some(batch) = batch else { return };

        let written = self.store.commit(|changes| batch.write(changes));

        let mut state = self.lock();
        match written {
            Ok(()) => self.on_commit(&mut state, &batch),
            Err(e) => self.on_commit_error(&mut state, batch, &e),
        }
        self.wake.notify_one();
    }

    fn on_commit(&self, state: &mut DaemonState, batch: &JournalBatch) {
        state.journal.stored(batch.number);
        for key in batch.keys() {
            tracing::trace!(?key, "entry stored");
        }

        let machine = &mut state.node.machine;
        if machine.store_failed() {
            tracing::info!("the state can be written again");
            machine.set_store_failed(false);
        }

        // A join or leave during the write has replaced the cluster state, which this batch says nothing about.
        if machine.me() == batch.node && state.cluster.stored_identity.generation == batch.generation {
            state.node.machine.stored(self.now(), batch.version);
        }
        self.writer.progress.send_modify(|progress| progress.stored = batch.number);
    }

    fn on_commit_error(&self, state: &mut DaemonState, batch: JournalBatch, why: &Error) {
        state.journal.mark_unsaved(batch);
        for before in state.journal.refuse(&why.to_string()) {
            self.roll_back(state, before);
        }

        let machine = &mut state.node.machine;
        if !machine.store_failed() {
            tracing::error!("cannot write the state, so this host has stopped announcing changes: {why}");
            machine.set_store_failed(true);
        }

        self.writer.progress.send_modify(|progress| progress.failures += 1);
        self.propagate(state);
    }

    /// Rolls back an unwritten change. No peer has seen it.
    fn roll_back(&self, state: &mut DaemonState, before: JournalUndo) {
        if let Some(cluster) = before.cluster {
            state.cluster = *cluster;
            state.journal.rewrite_all_entries();
        }
        state.node.put_back(self.now(), before.node);
    }

    /// Returns a future that completes when all changes so far are on disk, or fails if the write does. Await it before
    /// sending any message that carries this node's entries.
    pub(in crate::daemon) fn stored(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let mut progress = self.writer.progress.subscribe();
        let (own, store_failed, failures) = {
            let state = self.lock();
            let failures = progress.borrow_and_update().failures;
            (state.journal.own(), state.node.machine.store_failed(), failures)
        };

        async move {
            let settled = progress.wait_for(|now: &JournalProgress| now.stored >= own || now.failures != failures);
            let stored = match timeout(STATE_WRITE_TIMEOUT, settled).await {
                Ok(Ok(progress)) => progress.failures == failures,
                _ => false,
            };
            match stored && !store_failed {
                true => Ok(()),
                false => Err(Error::Failed("this host currently cannot write its state".to_owned())),
            }
        }
    }
}

fn trace_applied(state: &DaemonState, key: &EntryKey) {
    let replica = state.node.machine.replica();
    tracing::trace!(
        ?key,
        version = ?replica.entry(key).map(|entry| entry.version),
        is_deleted = replica.entry(key).is_none_or(|entry| entry.body.is_none()),
        "entry applied"
    );
}

fn affects_peer_config(key: &EntryKey) -> bool {
    matches!(key, EntryKey::Member(_) | EntryKey::Secret(_) | EntryKey::Node(_)) || NodeProfile::is_key(key)
}

/// Whether `key` is that of another node's endpoint on a network without encryption.
fn is_remote_plaintext_endpoint(key: &EntryKey, me: NodeId) -> bool {
    matches!(key, EntryKey::Endpoint(node, network, _) if *node != me && !network.is_encrypted())
}
