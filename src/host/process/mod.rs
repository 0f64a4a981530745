//! Other processes, and the sockets that they hold.
//!
//! | module | what it does |
//! | --- | --- |
//! | `edge_process` | starts, finds and kills edge processes |
//! | `fd_store` | keeps TAPs and sockets open while the daemon restarts |
//! | `liveness` | detects that one of these processes hangs |
//! | `context_process`, `mounts` | starts and finds the process behind Docker's context; finds mounts of its socket |
//! | [`bindings`] | binds published ports, and finds the processes that have them |

pub mod bindings;
pub(crate) mod context_process;
pub(crate) mod edge_process;
pub(crate) mod fd_store;
pub(crate) mod liveness;
pub(crate) mod mounts;
