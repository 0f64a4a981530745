//! 1:1 NAT: `--advertise PUBLIC --listen INTERFACE`, and what a host is told that lacks the options.

use std::net::{SocketAddr, TcpListener, TcpStream};

use super::{assert_leads_to, can_run, restart_with, try_join, wait_ok};
use support::SHORT_WAIT;
use support::cluster::{container, wait_settled};
use support::internet::{Internet, NatKind};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::problems::wait_named;

fn hosts_with_the_same_private_address_are_members(family: Family) {
    need!(can_run());
    let internet = Internet::new(family);
    let routers = [1, 2].map(|site| internet.router(site, NatKind::Cloud));
    let [mut first, second] = routers.each_ref().map(|router| router.forwarded_host());
    first.vtep = routers[0].public;
    assert!(first.ok("cluster token").contains(&first.vtep.to_string()));
    let joined = try_join(&second, &first);
    assert!(joined.ok() && !joined.err.contains("NAT"), "{joined:?}");
    wait_settled(&[&first, &second]);
    let underlay = second.status().underlay;
    assert_eq!((underlay.vtep, underlay.local_address), (routers[1].public, Some(routers[1].private(2))));

    first.ok("network create app --subnet 10.1.0.0/24");
    wait_network("app", &[&second]);
    let at = SocketAddr::new(first.vtep, 8080);
    let (server, client) = (container(&first, "app", &format!("--publish {at}:80")), container(&second, "app", ""));
    client.ns.ping(server.ip);
    assert_leads_to(&internet.site(3), at, &server);
    wait_ok(&[&first, &second]);

    if family == Family::V4 {
        // A router that sends its own host's connections back would let containers reach the host's programs.
        let rule = format!("nft add rule ip nat pre ip daddr {} dnat to {}", first.vtep, routers[0].private(2));
        routers[0].ns.run(&rule);
        routers[0].ns.run("nft add rule ip nat post iif lan oif lan masquerade");
        let _program = first.ns.bind(|| TcpListener::bind("0.0.0.0:2222"));
        let connect = || TcpStream::connect_timeout(&(first.vtep, 2222).into(), SHORT_WAIT);
        first.ns.enter(connect).unwrap();
        assert!(server.ns.enter(connect).is_err());
    }
}

#[test]
fn hosts_behind_one_to_one_nat_are_members() {
    hosts_with_the_same_private_address_are_members(Family::V4);
}

#[test]
fn hosts_behind_one_to_one_nat_are_members_with_ipv6() {
    hosts_with_the_same_private_address_are_members(Family::V6);
}

#[test]
fn a_host_without_the_options_is_told_by_the_join_and_by_status() {
    need!(can_run());
    let internet = Internet::new(Family::V4);
    let (server, router) = (internet.host(1), internet.router(2, NatKind::Cloud));
    let mut host = router.host(2, &["--advertise", "198.18.2.2"]);
    wait_named(&host, "address_missing", &["--listen"]);
    restart_with(&mut host, &[]);
    let options = "--advertise 198.18.2.2 --listen 192.168.1.2";
    let refused = try_join(&host, &server);
    assert!(!refused.ok() && refused.err.contains("this host is behind NAT") && refused.err.contains(options));

    restart_with(&mut host, &["--advertise", "198.18.2.2", "--listen", UNDERLAY]);
    host.join(&server);
    wait_members(&[&server, &host]);
    restart_with(&mut host, &[]);
    wait_named(&host, "unreached_*", &[options]);
    assert!(!host.has_problem("*", &["node rm"]));
}
