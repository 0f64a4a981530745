//! Two hosts of releases and two of today's version in one cluster.

use std::path::Path;
use std::process::Stdio;

use serde_json::Value;
use vxmesh::api::Service;
use vxmesh_datapath::core::release::Release;

use crate::tables::compare;
use crate::{RELEASED, for_each_release, host_of, released};
use support::cluster::{all_ping, container, wait_agreement, wait_backends, wait_down};
use support::dns::wait_name;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{wait_members, wait_network};
use support::netns::command;
use support::pages::{Call, Page, calls};
use support::{CONVERGENCE_WAIT, holds_within, tool, wait_until};

/// Fields that differ between hosts.
const OWN: &[&str] = &["Containers", "data", "holder", "path_mtu", "seal", "this"];

/// Host 0 runs the cluster's oldest release, host 2 the newest release, and 1 and 3 today's version.
struct Mixed {
    hosts: Vec<Host>,
    fabric: Fabric,
}

impl Mixed {
    /// An old host admits a new host, and the other way round.
    fn new(oldest: &Path, newest: &Path) -> Mixed {
        let fabric = Fabric::new();
        let programs = [oldest, binary().as_ref(), newest, binary().as_ref()];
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
            for warning in rows.iter_mut().filter_map(|row| row.get_mut("warnings")?.as_array_mut()).flatten() {
                *warning = Value::String(in_todays_words(warning.as_str().unwrap()));
            }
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

/// Translates the warnings that releases up to 0.6 have for a service without a usable backend.
fn in_todays_words(warning: &str) -> String {
    match warning.strip_circumfix("no endpoint of ", " takes traffic") {
        Some(service) => format!("{service} has no ready backend"),
        None => warning.replace("no endpoint within reach: attach some", "no reachable backend: attach one"),
    }
}

fn shown(host: &Host, service: &str) -> Option<Service> {
    let answer = host.api("GET", &format!("/v1/services/{service}"), &Value::Null);
    serde_json::from_value(answer.body).ok()
}

fn hosts_of_a_release_and_all_later_versions_are_one_cluster(version: &str) {
    let (oldest, newest) = (released!(version), released!(RELEASED[RELEASED.len() - 1]));
    need!(tool("dig"));
    let mut mixed = Mixed::new(&oldest, &newest);
    let outside = mixed.fabric.plug(99);

    // Each version creates a network, and each attaches to the other's.
    mixed.hosts[0].ok("network create red --subnet 10.1.0.0/24 --label by=released");
    mixed.hosts[1].ok("network create blue --subnet 10.2.0.0/24 --subnet fd02::/64 --opt encrypted");
    ["red", "blue"].iter().for_each(|name| wait_network(name, &mixed.all()));
    // Hosts before 0.3 would not obey rules.
    if Release::of(version) < Release::of("0.3") {
        for line in ["policy deny red private", "network create green --allow pypi.org"] {
            let told = mixed.hosts[1].try_line(line);
            assert!(!told.ok() && told.err.contains(mixed.hosts[0].ns.name()), "{told:?}");
        }
    }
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

for_each_release!(hosts_of_a_release_and_all_later_versions_are_one_cluster,);

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn traffic_is_shown_without_the_hosts_that_do_not_watch_it() {
        let mixed = Mixed::new(&released!("0.1"), &released!("0.2"));
        let (old, new) = (&mixed.hosts[0], &mixed.hosts[1]);
        old.ok("network create red --subnet 10.1.0.0/24");
        wait_network("red", &mixed.all());
        let (client, server) = (container(old, "red", ""), container(new, "red", ""));
        client.ns.ping(server.ip);
        wait_until("the server's host tells of the old host's client", || {
            mixed.hosts[3].ok(&format!("flows --from {}", client.name())).contains(server.name())
        });
        let why = format!("host {} runs vxmesh 0.1, which does not support traffic monitoring", old.ns.name());
        let top = new.try_line("top");
        assert!(top.ok() && top.out.contains(server.name()) && top.err.contains(&why), "{top:?}");
        for line in [format!("capture {}", client.name()), format!("explain {} db:1", client.name())] {
            let refused = new.try_line(&line);
            assert!(!refused.ok() && refused.err.contains(&why), "{refused:?}");
        }
        // What the hosts of 0.1 and 0.2 cannot tell is not ok.
        let middle = container(&mixed.hosts[2], "red", "");
        let ways = [(&server, &client, "interface"), (&server, &middle, "interface"), (&middle, &server, "source")];
        for (from, to, step) in ways {
            let is_untried =
                |row: &str| row.starts_with(step) && row.contains("untried") && row.contains("runs vxmesh");
            let line = format!("explain {} {}", from.name(), to.ip);
            wait_until(&line, || new.try_line(&line).out.lines().any(is_untried));
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn hosts_of_0_2_are_filtered_by_what_they_do_not_know_and_read_what_later_hosts_report() {
        let (released, fabric) = (released!("0.2"), Fabric::new());
        let (old, new) = (&host_of(&released, &fabric, 1), &host_of(binary().as_ref(), &fabric, 2));
        new.join(old);
        wait_members(&[old, new]);
        old.ok("network create red --subnet 10.1.0.0/24");
        wait_network("red", &[old, new]);
        let (a, b) = (container(old, "red", "--alias first"), container(new, "red", ""));
        a.ns.ping(b.ip);
        b.ns.ping(a.ip);
        let has = |host: &Host, filter: &str| host.ok(&format!("flows {filter}")).lines().count() > 1;
        wait_until("the alias finds the old host's flow", || has(new, "--from first --to 10.1.0.0/24 --protocol icmp"));
        assert!(!has(new, "--from first --protocol tcp"));
        wait_until("the old host reads the new one's flow", || has(old, &format!("--from {}", b.name())));
        assert!(old.ok("top").contains(b.name()) && new.ok("top").contains(a.name()));
        assert!(new.try_line("flows --dns").err.contains("upgrade it"));
        let mut ping =
            a.ns.enter(|| command(&format!("ping -q -i 0.05 -w 60 {}", b.ip)).stdout(Stdio::null()).spawn().unwrap());
        let captured = new.try_line(&format!("capture {} --protocol icmp -s 40 -c 1 --format json", a.name()));
        ping.kill().and_then(|()| ping.wait()).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&captured.out).unwrap()["length"], 98, "{captured:?}");
    }
}
