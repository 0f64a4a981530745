//! Full tables, and hosts that delete many endpoints.

use serde_json::{Map, Value, json};

use support::cluster::container;
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::{CONVERGENCE_WAIT, holds_within, root, wait_until};

fn says_full(host: &Host) -> bool {
    host.has_problem("tables_nearly_full", &[])
}

#[test]
fn full_tables_refuse_networks_and_keep_containers() {
    need!(root());
    let fabric = Fabric::new();
    let [a, b] = fabric.cluster();
    a.ok("network create blue --subnet 10.1.0.0/24");
    wait_network("blue", &[&a, &b]);
    let first = container(&a, "blue", "");
    // Many short labels take much memory, so a few networks fill the tables.
    let labels: Map<String, Value> = (0..2500).map(|n| (format!("{n:x}"), json!("x"))).collect();
    let create = |n: usize| {
        let new = json!({ "name": format!("n{n}"), "subnets": [format!("10.2.{n}.0/24")], "labels": labels });
        Some((n, a.api("POST", "/v1/networks", &new))).filter(|(_, answer)| answer.status != 201)
    };
    let (made, refusal) = (0..200).find_map(create).expect("the tables have a limit");
    assert!(refusal.status == 409 && refusal.body.to_string().contains("tables are full"), "{refusal:?}");
    assert!(holds_within(CONVERGENCE_WAIT, || b.networks().len() == made + 1), "b lacks some of {made} networks");
    wait_until("both hosts warn", || says_full(&a) && says_full(&b));

    let (second, third) = (container(&a, "blue", ""), container(&b, "blue", ""));
    wait_until("b knows the containers", || b.knows(&first.endpoint) && b.knows(&second.endpoint));
    wait_until("a knows the container", || a.knows(&third.endpoint));
    third.ns.ping(first.ip);
    for n in 0..made / 3 {
        assert!(a.api("DELETE", &format!("/v1/networks/n{n}"), &Value::Null).status < 300);
    }
    wait_until("the warning ends", || !says_full(&a) && !says_full(&b));
}

mod long {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::cluster::stored_entries::stop_and_write_endpoints;
    use support::http;
    use support::lab::wait_members;
    use support::netns::Netns;

    /// How many hosts attach and detach at a time. The others' daemons are off until the end, which is the harder case
    /// for tombstones. It also fits a small machine, where 100 daemons would each have to check 90,000 changes.
    const BUSY_HOSTS: usize = 4;

    fn number<T: std::str::FromStr>(variable: &str, default: T) -> T {
        std::env::var(variable).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable}={text}")))
    }

    fn attach_and_detach(host: &Host, times: usize) {
        let sandbox = Netns::new("c");
        for _ in 0..times {
            let attached = host.try_attach("blue", &sandbox, sandbox.name());
            assert_eq!(attached.status, 201, "{attached:?}");
            let path = format!("/v1/endpoints/{}", attached.body["id"].as_str().unwrap());
            let detached = host.api("DELETE", &path, &Value::Null);
            assert!(detached.status < 300, "{detached:?}");
        }
    }

    /// The sorted ids, or `None` without an answer. While 100 daemons catch up on two cores, each has a fiftieth of a
    /// core, and less than a second of work outlasts a request's timeout.
    fn endpoint_ids(host: &Host) -> Option<Vec<String>> {
        let answer = http::try_request(&host.socket(), "GET", "/v1/endpoints", &Value::Null).ok()?;
        let endpoints = answer.body.as_array().unwrap_or_else(|| panic!("{answer:?}"));
        let mut ids = Vec::from_iter(endpoints.iter().map(|endpoint| endpoint["id"].as_str().unwrap().to_owned()));
        ids.sort_unstable();
        Some(ids)
    }

    /// Waits as long as the host learns of more endpoints: how long that takes depends on the machine. It is asked
    /// rarely, because each answer costs it the CPU time in which it would catch up.
    fn await_endpoints(host: &Host, expected: &[&str]) {
        let (began, mut known, mut changed) = (Instant::now(), Vec::new(), Instant::now());
        loop {
            if let Some(ids) = endpoint_ids(host).filter(|ids| *ids != known) {
                println!("{} has {} endpoints after {:.0?}", host.ns.name(), ids.len(), began.elapsed());
                (known, changed) = (ids, Instant::now());
            }
            if known == expected {
                return;
            }
            let has_stalled = changed.elapsed() > 10 * CONVERGENCE_WAIT;
            assert!(!has_stalled, "{} stays at {} of {}", host.ns.name(), known.len(), expected.len());
            std::thread::sleep(Duration::from_secs(2));
        }
    }

    /// Attaching and detaching takes each host half a minute of CPU time. So only the first five do it, or
    /// `VXMESH_CHURN_ATTACHING`, and the others start with the tombstones in their state. `VXMESH_CHURN_HOSTS` and
    /// `VXMESH_CHURN_DELETIONS` give other sizes.
    #[test]
    #[ignore = "tests/long runs it"]
    fn a_hundred_hosts_with_450_deletions_each_keep_all_running_containers() {
        need!(root());
        let (count, deletions) = (number("VXMESH_CHURN_HOSTS", 100), number("VXMESH_CHURN_DELETIONS", 450));
        let fabric = Fabric::new();
        let mut hosts = vec![fabric.host(1)];
        Fabric::introduce(&hosts, count);
        hosts[0].ok("network create blue --subnet 10.1.0.0/16");
        let mut running = vec![container(&hosts[0], "blue", "")];
        attach_and_detach(&hosts[0], deletions);
        for numbers in Vec::from_iter(2..=count).chunks(BUSY_HOSTS) {
            let mut busy: Vec<Host> = numbers.iter().map(|n| fabric.host(*n)).collect();
            Fabric::introduce(&busy, count);
            for host in &busy {
                host.join(&hosts[0]);
                wait_network("blue", &[host]);
                running.push(container(host, "blue", ""));
            }
            if hosts.len() < number("VXMESH_CHURN_ATTACHING", 5) {
                std::thread::scope(|scope| {
                    busy.iter().for_each(|host| _ = scope.spawn(|| attach_and_detach(host, deletions)))
                });
                busy.iter_mut().for_each(|host| _ = host.terminate());
            } else {
                for (host, first) in busy.iter_mut().zip(numbers.iter().map(|n| u32::from(*n) << 24)) {
                    stop_and_write_endpoints(host, (first..).take(deletions).map(|n| (n, None)));
                }
            }
            hosts.extend(busy);
            println!("{} hosts have made their deletions", hosts.len());
        }
        hosts[1..].iter_mut().for_each(Host::start_again);
        let mut expected: Vec<&str> = running.iter().map(|c| c.endpoint.id.as_str()).collect();
        expected.sort_unstable();
        hosts.iter().for_each(|host| await_endpoints(host, &expected));
        wait_members(&Vec::from_iter(&hosts));
        for host in &hosts {
            let status = host.status();
            assert!(status.cluster.refused.iter().all(|refused| refused.reason != "too-much"), "{status:?}");
            assert!(!says_full(host), "{:?}", status.problems);
        }
        running.windows(2).for_each(|pair| pair[0].ns.ping(pair[1].ip));
    }
}
