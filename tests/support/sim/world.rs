//! Hosts, the network between them, and a clock that jumps from event to event. The same seed makes
//! the same run, byte by byte.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId, Realm};
use vxmesh_controlplane::cluster::rpc::RpcResponse;
use vxmesh_controlplane::cluster::state::{ClusterOutput, ClusterState};
use vxmesh_controlplane::node;
use vxmesh_controlplane::tables::{Id, Refusal};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_in_name_range;

use super::calls::{Answer, Ask, Caller, Leaving};
use super::host::{Host, Settled};
use super::network::{Dice, Network};
use super::truth::Truth;
use super::work::Jobs;

/// The interval at which a host writes other hosts' entries to its disk, as in the daemon.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The most datagrams that wait for stopped hosts. Further datagrams are lost.
const SOCKET_BUFFER: usize = 2000;

/// An event at a host.
pub enum What {
    Tick,
    Save,
    Datagram(Vec<u8>),
    Request(Ask),
    Response(Answer),
    /// The host tries a command again.
    Retry(u64),
    /// The host joins through another host, and retries until it is a member.
    Join,
    /// The host asks the listed hosts for their cluster.
    Look,
}

struct Event {
    at: Now,
    order: u64,
    host: usize,
    /// Whether the event was put off because the host was stopped.
    late: bool,
    what: What,
}

impl PartialEq for Event {
    fn eq(&self, other: &Event) -> bool {
        self.order == other.order
    }
}
impl Eq for Event {}
impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Event) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Event {
    fn cmp(&self, other: &Event) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The simulated world.
pub struct World {
    pub now: Now,
    pub dice: Dice,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub truth: Truth,
    pub jobs: Jobs,
    pub leaving: Vec<Leaving>,
    /// The number of clusters that hosts have set up by their configuration.
    pub founded: usize,
    events: BinaryHeap<Reverse<Event>>,
    order: u64,
    /// The number of datagrams that wait for stopped hosts.
    waiting: usize,
    trace: DefaultHasher,
}

impl World {
    /// Starts hosts, each in its own cluster. All others are to join the first host.
    pub fn new(hosts: usize, seed: u64) -> World {
        let mut dice = Dice::new(seed);
        let hosts = (0..hosts).map(|i| Host::new(i, &mut dice)).collect();
        let mut world = World {
            now: Duration::from_secs(1000),
            dice,
            network: Network::default(),
            hosts,
            truth: Truth::default(),
            jobs: Jobs::default(),
            leaving: Vec::new(),
            founded: 0,
            events: BinaryHeap::new(),
            order: 0,
            waiting: 0,
            trace: DefaultHasher::new(),
        };
        world.hosts[0].joined = true;
        for host in 0..world.hosts.len() {
            world.start(host);
            let first = world.dice.between(Duration::ZERO, SAVE_INTERVAL);
            world.after(host, first, What::Save);
        }
        world
    }

    /// Returns a hash of everything that the hosts have sent.
    pub fn trace(&self) -> u64 {
        self.trace.finish()
    }

    pub fn after(&mut self, host: usize, delay: Duration, what: What) {
        self.push(self.now + delay, host, false, what);
    }

    fn push(&mut self, at: Now, host: usize, late: bool, what: What) {
        self.order += 1;
        self.events.push(Reverse(Event { at, order: self.order, host, late, what }));
    }

    /// Handles the events of the next `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.events.peek().is_some_and(|Reverse(e)| e.at <= end) {
            let Some(Reverse(event)) = self.events.pop() else { break };
            self.now = event.at;
            self.happen(event);
        }
        self.now = end;
    }

    /// Runs the world until `done` holds. Returns the time that has passed, or `None` after
    /// `limit`.
    pub fn until(&mut self, step: Duration, limit: Duration, mut done: impl FnMut(&World) -> bool) -> Option<Duration> {
        let start = self.now;
        while !done(self) {
            if self.now >= start + limit {
                return None;
            }
            self.run(step);
        }
        Some(self.now - start)
    }

    /// Delivers an event to its host. If the host sleeps, the event waits until it wakes, except that datagrams beyond
    /// `SOCKET_BUFFER` are lost, as at a full socket.
    fn happen(&mut self, event: Event) {
        let host = event.host;
        let datagram = matches!(event.what, What::Datagram(_));

        // A late event has waited for its host to wake, and now leaves the socket's buffer.
        if event.late && datagram {
            self.waiting -= 1;
        }
        if self.hosts[host].asleep > self.now {
            if datagram && self.waiting >= SOCKET_BUFFER {
                return;
            }
            self.waiting += usize::from(datagram);
            let at = self.hosts[host].asleep;
            return self.push(at, host, true, event.what);
        }

        // A slow host may fall asleep, which delays the events after this one.
        self.nod_off(host);
        match event.what {
            What::Tick => self.tick(host, event.at, event.late),
            What::Save => self.save(host),
            What::Datagram(mut bytes) => {
                self.with(host, |machine, clock| machine.datagram(clock, &mut bytes));
            }
            What::Request(ask) => self.requested(host, ask),
            What::Response(answer) => self.answered(host, answer),
            What::Retry(job) => self.retry(job),
            What::Join => self.try_to_join(host),
            What::Look => self.look_for_cluster(host),
        }
    }

    /// Stops a slow host now and then.
    fn nod_off(&mut self, host: usize) {
        let lag = self.hosts[host].lag;
        if !lag.is_zero() && self.dice.chance(20) {
            self.hosts[host].asleep = self.now + self.dice.between(lag / 4, lag);
        }
    }

    fn tick(&mut self, host: usize, at: Now, late: bool) {
        let wake = self.hosts[host].wake;
        if wake == Some(at) || (late && wake.is_some_and(|wake| wake <= self.now)) {
            self.hosts[host].wake = None;
            self.with(host, |machine, clock| machine.tick(clock));
        }
    }

    fn save(&mut self, host: usize) {
        // The daemon's job has the same interval.
        let profile = self.hosts[host].profile;
        if self.hosts[host].machine().is_some_and(|m| m.is_profile_due(profile) || m.is_rebalance_due()) {
            self.with(host, |machine, clock| {
                machine.set_profile(clock, profile);
                machine.rebalance(clock);
            });
        }
        let clock = self.hosts[host].clock(self.now);
        if let Some(stored) = self.hosts[host].save(clock) {
            self.stored(host, &stored);
        }
        self.after(host, SAVE_INTERVAL, What::Save);
    }

    /// Passes input to a host's machine, and handles the effects. Returns false if the host could
    /// not store its own entries, or does not run.
    pub fn with(&mut self, host: usize, work: impl FnOnce(&mut ClusterState, Now)) -> bool {
        self.with_node(host, |node, clock| work(&mut node.machine, clock))
    }

    /// As [`World::with`], for commands.
    pub fn with_node(&mut self, host: usize, work: impl FnOnce(&mut node::NodeState, Now)) -> bool {
        let clock = self.hosts[host].clock(self.now);
        let Some(node) = &mut self.hosts[host].node else { return false };
        work(node, clock);
        self.settle(host)
    }

    /// Makes a change as the daemon does: the change is undone if it fails, or if the disk is full.
    pub fn change<T>(
        &mut self,
        host: usize,
        work: impl FnOnce(&mut node::NodeState, Now) -> Result<T, Refusal>,
    ) -> Option<T> {
        let mut changed = None;
        let stored = self.with_node(host, |node, clock| {
            node.begin();
            let made = work(node, clock);
            let before = node.end();
            match made.and_then(|made| node.check_written(&before).map(|()| made)) {
                Ok(made) => changed = Some((made, before)),
                Err(_) => node.put_back(clock, before),
            }
        });
        let (made, before) = changed?;
        if stored {
            return Some(made);
        }
        self.with_node(host, |node, clock| node.put_back(clock, before));
        None
    }

    fn settle(&mut self, host: usize) -> bool {
        let clock = self.hosts[host].clock(self.now);
        let Settled { changed, stored } = self.hosts[host].settle(clock);
        // A change that is not on the disk may be undone.
        if let Some(stored) = &stored {
            if let (true, Some(machine)) = (self.hosts[host].joined, self.hosts[host].machine()) {
                self.truth.seen(host, machine, &changed);
            }
            self.stored(host, stored);
        }
        self.dispatch(host);
        stored.is_some()
    }

    /// Notes entries that are on a host's disk now.
    fn stored(&mut self, host: usize, keys: &BTreeSet<EntryKey>) {
        let me = self.hosts[host].machine().map(ClusterState::me);
        // Entries of a removed node do not count.
        let gone = me.is_some_and(|me| self.truth.removed.contains(&me));
        if gone || !self.hosts[host].joined {
            return;
        }
        if keys.iter().any(|k| matches!(k, EntryKey::Decision(_))) {
            self.note_removals(host);
        }
        if let Some(machine) = self.hosts[host].machine() {
            self.truth.stored(machine, keys);
        }
    }

    fn note_removals(&mut self, host: usize) {
        let before = self.truth.removed.len();
        let decisions = EntryKey::Decision(0)..=EntryKey::Decision(u64::MAX);
        let disk = &self.hosts[host].disk;
        disk.range(decisions).for_each(|(_, entry)| self.truth.remove(entry));
        if self.truth.removed.len() != before {
            self.bury_unknown();
            let known = self.known_networks();
            self.truth.void_networks(None, &known);
            self.void_vips();
        }
    }

    /// Marks as removed, in the simulator's own record (`truth`), the nodes that a removed node had admitted, unless a
    /// remaining member knows them, directly or through other members.
    pub fn bury_unknown(&mut self) {
        let latest = |host: &&Host| {
            let decisions = known_keys(host).into_iter();
            decisions.filter(|key| matches!(key, EntryKey::Decision(_))).max()
        };
        // More than half of the voters have made the latest decision, so this host belongs to the
        // cluster.
        let first = self.staying().max_by_key(latest);
        let mut known: BTreeSet<NodeId> = first.map(Host::id).into_iter().collect();

        // Add the members that the known hosts know, until no more are found.
        loop {
            let heard: BTreeSet<NodeId> = self
                .staying()
                .filter(|host| known.contains(&host.id()))
                .flat_map(known_keys)
                .filter_map(|key| if let EntryKey::Member(id) = key { Some(id) } else { None })
                .collect();
            if heard.is_subset(&known) {
                break;
            }
            known.extend(heard);
        }

        while let Some(orphan) = self.truth.orphan(|id| !known.contains(id)) {
            self.truth.bury(orphan);
        }
    }

    /// Returns all members without the removed ones. Hosts that do not run are included.
    pub fn staying(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|h| h.joined && !self.truth.removed.contains(&h.id()))
    }

    /// Returns all networks that a member knows. Members that do not run count, too.
    pub fn known_networks(&self) -> BTreeSet<Id> {
        let keys = self.staying().flat_map(known_keys);
        keys.filter_map(|k| if let EntryKey::Network(id) = k { Some(id) } else { None }).collect()
    }

    /// Plays the daemon's driver: carries out what a host's state machine has queued, such as datagrams and calls, on
    /// the simulated network, and schedules its next tick.
    fn dispatch(&mut self, host: usize) {
        let clock = self.hosts[host].clock(self.now);
        let next = |h: &mut Host| h.node.as_mut()?.machine.output();
        while let Some(output) = next(&mut self.hosts[host]) {
            match output {
                ClusterOutput::Datagram { to, bytes } => self.send(host, to, bytes),
                ClusterOutput::Probe { vtep, bytes } | ClusterOutput::TaggedProbe { vtep, bytes } => {
                    let to = self.control_address_of(vtep);
                    if self.at(to).is_none_or(|target| !self.network.closed.contains(&(host, target))) {
                        self.send(host, to, bytes);
                    }
                }
                // The daemon, too, sends no entries that it cannot store.
                ClusterOutput::Call { id, request, .. } if self.store_failed(host) && !request.is_without_entries() => {
                    self.with(host, |machine, clock| machine.answered(clock, id, None));
                }
                ClusterOutput::Call { id, exchange, at, request, .. } => {
                    self.call(host, Caller::Background(id), exchange, at, request);
                }
                ClusterOutput::Renamed { seed, entries, .. } => {
                    self.hosts[host].rename(seed.0);
                    return self.admitted(host, Some(RpcResponse::Entries(entries)));
                }
                ClusterOutput::Removal(result) => self.removal_ended(host, result),
                ClusterOutput::Visible => {
                    self.hosts[host].node.iter_mut().for_each(|node| node.show_nodes(clock));
                }
                // Other outputs are for the data plane, which is not simulated.
                _ => {}
            }
        }

        let h = &mut self.hosts[host];
        let Some(machine) = h.machine() else { return };
        // A timer fires 1 ms after it was set, at the earliest.
        let due = h.at(machine.due()).max(self.now + Duration::from_millis(1));
        if h.wake.is_none_or(|wake| due < wake) {
            h.wake = Some(due);
            self.push(due, host, false, What::Tick);
        }
    }

    fn store_failed(&self, host: usize) -> bool {
        self.hosts[host].machine().is_some_and(ClusterState::store_failed)
    }

    fn send(&mut self, host: usize, to: SocketAddr, bytes: Vec<u8>) {
        self.note(host, &to, &bytes);
        let load = &mut self.hosts[host].load;
        load.datagrams += 1;
        load.datagram_bytes += bytes.len() as u64;
        let Some(target) = self.at(to) else { return };
        if !self.network.passes(host, target) || !self.is_linked(host, target) {
            return;
        }
        if self.network.loses(&mut self.dice, self.now, (host, target), bytes.len()) {
            return;
        }
        let lines = self.network.line(host) + self.network.line(target);
        for (delay, copy) in self.network.carry(&mut self.dice, bytes) {
            self.after(target, lines + delay, What::Datagram(copy));
        }
    }

    /// Whether a public member runs, and `host` knows its present address.
    fn finds(&self, host: usize, public: usize) -> bool {
        let there = &self.hosts[public];
        let known = self.hosts[host].machine().and_then(|machine| machine.contact(&there.id()));
        let is_public_member = !there.is_hidden && there.joined && there.is_up();
        is_public_member && self.network.passes(host, public) && known.is_some_and(|(_, at)| at == there.address)
    }

    /// Whether NAT lets a request pass. A hidden host takes it only through a public member that both hosts find.
    pub(super) fn is_callable(&self, from: usize, to: usize) -> bool {
        let relays = |relay: usize| self.finds(to, relay) && (relay == from || self.finds(from, relay));
        !self.hosts[to].is_hidden || (0..self.hosts.len()).any(relays)
    }

    /// Whether NAT lets a datagram pass.
    fn is_linked(&self, from: usize, to: usize) -> bool {
        match (self.hosts[from].is_hidden, self.hosts[to].is_hidden) {
            (_, false) => true,
            (false, true) => self.finds(to, from),
            (true, true) => self.network.has_direct_paths || self.is_callable(from, to),
        }
    }

    /// Adds something that a host has sent to the trace.
    pub fn note(&mut self, host: usize, to: &SocketAddr, bytes: &[u8]) {
        (self.now, host, to, bytes).hash(&mut self.trace);
    }

    fn control_address_of(&self, vtep: IpAddr) -> SocketAddr {
        if is_in_name_range(vtep)
            && let Some(hidden) = self.hosts.iter().find(|host| host.address.ip() == vtep)
        {
            return hidden.address;
        }
        SocketAddr::new(vtep, 7946)
    }

    /// Returns the host with this address.
    pub fn at(&self, address: SocketAddr) -> Option<usize> {
        if is_in_name_range(address.ip()) {
            return self.hosts.iter().position(|host| host.address == address);
        }
        let IpAddr::V4(ip) = address.ip() else { return None };
        let [_, _, high, low] = ip.octets();
        let index = usize::from(high) << 8 | usize::from(low);
        self.hosts.get(index).filter(|h| h.address == address).map(|_| index)
    }

    /// Starts a host's process.
    pub fn start(&mut self, host: usize) {
        self.hosts[host].start(self.now, &mut self.dice);
        self.started(host);
    }

    /// Restarts all hosts, so that their changed options take effect.
    pub fn restart_all(&mut self) {
        for host in 0..self.hosts.len() {
            self.kill(host);
            self.start(host);
        }
    }

    /// Starts a host with a copy of another host's disk.
    pub fn start_copy(&mut self, of: usize, host: usize) {
        self.kill(host);
        if let Ok([from, to]) = self.hosts.get_disjoint_mut([of, host]) {
            to.copy(from);
            // Copies of a hidden host have one name, and differ only in the port.
            if to.is_hidden {
                to.address.set_port(from.address.port() + host as u16);
            }
        }
        self.start(host);
    }

    /// Notes what a machine has kept on the disk, after its start.
    pub fn started(&mut self, host: usize) {
        if self.hosts[host].joined
            && let Some(machine) = self.hosts[host].machine()
        {
            self.truth.restarted(machine);
            let me = machine.me();
            let known = self.known_networks();
            self.truth.void_networks(Some(me), &known);
        }
        self.settle(host);
    }

    /// Kills a host's process.
    pub fn kill(&mut self, host: usize) {
        self.hosts[host].stop();
        self.truth.crashed(host, &self.hosts[host].disk);
        self.jobs.forget(host);
        self.abandon_leaving(host);
    }

    /// Returns the members that run.
    pub fn members(&self) -> impl Iterator<Item = (usize, &ClusterState)> {
        self.hosts.iter().enumerate().filter_map(|(i, h)| {
            let machine = h.machine().filter(|_| h.joined)?;
            (!self.truth.removed.contains(&machine.me())).then_some((i, machine))
        })
    }

    /// Returns whether all running members have the same tables.
    pub fn agree(&self) -> bool {
        let digests = |m: &ClusterState| -> Vec<(Realm, u64)> { m.replica().digests().collect() };
        let mut all = self.members().map(|(_, m)| m);
        let Some(first) = all.next().map(digests) else { return true };
        all.all(|m| digests(m) == first)
    }

    /// Returns whether each running member sees exactly the running members.
    pub fn see_each_other(&self) -> bool {
        let live: BTreeSet<NodeId> = self.members().map(|(_, m)| m.me()).collect();
        self.members().all(|(_, m)| {
            let up = m.up();
            up.len() + 1 == live.len() && up.iter().all(|id| live.contains(id))
        })
    }
}

/// Returns the keys of all entries that a host knows, or has on its disk while it does not run.
fn known_keys(host: &Host) -> Vec<EntryKey> {
    match host.machine() {
        Some(machine) => machine.replica().entries().map(|entry| entry.key).collect(),
        None => host.disk.keys().copied().collect(),
    }
}
