//! `DaemonShared`: what all components and commands work on.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`state`] | the state and its lock, the store, the data plane's handle |
//! | `change` | transactions: apply, commit, roll back, publish |
//! | `rpc`, `peer_query`, `fan_out` | RPCs and JSON queries to other nodes, and to many at once |
//! | `container_message` | such a query on its way to the Docker plug-in |
//! | `policy_view` | rules as the API, the event log and `status` show them |
//! | `docker_bridge` | the containers whose outside traffic bypasses vxmesh |
//! | `link_local` | the containers that lack a link-local address |
//! | `routes_out` | the address families in which this host reaches the internet |
//! | `underlay_profile` | what this host announces of its link |

pub(super) mod change;
pub(super) mod container_message;
pub(super) mod docker_bridge;
pub(super) mod fan_out;
mod link_local;
pub(super) mod peer_query;
pub(super) mod policy_view;
pub(super) mod routes_out;
pub(super) mod rpc;
pub mod state;
mod underlay_profile;
