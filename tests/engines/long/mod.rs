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

use crate::manual::{Context, follow, mesh, networks, overlay};

#[test]
#[ignore = "tests/long runs it"]
fn default_context_use_swarm_mode_routing_mesh() {
    follow(mesh::page, Context::Default);
}

#[test]
#[ignore = "tests/long runs it"]
fn default_context_manage_swarm_service_networks() {
    follow(networks::page, Context::Default);
}

#[test]
#[ignore = "tests/long runs it"]
fn default_context_networking_with_overlay_networks() {
    follow(overlay::page, Context::Default);
}
