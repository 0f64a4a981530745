//! The data path through a relay.

use super::{can_run, path};
use support::cluster::container;
use support::host::Host;
use support::internet::{Internet, NatKind};
use support::lab::{Family, wait_network};
use support::problems::{wait_named, wait_over};
use support::transfer::Transfer;

#[test]
fn workers_relay_full_packets_up_to_a_limit_that_status_names() {
    need!(can_run());
    let internet = Internet::new(Family::V6);
    let server = Host::start(internet.site(1), internet.address(1, 2), &["--workers=2", "--relay-limit=4mbit"]);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Symmetric));
    let hosts = routers.each_ref().map(|router| router.host(2, &["--behind-nat", "--workers=2"]));
    hosts.iter().for_each(|host| host.join(&server));
    server.ok("network create app --subnet 10.1.0.0/24");
    wait_network("app", &hosts.each_ref());
    let [here, there] = hosts.each_ref().map(|host| container(host, "app", ""));
    here.ns.ping(there.ip);

    // 1500 bytes, less 70 for VXLAN over IPv6, 26 for the seal and 51 for the relay.
    assert!(here.ns.ip("link").contains("mtu 1353"), "{}", here.ns.ip("link"));
    here.ns.run(&format!("ping -c 1 -w 20 -M do -s {} {}", 1353 - 28, there.ip));
    let transfer = Transfer::start(&here.ns, &there.ns, there.ip, 1 << 20);
    let problem = wait_named(&server, "relay_rate", &["--relay-limit"]);
    transfer.finish();
    assert!(server.counter("relayed_bytes") > 1 << 20 && server.drops("relay-limit") > 0);
    assert_eq!(path(&hosts[0], &hosts[1]).relay.as_deref(), Some(server.ns.name()));
    wait_over(&server, &problem);
}
