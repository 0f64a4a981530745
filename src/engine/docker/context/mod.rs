//! The context process, `vxmesh hold --listener`: serves the socket of the Docker context `vxmesh`, and outlives the
//! daemon.
//!
//! It hands the few calls that vxmesh changes to the daemon's `proxy`. All other calls and their answers are copied
//! byte for byte, so a restart of the daemon cuts no `docker exec`. Clients keep their connections alive, but each
//! request gets a connection of its own to dockerd. No later request can therefore reach dockerd unread.
//!
//! | module | what it does |
//! | --- | --- |
//! | `context_socket` | the daemon's side: binds the socket, and starts or replaces the process |
//! | `process` | follows the daemons that come and go, and decides when to end |
//! | `router` | reads a client's requests, and chooses who gets each |
//! | `exchange` | copies one request and its response |
//! | `http` | finds the ends of messages, as leniently as dockerd does |
//! | `host::process::context_process` | the frozen protocol with the daemon |
//!
//! A daemon of another binary replaces the process, but the last release's daemon keeps it after a downgrade. So the
//! process knows nothing of Docker's API: the daemon tells it the routes.

pub(super) mod context_socket;
mod exchange;
pub(super) mod http;
pub(crate) mod process;
pub(super) mod router;
#[cfg(test)]
mod tests;
