//! Drains beside a host of the last release.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use serde_json::Value;
use vxmesh::api::Service;

use crate::{host_of, released};
use support::cluster::{container, wait_backends};
use support::fabric::Fabric;
use support::lab::{wait_members, wait_network};
use support::pages::{Call, Page};
use support::{root, wait_until};

#[test]
fn direct_clients_on_a_released_host_are_drained() {
    need!(root());
    let fabric = Fabric::new();
    let old = host_of(&released!(), &fabric, 1);
    let new = fabric.host(2);
    new.join(&old);
    wait_members(&[&old, &new]);
    old.ok("network create red");
    old.ok("service create shop --network red --drain 600");
    wait_network("red", &[&old, &new]);
    let client = container(&old, "red", "");
    let [used, busy, _on_old] = [&new, &new, &old].map(|host| Page::start(host, "red", "shop"));
    wait_backends([&old, &new], "shop", 3);
    wait_until("the client is known", || new.knows(&client.endpoint));

    Call::new(&client.ns, used.ip()).unwrap();
    let began = Instant::now();
    old.ok(&format!("detach {} --drain 2", used.name()));
    assert!(began.elapsed() >= Duration::from_secs(2), "the client may have cached the address");

    let mut held = Call::new(&client.ns, busy.ip()).unwrap();
    old.ok(&format!("detach {} --drain 0", busy.name()));
    assert_eq!(held.wait().unwrap_err().kind(), ErrorKind::ConnectionReset);

    let output = new.try_line(&format!("node drain {}", old.ns.name()));
    let warning = "warning: these services have no ready backend left: shop\n";
    assert!(output.ok() && output.err == warning, "{output:?}");

    // A busy machine may make one detach slow, but a wait for the TTL would make all of them so.
    new.ok("network create blue");
    new.ok("service create blog --network blue --drain 600");
    let client = container(&new, "blue", "");
    let blog: Service = serde_json::from_value(new.api("GET", "/v1/services/blog", &Value::Null).body).unwrap();
    let vip = blog.networks[0].vips[0];
    wait_until("a host without containers on the network delays no detach", || {
        let page = Page::start(&new, "blue", "blog");
        wait_until("the service answers", || Call::new(&client.ns, vip).is_ok());
        let began = Instant::now();
        new.ok(&format!("detach {}", page.name()));
        began.elapsed() < Duration::from_secs(5)
    });
}
