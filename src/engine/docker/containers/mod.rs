//! This host's Docker containers: what dockerd says of them, and what the cluster and the resolver are told.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`tracker`] | owns one record for each container, and decides what to ask and to write, without I/O |
//! | [`follow`] | feeds the tracker with dockerd's events, and performs its actions |
//! | [`events`], [`list`], [`inspect`] | read dockerd's events, its lists of containers, and its description of one |
//! | [`compose`] | a container's place in a Compose project |
//! | `describe` | tells the cluster a container's names, service and labels |
//! | `labels`, `backend_health` | decide which labels count; a container's state as a backend |
//! | [`claims`] | decides which containers have state, so that only one host's may have their names |
//! | `names` | tells the resolver the order of a container's networks, and its names on Docker's own |
//! | [`summary`] | what readers of Docker's API may learn of a container |
//! | [`host_ports`] | opens the ports that Docker's bridges publish to our containers |
//! | [`revive`] | restarts containers that dockerd has given up |

mod backend_health;
pub(super) mod claims;
pub(super) mod compose;
mod describe;
pub(super) mod events;
pub(super) mod follow;
pub(super) mod host_ports;
pub(super) mod inspect;
mod labels;
pub(super) mod list;
mod names;
pub(super) mod revive;
pub(super) mod summary;
pub(super) mod tracker;
