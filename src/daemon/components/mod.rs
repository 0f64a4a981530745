//! The parts that work in the background. [`Control`](super::Control) owns those with state of their own.
//!
//! | module | what it does |
//! | --- | --- |
//! | `edge` | supervises the edge process, the socket proxy for egress and ingress |
//! | `dns` | DNS sockets in the containers |
//! | `sandboxes` | containers' routes, routing rules and other interfaces |
//! | `reattach` | reattaches restarted containers |
//! | `observer`, `policy_events` | local traffic: statistics, flow log, packet captures, refused connections |
//! | `health`, `drain`, `direct_clients` | health checks and connection draining of backends |
//! | `name_claims` | finds out whether this host's databases may have their names |
//! | `seal` | encrypted networks: keys and sessions |
//! | `uplink` | applies `--uplink`, and names who fills a full uplink |
//! | `rates` | names the containers that their own bandwidth limit holds back |
//! | [`settings`] | the settings in force, and how the configuration file differs |
//! | `privileges`, `rootless` | giving up root for `--user`; what differs for a daemon that never had it |
//! | `watchdog`, `cpu_shortage` | find workers that are stalled, or wait for a core |

pub(super) mod cpu_shortage;
pub(super) mod direct_clients;
pub(super) mod dns;
pub(super) mod drain;
pub(super) mod edge;
pub(super) mod health;
pub(super) mod name_claims;
pub(super) mod observer;
pub(super) mod policy_events;
pub(super) mod privileges;
mod rates;
pub(super) mod reattach;
pub(super) mod rootless;
pub(super) mod sandboxes;
pub(super) mod seal;
pub mod settings;
mod uplink;
pub(super) mod watchdog;
