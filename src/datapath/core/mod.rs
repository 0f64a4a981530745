//! The data plane's state machines, without I/O: `(now, input) -> outputs`.
//!
//! Nothing here opens a socket, reads a clock, starts a thread or asks the system for randomness. Time comes in as
//! [`Now`], random bytes as arguments, and every map that is iterated has a fixed order, so that a simulator can run
//! exactly this code.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`plan`] | the immutable snapshot that the daemon hands to the workers |
//! | [`switch`] | where a frame goes: anti-spoofing, ARP and ND, FDB, routing, NAT for egress and ingress |
//! | [`balance`] | load balancing: a flow's backend, and its DNAT |
//! | [`conntrack`] | the flow key, the TCP state machine and the timeouts of all flow tables |
//! | [`edge`] | the NAT tables for egress and ingress, and the protocol with the edge process |
//! | [`connections`] | accounting: what each connection of a container has carried, and its outcome |
//! | [`policy`] | rules: which connections a container may begin and accept |
//! | [`seal`] | encryption: Noise handshakes, keys, sealed frames, replay |
//! | [`hidden`] | which hosts are behind NAT, and what their links add to a datagram |
//! | [`peer_guard`] | whether a plain frame has the tag of its sender |
//! | [`pmtu`] | path MTU discovery |
//! | [`probe`] | what a TAP has seen of the connections of `vxmesh explain` |
//! | [`stand_in`] | what a container sees of clients whose address family it lacks |
//! | [`shard`] | which worker carries whose frames |
//! | [`uplink`] | which frame leaves next while the line to another host is full |
//!
//! The other modules have types and data structures that the control plane uses too.

pub mod balance;
pub mod capture_filter;
pub mod collections;
pub mod connections;
pub mod conntrack;
pub mod edge;
pub mod family;
pub mod frames;
pub mod hidden;
pub mod id;
pub mod ipam;
pub mod keys;
pub mod limits;
mod named;
pub mod node_id;
pub mod peer_guard;
pub mod plan;
pub mod pmtu;
pub mod policy;
pub mod probe;
pub mod release;
pub mod seal;
pub mod shard;
pub mod stand_in;
pub mod stats;
pub mod switch;
pub mod tap_kind;
pub mod uplink;

pub use named::named;

/// Monotonic time since an arbitrary start, the same for all calls to one state machine.
pub type Now = std::time::Duration;
