//! A userspace VXLAN overlay network for containers: TAP devices on one side, UDP sockets on the other, and no kernel
//! module.
//!
//! # The library
//!
//! * [`client`]: a blocking client of the daemon's HTTP API. Start here; `examples/attach.rs` is a whole program.
//! * [`api`]: the routes of that API, and the types of its requests and responses.
//! * [`wire`]: parsers and writers for Ethernet, IP, VXLAN and the virtio-net header, with checksums, GSO, GRO and NAT.
//!
//! The items, signatures and fields that a released version has in these three modules stay. A struct or an enum
//! gains fields or variants only if it is `#[non_exhaustive]`. Build such a request with its `new` or `Default`, and
//! set its fields afterwards.
//!
//! # Internal modules
//!
//! All other modules are the `vxmesh` binary's own, and are hidden here. What versions 0.1 and 0.2 had in them stays
//! usable under its old path. What was added later may change in any release. ARCHITECTURE.md describes them.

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
pub mod daemon;
#[cfg_attr(not(internals), doc(hidden))]
pub mod engine;
#[cfg_attr(not(internals), doc(hidden))]
pub mod host;
#[cfg_attr(not(internals), doc(hidden))]
pub mod lab;
mod root_helper;
mod run;

#[doc(inline)]
pub use vxmesh_datapath::wire;

released_names!(root);
