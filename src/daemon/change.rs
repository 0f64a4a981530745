//! Changes the daemon's state. Every change goes through this module.
//!
//! | step | the state's lock |
//! | --- | --- |
//! | The change is made; tables, plan, names and peers follow. | held for a moment |
//! | One thread writes all changes that wait, in one transaction. | free |
//! | The caller gets its answer, and other hosts hear of the change. | free |
//!
//! A write that the disk refuses undoes all changes that wait, the latest first, and their
//! callers get the error. The host tells others nothing new until the disk takes its state.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, timeout};

use super::state::{Batch, Before, Journal, Progress, Shared, State, locked, random};
use crate::core::cluster::entry::Key;
use crate::host::error::Error;

/// How often entries of other hosts are written.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a message waits for the disk: as long as other hosts wait for an answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Writes changes that no thread waits for, until the runtime ends.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = shared.writer.changed.notified() => {}
        }
        let shared = shared.clone();
        if tokio::task::spawn_blocking(move || shared.write_in_turn(|_| true)).await.is_err() {
            return; // the daemon ends
        }
    }
}

impl Shared {
    /// Makes a change, and returns when it is on the disk. Blocks. After an error, of `work`
    /// or of the disk, nothing has changed.
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut State) -> Result<T, Error>) -> Result<T, Error> {
        let (made, number) = {
            let mut state = self.lock();
            state.host.begin();
            let made = work(&mut state);
            let before = Before { host: state.host.end(), cluster: state.journal.replaced.take() };
            let made = made.and_then(|made| {
                state.host.check_written(&before.host)?;
                Ok(made)
            });
            if made.is_err() {
                self.put_back(&mut state, before);
                self.follow(&mut state);
                return made;
            }
            self.follow(&mut state);
            (made?, state.journal.await_disk(before))
        };
        self.await_disk(number)?;
        Ok(made)
    }

    /// As [`Shared::change`], for changes that cannot be undone. If the disk refuses the change,
    /// the caller gets the error, and the change is written as soon as the disk takes it.
    pub(super) fn change_for_good<T>(&self, work: impl FnOnce(&mut State) -> Result<T, Error>) -> Result<T, Error> {
        let (made, number) = {
            let mut state = self.lock();
            let made = work(&mut state);
            self.follow(&mut state);
            (made?, state.journal.await_disk(Before::default()))
        };
        self.await_disk(number)?;
        Ok(made)
    }

    /// Makes a change that no caller waits for, such as news from other hosts. Never blocks on the
    /// disk.
    pub(super) fn take_in<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let machine = &mut state.host.machine;
        if machine.wants_random(self.now())
            && let Ok(fresh) = random()
        {
            machine.stir(self.now(), fresh);
        }
        let made = work(&mut state);
        self.follow(&mut state);
        made
    }

    /// Updates tables, plan, names and peers after a change, and counts the change.
    fn follow(&self, state: &mut State) {
        let changes = state.host.follow(self.now());
        let own = state.host.has_made(&changes) || state.journal.writes_anew();
        state.cluster.logged.note(&state.host.machine, &changes.entries);
        let of_peers = |key: &Key| matches!(key, Key::Member(_) | Key::Secret(_) | Key::Node(_));
        if std::mem::take(&mut state.host.stale) {
            self.publish(state);
        } else if changes.entries.iter().any(of_peers) {
            self.tell_peers(state);
        } else {
            self.tell_keys(state);
        }
        self.wake.notify_one();
        if !state.host.machine.is_deciding() {
            self.decided.notify_waiters();
        }
        state.journal.count(changes, own);
        if own {
            self.writer.changed.notify_one();
        }
    }

    /// Publishes the tables to the data plane and DNS.
    pub(super) fn publish(&self, state: &mut State) {
        self.tell_peers(state);
        self.plan.store(Arc::new(state.host.tables.plan()));
        self.dataplane.replan();
        self.dns.publish(&mut state.host);
        self.backends_changed.notify_one();
        self.edge_changed.notify_one();
        self.engine_changed.notify_one();
        self.names_changed.notify_one();
    }

    /// Waits until a change is on the disk. The first thread that waits writes for all.
    fn await_disk(&self, number: Option<u64>) -> Result<(), Error> {
        let Some(number) = number else { return Ok(()) };
        self.write_in_turn(|journal| journal.awaits(number));
        match self.lock().journal.take_refusal(number) {
            Some(why) => Err(Error::Failed(why)),
            None => Ok(()),
        }
    }

    /// Writes what [`run`] has not written yet. Blocks. The daemon ends afterwards.
    pub(super) fn write_the_rest(&self) {
        self.write_in_turn(|_| true);
    }

    /// Writes all unwritten changes, unless the previous thread has already written them.
    fn write_in_turn(&self, needed: impl FnOnce(&Journal) -> bool) {
        let _turn = locked(&self.writer.turn);
        let batch = {
            let State { journal, host, cluster, .. } = &mut *self.lock();
            if needed(journal) { journal.take_batch(host, cluster) } else { None }
        };
        let Some(batch) = batch else { return };
        let written = self.store.commit(|changes| batch.write(changes));
        let mut state = self.lock();
        match written {
            Ok(()) => self.written(&mut state, &batch),
            Err(e) => self.refused(&mut state, batch, &e),
        }
        self.wake.notify_one();
    }

    fn written(&self, state: &mut State, batch: &Batch) {
        state.journal.stored(batch.number);
        let machine = &mut state.host.machine;
        if machine.store_failed() {
            tracing::info!("the state can be written again");
            machine.set_store_failed(false);
        }
        // A host that has joined or left a cluster meanwhile has another machine.
        if machine.me() == batch.node && state.cluster.stored_identity.generation == batch.generation {
            state.host.machine.stored(self.now(), batch.version);
        }
        self.writer.progress.send_modify(|progress| progress.stored = batch.number);
    }

    fn refused(&self, state: &mut State, batch: Batch, why: &Error) {
        state.journal.mark_unsaved(batch);
        for before in state.journal.refuse(&why.to_string()) {
            self.put_back(state, before);
        }
        let machine = &mut state.host.machine;
        if !machine.store_failed() {
            tracing::error!("this host tells others nothing new: {why}");
            machine.set_store_failed(true);
        }
        self.writer.progress.send_modify(|progress| progress.failures += 1);
        self.follow(state);
    }

    /// Undoes an unwritten change, which other hosts do not know.
    fn put_back(&self, state: &mut State, before: Before) {
        if let Some(cluster) = before.cluster {
            state.cluster = *cluster;
            state.journal.write_anew();
        }
        state.host.put_back(self.now(), before.host);
    }

    /// Returns a future that waits until all changes so far are on the disk, and fails if the
    /// disk refuses them. Await the future before a message with this host's entries leaves.
    pub(super) fn stored(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let mut progress = self.writer.progress.subscribe();
        let (own, store_failed, failures) = {
            let state = self.lock();
            let failures = progress.borrow_and_update().failures;
            (state.journal.own(), state.host.machine.store_failed(), failures)
        };
        async move {
            let settled = |p: &Progress| p.stored >= own || p.failures != failures;
            let stored = match timeout(PATIENCE, progress.wait_for(settled)).await {
                Ok(Ok(progress)) => progress.failures == failures,
                _ => false,
            };
            match stored && !store_failed {
                true => Ok(()),
                false => Err(Error::Failed("this host cannot write its state at present".to_owned())),
            }
        }
    }
}
