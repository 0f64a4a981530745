//! `vxmesh run`.

mod advice;
mod basics;
mod drain;
mod job;
mod ports;
mod proxy;
mod sandbox;
