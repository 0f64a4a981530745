//! The read-only part of Docker's API that containers with the label `vxmesh.docker-api` get at 127.0.0.11:2375.

pub(crate) mod long;
mod same_as_socket;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use support::engines::{self, Host, Underlay};
use support::wait_until;

use self::same_as_socket::CreationTime;
use crate::swarm::eventually;

pub(crate) const RUN: &str = "docker run --detach --stop-signal KILL";
pub(crate) const READER_LABEL: &str = "--label vxmesh.docker-api=read-only";
const API: &str = "http://127.0.0.11:2375/v1.44";

/// Joins the daemons of other hosts to the first one's cluster, and creates the networks `proxy` and `private`.
pub(crate) fn form_cluster(hosts: &[&Host]) {
    let token = hosts[0].run("vxmesh cluster token --quiet");
    for host in &hosts[1..] {
        host.run(&format!("vxmesh cluster join --token {token} {}:7947", hosts[0].address()));
    }
    hosts[0].run("vxmesh network create proxy; vxmesh network create private");
    for host in hosts {
        eventually(host, "docker network inspect proxy private");
    }
}

/// The start of a command that runs in a container's network namespace.
fn inside(container: &str) -> String {
    format!("nsenter --net --target $(docker inspect --format '{{{{.State.Pid}}}}' {container})")
}

/// The answer to a container's GET, if it is a success.
fn get(host: &Host, container: &str, path: &str) -> Option<Value> {
    let output = host.try_run(&format!("{} curl --silent --fail --max-time 20 '{API}{path}'", inside(container)));
    output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
}

/// The names in the first list that a reader gets, sorted.
fn listed(host: &Host, reader: &str) -> Vec<String> {
    let mut list = None;
    wait_until(&format!("{reader} gets a list"), || {
        list = get(host, reader, "/containers/json");
        list.is_some()
    });
    let list = list.unwrap();
    let mut names =
        Vec::from_iter(list.as_array().unwrap().iter().map(|it| it["Names"][0].as_str().unwrap()[1..].to_owned()));
    names.sort();
    names
}

/// Waits until a reader sees the container with this id as unhealthy, or as running without that.
pub(crate) fn wait_unhealthy(host: &Host, reader: &str, id: &str, is_unhealthy: bool) {
    wait_until(&format!("{reader} sees {id} as unhealthy: {is_unhealthy}"), || {
        let state = get(host, reader, &format!("/containers/{id}/json")).map(|found| found["State"].clone());
        state.is_some_and(|it| it["Running"] == true && (it["Health"]["Status"] == "unhealthy") == is_unhealthy)
    });
}

/// The IPv4 addresses that a container gets for a name.
pub(crate) fn resolve(host: &Host, container: &str, name: &str) -> BTreeSet<String> {
    let printed = host.run(&format!("{} dig +short @127.0.0.11 {name}", inside(container)));
    printed.lines().map(str::to_owned).collect()
}

pub(crate) fn wait_resolved(host: &Host, container: &str, name: &str, expected: &[&String]) {
    let expected: BTreeSet<String> = expected.iter().copied().cloned().collect();
    wait_until(&format!("{name} has {expected:?} for {container}"), || resolve(host, container, name) == expected);
}

/// A container's address on `proxy`.
pub(crate) fn address(host: &Host, container: &str) -> String {
    host.run(&format!("docker inspect --format '{{{{.NetworkSettings.Networks.proxy.IPAddress}}}}' {container}"))
}

fn wait_listed(host: &Host, reader: &str, name: &str, is_listed: bool) {
    let what = format!("{name} is listed for {reader}: {is_listed}");
    wait_until(&what, || listed(host, reader).contains(&name.to_owned()) == is_listed);
}

/// Whether a packet from a container reaches a TCP port of 127.0.0.11, and somebody listens there.
fn connects(host: &Host, container: &str, port: &str) -> bool {
    host.try_run(&format!("docker exec {container} nc -w 1 127.0.0.11 {port} -e true")).status.success()
}

/// Starts a reader with an allowlist, for which exactly one port is opened.
fn check_allowlist(host: &Host) {
    host.run(&format!(
        "{RUN} --name jailed --network proxy --label vxmesh.allow=a.test {READER_LABEL} busybox sleep 999"
    ));
    wait_listed(host, "jailed", "jailed", true);

    let of_dockerd = host.run(&format!("{} ss --tcp -Hlnp | grep dockerd | grep -o '11:[0-9]*'", inside("jailed")));
    assert!(!connects(host, "jailed", &of_dockerd["11:".len()..]));

    // Without the label, the port is closed even for a server of the container's own.
    host.run(&format!("{RUN} --name cell --network proxy --label vxmesh.allow=a.test busybox web 2375"));
    eventually(host, "docker exec cell nc -w 1 127.0.0.1 2375 -e true");
    wait_until("the port is closed", || !connects(host, "cell", "2375"));
}

#[test]
fn only_readers_read_and_of_other_hosts_only_what_shares_a_network() {
    need!(engines::can_run().and_then(|()| support::tool("ss")));
    let underlay = Underlay::new();
    let [a, b] = &[1, 2].map(|number| Host::start(&underlay, number));
    [a, b].into_iter().for_each(Host::start_vxmesh);
    form_cluster(&[a, b]);

    let details = "--env PASSWORD=secret --label traefik.http.x=rule --label vxmesh.host=forged --expose 81";
    b.run(&format!("{RUN} --name far --network private {details} busybox web; docker network connect proxy far"));
    b.run(&format!("{RUN} --name vault --network private busybox sleep 999"));
    a.run(&format!("{RUN} --name reader --network proxy --publish 8080:80 {READER_LABEL} busybox sleep 999"));
    a.run(&format!("{RUN} --name typo --network proxy --label vxmesh.dockerapi=read-only busybox sleep 999"));
    a.run(&format!("{RUN} --name on-host --network host {READER_LABEL} busybox sleep 999"));
    a.run("docker commit --change 'LABEL vxmesh.docker-api=read-only' $(docker create --name base busybox) heir");
    a.run(&format!("{RUN} --name heir --network proxy heir sleep 999"));

    let all = ["far", "heir", "on-host", "reader", "typo"];
    wait_until("the reader has all its containers", || listed(a, "reader") == all);
    a.run("docker port reader | grep 8080");

    // The other host's container has only the shared network, under this Docker's id.
    let far = get(a, "reader", "/containers/far/json").unwrap();
    let on_proxy = &b.api("/containers/far/json")["NetworkSettings"]["Networks"]["proxy"];
    let id = &a.api("/networks/proxy")["Id"];
    let networks = json!({ "proxy": { "NetworkID": id, "IPAddress": on_proxy["IPAddress"], "GlobalIPv6Address": "" } });
    assert_eq!(far["NetworkSettings"], json!({ "Networks": networks, "Ports": { "81/tcp": null } }));
    let labels = json!({ "traefik.http.x": "rule", "vxmesh.host": b.run("hostname") });
    assert_eq!(far["Config"], json!({ "Image": "busybox", "Labels": labels }));
    assert_eq!(far["Created"], b.api("/containers/far/json")["Created"]);
    assert!(!far.to_string().contains("secret") && get(a, "reader", "/containers/vault/json").is_none());

    check_allowlist(a);

    a.wait_problem("docker_api_unserved", &["heir", "image"]);
    a.wait_problem("docker_api_unserved", &["on-host", "host's network"]);
    a.wait_problem("label_not_in_force", &["typo", "vxmesh.docker-api"]);
    for container in ["heir", "on-host", "typo"] {
        assert!(!connects(a, container, "2375"), "{container}");
    }

    same_as_socket::check_networks_and_info(a, "reader");
    same_as_socket::start_all_kinds(a);
    same_as_socket::check_containers(a, "reader", CreationTime::Exact);

    a.kill_vxmesh();
    a.start_vxmesh();
    wait_listed(a, "jailed", "far", true);
    same_as_socket::check_containers(a, "reader", CreationTime::WholeSeconds);
    b.run("docker network disconnect proxy far");
    wait_listed(a, "reader", "far", false);
}
