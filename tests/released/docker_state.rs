//! Today's daemon starts on the states of hosts that served Docker with 0.8 and 0.9.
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

use std::process::Output;

use serde_json::{Value, json};

use crate::states::Files;
use crate::{recorded, release};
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

fn address_of(host: &Host, container: &str) -> String {
    host.run(&format!("ip -n bar-{container} -4 -brief address show eth0 | awk '{{ print $3 }}'"))
}

#[test]
fn a_docker_host_of_0_8_goes_on_whole() {
    need!(can_run());
    let host = &restored_host("0.8", 2, "live");
    start_daemon(host, "h2");

    Files::of("0.8")[0].wait_same_output(|line| host.run(&format!("vxmesh {line}")) + "\n", str::to_owned);
    host.run("! grep 'cannot re' /var/log/vxmesh.log");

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

    // At a boot, only the daemon's own tables tell which network is which. dockerd knows `shop_default` as 10.113.4.0/24.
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

    // The host is its cluster's only member, so the level rises with it.
    let raise_level = |list: &str| list.replace(r#""level":"0.9""#, &format!(r#""level":"{}""#, release()));
    Files::of("0.9")[0].wait_same_output(|line| host.run(&format!("vxmesh {line}")) + "\n", raise_level);
    host.run("! grep 'cannot re' /var/log/vxmesh.log");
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
