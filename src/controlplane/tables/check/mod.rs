//! Validates new records against the existing ones.

mod endpoint;
mod network;
mod service;

pub use endpoint::{MAX_ENGINE_ALIASES, MissingName};
