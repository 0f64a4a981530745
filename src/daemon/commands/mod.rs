//! The commands that change what the cluster declares, and the daemon's settings.
//!
//! | module | what it does |
//! | --- | --- |
//! | `networks`, `service` | create, update and inspect networks and services |
//! | `policy` | rules: list, change, check, suggest |
//! | `manifest` | `apply` and `export` |
//! | `node_drain` | drains all backends of a node |
//! | `flush` | lists what the edge process has yet to deliver for an endpoint |
//! | `view` | records as the API shows them |
//! | [`reload`] | SIGHUP |

mod flush;
mod manifest;
mod networks;
mod node_drain;
mod policy;
pub mod reload;
pub(super) mod service;
pub(super) mod view;
