//! Keeps the networks that were made without Swarm the same in dockerd and in the cluster.
//!
//! | module | what it does |
//! | --- | --- |
//! | `standalone` | creates, names and removes them on either side |
//! | `network_list` | what dockerd lists of them |
//! | `adoption` | binds a network that dockerd creates again to the one that the cluster has kept |
//! | `network_settings` | whether an older network of the same name can stand in for a new one |
//! | `stand_ins` | those that replace bridges, and belong to one host |
//! | `options` | translates the options of `docker network create`, also for Swarm |

pub(super) mod adoption;
pub(super) mod network_list;
pub(super) mod network_settings;
pub(super) mod options;
pub(super) mod stand_ins;
pub(super) mod standalone;
