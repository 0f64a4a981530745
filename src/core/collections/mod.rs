//! Data structures whose keys an attacker may choose.

pub mod map;
pub mod replay_window;
