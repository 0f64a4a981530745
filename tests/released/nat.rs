//! Hosts behind NAT, beside a public host of a release.

use crate::common::cluster::container;
use crate::common::host::Host;
use crate::common::internet::{Internet, NatKind};
use crate::common::lab::{Family, wait_network};
use crate::common::problems::wait_named;
use crate::common::tool;
use crate::{for_each_release, released};

for_each_release!(forwarded_ports_work_and_a_missing_option_is_named);

fn forwarded_ports_work_and_a_missing_option_is_named(version: &str) {
    need!(tool("nft"));
    let program = released!(version);
    let internet = Internet::new(Family::V4);
    let old = Host::start_program(&program, internet.site(1), internet.address(1, 2), &[], None);
    let routers = [2, 3].map(|site| internet.router(site, NatKind::Cloud));
    let cloud = routers[0].forwarded_host();
    cloud.join(&old);
    old.ok("network create app");
    wait_network("app", &[&cloud]);
    let [here, there] = [&old, &cloud].map(|host| container(host, "app", ""));
    here.ns.ping(there.ip);

    let untold = routers[1].host(2, &[]);
    let joined = untold.try_line(&format!("cluster join --token {} {}", old.token(), old.vtep));
    assert!(joined.ok() && joined.err.contains("behind NAT"), "{joined:?}");
    wait_named(&untold, "behind NAT");
}
