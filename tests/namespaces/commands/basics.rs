//! What commands tell an operator about running daemons.

use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use serde_json::Value;
use vxmesh::api::Holder;

use support::host::{Host, binary};
use support::lab::{Family, Pair, UNDERLAY, one_host, underlay};
use support::netns::{Netns, Output};
use support::{root, wait_until};

fn json(host: &Host, line: &str) -> Value {
    serde_json::from_str(&host.try_line(&format!("{line} --format json")).out).unwrap_or_default()
}

#[test]
fn the_daemon_pings_containers_wherever_the_command_runs() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "--subnet 10.1.0.0/24");
    let [near, far, elsewhere] = ["near", "far", "elsewhere"].map(Netns::new);
    for endpoint in [hosts.on_a("red", &near, ""), hosts.on_b("red", &far, "")] {
        wait_until("the container answers", || {
            let found = elsewhere.enter(|| json(&hosts.a, &format!("ping {}", endpoint.name)));
            found["endpoint"]["round_trip_microseconds"].is_u64()
        });
    }
}

#[test]
fn ping_asks_which_network_of_a_container_is_meant() {
    need!(root());
    let (host, api) = (one_host(), Netns::new("api"));
    for (network, ifname) in [("front", "eth0"), ("back", "eth1")] {
        host.ok(&format!("network create {network}"));
        host.ok(&format!("attach {network} --netns {} --name api --ifname {ifname}", api.name()));
    }
    let asked = host.try_line("ping api");
    assert!(!asked.ok() && asked.err.contains("back (") && !asked.err.contains("there is no"), "{asked:?}");
    let id = asked.err.split_once("front (").and_then(|(_, rest)| rest.split_once(')')).unwrap().0;
    wait_until("the id is enough", || host.try_line(&format!("ping {id}")).ok());
}

#[test]
fn times_have_twins_with_their_unit() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "");
    hosts.a.ok("service create web --network red --affinity client-ip --drain 7");
    let ping = format!("ping {}", hosts.b.ns.name());
    for (line, field, unit) in [
        ("status", "/uptime", "seconds"),
        ("service ls", "/0/drain", "seconds"),
        ("service ls", "/0/affinity", "seconds"),
        (&ping, "/node/control_tcp", "microseconds"),
        (&ping, "/node/data_back", "microseconds"),
    ] {
        wait_until(&format!("{line} has {field} in {unit}"), || {
            let answer = json(&hosts.a, line);
            let twin = answer.pointer(&format!("{field}_{unit}"));
            twin.is_some_and(Value::is_u64) && twin == answer.pointer(field)
        });
    }
}

#[test]
fn the_doctor_looks_at_the_ports_of_the_running_daemon() {
    need!(root());
    let (ns, _other) = underlay(Family::V4);
    let host = Host::start(ns, Family::V4.vtep(1), &["--data-port", "8472", "--gossip-port", "7000"]);
    let report = host.ns.enter(|| json(&host, "doctor"));
    let ports = report["ports"].as_array().unwrap().iter();
    assert_eq!(ports.map(|port| port["port"].clone()).collect::<Vec<_>>(), [8472, 7000, 7000]);
    assert_eq!(report["works"], true, "{report}");
}

#[test]
fn the_doctor_reads_the_file_beside_a_running_daemon() {
    need!(root());
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("vxmesh.toml");
    fs::write(&config, "").unwrap();
    let (ns, _other) = underlay(Family::V4);
    let host = Host::start(ns, Family::V4.vtep(1), &["--config", config.to_str().unwrap()]);
    let doctor = |line: &str| host.ns.enter(|| host.try_line(line));
    assert!(doctor("doctor --check").ok());

    fs::write(&config, "behind_nat = true").unwrap();
    let (plain, checked) = (doctor("doctor"), doctor("doctor --check"));
    assert!(plain.ok() && plain.out.starts_with("vxmesh does not work here"), "{plain:?}");
    assert!(checked.code == Some(1) && checked.err.contains("behind_nat"), "{checked:?}");
    assert_eq!(doctor("doctor --check --config /nonexistent.toml").code, Some(1));
}

#[test]
fn ping_of_a_hosts_address_leads_to_its_name() {
    need!(root());
    let host = one_host();
    let refusal = host.try_line(&format!("ping {}", host.vtep)).err;
    assert!(refusal.contains(&format!("`vxmesh ping {}`", host.status().name)), "{refusal}");
}

#[test]
fn a_routed_host_takes_one_of_several_default_ways() {
    need!(root());
    let (ns, _other) = underlay(Family::V4);
    ns.ip(&format!("link set {UNDERLAY} mtu 1400"));
    // Without the default route, the interface with the lowest MTU would count.
    ns.ip("link add narrow mtu 1300 up type veth peer name other");
    ns.address("10.98.0.1/24", "narrow");
    ns.address("10.97.0.1/32", "lo");
    if !ns.try_run("ip route add default nexthop via 10.99.0.2 nexthop via 10.99.0.3").ok() {
        return support::skip("the kernel has no routes with several ways");
    }
    assert_eq!(Host::start(ns, [10, 97, 0, 1], &[]).status().underlay.mtu, 1400);
}

#[test]
fn the_doctor_without_root_does_not_blame_the_daemon_for_its_ports() {
    need!(root());
    let mut host = one_host();
    // The build directory may be closed to other users.
    let dir = tempfile::tempdir().unwrap();
    let (program, config) = (dir.path().join("vxmesh"), dir.path().join("vxmesh.toml"));
    assert!(Output::of(Command::new("cp").arg(binary()).arg(&program)).ok());
    fs::write(&config, "").unwrap();
    let chmod = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    for (path, mode) in [(dir.path(), 0o755), (&config, 0o600), (host.socket().parent().unwrap(), 0o755)] {
        chmod(path, mode);
    }
    let doctor = |host: &Host, group: u32| {
        let mut command = Command::new(&program);
        command.arg("--socket").arg(host.socket()).arg("doctor").arg("--config").arg(&config).uid(65534).gid(group);
        host.ns.enter(|| Output::of(&mut command)).out
    };
    let stranger = doctor(&host, 65534);
    assert!(stranger.starts_with("vxmesh may work here: run the command as root"), "{stranger}");
    wait_until("a member of the socket's group learns who has the ports", || {
        let member = doctor(&host, 0);
        member.starts_with("vxmesh may work here") && member.matches("used by the daemon").count() == 3
    });

    host.terminate();
    // Without a daemon, a taken port is an obstacle for sure.
    let _other = host.ns.bind(|| UdpSocket::bind(("0.0.0.0", 4789)));
    chmod(&config, 0o644);
    let without_daemon = doctor(&host, 0);
    assert!(without_daemon.starts_with("vxmesh does not work here"), "{without_daemon}");
}

#[test]
fn further_attaches_take_the_next_free_interface() {
    need!(root());
    let mut host = one_host();
    let networks = ["a", "b", "c", "d"];
    let create = |host: &Host| {
        for (n, network) in networks.iter().enumerate() {
            host.ok(&format!("network create {network} --subnet 10.{n}.0.0/24"));
        }
    };
    create(&host);
    let container = Netns::new("box");
    let attach = |host: &Host, network: &str| {
        host.ok(&format!("attach {network} --netns {} --name on-{network}", container.name()));
        let Holder::Local { ifname, .. } = host.endpoint(&format!("on-{network}")).holder else { panic!() };
        ifname
    };
    assert_eq!([attach(&host, "a"), attach(&host, "b")], ["eth0", "eth1"]);
    let again = host.try_line(&format!("attach b --netns {}", container.name()));
    assert!(again.err.contains("already has an interface eth1 on network b"), "{again:?}");

    // A free eth0 is taken also on a network that the container is on.
    let other = Netns::new("other");
    host.ok(&format!("attach a --netns {} --name first --ifname net1", other.name()));
    host.ok(&format!("attach a --netns {} --name second", other.name()));
    assert!(other.has_interface("eth0"));

    // An interface of somebody else, and two attaches at once.
    container.ip("tuntap add eth2 mode tap");
    let (running, attach) = (&host, &attach);
    let mut names =
        thread::scope(|scope| ["c", "d"].map(|n| scope.spawn(move || attach(running, n))).map(|t| t.join().unwrap()));
    names.sort();
    assert_eq!(names, ["eth3", "eth4"]);
    host.ok("detach on-c");
    host.ok(&format!("network connect c {}", container.name()));
    (0..4).for_each(|n| container.ping([10, n, 0, 1]));

    // After a loss of the state, a network finds its interface in any order.
    host.terminate();
    fs::remove_dir_all(host.data_dir()).unwrap();
    host.restart();
    create(&host);
    assert_eq!([attach(&host, "b"), attach(&host, "a")], ["eth1", "eth0"]);
}

#[test]
fn a_stopped_daemon_is_started_by_its_unit_where_systemd_runs() {
    need!(root());
    let advice = |run_dir: &str| {
        let script = format!(
            "mount -t tmpfs run /run && mkdir -p {run_dir} && mount -t tmpfs etc /etc && \
             mkdir -p /etc/systemd/system && touch /etc/systemd/system/vxmesh.service && exec {} status",
            binary()
        );
        Output::of(Command::new("unshare").args(["--mount", "sh", "-c", &script]).env_remove("VXMESH_SOCKET")).err
    };
    for (run_dir, command) in [("/run/systemd/system", "systemctl start vxmesh"), ("/run/other", "vxmesh daemon")] {
        let said = advice(run_dir);
        assert!(said.contains(&format!("start it with \"{command}\"")), "{said}");
    }
}

#[test]
fn a_name_that_no_member_takes_is_refused_at_the_first_start_only() {
    need!(root());
    let mut host = one_host();
    host.ok("network create red");
    host.terminate();
    host.arguments = vec!["--name".to_owned(), "h2\n".to_owned()];
    host.restart();
    assert_eq!(host.networks().len(), 1);

    let (ns, directory) = (Netns::new("fresh"), tempfile::tempdir().unwrap());
    let mut daemon = support::netns::command(&format!("timeout 60 {} daemon", binary()));
    daemon.args(["--name", "h2\n", "--advertise", "127.0.0.1"]);
    daemon.arg("--data-dir").arg(directory.path().join("data")).arg("--socket").arg(directory.path().join("sock"));
    let refused = ns.enter(|| Output::of(&mut daemon));
    assert!(refused.code == Some(78) && refused.err.contains("is not a valid host name"), "{refused:?}");
}
