//! This host's identity, and the callers that wait for other hosts.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, EntryVersion, NodeBody, NodeId, SignedEntry};
use vxmesh_controlplane::cluster::extensions::NodeProfile;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::secret::token::ClusterTag;
use vxmesh_controlplane::cluster::state::{ClusterStart, ClusterState, IdentityOrigin};
use vxmesh_controlplane::node::Attachment;
use vxmesh_controlplane::tables::check_node_name;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::{FIRST_HIDDEN_PORT, is_hidden};
use vxmesh_datapath::core::stats::traffic::TrafficTotals;

use super::cluster_log::LoggedCluster;
use super::diagnoses::PeerDiagnoses;
use crate::daemon::monitor::problem::ActiveProblem;
use crate::host::config::DaemonOptions;
use crate::host::error::{Error, failed};
use crate::host::helper::protocol::SystemFile;
use crate::host::net::underlay::HostUnderlay;
use crate::host::privsep::system_files;
use crate::host::storage::store::{self, Store};

/// This host's identity, and the callers that wait for other hosts. Under the state's lock.
#[derive(Debug)]
pub(in crate::daemon) struct ClusterRuntime {
    pub(in crate::daemon) identity: Arc<NodeIdentity>,
    pub(in crate::daemon) tag: ClusterTag,
    pub(in crate::daemon) stored_identity: StoredIdentity,
    /// Channels of the callers that wait for a removal to end, one for each removal, in order.
    pub(in crate::daemon) removals: VecDeque<oneshot::Sender<Result<(), String>>>,
    /// The new identity for joining a cluster.
    pub(in crate::daemon) newcomer: Option<StoredIdentity>,
    /// Callers that wait for a probe's answer, by its nonce.
    pub(in crate::daemon) pings: BTreeMap<u64, oneshot::Sender<Instant>>,
    /// The frame counters of each peer at the last check for one-way traffic.
    pub(in crate::daemon) traffic: BTreeMap<IpAddr, TrafficTotals>,
    /// Why members do not answer.
    pub(in crate::daemon) diagnoses: PeerDiagnoses,
    /// Inbound connections without a valid key or token, or beyond the limit.
    pub(in crate::daemon) refused_connections: u64,
    /// The state of the cluster that was logged last.
    pub(in crate::daemon) logged: LoggedCluster,
}

impl ClusterRuntime {
    /// Starts the cluster's state machine with these entries, and counts the start in the identity's `generation`.
    /// `node` is this host's description of itself. Returns what the daemon keeps beside the machine, and the machine.
    pub(in crate::daemon) fn start(
        mut stored_identity: StoredIdentity,
        origin: IdentityOrigin,
        entries: Vec<SignedEntry>,
        node: NodeBody,
        now: Now,
    ) -> Result<(ClusterRuntime, ClusterState), Error> {
        stored_identity.generation += 1;
        let identity = NodeIdentity::from_seed(&stored_identity.seed);

        // A hidden host has no VTEP address yet. It gets a placeholder of the other members' address family.
        let node = match node.vtep.is_unspecified() {
            true => {
                let family = family_of_others(&entries, &identity.id()).unwrap_or(node.vtep);
                node.hidden(&identity.id(), family)
            }
            false => node,
        };

        let start = ClusterStart { identity, origin, node, generation: stored_identity.generation, entries };
        let mut machine = ClusterState::new(now, start, random()?, random()?);

        // Declare that nothing is on disk yet, so that the machine gossips its own entries only once they are stored.
        machine.stored(now, EntryVersion::default());

        let cluster = ClusterRuntime {
            logged: LoggedCluster::new(&machine),
            identity: Arc::new(NodeIdentity::from_seed(&stored_identity.seed)),
            tag: ClusterTag(stored_identity.tag),
            stored_identity,
            removals: VecDeque::new(),
            newcomer: None,
            pings: BTreeMap::new(),
            traffic: BTreeMap::new(),
            diagnoses: PeerDiagnoses::default(),
            refused_connections: 0,
        };
        Ok((cluster, machine))
    }

    /// Returns a channel that reports the end of the removal that the state machine has just begun. Call this once for
    /// each removal, under the same lock.
    pub(in crate::daemon) fn await_removal(&mut self) -> oneshot::Receiver<Result<(), String>> {
        let (tell, told) = oneshot::channel();
        self.removals.push_back(tell);
        told
    }
}

/// An address of another node. A host behind NAT often has both families, and takes the cluster's.
fn family_of_others(entries: &[SignedEntry], me: &NodeId) -> Option<IpAddr> {
    let others = entries.iter().filter_map(|entry| match &entry.body {
        Some(EntryBody::Node(node)) if entry.author != *me => Some((is_hidden(&entry.author, node.vtep), node.vtep)),
        _ => None,
    });
    others.min().map(|(_, vtep)| vtep)
}

/// Random bytes. Two VMs cloned from one memory image can get the same bytes from their kernels for a minute, so the
/// clock's nanoseconds are mixed in.
pub(in crate::daemon) fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(failed("cannot get random bytes from the kernel"))?;
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let nanoseconds = since.as_nanos().to_le_bytes();
    for (byte, of_clock) in bytes.iter_mut().zip(nanoseconds) {
        *byte ^= of_clock;
    }
    Ok(bytes)
}

/// This host's identity, as stored on the disk.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::daemon) struct StoredIdentity {
    pub(in crate::daemon) seed: [u8; 32],
    /// The number of starts.
    pub(in crate::daemon) generation: u64,
    pub(in crate::daemon) tag: [u8; 5],
    /// A hash of the machine-id at the last start.
    pub(in crate::daemon) machine: Option<[u8; 32]>,
}

/// The seed is not printed.
impl fmt::Debug for StoredIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredIdentity").field("generation", &self.generation).finish_non_exhaustive()
    }
}

impl Drop for StoredIdentity {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.seed);
    }
}

impl StoredIdentity {
    pub(in crate::daemon) fn new() -> Result<StoredIdentity, Error> {
        Ok(StoredIdentity { seed: random()?, generation: 0, tag: random()?, machine: machine_id(None) })
    }

    pub(in crate::daemon) fn identity(&self) -> NodeIdentity {
        NodeIdentity::from_seed(&self.seed)
    }

    /// Takes on the hash of this machine's /etc/machine-id. Returns whether the last start was on the same machine.
    fn update_machine_id(&mut self) -> bool {
        let present = machine_id(self.machine);
        // vxmesh 0.4 stores no hash if its user cannot open /etc/machine-id. That is no sign of another machine.
        let was_unreadable = self.machine.is_none() && system_files::needs_helper(SystemFile::MachineId);
        let same_machine = self.machine == present || was_unreadable;
        self.machine = present;
        same_machine
    }
}

/// A hash of the machine-id. Programs must not reveal the machine-id itself (machine-id(5)).
///
/// An error is no sign of another machine, so it yields `stored`.
fn machine_id(stored: Option<[u8; 32]>) -> Option<[u8; 32]> {
    let text = match system_files::read(SystemFile::MachineId) {
        Ok(text) => text?,
        Err(e) => {
            tracing::warn!("cannot read /etc/machine-id, so a copy of the data directory may go unnoticed: {e}");
            return stored;
        }
    };

    let id = text.trim();
    if id.is_empty() || id == "uninitialized" {
        return None;
    }
    Some(Blake2s256::new_with_prefix("vxmesh ").chain_update(id).finalize().into())
}

impl ClusterRuntime {
    /// Loads this host's identity and its copy of the cluster's replicated entries from the disk. On the first start,
    /// creates a new identity and a cluster of one.
    pub(in crate::daemon) fn open(
        store: &Store,
        options: &DaemonOptions,
        underlay: &HostUnderlay,
        now: Now,
    ) -> Result<(ClusterRuntime, ClusterState), Error> {
        // What this host tells the other members of itself: its name, addresses and version.
        let node = describe(options, underlay)?;
        let stored: Option<StoredIdentity> = store.all(store::NODE)?.pop().map(|(_, stored_identity)| stored_identity);
        let Some(mut stored_identity) = stored else {
            // Check the name only at the first start. A host that already has containers under an invalid name must
            // still start, although it cannot join a cluster.
            check_node_name(&options.name).map_err(|refusal| Error::Setup(refusal.to_string()))?;
            return ClusterRuntime::start(StoredIdentity::new()?, IdentityOrigin::Made, Vec::new(), node, now);
        };
        let entries = store.entries()?;

        // The data directory may be a copy from another machine, as in a cloned VM. If it holds nothing to lose, this
        // host becomes a new node. Otherwise it keeps the identity, and `origin` tells clone detection of the doubt.
        let same_machine = stored_identity.update_machine_id();
        if !same_machine && is_unused(&entries) {
            tracing::info!(
                "the data directory comes from another machine and has no networks: starting as a new host with a new \
                 token"
            );
            return ClusterRuntime::start_unused(&entries, node, now);
        }

        let origin = IdentityOrigin::Disk { same_machine };
        ClusterRuntime::start(stored_identity, origin, entries, node, now)
    }

    /// Replaces an unused node (see [`is_unused`]) with a new one. The address pools stay.
    pub(in crate::daemon) fn start_unused(
        entries: &[SignedEntry],
        node: NodeBody,
        now: Now,
    ) -> Result<(ClusterRuntime, ClusterState), Error> {
        let (cluster, mut machine) =
            ClusterRuntime::start(StoredIdentity::new()?, IdentityOrigin::Made, Vec::new(), node, now)?;
        let pools = entries.iter().find(|entry| entry.key == EntryKey::Pools);
        if let Some(EntryBody::Pools(pools)) = pools.and_then(|entry| entry.body.clone()) {
            machine.write(now, EntryKey::Pools, Some(EntryBody::Pools(pools)));
        }
        Ok((cluster, machine))
    }

    /// A new identity for joining a cluster. Other hosts may have the present identity, if they
    /// started with copies of one data directory. Further attempts use the same new identity.
    pub(in crate::daemon) fn newcomer(&mut self) -> Result<&StoredIdentity, Error> {
        let newcomer = self.newcomer.take().map_or_else(StoredIdentity::new, Ok)?;
        Ok(self.newcomer.insert(newcomer))
    }
}

/// Whether a host is alone in its cluster, and has no networks, services or endpoints.
pub(in crate::daemon) fn is_unused(entries: &[SignedEntry]) -> bool {
    let has_objects = entries.iter().any(|entry| {
        let is_object = matches!(entry.key, EntryKey::Network(_) | EntryKey::Service(_) | EntryKey::Endpoint(..));
        is_object && entry.body.is_some()
    });
    let members = entries.iter().filter(|entry| matches!(entry.key, EntryKey::Member(_))).count();
    members < 2 && !has_objects
}

/// This host's [`NodeBody`], with a random number for this start of the daemon. The name of a hidden host follows from
/// the node's id, so its address is unspecified until [`ClusterRuntime::start`].
pub(in crate::daemon) fn describe(options: &DaemonOptions, underlay: &HostUnderlay) -> Result<NodeBody, Error> {
    let vtep = options.public_address().unwrap_or(options.bound_address(underlay.vtep));
    let port = match options.behind_nat {
        // Nothing binds it. Clone detection tells starts apart by their control addresses, and copies have one name.
        true => FIRST_HIDDEN_PORT + u16::from_ne_bytes(random()?) % (u16::MAX - FIRST_HIDDEN_PORT),
        false => options.gossip_port,
    };
    Ok(NodeBody {
        name: options.name.clone(),
        vtep,
        control: SocketAddr::new(vtep, port),
        mtu: underlay.mtu,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        start: u64::from_ne_bytes(random()?),
        floor: EntryVersion::default(),
        exchange: [0; 32],
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    })
}

pub(in crate::daemon) fn profile(options: &DaemonOptions, underlay: &HostUnderlay) -> NodeProfile {
    let listen = options.public_address().map(|_| underlay.vtep);
    NodeProfile { intermittent: options.intermittent, listen }
}

/// A container that has lost its endpoint.
#[derive(Clone, Debug)]
pub(in crate::daemon) struct CutOffContainer {
    pub(in crate::daemon) attachment: Attachment,
    pub(in crate::daemon) problem: ActiveProblem,
}

/// A number that rises from start to start: microseconds since 1970. If the clock was set back,
/// peers reject this host's handshakes as replays, and begin one themselves.
pub(in crate::daemon) fn generation() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
