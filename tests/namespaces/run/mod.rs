//! `vxmesh run`.

mod advice;
mod basics;
mod job;
mod ports;
mod proxy;
mod sandbox;
