//! State machines without I/O: `(now, input) -> outputs`.
//!
//! Nothing here opens a socket, reads a clock, starts a thread or asks the
//! system for randomness. Time comes in as [`Now`], random bytes as arguments,
//! and every map that is iterated has a fixed order, so that a simulator can
//! run exactly this code.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`plan`] | the immutable snapshot that the daemon hands to the data plane |
//! | [`balance`] | services: which backend a flow goes to, and how its packets are rewritten |
//! | [`switch`] | where a frame goes: guard, ARP/ND, FDB, routing between subnets |
//! | [`shard`] | which worker carries whose frames |
//! | [`cluster`] | membership, failure detection, replicated tables, allocation |
//! | [`seal`] | sessions with other hosts: handshakes, keys, sealed frames, replay |
//! | [`pmtu`] | how large a packet reaches each peer |
//! | [`ledger`] | counters of encrypted networks |
//! | [`traffic`] | packets and bytes of networks and peers |
//! | [`connections`] | what each connection of a container has carried, and what has become of it |
//! | [`edge`] | connections between containers and the outside |
//! | [`envelope`] | the headers of frames that a host sends itself |
//! | [`drops`] | every reason for which a frame is dropped |
//! | [`bounds`] | limits that cost traffic, with their numbers |
//! | [`abridge`] | how much of its input an error repeats |
//! | [`tables`] | networks, endpoints and services: checks, and the plan for the data plane |
//! | [`dns`] | what DNS answers in a container, and which resolver is asked for the rest |
//! | [`node`] | what a host decides: its commands, and the tables that follow from the cluster |
//! | [`health`] | when backends of services are tested, and which state follows |
//! | [`guest`] | addresses of virtual machines that were restored from a snapshot |
//! | [`fair`] | whose frames are dropped while the host cannot keep up |
//! | `limit` | token buckets |
//! | [`ipam`] | which address is free |
//! | [`window`] | which counters have been seen: against replay |

pub mod abridge;
pub mod balance;
pub mod bounds;
pub mod cluster;
pub mod connections;
pub mod conntrack;
pub mod dns;
pub mod drops;
pub mod edge;
pub mod envelope;
pub mod fair;
pub mod guest;
pub mod health;
pub mod ipam;
pub mod ledger;
mod limit;
pub mod map;
mod named;
pub mod node;
pub mod plan;
pub mod pmtu;
pub mod seal;
pub mod shard;
pub mod switch;
pub mod tables;
pub mod traffic;
pub mod window;

pub(crate) use named::named;

/// Monotonic time since an arbitrary start, the same for all calls to one
/// state machine.
pub type Now = std::time::Duration;
