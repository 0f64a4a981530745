//! The daemon's files.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`store`], [`flows`] | the state on disk, and conntrack state that survives a restart |
//! | `flow_log_file` | opens and rotates the flow log |
//! | `engine_ports` | the ports that a container engine itself publishes on this host |
//! | `data_path` | `--user`: reaches a data directory below one that only root can search |
//! | `disk_reserve` | `--user`: writes the state on a disk that is full but for root's reserve |

pub(crate) mod data_path;
pub(crate) mod disk_reserve;
pub(crate) mod engine_ports;
pub(crate) mod flow_log_file;
pub mod flows;
pub mod store;
pub(crate) mod upgrade_time;
