//! The CNI plug-in, called as container engines call it.

use std::ffi::OsStr;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use serde_json::{Value, json};
use tempfile::TempDir;

use support::dns;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::{one_host, wait_network};
use support::netns::Netns;
use support::{root, wait_until};

/// A container engine on a host.
struct Engine<'a> {
    host: &'a Host,
    /// The program that starts the plug-in, if it is not the test itself.
    program: Option<&'static str>,
    /// What the engine says about its pods.
    args: &'static str,
    plugin: PathBuf,
    _directory: TempDir,
}

impl Engine<'_> {
    fn new(host: &Host) -> Engine<'_> {
        let directory = tempfile::tempdir().unwrap();
        let plugin = directory.path().join("vxmesh-cni");
        std::os::unix::fs::symlink(binary(), &plugin).unwrap();
        let args = "IgnoreUnknown=1;K8S_POD_NAME=pod";
        Engine { host, program: None, args, plugin, _directory: directory }
    }

    fn config(&self, more: Value) -> Value {
        let mut config = json!({
            "cniVersion": "1.0.0", "name": "red", "type": "vxmesh-cni",
            "network": "red", "socket": self.host.socket(),
        });
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        config
    }

    /// Calls the plug-in for a container. Returns whether the call has succeeded, and the answer.
    fn call(&self, command: &str, container: &Netns, more: Value) -> (bool, Value) {
        let config = self.config(more);
        let mut plugin = Command::new(self.program.map_or(self.plugin.as_os_str(), OsStr::new));
        if self.program.is_some() {
            plugin.args(["-c", "$0; exit $?"]).arg(&self.plugin);
        }
        plugin.env_clear().envs([
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", container.name()),
            ("CNI_NETNS", &format!("/run/netns/{}", container.name())),
            ("CNI_IFNAME", "eth0"),
            ("CNI_ARGS", self.args),
        ]);
        let mut plugin = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        plugin.stdin.take().unwrap().write_all(config.to_string().as_bytes()).unwrap();
        let output = plugin.wait_with_output().unwrap();
        let answer = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.success(), answer)
    }

    fn ok(&self, command: &str, container: &Netns, more: Value) -> Value {
        let (ok, answer) = self.call(command, container, more);
        assert!(ok, "{command}: {answer}\n{}", self.host.log());
        answer
    }
}

#[test]
fn pods_of_two_hosts_reach_each_other() {
    need!(root());
    let fabric = Fabric::new();
    let hosts: [Host; 2] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let engines = hosts.each_ref().map(Engine::new);
    let pods = [Netns::new("pod"), Netns::new("pod")];
    let mut addresses = Vec::new();
    for (engine, pod) in engines.iter().zip(&pods) {
        let result = engine.ok("ADD", pod, json!({}));
        assert_eq!(result["interfaces"][0]["name"], "eth0");
        assert_eq!(result["routes"][0], json!({ "dst": "0.0.0.0/0", "gw": "10.1.0.1" }));
        let address = result["ips"][0]["address"].as_str().unwrap().to_owned();
        assert!(pod.ip("addr show eth0").contains(&address), "{address}");
        engine.ok("CHECK", pod, json!({ "prevResult": result }));
        addresses.push(address.split('/').next().unwrap().parse::<std::net::IpAddr>().unwrap());
    }
    pods[0].ping(addresses[1]);
    pods[1].ping(addresses[0]);
    let names: Vec<String> = hosts[0].endpoints().into_iter().map(|e| e.name).collect();
    assert!(names.contains(&"pod".to_owned()), "{names:?}");
    for (engine, pod) in engines.iter().zip(&pods) {
        engine.ok("DEL", pod, json!({}));
        engine.ok("DEL", pod, json!({}));
        assert!(!pod.has_interface("eth0"));
        let (ok, answer) = engine.call("CHECK", pod, json!({}));
        assert_eq!((ok, &answer["code"]), (false, &json!(3)), "{answer}");
    }
}

/// The engine has mounted the namespace where the daemon does not see it, and starts a process inside after ADD.
#[test]
fn a_namespace_may_be_out_of_the_daemons_sight() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let engine = Engine::new(&host);
    let script = "mount -t tmpfs none /run/netns && ip netns add hidden && echo \"$CONFIG\" | $0 && read go \
        && exec ip netns exec hidden sh -c 'ping -c 1 -W 9 10.1.0.1 && read end'";
    let mut container = Command::new("unshare");
    container.args(["--mount", "sh", "-c", script]).arg(&engine.plugin);
    container.envs([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "hidden"), ("CNI_IFNAME", "eth0")]);
    container.env("CNI_NETNS", "/run/netns/hidden");
    container.env("CONFIG", engine.config(json!({})).to_string());
    let mut container = container.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = container.stdin.take().unwrap();
    wait_until("the container is attached", || host.endpoints().len() == 1);
    sweep(&host);
    assert_eq!(host.endpoints().len(), 1, "{}", host.log());
    input.write_all(b"go\n").unwrap();
    wait_until("it pings", || host.counter("tap_reads") > 2);
    sweep(&host);
    assert_eq!(host.endpoints().len(), 1, "{}", host.log());
    drop(input);
    container.wait().unwrap();
    wait_until("the container has ended", || host.endpoints().is_empty());
}

/// Waits until the daemon has looked for vanished containers.
fn sweep(host: &Host) {
    let vanished = Netns::new("gone");
    let name = host.attach("red", &vanished, "").name;
    drop(vanished);
    wait_until("it is released", || host.endpoints().iter().all(|e| e.name != name));
}

/// Prints how long the calls took, for the curious.
#[test]
fn two_hundred_pods_leave_nothing_behind() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let engine = Engine::new(&host);
    let mut times = [Vec::new(), Vec::new()];
    let mut one_pod = || {
        let pod = Netns::new("pod");
        for (command, times) in ["ADD", "DEL"].into_iter().zip(&mut times) {
            let start = Instant::now();
            engine.ok(command, &pod, json!({}));
            times.push(start.elapsed());
        }
        assert_eq!(pod.interfaces(), [""; 0]);
    };
    let descriptors = || crate::daemon::basics::descriptors(&host);
    one_pod();
    let before = (host.ns.interfaces(), descriptors());
    (0..199).for_each(|_| one_pod());
    assert!(host.endpoints().is_empty());
    assert_eq!(host.ns.interfaces(), before.0);
    // The daemon's own number of descriptors varies.
    wait_until("the daemon closes all it has opened", || descriptors() < before.1 + 50);
    for (command, times) in ["ADD", "DEL"].iter().zip(&mut times) {
        times.sort();
        println!("{command}: {:?} in the middle, {:?} at most", times[100], times[199]);
    }
}

#[test]
fn what_the_engine_has_forgotten_is_removed() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let engine = Engine::new(&host);
    let pods = [Netns::new("pod"), Netns::new("pod")];
    pods.iter().for_each(|pod| drop(engine.ok("ADD", pod, json!({}))));
    // Endpoints made by hand stay, and so do other engines' endpoints.
    let other = Netns::new("box");
    host.attach("red", &other, "");
    let of_other = Netns::new("pod");
    Engine { program: Some("sh"), ..Engine::new(&host) }.ok("ADD", &of_other, json!({}));
    let valid = json!([{ "containerID": pods[1].name(), "ifname": "eth0" }]);
    engine.ok("GC", &pods[0], json!({ "cni.dev/valid-attachments": valid }));
    assert!(!pods[0].has_interface("eth0") && pods[1].has_interface("eth0"));
    assert!(of_other.has_interface("eth0"));
    assert_eq!(host.endpoints().len(), 3);
}

#[test]
fn pods_of_two_kubernetes_namespaces_may_have_one_name() {
    need!(dns::can());
    let fabric = Fabric::new();
    let hosts: [Host; 2] = fabric.cluster();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let pod = |host: &Host, args| {
        let pod = Netns::new("pod");
        let added = Engine { args, ..Engine::new(host) }.ok("ADD", &pod, json!({}));
        let address = added["ips"][0]["address"].as_str().unwrap();
        (pod, address.split('/').next().unwrap().to_owned())
    };
    let (_shop, first) = pod(&hosts[0], "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=db-0");
    wait_until("the other host knows the pod", || hosts[1].endpoints().len() == 1);
    let (_test, second) = pod(&hosts[1], "K8S_POD_NAMESPACE=test;K8S_POD_NAME=db-0");
    let (visitor, _) = pod(&hosts[1], "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0");
    let (other, _) = pod(&hosts[0], "K8S_POD_NAMESPACE=test;K8S_POD_NAME=web-0");
    dns::wait_name(&visitor, "db-0", &first);
    dns::wait_name(&other, "db-0", &second);
    for pod in [&visitor, &other] {
        dns::wait_name(pod, "db-0.shop", &first);
        dns::wait_name(pod, "db-0.test", &second);
    }
    let names: Vec<String> = hosts[1].endpoints().into_iter().map(|e| e.name).collect();
    assert!(names.contains(&"db-0.test".to_owned()), "{names:?}");
}

#[test]
fn the_engine_hears_soon_why_it_must_wait() {
    need!(root());
    let mut host = one_host();
    let pod = Netns::new("pod");
    let (ok, answer) = Engine::new(&host).call("STATUS", &pod, json!({}));
    assert_eq!((ok, &answer["code"]), (false, &json!(50)), "there is no network: {answer}");
    host.ok("network create red");
    Engine::new(&host).ok("STATUS", &pod, json!({}));
    host.kill_9();
    let start = Instant::now();
    let (ok, answer) = Engine::new(&host).call("ADD", &pod, json!({}));
    assert_eq!((ok, &answer["code"]), (false, &json!(11)), "{answer}");
    assert!(answer["msg"].as_str().unwrap().contains("start it with"), "{answer}");
    assert!(start.elapsed().as_secs() < 5);
}

#[test]
fn a_misspelt_list_of_networks_lets_no_pod_in_and_every_pod_out() {
    need!(root());
    let host = one_host();
    host.ok("network create red");
    host.ok("network create vault");
    let engine = Engine::new(&host);
    let [old, new] = ["old", "new"].map(Netns::new);
    engine.ok("ADD", &old, json!({}));
    let slip = json!({
        "allowed_networks": ["red"],
        "runtimeConfig": { "io.kubernetes.cri.pod-annotations": { "vxmesh/network": "vault" } },
    });
    for command in ["ADD", "STATUS"] {
        let (ok, answer) = engine.call(command, &new, slip.clone());
        assert!(!ok && answer["msg"].as_str().unwrap().contains("allowed_networks"), "{answer}");
    }
    engine.ok("DEL", &old, slip);
    assert!(host.endpoints().is_empty());
}

#[test]
fn a_configuration_can_name_the_gateway_as_the_resolver() {
    need!(root());
    let (host, pod) = (one_host(), Netns::new("pod"));
    host.ok("network create red --subnet 10.1.0.0/24");
    let engine = Engine::new(&host);
    for wrong in [json!({ "resolver": "10.1.0.1" }), json!({ "resolvr": "gateway" })] {
        let (ok, refused) = engine.call("ADD", &pod, wrong);
        assert!(!ok && refused["msg"].as_str().unwrap().contains("resolver"), "{refused}");
    }
    assert_eq!(engine.ok("ADD", &pod, json!({ "resolver": "gateway" }))["dns"]["nameservers"], json!(["10.1.0.1"]));
}
