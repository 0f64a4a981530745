//! Finds what is wrong between dockerd and the daemon, for `vxmesh status`.
//!
//! | module | what it does |
//! | --- | --- |
//! | `problems` | the job `docker-check`, which collects all of Docker's problems |
//! | `end_state` | compares containers and networks with what they should be, and repairs them |
//! | `label_report` | the containers whose labels are compared with what is in force |
//! | `lost_endpoints` | containers that dockerd has taken off their networks |
//! | `user_chain` | firewall rules in DOCKER-USER that miss our ports |

mod end_state;
mod label_report;
mod lost_endpoints;
pub(super) mod problems;
pub(crate) mod user_chain;
