//! Today's daemon starts on the states of hosts that served Docker with 0.8, 0.9 and 0.10.
//!
//! Each archive has a stand-in for that host's dockerd, `dockerd.py`, with dockerd's networks and containers.
//!
//! Under 0.8, Compose had created each of four networks again, while a container on the absent host h1 kept the older
//! one in the cluster:
//!
//! | network | what became of it |
//! | --- | --- |
//! | `shop_default` | it is adopted |
//! | `mail_default` | it is adopted, and its file has a rule that `vxmesh policy` had added before |
//! | `blog_default` | it is encrypted, unlike the older one, and stays on this host |
//! | `wiki_default` | the same, but it was created in the Docker context, so no container may start on it |
//!
//! The state of 0.9 was recorded while dockerd was starting. Its containers are on the network `blue`:
//!
//! | container | what is stored of it |
//! | --- | --- |
//! | `own`, `heir` | whether its label `vxmesh.allow` is its image's, as that of `heir` is; both images are removed |
//! | `plain` | that it is plain |
//! | `pair` | that it is plain, and also on the network `inner`, which has a rule |
//! | `refused` | dockerd's error, with vxmesh's promise to start it again |
//! | `kept`, `lost`, `doubt` | they run, and the loss of Docker's bridge was averted, is due to `own`, or is suspected |
//!
//! The state of 0.10 has only stopped containers, and services without backends:
//!
//! | object | what is stored of it |
//! | --- | --- |
//! | containers `reader`, `heir` | that `vxmesh.docker-api` is the first one's own label; both images are removed |
//! | networks `green`, `six` | both are dual-stack; Docker has created `six`, with a /64 that nobody has named |
//! | service `db` | ports that are bound to an address, an interface or one address family |
//! | services `site`, `shop` | ingress rules with subnets of both families; only `shop` is on a dual-stack network |

use std::process::Output;

use serde_json::{Value, json};

use crate::recorded;
use crate::states::Files;
use support::engines::{Host, Underlay};
use support::{root, tool, wait_until};

/// Unpacks `$ARCHIVE`, and starts the stand-in. `$RUNNING` names the containers that ran.
const RESTORE: &str = r#"
cd /var/lib
tar --extract --gzip --strip-components 1 --file "$ARCHIVE"
cat machine-id >/etc/machine-id
# A running container keeps its endpoint if its namespace seems to be only out of sight.
boot="$(cat /proc/sys/kernel/random/boot_id) $(stat --dereference --format %i /proc/self/ns/net)"
devices=$(for name in $RUNNING; do echo "\"/run/netns/bar-$name\": 0"; done | paste -sd ,)
echo "{\"boot\": \"$boot\", \"devices\": {$devices}}" >data/netns-paths
mkdir -p /run/docker/plugins
/usr/bin/python3 dockerd.py /run/docker.sock dockerd.json >/var/log/stand-in.log 2>&1 &
"#;
/// While this file exists, the stand-in is starting, and lists nothing.
const STARTING: &str = "/run/docker.sock.starting";

fn can_run() -> Result<(), String> {
    root()?;
    ["/usr/bin/python3", "busybox", "curl"].into_iter().try_for_each(tool)
}

/// The recorded host with this number, whose daemon does not run yet.
fn restored_host(version: &str, number: u8, running: &str) -> Host {
    let host = Host::without_engine(&Underlay::new(), number);
    host.run(&format!("RUNNING='{running}' ARCHIVE={}{RESTORE}", recorded(version, "state.tar.gz").display()));
    wait_until("the stand-in answers", || call_docker(&host, "GET", "_ping", &json!({})).status.success());
    host
}

/// The recorded host of 0.9 with today's daemon, while dockerd is starting.
fn booting_host_of_0_9() -> Host {
    let host = restored_host("0.9", 1, "kept lost doubt");
    host.run(&format!("ip link add docker0 type bridge; touch {STARTING}"));
    start_daemon(&host, "h1");
    host
}

fn start_daemon(host: &Host, name: &str) {
    let options = format!("--docker --name {name} --data-dir /var/lib/data --advertise {}", host.address());
    host.start_daemon(&options);
}

/// Calls dockerd's API. After a refusal, the output has dockerd's message.
fn call_docker(host: &Host, method: &str, path: &str, body: &Value) -> Output {
    let curl = "curl --silent --fail-with-body --unix-socket /run/docker.sock";
    host.try_run(&format!("{curl} --request {method} --data '{body}' http://docker/{path}"))
}

/// Starts a stopped container, or returns why dockerd cannot.
fn start_container(host: &Host, name: &str) -> Result<(), String> {
    host.run(&format!("ip netns add bar-{name}"));
    let output = call_docker(host, "POST", &format!("containers/{name}/start"), &json!({}));
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stdout).into_owned()) }
}

/// The daemon only logs what it cannot read or restore. The problems about networks that differ say "cannot reach".
fn assert_all_was_restored(host: &Host) {
    host.run("! grep --invert-match 'cannot reach' /var/log/vxmesh.log | grep 'cannot re'");
}

fn address_of(host: &Host, container: &str) -> String {
    host.run(&format!("ip -n bar-{container} -4 -brief address show eth0 | awk '{{ print $3 }}'"))
}

#[test]
fn a_docker_host_of_0_8_goes_on_whole() {
    need!(can_run());
    let host = &restored_host("0.8", 2, "live");
    start_daemon(host, "h2");

    Files::of("0.8")[0].wait_same_output(|line| host.run(&format!("vxmesh {line}")) + "\n", str::to_owned);
    assert_all_was_restored(host);

    // `live` has waited for this service, and has its name as an alias.
    host.run("vxmesh service create later --network blue; vxmesh service ps later | grep -w live");

    // Both have the label of the service `web`, and have lost their images. That of `heir` had given it the label.
    start_container(host, "own").unwrap();
    start_container(host, "heir").unwrap();
    host.wait_problem("label_image_removed", &["heir"]);
    wait_until("`own` is a backend", || host.run("vxmesh service ps web").contains("own "));
    host.run("! vxmesh service ps web | grep heir");
}

#[test]
fn networks_that_compose_has_recreated_under_0_8_stay_adopted_or_apart() {
    need!(can_run());
    let host = &restored_host("0.8", 2, "live");
    host.run(&format!("touch {STARTING}"));
    start_daemon(host, "h2");

    // At a boot, only the daemon's own tables tell which network is which.
    // dockerd knows `shop_default` as 10.113.4.0/24.
    start_container(host, "shop-app").unwrap();
    assert!(address_of(host, "shop-app").starts_with("10.113.0."));
    start_container(host, "blog-app").unwrap();
    assert!(address_of(host, "blog-app").starts_with("10.113.6."));

    host.run(&format!("rm {STARTING}"));
    host.wait_problem("network_differs", &["blog_default"]);
    let refusal = start_container(host, "wiki-app").unwrap_err();
    assert!(refusal.contains("is not encrypted"), "{refusal}");

    // Deleting the rule from the file is noticed, because the daemon has stored that the file had it.
    let without_rule = json!({ "Name": "mail_default", "Labels": { "com.docker.compose.project": "mail" } });
    assert!(call_docker(host, "DELETE", "networks/mail_default", &json!({})).status.success());
    assert!(call_docker(host, "POST", "networks/create", &without_rule).status.success());
    host.wait_problem("network_differs", &["mail_default", "any:25"]);
}

#[test]
fn a_docker_host_of_0_9_goes_on_whole() {
    need!(can_run());
    let host = &booting_host_of_0_9();
    let has_note = |words: &str| host.run("vxmesh status --format json || true").contains(words);

    Files::of("0.9")[0].wait_same_output(|line| host.run(&format!("vxmesh {line}")) + "\n", str::to_owned);
    assert_all_was_restored(host);
    assert!(has_note("\"lost started without Docker's bridge because container own"));

    host.run(&format!("ip netns add bar-refused; rm {STARTING}"));
    wait_until("the suspected loss is confirmed", || has_note("\"doubt, lost started without Docker's bridge"));
    wait_until("the promised start is made", || host.api("/containers/refused/json")["State"]["Running"] == true);

    // Without the images, only the daemon's own table tells whose label each has.
    start_container(host, "own").unwrap();
    start_container(host, "heir").unwrap();
    host.wait_problem("label_of_image", &["heir", "vxmesh.allow"]);
    wait_until("`own` has its rule", || host.run("vxmesh policy ls own || true").contains("11434"));
    host.run("! vxmesh policy ls heir | grep 11434");
}

#[test]
fn only_containers_that_0_9_has_stored_as_plain_get_dockers_bridge_at_a_boot() {
    need!(can_run());
    let host = &booting_host_of_0_9();

    for (name, gets_bridge) in [("plain", true), ("pair", false), ("own", false)] {
        start_container(host, name).unwrap();
        let route = host.run(&format!("ip -n bar-{name} route show default"));
        assert_eq!(route.contains("bridge0"), gets_bridge, "{name}: {route}");
    }
}

/// The recorded host of 0.10 with today's daemon. One of its ports is bound to the interface `u0`.
fn host_of_0_10() -> Host {
    let host = restored_host("0.10", 1, "");
    host.run("ip link add docker0 type bridge; ip link add u0 type bridge; ip link set u0 up");
    host.run("ip address add 198.51.100.1/24 dev u0");
    start_daemon(&host, "h1");
    host
}

#[test]
fn a_docker_host_of_0_10_goes_on_whole() {
    need!(can_run());
    let host = &host_of_0_10();

    Files::of("0.10")[0].wait_same_output(|line| host.run(&format!("vxmesh {line}")) + "\n", str::to_owned);
    assert_all_was_restored(host);

    assert_only_own_label_makes_a_reader(host);
    assert_both_families_work(host);
    assert_ports_are_bound_and_ruled(host);
}

/// Without the images, only the daemon's own table tells whose label each container has.
fn assert_only_own_label_makes_a_reader(host: &Host) {
    start_container(host, "reader").unwrap();
    start_container(host, "heir").unwrap();

    let reads = |name: &str| {
        let curl = "curl --silent --fail --noproxy '*' --max-time 5 http://127.0.0.11:2375/containers/json";
        host.try_run(&format!("ip -n bar-{name} link set lo up; ip netns exec bar-{name} {curl}")).status.success()
    };
    wait_until("`reader` reads Docker's API", || reads("reader"));
    host.wait_problem("docker_api_unserved", &["heir"]);
    assert!(!reads("heir"));
}

/// The stand-in gives its containers no IPv6 address, so this attaches namespaces.
fn assert_both_families_work(host: &Host) {
    for (network, subnet) in [("green", "fdbd:8c2c:6c81:4186:"), ("six", "fdaf:d11b:187f:7ea5:")] {
        host.run(&format!("ip netns add {network}; vxmesh attach {network} --netns {network}"));
        let addresses = host.run(&format!("ip -n {network} -brief address show eth0"));
        assert!(addresses.contains(" 10.93.") && addresses.contains(subnet), "{network}: {addresses}");
        let ping = format!("ip netns exec {network} busybox ping -c 1 -W 1 {subnet}:1");
        wait_until("the IPv6 gateway answers", || host.try_run(&ping).status.success());
    }
}

fn assert_ports_are_bound_and_ruled(host: &Host) {
    for (service, network) in [("db", "blue"), ("site", "blue"), ("shop", "green")] {
        let name = format!("{service}-1");
        host.run(&format!("ip netns add {name}; vxmesh attach {network} --netns {name} --service {service}"));
        host.run(&format!("ip netns exec {name} busybox httpd -p 80 -h /run/image/www"));
    }
    // A client of one of the host's own addresses has that address as its source.
    for address in ["203.0.113.1/32", "2001:db8::1/128", "2001:db8:bad::1/128"] {
        host.run(&format!("ip address add {address} dev lo"));
    }
    let answers = |at: &str| {
        let curl = format!("curl --silent --fail --globoff --noproxy '*' --max-time 5 http://{at}/cgi-bin/page");
        host.try_run(&curl).status.success()
    };

    // Each port with an address at which it answers, and one at which it must not.
    let ports = [
        (5432, "127.0.0.1", "192.0.2.1"),
        (9000, "198.51.100.1", "192.0.2.1"),
        (8081, "192.0.2.1", "[2001:db8::1]"),
        (8082, "[2001:db8::1]", "192.0.2.1"),
        (8080, "192.0.2.1", "[2001:db8::1]"),
        (8443, "192.0.2.1", "203.0.113.1"),
        (8443, "[2001:db8::1]", "[2001:db8:bad::1]"),
    ];
    for (port, open, closed) in ports {
        wait_until(&format!("{open}:{port} answers"), || answers(&format!("{open}:{port}")));
        assert!(!answers(&format!("{closed}:{port}")), "{closed}:{port}");
    }
}
