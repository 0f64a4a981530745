//! Tests that only `tests/long` runs.

mod bridge_subnet;
mod compose_edits;
mod compose_seeds;
mod costs;
mod end_state;
mod ipam;
mod life;
mod losses;
mod macvlan;
mod races;
mod restarts;
mod tools;
