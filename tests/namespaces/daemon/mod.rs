//! The daemon's process: restarts, reloads, and hosts that are slow or old.

pub(crate) mod basics;
mod busy_host;
mod fd_store;
mod jobs;
mod kernels;
mod memory;
mod reload;
mod restarts;
mod slow_disk;
mod slow_worker;
