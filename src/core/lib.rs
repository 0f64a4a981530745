//! The state machines of vxmesh's control plane. Programs use them through the crate `vxmesh`, which exports [`core`]
//! under the same path.
//!
//! It is a crate so that it can be compiled for speed: it runs for each gossip datagram, entry and DNS query, and
//! takes a third more CPU time if it is compiled for size.

#[macro_use]
#[cfg_attr(test, allow(unused, unreachable_pub, reason = "see `released_names!`"))]
mod compat;

// Each module has the path that it has in `vxmesh`.
#[path = "mod.rs"]
pub mod core;

use vxmesh_datapath::wire;
