//! Containers and virtual machines that are attached and detached.

mod allowed;
mod basics;
mod cni;
mod detach;
mod followed;
mod gvisor;
pub(crate) mod machines;
pub(crate) mod machines_old;
mod netavark;
mod unopened;
