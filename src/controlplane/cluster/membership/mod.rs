//! The SWIM failure detector: which members are up, and at which addresses.
//!
//! The `foca` crate implements SWIM. This module adds what foca lacks in comparison with memberlist:
//!
//! * **Local health** (Lifeguard, arXiv 1707.00788). A score from 0 to 8 stretches this node's probe and
//!   suspicion timeouts up to nine times. The score grows when this node must refute a suspicion, when
//!   its ticks come late, and when a probe fails and the relays (members asked for a ping-req) are silent too.
//!   Each answered probe lowers the score.
//! * **Far members.** A probe and a suspicion wait longer for a member with a long round trip, and only for that one.
//! * **TCP as fallback.** During the indirect probes, [`SwimOutput::Stream`] tells the caller to probe over TCP. An
//!   answer within the probe's period counts as much as one by datagram, and nobody suspects the peer. A
//!   later answer cannot take back a suspicion that other members know of. Only the suspect can, by a higher
//!   incarnation. But this node then does not declare the suspect dead.
//! * **Direct notice.** A node that begins to suspect a peer tells the peer directly, besides the gossip. A
//!   node that learns of a suspicion about itself answers the sender directly. A refutation therefore takes
//!   one round trip.
//! * **Notice of a restart.** foca drops datagrams to an earlier generation of a restarted node, but probes
//!   over TCP still succeed, so a peer that knows only the earlier generation never notices the restart. The
//!   node therefore contacts each peer that addresses another generation of it.
//! * **Gentle rejoining.** Each period, a node may contact one member that it has lost. The probability is
//!   such that all nodes together contact a lost member about once a period, however large the cluster. For a
//!   few periods after a member has come back, the node contacts a lost one in any case. When a lost member
//!   learns of its own death, it takes the next [generation](SwimPeer::generation), and is up again. The member
//!   was probably cut off itself, and therefore forgets which nodes it had declared dead, and tells nobody of them.
//!
//! The caller decides which nodes *belong* to the cluster ([`Membership::admit`]). Updates about others are dropped
//! before foca sees them, so the number of members bounds the memory. Members trust each other about liveness: a member
//! that lies can have a healthy one declared dead, until the healthy one learns of it.
//!
//! SWIM's *incarnation* rises when a node refutes a suspicion. The *generation* is part of the node's identity in foca,
//! and rises at each start and after the node was declared dead.

mod effects;
mod health;
mod packet;
mod peer;
mod run;
mod settings;
#[cfg(test)]
mod tests;
mod timers;
mod validate;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, Member, NoCustomBroadcast, PostcardCodec};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng;
use vxmesh_datapath::core::Now;

pub use self::packet::SwimPacket;
pub use self::peer::SwimPeer;
pub use self::settings::{GOSSIP_FAN_OUT, GOSSIP_INTERVAL, MAX_GOSSIP_PAYLOAD};
use self::{health::LocalHealth, health::SwimProbe, timers::SwimTimers};
use crate::cluster::entry::NodeId;

/// Actions and events for the caller, to be handled in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwimOutput {
    /// Send these bytes, at most [`MAX_GOSSIP_PAYLOAD`], sealed.
    Datagram {
        /// The receiver, at [`SwimPeer::control`].
        to: SwimPeer,
        /// The input for the receiver's [`Membership::datagram`].
        bytes: Vec<u8>,
    },
    /// Ask the peer over TCP whether it is up, and report the result to [`Membership::reached`] in every
    /// case. Until then, the peer is not asked again.
    Stream {
        to: SwimPeer,
    },
    Up(SwimPeer),
    /// A member has left or has been declared dead.
    Down(SwimPeer),
    /// A member has acked a probe directly, after this time.
    RoundTrip {
        to: NodeId,
        time: Duration,
    },
}

/// A node's view of which members are alive.
///
/// After each call, drain [`output`](Membership::output), and ask [`due`](Membership::due) for the next tick.
pub struct Membership {
    foca: Foca<SwimPeer, PostcardCodec, ChaCha8Rng, NoCustomBroadcast>,
    /// The effects of foca's last call. Empty between the public calls.
    effects: AccumulatingRuntime<SwimPeer>,
    timers: SwimTimers,
    random: ChaCha8Rng,
    admitted: BTreeSet<NodeId>,
    up: BTreeMap<NodeId, SwimPeer>,
    /// Members that foca has no record of, with an address to try.
    seeds: BTreeMap<NodeId, SwimPeer>,
    /// When to look for lost members again.
    reconnect: Now,
    /// In how many further periods to contact a lost member in any case.
    eager: u8,
    health: LocalHealth,
    /// This node's SWIM incarnation: how often it has refuted a suspicion in this generation.
    incarnation: u16,
    probe: Option<SwimProbe>,
    /// Peers with an outstanding TCP probe.
    asked: BTreeSet<NodeId>,
    outputs: VecDeque<SwimOutput>,
}

impl Membership {
    /// Returns the view of a node that knows no other node yet. Only the seed is random: with the same seed,
    /// the same calls have the same outputs.
    pub fn new(me: SwimPeer, seed: [u8; 32]) -> Membership {
        let mut random = ChaCha8Rng::from_seed(seed);
        random.set_stream(1); // foca has stream 0
        let config = settings::config(1);
        let foca = Foca::new(me.portable(), config, ChaCha8Rng::from_seed(seed), PostcardCodec);
        Membership {
            foca,
            effects: AccumulatingRuntime::new(),
            timers: SwimTimers::default(),
            random,
            admitted: BTreeSet::new(),
            up: BTreeMap::new(),
            seeds: BTreeMap::new(),
            reconnect: Now::ZERO,
            eager: 0,
            health: LocalHealth::default(),
            incarnation: 0,
            probe: None,
            asked: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Adds a node to the cluster. Updates about the node count from now on.
    pub fn admit(&mut self, id: NodeId) {
        self.admitted.insert(id);
    }

    /// Pops the next action or event.
    pub fn output(&mut self) -> Option<SwimOutput> {
        self.outputs.pop_front()
    }

    /// This node. The generation grows when others have declared the node dead, and the next start should use a higher
    /// one.
    pub fn me(&self) -> &SwimPeer {
        self.foca.identity()
    }

    /// Whether another member is up, as far as this node knows. Suspects count as up.
    pub fn is_up(&self, id: &NodeId) -> bool {
        self.up.contains_key(id)
    }

    /// The other members that are up, by id.
    pub fn up(&self) -> impl Iterator<Item = &SwimPeer> {
        self.up.values()
    }

    /// Lifeguard's local health score, from 0 for healthy to 8.
    pub fn health(&self) -> u8 {
        self.health.score()
    }

    /// Returns foca's record of a member.
    fn record(&self, id: &NodeId) -> Option<&Member<SwimPeer>> {
        self.foca.iter_membership_state().find(|member| member.id().id == *id)
    }
}
