//! System calls that the workers, the edge process and the daemon have in common.

pub mod fd_passing;
pub(crate) mod priority;
pub mod tcp_state;
