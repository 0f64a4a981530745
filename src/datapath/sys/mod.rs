//! System calls that the workers, the edge process and the daemon have in common.

pub(crate) mod priority;
