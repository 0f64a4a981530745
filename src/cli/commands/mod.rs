//! One module for each verb, and these parts of verbs:
//!
//! | module | what it is for |
//! | --- | --- |
//! | `objects` | the common steps of `ls`, `inspect` and `rm` |
//! | `manifest` | the TOML file of `apply` and `export` |
//! | `flow_table` | the table of `flows` |
//! | `node_drain` | `node drain` and `node update` |

pub(super) mod apply;
pub(super) mod attach;
pub(super) mod bench;
pub(super) mod capture;
pub(super) mod cluster;
pub(super) mod completion;
mod connect;
pub(super) mod daemon;
pub(super) mod demo;
pub(super) mod detach;
pub(super) mod doctor;
pub(super) mod endpoint;
pub(super) mod endpoint_drain;
pub(super) mod events;
pub(super) mod explain;
pub(super) mod export;
mod flow_table;
pub(super) mod flows;
pub(super) mod install;
pub(super) mod man;
mod manifest;
pub(super) mod network;
pub(super) mod node;
mod node_drain;
mod objects;
pub(super) mod ping;
pub(super) mod policy;
pub(super) mod report;
pub(super) mod service;
pub(super) mod status;
pub(super) mod tap_socket;
pub(super) mod top;
pub(super) mod ui;
mod verify;
pub(super) mod version;
pub(super) mod vtep;
