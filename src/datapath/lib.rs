//! The packet path of vxmesh: all code that runs for each frame.
//!
//! **This crate is internal to `vxmesh`:** depend on that crate instead. Only what `vxmesh` re-exports, such as
//! [`wire`], is stable, and only under its path there. Everything else may change in any release.
//!
//! It is a crate because Cargo sets the optimization level for each crate: this one is compiled for speed, and
//! `vxmesh` for size, which takes half the time. A generic function is compiled in the crate that instantiates it, so
//! the loops of the workers and of the edge process must not be generic over a type of `vxmesh`.

pub mod core;
pub mod edge;
pub mod sys;
#[warn(missing_docs)]
pub mod wire;
pub mod workers;
