//! The names that `explain`, `ping` and `capture` take.

use super::{Running, named};
use support::fabric::Fabric;
use support::{root, wait_until};

#[test]
fn a_service_stands_for_a_backend_only_where_nothing_is_changed() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<2>();
    let [here, there] = &hosts;
    there.ok("network create blue");
    there.ok("service create web --network blue");
    wait_until("the service is known", || here.status().services == 1);
    let _store = named(&hosts, 0, "blue", "store", "");
    for line in ["explain web store", "ping web", "capture web"] {
        let refusal = here.try_line(line).err;
        assert!(refusal.contains("see `vxmesh service ps web`"), "{line}: {refusal}");
    }

    let _far = named(&hosts, 1, "blue", "web-1", "--service web");
    let choice = "using web-1 for service web";
    wait_until("the backend answers", || here.try_line("ping web").ok());
    assert!(here.try_line("ping web").err.contains(choice));
    let steps = here.try_line("explain web store").out;
    assert!(steps.contains(choice) && steps.contains("web-1 has "), "{steps}");
    let capture = Running::start(&mut here.command(&["capture", "web"]));
    capture.line_with(choice);
    capture.line_with("/web-1/eth0");
    assert!(here.try_line("detach web").err.contains("there is no endpoint"));

    // A backend on this host comes first, and a container's own name before that.
    let _near = named(&hosts, 0, "blue", "web-2", "--service web");
    assert!(here.try_line("ping web").err.contains("using web-2 for"));
    here.ok("network create red");
    let _namesake = named(&hosts, 0, "red", "web", "");
    assert!(here.try_line("ping web").out.contains("endpoint web, "));

    // A service's name comes before the beginning of an id.
    let digits = &here.endpoint("store").id[..6];
    here.ok(&format!("service create {digits} --network blue"));
    assert!(here.try_line(&format!("ping {digits}")).err.contains("has no reachable container"));
}
