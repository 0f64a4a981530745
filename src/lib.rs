//! vxmesh carries the container networks of a cluster between hosts, in user
//! space: TAP devices on one side, UDP sockets on the other, and nothing else
//! from the kernel. This page is the map of the house.
//!
//! # One frame, from one container to another
//!
//! ```text
//!  container                                                     container
//!     |                                                              ^
//!  [kernel: TAP]                                               [kernel: TAP]
//!     | super-frame + virtio header                     super-frame  |
//!     v                                                              |
//!  dataplane::tap ----+                              +----> dataplane::tap
//!     | read          |                              |         ^ one write
//!     v               |                              |         |
//!  wire::frame        | same host: the super-frame   |      wire::coalesce
//!  wire::vnet         | goes over whole, nothing     |         ^ joined again
//!     | parsed once   | is split or summed           |         |
//!     v               |                              |      core::switch
//!  core::switch ------+------------------------------+         ^ admitted
//!     | verdict                                                |
//!     v                                                     wire::vxlan
//!  wire::gso     cut into segments                             ^
//!     |                                                        | recvmmsg, UDP_GRO
//!     v                                                        |
//!  dataplane::udp ------------- UDP 4789, VXLAN ---------> dataplane::udp
//!                 one sendmsg, UDP_SEGMENT
//! ```
//!
//! # The rooms
//!
//! * [`wire`]: bytes to meaning and back. Total functions, no state.
//! * [`core`]: state machines without I/O; `(now, input) -> outputs`. The
//!   [`core::switch`] decides where a frame goes, the [`core::tables`] what may
//!   be created, and the [`core::plan`] is what the second tells the first.
//! * [`dataplane`]: hot I/O. One worker thread reads TAPs and sockets in batches.
//! * [`edge`]: the process in which connections to the outside end.
//! * [`host`]: cold I/O. Namespaces, netlink, the state on disk, resolv.conf.
//! * [`daemon`]: the daemon's loop and its API.
//! * [`api`]: the types of the HTTP API between the daemon and its clients.
//! * [`client`]: that API from the other side.
//! * [`engine`]: what container engines ask for, in their own words.
//! * [`lab`]: hosts and containers made of namespaces, for `vxmesh demo` and
//!   `vxmesh bench`.
//! * [`cli`]: one file for each verb; a thin client of the API.
//!
//! The daemon and the worker meet only in the plan (published with `arc-swap`,
//! read once per batch) and in two bounded channels: commands down, events up.
//! ARCHITECTURE.md has the rules for imports between the rooms.
//!
//! # What is promised
//!
//! * No panic, whatever a container or the underlay sends; every parser in
//!   [`wire`] has a fuzz target.
//! * Every frame that is dropped raises one counter of [`core::stats::drops::DropReason`].
//! * `unsafe` stands only in the few files that talk to the kernel, and in the one
//!   that wipes keys.

#[macro_use]
#[cfg_attr(test, allow(unused, unreachable_pub, reason = "see `released_names!`"))]
mod compat;

#[warn(missing_docs)]
pub mod api;
#[cfg_attr(not(internals), doc(hidden))]
pub mod cli;
#[warn(missing_docs)]
pub mod client;
#[cfg_attr(not(internals), doc(hidden))]
pub mod core;
#[cfg_attr(not(internals), doc(hidden))]
pub mod daemon;
#[cfg_attr(not(internals), doc(hidden))]
pub mod dataplane;
#[cfg_attr(not(internals), doc(hidden))]
pub mod edge;
#[cfg_attr(not(internals), doc(hidden))]
pub mod engine;
#[cfg_attr(not(internals), doc(hidden))]
pub mod host;
#[cfg_attr(not(internals), doc(hidden))]
pub mod lab;
#[warn(missing_docs)]
pub mod wire;
