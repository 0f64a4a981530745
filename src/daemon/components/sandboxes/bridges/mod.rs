//! Makes a container's rules hold on Docker's bridges, whose traffic never passes our switch.
//!
//! | traffic on a bridge | what happens under rules |
//! | --- | --- |
//! | to the outside, and to the host | an `ip rule` sends it through vxmesh, and a filter closes the bridge |
//! | from the outside | a filter in the container judges the client's address |
//! | through docker-proxy or masquerading, which hide the client | a filter on the host does |
//! | from the host, and with the other containers there | it passes |
//!
//! | file | contents |
//! | --- | --- |
//! | `needs` | what the rules ask for, by the tables |
//! | `find` | which of a container's interfaces are on Docker's bridges |
//! | `filters` | the rules of both filters |
//! | `guard` | what is in force in one container, and what gets around it |

mod filters;
mod find;
mod guard;
mod needs;

pub(super) use self::guard::{BridgeGuard, is_guarded_here};
pub(super) use self::needs::BridgeNeeds;
