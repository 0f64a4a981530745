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
//! | neighbors | ARP and ND requests that get no answer |
//! | links | a container's traffic by peer and port, within a bound |
//! | report | what the daemon gets each second |
//!
//! # Contracts
//!
//! * A [`ObservedFrame`]'s `view` must have the offsets of its `frame`. The addresses in the view may be out of date.
//! * Call [`ConnectionTable::sweep`] when [`ConnectionTable::due`] says so, and [`ConnectionTable::close`] when a TAP
//!   is removed. Both produce reports for [`ConnectionTable::take_reports`].
//!
//! # Bounds
//!
//! A container has at most [`MAX_RECORDS_PER_CONTAINER`] records, and the host [`MAX_RECORDS_PER_HOST`]. Each container
//! may always have [`GUARANTEED_RECORDS`]. Packets without a record still count for their container.

mod account;
mod key;
mod links;
mod neighbors;
mod record;
mod report;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::Now;
use super::plan::{Plan, PortId};
use super::stats::drops::DropReason;
use super::stats::traffic::TrafficVolume;
use crate::wire::frame::{Net, View};
pub use account::BackendLookup;
use account::{ContainerAccount, TABLES_PER_ACCOUNT};
use key::{ConnectionEvent, ConnectionHasher};
pub use key::{ConnectionKey, TapDirection};
pub(crate) use neighbors::{NEIGHBOR_PROTOCOL, is_neighbor_message};
use record::ConnectionRecord;
pub use report::{
    ConnectionOutcome, ConnectionReport, ConnectionSnapshot, ConnectionStage, LinkTraffic, LocalEndpointKey,
    TrafficLink,
};

released_names!(core_connections);

/// The maximum number of records of one container. Its tables then take 18 MB.
pub const MAX_RECORDS_PER_CONTAINER: usize = 110_000;
/// The maximum number of records of all containers, beside the guaranteed ones.
pub const MAX_RECORDS_PER_HOST: usize = 250_000;
/// Records that a container may have even if the host's table is full.
pub const GUARANTEED_RECORDS: usize = 1024;

/// The time between two sweeps.
const RECORD_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// After this many records, a sweep or a listing yields to frames.
const RECORDS_PER_STEP: usize = 2048;

/// A frame on its way from or to a container.
#[derive(Clone, Copy, Debug)]
pub struct ObservedFrame<'a> {
    pub port: PortId,
    pub way: TapDirection,
    /// The frame, at least up to its payload.
    pub frame: &'a [u8],
    pub view: &'a View,
    /// The packets that the frame stands for, and their bytes without headers.
    pub volume: TrafficVolume,
}

/// The number of records of all shards.
#[derive(Clone, Debug, Default)]
pub struct RecordCount(Arc<AtomicUsize>);

/// A position in the table, for work that takes several steps. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionCursor(usize);

/// The connections of a shard's containers.
pub struct ConnectionTable {
    seed: u64,
    hasher: ConnectionHasher,
    /// Indexed by `PortId`.
    accounts: Vec<Option<Box<ContainerAccount>>>,
    of_host: RecordCount,
    /// When the present or the next sweep begins. `None` while there is nothing to sweep.
    next: Option<Now>,
    /// When the sweep before began.
    swept: Now,
    cursor: ConnectionCursor,
    reports: Vec<ConnectionReport>,
}

impl ConnectionTable {
    /// `seed` keys the hash tables. All shards of a host share `of_host`.
    pub fn new(seed: u64, of_host: RecordCount) -> ConnectionTable {
        ConnectionTable {
            seed,
            hasher: ConnectionHasher::new(seed),
            accounts: Vec::new(),
            of_host,
            next: None,
            swept: Now::ZERO,
            cursor: ConnectionCursor::default(),
            reports: Vec::new(),
        }
    }

    /// Counts a frame. Ignores TAPs that belong to no container.
    #[inline(always)] // each caller has a constant direction
    pub fn count(&mut self, plan: &Plan, now: Now, passage: ObservedFrame) {
        let ObservedFrame { port, way: direction, frame, view, volume } = passage;
        // Each family gets code of its own, without further branches.
        let known = match view.net {
            Net::V4 => self.find(port, ConnectionKey::of_plain::<8>(direction, frame, view)),
            Net::V6 => self.find(port, ConnectionKey::of_plain::<32>(direction, frame, view)),
            Net::Arp | Net::Other => None,
        };
        match known {
            Some(record) => record.add(direction, volume, now),
            None => self.count_slowly(plan, now, (port, direction), frame, view, volume),
        }
    }

    #[inline(always)]
    fn find(&mut self, port: PortId, key: Option<ConnectionKey>) -> Option<&mut ConnectionRecord> {
        let (account, key) = (self.accounts.get_mut(port.0 as usize)?.as_mut()?, key?);
        account.find(self.hasher.of(&key), key)
    }

    /// The slow path: a packet that has no record, a SYN, FIN or RST, a fragment, or neither TCP nor UDP.
    #[inline(never)]
    fn count_slowly(
        &mut self,
        plan: &Plan,
        now: Now,
        (port, direction): (PortId, TapDirection),
        frame: &[u8],
        view: &View,
        volume: TrafficVolume,
    ) {
        let ConnectionTable { accounts, seed, hasher, of_host: RecordCount(of_host), .. } = self;
        let Some(account) = account_at(accounts, plan, port, *seed) else { return };
        let Some((key, sign)) = account.read(direction, frame, view) else {
            account.neighbors.see(direction, frame, view, now);
            if !account.neighbors.is_empty() {
                self.schedule_sweep(now);
            }
            return;
        };
        let known = account.find(hasher.of(&key), key);
        let replaces = known.as_ref().is_some_and(|known| sign == ConnectionEvent::Syn && known.is_closed());
        match known {
            Some(record) if !replaces => return record.see(direction, sign, volume, now),
            _ if !sign.can_begin(volume) => return,
            _ => {}
        }
        let is_full = account.len() >= MAX_RECORDS_PER_CONTAINER || of_host.load(Relaxed) >= MAX_RECORDS_PER_HOST;
        if is_full && account.len() >= GUARANTEED_RECORDS && !replaces {
            return account.count_unrecorded(&key, direction, volume);
        }
        let mut record = ConnectionRecord::new(key, direction, sign, now);
        record.see(direction, sign, volume, now);
        if account.insert(hasher, record, now) {
            of_host.fetch_add(1, Relaxed);
        }
        self.schedule_sweep(now);
    }

    fn schedule_sweep(&mut self, now: Now) {
        if self.next.is_none() {
            (self.swept, self.next) = (now, Some(now + RECORD_SWEEP_INTERVAL));
        }
    }

    /// Records that the switch has dropped the last packet that a container has sent with this key.
    pub fn note_drop(&mut self, port: PortId, key: &ConnectionKey, reason: DropReason) {
        if let Some(record) = self.find(port, Some(*key)) {
            record.note_drop(reason);
        }
    }

    /// When to call [`ConnectionTable::sweep`] next.
    pub fn due(&self) -> Option<Now> {
        self.next
    }

    /// Takes the next step of a sweep. A sweep collects new traffic, and removes ended records.
    pub fn sweep(&mut self, now: Now, backends: BackendLookup) {
        let Some(began) = self.next.filter(|next| *next <= now) else { return };
        let began = if self.cursor == ConnectionCursor::default() { now } else { began };
        let mut seen = 0;
        while let Some(place) = self.accounts.get_mut(self.cursor.0 / TABLES_PER_ACCOUNT) {
            if seen >= RECORDS_PER_STEP {
                return self.next = Some(began);
            }
            let shard = self.cursor.0 % TABLES_PER_ACCOUNT;
            self.cursor.0 += if place.is_some() { 1 } else { TABLES_PER_ACCOUNT - shard };
            let Some(account) = place else { continue };
            let before = account.len();
            seen += account.sweep(shard, &self.hasher, now, backends);
            self.of_host.0.fetch_sub(before - account.len(), Relaxed);
            if shard == TABLES_PER_ACCOUNT - 1 {
                account.fail_unresolved(now);
                self.reports.extend(account.take_report(began - self.swept));
            }
        }
        let is_idle = self.accounts.iter().flatten().all(|account| account.is_idle());
        (self.swept, self.cursor) = (began, ConnectionCursor::default());
        self.next = (!is_idle).then_some(began + RECORD_SWEEP_INTERVAL);
    }

    /// Ends all connections of a container, before its `PortId` is reused.
    pub fn close(&mut self, port: PortId, now: Now, backends: BackendLookup) {
        let Some(account) = self.accounts.get_mut(port.0 as usize).and_then(Option::take) else {
            return;
        };
        self.of_host.0.fetch_sub(account.len(), Relaxed);
        self.reports.extend(account.close(now, backends));
    }

    /// Takes the reports since the last call. There are none in the middle of a sweep.
    pub fn take_reports(&mut self) -> Vec<ConnectionReport> {
        match self.cursor == ConnectionCursor::default() {
            true => std::mem::take(&mut self.reports),
            false => Vec::new(),
        }
    }

    /// Lists some connections from a cursor on. Also returns the cursor for the next call.
    pub fn list(
        &self,
        ConnectionCursor(from): ConnectionCursor,
        now: Now,
        backends: BackendLookup,
    ) -> (Vec<ConnectionSnapshot>, Option<ConnectionCursor>) {
        let mut listed = Vec::new();
        for at in from..self.accounts.len() * TABLES_PER_ACCOUNT {
            if listed.len() >= RECORDS_PER_STEP {
                return (listed, Some(ConnectionCursor(at)));
            }
            if let Some(account) = &self.accounts[at / TABLES_PER_ACCOUNT] {
                listed.extend(account.list(at % TABLES_PER_ACCOUNT, now, backends));
            }
        }
        (listed, None)
    }
}

/// Finds or creates a container's account.
fn account_at<'a>(
    accounts: &'a mut Vec<Option<Box<ContainerAccount>>>,
    plan: &Plan,
    port: PortId,
    seed: u64,
) -> Option<&'a mut ContainerAccount> {
    let at = port.0 as usize;
    if accounts.get(at).is_none_or(Option::is_none) {
        let owner = LocalEndpointKey::at(plan, port)?;
        let subnets = plan.port(port)?.0.subnets.iter().map(|subnet| subnet.net).collect();
        accounts.resize_with(accounts.len().max(at + 1), || None);
        accounts[at] = Some(Box::new(ContainerAccount::new(owner, subnets, seed)));
    }
    accounts[at].as_deref_mut()
}
