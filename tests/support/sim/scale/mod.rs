//! Measures a cluster that is too large for a [`World`](super::world::World).
//!
//! Each host runs the shipped `ClusterState`, with its failure detector, gossip, anti-entropy and path probes. The
//! hosts begin as a cluster that has converged, and share the memory of the entries that they all begin with. Every
//! entry that is sent is checked by each receiver. One host has tables and a plan, for its memory; the others have
//! none, and no host has a disk.
//!
//! | file | contents |
//! | --- | --- |
//! | `layout` | the entries that the cluster begins with |
//! | `swarm` | the hosts, the network between them, and the clock |

mod layout;
mod swarm;

use std::time::Duration;

use vxmesh_controlplane::cluster::entry::EntryKey;
use vxmesh_controlplane::cluster::replica::Replica;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{Id, LocalUnderlay, Tables};

use self::layout::{ENDPOINTS_PER_HOST, Layout, NETWORKS_PER_HOST};
use self::swarm::{START, Swarm, Traffic};
use super::measure::seconds;
use super::network::Dice;
use super::work::attachment;

/// The time for the path probes of the start.
const WARM_UP: Duration = Duration::from_secs(3);
/// The time for which the load without changes is measured.
const IDLE: Duration = Duration::from_secs(10);
/// The time between two new endpoints.
const ATTACH_INTERVAL: Duration = Duration::from_millis(100);

/// The costs of a cluster of one size.
pub struct ScaleFigures {
    hosts: usize,
    /// How much the process has grown for one host's entries, tables, plan and DNS zones, in bytes.
    pub memory: usize,
    /// The bytes that a host sends each second, in datagrams and over connections: without changes, and with them.
    pub idle: Traffic,
    pub busy: Traffic,
    /// For each new endpoint, the time until the last host has it.
    pub spread: Vec<Duration>,
    /// The bytes over the connections of a host that has missed all changes, until its tables are equal.
    pub catch_up: usize,
    /// The bytes of the answer to a join, and of the new member's connections until its tables are equal.
    join: usize,
    pub first_sync: usize,
    /// The bytes of all entries.
    pub entries: usize,
}

impl ScaleFigures {
    /// The table's header.
    pub const HEAD: &str = "\
| hosts | endpoints | memory per host | sent per second, idle (gossip, sync) | with 15 changes per second | new \
endpoint known everywhere (median, p99) | catch-up traffic | join response | first sync | all entries |
| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
";

    pub fn row(&self) -> String {
        let (kb, mb) = (|bytes: usize| bytes as f64 / 1e3, |bytes: usize| bytes as f64 / 1e6);
        let load = |traffic: Traffic| format!("{:.1} kB, {:.1} kB", kb(traffic.gossip), kb(traffic.sync));
        format!(
            "| {} | {} | {:.0} MB | {} | {} | {:.2} s, {:.2} s | {:.0} kB | {:.0} kB | {:.1} MB | {:.1} MB |",
            self.hosts,
            self.hosts * ENDPOINTS_PER_HOST,
            mb(self.memory),
            load(self.idle),
            load(self.busy),
            seconds(&self.spread, 50),
            seconds(&self.spread, 99),
            kb(self.catch_up),
            kb(self.join),
            mb(self.first_sync),
            mb(self.entries),
        )
    }
}

/// Measures a cluster with 100 endpoints on each host: at rest, while `attaches` endpoints come and half as many go,
/// when a host returns that was cut off meanwhile, and when a new host joins. The memory is right only in a process
/// that has done nothing else.
pub fn measure_scale(hosts: usize, attaches: usize, seed: u64) -> Result<ScaleFigures, String> {
    // Only one host is built whole, with tables and plan, to measure its memory. The swarm runs each host's gossip.
    let mut dice = Dice::new(seed);
    let mut layout = Layout::new(hosts, &mut dice);
    let (whole, memory) = whole_host(&layout, &mut dice)?;
    let mut swarm = Swarm::new(&layout, whole.machine.replica(), dice);
    swarm.run(WARM_UP);
    swarm.take_traffic();
    swarm.run(IDLE);
    let idle = swarm.take_traffic();

    // Attach and detach while the last host is cut off.
    let away = hosts - 1;
    swarm.cut_off(Some(away));
    let mut deleted = Vec::new();
    for n in 0..attaches {
        let host = swarm.dice.below(away);
        let (key, body) = layout.next_endpoint(host);
        swarm.write(host, key, Some(body));
        if n % 2 == 1 {
            let oldest = layout.take_oldest_endpoint(host);
            swarm.write(host, oldest, None);
            deleted.push(oldest);
        }
        swarm.run(ATTACH_INTERVAL);
    }
    let busy = swarm.take_traffic();
    swarm.until("a new endpoint is known everywhere", |swarm| swarm.spread(away).is_some())?;
    let spread = swarm.spread(away).unwrap_or_default();

    // That host returns. Then a new one joins, which gets the index `hosts`.
    swarm.cut_off(None);
    let catch_up = swarm.bytes_until_equal(away)?;
    let join = swarm.join(&layout)?;
    let first_sync = swarm.bytes_until_equal(hosts)?;
    // All hosts have the same digests, and this one has checked every signature.
    let newcomer = swarm.replica(hosts);
    check_endpoints(newcomer, hosts * ENDPOINTS_PER_HOST + attaches, &deleted)?;
    let entries = newcomer.entries().map(swarm::encoded_len).sum();
    Ok(ScaleFigures { hosts, memory, idle, busy, spread, catch_up, join, first_sync, entries })
}

/// Starts the first host from all entries, as a daemon does from its disk. Returns it with the memory that it takes.
fn whole_host(layout: &Layout, dice: &mut Dice) -> Result<(NodeState, usize), String> {
    let before = resident_bytes()?;
    let machine = ClusterState::new(START, layout.start(0, layout.entries()), dice.bytes(), dice.bytes());
    let underlay = LocalUnderlay { vtep: machine.own().vtep, mtu: 1500 };
    let own = machine.replica().endpoints().filter(|(node, ..)| *node == machine.me());
    let own: Vec<Id> = own.map(|(_, _, id, _)| id).collect();
    let attachments = own.iter().map(|id| (*id, attachment(dice.bytes()))).collect();
    let mut node = NodeState::new(machine, Tables::new(1, underlay), attachments);
    node.machine.take_changes();
    node.rebuild_tables(START);
    own.iter().for_each(|id| node.tables.bind(id, node.tables.free_port()));
    let (_plan, zones) = (node.tables.plan(), node.tables.zones());
    let memory = resident_bytes()?.saturating_sub(before);
    match (node.tables.endpoints().count(), layout.hosts() * ENDPOINTS_PER_HOST) {
        (shown, expected) if shown == expected && zones.len() == NETWORKS_PER_HOST => Ok((node, memory)),
        (shown, expected) => Err(format!("the tables have {shown} of {expected} endpoints, {} zones", zones.len())),
    }
}

fn resident_bytes() -> Result<usize, String> {
    let status = std::fs::read_to_string("/proc/self/status").map_err(|e| e.to_string())?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<usize>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| "/proc/self/status has no RssAnon".to_owned())
}

fn check_endpoints(replica: &Replica, written: usize, deleted: &[EntryKey]) -> Result<(), String> {
    let (known, live) = (replica.endpoints().count(), written - deleted.len());
    match deleted.iter().find(|key| replica.get(key).is_some()) {
        Some(key) => Err(format!("{key:?} was deleted, and is back")),
        None if known != live => Err(format!("{known} of {live} endpoints are known")),
        None => Ok(()),
    }
}
