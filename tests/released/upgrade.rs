//! One host after the other is upgraded, while connections are open and others begin.

use std::path::Path;

use serde_json::Value;
use vxmesh_datapath::core::release::Release;

use crate::states::{database, records};
use crate::{for_each_release, host_of, release, released};
use support::cluster::container;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{wait_members, wait_network};
use support::netns::Netns;
use support::pages::{Call, Load, Page, Server};
use support::problems::wait_named;
use support::restart_lab::{RestartLab, assert_no_failure};
use support::wait_until;

/// Replaces the program, as a package does.
pub(crate) fn change(host: &mut Host, program: &Path) {
    assert!(host.terminate().success(), "{}", host.log());
    host.program = program.to_owned();
    host.restart();
}

/// Connections of every kind, each with its description.
struct Open(Vec<(String, Call)>);

impl Open {
    /// Changes a host's program while each connection has a question on its way.
    fn outlive(&mut self, host: &mut Host, program: &Path) {
        let name = host.ns.name().to_owned();
        let mut each = |what: &str, does: fn(&mut Call) -> std::io::Result<()>| {
            for (kind, call) in &mut self.0 {
                does(call).unwrap_or_else(|e| panic!("{what} {kind}, {name} changed: {e}"));
            }
        };
        each("before", Call::echo);
        each("before", Call::say);
        change(host, program);
        each("after", Call::wait);
        each("after", Call::echo);
    }
}

fn an_upgrade_host_by_host_loses_no_connection_and_no_request(version: &str) {
    let released = released!(version);
    let fabric = Fabric::new();
    let mut hosts = [1, 2, 3].map(|number| host_of(&released, &fabric, number));
    hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
    wait_members(&hosts.each_ref());
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    hosts[0].ok("service create shop --network red --publish 80:80");
    wait_until("the service is known", || hosts.iter().all(|host| host.try_line("service inspect shop").ok()));
    let pages = hosts.each_ref().map(|host| Page::start(host, "red", "shop"));
    let clients = hosts.each_ref().map(|host| container(host, "red", ""));
    let outside = fabric.plug(99);
    let _server = Server::start(&outside);
    let shown = hosts[0].api("GET", "/v1/services/shop", &Value::Null).body;
    let vip = shown["networks"][0]["vips"][0].as_str().unwrap().parse().unwrap();

    let mut open = Open(Vec::new());
    for i in 0..20 {
        let (client, next) = (&clients[i % 3].ns, (i + 1) % 3);
        let (kind, from, to) = match i % 4 {
            0 => ("between containers", client, pages[next].ip()),
            1 => ("through a virtual IP", client, vip),
            2 => ("through a published port", &outside, Fabric::vtep(next as u8 + 1)),
            _ => ("to the outside", client, Fabric::vtep(99)),
        };
        let mut call = None;
        wait_until(kind, || {
            call = Call::new(from, to).ok();
            call.is_some()
        });
        open.0.push((format!("{kind}, {i}"), call.expect("it was waited for")));
    }
    let today: &Path = binary().as_ref();
    // A client that also calls the service could use one port for both, which clashes.
    let other = container(&hosts[0], "red", "");
    let direct = Load::start(&other.ns, pages[1].ip());
    wait_until("requests are answered", || direct.made() > 50);
    open.outlive(&mut hosts[0], today);
    wait_level(&hosts, version);
    // A daemon of 0.1 forgets connections to services that begin in its last moments, so these begin now.
    let balanced = Load::start(&clients[0].ns, vip);
    // The second host goes back once, while the third still runs the release.
    for (i, program) in [(1, today), (1, &released), (1, today), (2, today), (0, today)] {
        open.outlive(&mut hosts[i], program);
        let mark = balanced.made();
        wait_until("requests go on", || balanced.made() > mark + 50);
        wait_level(&hosts, version);
    }
    wait_members(&hosts.each_ref());
    for (load, servers) in [(direct, 1), (balanced, pages.len())] {
        let answers = load.stop();
        assert!(answers.failures.is_empty(), "{answers:?}");
        assert_eq!(answers.by.len(), servers, "{answers:?}");
    }

    let late = host_of(&released, &fabric, 4);
    let line = format!("cluster join --token {} {}", hosts[0].token(), hosts[0].vtep);
    let refused = late.try_line(&line);
    assert!(!refused.ok() && refused.err.contains(&format!("install {} here", release())), "{refused:?}");
}

/// Waits until the first host, which runs today's version, names exactly the hosts that are not upgraded, and the
/// level that follows.
fn wait_level(hosts: &[Host; 3], released: &str) {
    let older: Vec<&str> =
        hosts.iter().filter(|host| host.program != Path::new(binary())).map(|host| host.ns.name()).collect();
    let level = if older.is_empty() { release() } else { released };
    wait_until(&format!("the level is {level}"), || {
        let cluster: Value = serde_json::from_str(&hosts[0].ok("cluster inspect")).unwrap();
        cluster["level"] == level
    });
    wait_until(&format!("status names {older:?}"), || {
        let text = hosts[0].ok("status --all");
        let line = text.lines().find(|line| line.trim_start().starts_with("level")).unwrap();
        let named = hosts.iter().map(|host| host.ns.name()).filter(|name| line.contains(name));
        named.eq(older.iter().copied())
    });

    if Release::of(released) < Release::WITH_PROBLEM_QUERY {
        wait_until(&format!("{older:?} are not checked"), || {
            let notes = support::problems::cluster_status(&hosts[0]).notes.concat();
            let is_unchecked = notes.starts_with("hosts older than") && notes.contains("were not checked");
            older.iter().all(|name| is_unchecked && notes.contains(name))
        });
    }
}

for_each_release!(an_upgrade_host_by_host_loses_no_connection_and_no_request,);

/// The release binds the VXLAN port before it asks for what today's daemon has left open.
fn a_release_starts_at_once_after_a_crash_of_todays_daemon(version: &str) {
    let released = released!(version);
    let fabric = Fabric::new();
    let mut host = host_of(&released, &fabric, 1);
    // A second member keeps the state readable for the release.
    let other = host_of(&released, &fabric, 2);
    other.join(&host);
    host.ok("network create red --subnet 10.1.0.0/24");
    let [app, db] = [0; 2].map(|_| container(&host, "red", ""));

    change(&mut host, binary().as_ref());
    host.kill_9();
    host.program = released;
    host.restart();
    app.ns.ping(db.ip);
    support::dns::wait_name(&app.ns, db.name(), &db.ip.to_string());
}

for_each_release!(a_release_starts_at_once_after_a_crash_of_todays_daemon);

mod long {
    use super::*;

    /// Version 0.4 closes its DNS sockets when it ends, so the lookups that fail are only printed.
    #[test]
    #[ignore = "tests/long runs it"]
    fn no_connection_fails_over_an_upgrade_from_0_4_under_load() {
        let released = released!("0.4");
        let mut lab = RestartLab::start(&released, "", &[3, 1]);
        let mut counts = lab.restart_in_turn(&[binary().as_ref()]);
        for path in &mut counts {
            path.failed_lookups.clear();
        }
        assert_no_failure(&counts);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_from_0_5_and_back_under_load() {
        upgrade_and_downgrade_under_load("0.5");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_from_0_6_and_back_under_load() {
        upgrade_and_downgrade_under_load("0.6");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_from_0_7_and_back_under_load() {
        upgrade_and_downgrade_under_load("0.7");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_from_0_8_and_back_under_load() {
        upgrade_and_downgrade_under_load("0.8");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_from_0_9_and_back_under_load() {
        upgrade_and_downgrade_under_load("0.9");
    }

    fn upgrade_and_downgrade_under_load(version: &str) {
        let released = released!(version);
        let mut lab = RestartLab::start(&released, "", &[3, 1]);
        assert_no_failure(&lab.restart_in_turn(&[binary().as_ref(), &released]));
    }

    /// Version 0.6 does not store which services have had a backend, and leaves today's table as it is.
    #[test]
    #[ignore = "tests/long runs it"]
    fn services_that_have_lost_their_containers_are_remembered_over_a_downgrade_to_0_6() {
        need!(support::root());
        let (released, fabric) = (released!("0.6"), Fabric::new());
        let mut host = host_of(binary().as_ref(), &fabric, 1);
        host.ok("network create red --subnet 10.1.0.0/24");
        let create_with_backend = |host: &Host, name: &str| {
            host.ok(&format!("service create {name} --network red"));
            container(host, "red", &format!("--service {name}"))
        };
        for name in ["emptied", "recreated"] {
            let backend = create_with_backend(&host, name);
            // A scrape makes the daemon look at its services at once.
            host.metrics();
            host.ok(&format!("detach {}", backend.name()));
        }

        change(&mut host, &released);
        host.ok("service rm recreated");
        host.ok("service create recreated --network red");
        let lost_in_reboot = create_with_backend(&host, "rebooted");
        host.kill_9_with_holder();
        drop(lost_in_reboot);
        host.program = binary().into();
        host.restart();

        wait_until("the endpoint is released", || host.endpoints().is_empty());
        let metrics = host.metrics();
        for (name, down) in [("emptied", 1), ("rebooted", 1), ("recreated", 0)] {
            assert!(metrics.contains(&format!("service_down{{service=\"{name}\"}} {down}")), "{name}: {metrics}");
        }

        host.ok("service rm emptied");
        host.metrics();
        host.terminate();
        let rows = records(&database(&host.data_dir()), "served_services");
        assert_eq!(rows.len(), 1, "removed services leave no rows: {rows:?}");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn names_that_differ_only_in_case_stay_and_are_a_problem() {
        let released = released!("0.1");
        let fabric = Fabric::new();
        let mut host = host_of(&released, &fabric, 1);
        host.ok("network create red --subnet 10.1.0.0/24");
        let _containers = ["cap", "CAP"].map(|name| {
            let container = Netns::new("box");
            host.ok(&format!("attach red --netns {} --name {name}", container.name()));
            container
        });
        host.terminate();
        host.program = binary().into();
        host.restart();
        wait_named(&host, "endpoint_namesakes", &["network red "]);
        assert_eq!(host.endpoints().len(), 2);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_followed_container_keeps_its_policy_over_a_restart_under_0_2() {
        let released = released!("0.2");
        let (fabric, job) = (Fabric::new(), Netns::new("job"));
        let mut host = fabric.host(1);
        host.ok("network create red");
        host.ok(&format!(
            "attach red --netns {} --name job --follow --label tier=agent --deny private --rate 5mbit",
            job.name()
        ));
        host.ok("policy deny job 203.0.113.9");
        change(&mut host, &released);
        for (verb, endpoints) in [("del", 0), ("add", 1)] {
            assert!(std::process::Command::new("ip").args(["netns", verb, job.name()]).status().unwrap().success());
            wait_until("the endpoint follows its container", || host.ok("endpoint ls -q").lines().count() == endpoints);
        }
        wait_until("the container has its interface", || job.has_interface("eth0"));
        change(&mut host, binary().as_ref());
        let (shown, rules) = (host.ok("endpoint inspect job"), host.ok("policy ls job"));
        assert!(shown.contains("agent") && shown.contains("5000000"), "{shown}");
        assert!(rules.contains("private") && rules.contains("203.0.113.9"), "{rules}");
    }
}
