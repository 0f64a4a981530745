//! Flow accounting for `top`, `flows` and the web UI: the bytes, packets and outcome of each connection in a shard.
//!
//! The table sees what a container sees: frames from its TAP before NAT, and frames to its TAP after it. Direct
//! traffic, virtual IPs, published ports and egress therefore look alike here. A connection between two containers has
//! a record at each end. The table only observes, and no packet needs a record to pass.
//!
//! | file | what is in it |
//! | --- | --- |
//! | key | finds a packet's connection |
//! | record | one connection: its counts, its outcome, and when it ends |
//! | account | the records of one container |
//! | report | what the daemon gets each second |
//!
//! # Contracts
//!
//! * A [`Passage`]'s `view` must have the offsets of its `frame`. The addresses in the view may be out of date.
//! * Call [`Connections::sweep`] when [`Connections::due`] says so, and [`Connections::close`] when a TAP is removed.
//!   Both produce reports for [`Connections::take_reports`].
//!
//! # Bounds
//!
//! A container has at most [`MOST_OF_CONTAINER`] records, and the host [`MOST_OF_HOST`]. Each container may always have
//! [`GUARANTEED`]. Packets without a record still count for their container.

mod account;
mod key;
mod record;
mod report;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::Now;
use super::drops::Reason;
use super::plan::{Plan, PortId};
use super::traffic::Volume;
use crate::wire::frame::{Net, View};
pub use account::Backends;
use account::{Account, SHARDS};
use key::{Hasher, Sign};
pub use key::{Key, Way};
use record::Record;
pub use report::{Connection, Link, Outcome, Owner, Report, Share, Stage};

/// The maximum number of records of one container. Its tables then take 18 MB.
pub const MOST_OF_CONTAINER: usize = 110_000;
/// The maximum number of records of all containers, beside the guaranteed ones.
pub const MOST_OF_HOST: usize = 250_000;
/// Records that a container may have even if the host's table is full.
pub const GUARANTEED: usize = 1024;

/// The time between two sweeps.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many records, a sweep or a listing yields to frames.
const STEP: usize = 2048;

/// A frame on its way from or to a container.
#[derive(Clone, Copy, Debug)]
pub struct Passage<'a> {
    pub port: PortId,
    pub way: Way,
    /// The frame, at least up to its payload.
    pub frame: &'a [u8],
    pub view: &'a View,
    /// The packets that the frame stands for, and their bytes without headers.
    pub volume: Volume,
}

/// The number of records of all shards.
#[derive(Clone, Debug, Default)]
pub struct RecordCount(Arc<AtomicUsize>);

/// A position in the table, for work that takes several steps. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor(usize);

/// The connections of a shard's containers.
pub struct Connections {
    seed: u64,
    hasher: Hasher,
    /// Indexed by `PortId`.
    accounts: Vec<Option<Box<Account>>>,
    of_host: RecordCount,
    /// When the present or the next sweep begins. `None` while there is nothing to sweep.
    next: Option<Now>,
    /// When the sweep before began.
    swept: Now,
    cursor: Cursor,
    reports: Vec<Report>,
}

impl Connections {
    /// `seed` keys the hash tables. All shards of a host share `of_host`.
    pub fn new(seed: u64, of_host: RecordCount) -> Connections {
        Connections {
            seed,
            hasher: Hasher::new(seed),
            accounts: Vec::new(),
            of_host,
            next: None,
            swept: Now::ZERO,
            cursor: Cursor::default(),
            reports: Vec::new(),
        }
    }

    /// Counts a frame. Ignores TAPs that belong to no container.
    #[inline(always)] // each caller has a constant direction
    pub fn count(&mut self, plan: &Plan, now: Now, passage: Passage) {
        let Passage { port, way, frame, view, volume } = passage;
        // Each family gets code of its own, without further branches.
        let known = match view.net {
            Net::V4 => self.find(port, Key::of_plain::<8>(way, frame, view)),
            Net::V6 => self.find(port, Key::of_plain::<32>(way, frame, view)),
            Net::Arp | Net::Other => None,
        };
        match known {
            Some(record) => record.add(way, volume, now),
            None => self.count_slowly(plan, now, (port, way), frame, view, volume),
        }
    }

    #[inline(always)]
    fn find(&mut self, port: PortId, key: Option<Key>) -> Option<&mut Record> {
        let (account, key) = (self.accounts.get_mut(port.0 as usize)?.as_mut()?, key?);
        account.find(self.hasher.of(&key), key)
    }

    /// The slow path: a packet that has no record, a SYN, FIN or RST, a fragment, or neither TCP nor UDP.
    #[inline(never)]
    fn count_slowly(
        &mut self,
        plan: &Plan,
        now: Now,
        (port, way): (PortId, Way),
        frame: &[u8],
        view: &View,
        volume: Volume,
    ) {
        let Connections { accounts, seed, hasher, of_host: RecordCount(of_host), .. } = self;
        let Some(account) = account_at(accounts, plan, port, *seed) else { return };
        let Some((key, sign)) = account.read(way, frame, view) else { return };
        let known = account.find(hasher.of(&key), key);
        let replaces = known.as_ref().is_some_and(|known| sign == Sign::Syn && known.is_closed());
        match known {
            Some(record) if !replaces => return record.see(way, sign, volume, now),
            _ if !sign.can_begin(volume) => return,
            _ => {}
        }
        let is_full = account.len() >= MOST_OF_CONTAINER || of_host.load(Relaxed) >= MOST_OF_HOST;
        if is_full && account.len() >= GUARANTEED && !replaces {
            return account.count_unrecorded(way, volume);
        }
        let mut record = Record::new(key, way, sign, now);
        record.see(way, sign, volume, now);
        if account.insert(hasher, record, now) {
            of_host.fetch_add(1, Relaxed);
        }
        if self.next.is_none() {
            (self.swept, self.next) = (now, Some(now + INTERVAL));
        }
    }

    /// Records that the switch has dropped the last packet that a container has sent with this key.
    pub fn note_drop(&mut self, port: PortId, key: &Key, reason: Reason) {
        if let Some(record) = self.find(port, Some(*key)) {
            record.note_drop(reason);
        }
    }

    /// When to call [`Connections::sweep`] next.
    pub fn due(&self) -> Option<Now> {
        self.next
    }

    /// Takes the next step of a sweep. A sweep collects new traffic, and removes ended records.
    pub fn sweep(&mut self, now: Now, backends: Backends) {
        let Some(began) = self.next.filter(|next| *next <= now) else { return };
        let began = if self.cursor == Cursor::default() { now } else { began };
        let mut seen = 0;
        while let Some(place) = self.accounts.get_mut(self.cursor.0 / SHARDS) {
            if seen >= STEP {
                return self.next = Some(began);
            }
            let shard = self.cursor.0 % SHARDS;
            self.cursor.0 += if place.is_some() { 1 } else { SHARDS - shard };
            let Some(account) = place else { continue };
            let before = account.len();
            seen += account.sweep(shard, &self.hasher, now, backends);
            self.of_host.0.fetch_sub(before - account.len(), Relaxed);
            if shard == SHARDS - 1 {
                self.reports.extend(account.take_report(began - self.swept));
            }
        }
        let is_idle = self.accounts.iter().flatten().all(|account| account.is_idle());
        (self.swept, self.cursor) = (began, Cursor::default());
        self.next = (!is_idle).then_some(began + INTERVAL);
    }

    /// Ends all connections of a container, before its `PortId` is reused.
    pub fn close(&mut self, port: PortId, now: Now, backends: Backends) {
        let Some(account) = self.accounts.get_mut(port.0 as usize).and_then(Option::take) else {
            return;
        };
        self.of_host.0.fetch_sub(account.len(), Relaxed);
        self.reports.extend(account.close(now, backends));
    }

    /// Takes the reports since the last call. There are none in the middle of a sweep.
    pub fn take_reports(&mut self) -> Vec<Report> {
        match self.cursor == Cursor::default() {
            true => std::mem::take(&mut self.reports),
            false => Vec::new(),
        }
    }

    /// Lists some connections from a cursor on. Also returns the cursor for the next call.
    pub fn list(&self, Cursor(from): Cursor, now: Now, backends: Backends) -> (Vec<Connection>, Option<Cursor>) {
        let mut listed = Vec::new();
        for at in from..self.accounts.len() * SHARDS {
            if listed.len() >= STEP {
                return (listed, Some(Cursor(at)));
            }
            if let Some(account) = &self.accounts[at / SHARDS] {
                listed.extend(account.list(at % SHARDS, now, backends));
            }
        }
        (listed, None)
    }
}

/// Finds or creates a container's account.
fn account_at<'a>(
    accounts: &'a mut Vec<Option<Box<Account>>>,
    plan: &Plan,
    port: PortId,
    seed: u64,
) -> Option<&'a mut Account> {
    let at = port.0 as usize;
    if accounts.get(at).is_none_or(Option::is_none) {
        let owner = Owner::at(plan, port)?;
        accounts.resize_with(accounts.len().max(at + 1), || None);
        accounts[at] = Some(Box::new(Account::new(owner, seed)));
    }
    accounts[at].as_deref_mut()
}
