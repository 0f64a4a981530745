//! Drives the reconciler with seeded lives of several swarms, on three nodes of one cluster.
//!
//! `tests/engines/long/life.rs` checks on real dockerds what `model` assumes of them.

mod bound_ports;
pub(in crate::engine) mod cluster;
mod model;
mod unannounced;

use std::collections::BTreeSet;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::EntryKey;
use vxmesh_controlplane::node::{IpamError, ServiceNetworkChange, ServiceUpdate};
use vxmesh_controlplane::tables::{AddressAllocator, Id, Refusal};

use self::cluster::NODE_TIME;
use self::model::{HOSTS, PrivatePort, World};
use super::reconcile::{ABSENCE_GRACE, ENDED_SWARM_GRACE};
use super::services::find_network;
use crate::engine::docker::ids;

/// What must hold at every moment.
fn check_nothing_is_lost(world: &World) {
    for container in &world.containers {
        let tables = &world.cluster.nodes[container.host].tables;
        let has_interface = tables.get_endpoint(&container.endpoint).and_then(|e| tables.network_of(e)).is_some();
        assert!(has_interface, "a container has lost network {}: {world}", container.network);
    }
    let replica = world.cluster.nodes[0].machine.replica();
    for swarm in world.live_swarms() {
        let networks = swarm.networks.keys().map(|id| (id, EntryKey::Network(ids::networks(id)[0])));
        for (id, key) in networks.chain(swarm.services.keys().map(|id| (id, EntryKey::Service(ids::service(id))))) {
            assert!(!replica.is_deleted(&key), "{id} of {} is removed: {world}", swarm.id);
        }
    }
    check_ports_lead_to_listeners(world);
    check_private_ports_are_bound(world);
    let (tables, (network, service)) = (&world.cluster.nodes[0].tables, &world.of_user);
    assert_eq!((tables.get_network(&network.id), tables.get_service(&service.id)), (Some(network), Some(service)));
}

/// A published port answers as long as a task of any specification is ready.
fn check_ports_lead_to_listeners(world: &World) {
    let tables = &world.cluster.nodes[0].tables;
    for task in &world.containers {
        let Some(service) = task.service.as_deref().and_then(|id| tables.get_service(&ids::service(id))) else {
            continue;
        };
        assert_eq!(service.engine.target_at(&task.endpoint, &service.published[0]), task.port, "{world}");
    }
}

/// No leader, present or deposed, opens a private port at all addresses.
fn check_private_ports_are_bound(world: &World) {
    let tables = &world.cluster.nodes[0].tables;
    for (id, wanted) in world.live_swarms().flat_map(|swarm| &swarm.services) {
        let ports = tables.get_service(&ids::service(id)).into_iter().flat_map(|service| &service.published);
        let mut private = ports.filter(|port| port.published == Some(wanted.private_number()));
        assert!(private.all(|port| port.bind.is_some()), "{id}: {world}");
    }
}

/// Asserts that each node's tables mirror the swarms' networks, services and tasks, with nothing left over. That must
/// hold once dockerd has been healthy for a while.
fn check_tables_match(world: &World) {
    let mut networks = BTreeSet::from_iter(world.containers.iter().map(|c| ids::networks(&c.network)[0]));
    let mut services =
        BTreeSet::from_iter(world.containers.iter().filter_map(|c| c.service.as_deref()).map(ids::service));
    for swarm in world.live_swarms() {
        networks.extend(swarm.networks.keys().map(|id| ids::networks(id)[0]));
        services.extend(swarm.services.keys().map(|id| ids::service(id)));
    }
    for node in &world.cluster.nodes {
        let tables = &node.tables;
        let managed = BTreeSet::from_iter(node.swarm_managers().into_keys());
        assert_eq!(managed, BTreeSet::from_iter(world.live_swarms().map(|swarm| swarm.id.clone())), "{world}");
        let known = tables.networks().filter(|network| network.allocator == AddressAllocator::Engine).map(|n| n.id);
        let known: BTreeSet<Id> = known.chain(tables.services().filter(|s| s.is_of_swarm()).map(|s| s.id)).collect();
        // Only the leader of the only swarm removes a network without an owner. An ended swarm's workers remove none.
        let may_stay = |id: &Id| {
            managed.is_empty() && !world.has_host_without_swarm()
                || managed.len() != 1 && node.swarm_of_network(id).is_none() && tables.get_network(id).is_some()
        };
        let left = known.iter().find(|id| !networks.contains(id) && !services.contains(id) && !may_stay(id));
        assert_eq!(left, None, "a record is left over: {world}");
        for swarm in world.live_swarms() {
            for id in swarm.networks.keys() {
                let network = find_network(tables, id).unwrap_or_else(|| panic!("{id} is missing: {world}"));
                assert_eq!((network.internal, node.swarm_of_network(&network.id)), (false, Some(swarm.id.clone())));
            }
            for (id, wanted) in &swarm.services {
                let service = tables.get_service(&ids::service(id)).unwrap_or_else(|| panic!("no {id}: {world}"));
                assert_eq!(service.affinity.is_some(), wanted.is_sticky, "{id}: {world}");
                let bound = service.published.iter().filter(|port| port.bind.is_some()).count();
                assert_eq!(bound, if wanted.private == PrivatePort::Closed { 0 } else { 2 }, "{id}: {world}");
                assert!(tables.vips(&service.id, &service.networks[0]).any(|ip| *ip == wanted.vip), "{id}: {world}");
                let tasks = || world.containers.iter().filter(|task| task.service.as_ref() == Some(id));
                let has_successor = tasks().any(|task| !task.is_given_up);
                for task in tasks() {
                    let serves = tables.get_endpoint(&task.endpoint).unwrap().takes_flows(service);
                    assert_eq!(serves, !task.is_given_up || !has_successor, "a task of {id}: {world}");
                }
            }
        }
    }
}

fn live(seed: u64) {
    let mut world = World::new(seed);
    for _ in 0..4 {
        for _ in 0..40 {
            world.step();
            check_nothing_is_lost(&world);
        }
        // One grace period ends an announcement, and the next one removes the records.
        world.heal(3 * ABSENCE_GRACE);
        if world.live_swarms().next().is_none() {
            world.heal(ENDED_SWARM_GRACE);
        }
        check_nothing_is_lost(&world);
        check_tables_match(&world);
        assert_eq!((0..HOSTS).map(|host| world.poll(host)).sum::<usize>(), 0, "it does not come to rest: {world}");
    }
}

#[test]
#[ignore = "slow: the gate runs it"]
fn swarms_come_and_go_and_nothing_is_lost() {
    (0..8).for_each(live);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn more_swarms_come_and_go() {
    (8..100).for_each(live);
}

#[test]
fn a_task_that_swarm_has_given_up_serves_until_another_is_ready() {
    let mut world = World::new(0);
    world.create_network(0);
    let id = ids::service(&world.create_service(0).unwrap());
    let start_task = |world: &mut World, host| {
        world.heal(Duration::from_secs(2));
        while world.containers.last().is_none_or(|last| last.service.is_none() || last.host != host) {
            world.start_container(host, 0).unwrap();
        }
        world.containers.len() - 1
    };
    let first = start_task(&mut world, 2);
    world.containers[first].is_given_up = true;
    let serves = |world: &mut World| {
        world.heal(Duration::from_secs(2));
        let tables = &world.cluster.nodes[1].tables;
        tables.get_endpoint(&world.containers[first].endpoint).unwrap().takes_flows(tables.get_service(&id).unwrap())
    };
    assert!(serves(&mut world));
    start_task(&mut world, 1);
    assert!(!serves(&mut world));
}

#[test]
fn tasks_keep_their_target_ports_through_updates_and_rollbacks() {
    let mut world = World::new(0);
    world.create_network(0);
    let id = ids::service(&world.create_service(0).unwrap());
    world.heal(Duration::from_secs(2));

    for round in 0..20 {
        world.start_container(round % HOSTS, 0).unwrap();
        world.update_port(0).unwrap();
        check_ports_lead_to_listeners(&world);
    }
    assert!(world.cluster.nodes[1].tables.get_service(&id).unwrap().engine.former_targets.len() > 2);
}

#[test]
fn the_unused_records_of_the_last_swarm_go_without_a_leader() {
    let mut world = World::new(0);
    let network = ids::networks(&world.create_network(0))[0];
    let service = ids::service(&world.create_service(0).unwrap());
    world.heal(Duration::from_secs(2));
    let are_known = |world: &World| {
        let tables = &world.cluster.nodes[2].tables;
        [tables.get_network(&network).is_some(), tables.get_service(&service).is_some()]
    };

    world.leave(1, 0);
    world.heal(2 * ENDED_SWARM_GRACE);
    world.leave(0, 0);
    world.heal(ENDED_SWARM_GRACE);
    assert_eq!(are_known(&world), [true; 2]);

    world.heal(2 * ABSENCE_GRACE);
    assert_eq!(are_known(&world), [false; 2]);
    check_nothing_is_lost(&world);
}

#[test]
fn a_deposed_leader_does_not_write_a_removed_service_again() {
    let mut world = World::new(0);
    world.create_network(0);
    let id = ids::service(&world.create_service(0).unwrap());
    world.heal(Duration::from_secs(2));
    world.cluster.nodes[1].remove_service(NODE_TIME, &id).unwrap();
    world.cluster.gossip();
    assert_eq!(world.poll(0), 0);
}

#[test]
fn a_user_cannot_remove_a_network_that_swarm_has() {
    let mut world = World::new(0);
    let id = ids::networks(&world.create_network(0))[0];
    world.heal(Duration::from_secs(2));
    let node = &mut world.cluster.nodes[1];
    assert!(node.remove_network(NODE_TIME, &id).unwrap_err().to_string().contains("`docker network rm network"));
    assert_eq!(node.prune_networks(NODE_TIME), Ok(Vec::new()));
}

#[test]
fn an_update_of_a_swarms_service_is_refused_with_the_label() {
    let mut world = World::new(0);
    world.create_network(0);
    let id = ids::service(&world.create_service(0).unwrap());
    world.heal(Duration::from_secs(2));
    let update = ServiceUpdate { affinity: Some(Some(60)), ..Default::default() };
    let refused = world.cluster.nodes[1].update_service(NODE_TIME, &id, &ServiceNetworkChange::default(), &update);
    let Err(IpamError::Refused(Refusal::Conflict(why))) = refused else { panic!("{refused:?}") };
    assert!(why.contains("`docker service update --label-add vxmesh.affinity=client-ip:60 service"), "{why}");
}
