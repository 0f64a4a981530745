//! The forwarding loop: reads a batch of frames, parses each once, asks the switch for a verdict, and writes the frame.
//!
//! | from | to a TAP of this host | to another VTEP |
//! | --- | --- | --- |
//! | a TAP | super-frames as they are; GRO for small frames of a flow | GSO: a super-frame becomes one message |
//! | the underlay | GRO: frames of a flow become a super-frame | – |
//!
//! Each shard owns a forwarder. The memory for a batch belongs to the worker, which lends it ([`WorkerBuffers`]).

mod from_links;
mod from_shapers;
mod from_shards;
mod from_taps;
mod from_underlay;
mod from_uplink;
mod policy;
mod server_names;
mod trace;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::{io, mem};

use super::counters::Counters;
use super::edge::EdgeLink;
use super::gro::Gro;
use super::handoff::{Handoff, HandoffBuffers};
use super::mailbox::{FrameBatch, HandoffAction};
use super::mmsg::UdpInbox;
use super::outbox::{OutFrame, Outbox};
use super::ports::TapPorts;
use super::read_ahead::ReadAhead;
use super::relay::RelayQueue;
use super::shared::{LinkGossip, SharedByShards};
use super::stalls::TapWriteTimer;
use super::uplink::{UplinkMessage, UplinkTarget};
use crate::core::Now;
use crate::core::balance::BalancerStats;
use crate::core::connections::{ConnectionCursor, ConnectionSnapshot, ConnectionTable};
use crate::core::edge::message::EdgeReport;
use crate::core::limits::fair_queue::FairShare;
use crate::core::limits::relay::RelayLimiter;
use crate::core::plan::{ForwardTarget, NetworkPlan, Plan, PortId};
use crate::core::seal::{Seal, ShardSessions};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficVolume;
use crate::core::switch::Switch;
use crate::core::uplink::UplinkScheduler;
use crate::wire::frame::View;
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

/// Most frames from one TAP, or datagrams from the underlay, in one turn.
const MAX_TURN_FRAMES: usize = 256;
/// Most bytes in one turn.
const MAX_TURN_BYTES: usize = 1 << 20;

/// How a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchEnd {
    /// There may be more to read.
    More,
    /// The source is drained.
    Drained,
    /// The interface was deleted.
    Gone,
}

/// A worker's buffers. Each shard borrows them for its turn, which keeps the CPU's cache warm.
#[derive(Default)]
pub(super) struct WorkerBuffers {
    received: Vec<u8>,
    read: Vec<u8>,
    encapsulated: Vec<u8>,
    ahead: ReadAhead,
    handoff_buffers: Box<HandoffBuffers>,
    /// Belongs to the worker, because it reads its thread's CPU time.
    watch: TapWriteTimer,
}

/// A shard's switch, with the TAPs, sockets and queues that it moves frames between.
pub(super) struct ShardForwarder {
    pub(super) shard: ShardId,
    pub(super) shared: Arc<SharedByShards>,
    /// Frames of other shards that have been taken from the mailbox.
    handed_batches: VecDeque<FrameBatch>,
    pub(super) ports: TapPorts,
    pub(super) switch: Switch,
    ahead: ReadAhead,
    inbox: UdpInbox,
    /// For frames from other hosts, which lie in the inbox's memory.
    gro: Gro,
    /// For frames between TAPs of this host, which lie in the outbox's memory.
    local_gro: Gro,
    pub(super) outbox: Outbox,
    /// For datagrams between hidden hosts, which lie in the inbox's memory.
    relay: RelayQueue,
    /// Empty, except in the common shard.
    uplink: UplinkScheduler<UplinkTarget>,
    /// Replies to `network verify`.
    pub(super) verified: Vec<Vec<u8>>,
    /// DNS queries to a gateway, each with its TAP.
    pub(super) dns_queries: Vec<(PortId, Vec<u8>)>,
    /// Path probes from other hosts, and the gossip in links.
    pub(super) probes: Vec<Vec<u8>>,
    /// The socket to the edge process.
    pub(super) edge: Option<EdgeLink>,
    /// Under overload, shares the worker fairly between the containers of other hosts.
    fair: FairShare<(Vni, IpAddr)>,
    /// When the underlay's socket was last empty.
    drained_at: Now,
    pub(super) counters: Arc<Counters>,
    /// The packets and bytes read from a TAP in this turn.
    sent: TrafficVolume,
}

impl ShardForwarder {
    /// Assembles a shard's forwarding state around its switch and outbox, without TAPs or a socket to the edge yet.
    pub(super) fn new(
        shard: ShardId,
        shared: Arc<SharedByShards>,
        switch: Switch,
        outbox: Outbox,
        counters: Arc<Counters>,
        seed: u64,
    ) -> ShardForwarder {
        let handoff = Handoff::new(shard, shared.clone(), counters.clone());
        let connections = ConnectionTable::new(seed, shared.records.clone());
        ShardForwarder {
            ports: TapPorts::new(handoff, connections, counters.clone()),
            relay: RelayQueue::new(RelayLimiter::new(seed, shared.relay_budget.clone()), seed),
            uplink: UplinkScheduler::new(),
            shard,
            shared,
            handed_batches: VecDeque::new(),
            switch,
            ahead: ReadAhead::default(),
            inbox: UdpInbox::new(),
            gro: Gro::default(),
            local_gro: Gro::default(),
            outbox,
            verified: Vec::new(),
            dns_queries: Vec::new(),
            probes: Vec::new(),
            edge: None,
            fair: FairShare::new(seed),
            drained_at: Now::ZERO,
            counters,
            sent: TrafficVolume::default(),
        }
    }

    /// Exchanges the forwarder's memory with a worker's. Call this between batches only.
    pub(super) fn swap(&mut self, buffers: &mut WorkerBuffers) {
        mem::swap(&mut self.inbox.memory, &mut buffers.received);
        mem::swap(&mut self.outbox.memory, &mut buffers.read);
        mem::swap(&mut self.outbox.datagrams.memory, &mut buffers.encapsulated);
        mem::swap(&mut self.ports.handoff.buffers, &mut buffers.handoff_buffers);
        mem::swap(&mut self.ahead, &mut buffers.ahead);
        mem::swap(&mut self.ports.write_timer, &mut buffers.watch);
    }

    /// The sessions with other hosts, if this is the common shard.
    pub(super) fn seal(&mut self) -> Option<&mut Seal> {
        match &mut self.outbox.datagrams.sessions {
            ShardSessions::Common(seal) => Some(seal),
            ShardSessions::OfShard(_) => None,
        }
    }

    /// Takes the common shard's latest keys.
    fn sync_keys(&mut self) {
        if let ShardSessions::OfShard(seal) = &mut self.outbox.datagrams.sessions {
            seal.follow(&self.shared.keyring.load());
        }
    }

    /// Runs the timers of the encrypted sessions, and sends their messages to hosts and shards.
    pub(super) fn tick_sessions(&mut self, now: Now) {
        let ShardForwarder { shared, outbox, probes, .. } = self;
        match &mut outbox.datagrams.sessions {
            // The common shard does the handshakes, and publishes the keys for the others.
            ShardSessions::Common(seal) => {
                while let Some(usage) = shared.usage.pop() {
                    seal.note(now, usage);
                }
                while let Some(LinkGossip { vtep, datagram, is_probe }) = shared.gossip.pop() {
                    seal.send_gossip(now, vtep, datagram, is_probe);
                }

                seal.tick(now);
                // Gossip that has arrived in a session goes to the daemon in the same queue as path probes.
                probes.extend(std::iter::from_fn(|| seal.take_gossip()));

                // If this host is hidden, publish any new address at which public members see it.
                if let Some(seen) = seal.take_seen_address() {
                    shared.seen_address.send_replace(Some(seen));
                }
                if let Some(keyring) = seal.take_keyring() {
                    shared.keyring.store(Arc::new(keyring));
                    // Wake idle shards too, or they would keep the old keys in memory until their next turn.
                    shared.wake_all();
                }

                while let Some(datagram) = seal.output() {
                    outbox.sender.send_one(now, &datagram);
                }
            }

            // Any other shard only reports to the common one how it has used the keys.
            ShardSessions::OfShard(seal) if seal.due().is_some_and(|due| due <= now) => {
                shared.usage.force_push(seal.take_usage());
                shared.mailbox(ShardId::COMMON).wake();
            }
            ShardSessions::OfShard(_) => {}
        }
    }

    /// When the next timer expires.
    pub(super) fn due(&self) -> Option<Now> {
        let sessions = self.outbox.datagrams.sessions.due();
        [sessions, self.flows_due(), self.ports.shapers.due(), self.uplink_due()].into_iter().flatten().min()
    }

    /// When [`ShardForwarder::serve_uplink`] has something to do.
    pub(super) fn uplink_due(&self) -> Option<Now> {
        if self.shard == ShardId::COMMON && self.shared.uplink.is_filled() {
            Some(Now::ZERO)
        } else {
            self.uplink.due()
        }
    }

    /// When [`ShardForwarder::tick_flows`] has something to do.
    pub(super) fn flows_due(&self) -> Option<Now> {
        let connections = &self.ports.connections;
        [self.switch.due(), connections.due(), connections.review_due()].into_iter().flatten().min()
    }

    /// Goes on with the latest keys and the latest plan. Returns the plan.
    pub(super) fn refresh(&mut self) -> Arc<Plan> {
        self.sync_keys();
        self.outbox.uplink.hosts = self.shared.uplink.hosts.load_full();
        let plan = self.shared.plan.load_full();
        if !Arc::ptr_eq(&plan, &self.ports.handoff.plan) {
            let now = self.shared.now();
            self.ports.handoff.plan = plan.clone();
            self.ports.connections.replan(&plan, now);
            self.ports.adopt_saved_connections(now);
            self.switch.replan(&plan, now);
            self.flush(&plan, now);
        }
        plan
    }

    /// Closes the records of a container's connections, and forgets the addresses that its names have opened.
    pub(super) fn forget_container(&mut self, now: Now, id: PortId) {
        self.ports.connections.close(id, now, &|owner, key| self.switch.backend_of(owner, key));
        // The next container with this number must not get what is still queued for this one.
        self.record_dns_answers(now);
        self.ports.connections.forget_queries(id);
    }

    /// Takes in what the resolver has told the shard's containers.
    pub(super) fn record_dns_answers(&mut self, now: Now) {
        self.ports.record_dns_answers(&self.shared.queries[self.shard.index()], now);
    }

    /// See [`ConnectionTable::list`].
    pub(super) fn connections(
        &self,
        now: Now,
        from: ConnectionCursor,
    ) -> (Vec<ConnectionSnapshot>, Option<ConnectionCursor>) {
        self.ports.connections.list(from, now, &|owner, key| self.switch.backend_of(owner, key))
    }

    /// Runs the timers of connections, and of flows through virtual IPs.
    pub(super) fn tick_flows(&mut self, plan: &Plan, now: Now) {
        self.ports.connections.review(plan, now);
        self.ports.connections.sweep(now, &|owner, key| self.switch.backend_of(owner, key));
        if self.switch.due().is_some_and(|due| due <= now) {
            self.switch.tick(plan, now);
            self.flush(plan, now);
        }
    }

    /// Replaces the socket to the edge process, and returns the old one.
    pub(super) fn set_edge(&mut self, link: Option<EdgeLink>) -> Option<EdgeLink> {
        self.switch.outside.forget_edge();
        self.count_flows();
        mem::replace(&mut self.edge, link)
    }

    /// Handles the reports of the edge process. Fails if the process is gone.
    pub(super) fn read_edge_reports(&mut self, plan: &Plan, now: Now) -> io::Result<()> {
        let result = self.take_reports(plan, now);
        self.flush(plan, now);
        result
    }

    fn take_reports(&mut self, plan: &Plan, now: Now) -> io::Result<()> {
        let Some(link) = &mut self.edge else { return Ok(()) };
        link.send_waiting();
        while let Some(reports) = link.receive()? {
            for report in reports {
                match report {
                    EdgeReport::Shortage(shortage) => self.counters.of_shortage(shortage).add(1),
                    EdgeReport::UdpDrops { receive, send } => {
                        self.counters.outside_udp_receive_drops.add(receive as usize);
                        self.counters.outside_udp_send_drops.add(send as usize);
                    }
                    report => self.switch.hear(plan, now, report),
                }
            }
        }
        Ok(())
    }

    /// Sends the switch's orders to the edge process. Must happen before frames go there.
    fn send_edge_orders(&mut self) {
        if self.switch.outside.has_orders() {
            let orders = self.switch.outside.take_orders();
            let lost = self.edge.as_mut().map_or(0, |link| link.send(&orders));
            self.counters.outside_orders_lost.add(lost);
        }
    }

    /// Queues a locally generated frame for a VTEP.
    pub(super) fn send(&mut self, plan: &Plan, now: Now, to: IpAddr, vni: Vni, frame: &[u8]) {
        if let Some(network) = plan.network(vni) {
            send_own(&mut self.outbox, plan, now, to, network, frame);
        }
    }

    /// Ends a batch: sends all queued frames, and answers those above the path MTU with ICMP errors.
    pub(super) fn flush(&mut self, plan: &Plan, now: Now) {
        self.send_edge_orders();
        // Notices are frames that the switch has made itself, such as gratuitous ARPs.
        if self.switch.has_notices() {
            self.send_notices(plan, now);
        }
        self.count_flows();

        self.relay.flush(now, &self.inbox.memory, &mut self.outbox.sender);
        self.outbox.flush(plan, now);
        for refused in self.outbox.take_too_big() {
            if let Ok(view) = View::parse(&refused.frame)
                && self.switch.too_big(plan, now, refused.port, &refused.frame, &view, refused.mtu)
            {
                self.ports.write_from_router(now, refused.port, self.switch.reply());
            }
        }

        // Tell the other shards of the changes to this one's FDB.
        for update in self.switch.take_fdb_updates() {
            for other in self.shared.shards().filter(|other| *other != self.shard) {
                self.ports.handoff.put(other, HandoffAction::FdbUpdate(update), &[]);
            }
        }
        self.ports.handoff.flush();

        // The common shard runs the fair queues for a full uplink. Give it the packets that must wait there, and the
        // hosts for which the kernel has a backlog.
        if !self.outbox.uplink.packets.is_empty() || !self.outbox.sender.backlogs.is_empty() {
            self.pass_to_uplink();
        }
    }

    /// Passes the batch's packets for the uplink's queues to the common shard, and the hosts that need a queue.
    #[inline(never)]
    fn pass_to_uplink(&mut self) {
        let Outbox { uplink, sender, .. } = &mut self.outbox;
        let shared = &self.shared;
        let count = uplink.packets.len();
        let packets = mem::take(&mut uplink.packets);
        if count > 0 && !shared.uplink.put(UplinkMessage::Packets(packets)) {
            self.counters.dropped_many(DropReason::WorkerBusy, count);
        }
        for backlog in sender.backlogs.drain(..).filter(|backlog| uplink.wants_backlog(backlog.host)) {
            shared.uplink.put(UplinkMessage::Backlog(backlog));
        }
        if self.shard != ShardId::COMMON {
            shared.mailbox(ShardId::COMMON).wake();
        }
    }

    #[cold]
    fn send_notices(&mut self, plan: &Plan, now: Now) {
        for notice in self.switch.notices(plan) {
            match notice.target {
                ForwardTarget::Port(id) => self.ports.write_relayed(now, id, &notice.frame),
                ForwardTarget::Vtep(to) => self.send(plan, now, to, notice.vni, &notice.frame),
            }
        }
    }

    fn count_flows(&self) {
        let BalancerStats { active, made, expired, evicted, reset, moved } = self.switch.flow_stats();
        self.counters.flows_active.set(active);
        self.counters.flows_made.set(made);
        self.counters.flows_expired.set(expired);
        self.counters.flows_evicted.set(evicted);
        self.counters.flows_reset.set(reset);
        self.counters.flows_moved.set(moved);
        self.counters.set_flow_tally(self.switch.flow_tally());

        self.counters.flows_without_return_path.set(self.switch.outside.return_paths_refused());
        let evicted_in_use = self.switch.outside.evicted_in_use() + self.ports.connections.evicted_in_use();
        self.counters.flows_evicted_in_use.set(evicted_in_use);
        self.counters.fdb_refused.set(self.switch.fdb_refused());

        let outside = self.switch.outside.stats();
        self.counters.outside_out_tcp.set(outside.out_tcp);
        self.counters.outside_out_udp.set(outside.out_udp);
        self.counters.outside_out_refused.set(outside.out_refused);
        self.counters.outside_in_tcp.set(outside.in_tcp);
        self.counters.outside_in_udp.set(outside.in_udp);
        self.counters.outside_in_refused.set(outside.in_refused);
        self.counters.outside_open.set(outside.open);
    }
}

/// Sends a locally generated frame, whose checksums are complete.
fn send_own(outbox: &mut Outbox, plan: &Plan, now: Now, to: IpAddr, network: &NetworkPlan, frame: &[u8]) {
    if let Ok(view) = View::parse(frame)
        && outbox.fill(plan, now, frame)
    {
        let out = OutFrame::new(network, None, frame, &view, &Offload::NONE);
        outbox.send(plan, now, &out, &[to]);
    }
}
