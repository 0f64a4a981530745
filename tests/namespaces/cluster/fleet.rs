//! Hosts that become a cluster by their configuration files alone.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use support::cluster::{Container, capacity, container};
use support::fabric::Fabric;
use support::host::{Host, binary, with_mount};
use support::lab::{wait_members, wait_network};
use support::netns::Output;
use support::problems::wait_named;
use support::{CONVERGENCE_WAIT, holds_within, root, wait_until};

/// A fabric, and the files that all hosts of the fleet have.
struct Fleet {
    fabric: Fabric,
    files: TempDir,
}

impl Fleet {
    /// Creates the files, with the hosts 1 to `listed` on the list.
    fn new(listed: u8) -> Fleet {
        let files = tempfile::Builder::new().prefix("vxmesh-fleet-").tempdir().unwrap();
        let new = Output::of(Command::new(binary()).args(["cluster", "token", "--new"]));
        assert!(new.ok(), "{new:?}");
        let token = files.path().join("token");
        fs::write(&token, new.out).unwrap();
        fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
        let join: Vec<_> = (1..=listed).map(|n| Fabric::vtep(n).to_string()).collect();
        let config = format!("join = {join:?}\ntoken-file = {token:?}\n");
        let fleet = Fleet { fabric: Fabric::new(), files };
        fs::write(fleet.config(), config).unwrap();
        fleet
    }

    fn token(&self) -> PathBuf {
        self.files.path().join("token")
    }

    fn config(&self) -> PathBuf {
        self.files.path().join("vxmesh.toml")
    }

    fn host(&self, number: u8) -> Host {
        let config = self.config();
        let arguments = ["--config", config.to_str().unwrap()];
        Host::start(self.fabric.plug(number), Fabric::vtep(number), &arguments)
    }
}

fn waits_for(host: &Host, words: &str) -> bool {
    host.has_problem("cluster_awaited", &[words])
}

/// Pings from each container to the next one.
fn ping_around(boxes: &[Container]) {
    for (from, to) in boxes.iter().zip(boxes.iter().cycle().skip(1)) {
        from.ns.ping(to.ip);
    }
}

#[test]
fn a_fleet_comes_up_reboots_and_grows_without_a_command() {
    need!(root());
    let fleet = Fleet::new(8);
    // The first host of the list starts in the middle.
    let mut hosts: Vec<Host> = [5, 8, 3, 1, 7, 2, 6, 4].map(|n| fleet.host(n)).into();
    wait_members(&hosts.iter().collect::<Vec<_>>());
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.iter().collect::<Vec<_>>());
    let mut boxes: Vec<Container> = hosts.iter().map(|host| container(host, "red", "")).collect();
    wait_until("all know all containers", || hosts.iter().all(|h| h.endpoints().len() == 8));
    ping_around(&boxes);

    hosts.iter_mut().for_each(Host::kill_9);
    hosts.iter_mut().rev().for_each(Host::start_again);
    hosts.iter_mut().for_each(Host::wait_ready);
    wait_members(&hosts.iter().collect::<Vec<_>>());
    wait_until("all know all containers", || hosts.iter().all(|h| h.endpoints().len() == 8));
    ping_around(&boxes);

    hosts.extend([9, 10, 11].map(|n| fleet.host(n)));
    wait_members(&hosts.iter().collect::<Vec<_>>());
    wait_network("red", &hosts.iter().collect::<Vec<_>>());
    boxes.extend(hosts[8..].iter().map(|host| container(host, "red", "")));
    wait_until("all know all containers", || hosts.iter().all(|h| h.endpoints().len() == 11));
    ping_around(&boxes);
}

#[test]
fn a_member_that_has_not_heard_who_owns_the_vnis_and_subnets_creates_a_network() {
    need!(root());
    for options in ["", "--vni 77 --subnet 10.1.0.0/24"] {
        let fabric = Fabric::new();
        let [founder, newcomer] = [1, 2].map(|n| fabric.host(n));
        fabric.without_gossip();
        // A join takes two connections, and one back. The first sync would be the next.
        for (host, calls) in [(&newcomer, 2), (&founder, 1)] {
            host.ns.run("nft add table inet calls");
            host.ns.run("nft add chain inet calls out { type filter hook output priority 0 ; }");
            let later = format!("tcp dport 7946 tcp flags syn numgen inc mod 100000 >= {calls}");
            host.ns.run(&format!("nft add rule inet calls out {later} reject with tcp reset"));
        }
        newcomer.join(&founder);
        fabric.heal();
        newcomer.ns.run("nft delete table inet calls");
        newcomer.ok(&format!("network create red {options}"));
    }
}

/// A host that has lost its disk is a new node. The first of the list must not set up a second
/// cluster.
#[test]
fn the_first_host_joins_its_cluster_again_without_its_disk() {
    need!(root());
    let fleet = Fleet::new(3);
    let mut hosts = [1, 2, 3].map(|n| fleet.host(n));
    wait_members(&hosts.each_ref());
    let cluster = hosts[1].status().cluster.id;
    reinstall(&mut hosts[0]);
    let back = holds_within(CONVERGENCE_WAIT, || {
        let status = hosts[0].status().cluster;
        (status.id == cluster) && status.up == 3
    });
    assert!(back, "{:?}", hosts[0].status());
}

fn reinstall(host: &mut Host) {
    host.kill_9();
    fs::remove_dir_all(host.data_dir()).unwrap();
    host.restart();
}

fn has_network(host: &Host, name: &str) -> bool {
    host.networks().iter().any(|network| network.name == name)
}

#[test]
fn the_hosts_of_one_name_become_one_cluster() {
    need!(root());
    let fleet = Fleet::new(0);
    fs::write(fleet.config(), format!("join = ['mesh.example']\ntoken-file = {:?}\n", fleet.token())).unwrap();
    let start = |number: u8| {
        // As after the sorting of RFC 6724, a host's own address is the first.
        let lines = [number, 3 - number].map(|n| format!("{} mesh.example\n", Fabric::vtep(n)));
        let dir = tempfile::tempdir().unwrap();
        let hosts = dir.path().join("hosts");
        fs::write(&hosts, lines.concat()).unwrap();
        let (dir, program) = with_mount(dir, &format!("--bind {} /etc/hosts", hosts.display()));
        let config = fleet.config();
        let arguments = ["--config", config.to_str().unwrap(), "RESOLV_MULTI=on"];
        (Host::start_program(&program, fleet.fabric.plug(number), Fabric::vtep(number), &arguments, None), dir)
    };

    let (second, _dir) = start(2);
    wait_until("status names the other address", || {
        waits_for(&second, &format!("mesh.example at {} does not answer", Fabric::vtep(1)))
    });
    let (first, _dir) = start(1);
    wait_members(&[&first, &second]);
}

/// Alone on the list, the host founds a second cluster at once.
#[test]
fn the_only_listed_host_joins_its_cluster_again_unless_it_has_a_network() {
    need!(root());
    let fleet = Fleet::new(1);
    let [mut first, second] = [1, 2].map(|n| fleet.host(n));
    wait_members(&[&first, &second]);
    first.ok("network create red");
    wait_network("red", &[&second]);

    reinstall(&mut first);
    wait_until("the host is a member again", || has_network(&first, "red"));

    second.ns.ip(&format!("route add blackhole {}", first.vtep));
    reinstall(&mut first);
    wait_until("the host has founded a cluster", || first.try_line("network create blue").ok());
    second.ns.ip(&format!("route del blackhole {}", first.vtep));
    wait_named(&first, "cluster_split", &[&second.vtep.to_string()]);
    wait_named(&second, "cluster_split", &[&first.vtep.to_string()]);
    assert!(!second.has_problem("silent_*", &[]));

    let join = format!("cluster join --token {} {}", second.token(), second.vtep);
    let refused = first.try_line(&join);
    assert!(!refused.ok() && refused.err.contains("this host's own network: blue"), "{refused:?}");
    first.ok("network rm blue");
    wait_until("the host is a member again", || has_network(&first, "red"));
    wait_until("the problem is over", || !second.has_problem("cluster_split", &[]));
}

#[test]
fn a_founder_without_members_and_networks_joins_by_the_command() {
    need!(root());
    let fleet = Fleet::new(1);
    let first = fleet.host(1);
    fs::write(fleet.config(), format!("join = ['{}']\ntoken-file = {:?}\n", Fabric::vtep(2), fleet.token())).unwrap();
    let second = fleet.host(2);
    wait_until("both have founded a cluster", || {
        [&first, &second].iter().all(|host| host.status().problems.is_empty())
    });
    second.ok("network create red");

    first.ok(&format!("cluster join --token {} {}", second.token(), second.vtep));
    assert_eq!(first.nodes().len(), 2);
}

#[test]
fn members_create_networks_as_soon_as_the_founder_is_off() {
    need!(root());
    let fabric = Fabric::new();
    let [mut founder, second, third] = [1, 2, 3].map(|n| fabric.host(n));
    second.join(&founder);
    third.join(&founder);
    let has_shares = |resource| capacity(&second, resource).shares.iter().filter(|share| share.free > 0).count() == 3;
    wait_until("all have VNIs and subnets", || has_shares("vni") && has_shares("subnets"));
    third.ok("network create red");
    assert!(!third.ok("network inspect red").contains("\"10.248."), "a spare subnet is chosen last");

    // The third host could give low numbers now, so it goes too. Neither is missed yet.
    founder.kill_9();
    drop(third);
    second.ok("network create blue");
    assert!(second.ok("network inspect blue").contains("\"10.248."));
}

#[test]
fn a_member_needs_neither_the_list_nor_the_token() {
    need!(root());
    let fleet = Fleet::new(2);
    let mut hosts = [1, 2].map(|n| fleet.host(n));
    wait_members(&hosts.each_ref());
    // The second host gets a share of the first host's ranges.
    hosts[1].ok("network create blue");
    hosts.iter_mut().for_each(Host::kill_9);
    fs::remove_file(fleet.token()).unwrap();
    hosts[1].restart();
    assert_eq!(hosts[1].status().cluster.nodes, 2);
    assert!(!hosts[1].has_problem("cluster_*", &[]));
    hosts[1].ok("network create red");
}

#[test]
fn a_host_that_waits_says_for_whom_and_takes_no_network_that_would_keep_it_out() {
    need!(root());
    let fleet = Fleet::new(4);
    let hidden = fleet.files.path().join("hidden");
    fs::rename(fleet.token(), &hidden).unwrap();
    let first = fleet.host(1);
    wait_until("status names the token file", || waits_for(&first, "fleet-"));
    fs::rename(&hidden, fleet.token()).unwrap();
    let silent = format!("{} does not answer", Fabric::vtep(2));
    wait_until("status names a silent host", || waits_for(&first, &silent));
    let refused = first.try_line("network create red");
    assert!(!refused.ok() && refused.err.contains("is waiting for its cluster"), "{refused:?}");

    // A host with another token does not count, and gets no answer.
    let stranger = fleet.fabric.host(3);
    let other = format!("{} has a different token", Fabric::vtep(3));
    wait_until("status names the other token", || waits_for(&first, &other));
    // Two of four are not more than half.
    let second = fleet.host(2);
    wait_until("the second host answers", || !waits_for(&first, &silent));
    assert!(first.has_problem("cluster_awaited", &[]));
    wait_until("the log tells of the wait", || first.log().contains("WARN"));
    assert_eq!(first.log().matches("WARN").count(), 1, "{}", first.log());

    // An administrator can set the cluster up without the silent hosts.
    first.ok("cluster init");
    wait_members(&[&first, &second]);
    assert!(!second.has_problem("cluster_*", &[]));
    assert_eq!(stranger.nodes().len(), 1);
    first.ok("network create red");
}

/// Hosts that already ran alone get the files later.
#[test]
fn networks_keep_a_host_out_until_they_are_removed() {
    need!(root());
    let fleet = Fleet::new(2);
    let config = fs::read(fleet.config()).unwrap();
    fs::write(fleet.config(), "").unwrap();
    let mut hosts = [1, 2].map(|n| fleet.host(n));
    hosts[0].ok("network create red");
    hosts[1].ok("network create blue");
    fs::write(fleet.config(), config).unwrap();
    for host in &mut hosts {
        host.terminate();
        host.restart();
    }
    wait_until("status names the network", || waits_for(&hosts[1], "this host's own network: blue"));
    hosts[1].ok("network rm blue");
    wait_members(&hosts.each_ref());
    wait_network("red", &hosts.each_ref());
}

#[test]
fn a_token_file_that_others_can_read_is_a_warning() {
    need!(root());
    let fleet = Fleet::new(1);
    fs::set_permissions(fleet.token(), fs::Permissions::from_mode(0o644)).unwrap();
    let host = fleet.host(1);
    wait_until("the log names the remedy", || host.log().contains("chmod 600"));
    wait_until("the host is a cluster of one", || host.vx(&["status", "--check"]).ok());
    let token = fs::read_to_string(fleet.token()).unwrap();
    assert_eq!(host.token(), token.trim());
    assert!(!host.log().contains(token.trim()), "the token is in the log");
}
