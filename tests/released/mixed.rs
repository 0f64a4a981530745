//! Two hosts of the last release and two of today's version in one cluster.

use std::path::Path;

use serde_json::Value;
use vxmesh::api::Service;

use crate::tables::compare;
use crate::{host_of, released};
use support::cluster::{all_ping, container, wait_agreement, wait_backends, wait_down};
use support::dns::wait_name;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{wait_members, wait_network};
use support::pages::{Call, Page, calls};
use support::{CONVERGENCE_WAIT, holds_within, tool, wait_until};

/// Fields that differ between hosts.
const OWN: &[&str] = &["Containers", "data", "holder", "path_mtu", "seal", "this"];

/// Hosts 0 and 2 run the last release, and 1 and 3 today's version.
struct Mixed {
    hosts: Vec<Host>,
    fabric: Fabric,
}

impl Mixed {
    /// An old host admits a new host, and the other way round.
    fn new(released: &Path) -> Mixed {
        let fabric = Fabric::new();
        let programs = [released, binary().as_ref(), released, binary().as_ref()];
        let hosts = (1..).zip(programs).map(|(number, program)| host_of(program, &fabric, number));
        let hosts: Vec<Host> = hosts.collect();
        for (newcomer, member) in [(1, 0), (2, 1), (3, 2)] {
            hosts[newcomer].join(&hosts[member]);
        }
        let mixed = Mixed { hosts, fabric };
        wait_members(&mixed.all());
        mixed
    }

    fn all(&self) -> Vec<&Host> {
        self.hosts.iter().collect()
    }

    /// Waits until all hosts print the same tables.
    fn wait_same_tables(&self) {
        wait_agreement(&self.all());
        let tables = ["network", "endpoint", "service", "node"];
        let table = |host: &Host, what| -> Value {
            let text = host.ok(&format!("{what} ls --format json"));
            let mut rows: Vec<Value> = serde_json::from_str(&text).unwrap();
            // Each host lists itself first.
            rows.sort_by_key(|row| row["name"].to_string());
            rows.into()
        };
        let mut differences = Vec::new();
        let same = holds_within(CONVERGENCE_WAIT, || {
            differences.clear();
            for what in tables {
                // A released host is the model, since later versions may show more.
                let model = table(&self.hosts[0], what);
                for host in &self.hosts[1..] {
                    let path = format!("{what} by {} and {}", self.hosts[0].ns.name(), host.ns.name());
                    compare(&path, &model, &table(host, what), OWN, &mut differences);
                }
            }
            differences.is_empty()
        });
        assert!(same, "{differences:#?}");
    }
}

fn shown(host: &Host, service: &str) -> Option<Service> {
    let answer = host.api("GET", &format!("/v1/services/{service}"), &Value::Null);
    serde_json::from_value(answer.body).ok()
}

#[test]
fn hosts_of_both_versions_are_one_cluster() {
    let released = released!();
    need!(tool("dig"));
    let mut mixed = Mixed::new(&released);
    let outside = mixed.fabric.plug(99);

    // Each version creates a network, and each attaches to the other's.
    mixed.hosts[0].ok("network create red --subnet 10.1.0.0/24 --label by=released");
    mixed.hosts[1].ok("network create blue --subnet 10.2.0.0/24 --subnet fd02::/64 --opt encrypted");
    ["red", "blue"].iter().for_each(|name| wait_network(name, &mixed.all()));
    for network in ["red", "blue"] {
        let boxes: Vec<_> = mixed.hosts.iter().map(|host| container(host, network, "")).collect();
        mixed.wait_same_tables();
        all_ping(&boxes.iter().collect::<Vec<_>>());
        for (from, to) in [(0, 1), (1, 0), (3, 2)] {
            wait_name(&boxes[from].ns, boxes[to].name(), &boxes[to].ip.to_string());
        }
        // Each version detaches the other's containers.
        mixed.hosts[0].ok(&format!("detach {}", boxes[1].name()));
        mixed.hosts[3].ok(&format!("detach {}", boxes[2].name()));
        mixed.hosts.iter().for_each(|host| drop(host.ok("detach --all")));
    }

    // Each version creates a service, whose backends are on hosts of both.
    for (creator, service, port) in [(0, "shop", 80), (1, "web", 81)] {
        let host = &mixed.hosts[creator];
        host.ok(&format!("service create {service} --network red --publish {port}:80 --health tcp:80,interval=200ms"));
        wait_until("the service is known", || mixed.hosts.iter().all(|host| shown(host, service).is_some()));
        let pages = [0, 1].map(|host| Page::start(&mixed.hosts[host], "red", service));
        wait_backends(&mixed.hosts, service, 2);
        let vip = shown(host, service).unwrap().networks[0].vips[0];
        for host in &mixed.hosts {
            let client = container(host, "red", "");
            wait_until("the client is known", || {
                mixed.hosts.iter().all(|other| other.try_line(&format!("endpoint inspect {}", client.name())).ok())
            });
            wait_name(&client.ns, service, &vip.to_string());
            let answers = calls(&client.ns, vip, 10);
            assert!(answers.failures.is_empty(), "{answers:?}");
            assert_eq!(answers.by.len(), pages.len(), "both backends answer: {answers:?}");
            host.ok(&format!("detach {}", client.name()));
        }
        if port == 80 {
            for number in 1..=4 {
                wait_until("the published port answers", || Call::new(&outside, Fabric::vtep(number)).is_ok());
            }
        }
        mixed.wait_same_tables();
    }

    // Both versions see the other's hosts come back.
    for host in &mut mixed.hosts[..4] {
        host.kill_9();
        host.restart();
    }
    wait_members(&mixed.all());
    mixed.wait_same_tables();

    // Each version removes a host of the other.
    for remover in [0, 1] {
        let lost = mixed.hosts.remove(if remover == 0 { 3 } else { 2 });
        let name = lost.ns.name().to_owned();
        let remover = &mixed.hosts[remover];
        {
            let mut lost = lost;
            lost.kill_9();
            wait_down(remover, &lost);
        }
        remover.ok(&format!("node rm {name}"));
        wait_members(&mixed.all());
        mixed.wait_same_tables();
    }
}
