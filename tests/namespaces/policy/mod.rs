//! Policy: each way around a rule that a client could try.

mod advice;
mod basics;
mod between;
mod lab;
mod long;
mod neighbours;
mod opened;
mod outside_clients;
mod resolver;
mod server_names;
pub(crate) mod sites;
mod targets;
