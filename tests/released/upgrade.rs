//! One host after the other is upgraded and goes back, while connections are open and others begin.

use std::path::Path;

use serde_json::Value;

use crate::{host_of, release, released};
use support::cluster::container;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{wait_members, wait_network};
use support::pages::{Call, Load, Page, Server};
use support::restart_lab::{RestartLab, assert_no_failure};
use support::{LAST_RELEASE, wait_until};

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

#[test]
fn three_hosts_are_upgraded_and_go_back_without_losing_a_connection_or_a_request() {
    let released = released!();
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
    let balanced = Load::start(&clients[0].ns, vip);
    let wait_requests = || {
        let marks = [&direct, &balanced].map(|load| (load, load.made()));
        wait_until("requests go on", || marks.iter().all(|(load, mark)| load.made() > mark + 50));
    };
    wait_requests();

    for i in [0, 1, 2] {
        open.outlive(&mut hosts[i], today);
        wait_requests();
        wait_level(&hosts);
    }

    // Members may go back, but a newcomer must not lower the level.
    let late = host_of(&released, &fabric, 4);
    let refused = late.try_line(&format!("cluster join --token {} {}", hosts[0].token(), hosts[0].vtep));
    assert!(!refused.ok() && refused.err.contains(&format!("install {} here", release())), "{refused:?}");

    for i in [2, 1, 0] {
        open.outlive(&mut hosts[i], &released);
        wait_requests();
        wait_level(&hosts);
    }

    wait_members(&hosts.each_ref());
    for (load, servers) in [(direct, 1), (balanced, pages.len())] {
        let answers = load.stop();
        assert!(answers.failures.is_empty(), "{answers:?}");
        assert_eq!(answers.by.len(), servers, "{answers:?}");
    }
}

/// Waits until the first host reports the level that follows from the hosts' programs. If it is upgraded itself, it
/// must also name exactly the hosts that are not.
fn wait_level(hosts: &[Host; 3]) {
    let is_upgraded = |host: &Host| host.program == Path::new(binary());
    let older: Vec<&str> = hosts.iter().filter(|host| !is_upgraded(host)).map(|host| host.ns.name()).collect();
    let level = if older.is_empty() { release().to_owned() } else { LAST_RELEASE.to_string() };
    wait_until(&format!("the level is {level}"), || {
        let cluster: Value = serde_json::from_str(&hosts[0].ok("cluster inspect")).unwrap();
        cluster["level"] == level
    });
    if !is_upgraded(&hosts[0]) {
        return;
    }

    wait_until(&format!("status names {older:?}"), || {
        let text = hosts[0].ok("status --all");
        let line = text.lines().find(|line| line.trim_start().starts_with("level")).unwrap();
        let named = hosts.iter().map(|host| host.ns.name()).filter(|name| line.contains(name));
        named.eq(older.iter().copied())
    });
}

/// The release takes over what today's daemon has left open.
#[test]
fn a_release_starts_at_once_after_a_crash_of_todays_daemon() {
    let released = released!();
    let fabric = Fabric::new();
    let mut host = host_of(&released, &fabric, 1);
    host.ok("network create red --subnet 10.1.0.0/24");
    let [app, db] = [0; 2].map(|_| container(&host, "red", ""));

    change(&mut host, binary().as_ref());
    host.kill_9();
    host.program = released;
    host.restart();
    app.ns.ping(db.ip);
    support::dns::wait_name(&app.ns, db.name(), &db.ip.to_string());
}

mod long {
    use super::*;

    /// New connections and lookups on three paths: to virtual IPs, to published ports, and to the outside.
    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_an_upgrade_and_back_under_load() {
        let released = released!();
        let mut lab = RestartLab::start(&released, "", &[3, 1]);
        assert_no_failure(&lab.restart_in_turn(&[binary().as_ref(), &released]));
    }
}
