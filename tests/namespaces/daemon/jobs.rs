//! Background work that keeps failing is a problem in `status`, and ends when its cause does.

use std::fs;

use support::cluster::container;
use support::lab::one_host;
use support::netns::{Netns, cable};
use support::pages::{Call, Page};
use support::problems::{wait_named, wait_over};
use support::{root, wait_until};

#[test]
fn a_checkpoint_that_cannot_be_written_is_a_problem() {
    need!(root());
    let host = one_host();
    let obstacle = host.data_dir().join("flows.new");
    fs::create_dir(&obstacle).unwrap();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create shop --network red");
    let (_page, client) = (Page::start(&host, "red", "shop"), container(&host, "red", ""));
    let _flow = Call::new(&client.ns, crate::services::reachability::vip(&host)).unwrap();
    let named = wait_named(&host, "job_fails", &["checkpoint job"]);
    let [problem] = &host.status().problems[..] else { panic!("{:?}", host.status().problems) };
    assert!(problem.kind == "job" && problem.what.contains("flows.new"), "{problem:?}");
    fs::remove_dir(&obstacle).unwrap();
    wait_over(&host, &named);
    assert!(host.data_dir().join("flows").metadata().unwrap().len() > 0);
}

#[test]
fn replies_that_cannot_be_routed_are_a_problem() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let (ns, other) = (Netns::new("box"), Netns::new("other"));
    let rules = || ns.try_run("ip -4 rule").out;
    let before = rules();
    if before.is_empty() {
        return support::skip("the kernel has no policy routing");
    }
    cable(&ns, &other, "vpn0");
    host.attach("red", &ns, "--publish 8080:80");
    wait_until("replies have a rule", || rules() != before);
    ns.ip("link set eth0 down");
    let problem = wait_named(&host, "reply_routes_missing", &[]);
    ns.ip("link set eth0 up");
    wait_over(&host, &problem);
}
