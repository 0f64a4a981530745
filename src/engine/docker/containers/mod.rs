//! This host's Docker containers: what dockerd says of them, and what the cluster and the resolver are told.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`tracker`] | owns one record for each container, and decides what to ask and to write, without I/O |
//! | [`follow`] | feeds the tracker with dockerd's events, and performs its actions |
//! | [`events`], [`list`] | read dockerd's events, and its lists of containers |
//! | `describe` | tells the cluster a container's names, service and labels |
//! | `labels`, `backend_health` | decide which labels count; a container's state as a backend |
//! | `names` | tells the resolver the order of a container's networks, and its names on Docker's own |

mod backend_health;
mod describe;
pub(crate) mod events;
pub(crate) mod follow;
mod labels;
pub(crate) mod list;
mod names;
pub(crate) mod tracker;
