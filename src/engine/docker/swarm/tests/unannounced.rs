//! A swarm whose manager has not announced itself, as after the upgrade of a stopped cluster of 0.3, keeps its records.

use serde_json::json;

use super::cluster::{Cluster, NODE_TIME, OWN_VERSION};
use super::model::listed_network;
use crate::engine::docker::ids;
use crate::engine::docker::swarm::reconcile::{
    ENDED_SWARM_GRACE, ListedService, SwarmCommand, SwarmLists, SwarmReconciler, SwarmReport,
};
use crate::engine::docker::swarm::services::find_network;

const MANAGER: usize = 0;
/// A host that is not in the manager's swarm.
const OUTSIDER: usize = 1;
const SWARM: &str = "swarm";
const TOO_OLD: &str = "0.3.0";
const NOTHING: [&str; 0] = [];
const BOTH_RECORDS: [&str; 2] = ["web", "blue"];

fn leader_with_empty_lists(swarm: &str) -> SwarmReport {
    let lists = SwarmLists {
        networks: Vec::new(),
        services: Vec::new(),
        stopping: Vec::new(),
        of_retargeted: Vec::new(),
        swarm_after: swarm.to_owned(),
        has_ip_vs: false,
    };
    SwarmReport::Leader(swarm.to_owned(), lists)
}

/// What the manager's dockerd reports: the network `blue`, and the service `web` without tasks.
fn report_of_manager() -> SwarmReport {
    let SwarmReport::Leader(swarm, mut lists) = leader_with_empty_lists(SWARM) else { unreachable!() };
    lists.networks.push(listed_network("blue", 1));
    lists.services.push(ListedService::read(&json!({
        "ID": "web", "CreatedAt": "",
        "Spec": {"Name": "web", "TaskTemplate": {"Networks": [{"Target": "blue"}]}},
        "Endpoint": {"VirtualIPs": [{"NetworkID": "blue", "Addr": "10.1.0.2/24"}]},
    })));
    SwarmReport::Leader(swarm, lists)
}

fn commands_of_manager(cluster: &Cluster) -> Vec<SwarmCommand> {
    SwarmReconciler::default().plan(NODE_TIME, &report_of_manager(), &cluster.nodes[MANAGER]).commands
}

/// A cluster with the manager's records as 0.3 has stored them. They name no swarm, and no manager is announced.
fn cluster_with_ownerless_records() -> Cluster {
    let mut cluster = Cluster::new(2);
    cluster.create_network(MANAGER, "blue", &listed_network("blue", 1).as_new());
    for command in commands_of_manager(&cluster) {
        if let SwarmCommand::ProvideService(mut wanted) = command {
            wanted.record.engine.swarm.clear();
            cluster.carry_out(MANAGER, SwarmCommand::ProvideService(wanted));
        }
    }
    cluster
}

/// A cluster whose records name their swarm, while no manager of that swarm is announced.
fn cluster_with_owned_records() -> Cluster {
    let mut cluster = cluster_with_ownerless_records();
    for command in commands_of_manager(&cluster) {
        cluster.carry_out(MANAGER, command);
    }
    cluster.carry_out(MANAGER, SwarmCommand::Announce(None));
    cluster
}

/// The names of the records that the outsider removes if its dockerd gives this report for the longest grace period.
fn removed_by_outsider(cluster: &Cluster, report: &SwarmReport) -> Vec<String> {
    let mut reconciler = SwarmReconciler::default();
    let node = &cluster.nodes[OUTSIDER];
    reconciler.plan(NODE_TIME, report, node);

    let commands = reconciler.plan(NODE_TIME + ENDED_SWARM_GRACE, report, node).commands;
    let removed = commands.into_iter().filter_map(|command| match command {
        SwarmCommand::RemoveService(_, name) | SwarmCommand::DropNetwork(_, name) => Some(name),
        _ => None,
    });
    removed.collect()
}

/// Each cluster and report for which the outsider takes the manager's swarm for ended, unless it must wait.
fn clean_ups() -> [(Cluster, SwarmReport); 3] {
    [
        (cluster_with_owned_records(), SwarmReport::NoSwarm),
        (cluster_with_owned_records(), leader_with_empty_lists("other")),
        (cluster_with_ownerless_records(), leader_with_empty_lists("other")),
    ]
}

#[test]
fn the_clean_up_waits_while_a_member_is_too_old() {
    for (mut cluster, report) in clean_ups() {
        cluster.restart_as(MANAGER, TOO_OLD);
        assert_eq!(removed_by_outsider(&cluster, &report), NOTHING);

        cluster.restart_as(MANAGER, "0.10.0");
        assert_eq!(removed_by_outsider(&cluster, &report), BOTH_RECORDS);
    }
}

#[test]
fn the_clean_up_waits_while_a_description_is_missing() {
    for (mut cluster, report) in clean_ups() {
        assert_eq!(removed_by_outsider(&cluster, &report), BOTH_RECORDS);

        cluster.restart_without_description(OUTSIDER, MANAGER);
        assert_eq!(removed_by_outsider(&cluster, &report), NOTHING);
    }
}

#[test]
fn ownerless_records_outlast_an_upgraded_manager_whose_dockerd_does_not_answer() {
    let mut cluster = cluster_with_ownerless_records();
    cluster.restart_as(MANAGER, TOO_OLD);
    cluster.restart_as(MANAGER, OWN_VERSION);

    assert_eq!(removed_by_outsider(&cluster, &SwarmReport::NoSwarm), NOTHING);
}

#[test]
fn a_leader_adopts_the_ownerless_records_that_it_lists_also_beside_a_member_that_is_too_old() {
    let mut cluster = cluster_with_ownerless_records();
    cluster.restart_as(OUTSIDER, TOO_OLD);

    for command in commands_of_manager(&cluster) {
        cluster.carry_out(MANAGER, command);
    }

    let node = &cluster.nodes[MANAGER];
    let network = find_network(&node.tables, "blue").unwrap().id;
    let service = node.tables.get_service(&ids::service("web")).unwrap();
    assert_eq!(node.swarm_of_network(&network).as_deref(), Some(SWARM));
    assert_eq!(service.engine.swarm, SWARM);
    assert!(node.tables.vips(&service.id, &network).map(ToString::to_string).eq(["10.1.0.2"]));
    assert!(commands_of_manager(&cluster).is_empty());
}
