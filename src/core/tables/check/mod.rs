//! Checks of new records against those that exist.

mod endpoint;
mod network;
mod service;
