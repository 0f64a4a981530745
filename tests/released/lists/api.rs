//! Routes, fields and metrics, as two daemons with a little of everything show them.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener, TcpStream};

use serde_json::{Value, json};

use super::{lost, record};
use support::cluster::wait_down;
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{wait_members, wait_network};
use support::netns::Netns;
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within, root, wait_until};

/// Maps whose keys are no names of fields.
const ANY_KEY: &[&str] = &["Containers", "Labels", "Options", "labels", "labels_add", "options", "events ->[].fields"];

/// Adds a line for each field. Lists have one element `[]`, and maps one key `{}`.
fn fields(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    let kind = match value {
        // An optional field that has no value.
        Value::Null => return,
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            return items.iter().for_each(|item| fields(&format!("{path}[]"), item, lines));
        }
        // Reasons of dropped frames, if there are any.
        Value::Object(_) if path.ends_with("seal.drops") => return,
        Value::Object(map) => {
            let any_key = ANY_KEY.iter().any(|end| path.ends_with(end));
            for (key, value) in map.iter().filter(|(_, value)| !value.is_null()) {
                let key = if any_key { "{}" } else { key };
                fields(&format!("{path}.{key}"), value, lines);
            }
            return;
        }
    };
    lines.insert(format!("{path} {kind}"));
}

/// Calls a route, and adds its fields. `route` has braces around what is replaced by `names`.
fn call(host: &Host, route: &str, names: &[&str], body: &Value, lines: &mut BTreeSet<String>) {
    let (method, pattern) = route.split_once(' ').unwrap();
    let mut names = names.iter();
    let path = pattern.split('/').map(|part| match part.find('{') {
        Some(at) => format!("{}{}", &part[..at], names.next().unwrap()),
        None => part.to_owned(),
    });
    let path = path.collect::<Vec<_>>().join("/");
    let answer = host.api(method, &path, body);
    assert!((200..300).contains(&answer.status), "{method} {path} {body}: {answer:?}");
    lines.insert(format!("{route} {}", answer.status));
    fields(&format!("{route} <-"), body, lines);
    // The fields about other nodes change over time. The routes for reading are called until all is there.
    let mut shown = answer.body;
    if let Some(map) = shown.as_object_mut().filter(|_| method != "GET") {
        map.remove("nodes");
    }
    // A filter's answer has the fields of all flows, but which flows pass it depends on their order.
    if !pattern.starts_with("/v1/flows?") {
        fields(&format!("{route} ->"), &shown, lines);
    }
}

/// Creates a little of everything, with all fields of the requests.
fn create(hosts: &[Host; 2], sandboxes: &[Netns; 2], lines: &mut BTreeSet<String>) {
    let network = json!({
        "name": "red", "subnets": ["10.1.0.0/24", "fd01::/64"], "gateways": ["10.1.0.254"],
        "ip_range": "10.1.0.64/26", "vni": 7000, "mtu": 1400, "internal": false,
        "options": { "encrypted": "" }, "labels": { "team": "shop" },
    });
    call(&hosts[0], "POST /v1/networks", &[], &network, lines);
    wait_network("red", &[&hosts[1]]);
    let health = json!({ "probe": { "tcp": 80 }, "interval_ms": 1000, "timeout_ms": 500, "retries": 2 });
    let port = |published: u16| {
        let protocol = "tcp";
        json!({ "published": published, "target": 80, "protocol": protocol, "mode": "ingress", "bind": "10.99.0.1" })
    };
    let service = json!({
        "name": "shop", "networks": ["red"], "mode": "vip", "scheduler": "rr", "affinity": 60,
        "health": health, "drain": 1, "aliases": ["store"], "published": [port(8080)],
    });
    call(&hosts[0], "POST /v1/services", &[], &service, lines);
    let update = json!({ "scheduler": "maglev", "drain": 0 });
    call(&hosts[0], "POST /v1/services/{service}/update", &["shop"], &update, lines);
    wait_until("the service is known", || hosts[1].try_line("service inspect shop").ok());
    for (i, (host, sandbox)) in hosts.iter().zip(sandboxes).enumerate() {
        let attach = json!({
            "network": "red", "sandbox": { "netns": sandbox.name() }, "name": format!("box{i}"),
            "ifname": "net0", "ips": [format!("10.1.0.{}", 100 + i)], "mac": format!("02:42:00:00:00:0{i}"),
            "aliases": ["www"], "service": "shop", "weight": 2, "resolv_conf": null,
            "container": "0123abcd", "published": [port(8090 + i as u16)], "follow": true,
            "default_name": "box", "allowed": ["10.1.0.200/32"], "origin": { "engine": "podman", "domain": "shop" },
        });
        call(host, "POST /v1/endpoints", &[], &attach, lines);
    }
    let plain = json!({ "name": "plain", "labels": { "old": "1" } });
    call(&hosts[0], "POST /v1/networks", &[], &plain, lines);
    let update = json!({
        "subnets_add": ["10.2.0.0/24"], "gateways": ["10.2.0.254"],
        "labels_add": { "tier": "1" }, "labels_rm": ["old"],
    });
    call(&hosts[0], "POST /v1/networks/{network}/update", &["plain"], &update, lines);
    let manifest = json!({ "manifest": { "networks": { "plain": { "labels": { "tier": "1" } } } }, "prune": false });
    call(&hosts[0], "POST /v1/manifest/check", &[], &manifest, lines);
    call(&hosts[0], "POST /v1/manifest/apply", &[], &manifest, lines);
    let vtep = ["plain", "10.99.0.77"];
    call(&hosts[0], "PUT /v1/networks/{network}/vteps/{ip}", &vtep, &Value::Null, lines);
}

/// Makes connections of each outcome while a capture runs, and has one of them explained.
fn observe(host: &Host, [client, server]: &[Netns; 2], lines: &mut BTreeSet<String>) {
    let begun = host.api("POST", "/v1/endpoints/box0/capture", &json!({})).body;
    let connect = |to: SocketAddr| client.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT));
    // No endpoint has this address, so the switch drops the packet.
    client.ping_says([10, 1, 0, 33], "-W 1");
    assert!(connect(([10, 1, 0, 101], 81).into()).is_err());
    let capture = json!({ "id": begun["id"] });
    call(host, "POST /v1/endpoints/{endpoint}/capture", &["box0"], &capture, lines);

    let _listeners = [client, server].map(|ns| ns.bind(|| TcpListener::bind(("0.0.0.0", 80))));
    let shop = host.api("GET", "/v1/services/shop", &Value::Null).body;
    let vip = shop["networks"][0]["vips"][0].as_str().unwrap().parse().unwrap();
    wait_until("the service answers", || connect(SocketAddr::new(vip, 80)).is_ok());
    call(host, "POST /v1/explain", &[], &json!({ "from": "box0", "to": "box1:81" }), lines);
    call(host, "POST /v1/explain/ingress", &[], &json!({ "to": ":1" }), lines);
}

/// Creates, reads and removes rules.
fn policy(host: &Host, lines: &mut BTreeSet<String>) {
    let mut call = |route: &str, names: &[&str], body: Value| call(host, route, names, &body, lines);
    let rules = json!([{ "action": "allow", "direction": "egress", "target": "pypi.org", "dry_run": true }]);
    call("POST /v1/policy/networks", &[], json!({ "network": { "name": "ruled" }, "rules": rules }));
    let sandbox = Netns::new("ruled");
    let endpoint = json!({ "network": "ruled", "sandbox": { "netns": sandbox.name() }, "name": "agent" });
    call("POST /v1/policy/endpoints", &[], json!({ "endpoint": endpoint, "labels": { "a": "b" }, "rules": rules }));
    call("GET /v1/policy", &[], Value::Null);
    call("GET /v1/policy/suggestions?subject={subject}", &["agent"], Value::Null);
    call("POST /v1/policy/check", &[], json!({ "subject": "agent", "target": "pypi.org", "direction": "egress" }));
    call("POST /v1/endpoints/{endpoint}/hosts", &["agent"], json!({ "names": { "pypi.org": ["203.0.113.5"] } }));
    call("POST /v1/endpoints/{endpoint}/flush", &["agent"], Value::Null);
    let add = json!([{ "action": "deny", "target": "private" }]);
    call("POST /v1/policy", &[], json!({ "subject": "agent", "add": add, "remove": ["pypi.org"], "replace": false }));
    call("DELETE /v1/endpoints/{endpoint}", &["agent"], Value::Null);
    call("GET /v1/policy/labels", &[], Value::Null);
    call("DELETE /v1/networks/{network}", &["ruled"], Value::Null);
}

/// Returns the method and path of each route in the source of the daemon's router, since axum cannot list them.
fn routes_of_router() -> BTreeSet<String> {
    let source = include_str!("../../../src/daemon/server/mod.rs");
    let mut routes = BTreeSet::new();
    for route in source.split(".route(").skip(1) {
        let (path, handlers) = route.trim_start()[1..].split_once('"').unwrap();
        let handlers = handlers.split(".fallback(").next().unwrap();
        let methods = ["get", "post", "put", "patch", "delete"].into_iter();
        let methods = methods.filter(|method| handlers.contains(&format!("{method}(")));
        routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    routes
}

/// Reads everything from the first host.
fn read(host: &Host, other: &str, lines: &mut BTreeSet<String>) {
    let mut get = |route: &str, names: &[&str]| call(host, route, names, &Value::Null, lines);
    for route in [
        "status",
        "events",
        "networks",
        "endpoints",
        "services",
        "cluster",
        "cluster/status",
        "cluster/token",
        "config",
        "manifest",
        "nodes",
        "traffic",
        "flows",
        "dns/queries",
    ] {
        get(&format!("GET /v1/{route}"), &[]);
    }
    get("GET /v1/networks/{network}", &["red"]);
    get("GET /v1/networks/{network}/vteps", &["plain"]);
    get("GET /v1/endpoints/{endpoint}", &["box0"]);
    get("GET /v1/endpoints?network={network}", &["red"]);
    get("GET /v1/endpoints?here={bool}", &["true"]);
    get("GET /v1/endpoints/{endpoint}/ping", &["box1"]);
    get("GET /v1/flows?from={name}", &["box0"]);
    get("GET /v1/flows?to={name}", &["box1"]);
    get("GET /v1/flows?refused={bool}", &["true"]);
    get("GET /v1/flows?last={number}", &["1"]);
    get("GET /v1/names/{name}", &["box0"]);
    get("GET /v1/services/{service}", &["shop"]);
    get("GET /v1/nodes/{node}", &[other]);
    get("GET /v1/nodes/{node}/ping", &[other]);
    get("GET /v1/nodes/{node}/events", &[other]);
    fields("error", &host.api("GET", "/v1/networks/none", &Value::Null).body, lines);
}

/// Removes everything again.
fn remove(hosts: &[Host; 2], lines: &mut BTreeSet<String>) {
    let host = &hosts[0];
    let mut call = |route: &str, names: &[&str], body: Value| call(host, route, names, &body, lines);
    call("POST /v1/networks/{network}/verify", &["red"], json!({ "node": hosts[1].ns.name() }));
    call("POST /v1/containers/drain", &[], json!({ "containers": ["box0"], "drain": 0, "force": true }));
    call("POST /v1/containers/undrain", &[], json!({ "containers": ["box0"] }));
    call("POST /v1/nodes/{node}/drain", &[host.ns.name()], json!({ "drain": 0 }));
    call("POST /v1/nodes/{node}/update", &[host.ns.name()], json!({ "drained": false }));
    call("DELETE /v1/networks/{network}/vteps/{ip}", &["plain", "10.99.0.77"], Value::Null);
    call("DELETE /v1/endpoints/{endpoint}", &["box0"], Value::Null);
    call("DELETE /v1/endpoints/{endpoint}?drain={seconds}", &["box1", "0"], Value::Null);
    call("DELETE /v1/services/{service}", &["shop"], Value::Null);
    wait_until("the network is not in use", || hosts[1].endpoints().is_empty() && host.endpoints().is_empty());
    call("DELETE /v1/networks/{network}", &["red"], Value::Null);
    call("POST /v1/networks/prune", &[], Value::Null);
    call("POST /v1/cluster/token/rotate", &[], Value::Null);
    call("POST /v1/cluster/key/rotate", &[], Value::Null);
}

/// Lets a host remove a node that is lost, and then go on without the last other one.
fn recover(fabric: &Fabric, lines: &mut BTreeSet<String>) {
    let [host, mut second, mut third] = [3, 4, 5].map(|number| fabric.host(number));
    [&second, &third].iter().for_each(|other| other.join(&host));
    wait_members(&[&host, &second, &third]);
    third.kill_9();
    wait_down(&host, &third);
    wait_down(&second, &third);
    call(&host, "DELETE /v1/nodes/{node}", &[third.ns.name()], &Value::Null, lines);
    second.kill_9();
    wait_down(&host, &second);
    call(&host, "POST /v1/cluster/recover", &[], &Value::Null, lines);
}

/// Returns each metric on the page, with the names of its labels.
fn metrics(page: &str) -> BTreeSet<String> {
    let series = page.lines().filter(|line| !line.starts_with('#'));
    let line = |series: &str| {
        let (name, rest) = series.split_once(['{', ' ']).unwrap();
        let labels = rest.split_once('}').map_or("", |(labels, _)| labels);
        let keys = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0.trim().to_owned()));
        std::iter::once(name.to_owned()).chain(keys).collect::<Vec<_>>().join(" ")
    };
    series.map(line).collect()
}

#[test]
fn routes_fields_and_metrics_of_the_last_release_are_still_there() {
    need!(root());
    let fabric = Fabric::new();
    let hosts =
        [1, 2].map(|number| Host::start(fabric.plug(number), Fabric::vtep(number), &["--container-metrics", "10"]));
    // Only a host without problems has `vxmesh_problems` without a label, and the service below is unhealthy.
    let mut series = metrics(&hosts[0].metrics());
    let mut lines = BTreeSet::new();
    let pools = json!({ "default_addr_pool": ["10.32.0.0/12"], "default_addr_pool_mask_length": 26 });
    call(&hosts[0], "POST /v1/cluster/init", &[], &pools, &mut lines);
    let join = json!({ "token": hosts[0].token(), "hosts": ["10.99.0.1"] });
    call(&hosts[1], "POST /v1/cluster/join", &[], &join, &mut lines);
    call(&hosts[0], "POST /v1/cluster/invite", &[], &json!({ "host": "10.99.0.2" }), &mut lines);
    let sandboxes = [0, 1].map(|_| Netns::new("box"));
    create(&hosts, &sandboxes, &mut lines);
    sandboxes[0].ping([10, 1, 0, 101]);
    observe(&hosts[0], &sandboxes, &mut lines);

    // Some fields, such as the time of a round trip, come later than others.
    let other = hosts[1].ns.name();
    let is_new = crate::is_recording();
    holds_within(if is_new { CONVERGENCE_WAIT / 4 } else { CONVERGENCE_WAIT }, || {
        read(&hosts[0], other, &mut lines);
        series.extend(metrics(&hosts[0].metrics()));
        let is_awaited = |line: &String| line.contains("GET ") && !line.contains("/v1/policy");
        !is_new && !lost("api", &lines).iter().any(is_awaited) && lost("metrics", &series).is_empty()
    });
    policy(&hosts[0], &mut lines);
    remove(&hosts, &mut lines);
    call(&hosts[1], "POST /v1/cluster/leave", &[], &json!({ "force": true }), &mut lines);
    recover(&fabric, &mut lines);

    // `Host::metrics` calls the page for Prometheus.
    let called = |route: &String| {
        route == "GET /metrics"
            || lines.iter().any(|line| [" ", "?"].iter().any(|next| line.starts_with(&format!("{route}{next}"))))
    };
    let routes = routes_of_router();
    assert!(routes.len() > 35, "the router is not understood: {routes:#?}");
    let forgotten: Vec<_> = routes.iter().filter(|route| !called(route)).collect();
    assert!(forgotten.is_empty(), "call these routes here, too: {forgotten:#?}");
    for (list, today) in [("api", &lines), ("metrics", &series)] {
        record(list, today);
        let lost = lost(list, today);
        assert!(lost.is_empty(), "{list}: {lost:#?}");
    }
}
