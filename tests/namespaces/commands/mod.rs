//! The command line, the API and the Rust library, at running daemons.

mod api_bounds;
mod apply;
mod basics;
mod library;
mod refusals;
