//! One host: its state machine, as the daemon runs it, and a disk that outlives the process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::{EntryKey, EntryVersion, NodeBody, NodeId, SignedEntry};
use vxmesh_controlplane::cluster::extensions::NodeProfile;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::{ClusterStart, ClusterState, IdentityOrigin};
use vxmesh_controlplane::node::{self, Attachment, DirtyRecords, LeaveAttempt};
use vxmesh_controlplane::tables::{Id, LocalUnderlay, Tables};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::hidden_name;

use super::fleet::Round;
use super::network::Dice;

/// The traffic that a host has sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    pub datagrams: u64,
    pub datagram_bytes: u64,
    /// Requests and responses over connections.
    pub messages: u64,
    pub message_bytes: u64,
}

/// The effects of a call to the machine.
#[derive(Default)]
pub struct Settled {
    pub changed: BTreeSet<EntryKey>,
    /// Keys that were written to the disk. `None` if the disk was full and the host had to store
    /// its own entries.
    pub stored: Option<BTreeSet<EntryKey>>,
}

/// The host's identity on the disk, with the public keys that follow from the seed.
#[derive(Clone)]
struct StoredIdentity {
    seed: [u8; 32],
    generation: u64,
    id: NodeId,
    exchange: [u8; 32],
}

impl StoredIdentity {
    fn new(seed: [u8; 32]) -> StoredIdentity {
        let identity = NodeIdentity::from_seed(&seed);
        let (id, exchange) = (identity.id(), identity.x25519_public());
        StoredIdentity { seed, generation: 0, id, exchange }
    }
}

pub struct Host {
    /// `None` while the host does not run.
    pub node: Option<node::NodeState>,
    stored_identity: StoredIdentity,
    pub disk: BTreeMap<EntryKey, SignedEntry>,
    /// The records of interfaces on the disk.
    attachments: BTreeMap<Id, Attachment>,
    /// Changed records that are not on the disk yet.
    unsaved: DirtyRecords,
    pub disk_full: bool,
    /// Whether the host counts itself as a member of the cluster.
    pub joined: bool,
    /// Rises with each start and each end of the machine. Answers to an earlier machine are
    /// dropped.
    pub life: u64,
    /// From the start of a hidden host on, its placeholder.
    pub address: SocketAddr,
    /// The host's options from the next start on.
    pub is_hidden: bool,
    pub profile: NodeProfile,
    name: String,
    /// The version of the host's program from the next start on.
    pub program: String,
    /// The start of the process, from which the host's own clock counts.
    epoch: Now,
    /// The world's time at which the next tick is due.
    pub wake: Option<Now>,
    /// The host does nothing before this time.
    pub asleep: Now,
    /// The longest pause of a slow host, which stops again and again.
    pub lag: Duration,
    pub load: Load,
    /// The size of the answer to the host's last join.
    pub join_bytes: usize,
    /// The number of open calls.
    pub calls: usize,
    /// The number of open calls except `Caller::Background`.
    pub commands: usize,
    /// The host's attempt to leave the cluster.
    pub departure: Option<LeaveAttempt>,
    /// The host's questions to the listed hosts.
    pub round: Round,
}

impl Host {
    /// A host with a random identity and an empty disk, which does not run yet. `index` gives its name and address.
    pub fn new(index: usize, dice: &mut Dice) -> Host {
        let ip = IpAddr::from([10, 0, (index >> 8) as u8, index as u8]);
        Host {
            node: None,
            stored_identity: StoredIdentity::new(dice.bytes()),
            disk: BTreeMap::new(),
            attachments: BTreeMap::new(),
            unsaved: DirtyRecords::default(),
            disk_full: false,
            joined: false,
            life: 0,
            address: SocketAddr::new(ip, 7946),
            is_hidden: false,
            profile: NodeProfile::default(),
            name: format!("host-{index}"),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            epoch: Now::ZERO,
            wake: None,
            asleep: Now::ZERO,
            lag: Duration::ZERO,
            load: Load::default(),
            join_bytes: 0,
            calls: 0,
            commands: 0,
            departure: None,
            round: Round::default(),
        }
    }

    pub fn id(&self) -> NodeId {
        self.stored_identity.id
    }

    /// The host's X25519 public key.
    pub fn exchange(&self) -> [u8; 32] {
        self.stored_identity.exchange
    }

    /// Returns the node that has admitted this host, according to the disk.
    pub fn admitted_by(&self) -> Option<NodeId> {
        self.disk.get(&EntryKey::Member(self.id())).map(|e| e.author)
    }

    pub fn is_up(&self) -> bool {
        self.node.is_some()
    }

    /// Returns the host's part of the cluster. `None` while the host does not run.
    pub fn machine(&self) -> Option<&ClusterState> {
        self.node.as_ref().map(|node| &node.machine)
    }

    /// Converts the world's time to the host's own clock.
    pub fn clock(&self, now: Now) -> Now {
        now.saturating_sub(self.epoch)
    }

    /// Converts a time of the host's own clock to the world's time.
    pub fn at(&self, clock: Now) -> Now {
        self.epoch.saturating_add(clock)
    }

    /// Starts the process with the entries on the disk.
    pub fn start(&mut self, now: Now, dice: &mut Dice) {
        self.epoch = now;
        self.begin(now, dice, IdentityOrigin::Disk { same_machine: true });
    }

    /// Plays a start of the daemon: forgets what was only in memory, and builds the node anew from the disk.
    fn begin(&mut self, now: Now, dice: &mut Dice, origin: IdentityOrigin) {
        self.stored_identity.generation += 1;
        self.life += 1;
        self.wake = None;
        (self.calls, self.commands) = (0, 0);
        self.departure = None;
        self.unsaved = DirtyRecords::default();

        if self.is_hidden {
            self.address.set_ip(hidden_name(&self.id(), self.address.ip()));
        }
        let node = NodeBody {
            name: self.name.clone(),
            vtep: self.address.ip(),
            control: self.address,
            mtu: 1500,
            program: self.program.clone(),
            floor: EntryVersion::default(),
            exchange: [0; 32],
            start: dice.below(usize::MAX) as u64,
            leaving: false,
            settled: 0,
            vote: None,
            vouches: Default::default(),
        };
        let start = ClusterStart {
            identity: NodeIdentity::from_seed(&self.stored_identity.seed),
            origin,
            node,
            generation: self.stored_identity.generation,
            entries: self.disk.values().cloned().collect(),
        };

        let clock = self.clock(now);
        let mut machine = ClusterState::new(clock, start, dice.bytes(), dice.bytes());

        // From this call on, the node gossips its own entries only when they are reported to be on the disk.
        machine.stored(clock, EntryVersion::default());
        machine.set_profile(clock, self.profile);

        let underlay = LocalUnderlay { vtep: self.address.ip(), mtu: 1500 };
        let tables = Tables::new(dice.below(usize::MAX) as u64, underlay);
        let mut node = node::NodeState::new(machine, tables, self.attachments.clone());
        node.rebuild_tables(clock);
        node.release_incomplete();
        self.node = Some(node);
    }

    /// Makes the host a member, with the entries that another member has sent.
    pub fn become_member(&mut self, now: Now, dice: &mut Dice, entries: Vec<SignedEntry>) {
        self.join_bytes = postcard::serialized_size(&entries).unwrap_or(0);
        self.disk = entries.into_iter().map(|e| (e.key, e)).collect();
        self.attachments.clear();
        self.joined = true;
        self.begin(now, dice, IdentityOrigin::Made);
    }

    /// Replaces the host's disk by a copy of another host's.
    pub fn copy(&mut self, other: &Host) {
        self.stored_identity = other.stored_identity.clone();
        self.disk = other.disk.clone();
        self.attachments = other.attachments.clone();
        self.joined = false;
    }

    /// Gives the host a new identity.
    pub fn rename(&mut self, seed: [u8; 32]) {
        self.stored_identity = StoredIdentity::new(seed);
    }

    /// Kills the process. Changes by other hosts from the last second may be lost.
    pub fn stop(&mut self) {
        self.node = None;
        self.departure = None;
        self.life += 1;
        self.wake = None;
        (self.calls, self.commands) = (0, 0);
        self.unsaved = DirtyRecords::default();
    }

    /// Erases the disk, and gives the host a new identity.
    pub fn forget(&mut self, dice: &mut Dice) {
        self.stored_identity = StoredIdentity::new(dice.bytes());
        self.disk.clear();
        self.attachments.clear();
        self.joined = false;
        self.disk_full = false;
    }

    /// Updates the tables, and takes the changes. As in the daemon, the host's own records are on the disk before
    /// anything is sent.
    pub fn settle(&mut self, clock: Now) -> Settled {
        let Some(node) = &mut self.node else { return Settled::default() };
        let changes = node.update_tables(clock);
        let urgent = node.has_made(&changes);
        let changed = changes.entries.clone();
        self.unsaved.entries.extend(changes.entries);
        self.unsaved.attachments.extend(changes.attachments);
        let stored = if urgent { self.save(clock) } else { Some(BTreeSet::new()) };
        Settled { changed, stored }
    }

    /// Writes the changed records to the simulated disk. Returns the keys of the entries among them, or `None` if the
    /// disk is full or the host does not run.
    pub fn save(&mut self, clock: Now) -> Option<BTreeSet<EntryKey>> {
        let node = self.node.as_mut()?;
        if self.unsaved.entries.is_empty() && self.unsaved.attachments.is_empty() {
            return Some(BTreeSet::new());
        }

        node.machine.set_store_failed(self.disk_full);
        if self.disk_full {
            return None;
        }

        let unsaved = std::mem::take(&mut self.unsaved);
        for key in &unsaved.entries {
            match node.machine.replica().entry(key) {
                Some(entry) => self.disk.insert(*key, entry.clone()),
                None => self.disk.remove(key),
            };
        }
        for id in unsaved.attachments {
            match node.attachments.get(&id) {
                Some(attachment) => self.attachments.insert(id, attachment.clone()),
                None => self.attachments.remove(&id),
            };
        }

        node.machine.stored(clock, node.machine.replica().newest());
        Some(unsaved.entries)
    }
}
