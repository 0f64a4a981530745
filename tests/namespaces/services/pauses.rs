//! Hosts that do not answer for a while. Connections to and from their containers continue
//! afterwards.

use std::io;
use std::net::IpAddr;

use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use vxmesh::api::{BackendState, Service};

use support::cluster::{wait_backends, wait_down};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{wait_members, wait_network};
use support::netns::Netns;
use support::pages::{Call, Page, calls};
use support::{root, tool, wait_until};

/// Three hosts with a page of the service `shop` on each. The third host pauses.
struct ShopCluster {
    hosts: [Host; 3],
    pages: [Page; 3],
    vip: IpAddr,
    fabric: Fabric,
}

fn shop(host: &Host) -> Service {
    serde_json::from_value(host.api("GET", "/v1/services/shop", &Value::Null).body).unwrap()
}

/// Opens a connection through a virtual IP to this page.
fn call_through(vip: IpAddr, from: &Netns, to: &Page) -> Call {
    let mut tries = (0..50).map(|_| Call::new(from, vip).unwrap());
    tries.find(|call| call.name == to.name()).expect("each page has its turn")
}

impl ShopCluster {
    fn new(options: &str) -> ShopCluster {
        let fabric = Fabric::new();
        let hosts = fabric.cluster::<3>();
        hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 {options}"));
        wait_network("red", &hosts.each_ref());
        hosts[0].ok("service create shop --network red");
        for host in &hosts {
            wait_until("the service is known", || host.try_line("service inspect shop").ok());
        }
        let pages = hosts.each_ref().map(|host| Page::start(host, "red", "shop"));
        wait_backends(&hosts, "shop", 3);
        let vip = shop(&hosts[0]).networks[0].vips[0];
        ShopCluster { hosts, pages, vip, fabric }
    }

    /// Opens connections to the third host's page and from there, both through the virtual IP and
    /// directly.
    fn connect(&self) -> Vec<Call> {
        let [one, _, three] = &self.pages;
        let mut held = Vec::new();
        for (from, to) in [(one, three), (three, one)] {
            held.push(call_through(self.vip, &from.ns, to));
            held.push(Call::new(&from.ns, to.ip()).unwrap());
        }
        held.iter_mut().for_each(|call| call.echo().unwrap());
        held
    }

    /// Checks that the first host shows the third as not answering, and sends no new calls there.
    fn check_new_calls(&self) {
        let [one, _, three] = &self.pages;
        wait_backends([&self.hosts[0]], "shop", 2);
        let backends = shop(&self.hosts[0]).backends;
        let paused = backends.iter().find(|b| b.name == three.name()).unwrap();
        assert_eq!(paused.state, BackendState::Away);
        let listed = self.hosts[0].ok("service ls");
        assert!(listed.contains("   2/3   "), "{listed}");
        let answers = calls(&one.ns, self.vip, 20);
        assert!(answers.failures.is_empty(), "{answers:?}");
        assert!(!answers.by.contains_key(three.name()), "{answers:?}");
    }

    /// Checks that connections deliver the data from the pause, and new data.
    fn check_held(&self, held: &mut [Call]) {
        for call in held {
            call.wait().unwrap_or_else(|e| panic!("{e}: {call:?}"));
            call.echo().unwrap_or_else(|e| panic!("{e}: {call:?}"));
        }
        wait_members(&self.hosts.each_ref());
        wait_backends(&self.hosts, "shop", 3);
        let resets = self.hosts.each_ref().map(|host| host.counter("flows_reset"));
        assert_eq!(resets, [0; 3]);
    }
}

#[test]
fn connections_outlive_a_frozen_host() {
    need!(root());
    let lab = ShopCluster::new("");
    let mut held = lab.connect();
    let [one, two, three] = &lab.hosts;
    kill(three.pid(), Signal::SIGSTOP).unwrap();
    wait_down(one, three);
    wait_down(two, three);
    held.iter_mut().for_each(|call| call.say().unwrap());
    lab.check_new_calls();
    kill(three.pid(), Signal::SIGCONT).unwrap();
    lab.check_held(&mut held);
}

/// After its start, a daemon waits ten seconds for the other hosts before they count as down.
#[test]
fn connections_to_a_frozen_host_outlive_a_restart_of_the_clients_daemon() {
    need!(root());
    let mut lab = ShopCluster::new("");
    let mut held = lab.connect();
    kill(lab.hosts[2].pid(), Signal::SIGSTOP).unwrap();
    wait_down(&lab.hosts[0], &lab.hosts[2]);
    assert!(lab.hosts[0].terminate().success());
    lab.hosts[0].restart();
    held.iter_mut().for_each(|call| call.say().unwrap());
    lab.check_new_calls();
    kill(lab.hosts[2].pid(), Signal::SIGCONT).unwrap();
    lab.check_held(&mut held);
}

/// Cuts the third host off until both sides see each other as down.
fn outlive_a_cut(options: &str) {
    let lab = ShopCluster::new(options);
    let mut held = lab.connect();
    let [one, two, three] = &lab.hosts;
    lab.fabric.cut(&[3]);
    for (host, other) in [(one, three), (two, three), (three, one), (three, two)] {
        wait_down(host, other);
    }
    held.iter_mut().for_each(|call| call.say().unwrap());
    lab.check_new_calls();
    lab.fabric.heal();
    lab.check_held(&mut held);
}

#[test]
fn connections_outlive_a_cut() {
    need!(root().and_then(|()| tool("nft")));
    outlive_a_cut("");
}

#[test]
fn connections_of_an_encrypted_network_outlive_a_cut() {
    need!(root().and_then(|()| tool("nft")));
    outlive_a_cut("--opt encrypted");
}

#[test]
fn a_connection_is_reset_when_its_host_is_back_without_the_endpoint() {
    need!(root());
    let mut lab = ShopCluster::new("");
    let [one, _, three] = lab.pages;
    let mut held = call_through(lab.vip, &one.ns, &three);
    // The holder would keep the server's FIN for the next daemon.
    lab.hosts[2].kill_9_with_holder();
    drop(three);
    wait_down(&lab.hosts[0], &lab.hosts[2]);
    held.say().unwrap();
    assert_eq!(lab.hosts[0].counter("flows_reset"), 0, "it may come back");
    lab.hosts[2].restart();
    let error = held.wait().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{error}");
}
