//! Commands and options that users know from Docker.

use serde_json::{Value, json};

use crate::answers::{endpoint, network, status};
use crate::fake::{FakeDaemon, Request};
use crate::services::service;
use crate::{err, ok, run, run_at, text};

/// Runs a command line that must succeed. Returns its output and its requests.
fn ask(line: &str, answers: impl IntoIterator<Item = Value>) -> (String, Vec<Request>) {
    let daemon = FakeDaemon::start(answers.into_iter().map(|answer| (200, answer)));
    let output = run_at(&daemon, &line.split(' ').collect::<Vec<_>>());
    (ok(&output).to_owned(), daemon.requests())
}

fn on_eth0() -> Value {
    let local = json!({"sandbox": {"netns": "/run/netns/box1"}, "ifname": "eth0", "tap": "fast"});
    endpoint("box1", json!({ "local": local }))
}

#[test]
fn driver_and_attachable_change_nothing() {
    let (_, requests) = ask("network create -d overlay --attachable web", [network("web")]);
    assert_eq!(requests[0].body, json!({"name": "web"}));
}

#[test]
fn ipv6_adds_a_subnet_of_its_own() {
    let (_, requests) = ask("network create --ipv6 web", [network("web")]);
    assert_eq!(requests[0].body, json!({"network": {"name": "web"}, "ipv6": true}));
}

#[test]
fn connect_leaves_the_interfaces_name_to_the_daemon() {
    let line = "network connect --alias db --ip6 fd00::7 blue box1";
    let (_, requests) = ask(line, [on_eth0()]);
    let expected = json!({
        "network": "blue", "sandbox": {"netns": "box1"}, "ips": ["fd00::7"], "aliases": ["db"],
    });
    assert_eq!(requests[0].body, expected);
}

#[test]
fn disconnect_leaves_one_network() {
    let (printed, requests) = ask("network disconnect -f web box1", [json!([on_eth0()]), json!({})]);
    assert_eq!(printed, "box1\n");
    assert_eq!(requests[0].line, "GET /v1/endpoints?network=web&netns=box1&here=true");
    assert_eq!(requests[1].line, format!("DELETE /v1/endpoints/{}?drain=0", "fe".repeat(32)));

    let daemon = FakeDaemon::start([(200, json!([]))]);
    let output = run_at(&daemon, &["network", "disconnect", "web", "box1"]);
    assert!(err(&output, 1).contains("box1 is not connected to network web"));
}

#[test]
fn filters_with_one_key_are_alternatives_except_labels() {
    let labelled = |name, labels| {
        let mut network = network(name);
        network["Labels"] = labels;
        network
    };
    let networks = json!([
        labelled("web", json!({"team": "shop", "tier": "1"})),
        labelled("web-2", json!({"team": "video"})),
        network("db"),
    ]);
    for (filters, names) in [
        ("-f name=web", "web\nweb-2\n"),
        ("-f name=-2 --filter name=db", "web-2\ndb\n"),
        ("-f name=db -f label=team", ""),
        ("-f label=team -f label=tier", "web\n"),
        ("-f label=team=video", "web-2\n"),
        ("-f driver=overlay -f id=0123 -f name=db", "db\n"),
        ("-f driver=bridge", ""),
    ] {
        let line = format!("network ls {filters} --format {{{{.Name}}}}");
        assert_eq!(ask(&line, [networks.clone()]).0, names, "{filters}");
    }
    let daemon = FakeDaemon::start([(200, json!([]))]);
    let output = run_at(&daemon, &["node", "ls", "-f", "label=x"]);
    assert_eq!(
        err(&output, 1),
        "vxmesh: unknown filter \"label\": use one of name, id, state, availability, role, version\n"
    );
}

#[test]
fn nodes_and_endpoints_have_filters_of_their_own() {
    let mut nodes = crate::cluster::nodes();
    (nodes[1]["drained"], nodes[2]["votes"], nodes[2]["version"]) = (json!(true), json!(false), json!("0.10.2"));
    for (filters, names) in [
        ("-f state=down -f state=unknown", "host-b\nhost-c\n"),
        ("-f availability=drain", "host-b\n"),
        ("-f availability=active -f role=manager", "host-a\n"),
        ("-f role=worker", "host-c\n"),
        ("-f version=0.1", "host-a\nhost-b\n"),
    ] {
        assert_eq!(ask(&format!("node ls {filters} --format {{{{.Name}}}}"), [nodes.clone()]).0, names, "{filters}");
    }
    let mut remote = endpoint("box2", json!({"remote": {"vtep": "192.0.2.2", "node": "host-b"}}));
    (remote["addresses"], remote["container"]) = (json!(["172.16.0.2/24"]), json!("0123abcd"));
    for (filter, names) in [
        ("node=host-b", "box2\n"),
        ("node=host-a", "box1\n"),
        ("node=self", "box1\n"),
        ("ip=172.16.0.2", "box2\n"),
        ("ip=172.16.0.0/12", "box2\n"),
        ("container=0123", "box2\n"),
    ] {
        let answers = filter.starts_with("node=host").then(|| nodes.clone()).into_iter();
        let answers = answers.chain([json!([on_eth0(), remote])]);
        assert_eq!(ask(&format!("endpoint ls -f {filter} --format {{{{.Name}}}}"), answers).0, names, "{filter}");
    }
    let output = run_at(&FakeDaemon::start([(200, nodes)]), &["node", "ls", "-f", "state=dwon"]);
    assert_eq!(err(&output, 1), "vxmesh: unknown state \"dwon\": use one of up, down, away, unknown, removed\n");
}

#[test]
fn filters_apply_to_tables_and_ids() {
    let services = || [json!([service("shop"), service("mail")])];
    let (table, _) = ask("service ls -f name=mail -f network=db", services());
    assert!(table.contains("mail") && !table.contains("shop"), "{table}");
    assert_eq!(ask("service ls -q -f network=none", services()).0, "");
    assert_eq!(ask("endpoint ls -q -f network=web", [json!([on_eth0()])]).0, "fefefefefefe\n");
    assert_eq!(ask("endpoint ls -q -f service=shop", [json!([on_eth0()])]).0, "");
}

#[test]
fn inspect_takes_a_template() {
    let line = r"network inspect web db -f {{.Name}}\t{{.VNI}}";
    assert_eq!(ask(line, [network("web"), network("db")]).0, "web\t4096\ndb\t4096\n");
}

#[test]
fn a_service_is_named_by_an_option_and_has_no_image() {
    let (_, requests) = ask("service create --name shop --network web", [service("shop")]);
    assert_eq!(requests[0].body["name"], "shop");
    let output = run(&["service", "create", "--name", "shop", "--network", "web", "nginx"]);
    assert!(err(&output, 1).contains("does not start containers: omit \"nginx\""));
}

#[test]
fn service_ps_lists_backends() {
    let (table, _) = ask("service ps shop", [service("shop")]);
    assert!(table.starts_with("NAME   NETWORK") && table.lines().count() == 4, "{table}");
    assert!(table.lines().next().unwrap().ends_with("ENDPOINT ID"), "{table}");
    let (names, _) = ask("service ps shop --format {{.Name}}", [service("shop")]);
    assert_eq!(names, "box1\nbox2\nbox3\n");
}

#[test]
fn version_shows_both_sides_and_info_is_status() {
    let own = env!("CARGO_PKG_VERSION");
    let line = "version --format {{.Client.Version}},{{.Server.Version}}";
    assert_eq!(ask(line, [status()]).0, format!("{own},0.1.0\n"));
    assert_eq!(ask("info", [status()]).0, ask("status", [status()]).0);

    let output = run(&["version", "--socket", "/nonexistent/socket"]);
    assert_eq!(text(&output.stdout), format!("Client   {own}\n"));
    assert_eq!(output.status.code(), Some(1));
}
