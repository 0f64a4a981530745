//! Drives the tracker with seeded lives of a Docker host, and checks what must hold after each step.
//!
//! `VXMESH_DOCKERD_SEEDS=N` runs N seeds, as `tests/long simulator` does.

mod cases;
mod dockerd;
mod operations;
mod world;

use std::time::Duration;

use vxmesh_datapath::core::balance::BackendHealth;

use self::dockerd::{Container, Health, Role, State};
use self::operations::POLL_DEADLINE;
use self::world::{Endpoint, Requests, World};
use super::ContainerRecord;

const DEFAULT_SEEDS: u64 = 100;
const OPERATIONS_PER_SEED: usize = 80;
/// Longer than any lock, crash loop and fault of the model, and the minute after that.
const CALMING_TIME: Duration = Duration::from_secs(200);
const IDLE_MINUTES: usize = 2;

fn endpoints_of<'a>(world: &'a World, container: &'a Container) -> impl Iterator<Item = &'a Endpoint> {
    container.now.networks.values().filter_map(|endpoint| world.endpoints.get(endpoint))
}

/// What must hold at every moment. That a container with rules never gets the bridge is checked at each Join.
fn check_nothing_leaks(world: &World) {
    for container in &world.dockerd.containers {
        for endpoint in endpoints_of(world, container) {
            let is_ready = endpoint.backend == Some(BackendHealth::Ready);
            let is_protected = container.role == Role::Plain || endpoint.has_rules;
            assert!(
                is_protected || (endpoint.is_paused && !is_ready),
                "{} is open without its rules: {world}",
                container.id
            );
            assert!(container.role != Role::Hook || endpoint.backend.is_none(), "{} joins: {world}", container.id);
            assert!(
                is_ready || !endpoint.was_ready || container.was_disturbed,
                "{} lost its clients: {world}",
                container.id
            );
        }
    }
}

/// Compares the daemon with dockerd, as far as it has had time to follow. Other containers' locks do not extend that,
/// except for a hook.
fn check_daemon_follows(world: &World) {
    let Some(tracker) = world.tracker.as_ref().filter(|_| world.now >= world.faults.settles_at) else { return };

    for container in world.dockerd.containers.iter().filter(|container| world.now >= container.settles_at) {
        let record = tracker.record(&container.id).unwrap_or_else(|| panic!("{} has no record: {world}", container.id));
        if world.now >= container.locked_until + Duration::from_secs(1) {
            check_readers(world, container, record);
            if !awaits_service_container(world, container) {
                check_names(world, container);
            }
            check_backend(world, container);
        } else if world.now >= world.faults.locked_settle_at.max(container.settles_at + POLL_DEADLINE) {
            check_readers(world, container, record);
        }
    }
}

/// Whether a hook may still wait for the inspection of its service's container, and then for that one's image.
fn awaits_service_container(world: &World, hook: &Container) -> bool {
    let of_service = hook.volumes_from.as_ref().and_then(|id| world.dockerd.find(id));
    of_service.is_some_and(|it| it.role == Role::Backend && world.now < it.locked_until + Duration::from_secs(1))
}

fn check_readers(world: &World, container: &Container, record: &ContainerRecord) {
    let (id, shown) = (&container.id, &container.now);
    let details = &record.summary.as_ref().unwrap_or_else(|| panic!("readers lack {id}: {world}")).details;
    assert_eq!((&details.name, details.state.as_str()), (&shown.name, shown.state_word()), "readers of {id}: {world}");

    // After `live-restore`, readers keep the last result.
    if shown.state == State::Running && shown.health != Health::Starting {
        assert_eq!(details.health.as_deref(), shown.health_word(), "readers of {id}: {world}");
    }
}

fn check_names(world: &World, container: &Container) {
    let (id, shown) = (&container.id, &container.now);
    let expected = shown.runs().then(|| (shown.name.clone(), shown.endpoints()));
    assert_eq!(world.resolver.get(id), expected.as_ref(), "the resolver's {id}: {world}");

    for endpoint in endpoints_of(world, container) {
        assert_eq!((&endpoint.name, endpoint.is_paused), (&shown.name, false), "the cluster's {id}: {world}");
    }
}

fn check_backend(world: &World, container: &Container) {
    let expected = match container.now.health {
        _ if container.role != Role::Backend => None,
        Health::NoCheck | Health::Healthy => Some(BackendHealth::Ready),
        Health::Unhealthy => Some(BackendHealth::Unhealthy),
        // The last verdict stays.
        Health::Starting | Health::Interrupted => return,
    };
    for endpoint in endpoints_of(world, container) {
        assert_eq!(endpoint.backend, expected, "backend {}: {world}", container.id);
    }
}

/// Lets an idle host run, and counts the daemon's requests.
fn check_idle_costs(world: &mut World) {
    world.requests = Requests::default();
    world.run_for(Duration::from_secs(60 * IDLE_MINUTES as u64), check_nothing_leaks);

    let count = |is_meant: fn(&Container) -> bool| world.dockerd.containers.iter().filter(|it| is_meant(it)).count();
    let stopped_with_rules = count(|it| it.role != Role::Plain && !it.now.runs());
    let unsettled_backends = count(|it| {
        it.role == Role::Backend
            && it.now.runs()
            && (it.now.state == State::Paused || it.now.health == Health::Interrupted)
    });

    // Only these two kinds of containers change without an event, and are polled each 2 s and each second.
    let Requests { full_lists, filtered_lists, inspections } = world.requests;
    assert!(full_lists <= IDLE_MINUTES, "{full_lists} lists: {world}");
    assert!(filtered_lists <= stopped_with_rules.min(1) * 30 * IDLE_MINUTES, "{filtered_lists} polls: {world}");
    assert!(inspections <= unsettled_backends * 60 * IDLE_MINUTES, "{inspections} inspections: {world}");
}

fn check(world: &World) {
    check_nothing_leaks(world);
    check_daemon_follows(world);
}

fn live(seed: u64) {
    let mut world = World::new(seed);
    // Without hidden faults, the daemon has seconds to follow and not a minute, so a locked neighbour would show.
    let has_hidden_faults = !seed.is_multiple_of(3);

    for _ in 0..OPERATIONS_PER_SEED {
        match world.below(30) {
            0..=2 if has_hidden_faults => world.begin_fault(),
            3 => world.restart_something(),
            _ => world.act(),
        }
        let bound = [5, 300, 5000][world.below(3)];
        let pause = world.up_to_millis(bound);
        world.run_for(pause, check);
        check(&world);
    }

    // In steps of a second, since a missing repair causes no step by itself.
    for _ in 0..CALMING_TIME.as_secs() {
        world.run_for(Duration::from_secs(1), check_nothing_leaks);
        check(&world);
    }
    let tracker = world.tracker.as_ref().unwrap();
    assert_eq!(tracker.records().count(), world.dockerd.containers.len(), "a record is left over: {world}");
    assert!(world.resolver.keys().all(|id| world.dockerd.find(id).is_some()), "a name is left over: {world}");

    check_idle_costs(&mut world);
}

#[test]
fn the_daemon_follows_dockerd_through_locks_losses_and_restarts() {
    let seeds = std::env::var("VXMESH_DOCKERD_SEEDS").map_or(DEFAULT_SEEDS, |seeds| seeds.parse().unwrap());
    (0..seeds).for_each(live);
}
