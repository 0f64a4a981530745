//! Virtual machines, with QEMU as their monitor.

use std::io::{Read, copy, repeat, sink};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};

use vxmesh::api::Endpoint;

use support::lab::{Family, Pair, one_host};
use support::machine::{Disk, Machine, machines};
use support::netns::{Netns, Output};
use support::{root, tool, wait_until};

/// How much a machine sends, and receives.
const BYTES: u64 = 512 << 20;

#[test]
fn a_machine_opens_its_tap_by_name() {
    need!(root());
    need!(machines());
    let mut lab = PairWithContainer::new();
    let endpoint = lab.attach("");
    lab.exercise(&endpoint, &backend("tap"));
    lab.pair.a.ok("detach machine");
    assert!(!lab.pair.a.ns.has_interface("vm0"));
}

#[test]
fn a_machine_connects_to_a_socket() {
    need!(root());
    need!(machines());
    let mut lab = PairWithContainer::new();
    let endpoint = lab.attach("");
    let path = lab.pair.a.socket().with_file_name("machine");
    let mut command = lab.pair.a.command(&["tap-socket", "vm0"]);
    let server = lab.pair.a.ns.enter(|| command.arg(&path).stdout(Stdio::null()).spawn().unwrap());
    let mut server = Server(server);
    wait_until("the socket is there", || path.exists());
    let backend = backend("stream").replace("/run/vm0.sock", path.to_str().unwrap());
    lab.exercise(&endpoint, &backend);
    lab.pair.a.ok("detach machine");
    wait_until("the server ends with the TAP", || server.0.try_wait().unwrap().is_some());
    assert!(!path.exists());
}

#[test]
fn a_machine_has_four_queues() {
    need!(root());
    need!(machines());
    let mut lab = PairWithContainer::new();
    let mac = lab.attach("--multi-queue").mac;
    let path = lab.pair.a.socket().with_file_name("machine");
    let mut server = lab.pair.a.command(&["tap-socket", "vm0"]);
    let refused = lab.pair.a.ns.enter(|| Output::of(server.arg(path)));
    assert!(refused.err.contains("--multi-queue"), "{refused:?}");
    let backend = backend("tap") + ",queues=4 -smp 4";
    let mut machine = boot(&lab.pair.a.ns, &backend, &format!("{mac},mq=on,vectors=10"));
    machine.configure();
    let shown = lab.pair.a.ns.ip("-details link show vm0");
    assert!(shown.contains("numqueues 4"), "{shown}");
    // Each CPU sends through its own queue.
    let ping = |mask| format!("taskset {mask} ping -c 1 -W 60 10.1.0.9");
    machine.run(&[1, 2, 4, 8].map(ping).join(" && "));
    lab.pair.a.kill_9();
    lab.pair.a.restart();
    lab.container.ping(Ipv4Addr::new(10, 1, 0, 5));
    lab.pair.a.ok("detach machine");
    assert!(!lab.pair.a.ns.has_interface("vm0"));
}

#[test]
fn only_the_owners_monitor_opens_a_tap() {
    need!(root().and_then(|()| tool("setpriv")));
    need!(machines());
    let host = one_host();
    host.ok("network create red");
    for (options, queues, owner) in [("", 1, 0), ("--owner 1", 1, 1), ("--owner 2 --multi-queue", 4, 2)] {
        host.ok(&format!("attach red --tap vm0 {options}"));
        for user in [1, 2] {
            // The monitor gets a /dev/net/tun for all users, as distributions have it.
            let script = format!(
                "mount -t tmpfs none /dev/net; mknod -m 666 /dev/net/tun c 10 200; \
                 echo quit | setpriv --reuid {user} --regid {user} --clear-groups qemu-system-x86_64 \
                 -machine none -nodefaults -display none -monitor stdio -netdev {},queues={queues}",
                backend("tap")
            );
            let mut monitor = Command::new("unshare");
            monitor.args(["--mount", "sh", "-ec", &script]);
            let output = host.ns.enter(|| Output::of(&mut monitor));
            let is_refused = output.err.contains("(vm0): Operation not permitted");
            assert!(if user == owner { output.ok() } else { is_refused }, "{user}: {output:?}");
        }
        host.ok("detach vm0");
    }
}

/// Both machines believe to have the MAC and the address of the machine that was saved.
#[test]
fn copies_of_one_machine_are_told_apart() {
    need!(root());
    need!(machines());
    let lab = PairWithContainer::new();
    let host = &lab.pair.a;
    let mut copies = [6, 7].map(|n| {
        let inside = "--guest-ip 10.1.0.5 --guest-mac 52:54:00:00:00:01";
        host.ok(&format!("attach red --tap vm{n} --ip 10.1.0.{n} {inside}"));
        let backend = backend("tap").replace("vm0", &format!("vm{n}"));
        let mut machine = boot(&host.ns, &backend, "52:54:00:00:00:01");
        machine.run("ip addr add 10.1.0.5/24 dev eth0 && ip link set eth0 up");
        machine.run("ip route add default via 10.1.0.1");
        machine
    });
    for (copy, n) in copies.iter_mut().zip([6, 7]) {
        copy.run("ping -c 3 10.1.0.9");
        lab.container.ping(Ipv4Addr::new(10, 1, 0, n));
    }
    let [client, server] = &mut copies;
    server.run("(echo hello | nc -l -p 80 > /dev/null &) && until netstat -tln | grep -q :80; do :; done");
    assert_eq!(client.run("nc 10.1.0.7 80 < /dev/null").trim(), "hello");
}

/// Boots a machine whose monitor runs in `host`. `backend` is QEMU's option `-netdev`, with the id
/// `net`.
pub(crate) fn boot(host: &Netns, backend: &str, mac: &str) -> Machine {
    let disk = Disk::new();
    let command = format!(
        "exec qemu-system-x86_64 -m 192 {} -netdev {backend} \
         -device virtio-net-pci,netdev=net,mac={mac}",
        disk.options()
    );
    host.enter(|| Machine::boot(Command::new("sh").args(["-c", &command])))
}

/// QEMU's option `-netdev` of this kind, as the documentation has it.
pub(crate) fn backend(kind: &str) -> String {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/engines/vms.md");
    let text = std::fs::read_to_string(page).unwrap();
    let mut words = text.split_whitespace().skip_while(|word| *word != "-netdev");
    words.find(|word| word.starts_with(kind)).unwrap().to_owned()
}

/// The process at the machine's socket.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Two hosts, and a container on the second one.
struct PairWithContainer {
    pair: Pair,
    container: Netns,
}

impl PairWithContainer {
    const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 9);

    fn new() -> PairWithContainer {
        let pair = Pair::start(Family::V4, &[], &[]);
        pair.create("red", 7, "--subnet 10.1.0.0/24 --subnet fd01::/64");
        let container = Netns::new("box");
        pair.on_b("red", &container, "--alias web --ip 10.1.0.9");
        PairWithContainer { pair, container }
    }

    /// Attaches a machine to the first host.
    fn attach(&self, options: &str) -> Endpoint {
        self.pair.a.ok(&format!("attach red --tap vm0 --name machine --ip 10.1.0.5 {options}"));
        let endpoint = self.pair.a.endpoint("machine");
        wait_until("the other host knows the machine", || self.pair.b.knows(&endpoint));
        endpoint
    }

    /// Boots a machine, and lets it do what machines do.
    fn exercise(&mut self, endpoint: &Endpoint, backend: &str) {
        let mut machine = boot(&self.pair.a.ns, backend, &endpoint.mac.to_string());
        machine.configure();
        let address = machine.run("ip addr show eth0");
        assert!(address.contains("inet 10.1.0.5/24") && address.contains("mtu 1450"), "{address}");
        machine.run("until ip -6 route | grep -q 'default via fe80::'; do sleep 0.1; done");
        machine.run("ping -c 3 web.red");
        // Bit 14 offers UFO. At a socket, also an old machine cuts its datagrams itself.
        let ufo = machine.run("cut -c 15 /sys/class/net/eth0/device/features");
        assert_eq!(ufo.trim() == "1", backend.starts_with("tap"), "{ufo}");
        self.container.ping(Ipv4Addr::new(10, 1, 0, 5));
        self.pair.a.kill_9();
        self.pair.a.restart();
        machine.run("ping -c 3 10.1.0.9");
        let listener = self.container.bind(|| TcpListener::bind((PairWithContainer::CONTAINER, 80)));
        let moved = std::thread::scope(|scope| {
            let other = scope.spawn(|| {
                let received = copy(&mut listener.accept().unwrap().0, &mut sink()).unwrap();
                let mut back = listener.accept().unwrap().0;
                (received, copy(&mut repeat(7).take(BYTES), &mut back).unwrap())
            });
            machine.run(&format!("bulk 10.1.0.9 80 send {BYTES}"));
            machine.run(&format!("bulk 10.1.0.9 80 receive {BYTES}"));
            other.join().unwrap()
        });
        assert_eq!(moved, (BYTES, BYTES));
        assert_eq!(self.pair.a.counter("tap_big_writes"), 0, "virtio-net takes 64 KiB at most");
    }
}
