//! The endpoints of this host, from attach to detach.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`attach`], `ifname` | attach an endpoint, and name its interface |
//! | `follow_up` | updates DNS, routes and the edge process after an attach or a detach |
//! | [`engine`] | operations for container engines, which choose their own ids and addresses |
//! | `restore` | takes the interfaces over from the previous daemon |
//! | `unsaved_connections` | finds the connections that the previous daemon has not saved |
//! | `list`, `detach` | list, inspect and detach endpoints |
//! | [`sweep`] | finds containers that have vanished |
//! | `napi` | enables threaded NAPI for containers that are slow to receive |
//! | `socket_watch` | finds containers with many raw sockets, or with gVisor's network stack |

pub mod attach;
mod detach;
pub mod engine;
mod follow_up;
mod ifname;
mod list;
mod napi;
pub(super) mod restore;
pub(super) mod socket_watch;
pub mod sweep;
mod unsaved_connections;
