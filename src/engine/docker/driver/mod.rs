//! Answers dockerd's calls to the network driver and the IPAM driver.
//!
//! | module | what it does |
//! | --- | --- |
//! | `sockets` | the listeners at which dockerd and its clients find the daemon |
//! | [`relay`] | the managed plug-in's process, which relays Swarm's calls to the daemon |
//! | `plugin`, `ipam` | the network driver; the IPAM driver, for Docker without Swarm |
//! | `messages`, `replies` | the bodies of the calls; the form of replies, and those that never change |
//! | `pending_pools` | the subnets that the IPAM driver has promised |
//! | `bridge` | decides who gets Docker's bridge |
//! | `macvlan` | makes vxmesh the gateway beside macvlan and ipvlan, where a bridge would have been |
//! | `join_candidates` | foresees whether a container with rules may be the one that joins |
//! | `heirs` | foresees which new containers of Compose will inherit rules |
//! | `plain_containers` | recognizes containers without rules at Join, so that they keep Docker's bridge |
//!
//! dockerd holds locks during many of these calls, and answers no inspection of the container meanwhile. A handler
//! therefore asks dockerd only for lists and networks, which need none of these locks.

pub(super) mod bridge;
mod heirs;
pub(super) mod ipam;
pub(super) mod join_candidates;
pub(super) mod macvlan;
pub(super) mod messages;
pub(super) mod pending_pools;
mod plain_containers;
mod plugin;
pub mod relay;
pub(super) mod replies;
pub(super) mod sockets;
