//! What the daemon tells about itself: `vxmesh status`, its problems, the event log and the metrics.
//!
//! | module | what it does |
//! | --- | --- |
//! | `report` | builds the response of `vxmesh status` |
//! | `all_hosts` | asks all members for their problems, for `status --cluster` |
//! | `problem_scan`, `duplicate_ids` | look for problems that no component reports itself |
//! | `degraded_services` | the note on services with failing backends |
//! | `losses` | turns limits that cause drops into problems |
//! | [`events`], `metrics` | the event log; Prometheus metrics |

mod all_hosts;
mod degraded_services;
mod duplicate_ids;
pub mod events;
pub(super) mod losses;
pub(super) mod metrics;
pub(super) mod problem_scan;
mod report;
