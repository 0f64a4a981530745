//! SWIM's intervals, timeouts and limits. All members should agree on them.
//!
//! Gossip and indirect probes are as in memberlist's `DefaultLANConfig`: to 3 members each 200 ms, and 3 relays. Probes
//! are twice as frequent, two members a second with 250 ms until indirect probes, and the suspicion timeout is shorter.
//! Nearly all dead nodes are therefore noticed within five seconds. Each node probes the others in its own order. With
//! one probe a second and many nodes, a given node would not be probed for 4.6 s in one case of a hundred.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// The number of members that each round goes to.
pub const GOSSIP_FAN_OUT: usize = 3;
/// The longest datagram, in bytes, before it is sealed.
pub const MAX_GOSSIP_PAYLOAD: usize = 1200;
/// The time between two probes, each of one member.
const SWIM_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a direct ack before indirect probes and TCP are tried.
pub(super) const SWIM_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// A far member gets its RTO instead, up to this. Meanwhile the node probes nobody else.
pub(super) const MAX_SWIM_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many members are asked for an indirect probe (ping-req): SWIM's *k*.
const SWIM_INDIRECT_PROBES: usize = 3;
/// The suspicion timeout: how long a suspect may take to refute, in a cluster of up to 10. Each further decimal digit
/// of the number of nodes adds half of this, because gossip takes longer then. memberlist waits for four seconds, and
/// so needs more than six to find a dead node.
///
/// One second is enough here, because a suspicion follows only after a direct probe, three indirect ones and TCP, the
/// suspect is told directly, and a node with poor local health waits up to nine times as long. A node that handles its
/// datagrams later than this may still be declared dead.
const SWIM_SUSPICION_TIMEOUT: Duration = Duration::from_secs(1);
/// Each update is sent this many times `1 + digits`, where `digits` is the number of decimal digits of the cluster's
/// size. memberlist does not add 1, and one of nine nodes would then miss every tenth update.
const SWIM_RETRANSMIT_MULT: f64 = 4.0;
/// How often a node looks for a member that it has lost, or never met.
pub(super) const SWIM_RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns foca's configuration for a cluster of so many live nodes.
pub(super) fn config(nodes: usize) -> Config {
    let nodes = nodes.max(1) as f64;
    let transmissions = SWIM_RETRANSMIT_MULT * (1.0 + (nodes + 1.0).log10().ceil());

    Config {
        probe_period: SWIM_PROBE_INTERVAL,
        probe_rtt: SWIM_PROBE_TIMEOUT,
        num_indirect_probes: at_least_one(SWIM_INDIRECT_PROBES),
        // A float that is too large for u8 becomes 255.
        max_transmissions: NonZeroU8::new(transmissions as u8).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: SWIM_SUSPICION_TIMEOUT.mul_f64(nodes.log10().max(1.0).midpoint(1.0)),
        // foca keeps one record for each member until `Membership::forget`.
        remove_down_after: None,
        max_packet_size: at_least_one(MAX_GOSSIP_PAYLOAD),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams { frequency: 60 * SWIM_PROBE_INTERVAL, num_members: at_least_one(1) }),
        // `Membership::contact_lost_members` does this, even if all members are lost.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: at_least_one(GOSSIP_FAN_OUT) }),
    }
}

fn at_least_one(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN)
}
