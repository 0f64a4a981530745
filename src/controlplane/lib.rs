//! The control plane of vxmesh, as state machines without I/O: `(now, input) -> outputs`.
//!
//! Nothing here opens a socket, reads a clock, starts a thread or asks the system for randomness. Time comes in as
//! [`Now`](vxmesh_datapath::core::Now), random bytes as arguments, and every map that is iterated has a fixed order,
//! so that a simulator can run exactly this code.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`cluster`] | membership, failure detection, replicated entries, quorum, range ownership |
//! | [`node`] | a node's commands, health checks, and the tables that follow from the cluster's entries |
//! | [`tables`] | networks, endpoints and services: their validation, and the plan |
//! | [`peer_state`] | the verdict on another node, and which of several containers gets a client |
//! | [`manifest`] | `apply` and `export`: the commands that make the records as a file says |
//! | [`dns`] | DNS answers, and the upstream resolver for other names |
//!
//! The decisions about frames are in [`vxmesh_datapath::core`].
//!
//! This is a crate so that it can be compiled for speed: it runs for each gossip datagram, entry and DNS query, and
//! takes a third more CPU time if it is compiled for size.
//!
//! **This crate is internal to `vxmesh`:** depend on that crate instead. Only what `vxmesh` re-exports is stable, and
//! only under its path there. Everything else may change in any release.

pub mod cluster;
pub mod compact;
pub mod dns;
pub mod manifest;
pub mod node;
pub mod peer_state;
pub mod rotation;
pub mod tables;
