//! Docker: this host's dockerd takes its networks from here.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`api`] | asks dockerd |
//! | [`proxy`] | a socket for Docker's clients on which `overlay` means vxmesh |
//! | `state` | what the handlers and tasks share |
//! | `paths`, `sockets` | where dockerd finds the plug-in, and the listeners there |
//! | `plugin` | answers the calls of dockerd |
//! | `messages` | what these calls say |
//! | `replies` | the form of replies, and those that never change |
//! | [`relay`] | the process of the managed plug-in, which passes calls on to the daemon |
//! | [`install`] | sets up a host |
//! | `ids` | our ids for what Docker has named |
//! | `options` | the options of networks |
//! | `ipam` | subnets and addresses for Docker without Swarm |
//! | `offer` | networks of the cluster as Docker's, without Swarm |
//! | `containers` | names, aliases and services of this host's containers |
//! | `inspect` | what dockerd reports about one container |
//! | `revive` | containers that dockerd could not bring back |
//! | `swarm_role` | whether this host is a Swarm manager, or the leader |
//! | `swarm` | services as Swarm's leader has them |
//! | `networks` | networks as Swarm's leader has them |
//! | `problems` | what is wrong between dockerd and the daemon |
//!
//! dockerd waits in many of its calls, and answers no question about a container meanwhile. A call
//! therefore never asks dockerd anything. The daemon asks for missing details after the call.

pub mod api;
mod containers;
mod ids;
mod inspect;
pub mod install;
mod ipam;
mod messages;
mod networks;
mod offer;
mod options;
mod paths;
mod plugin;
mod problems;
pub mod proxy;
pub mod relay;
mod replies;
mod revive;
mod sockets;
mod state;
mod swarm;
mod swarm_role;

use std::path::PathBuf;
use std::sync::Arc;

use self::state::Docker;
use crate::daemon::Control;
use crate::host::Error;

/// Starts to serve this host's Docker. To be called on the runtime.
pub(super) fn start(control: Arc<Control>, socket: PathBuf) -> Result<(), Error> {
    let docker = Arc::new(Docker::new(control, &socket)?);
    sockets::serve(&docker);
    tokio::spawn(containers::run(docker.clone()));
    tokio::spawn(offer::run(docker.clone()));
    tokio::spawn(problems::run(docker.clone()));
    tokio::spawn(swarm::run(docker));
    Ok(())
}
