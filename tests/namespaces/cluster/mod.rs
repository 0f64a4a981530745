//! Hosts that form a cluster, and keep it through faults.

mod absence;
mod advertise;
mod basics;
mod clocks;
mod disk;
mod extensions;
mod faults;
mod fleet;
mod identity;
mod large_network;
mod lost_state;
mod members;
mod scale;
mod stored_entries;
mod strangers;
mod tables;
