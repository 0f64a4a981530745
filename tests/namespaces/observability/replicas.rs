//! Compose's replicas on two hosts have the same name, so one of the endpoints is named after its id.

use serde_json::json;

use super::page::{Served, send};
use super::{at, named, wait_flow};
use support::cluster::wait_backends;
use support::fabric::Fabric;
use support::host::Host;
use support::netns::Netns;
use support::{root, tool, wait_until};

/// Two backends `shop-web-1` of the service `web`. The second has a rule, and has connected to the first.
struct ReplicaLab {
    hosts: [Host; 2],
    /// The name of the second replica's endpoint.
    id: String,
    _containers: [Netns; 2],
}

impl ReplicaLab {
    fn start(fabric: &Fabric) -> ReplicaLab {
        let hosts = fabric.cluster::<2>();
        let [here, there] = &hosts;
        there.ok("network create shop");
        there.ok("service create web --network shop");
        wait_until("the service is known", || here.status().services == 1);
        let first = named(&hosts, 0, "shop", "shop-web-1", "--service web");
        let (second, id) = attach_namesake(there, ["shop-web-1", "replica"], Some("web"));
        wait_backends(&hosts, "web", 2);
        there.ok(&format!("policy deny {id} 198.51.100.9"));
        wait_until("the rule is known", || here.ok("policy ls").contains("deny"));

        send(&second, &first, at(here, "shop-web-1", 80), 1000);
        wait_flow(here, "", |flow| flow.source.name == id);
        ReplicaLab { hosts, id, _containers: [first, second] }
    }
}

/// Attaches a container whose name, the first alias, is taken. Returns it and the name of its endpoint.
fn attach_namesake(host: &Host, aliases: [&str; 2], service: Option<&str>) -> (Netns, String) {
    let ns = Netns::new("box");
    // Without a default name, the endpoint gets the names that it would get under Docker.
    let request = json!({
        "network": "shop", "sandbox": {"netns": ns.name()}, "service": service, "default_name": "", "aliases": aliases,
    });
    let attached = host.api("POST", "/v1/endpoints", &request).body;
    (ns, attached["name"].as_str().unwrap_or_else(|| panic!("{attached}")).to_owned())
}

#[test]
fn tables_show_a_replica_by_its_name_and_host_and_json_by_its_id() {
    need!(root().and(tool("curl")));
    let fabric = Fabric::new();
    let ReplicaLab { hosts, id, .. } = &ReplicaLab::start(&fabric);
    let (here, second_host) = (&hosts[0], hosts[1].status().name);

    for command in ["top", "service ps web", "service inspect web --format table", "endpoint ls"] {
        let table = here.ok(command);
        let rows: Vec<&str> = table.lines().filter(|row| row.contains("shop-web-1 ")).collect();
        assert!(rows.len() == 2 && rows.iter().any(|row| row.contains(&second_host)), "{command}: {table}");
    }
    for (host, command) in hosts.iter().flat_map(|host| [(host, "flows"), (host, "policy ls")]) {
        let table = host.ok(command);
        assert!(table.contains(&format!("shop-web-1({second_host})")) && !table.contains(id), "{command}: {table}");
    }
    let state = Served::start(here).get("state");
    assert!(state.contains(&format!(r#""{id}":{{"name":"shop-web-1","host":"{second_host}"}}"#)), "{state}");

    for command in ["top", "service ps web", "endpoint ls", "flows", "policy ls"] {
        let json = here.ok(&format!("{command} --format json"));
        assert!(json.contains(&format!("{id}\"")), "{command}: {json}");
    }

    // Each row of `service ps` ends with a word that selects only its backend.
    for row in here.ok("service ps web").lines().skip(1) {
        here.ok(&format!("service update web --weight {}=7", row.rsplit(' ').next().unwrap()));
    }
    assert_eq!(here.ok("service ps web").matches(" 7 ").count(), 2);
}

#[test]
fn replicas_whose_names_are_too_long_differ_by_their_ids() {
    need!(root());
    let fabric = Fabric::new();
    let [host] = &fabric.cluster::<1>();
    host.ok("network create shop");
    host.ok("service create web --network shop");

    // Of Docker's names for such a replica, only the alias of its Compose service is left, and its container's id.
    let replicas = [["api", "5f0c1d2e3a4b"], ["api", "6a1d2e3f4b5c"]];
    let replicas = replicas.map(|aliases| attach_namesake(host, aliases, Some("web")));

    for command in ["service ps web", "endpoint ls"] {
        let table = host.ok(command);
        assert!(replicas.iter().all(|(_, id)| table.matches(id).count() == 2), "{command}: {table}");
    }
}

mod long {
    use super::*;
    use crate::observability::browser::Browser;
    use crate::observability::page::can_browse;

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_page_shows_a_replica_by_its_name_and_host() {
        need!(can_browse());
        let fabric = Fabric::new();
        let ReplicaLab { hosts, id, .. } = &ReplicaLab::start(&fabric);
        let with_host = format!("shop-web-1 ({})", hosts[1].status().name);
        let served = Served::start(&hosts[0]);
        let browser = Browser::start(&served.ns);
        browser.screen((1280, 900), "light");

        browser.open(&format!("{}#open=web&container={id}", served.url));

        browser.wait_text("#panel h2", "shop-web-1");
        browser.wait_text("#rules", &format!("container:{with_host}"));
        browser.wait_text("#flows", "to shop-web-1:80");
        assert_eq!(browser.text("#workloads").matches("shop-web-1").count(), 2);
        assert!(!browser.text("body").contains(id), "{}", browser.text("body"));
        browser.picture("replicas");

        // Replicas without a service of vxmesh are one workload too.
        let _first = named(hosts, 0, "shop", "shop-job-1", "--alias job");
        let _second = attach_namesake(&hosts[1], ["shop-job-1", "job"], None);
        browser.wait_text("#workloads [data-key='group shop-job']", "2 containers on 2 hosts");
    }
}
