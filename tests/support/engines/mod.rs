//! Hosts with container engines on one machine, without a registry.
//!
//! A host has namespaces of its own for mounts, network, processes and its name. The directories
//! /run, /var/lib, /var/log and others are in memory, and so are changes to /etc. Programs therefore use
//! their default paths, as on a real host. The kernel removes a host when its first process ends.
//! The first process reads from a pipe of the test, and a killed test closes the pipe.

mod docker;
pub mod serve;

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde_json::Value;
use vxmesh::api::ProblemDetails;

use crate::host::binary;
use crate::{ability, daemons, poll, problems, wait_until};

pub use docker::{COMPOSE, COMPOSE_1, Docker, has_compose, has_current_docker, has_second_docker};

/// Longer than anything that dockerd does at its start, on a busy machine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the directories that survive a reboot.
const DISK: &str = r#"
set -e
mount -t tmpfs none /run
mkdir /run/etc /run/etc.work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc.work none /etc
for directory in /var/lib /var/log /var/cache /var/tmp; do mount -t tmpfs none $directory; done
# Where engines look for the plug-ins of CNI and netavark.
for directory in /opt /usr/local /usr/libexec /usr/lib/cni /usr/lib/netavark; do
    [ -d $directory ] || continue
    changes=/run/changes$directory
    mkdir -p $changes/upper $changes/work
    mount -t overlay -o lowerdir=$directory,upperdir=$changes/upper,workdir=$changes/work none $directory
done
mkdir -p /etc/docker
echo "{\"cgroup-parent\": \"/$CGROUP\"}" >/etc/docker/daemon.json
# Nobody listens there, so questions for unknown names fail at once.
echo 'nameserver 192.0.2.254' >/etc/resolv.conf
echo ready
exec cat
"#;

/// Starts a host. `cat` waits for the end of the standard input, and meanwhile the shell
/// collects ended processes, as a first process must.
const BOOT: &str = r#"
set -e
mount -t tmpfs none /run
# A sysfs that shows this host's interfaces.
mkdir /run/home /run/bin /run/cgroup
mount --move /sys/fs/cgroup /run/cgroup
mount -t sysfs none /sys
mount --move /run/cgroup /sys/fs/cgroup
hostname "host-$NUMBER"
ip link set lo up
echo ready
cat
# With a command after it, the shell does not become `cat`.
exit
"#;

/// Fills /run/image, from which `busybox` is made: an image that engines then find without a registry. In the image,
/// `web` serves a page with the container's name and the client's address; `get HOST [PORT]` prints such a page.
const IMAGE: &str = r#"
set -e
mkdir -p /run/image/bin /run/image/etc /run/image/www/cgi-bin
cp "$(command -v busybox)" /run/image/bin/
chroot /run/image /bin/busybox --install -s /bin
cd /run/image
cat >www/cgi-bin/page <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s %s\n' "$(hostname)" "$REMOTE_ADDR"
END
cat >bin/web <<'END'
#!/bin/sh
trap 'exit 0' TERM
httpd -f -v -p "0.0.0.0:${1:-80}" -h /www &
wait
END
cat >bin/get <<'END'
#!/bin/sh
printf 'GET /cgi-bin/page HTTP/1.0\r\n\r\n' | nc -w 3 "$1" "${2:-80}" | tail -n 1
END
ln -s page www/cgi-bin/index.cgi
chmod +x bin/web bin/get www/cgi-bin/page
"#;

/// Makes images with well-known names from `busybox`, and the program of `serve.c`.
const SERVERS: &str = r#"
docker create --name base busybox
docker cp /run/serve base:/bin/
docker commit --change 'EXPOSE 80' --change 'CMD ["serve"]' base nginx
docker tag nginx nginx:new
docker commit --change 'CMD ["serve", "53"]' base dns-cache
docker rm base
"#;

/// Puts the `PROGRAMS` behind that of `without_netfilter.c`.
const HIDE_NETFILTER: &str = r#"
for program in $PROGRAMS; do
    path=$(command -v $program)
    # The script takes this place.
    if [ "$path" = /run/bin/$program ]; then
        path=/run/behind/$program
        mkdir -p /run/behind; mv /run/bin/$program $path
    fi
    printf '#!/bin/sh\nexec /run/without-netfilter %s "$@"\n' "$path" >/run/script
    install /run/script /run/bin/$program
done
"#;

/// Stands in for runc, and leaves a file /run/late-PID for each container that it delays.
const SLOW_RUNC: &str = r#"
cat >/run/bin/slow <<END
#!/bin/sh
case " \$* " in *" create "*)
    delay=\$(grep -os 'START_DELAY=[0-9]*' config.json) && touch /run/late-\$\$ && sleep \${delay#*=} ;;
*" start "*)
    delay=\$(grep -os 'DESCRIPTION_DELAY=[0-9]*' config.json) && $(command -v runc) "\$@" && exec sleep \${delay#*=} ;;
esac
exec $(command -v runc) "\$@"
END
chmod +x /run/bin/slow
mv /run/bin/slow /run/bin/runc
"#;

/// Prints the state of a host, to explain a failed test.
const STATE: &str = r#"
set +e
vxmesh status
vxmesh endpoint ls
tail -n 20 /var/log/vxmesh.log
[ -e /var/log/dockerd.log ] || exit
docker ps --all --no-trunc
# Why tasks wait, also those that attach single containers.
curl -sg --unix-socket /run/docker.sock 'http://docker/tasks?filters={"runtime":["container","attachment"]}' |
    grep -o '"State":[^{}]*'
grep -v -e 'unknown to memberlist' -e 'kernel parameter' /var/log/dockerd.log | tail -n 30
"#;

/// Whether this machine can have Docker hosts.
pub fn can_run() -> Result<(), String> {
    ability::root()?;
    let tools = ["dockerd", "docker", "busybox", "iptables", "curl", "unshare", "nsenter", "cc"];
    tools.into_iter().try_for_each(ability::tool)
}

/// The network between the hosts: a bridge in a namespace of its own, with the address
/// 192.0.2.254. Programs there are clients from outside.
///
/// The bridge lasts as long as a host is on it.
#[derive(Clone)]
pub struct Underlay {
    holder: Arc<Holder>,
}

impl Underlay {
    pub fn new() -> Underlay {
        poll::raise_wait_limit(ENGINE_TIMEOUT);
        let mut holder = Command::new("unshare");
        holder.args(["--net", "sh", "-c", "echo ready; exec cat"]);
        let underlay = Underlay { holder: Arc::new(Holder::start(&mut holder)) };
        underlay.run("ip link add br0 type bridge && ip link set br0 up");
        underlay.run("ip address add 192.0.2.254/24 dev br0 && ip link set lo up");
        // Swarm tries to pull each task's image, and waits five seconds for a query that gets no ICMP error.
        underlay.run("echo 0 >/proc/sys/net/ipv4/icmp_ratelimit");
        underlay
    }

    /// The network namespace, for a thread of the test.
    pub fn namespace(&self) -> File {
        File::open(format!("/proc/{}/ns/net", self.holder.id())).unwrap()
    }

    /// Runs shell commands, and returns their output. A failure ends the test.
    pub fn run(&self, script: &str) -> String {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holder.id().to_string(), "--net", "sh", "-ec", script]);
        succeed(&mut command, script)
    }
}

/// A host.
pub struct Host {
    number: u8,
    /// Holds the namespace with the directories that outlive a reboot.
    disk: Holder,
    /// `unshare`, whose only child is the host's first process.
    holder: Holder,
    underlay: Underlay,
    /// The parent of the containers' cgroups. Cgroups outlive namespaces, so `drop` removes them.
    cgroup: String,
    /// The directory with this host's Docker, unless that is this machine's own.
    later_docker: Option<PathBuf>,
}

impl Host {
    /// Starts `host-NUMBER` with the address 192.0.2.NUMBER, [`Docker::Oldest`] and the image `busybox`.
    pub fn start(underlay: &Underlay, number: u8) -> Host {
        Host::start_with(underlay, number, Docker::Oldest)
    }

    /// As [`Host::start`], with this Docker.
    pub fn start_with(underlay: &Underlay, number: u8, docker: Docker) -> Host {
        let mut host = Host::without_engine(underlay, number);
        host.later_docker = docker.directory(number);
        host.choose_docker();
        host.start_docker_with_image();
        host
    }

    /// As [`Host::start_with`], but dockerd and vxmesh find no netfilter in the kernel, and Docker has no bridge.
    pub fn start_without_netfilter(underlay: &Underlay, number: u8, docker: Docker) -> Host {
        let mut host = Host::without_engine(underlay, number);
        host.later_docker = docker.directory(number);
        host.choose_docker();
        host.hide_netfilter("dockerd vxmesh");
        let settings = r#""iptables": false, "ip6tables": false, "bridge": "none", "#;
        host.run(&format!("sed -i 's/^{{/{{{settings}/' /etc/docker/daemon.json"));
        host.start_docker_with_image();
        host
    }

    fn start_docker_with_image(&self) {
        self.start_docker();
        self.run("tar -c -C /run/image . | docker import --change 'CMD [\"sh\"]' - busybox");
        self.run("rm -r /run/image");
    }

    /// Starts a host without any engine. The files of the image `busybox` are in /run/image.
    pub fn without_engine(underlay: &Underlay, number: u8) -> Host {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let cgroup = format!("vxmesh-test-{}-{count}", std::process::id());
        let mut disk = Command::new("unshare");
        disk.args(["--mount", "bash", "-c", DISK]).env("CGROUP", &cgroup);
        let disk = Holder::start(&mut disk);
        let holder = boot(&disk, number);
        let later_docker = Docker::Oldest.directory(number);
        let host = Host { number, disk, holder, underlay: underlay.clone(), cgroup, later_docker };
        host.connect();
        host.run(IMAGE);
        host
    }

    /// Starts two hosts without an engine. Both are members of a cluster with the network `web`.
    pub fn cluster(underlay: &Underlay) -> [Host; 2] {
        let hosts = [1, 2].map(|number| Host::without_engine(underlay, number));
        hosts.iter().for_each(|host| host.start_daemon(""));
        let token = hosts[0].run("vxmesh cluster token --quiet");
        hosts[1].run(&format!("vxmesh cluster join {} --token {token}", hosts[0].address()));
        hosts[0].run("vxmesh network create web --subnet 10.9.0.0/24");
        let is_settled = r#"vxmesh network inspect web; ! vxmesh node ls --format json | grep '"votes": *false'"#;
        wait_until("the cluster has settled", || hosts.iter().all(|host| host.try_run(is_settled).status.success()));
        hosts
    }

    /// Ends all processes at once, as a power failure does, and starts the host without programs.
    /// Only /etc, /var/lib and /var/log are as they were.
    pub fn reboot(&mut self) {
        self.holder.end();
        self.remove_cgroups();
        // The kernel removes this interface with its namespace, but later.
        self.underlay.run(&format!("ip link delete p{} 2>&1 || true", self.number));
        self.holder = boot(&self.disk, self.number);
        self.connect();
        self.choose_docker();
    }

    fn connect(&self) {
        let (number, host, underlay) = (self.number, self.holder.id(), &self.underlay);
        underlay.run(&format!("ip link add p{number} type veth peer name eth0 netns {host}"));
        underlay.run(&format!("ip link set p{number} master br0 up"));
        self.run(&format!("ip address add {}/24 dev eth0; ip link set eth0 up", self.address()));
        self.run("ip route add default via 192.0.2.254");
    }

    /// Makes the images `nginx`, `nginx:new` and `dns-cache`.
    pub fn add_servers(&self) {
        self.compile_server();
        self.run(SERVERS);
    }

    /// Makes /run/serve, the static program of `serve.c`.
    pub fn compile_server(&self) {
        fs::write(self.file("/run/serve.c"), include_str!("serve.c")).unwrap();
        self.run("cc -static -o /run/serve /run/serve.c");
    }

    /// Hides netfilter from these programs, which are separated by spaces, until the next boot.
    pub fn hide_netfilter(&self, programs: &str) {
        self.compile_without_netfilter("");
        self.run(&format!("PROGRAMS='{programs}'{HIDE_NETFILTER}"));
    }

    /// Makes /run/without-netfilter, the program of `without_netfilter.c`, with these options of the compiler.
    pub fn compile_without_netfilter(&self, options: &str) {
        fs::write(self.file("/run/without_netfilter.c"), include_str!("without_netfilter.c")).unwrap();
        self.run(&format!("cc {options} -o /run/without-netfilter /run/without_netfilter.c"));
    }

    /// From now on, the variable `START_DELAY` delays a container's start by that many seconds. Before Docker 28, that
    /// is between Join and the move of the interface, as for a slow volume. `DESCRIPTION_DELAY` comes after the start
    /// of its process, and before dockerd describes it.
    pub fn delay_starts(&self) {
        self.run(SLOW_RUNC);
    }

    /// Connects a further interface to the hosts' network. `address` has a prefix length.
    pub fn add_interface(&self, name: &str, address: &str) {
        let (port, host) = (format!("p{}{name}", self.number), self.holder.id());
        self.underlay.run(&format!("ip link add {port} type veth peer name {name} netns {host}"));
        self.underlay.run(&format!("ip link set {port} master br0 up"));
        self.run(&format!("ip address add {address} dev {name}; ip link set {name} up"));
    }

    /// Puts this host's version of Docker first in the path.
    pub fn choose_docker(&self) {
        if let Some(directory) = &self.later_docker {
            self.run(&format!("ln -s {}/usr/*bin/docker* /run/bin/", directory.display()));
        }
    }

    /// The directory of [`Docker::Current`], if this host has that.
    pub fn current_docker(&self) -> Option<&Path> {
        self.later_docker.as_deref().filter(|directory| docker::is_current(directory))
    }

    /// The Compose that goes with this host's Docker.
    pub fn compose(&self) -> &'static str {
        if self.current_docker().is_some() && has_compose().is_ok() { COMPOSE } else { COMPOSE_1 }
    }

    /// The name that this host's Compose gives to the first container of a service.
    pub fn compose_container(&self, project: &str, service: &str) -> String {
        let separator = if self.compose() == COMPOSE_1 { "_" } else { "-" };
        [project, service, "1"].join(separator)
    }

    /// Whether vxmesh can tell which container joins a network, as it can from Docker 28 on.
    pub fn identifies_joining_containers(&self) -> bool {
        let version = self.api("/version");
        let major: u32 = version["Version"].as_str().unwrap().split('.').next().unwrap().parse().unwrap();
        major >= 28
    }

    /// Starts dockerd, and waits until it answers.
    pub fn start_docker(&self) {
        self.run(&format!("setsid {} >>/var/log/dockerd.log 2>&1 &", self.dockerd_command()));
        wait_until("dockerd answers", || self.try_run("docker version").status.success());
    }

    /// The shell command that runs this host's dockerd.
    pub fn dockerd_command(&self) -> String {
        let Some(directory) = self.current_docker() else { return "dockerd".to_owned() };
        // It gets its own containerd. That is not in /run/bin, where tests of containerd would find it.
        let path = format!("/run/bin:{}/usr/bin:${{PATH#/run/bin:}}", directory.display());
        format!("env PATH={path} dockerd --feature containerd-snapshotter=true")
    }

    /// Ends dockerd, and waits until it is gone.
    pub fn stop_docker(&self) {
        self.run("pid=$(cat /run/docker.pid); kill $pid; tail --pid=$pid -s .02 -f /dev/null");
    }

    /// Starts the daemon as Docker's network, and waits until it answers.
    pub fn start_vxmesh(&self) {
        self.start_daemon("--docker");
    }

    /// Starts the daemon with an option, and waits until it answers.
    pub fn start_daemon(&self, option: &str) {
        let log = "/var/log/vxmesh.log";
        // As under systemd, the kernel gives the daemon its own share of the CPUs.
        let daemon = "setsid vxmesh daemon";
        self.run(&format!("{daemon} {option} >>{log} 2>&1 & echo $! >/run/vxmesh.pid"));
        wait_until("vxmesh answers", || self.try_run("vxmesh status").status.success());
        daemons::record_running();
    }

    /// Ends the daemon as systemd does, and waits until it is gone.
    pub fn stop_vxmesh(&self) {
        self.run("pid=$(cat /run/vxmesh.pid); kill $pid; tail --pid=$pid -s .02 -f /dev/null");
    }

    /// Ends the daemon as a crash does.
    pub fn kill_vxmesh(&self) {
        self.run("pid=$(cat /run/vxmesh.pid); kill -9 $pid; tail --pid=$pid -s .02 -f /dev/null");
    }

    /// The parent of the cgroups of containers.
    pub fn cgroup(&self) -> &str {
        &self.cgroup
    }

    pub fn address(&self) -> String {
        format!("192.0.2.{}", self.number)
    }

    /// Runs `docker` with these arguments, and returns its output. A failure ends the test.
    pub fn docker(&self, arguments: &[&str]) -> String {
        let mut command = self.command("docker");
        succeed(command.args(arguments), &format!("docker {}", arguments.join(" ")))
    }

    /// Returns the path by which this process can open a file of the host.
    pub fn file(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.holder.id()).into()
    }

    /// The network namespace, for a thread of the test.
    pub fn namespace(&self) -> File {
        File::open(self.file("/proc/1/ns/net")).unwrap()
    }

    /// The problems in `status`, if the daemon answers.
    fn problems(&self) -> Option<Vec<ProblemDetails>> {
        let status = serde_json::from_slice(&self.try_run("vxmesh status --format json").stdout).ok()?;
        Some(problems::of_status(&status))
    }

    /// [`problems`] explains the arguments.
    #[track_caller]
    pub fn has_problem(&self, code: &str, values: &[&str]) -> bool {
        problems::find(self.problems().expect("the daemon answers"), code, values).is_some()
    }

    #[track_caller]
    pub fn wait_problem(&self, code: &str, values: &[&str]) -> ProblemDetails {
        let mut found = None;
        wait_until(&format!("status has {code} with {values:?}"), || {
            found = self.problems().and_then(|all| problems::find(all, code, values));
            found.is_some()
        });
        found.unwrap()
    }

    /// Asks dockerd's API for a path, such as `/networks`.
    pub fn api(&self, path: &str) -> Value {
        let curl = "curl --silent --show-error --max-time 20 --unix-socket /run/docker.sock";
        serde_json::from_str(&self.run(&format!("{curl} 'http://docker{path}'"))).unwrap()
    }

    /// Runs shell commands, and returns their output. A failure ends the test. Programs in the
    /// background need a redirection of their output.
    pub fn run(&self, script: &str) -> String {
        succeed(self.command("sh").args(["-ec", script]), script)
    }

    /// Runs shell commands that must fail with these words.
    pub fn refuses(&self, script: &str, words: &str) {
        let output = self.try_run(script);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(words), "{script}: {said}");
    }

    /// Runs shell commands that may fail.
    pub fn try_run(&self, script: &str) -> Output {
        self.command("sh").args(["-ec", script]).stdin(Stdio::null()).output().unwrap()
    }

    /// Removes the host's cgroups, which outlive the processes in them.
    fn remove_cgroups(&self) {
        // One hierarchy, or one for each controller.
        let hierarchies = fs::read_dir("/sys/fs/cgroup").unwrap().flatten().map(|e| e.path());
        for root in hierarchies.chain(["/sys/fs/cgroup".into()]) {
            remove_cgroup(&root.join(&self.cgroup));
            // systemd-nspawn needs a cgroup that is named as systemd names them.
            remove_cgroup(&root.join(format!("{}.slice", self.cgroup)));
        }
    }

    /// Returns a command on this host that is not started yet. `vxmesh` is in its path, and before
    /// all others the programs in /run/bin.
    pub fn command(&self, program: &str) -> Command {
        let holder = self.holder.id();
        let vxmesh = Path::new(binary()).parent().unwrap().display();
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new("nsenter");
        command.args(["--target", &holder.to_string(), "--mount", "--net", "--uts", "--ipc"]);
        command.arg(format!("--pid=/proc/{holder}/ns/pid_for_children")).arg(program);
        command.env_clear().env("PATH", format!("/run/bin:{vxmesh}:{path}:/usr/sbin:/sbin"));
        command.env("HOME", "/run/home").env("TMPDIR", "/var/tmp").env("CGROUP", &self.cgroup);
        command.envs(std::env::vars().filter(|(name, _)| name == "VXMESH_WORKERS"));
        command.envs(crate::host::daemon_user().map(|user| ("VXMESH_USER", user)));
        command
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Some tests start the daemon by the command of a page.
        daemons::record_running();
        if std::thread::panicking() {
            let state = self.try_run(STATE).stdout;
            eprintln!("host-{}:\n{}", self.number, String::from_utf8_lossy(&state));
        }
        self.holder.end();
        self.disk.end();
        self.remove_cgroups();
    }
}

/// Starts a host's first process.
fn boot(disk: &Holder, number: u8) -> Holder {
    let mut holder = Command::new("nsenter");
    holder.args(["--target", &disk.id().to_string(), "--mount", "unshare", "--mount", "--net"]);
    holder.args(["--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    Holder::start(holder.args(["bash", "-c", BOOT]).env("NUMBER", number.to_string()))
}

/// Removes a cgroup without processes, and all cgroups below.
fn remove_cgroup(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup(&entry.path());
        }
    }
    let _ = fs::remove_dir(path);
}

/// A process that keeps namespaces until its standard input ends.
struct Holder(Child);

impl Holder {
    /// Starts the process, and waits for its line `ready`.
    fn start(command: &mut Command) -> Holder {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut holder = Holder(child);
        let mut line = String::new();
        BufReader::new(holder.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n", "{command:?}");
        holder
    }

    fn id(&self) -> u32 {
        self.0.id()
    }

    /// Ends the process, and waits until its process namespace is empty.
    fn end(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs a command, and returns its output without the last line's end. A failure ends the test.
fn succeed(command: &mut Command, name: &str) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    assert!(output.status.success(), "{name}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// The command for the next host that vxmesh has printed, with the token pasted as it says.
pub fn invitation(printed: &str) -> String {
    let find = |wanted: fn(&str) -> bool| printed.lines().map(str::trim).find(|line| wanted(line));
    let command = find(|line| line.contains(" --token -")).unwrap();
    let token = find(|line| line.starts_with("vxmesh-1-")).unwrap();
    format!("echo {token} | {command}")
}
