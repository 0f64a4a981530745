//! Endpoints that come back when their container starts again.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use support::fabric::Fabric;
use support::host::Host;
use support::lab::one_host;
use support::netns::{Netns, Output};
use support::problems::{wait_named, wait_over};
use support::slow_disk::Disk;
use support::{http, root, tool, wait_until};

/// A container with a named namespace, which can start again.
fn start(container: &Netns) {
    assert!(Output::of(Command::new("ip").args(["netns", "add", container.name()])).ok());
}

fn end(container: &Netns) {
    assert!(Output::of(Command::new("ip").args(["netns", "del", container.name()])).ok());
}

fn address(host: &Host) -> Option<String> {
    Some(host.endpoints().first()?.addresses[0].to_string())
}

#[test]
fn a_named_container_has_its_endpoint_back() {
    need!(root());
    let mut host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    host.attach("red", &container, "--ip 10.1.0.7 --alias web --follow");
    let before = host.endpoints();
    end(&container);
    wait_until("the endpoint goes with the container", || host.endpoints().is_empty());
    // The address stays reserved, also after a restart of the daemon.
    host.kill_9();
    host.restart();
    let other = Netns::new("other");
    let taken = host.try_line(&format!("attach red --netns {} --ip 10.1.0.7", other.name()));
    assert!(!taken.ok() && taken.err.contains("10.1.0.7"), "{taken:?}");
    start(&container);
    wait_until("the endpoint is back", || container.has_interface("eth0"));
    let after = host.endpoints();
    assert_eq!(after[0].aliases, before[0].aliases);
    assert_eq!((&after[0].name, after[0].mac), (&before[0].name, before[0].mac));
    assert_eq!(address(&host).as_deref(), Some("10.1.0.7/24"));
    // A detach ends this, whether the container runs or not.
    end(&container);
    wait_until("the endpoint goes with the container", || host.endpoints().is_empty());
    host.ok(&format!("detach {}", container.name()));
    host.ok(&format!("attach red --netns {} --ip 10.1.0.7", other.name()));
}

#[test]
fn a_container_that_returns_has_its_default_route_on_the_same_network() {
    need!(root());
    let mut host = one_host();
    let container = Netns::new("box");
    // So many that a random order would hardly ever pass.
    for number in 0..10 {
        host.ok(&format!("network create n{number} --subnet 10.{number}.0.0/24"));
        host.ok(&format!("attach n{number} --netns {} --name box --follow", container.name()));
    }

    end(&container);
    wait_until("the endpoints go with the container", || host.endpoints().is_empty());
    host.terminate();
    start(&container);
    host.restart();

    wait_until("the endpoints are back", || host.endpoints().len() == 10);
    let route = container.ip("route show default");
    assert!(route.starts_with("default via 10.0.0.1 dev eth0"), "{route}");
}

#[test]
fn a_container_that_starts_during_its_detach_stays_detached() {
    need!(root());
    need!(tool("cc"));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let host = disk.host(&fabric);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    host.attach("red", &container, "--follow");
    end(&container);
    wait_until("the endpoint goes with the container", || host.endpoints().is_empty());

    let path = format!("/v1/endpoints/{}", container.name());
    disk.hold();
    let mut detach = http::connect(&host.socket());
    write!(detach, "DELETE {path} HTTP/1.1\r\nHost: v\r\nConnection: close\r\n\r\n").unwrap();
    disk.wait_reached();
    start(&container);
    wait_until("the reattach has begun", || !host.endpoints().is_empty());
    disk.release();

    assert_eq!(http::answer(detach).unwrap().status, 204);
    wait_until("the reattach is undone", || host.endpoints().is_empty());
    assert!(!container.has_interface("eth0"));
    assert_eq!(host.api("DELETE", &path, &serde_json::Value::Null).status, 404);
}

#[test]
fn a_stopped_container_is_detached_from_all_its_networks() {
    need!(root());
    let host = one_host();
    let container = Netns::new("box");
    container.ip("tuntap add eth0 mode tap");
    for network in ["red", "blue"] {
        host.ok(&format!("network create {network}"));
        host.ok(&format!("attach {network} --netns {} --follow", container.name()));
    }
    end(&container);
    wait_until("the endpoints go with the container", || host.endpoints().is_empty());
    start(&container);
    wait_until("both endpoints are back", || host.endpoints().len() == 2);
    wait_until("they have their names, though eth0 is free", || {
        ["eth1", "eth2"].iter().all(|name| container.has_interface(name))
    });
    end(&container);
    wait_until("the endpoints go again", || host.endpoints().is_empty());
    host.ok(&format!("detach {}", container.name()));
    let again = host.try_line(&format!("detach {}", container.name()));
    assert!(again.err.contains("there is no endpoint"), "{again:?}");
}

/// A container whose processes have a cgroup, and whose namespace has no name.
struct Nspawn {
    cgroup: PathBuf,
    process: Option<Child>,
}

impl Nspawn {
    fn new() -> Option<Nspawn> {
        let name = format!("machine-vx{}.scope", std::process::id());
        let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
        let root = roots.into_iter().find(|root| root.join("cgroup.procs").exists())?;
        fs::create_dir(root.join(&name)).ok()?;
        Some(Nspawn { cgroup: root.join(&name), process: None })
    }

    /// Starts the container's first process, which has a namespace of its own.
    fn start(&mut self) -> u32 {
        let script = "echo $$ > $0/cgroup.procs && exec unshare --net sh -c 'echo; read end'";
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(&self.cgroup);
        let process = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = process.id();
        self.process = Some(process);
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/net")).unwrap();
        wait_until("the container runs", || namespace(&pid.to_string()) != namespace("self"));
        pid
    }

    fn end(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Nspawn {
    fn drop(&mut self) {
        self.end();
        let _ = fs::remove_dir(&self.cgroup);
    }
}

#[test]
fn a_container_without_a_name_is_found_by_its_cgroup() {
    need!(root());
    need!(Nspawn::new().map(drop).ok_or_else(|| "no cgroup can be made here".to_owned()));
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let mut container = Nspawn::new().unwrap();
    let pid = container.start();
    host.ok(&format!("attach red --pid {pid} --follow --name web --ip 10.1.0.7"));
    container.end();
    wait_until("the endpoint goes with the container", || host.endpoints().is_empty());
    let pid = container.start().to_string();
    wait_until("the endpoint is back", || address(&host).as_deref() == Some("10.1.0.7/24"));
    // The endpoint is listed as soon as its address is reserved, which is before its interface is made.
    let inside = || Output::of(Command::new("nsenter").args(["-t", &pid, "-n", "ip", "addr"])).out;
    wait_until("the container has its address", || inside().contains("10.1.0.7/24"));
}

/// Attaches `container` by a daemon that is root, and restarts that with `--user`.
fn confined_after_attach(container: &Netns, resolv_conf: &Path) -> Host {
    let mut host = one_host();
    host.terminate();
    host.arguments = vec!["VXMESH_USER=".to_owned()];
    host.restart();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.attach("red", container, &format!("--follow --resolv-conf {}", resolv_conf.display()));

    host.terminate();
    host.arguments = vec!["--user=nobody".to_owned()];
    host.restart();
    host
}

#[test]
fn a_container_with_a_resolv_conf_of_another_name_comes_back_to_a_confined_daemon() {
    need!(root());
    let (dir, container) = (tempfile::tempdir().unwrap(), Netns::new("box"));
    let (file, original) = (dir.path().join("box.resolv"), "nameserver 192.0.2.53\n");
    fs::write(&file, original).unwrap();
    let mut host = confined_after_attach(&container, &file);
    let text = || fs::read_to_string(&file).unwrap();

    end(&container);
    wait_until("the file is restored", || text() == original);
    start(&container);
    wait_until("the file is written again", || text().contains("127.0.0.11"));
    assert!(container.has_interface("eth0"));

    // The next helper has never seen vxmesh's header in the file.
    end(&container);
    wait_until("the file is restored", || text() == original);
    host.terminate();
    host.restart();
    start(&container);
    wait_until("the endpoint is back", || container.has_interface("eth0"));
    wait_named(&host, "dns_missing", &[&format!("nameserver 127.0.0.11 to {}", file.display())]);
    assert_eq!(text(), original);
}

#[test]
fn a_resolv_conf_that_cannot_be_restored_is_a_problem() {
    need!(root());
    let (dir, container) = (tempfile::tempdir().unwrap(), Netns::new("box"));
    // Root makes the file, and the helper removes none outside /etc/netns.
    let file = dir.path().join("box.resolv");
    let host = confined_after_attach(&container, &file);

    host.ok(&format!("detach {}", container.name()));
    let problem = wait_named(&host, "resolv_conf_unrestored", &[&format!("cannot restore {}", file.display())]);
    fs::remove_file(&file).unwrap();
    wait_over(&host, &problem);
}

#[test]
fn a_rule_that_arrives_on_a_full_disk_outlives_its_endpoint_and_the_daemon() {
    need!(root().and_then(|()| tool("cc")));
    let (disk, fabric) = (Disk::full_while_held(), Fabric::new());
    let (mut host, other) = (disk.host(&fabric), fabric.host(2));
    other.join(&host);
    support::cluster::wait_settled(&[&host, &other]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    let endpoint = host.attach("red", &container, "--follow");
    wait_until("the other host knows the container", || other.knows(&endpoint));
    let has_rule = |host: &Host| host.ok("policy ls").contains("203.0.113.9");

    disk.hold();
    other.ok(&format!("policy deny container:{} 203.0.113.9", container.name()));
    wait_until("the rule applies", || has_rule(&host));
    end(&container);
    wait_until("the endpoint goes with the container", || host.endpoints().is_empty());
    disk.release();
    wait_until("the other host drops the endpoint and its rule", || !other.knows(&endpoint) && !has_rule(&other));
    host.kill_9();
    host.restart();
    start(&container);

    wait_until("the container is back with its rule", || has_rule(&host));
}
