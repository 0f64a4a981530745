//! State machines without I/O: `(now, input) -> outputs`.
//!
//! Nothing here opens a socket, reads a clock, starts a thread or asks the system for randomness. Time comes in as
//! [`Now`], random bytes as arguments, and every map that is iterated has a fixed order, so that a simulator can run
//! exactly this code.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`cluster`] | membership, failure detection, replicated entries, quorum, range ownership |
//! | [`node`] | a node's commands, health checks, and the tables that follow from the cluster's entries |
//! | [`tables`] | networks, endpoints and services: their validation, and the plan |
//! | `manifest` | `apply` and `export`: the commands that make the records as a file says |
//! | [`dns`] | DNS answers, and the upstream resolver for other names |
//!
//! The other modules decide about frames, and are in [`vxmesh_datapath::core`].

pub mod cluster;
pub mod compact;
pub mod dns;
pub mod manifest;
pub mod node;
pub mod tables;

pub use vxmesh_datapath::core::{
    Now, balance, collections, connections, conntrack, edge, frames, hidden, ipam, limits, plan, pmtu, policy, seal,
    shard, stats, switch, uplink,
};
pub use vxmesh_datapath::core::{capture_filter, id, keys, named, node_id, probe, release, tap_kind};

released_names!(core);
