//! The commands that change what the cluster declares, and the daemon's settings.
//!
//! | module | what it does |
//! | --- | --- |
//! | `networks`, `service` | create, update and inspect networks and services |
//! | `policy` | rules: list, change, check, suggest |
//! | `manifest` | `apply` and `export` |
//! | `drain` | takes a node or containers out of rotation, and waits for their clients |
//! | `flush` | lists what the edge process has yet to deliver for an endpoint |
//! | `view` | records as the API shows them |
//! | [`reload`] | SIGHUP |

mod drain;
mod flush;
mod manifest;
mod networks;
mod policy;
pub mod reload;
pub(super) mod service;
pub(super) mod view;
