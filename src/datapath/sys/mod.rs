//! System calls that the workers, the edge process and the daemon have in common.

mod batch_rule;
pub(crate) mod batching;
pub mod fd_passing;
pub(crate) mod priority;
pub mod tcp_state;
