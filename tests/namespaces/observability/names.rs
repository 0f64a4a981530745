//! The names that `explain`, `ping` and `capture` take.

use super::{Running, named};
use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::Host;
use support::{root, wait_until};

/// Two hosts, which let each other capture.
fn capturable_cluster(fabric: &Fabric) -> [Host; 2] {
    let start = |number| Host::start(fabric.plug(number), Fabric::vtep(number), &["--remote-capture", "plain"]);
    let hosts = [1, 2].map(start);
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    hosts
}

#[test]
fn a_service_stands_for_a_backend_only_where_nothing_is_changed() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = capturable_cluster(&fabric);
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

#[test]
fn an_alias_selects_its_container_and_never_the_id_of_another() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = capturable_cluster(&fabric);
    let [here, _] = &hosts;
    here.ok("network create shop");
    here.ok("service create front --network shop --alias www");
    let _web = named(&hosts, 0, "shop", "shop-web-1", "--service front");
    let id = here.endpoint("shop-web-1").id;
    let (alias, service, short_id) = (&id[..9], &id[..10], &id[..12]);
    let _db = named(&hosts, 1, "shop", "shop-db-1", &format!("--alias {alias} --alias {short_id}"));
    here.ok(&format!("service create {service} --network shop"));

    let choice = format!("using shop-db-1 for alias {alias}");
    assert!(here.try_line(&format!("ping {alias}")).err.contains(&choice));
    assert!(here.try_line("ping www").err.contains("using shop-web-1 for alias www"));
    let steps = here.try_line(&format!("explain {alias} shop-web-1")).out;
    assert!(steps.contains(&choice) && steps.contains("shop-db-1 has "), "{steps}");
    let capture = Running::start(&mut here.command(&["capture", alias]));
    capture.line_with(&choice);
    capture.line_with("/shop-db-1/eth0");

    for (line, words) in [
        (format!("detach {alias}"), "refers to shop-db-1"),
        (format!("detach {service}"), "which has no containers"),
        ("detach front".to_owned(), "refers to shop-web-1"),
        (format!("endpoint inspect {alias}"), "refers to shop-db-1"),
        (format!("policy deny {alias} any"), "alias of shop-db-1"),
        (format!("service update front --weight {alias}=0"), "has no endpoint"),
    ] {
        let output = here.try_line(&line);
        assert!(!output.ok() && output.err.contains(words), "{line}: {output:?}");
    }

    let stopped = &id[..7];
    drop(named(&hosts, 0, "shop", stopped, "--follow"));
    wait_until("the container has stopped", || here.endpoints().iter().all(|endpoint| endpoint.name != stopped));
    here.ok(&format!("detach {stopped}"));

    for digits in [short_id, &id[..8]] {
        assert!(here.ok(&format!("endpoint inspect {digits}")).contains("shop-web-1"));
    }
}

#[test]
fn an_alias_selects_among_replicas_but_not_among_networks() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<1>();
    let [host] = &hosts;
    for network in ["shop", "proxy", "blog", "other"] {
        host.ok(&format!("network create {network}"));
    }
    let replicas = ["shop-db-1", "shop-db-2"].map(|name| named(&hosts, 0, "shop", name, "--alias db"));
    host.ok(&format!("attach proxy --netns {} --name shop-db-2 --alias db", replicas[1].name()));
    assert!(host.try_line("ping db").err.contains("using shop-db-1 for alias db"));

    let _namesake = named(&hosts, 0, "blog", "blog-db-1", "--alias db");
    for line in ["ping db", "explain db db", "capture db"] {
        let refusal = host.try_line(line).err;
        assert!(refusal.contains("blog-db-1 on blog, shop-db-1 on shop"), "{line}: {refusal}");
    }
    assert!(host.try_line("ping db.blog").err.contains("using blog-db-1 for"));

    let exact = named(&hosts, 0, "other", "db", "");
    assert!(host.try_line("ping db").out.contains("endpoint db, "));
    host.ok("detach db");
    assert!(!exact.has_interface("eth0"));
}
