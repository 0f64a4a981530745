//! The control plane: shared state, HTTP API, background tasks and metrics. Frames are left to
//! [`vxmesh_datapath::workers`].
//!
//! Each module imports only those below it. Calls therefore run one way: from the commands of [`Control`] to the
//! components, and from both to `DaemonShared`.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`lifecycle`] | startup and shutdown, the start of the jobs, changes of the underlay's address |
//! | [`server`] | the HTTP API on its Unix socket |
//! | [`status`] | `status`, the search for problems, events, metrics |
//! | `diagnostics` | `explain`, `verify`, `capture`, `top` and `flows` |
//! | [`endpoints`] | attach, restore, list and detach endpoints, also for container engines |
//! | [`commands`] | networks, services, rules, `apply`, SIGHUP |
//! | `cluster` | drives the cluster's state machine: gossip sockets, cluster commands |
//! | `control` | [`Control`], which owns the components |
//! | [`components`] | the edge's supervisor, DNS, health checks and the other background work |
//! | [`shared`] | the state and its lock, transactions, RPCs |
//! | [`monitor`] | problems, the supervisor of the jobs, sd_notify |
//!
//! # Blocking and lock order
//!
//! One thread runs all async tasks. A method of [`Control`] that is not `async` may block on the disk, on other nodes,
//! or in a namespace. Call it on a blocking thread, and without the state lock.
//!
//! | locks, in the order of acquisition | held |
//! | --- | --- |
//! | that of `apply` | while its commands run |
//! | those that serialize disk writes, edge updates, DNS setup, routes, name snapshots, `verify` | while that blocks |
//! | the state | briefly: never across the disk, the network, a namespace, or a wait for another thread |
//! | a component's own records | briefly |
//!
//! # Panics
//!
//! A command that blocks on another node panics if it is called from an async task. [`lifecycle::run`] aborts the
//! process on any panic.

mod cluster;
pub mod commands;
pub mod components;
mod control;
mod diagnostics;
pub mod endpoints;
pub mod lifecycle;
pub mod monitor;
pub mod server;
pub mod shared;
pub mod status;
#[cfg(test)]
pub(crate) mod tests;

pub use self::control::Control;
pub(crate) use self::shared::container_message::ContainerMessage;
