//! Other processes, and the sockets that they hold.
//!
//! | module | what it does |
//! | --- | --- |
//! | `edge_process` | starts, finds and kills edge processes |
//! | `fd_store` | keeps TAPs and sockets open while the daemon restarts |
//! | `liveness` | detects that the edge process or the holder hangs |
//! | `listener_store`, `mounts` | keeps a unix listener open for containers that have mounted it |
//! | [`bindings`] | binds published ports, and finds the processes that have them |

pub mod bindings;
pub(crate) mod edge_process;
pub(crate) mod fd_store;
pub(crate) mod listener_store;
pub(crate) mod liveness;
pub(crate) mod mounts;
