//! Builds and rewrites frames outside the switch's decisions: those that a host originates, and those of cloned VMs.

pub mod envelope;
pub mod gateway_dns;
pub mod guest_nat;
