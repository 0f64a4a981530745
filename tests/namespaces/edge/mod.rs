//! Egress, published ports, and the host's routes to containers.

pub(crate) mod basics;
mod failed_handover;
mod faults;
mod host_routes;
mod limits;
mod nat_compare;
mod ports;
mod process;
mod publish;
mod sustained;
mod tcp;
mod udp;
