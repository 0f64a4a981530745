//! Flow accounting for `top`, `flows` and the web UI: the bytes, packets and outcome of each connection in a shard.
//!
//! The table sees what a container sees: frames from its TAP before NAT, and frames to its TAP after it. Direct
//! traffic, virtual IPs, published ports and egress therefore look alike here. A connection between two containers has
//! a record at each end. No packet of a container without rules needs a record to pass.
//!
//! For a container with rules, the table is also the stateful firewall: the sender's host judges what its container
//! begins, the receiver's host what may come in. It fails closed.
//!
//! | file | what is in it |
//! | --- | --- |
//! | key | finds a packet's connection |
//! | record | one connection: its counts, its outcome, and when it ends |
//! | account | the records of one container |
//! | accepted, pending_resets | lists and resets the clients of a backend that drains |
//! | neighbors | ARP and ND requests that get no answer |
//! | links | a container's traffic by peer and port, within a bound |
//! | firewall | **where a frame is checked**: finds its connection, also for fragments and ICMP errors |
//! | connection_check | decides about a connection, and remembers the verdict |
//! | rule_lookup | finds whom a connection really reaches, and the rule that matches |
//! | connmark, firewall_state | what the firewall keeps for a connection, and for a container |
//! | opened | the addresses that DNS answers have given to a container |
//! | deny_reason, reject_packets | why a connection is refused; the resets and ICMP errors for it |
//! | policy_updates | new plans, reviews of running connections, the resolver, server names |
//! | saved, saved_names, restart | what the next daemon gets |
//! | report | what the daemon gets each second |
//!
//! # Contracts
//!
//! * A [`ObservedFrame`]'s `view` must have the offsets of its `frame`. The addresses in the view may be out of date.
//! * Call [`ConnectionTable::sweep`] when [`ConnectionTable::due`] says so, and [`ConnectionTable::close`] when a TAP
//!   is removed. Both produce reports for [`ConnectionTable::take_reports`].
//! * Call [`ConnectionTable::replan`] with each new plan, before the first frame.
//!
//! # Bounds
//!
//! A container has at most [`MAX_RECORDS_PER_CONTAINER`] records, and the host [`MAX_RECORDS_PER_HOST`]. Each container
//! may always have `GUARANTEED_RECORDS`. Packets without a record still count for their container. Under
//! rules, a connection that finds no room evicts one of its container's records, or else is refused. A shard cannot
//! evict another shard's records, so each sweep makes room in advance while the host's table is nearly full.

mod accepted;
mod account;
mod connection_check;
mod connmark;
mod deny_reason;
mod firewall;
mod firewall_state;
mod key;
mod links;
mod neighbors;
mod opened;
mod pending_resets;
mod policy_updates;
mod record;
mod reject_packets;
mod report;
mod restart;
mod rule_lookup;
mod saved;
mod saved_names;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use super::Now;
use super::plan::{Plan, PortId};
use super::stats::drops::DropReason;
use super::stats::traffic::TrafficVolume;
use crate::wire::frame::{Net, View};
pub use accepted::{AcceptedConnection, AcceptedConnections};
pub use account::BackendLookup;
use account::ContainerAccount;
pub(crate) use account::TABLES_PER_ACCOUNT;
use connection_check::{ConnectionCheck, MAX_REVIEW_INTERVAL};
use connmark::NO_RULES_EPOCH;
pub(crate) use deny_reason::ResolverOutcome;
pub use deny_reason::{Denial, DenialCause, DeniedAttempt};
use firewall::{FrameFirewall, TableRoom, is_link_control};
use firewall_state::PolicyState;
use key::{ConnectionEvent, ConnectionHasher};
pub use key::{ConnectionKey, TapDirection};
pub use neighbors::NEIGHBOR_PROTOCOL;
pub(crate) use neighbors::is_neighbor_message;
use record::ConnectionRecord;
pub(crate) use reject_packets::PolicyNotice;
pub use report::{
    ConnectionOutcome, ConnectionReport, ConnectionSnapshot, ConnectionStage, LinkTraffic, LocalEndpointKey,
    TrafficLink,
};
pub use restart::EstablishedSocket;
use rule_lookup::ContainerRules;
pub(crate) use rule_lookup::is_refused_flood;
pub(crate) use saved::SavedContainer;

/// The maximum number of records of one container. Its tables then take 21 MB.
pub const MAX_RECORDS_PER_CONTAINER: usize = 110_000;
/// The maximum number of records of all containers, beside the guaranteed ones.
pub const MAX_RECORDS_PER_HOST: usize = 250_000;
/// Records that a container may have even if the host's table is full.
pub(crate) const GUARANTEED_RECORDS: usize = 1024;
/// From this many records of the host on, sweeps evict finished ones. The rest is for the new flows of one second.
const NEARLY_FULL_RECORDS: usize = MAX_RECORDS_PER_HOST - MAX_RECORDS_PER_HOST / SWEEP_EVICTION_SHARE;
/// A sweep evicts at most one in so many of a container's records, so the largest container gives the most.
const SWEEP_EVICTION_SHARE: usize = 8;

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

impl RecordCount {
    fn add(&self, records: usize) {
        self.0.fetch_add(records, Relaxed);
    }

    fn remove(&self, records: usize) {
        self.0.fetch_sub(records, Relaxed);
    }
}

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
    policy: PolicyState,
    /// What the previous daemon has saved of containers that are not back yet, by their endpoints' ids. Each has the
    /// time from that save to this daemon's start.
    unadopted: BTreeMap<[u8; 32], (SavedContainer, Duration)>,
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
            policy: PolicyState::new(seed),
            unadopted: BTreeMap::new(),
        }
    }

    /// Counts a frame, whatever policy says about it. Ignores TAPs that belong to no container.
    #[inline(always)]
    pub fn count(&mut self, plan: &Plan, now: Now, passage: ObservedFrame) {
        if !self.count_known(now, passage) {
            let _ = self.admit(plan, now, passage, false);
        }
    }

    /// The fast path: counts a plain packet of a connection that may pass. `false` if the frame needs
    /// [`ConnectionTable::admit`].
    #[inline(always)] // each caller has a constant direction
    pub fn count_known(&mut self, now: Now, passage: ObservedFrame) -> bool {
        let ObservedFrame { port, way: direction, frame, view, volume } = passage;
        let Some(Some(account)) = self.accounts.get_mut(port.0 as usize) else { return false };
        let epoch = account.epoch;
        // Each family gets code of its own, without further branches.
        let known = match view.net {
            Net::V4 => find_in(account, &self.hasher, ConnectionKey::of_plain::<8>(direction, frame, view)),
            Net::V6 => find_in(account, &self.hasher, ConnectionKey::of_plain::<32>(direction, frame, view)),
            Net::Arp | Net::Other => None,
        };
        match known {
            Some(record) if epoch == NO_RULES_EPOCH || record.connmark.covers(epoch, direction, frame) => {
                record.add(direction, volume, now);
                true
            }
            _ => false,
        }
    }

    /// The slow path: judges and counts any frame. `is_of_own_host` says that it comes from this host's router or
    /// programs.
    ///
    /// # Errors
    /// Why the frame is dropped: by the container's policy, or because its connection is being reset.
    #[inline(always)] // a struct would be put together on the fast path already
    pub fn admit(
        &mut self,
        plan: &Plan,
        now: Now,
        ObservedFrame { port, way: direction, frame, view, volume }: ObservedFrame,
        is_of_own_host: bool,
    ) -> Result<(), DropReason> {
        let place = (port, direction, is_of_own_host);
        if self.answer_with_resets(plan, now, port, direction, frame, view) {
            return Err(DropReason::BackendGone);
        }
        if plan.policy(port).is_some() && !is_link_control(direction, frame, view) {
            return self.judge(plan, now, place, frame, view, volume);
        }
        self.count_slowly(plan, now, place, frame, view, volume);
        Ok(())
    }

    /// Queues resets for both ends if the frame belongs to a connection that is being reset. Returns whether it does.
    #[inline(never)]
    fn answer_with_resets(
        &mut self,
        plan: &Plan,
        now: Now,
        port: PortId,
        direction: TapDirection,
        frame: &[u8],
        view: &View,
    ) -> bool {
        if let Some(Some(account)) = self.accounts.get_mut(port.0 as usize)
            && !account.resets.is_empty()
            && let Some(rules) = ContainerRules::at(plan, port)
            && let Some(resets) = account.resets.answer(rules, now, direction, frame, view)
        {
            self.policy.output.notices.extend(resets);
            return true;
        }
        false
    }

    /// Passes a frame of a container with rules through the firewall, and keeps the host's count of records. Fails with
    /// the reason to drop the frame.
    ///
    /// An "account" is the connection table of the container at the TAP `port`, and `of_host` counts the records of all
    /// accounts. The epoch is the version of the rules for which a stored verdict holds.
    #[inline(never)]
    fn judge(
        &mut self,
        plan: &Plan,
        now: Now,
        (port, direction, is_of_own_host): (PortId, TapDirection, bool),
        frame: &[u8],
        view: &View,
        volume: TrafficVolume,
    ) -> Result<(), DropReason> {
        let ConnectionTable { accounts, seed, hasher, of_host, policy, .. } = self;
        let found = ContainerRules::at(plan, port).zip(account_at(accounts, plan, port, *seed, policy.epoch));
        let (rules, account) = found.ok_or(DropReason::NoEndpoint)?;

        let records_before = account.len();
        let room = table_room(records_before, of_host.0.load(Relaxed));
        let epoch = policy.epoch;
        let (firewall, output) = policy.firewall_and_output(port);
        let check = ConnectionCheck { rules, firewall, output, hasher, epoch, now };
        let verdict = FrameFirewall { check, direction, frame, view, volume, is_of_own_host, room }.filter(account);

        // The frame has begun a connection. Make sure that the periodic review of all connections is scheduled: it
        // keeps an address that a DNS answer has allowed for as long as a connection uses it.
        if account.len() > records_before {
            of_host.add(1);
            policy.review.ensure(now + MAX_REVIEW_INTERVAL);
        }
        self.schedule_sweep(now);
        verdict
    }

    /// The slow path of traffic accounting, for packets that no firewall rule applies to. Counts the packet in its
    /// connection's record, and creates the record of a new connection.
    ///
    /// The fast path leaves these packets to it: one without a record, a SYN, FIN or RST, a fragment, and anything but
    /// TCP and UDP. An "account" is the connection table of the container at the TAP `port`.
    #[inline(never)]
    fn count_slowly(
        &mut self,
        plan: &Plan,
        now: Now,
        (port, direction, is_of_own_host): (PortId, TapDirection, bool),
        frame: &[u8],
        view: &View,
        volume: TrafficVolume,
    ) {
        let ConnectionTable { accounts, seed, hasher, of_host: RecordCount(records_of_host), policy, .. } = self;
        let Some(account) = account_at(accounts, plan, port, *seed, policy.epoch) else { return };
        let Some((key, event)) = account.read(direction, frame, view) else {
            // The packet belongs to no connection. ARP and ND requests are noted, so that the periodic sweep can report
            // those that get no answer.
            account.neighbors.see(direction, frame, view, now);
            if !account.neighbors.is_empty() {
                self.schedule_sweep(now);
            }
            return;
        };

        let replaces_record = match account.find(hasher.of(&key), key) {
            // A SYN with the ports of a closed connection begins a new one, in the old record's place.
            Some(record) if event == ConnectionEvent::Syn && record.is_closed() => true,
            Some(record) => return record.see(direction, event, volume, now),
            None => false,
        };
        // A reset, or the last ACK of an ended connection, gets no record.
        if !event.can_begin(volume) {
            return;
        }

        // In a full table the traffic is counted without a record.
        if !replaces_record && table_room(account.len(), records_of_host.load(Relaxed)) == TableRoom::Full {
            return account.count_unrecorded(&key, direction, volume);
        }

        let mut record = ConnectionRecord::new(key, direction, event, now);
        record.see(direction, event, volume, now);
        // If the container gets rules later, they need to know that the connection is running, and whether its peer is
        // this host.
        record.connmark.record_passage();
        record.connmark.set_of_own_host(is_of_own_host);
        if account.insert(hasher, record, now) {
            records_of_host.fetch_add(1, Relaxed);
        }
        self.schedule_sweep(now);
    }

    fn schedule_sweep(&mut self, now: Now) {
        if self.next.is_none() {
            self.swept = now;
            self.next = Some(now + RECORD_SWEEP_INTERVAL);
        }
    }

    /// Records that the switch has dropped the last packet that a container has sent with this key.
    pub fn note_drop(&mut self, port: PortId, key: &ConnectionKey, reason: DropReason) {
        let account = self.accounts.get_mut(port.0 as usize).and_then(Option::as_mut);
        if let Some(record) = account.and_then(|account| account.find(self.hasher.of(key), *key)) {
            record.record_drop(reason);
        }
    }

    /// The UDP flows that the firewall has evicted while they were in use.
    pub(crate) fn evicted_in_use(&self) -> u64 {
        self.policy.output.evicted_in_use
    }

    /// When to call [`ConnectionTable::sweep`] next.
    pub fn due(&self) -> Option<Now> {
        self.next
    }

    /// Takes the next step of the periodic sweep over all connection records, if one is due. A sweep removes ended
    /// records, and queues a traffic report for each account (the records of one container). A step ends after about
    /// `RECORDS_PER_STEP` records, so that frames do not wait.
    pub fn sweep(&mut self, now: Now, backends: BackendLookup) {
        let Some(due) = self.next.filter(|next| *next <= now) else { return };
        // An unfinished sweep stays due since the time at which it began.
        let is_resumed = self.cursor != ConnectionCursor::default();
        let began = if is_resumed { due } else { now };

        let mut records_seen = 0;
        while self.cursor.0 < self.accounts.len() * TABLES_PER_ACCOUNT {
            if records_seen >= RECORDS_PER_STEP {
                self.next = Some(began);
                return;
            }
            records_seen += self.sweep_next_table(began, now, backends);
        }
        self.finish_sweep(began);
    }

    /// Sweeps the hash table at the cursor, and advances the cursor. Returns the number of records seen. Each account
    /// has `TABLES_PER_ACCOUNT` tables, and the cursor numbers them through all accounts.
    fn sweep_next_table(&mut self, sweep_began: Now, now: Now, backends: BackendLookup) -> usize {
        let table = self.cursor.0 % TABLES_PER_ACCOUNT;
        let Some(account) = &mut self.accounts[self.cursor.0 / TABLES_PER_ACCOUNT] else {
            // No container has this slot: skip to the next account.
            self.cursor.0 += TABLES_PER_ACCOUNT - table;
            return 0;
        };
        self.cursor.0 += 1;

        let records_before = account.len();
        let records_seen = account.sweep(table, &self.hasher, now, backends);
        if self.of_host.0.load(Relaxed) >= NEARLY_FULL_RECORDS {
            let excess = account.len().saturating_sub(GUARANTEED_RECORDS);
            account.evict_finished(&self.hasher, excess.div_ceil(SWEEP_EVICTION_SHARE * TABLES_PER_ACCOUNT), now);
        }
        // The removed records no longer count towards the host's total.
        self.of_host.remove(records_before - account.len());

        if table == TABLES_PER_ACCOUNT - 1 {
            // The account is done. Report its unanswered ARP and ND requests, and its traffic since the last sweep.
            account.fail_unresolved(now);
            self.reports.extend(account.take_report(sweep_began - self.swept));
        }
        records_seen
    }

    /// Ends the sweep that `began` then, and schedules the next one, unless nothing is left to sweep.
    fn finish_sweep(&mut self, began: Now) {
        let is_idle = self.accounts.iter().flatten().all(|account| account.is_idle());
        self.swept = began;
        self.cursor = ConnectionCursor::default();
        self.next = if is_idle { None } else { Some(began + RECORD_SWEEP_INTERVAL) };
    }

    /// Ends all connections of a container, before its `PortId` is reused.
    pub fn close(&mut self, port: PortId, now: Now, backends: BackendLookup) {
        let Some(account) = self.accounts.get_mut(port.0 as usize).and_then(Option::take) else {
            return;
        };
        self.of_host.remove(account.len());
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

/// The room for a container that has `of_container` of the host's `of_host` records. From half of a limit on, room is
/// scarce.
#[inline]
fn table_room(of_container: usize, of_host: usize) -> TableRoom {
    if of_container < GUARANTEED_RECORDS / 2
        || of_container < MAX_RECORDS_PER_CONTAINER / 2 && of_host < MAX_RECORDS_PER_HOST / 2
    {
        TableRoom::Plenty
    } else if of_container < GUARANTEED_RECORDS
        || of_container < MAX_RECORDS_PER_CONTAINER && of_host < MAX_RECORDS_PER_HOST
    {
        TableRoom::Scarce
    } else {
        TableRoom::Full
    }
}

#[inline(always)]
fn find_in<'a>(
    account: &'a mut ContainerAccount,
    hasher: &ConnectionHasher,
    key: Option<ConnectionKey>,
) -> Option<&'a mut ConnectionRecord> {
    let key = key?;
    account.find(hasher.of(&key), key)
}

/// Finds or creates a container's account. `epoch` is that of containers with rules.
fn account_at<'a>(
    accounts: &'a mut Vec<Option<Box<ContainerAccount>>>,
    plan: &Plan,
    port: PortId,
    seed: u64,
    epoch: u8,
) -> Option<&'a mut ContainerAccount> {
    let at = port.0 as usize;
    if accounts.get(at).is_none_or(Option::is_none) {
        let owner = LocalEndpointKey::at(plan, port)?;
        let subnets = plan.port(port)?.0.subnets.iter().map(|subnet| subnet.net).collect();
        let epoch = if plan.policy(port).is_some() { epoch } else { NO_RULES_EPOCH };
        accounts.resize_with(accounts.len().max(at + 1), || None);
        accounts[at] = Some(Box::new(ContainerAccount::new(owner, subnets, seed, epoch)));
    }
    accounts[at].as_deref_mut()
}
