//! A userspace VXLAN overlay network for containers: TAP devices on one side, UDP sockets on the other, and no kernel
//! module.
//!
//! # The library
//!
//! * [`client`]: a blocking client of the daemon's HTTP API. Start here; `examples/attach.rs` is a whole program.
//! * [`api`]: the routes of that API, and the types of its requests and responses.
//! * [`wire`]: parsers and writers for Ethernet, IP, VXLAN and the virtio-net header, with checksums, GSO, GRO and NAT.
//!
//! The items, signatures and fields that the last release documents in these modules stay. A struct or an enum
//! gains fields or variants only if it is `#[non_exhaustive]`. Build such a request with its `new` or `Default`, and
//! set its fields afterwards.
//!
//! # Internal modules
//!
//! All other modules are the `vxmesh` binary's own, and are hidden here. They may change in any release.
//! ARCHITECTURE.md describes them.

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
