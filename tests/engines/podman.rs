//! Podman 4, which runs the CNI plug-in, and a newer one, which runs netavark's.

use crate::beside_docker::RESOLVER;
use crate::swarm::eventually;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// `tests/install` puts a newer Podman here.
const NEWER: &str = "/usr/local/lib/vxmesh-tests/podman";

/// Puts the newer Podman before the other one. By itself, this build reads no /etc/containers.
const UPDATE: &str = r#"
mkdir -p /etc/containers
mount --bind /etc/containers $NEWER/etc/containers
ln -s $NEWER/bin/podman /run/bin/
"#;

/// The settings of the newer Podman for networks, in place of `"cni"`.
const NETAVARK: &str = r#""netavark"
network_config_dir = "/etc/containers/networks""#;

/// Prepares Podman, and gives it the image `busybox`.
const PODMAN: &str = r#"
mkdir -p /etc/containers
cat >/etc/containers/containers.conf <<'END'
[network]
network_backend = "cni"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
END
tar -c -C /run/image . | podman import --quiet --change 'CMD ["sh"]' - busybox
"#;

/// Prepares Podman 4 on a host.
pub(crate) fn prepare(host: &Host) {
    host.run(PODMAN);
}

/// Prepares the newer Podman on a host.
pub(crate) fn prepare_newer(host: &Host) {
    choose_newer(host);
    host.run(&PODMAN.replace("\"cni\"", NETAVARK));
}

/// Makes `podman` mean the newer one on a host.
pub(crate) fn choose_newer(host: &Host) {
    host.run(&format!("NEWER={NEWER}{UPDATE}"));
}

/// Two hosts of a cluster whose Podmans know the network `web`.
fn hosts(underlay: &Underlay) -> [Host; 2] {
    let hosts = Host::cluster(underlay);
    for host in &hosts {
        prepare(host);
        host.run("vxmesh install podman web");
    }
    hosts
}

/// Runs a container on the network.
fn run(host: &Host, arguments: &str) -> String {
    host.run(&format!("podman run --cgroup-parent /{} --network web {arguments}", host.cgroup()))
}

pub(crate) fn can_run() -> Result<(), String> {
    engines::can_run().and_then(|()| support::tool("podman"))
}

/// Whether this machine has the newer Podman.
pub(crate) fn can_run_newer() -> Result<(), String> {
    can_run()?;
    support::installed(NEWER)
}

#[test]
fn containers_of_two_podmans_are_on_one_network() {
    need!(can_run());
    let underlay = Underlay::new();
    let [a, b] = hosts(&underlay);
    run(&a, "-d --name shop --hostname shop --ip 10.9.0.77 -p 8080:80 busybox web");
    let page = run(&b, "--rm busybox get shop");
    assert!(page.starts_with("shop 10.9.0."), "{page}");
    // Each host opens the port only for its own container, which sees the client's address.
    let page_at = |host: &Host| underlay.run(&format!("curl -s -m 9 {}:8080/cgi-bin/page || true", host.address()));
    assert_eq!([&a, &b].map(page_at), ["shop 192.0.2.254", ""]);
    run(&b, "-d --name twin --hostname twin -p 8080:80 busybox web");
    assert_eq!([&a, &b].map(page_at), ["shop 192.0.2.254", "twin 192.0.2.254"]);
    let third = "podman run --cgroup-parent /$CGROUP --network web -p 8080:80 busybox true";
    b.refuses(third, "is already published by endpoint twin");
    b.run("podman rm --force --time 0 twin");
    wait_until("the port is closed", || page_at(&b).is_empty());

    a.run("podman restart --time 0 shop");
    let address = a.run("podman exec shop ip -4 -o address show eth0");
    assert!(address.contains("10.9.0.77/"), "{address}");
    assert!(run(&b, "--rm busybox get shop").starts_with("shop "));
    a.run("podman rm --force --time 0 shop");
    assert_eq!(a.run("vxmesh endpoint ls --format json"), "[]");
}

#[test]
fn podman_hears_why_it_gets_no_network_and_containers_outlive_the_daemon() {
    need!(can_run());
    let underlay = Underlay::new();
    let [a, b] = hosts(&underlay);
    run(&a, "-d --name shop busybox web");
    a.kill_vxmesh();
    let refused = format!("podman run --cgroup-parent /{} --network web busybox true", a.cgroup());
    let output = a.try_run(&refused);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("vxmesh daemon"), "{errors}");
    a.start_daemon("");
    wait_until("the container is reached again", || {
        let ask = format!("podman run --rm --cgroup-parent /{} --network web busybox get shop", b.cgroup());
        b.try_run(&ask).status.success()
    });
}

#[test]
fn an_installation_repairs_a_network_and_takes_none_of_others() {
    need!(can_run_newer().and(support::tool("python3")));
    let host = Host::without_engine(&Underlay::new(), 1);
    host.start_daemon("");
    prepare_newer(&host);
    host.run("vxmesh install podman web");
    host.run("vxmesh network rm web");
    host.run("vxmesh install podman web");
    run(&host, "--rm busybox true");
    assert!(host.run("vxmesh install podman web").lines().all(|line| line.starts_with("is there")));
    host.run("vxmesh network create clear");
    let refused = host.try_run("podman network create -d vxmesh --opt encrypted=true clear");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("without encrypted=true"));
    host.run("vxmesh network create safe --opt encrypted=true");
    host.run("podman network create -d vxmesh safe");
    assert!(host.run("podman network inspect safe").contains(r#""encrypted": "true""#));
    let refused = host.try_run("podman network create -d vxmesh --disable-dns new");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--disable-dns: remove it"));
    let refused = host.try_run("podman network create -d vxmesh --route 10.7.0.0/24,10.9.0.9 new");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--route: remove it"));
    host.run("podman network create -d vxmesh --ipv6 both");
    let address = "podman run --cgroup-parent /$CGROUP --rm --network both busybox ip -6 address";
    assert!(host.run(address).contains("inet6 fd"));
    host.run("podman network create other");
    let refused = host.try_run("vxmesh install podman other");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("uses the bridge driver"));
    options_of_a_container_work_or_are_refused(&host);
    compose_gets_a_network_and_a_word_on_its_options(&host);
}

fn compose_gets_a_network_and_a_word_on_its_options(host: &Host) {
    host.run("podman system service --time 0 unix:///run/podman.sock >/dev/null 2>&1 &");
    let api = "curl --silent --fail-with-body --unix-socket /run/podman.sock http://podman/v1.41";
    eventually(host, &format!("{api}/_ping"));

    let network = r#"{"Name": "shop_default", "Driver": "vxmesh", "Options": {"encrypted": "true"}}"#;
    host.run(&format!("{api}/networks/create --header 'Content-Type: application/json' --data '{network}'"));
    let run = "podman run --cgroup-parent /$CGROUP --network shop_default";
    host.run(&format!("{run} -d --name db --hostname db busybox web"));
    eventually(host, &format!("{run} --rm busybox get db | grep ^db"));

    let status = "vxmesh status | tr -s '\\n ' ' '";
    host.run(&format!("{status} | grep 'shop_default did not get encryption or rules'"));
    host.run("vxmesh network update shop_default --label-rm vxmesh.options-unknown");
    assert!(!host.run(status).contains("did not get encryption"));
}

fn options_of_a_container_work_or_are_refused(host: &Host) {
    host.run(&format!("python3 -c '{RESOLVER}' {} >/dev/null 2>&1 &", host.address()));
    host.run("mkdir /run/www; busybox httpd -p 5432 -h /run/www; vxmesh service create shop --network web");
    let options = format!("--dns {} --add-host home:host-gateway --label vxmesh.service=shop", host.address());
    run(host, &format!("-d --name tool --hostname tool {options} busybox web"));
    host.run("podman run --cgroup-parent /$CGROUP -d --name plain --network web:service=shop busybox web");
    eventually(host, "podman exec tool nslookup -type=a www.example.org | grep 192.0.2.80");
    eventually(host, "podman exec tool nc -w 30 home 5432");
    host.run("vxmesh service ls | grep ' shop  *2/2 '");
    let explained = host.run("vxmesh explain plain host.containers.internal:5432 2>&1 || true");
    assert!(explained.contains("from /etc/hosts") && explained.contains("blocked for containers"), "{explained}");
    host.refuses("podman run --cgroup-parent /$CGROUP --network web --label vxmesh.service=none busybox true", "none");
}
