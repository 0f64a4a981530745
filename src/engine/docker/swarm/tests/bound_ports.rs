//! What the leader makes of addresses in the label `vxmesh.publish`, also of those that the context would refuse.

use serde_json::{Value, json};
use vxmesh_controlplane::tables::ServiceRecord;

use super::cluster::Cluster;
use super::model::listed_network;
use crate::engine::docker::ids;
use crate::engine::docker::swarm::objects::SwarmService;
use crate::engine::docker::swarm::reconcile::SwarmCommand;
use crate::engine::docker::swarm::services::WantedService;

const BOUND: &str = "127.0.0.1:5432:80";
const LEADER: usize = 1;

/// Two hosts with the network `blue`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(2);
    cluster.create_network(LEADER, "blue", &listed_network("blue", 1).as_new());
    cluster
}

fn service(label: &str) -> Value {
    json!({
        "ID": "db", "CreatedAt": "",
        "Spec": {"Name": "db", "Labels": {"vxmesh.publish": label}, "TaskTemplate": {"Networks": [{"Target": "blue"}]}},
        "Endpoint": {"VirtualIPs": [{"NetworkID": "blue", "Addr": "10.1.0.2/24"}]},
    })
}

/// Writes the record of a service whose task `old` is outdated. Returns the faults.
fn provide(cluster: &mut Cluster, service: Value, has_ip_vs: bool) -> String {
    let listed: SwarmService = serde_json::from_value(service).unwrap();
    let old = ids::endpoint("old").to_string();
    let (wanted, faults) =
        WantedService::of(&cluster.nodes[LEADER].tables, ("swarm", has_ip_vs), &listed, &[], &[old.as_str()].into());
    if let Some(wanted) = wanted {
        cluster.carry_out(LEADER, SwarmCommand::ProvideService(wanted));
    }
    faults.join("\n")
}

fn record(cluster: &Cluster) -> &ServiceRecord {
    cluster.nodes[0].tables.get_service(&ids::service("db")).unwrap()
}

fn ports(cluster: &Cluster) -> Vec<String> {
    record(cluster).published.iter().map(ToString::to_string).collect()
}

#[test]
fn a_number_that_is_bound_and_public_opens_only_bound_and_is_a_fault() {
    let listed_as = |mode: &str| {
        let mut service = service(BOUND);
        service["Endpoint"]["Ports"] = json!([{"PublishedPort": 5432, "TargetPort": 80, "PublishMode": mode}]);
        service
    };
    let cluster = &mut cluster();

    for both in [listed_as("ingress"), listed_as("host"), service(&format!("5432:80,{BOUND}"))] {
        for has_ip_vs in [false, true] {
            assert_eq!(provide(cluster, service("5432:80"), has_ip_vs), "");

            let faults = provide(cluster, both.clone(), has_ip_vs);

            assert!(faults.starts_with("has an address for port 5432/tcp"), "{faults}");
            assert_eq!(ports(cluster), ["127.0.0.1:5432->80/tcp"]);
        }
    }
}

#[test]
fn a_bound_port_that_cannot_open_is_a_fault() {
    let cluster = &mut cluster();

    let mut foreign = service(BOUND);
    foreign["Spec"]["TaskTemplate"]["Networks"] = json!([{"Target": "stock"}]);
    assert!(provide(cluster, foreign, false).contains("because it is not on a vxmesh network"));

    let mut dnsrr = service(BOUND);
    dnsrr["Spec"]["EndpointSpec"] = json!({"Mode": "dnsrr"});
    assert!(provide(cluster, dnsrr, false).ends_with("use --endpoint-mode vip"));
}

#[test]
fn an_outdated_task_keeps_its_target_only_for_the_addresses_that_led_there() {
    for (before, after, expected) in [
        (BOUND, "127.0.0.1:5432:81", &[80][..]),
        ("127.0.0.1:1:80,[::1]:1:90", "127.0.0.1:1:80,[::1]:1:91", &[80, 90]),
        (BOUND, "127.0.0.1:5432:80,eth0:5432:81", &[80, 81]),
        (BOUND, "5432:81", &[81]),
        (BOUND, "127.0.0.1:5432:81,8080:81", &[81, 81]),
    ] {
        let cluster = &mut cluster();
        provide(cluster, service(before), false);
        let task = ids::endpoint("old");
        cluster.attach(0, &ids::networks("blue")[0], (task, [10, 1, 0, 3].into()), Some(ids::service("db")));

        provide(cluster, service(after), false);

        let record = record(cluster);
        let targets: Vec<u16> = record.published.iter().map(|port| record.engine.target_at(&task, port)).collect();
        assert_eq!(targets, expected, "from {before} to {after}");
    }
}
