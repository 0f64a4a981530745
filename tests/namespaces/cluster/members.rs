//! Hosts that move, leave, or are removed.

use nix::sys::signal::{Signal, kill};
use vxmesh::api::{Node, NodeState};

use support::cluster::{all_ping, capacity, container, ip, wait_agreement, wait_down};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{UNDERLAY, wait_members, wait_network};
use support::netns::{Netns, Output};
use support::problems::wait_named;
use support::{CONVERGENCE_WAIT, holds_within, root, tool, wait_until};

/// Three hosts with network `red`.
fn lab() -> (Fabric, [Host; 3]) {
    let fabric = Fabric::new();
    let hosts: [Host; 3] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    (fabric, hosts)
}

fn refused(output: &Output, says: &[&str]) {
    assert_eq!(output.code, Some(1), "{output:?}");
    assert_eq!(output.err.trim().lines().count(), 1, "one sentence: {}", output.err);
    for word in says {
        assert!(output.err.contains(word), "says {word:?}: {}", output.err);
    }
}

/// Returns whether `hosts` own the whole resource, as each host knows. A host without this
/// knowledge would ask other nodes for ranges.
fn owned_by(network: &str, hosts: &[&Host]) -> bool {
    let ours = |node: &String| hosts.iter().any(|h| h.ns.name() == node);
    hosts.iter().all(|host| {
        let red = capacity(host, network);
        let owned: u64 = red.shares.iter().map(|s| s.owned).sum();
        owned == red.total && red.shares.iter().all(|s| ours(&s.node))
    })
}

/// The host restarts with another underlay address.
#[test]
fn a_host_with_another_underlay_address_is_followed() {
    need!(root());
    let (_fabric, mut hosts) = lab();
    let boxes = hosts.each_ref().map(|host| container(host, "red", ""));
    all_ping(&boxes.each_ref());
    for number in [12, 2] {
        let old = hosts[1].vtep;
        hosts[1].kill_9();
        hosts[1].ns.ip(&format!("addr del {old}/24 dev {UNDERLAY}"));
        hosts[1].vtep = Fabric::vtep(number);
        hosts[1].ns.address(&format!("{}/24", hosts[1].vtep), UNDERLAY);
        hosts[1].restart();
        wait_members(&hosts.each_ref());
        wait_agreement(&hosts.each_ref());
        all_ping(&boxes.each_ref());
    }
}

/// No host finds another, and none is broken.
#[test]
fn hosts_that_all_have_other_addresses_join_again() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 2] = fabric.cluster();
    for host in &mut hosts {
        host.terminate();
    }
    for (host, number) in hosts.iter_mut().zip([11, 12]) {
        host.ns.ip(&format!("addr del {}/24 dev {UNDERLAY}", host.vtep));
        host.vtep = Fabric::vtep(number);
        host.ns.address(&format!("{}/24", host.vtep), UNDERLAY);
        host.restart();
    }
    let [first, second] = &hosts;
    wait_named(first, "silent_public", &["`vxmesh cluster join --token - HOST`"]);
    first.join(second);
    wait_members(&[first, second]);
}

/// The removed host cannot check its removal, because the recovery had no votes.
#[test]
fn a_host_that_a_recovery_has_removed_is_told_to_leave() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 2] = fabric.cluster();
    hosts[1].kill_9();
    wait_down(&hosts[0], &hosts[1]);
    assert!(hosts[0].ok("cluster recover").contains("`vxmesh cluster token --rotate`"));
    hosts[1].restart();
    wait_named(&hosts[1], "host_removed", &[]);
    hosts[1].ok("cluster leave");
    assert!(hosts[1].ok("status").starts_with("ok\n"));
    hosts[1].join(&hosts[0]);
    wait_members(&hosts.each_ref());
}

#[test]
fn a_host_that_leaves_gives_its_ranges_back() {
    need!(root());
    let (_fabric, hosts) = lab();
    let stays = container(&hosts[0], "red", "");
    let [first, second, leaver] = &hosts;
    let held = container(leaver, "red", "");
    wait_agreement(&hosts.each_ref());
    assert!(!owned_by("red", &[first, second]), "the third owns a share");
    refused(&leaver.vx(&["cluster", "leave"]), &["1 endpoint", "detach"]);
    leaver.ok(&format!("detach {}", held.name()));
    leaver.ok("cluster leave");
    assert_eq!(leaver.nodes().len(), 1);
    assert_eq!(leaver.networks(), []);
    wait_members(&[first, second]);
    wait_agreement(&[first, second]);
    wait_until("the others own all of it", || owned_by("red", &[first, second]) && owned_by("vni", &[first, second]));
    let its = container(second, "red", &format!("--ip {}", held.ip));
    its.ns.ping(stays.ip);
    // The host can join again, like any new host.
    leaver.join(second);
    wait_members(&hosts.each_ref());
    wait_network("red", &[leaver]);
    container(leaver, "red", "").ns.ping(stays.ip);
}

/// The founder owns ranges that no other host has, and leaves them to the others.
#[test]
fn the_founder_may_leave() {
    need!(root());
    let (_fabric, hosts) = lab();
    hosts[0].ok("cluster leave");
    let rest = [&hosts[1], &hosts[2]];
    wait_members(&rest);
    wait_agreement(&rest);
    wait_until("the others own all of it", || owned_by("red", &rest) && owned_by("vni", &rest));
    hosts[1].ok("network create blue");
    wait_network("blue", &rest);
    let boxes = rest.map(|host| container(host, "red", ""));
    all_ping(&boxes.each_ref());
}

/// No other host knew the network when its host left.
#[test]
fn a_network_outlives_its_host_that_leaves_at_once() {
    need!(root().and_then(|()| tool("nft")));
    let (fabric, hosts) = lab();
    fabric.without_gossip();
    hosts[2].ok("network create late");
    hosts[2].ok("cluster leave");
    fabric.heal();
    wait_network("late", &[&hosts[0], &hosts[1]]);
}

/// The second host has admitted the third, and is gone before the first returns. The third must
/// therefore introduce itself to the first, by stream, as after a change of the datagrams' keys.
#[test]
fn a_host_that_another_does_not_know_introduces_itself() {
    need!(root().and_then(|()| tool("nft")));
    let fabric = Fabric::new();
    let [mut first, mut second]: [Host; 2] = fabric.cluster();
    first.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&second]);
    let old = container(&first, "red", "");
    first.kill_9();
    let third = fabric.host(3);
    third.join(&second);
    let up = |host: &Host, other: &Host| {
        let nodes = host.nodes();
        nodes.iter().any(|n| n.name == other.ns.name() && n.state == NodeState::Up)
    };
    wait_until("the third knows the others", || up(&third, &second) && third.nodes().len() == 3);
    wait_network("red", &[&third]);
    second.kill_9();
    fabric.without_gossip();
    first.restart();
    wait_until("the first knows the third", || first.nodes().iter().any(|n| n.name == third.ns.name()));
    fabric.heal();
    wait_until("they see each other", || up(&first, &third) && up(&third, &first));
    let new = container(&third, "red", "");
    all_ping(&[&old, &new]);
}

#[test]
fn a_dead_node_is_removed_and_its_share_is_free() {
    need!(root());
    let (_fabric, mut hosts) = lab();
    let stays = container(&hosts[0], "red", "");
    let lost = container(&hosts[2], "red", "");
    hosts[0].ok("network create blue");
    wait_network("blue", &hosts.each_ref());
    let lost_too = container(&hosts[2], "blue", "");
    wait_agreement(&hosts.each_ref());
    let name = hosts[2].ns.name().to_owned();
    refused(&hosts[0].vx(&["node", "rm", &name]), &["is up", "cluster leave"]);
    let own = hosts[0].ns.name().to_owned();
    refused(&hosts[0].vx(&["node", "rm", &own]), &[]);
    hosts[2].kill_9();
    let spare = Netns::new("spare");
    // Endpoints of a host that is down are hidden, but their addresses are not free.
    wait_down(&hosts[0], &hosts[2]);
    wait_down(&hosts[1], &hosts[2]);
    let line = format!("attach red --netns {} --ip {}", spare.name(), lost.ip);
    refused(&hosts[0].try_line(&line), &[&lost.ip.to_string()]);
    let output = hosts[1].vx(&["network", "rm", "blue"]);
    refused(&output, &[lost_too.name(), &name, "node rm", "a day"]);
    hosts[1].ok("network prune --force");
    assert_eq!(hosts[1].networks().len(), 2);
    hosts[0].ok(&format!("node rm {name}"));
    wait_until("the network is free", || hosts[1].vx(&["network", "rm", "blue"]).ok());
    {
        let rest = [&hosts[0], &hosts[1]];
        wait_members(&rest);
        wait_agreement(&rest);
        wait_until("the others own all of it", || owned_by("red", &rest));
        let its = container(&hosts[1], "red", &format!("--ip {}", lost.ip));
        stays.ns.ping(its.ip);
    }
    // The removed host comes back, and learns of its removal.
    hosts[2].restart();
    wait_until("it is told", || hosts[2].has_problem("host_removed", &[&own, "`vxmesh cluster leave`"]));
    assert!(hosts[2].ok("status").contains(&format!("by {own}\n    To do: run `vxmesh cluster leave`")));
    let notice = format!("removed from the cluster by {own}: run `vxmesh cluster leave`");
    assert!(hosts[2].ok("node ls").contains(&notice));
    for line in [
        format!("cluster join --token {} {}", hosts[0].token(), hosts[0].vtep),
        format!("attach red --netns {}", spare.name()),
        "network create blue".to_owned(),
        "cluster token".to_owned(),
    ] {
        refused(&hosts[2].try_line(&line), &[&notice]);
    }
    let rest = [&hosts[0], &hosts[1]];
    wait_agreement(&rest);
    assert_eq!(hosts[0].nodes().len(), 2, "{:?}", hosts[0].nodes());
    assert_eq!(hosts[2].status().cluster.up, 1);
    // A removed host can leave without a vote, and may then join as a new one.
    hosts[2].ok(&format!("detach {}", lost.name()));
    hosts[2].ok(&format!("detach {}", lost_too.name()));
    hosts[2].ok("cluster leave");
    hosts[2].join(&hosts[1]);
    wait_members(&hosts.each_ref());
    wait_agreement(&hosts.each_ref());
}

/// While a member answers slowly, a second removal is refused at once, and the first continues.
#[test]
fn one_removal_at_a_time() {
    need!(root());
    let (_fabric, mut hosts) = lab();
    let third = hosts[2].ns.name().to_owned();
    hosts[2].kill_9();
    wait_down(&hosts[0], &hosts[2]);
    let (asked, slow) = (&hosts[0], &hosts[1]);
    // On a busy machine, the slow member may stop for so long that it counts as down, or answers
    // too late. Then the first removal fails, too, and the test tries again.
    let seen = holds_within(CONVERGENCE_WAIT, || {
        wait_until("the slow one is up", || {
            let up = |n: &Node| n.name == slow.ns.name() && n.state == NodeState::Up;
            asked.nodes().iter().any(up)
        });
        kill(slow.pid(), Signal::SIGSTOP).unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        let [second, first] = std::thread::scope(|scope| {
            for _ in 0..2 {
                let (tell, third) = (tell.clone(), &third);
                scope.spawn(move || tell.send(asked.vx(&["node", "rm", third])).unwrap());
            }
            let second = told.recv().unwrap();
            kill(slow.pid(), Signal::SIGCONT).unwrap();
            [second, told.recv().unwrap()]
        });
        refused(&second, &[]);
        let at_once = second.err.contains("another removal is in progress");
        assert!(at_once || !first.ok(), "{first:?} beside {second:?}");
        first.ok()
    });
    assert!(seen, "a second removal is not refused, or the first does not go on");
    wait_members(&[asked, slow]);
}

#[test]
fn no_node_is_removed_while_half_of_the_voters_cannot_be_asked() {
    need!(root().and_then(|()| tool("nft")));
    let (fabric, mut hosts) = lab();
    let kept = container(&hosts[1], "red", "");
    let lost = container(&hosts[2], "red", "");
    wait_agreement(&hosts.each_ref());
    let [second, third] = [&hosts[1], &hosts[2]].map(|h| h.ns.name().to_owned());
    hosts[2].kill_9();
    fabric.cut(&[2]);
    wait_down(&hosts[0], &hosts[2]);
    wait_down(&hosts[0], &hosts[1]);
    refused(&hosts[0].vx(&["node", "rm", &third]), &[&second, "voters must agree"]);
    assert_eq!(hosts[0].nodes().len(), 3);
    fabric.heal();
    let removed = holds_within(CONVERGENCE_WAIT, || hosts[0].vx(&["node", "rm", &third]).ok());
    assert!(removed, "it can be asked again");
    let rest = [&hosts[0], &hosts[1]];
    wait_members(&rest);
    wait_until("the lost host's addresses are reclaimed", || owned_by("red", &rest));
    let its = container(&hosts[0], "red", &format!("--ip {}", lost.ip));
    its.ns.ping(kept.ip);
    assert_ne!(its.ip, ip(1));
}

/// Two of three hosts are lost.
#[test]
fn a_cluster_is_recovered_by_the_last_that_is_left() {
    need!(root());
    let (_fabric, mut hosts) = lab();
    let _boxes = hosts.each_ref().map(|host| container(host, "red", ""));
    refused(&hosts[0].vx(&["cluster", "recover"]), &["nothing to recover"]);
    let [second, third] = [&hosts[1], &hosts[2]].map(|h| h.ns.name().to_owned());
    hosts[2].kill_9();
    wait_until("status warns one loss ahead", || {
        hosts[0].has_problem("voters_away", &[&format!("bring {third} back online")])
    });
    assert!(hosts[0].has_problem("silent_public", &[&format!("`vxmesh node rm {third}`")]));
    hosts[1].kill_9();
    wait_down(&hosts[0], &hosts[1]);
    wait_until("status names the command that works", || {
        hosts[0].has_problem("silent_public", &["`vxmesh cluster recover` on each remaining host", "removes "])
    });
    assert!(!hosts[0].has_problem("*", &["node rm"]));
    let output = hosts[0].try_line(&format!("node rm {second} {third}"));
    refused(&output, &["voters must agree", "cluster recover"]);
    let said = hosts[0].ok("cluster recover");
    assert!(said.contains(&second) && said.contains(&third), "{said}");
    assert_eq!(hosts[0].nodes().len(), 1);
    assert!(owned_by("red", &[&hosts[0]]), "{:?}", capacity(&hosts[0], "red"));
    hosts[0].ok("network create blue");
}
