//! Podman's containers on several networks, with netavark and with CNI.

use super::{answers, is_on_loopback};
use crate::podman::{can_run_newer, prepare, prepare_newer};
use crate::swarm::eventually;
use support::engines::{Host, Underlay};
use support::wait_until;

/// `tests/install` puts the resolver of Podman's bridges here.
const AARDVARK: &str = "/usr/local/lib/vxmesh-tests/aardvark-dns/aardvark-dns";

const RUN: &str = "podman run --cgroup-parent /$CGROUP -d";

/// Leads all traffic into a tunnel, with the rules of wg-quick.
const VPN: &str = "
ip link add tunnel type veth peer name far
ip link set tunnel up
ip link set far up
ip route add default dev tunnel table 51820
ip rule add not fwmark 51820 table 51820
ip rule add table main suppress_prefixlength 0
";

/// Runs this machine's programs in a container's network namespace.
fn inside(container: &str) -> String {
    format!("nsenter --net --target $(podman inspect --format '{{{{.State.Pid}}}}' {container})")
}

#[test]
fn ports_and_names_work_beside_other_networks() {
    need!(can_run_newer().and(support::installed(AARDVARK)).and(support::tool("dig")));
    let underlay = Underlay::new();
    let [netavark, cni] = &Host::cluster(&underlay);
    netavark.run(&format!("mkdir -p /usr/local/libexec/podman; ln -s {AARDVARK} /usr/local/libexec/podman/"));
    netavark.run("vxmesh network create back --subnet 10.8.0.0/24");
    prepare_newer(netavark);
    prepare(cni);
    for host in [netavark, cni] {
        host.run("vxmesh install podman web; vxmesh install podman back");
    }
    std::thread::scope(|scope| {
        scope.spawn(|| two_networks(&underlay, [cni, netavark], "old", 8081));
        two_networks(&underlay, [netavark, cni], "new", 8082);
    });
    cni.run("podman network create --subnet 10.89.0.0/24 local");
    netavark.run("podman network create --subnet 10.89.0.0/24 --subnet fd00:89::/64 local");
    for (host, other, name, port) in [(cni, netavark, "old", 8081), (netavark, cni, "new", 8082)] {
        // The bridge's own rule leads the port to the container's address there.
        host.run(&format!("podman network connect local {name}"));
        answers(&underlay, host, port, name);

        // A service's clients at another host get their replies too.
        let backend = format!("{name}-backend");
        host.run(&format!("vxmesh service create {name}-site --network web --publish {}:80", port + 100));
        let options = format!("--name {backend} --hostname {backend} --label vxmesh.service={name}-site");
        host.run(&format!("{RUN} {options} --network web busybox web; podman network connect local {backend}"));
        answers(&underlay, other, port + 100, &backend);
    }
    names_beside_a_bridge(netavark);

    cni.run(&format!("podman network disconnect local old; {} sh -ec '{VPN}'", inside("old")));
    answers(&underlay, cni, 8081, "old");
    for host in [netavark, cni] {
        eventually(host, "vxmesh status --check");
    }
}

/// Starts a container with two ports on two networks, and takes each network away once. The container stays, on `web`.
fn two_networks(underlay: &Underlay, [host, other]: [&Host; 2], name: &str, port: u16) {
    let private = port + 1000;
    let loopback = format!("-p 127.0.0.1:{private}:80");
    host.run(&format!("{RUN} --name {name} --hostname {name} --network web,back -p {port}:80 {loopback} busybox web"));
    answers(underlay, host, port, name);
    eventually(other, &format!("vxmesh endpoint ls | grep {name}"));
    assert!(is_on_loopback(host, private) && !is_on_loopback(other, private) && !is_on_loopback(other, port));
    host.refuses(&format!("{RUN} --network web {loopback} busybox web"), "is already published by endpoint");
    assert!(!host.has_problem("port*", &[]));
    assert!(!host.run("vxmesh status").contains("published port"));
    for change in ["disconnect web", "connect web", "disconnect back"] {
        host.run(&format!("podman network {change} {name}"));
        answers(underlay, host, port, name);
    }
}

/// Each resolver in resolv.conf must know all names, because C libraries believe the first NXDOMAIN.
fn names_beside_a_bridge(host: &Host) {
    host.run(&format!("{RUN} --name near --network local --ip 10.89.0.77 busybox web"));
    host.run(&format!("{RUN} --name both --network web --network local busybox web"));
    let old = host.run(&format!("{} dig +short @127.0.0.11 old", inside("both")));
    assert!(old.starts_with("10.9.0."), "{old}");
    // `new` was connected to the bridge while it ran.
    for container in ["both", "new"] {
        let dig = format!("{} dig +short +tries=1 +time=2", inside(container));
        let asked = "for server in 127.0.0.11 10.89.0.1 fd00:89::1; do";
        let script = format!("dig=\"{dig}\"; {asked} $dig @$server old near near.dns.podman old +tcp; done");
        let expected = [old.as_str(), "10.89.0.77", "10.89.0.77", old.as_str()].repeat(3);
        wait_until(&script, || String::from_utf8_lossy(&host.try_run(&script).stdout).lines().eq(expected.clone()));
    }
    assert!(host.run("podman exec both get old").starts_with("old "));
    // Under rules, the bridge's resolver gets only names that it would never pass on.
    host.run("vxmesh policy allow both a.test");
    let dig = format!("{} dig +short +tries=1 +time=20", inside("both"));
    for server in ["@127.0.0.11", "@10.89.0.1", "@fd00:89::1"] {
        assert_eq!(host.run(&format!("{dig} {server} near near.dns.podman")), "10.89.0.77", "{server}");
    }
    host.run("vxmesh policy rm both a.test; podman network disconnect web both");
    assert_eq!(host.run(&format!("{} dig +short @10.89.0.1 near", inside("both"))), "10.89.0.77");
}
