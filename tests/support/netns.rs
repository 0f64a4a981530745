//! Network namespaces.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sched::{CloneFlags, setns};
use nix::unistd::Pid;

use crate::wait_until;

/// The result of a command.
#[derive(Debug)]
pub struct Output {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Output {
    /// Runs a command to its end, without input.
    pub fn of(command: &mut Command) -> Output {
        let output = command.stdin(Stdio::null()).output();
        let output = output.unwrap_or_else(|e| panic!("{command:?}: {e}"));
        Output {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    pub fn ok(&self) -> bool {
        self.code == Some(0)
    }
}

/// Returns the command in a line. The line is split at blanks, which no argument here contains.
pub fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().expect("a command line is not empty"));
    command.args(words);
    command
}

/// A network namespace, deleted when dropped.
#[derive(Debug)]
pub struct Netns {
    name: String,
}

impl Netns {
    /// Creates a namespace with its loopback up.
    pub fn new(label: &str) -> Netns {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("vx{}-{number}-{label}", std::process::id());
        let output = Output::of(Command::new("ip").args(["netns", "add", &name]));
        assert!(output.ok(), "ip netns add {name}: {}", output.err);
        let ns = Netns { name };
        ns.ip("link set lo up");
        ns
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Returns the directory whose files `ip netns exec` mounts over those in /etc.
    pub fn etc(&self) -> PathBuf {
        PathBuf::from("/etc/netns").join(&self.name)
    }

    /// Runs `f` on a thread in the namespace. Sockets and processes that `f` creates stay there.
    pub fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(self.path()).unwrap();
        let result = std::thread::scope(|scope| {
            let inside = scope.spawn(move || {
                setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
                f()
            });
            inside.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a command in the namespace. The command may fail.
    pub fn try_run(&self, line: &str) -> Output {
        self.enter(|| Output::of(&mut command(line)))
    }

    /// Runs a command in the namespace, and returns the output. The command must succeed.
    pub fn run(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert!(output.ok(), "{line} in {}: {} {}", self.name, output.out, output.err);
        output.out
    }

    /// Runs `ip` in the namespace.
    pub fn ip(&self, arguments: &str) -> String {
        self.run(&format!("ip {arguments}"))
    }

    /// Returns a counter of /proc/net/snmp, named as `nstat` does: `TcpInCsumErrors`.
    pub fn snmp(&self, name: &str) -> u64 {
        let table = self.enter(|| fs::read_to_string("/proc/thread-self/net/snmp").unwrap());
        let lines: Vec<&str> = table.lines().collect();
        let value = lines.chunks(2).find_map(|pair| {
            let (group, names) = pair[0].split_once(": ")?;
            let at = names.split(' ').position(|own| name.strip_prefix(group) == Some(own))?;
            pair[1].split(' ').nth(at + 1)?.parse().ok()
        });
        value.unwrap_or_else(|| panic!("no {name} in {table}"))
    }

    /// Returns the processes in the namespace.
    pub fn processes(&self) -> Vec<Pid> {
        let output = Output::of(Command::new("ip").args(["netns", "pids", &self.name]));
        output.out.lines().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).collect()
    }

    /// Adds an address that is usable at once.
    pub fn address(&self, address: &str, interface: &str) {
        let nodad = if address.contains(':') { "nodad" } else { "" };
        self.ip(&format!("addr add {address} dev {interface} {nodad}"));
    }

    pub fn has_interface(&self, name: &str) -> bool {
        self.try_run(&format!("ip link show {name}")).ok()
    }

    /// Returns the names of all interfaces except the loopback.
    pub fn interfaces(&self) -> Vec<String> {
        let out = self.ip("-o link show");
        let names = out.lines().filter_map(|line| line.split(": ").nth(1));
        names.map(|n| n.split('@').next().unwrap().to_owned()).filter(|n| n != "lo").collect()
    }

    /// Waits until `to` answers a ping. Then sends three more, and at least one must be answered.
    pub fn ping(&self, to: impl Into<IpAddr>) {
        let to = to.into();
        let once = format!("ping -c 1 -W 1 {to}");
        wait_until(&format!("{} reaches {to}", self.name), || self.try_run(&once).ok());
        self.run(&format!("ping -c 3 -i 0.2 -W 5 {to}"));
    }

    /// Binds a socket here. A process that another test is just starting may still have a copy of the port's last
    /// socket.
    pub fn bind<T: Send>(&self, bind: impl Fn() -> std::io::Result<T> + Sync) -> T {
        let mut bound = None;
        wait_until("the port is free", || {
            let tried = bound.insert(self.enter(&bind));
            !tried.as_ref().is_err_and(|e| e.kind() == std::io::ErrorKind::AddrInUse)
        });
        bound.unwrap().unwrap()
    }

    /// Sends one ping, with more arguments for `ping`, and returns all output. An answer or an ICMP
    /// error ends the command at once. If neither is expected, give a shorter `-W`.
    pub fn ping_says(&self, to: impl Into<IpAddr>, arguments: &str) -> String {
        let output = self.try_run(&format!("ping -c 1 -W 10 {arguments} {}", to.into()));
        output.out + &output.err
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        // The test may have deleted the namespace already.
        let _ = Command::new("ip").args(["netns", "del", &self.name]).output();
        // A killed daemon leaves its directory. /etc/netns stays if it contains others.
        let _ = fs::remove_dir_all(self.etc());
        let _ = fs::remove_dir("/etc/netns");
    }
}

/// Connects two namespaces with a veth pair. Both ends are up, and are called `name`.
pub fn cable(a: &Netns, b: &Netns, name: &str) {
    a.ip(&format!("link add {name} type veth peer name {name} netns {}", b.name));
    for end in [a, b] {
        end.ip(&format!("link set {name} up"));
    }
}
