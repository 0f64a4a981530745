//! Frames between hosts: routing, encryption, rates, and foreign VTEPs.

mod bandwidth;
mod basics;
pub(crate) mod big_tcp;
mod encrypted;
mod integrity;
mod peers_kernel;
mod peers_ovs;
mod router;
mod separation;
mod source_ports;
mod update;
mod uplink;
