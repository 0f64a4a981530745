//! `vxmesh run`, as a user without root and as root, on a host whose internet is the test's own.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::policy::sites::host_and_sites;
use support::host::{Host, binary};
use support::netns::{Netns, Output};
use support::zone_server::ZoneServer;
use support::{root, tool, wait_until};

pub(crate) const USER: u32 = 4711;
/// Gives the rest of its arguments the lab's /etc, /run and /tmp, and a /dev/net/tun that all may open.
const ENTER: &str = r#"lab=$1 uid=$2; shift 2
mount -t tmpfs none /dev/net && mknod -m 666 /dev/net/tun c 10 200 && mount --bind "$VXMESH" "$lab/bin/vxmesh" &&
mount --bind "$lab/etc" /etc && mount --bind "$lab/run" /run && cd "$lab/home" &&
exec setpriv --reuid "$uid" --regid "$uid" --clear-groups "$@""#;

pub(crate) struct SandboxLab {
    pub(crate) host: Netns,
    pub(crate) outside: Netns,
    pub(crate) zone: ZoneServer,
    dir: TempDir,
}

pub(crate) fn can_run() -> Result<(), String> {
    root()?;
    ["curl", "setpriv", "ss"].into_iter().try_for_each(tool)
}

impl SandboxLab {
    pub(crate) fn new() -> SandboxLab {
        let ((host, outside, zone), dir) = (host_and_sites(), TempDir::new().unwrap());
        for (name, mode) in [("", 0o755), ("bin", 0o755), ("etc", 0o755), ("run", 0o755), ("home", 0o777)] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode)).unwrap();
        }
        let files =
            [("bin/vxmesh", ""), ("etc/resolv.conf", "nameserver 127.0.0.1\n"), ("etc/hosts", "127.0.0.1 localhost\n")];
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        for (name, ip) in [("good.test", "203.0.113.5"), ("other.test", "203.0.113.5"), ("six.test", "2001:db8:113::5")]
        {
            zone.set(name, &[ip]);
        }
        SandboxLab { host, outside, zone, dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn program(&self, uid: u32, words: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", ENTER, "sh"]).arg(self.dir.path()).arg(uid.to_string()).args(words);
        let path = format!("{}:/usr/bin:/bin:/usr/sbin:/sbin", self.path("bin").display());
        command.env_clear().env("VXMESH", binary()).env("PATH", path).env("HOME", self.path("home"));
        command
    }

    pub(crate) fn command(&self, uid: u32, options: &str, script: &str) -> Command {
        let mut command = self.program(uid, &["vxmesh", "run"]);
        command.args(options.split_whitespace()).args(["--", "bash", "-c", script]);
        command
    }

    pub(crate) fn run(&self, uid: u32, options: &str, script: &str) -> Output {
        self.host.enter(|| Output::of(&mut self.command(uid, options, script)))
    }

    /// Returns when the script has printed a line.
    pub(crate) fn spawn(&self, options: &str, script: &str) -> Child {
        let mut command = self.command(USER, options, script);
        let mut child = self.host.enter(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        assert_ne!(
            BufReader::with_capacity(1, child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap(),
            0
        );
        child
    }
}

/// Answers each HTTP request with `hello`, until the test's process ends.
pub(crate) fn serve_http(listener: TcpListener) {
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            _ = client.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello\n");
        }
    });
}

pub(crate) fn finish(mut child: Child) -> String {
    drop(child.stdin.take());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn only_allowed_names_pass_and_the_summary_names_the_rest() {
    need!(can_run());
    let lab = SandboxLab::new();
    [80, 8080].into_iter().for_each(|port| serve_http(lab.outside.bind(|| TcpListener::bind(("::", port)))));
    for uid in [USER, 0] {
        let quiet = lab.run(uid, "--allow good.test:80,six.test:80", "id -u; curl -sS good.test six.test");
        assert_eq!((quiet.out, &*quiet.err), (format!("{uid}\nhello\nhello\n"), ""));
    }
    let script = "for to in other.test 203.0.113.9 203.0.113.9 good.test:8080 '-H Host:wrong.test good.test'; do
        curl -s $to; done; exit 7";
    let refused = lab.run(USER, "--allow good.test:80", script);
    assert_eq!((&*refused.out, refused.code), ("", Some(7)), "{refused:?}");
    for part in [
        "vxmesh: refused: 203.0.113.9:80 (TCP, 2 times). To allow it, add: --allow 203.0.113.9:80\n",
        "vxmesh: refused: good.test:8080 (TCP, once). To allow it, add: --allow good.test:8080\n",
        "vxmesh: refused: other.test (DNS, ",
        "add: --allow other.test:443\n",
        "wrong.test",
    ] {
        assert!(refused.err.contains(part), "{part}: {}", refused.err);
    }
    assert!(!lab.zone.asked().iter().any(|name| name == "other.test"));

    let script = "curl -sS good.test six.test:8080 203.0.113.9";
    let learned = lab.run(USER, "--learn", script);
    let list = learned.err.trim().strip_prefix("vxmesh: to allow what the command has reached: ").expect(&learned.err);
    let again = lab.run(USER, list, script);
    assert_eq!((&*again.out, &*again.err), ("hello\nhello\nhello\n", ""), "{list}");
}

#[test]
fn routes_of_a_vpn_or_a_modem_do_not_stop_the_command() {
    need!(can_run());
    let lab = SandboxLab::new();
    serve_http(lab.outside.bind(|| TcpListener::bind(("::", 80))));

    lab.host.ip("link add vpn0 up type veth peer name vpn1");
    lab.host.ip("link set vpn1 up");
    lab.host.ip("address add 192.0.0.2/27 dev vpn0");
    for route in ["0.0.0.0/1", "fc00::/7"] {
        lab.host.ip(&format!("route add {route} dev vpn0"));
    }

    for uid in [USER, 0] {
        let fetched = lab.run(uid, "--allow good.test:80,six.test:80", "curl -sS good.test six.test");
        assert_eq!((&*fetched.out, &*fetched.err), ("hello\nhello\n", ""));
    }
}

#[test]
fn proc_may_be_mounted_with_any_atime_option() {
    need!(can_run());
    let lab = SandboxLab::new();

    for options in ["noatime", "strictatime", "relatime,nodiratime"] {
        let script = format!(
            "mount -o remount,bind,{options} /proc && \
             exec setpriv --reuid {USER} --regid {USER} --clear-groups vxmesh run --allow good.test -- echo ran"
        );
        let output = lab.host.enter(|| Output::of(&mut lab.program(0, &["sh", "-c", &script])));
        assert_eq!((&*output.out, &*output.err), ("ran\n", ""), "{options}");
    }
}

#[test]
fn the_last_bytes_of_a_command_arrive_outside_and_at_a_host_port() {
    need!(can_run());
    let lab = SandboxLab::new();
    let servers = [
        (lab.outside.bind(|| TcpListener::bind("[::]:9")), "--allow 203.0.113.5:9", "203.0.113.5"),
        (lab.host.bind(|| TcpListener::bind("127.0.0.1:9")), "--host-port 9", "localhost"),
    ];
    for (listener, options, to) in servers {
        let server = thread::spawn(move || listener.accept().unwrap().0.read_to_end(&mut Vec::new()).unwrap());
        let sent = lab.run(USER, options, &format!("head -c 1000000 /dev/zero >/dev/tcp/{to}/9"));
        assert!(sent.ok() && sent.err.is_empty(), "{sent:?}");
        assert_eq!(server.join().unwrap(), 1_000_000);
    }
    serve_http(lab.host.bind(|| TcpListener::bind("[::]:81")));
    serve_http(lab.outside.bind(|| TcpListener::bind("[::]:81")));
    let closed = lab.run(USER, "--host-port 9", "curl -s localhost:81 198.51.100.1:81 203.0.113.5:81");
    assert!(closed.out.is_empty() && closed.err.contains("203.0.113.5:81 (TCP"), "{closed:?}");
}

#[test]
fn the_command_cannot_undo_its_confinement_or_use_the_hosts_sockets() {
    need!(can_run());
    let lab = SandboxLab::new();
    for name in ["run/docker.sock", "home/tmux"] {
        let listener = lab.host.enter(|| UnixListener::bind(lab.path(name)).unwrap());
        fs::set_permissions(lab.path(name), Permissions::from_mode(0o777)).unwrap();
        thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
                _ = client.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello\n");
            }
        });
    }
    let call = "for socket in /run/docker.sock tmux; do curl -s --unix-socket $socket x; done";
    for uid in [USER, 0] {
        let script = format!(
            "exec 2>/dev/null; umount /run && echo unmounted; ip link set eth0 down && echo down
            ls /proc/1/root/ && echo traced; ls -A /dev/shm | grep -x netns; {call}
            all=(/proc/[0-9]*); echo ${{#all[@]}}"
        );
        assert_eq!(lab.run(uid, "--allow good.test", &script).out, "2\n", "as {uid}");
        let kept = lab.run(uid, "--allow good.test --keep-socket /run/docker.sock --keep-socket tmux", call);
        assert_eq!(kept.out, "hello\nhello\n", "{kept:?}");
    }
}

#[test]
fn names_resolve_after_the_host_has_replaced_its_resolv_conf() {
    need!(can_run());
    let lab = SandboxLab::new();
    serve_http(lab.outside.bind(|| TcpListener::bind("[::]:80")));
    let script =
        "echo; read; until grep -q 127.0.0.11 /etc/resolv.conf || ((SECONDS > 20)); do :; done; curl -sS good.test";
    // As NetworkManager does, and then as on a host with systemd-resolved.
    let child = lab.spawn("--allow good.test:80", script);
    fs::write(lab.path("run/stub"), "nameserver 127.0.0.1\n").unwrap();
    fs::copy(lab.path("run/stub"), lab.path("etc/new")).unwrap();
    fs::rename(lab.path("etc/new"), lab.path("etc/resolv.conf")).unwrap();
    assert_eq!(finish(child), "hello\n");
    fs::remove_file(lab.path("etc/resolv.conf")).unwrap();
    std::os::unix::fs::symlink("../run/stub", lab.path("etc/resolv.conf")).unwrap();
    assert_eq!(finish(lab.spawn("--allow good.test:80", script)), "hello\n");
    assert_eq!(fs::read_to_string(lab.path("run/stub")).unwrap(), "nameserver 127.0.0.1\n");
}

#[test]
fn several_run_at_once_on_loopback_and_a_kill_leaves_nothing() {
    run_at_once_and_kill::<4>();
}

fn run_at_once_and_kill<const COUNT: usize>() {
    need!(can_run());
    let lab = SandboxLab::new();
    let (sockets, interfaces) = (lab.host.run("ss -Htuln"), lab.host.interfaces());
    let start = || lab.spawn("--allow any", "sleep 1000 & echo; read");
    let mut children = thread::scope(|scope| [(); COUNT].map(|()| scope.spawn(start)).map(|it| it.join().unwrap()));
    let bound = lab.host.run("ss -Htuln");
    assert!(bound.lines().all(|line| line.contains(" 127.0.0.1:")), "{bound}");
    assert_eq!(lab.host.interfaces(), interfaces);
    for child in &mut children {
        child.kill().unwrap();
        child.wait().unwrap();
        // The command and its `sleep` had this pipe too.
        child.stdout.take().unwrap().read_to_end(&mut Vec::new()).unwrap();
    }
    let is_ours =
        |pid: &Pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("/dev/shm/"));
    wait_until("the daemons are gone", || {
        !lab.host.processes().iter().any(is_ours) && lab.host.run("ss -Htuln") == sockets
    });
    assert_eq!(fs::read_dir(lab.path("home")).unwrap().count() + fs::read_dir(lab.path("run")).unwrap().count(), 0);
}

#[test]
fn signals_and_input_reach_the_command_and_its_end_is_kept() {
    need!(can_run());
    let lab = SandboxLab::new();
    let mut child =
        lab.spawn("--host-port 9", "trap 'echo USR1; exit' USR1; echo; read line; echo $line; sleep 1000 & wait");
    child.stdin.as_mut().unwrap().write_all(b"typed\n").unwrap();
    let mut line = [0; 6];
    child.stdout.as_mut().unwrap().read_exact(&mut line).unwrap();
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGUSR1).unwrap();
    assert_eq!((&line, &*child.wait_with_output().unwrap().stdout), (b"typed\n", &b"USR1\n"[..]));
    let mut child = lab.spawn("--allow any", "echo; exec sleep 1000");
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));

    // The server never reads, and the user does not wait for that.
    let server = lab.outside.bind(|| TcpListener::bind("[::]:9"));
    socket2::SockRef::from(&server).set_recv_buffer_size(4096).unwrap();
    let mut child = lab.spawn("--allow any", "trap '' TERM; head -c 50000 /dev/zero >/dev/tcp/203.0.113.5/9; echo");
    let pid = Pid::from_raw(child.id().cast_signed());
    wait_until("it ends", || kill(pid, Signal::SIGTERM).is_ok() && child.try_wait().unwrap().is_some());
    assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
}

/// Types at an interactive shell. Each step waits for words that the terminal's echo does not have.
const TERMINAL: &str = r#"
import os, pty, signal
signal.alarm(60)
pid, terminal = pty.fork()
if pid == 0:
    os.execlp("env", "env", "PS1=prompt$((1+1))", "bash", "--norc")
def step(keys, words):
    os.write(terminal, keys.encode())
    seen = b""
    while words.encode() not in seen:
        seen += os.read(terminal, 1)
        os.write(1, seen[-1:])
step("vxmesh run --allow any -- sh -c 'echo ready$((1+1)); exec sed -u s/i/o/'\n", "ready2")
step("ping\n", "pong")
step("\x1a", "Stopped")
step("", "prompt2")
step("fg\n", "s/i/o/")
step("ping\n", "pong")
step("\x03", "prompt2")
step("echo status$?\n", "status130")
step("sh -c 'vxmesh run --allow any -- env PS1=inner\\$? bash --norc; echo back$?; sed -u s/i/o/'\n", "inner0")
step("exit 3\n", "back3")
step("ping\n", "pong")
"#;

#[test]
fn the_terminal_stops_and_interrupts_the_command() {
    need!(can_run().and_then(|()| tool("/usr/bin/python3")));
    let lab = SandboxLab::new();
    let output = lab.host.enter(|| Output::of(&mut lab.program(USER, &["python3", "-c", TERMINAL])));
    assert!(output.ok(), "{}{}", output.out, output.err);
}

#[test]
fn bad_input_is_one_sentence_and_starts_nothing() {
    need!(can_run());
    let lab = SandboxLab::new();
    let cases = [
        ("vxmesh run --allow a:b:c -- touch ran", 125, "is not a valid target"),
        ("vxmesh run --frobnicate -- touch ran", 125, "--frobnicate"),
        ("vxmesh run --allow any", 125, "the command is missing"),
        ("vxmesh run -- touch ran", 125, "no rules were given"),
        ("vxmesh run --allow :443 -- touch ran", 125, "the host is missing"),
        ("vxmesh run --learn --keep-socket /etc/hosts -- touch ran", 125, "is not a unix socket"),
        ("vxmesh run --allow-file missing -- touch ran", 125, "cannot read missing"),
        ("vxmesh run --allow-file /dev/zero -- touch ran", 125, "is larger than 1 MiB"),
        ("(echo; echo a:b:c) >list; vxmesh run --allow-file list -- touch ran", 125, "list, line 2: "),
        ("vxmesh run --learn --allow-file /etc/list -- touch ran", 125, "cannot write to /etc/list"),
        ("vxmesh run --network blue -- touch ran", 125, "needs root"),
        ("vxmesh run --allow any -- no-such-program", 127, "cannot run \"no-such-program\""),
        ("vxmesh run --allow any -- /etc/hosts", 126, "cannot run \"/etc/hosts\""),
        ("unshare -rm sh -c 'mount -t tmpfs none /dev/net; exec vxmesh run --learn touch ran'", 125, "modprobe tun"),
        (
            "unshare -r sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; exec vxmesh run --learn touch ran'",
            125,
            "max_user_namespaces",
        ),
    ];
    for (line, status, part) in cases {
        let output = lab.host.enter(|| Output::of(&mut lab.program(USER, &["sh", "-c", line])));
        assert!(output.code == Some(status) && output.err.contains(part), "{line}: {output:?}");
        assert!(output.err.lines().count() == 1 && !lab.path("home/ran").exists(), "{line}: {output:?}");
    }
}

#[test]
fn a_command_joins_a_network_of_the_hosts_daemon() {
    need!(can_run());
    let SandboxLab { host, outside: _outside, zone: _zone, dir } = SandboxLab::new();
    let (host, db) = (Host::start(host, "198.51.100.1".parse::<std::net::IpAddr>().unwrap(), &[]), Netns::new("db"));
    host.ok("network create blue");
    host.ok(&format!("attach blue --netns {} --name db", db.name()));
    [80, 81].into_iter().for_each(|port| serve_http(db.bind(|| TcpListener::bind(("0.0.0.0", port)))));
    let run = |options: &[&str]| {
        let mut command = Command::new(binary());
        command.env_clear().env("PATH", "/usr/bin:/bin").current_dir(dir.path());
        command.arg("--socket").arg(host.socket()).args(["run", "--network", "blue"]).args(options);
        host.ns.enter(|| Output::of(command.args(["curl", "-s", "db", "db:81"])))
    };
    let open = run(&[]);
    assert_eq!((&*open.out, &*open.err), ("hello\nhello\n", ""));
    let limited = run(&["--allow", "db:80"]);
    assert!(limited.out == "hello\n" && limited.err.contains("add: --allow db:81\n"), "{limited:?}");

    // No option of `run` opens what the server's rules close.
    host.ok("policy deny --ingress db any:81");
    let denied = run(&[]);
    assert!(denied.err.contains("the server's ingress rule \"db: deny "), "{denied:?}");
    host.ok("policy allow --ingress db api:80");
    let unlisted = run(&["--allow", "db"]);
    assert!(unlisted.err.contains("the server's ingress rules block it (no rule allows it)"), "{unlisted:?}");
    assert!(!unlisted.err.contains("--allow"), "{unlisted:?}");
    assert_eq!(host.endpoints().len(), 1);
}

mod long {
    use super::*;
    use crate::run::job::REFUSED;

    /// Ends all processes of a namespace.
    struct Servers<'a>(&'a Netns, Child);

    impl Drop for Servers<'_> {
        fn drop(&mut self) {
            self.0.processes().into_iter().for_each(|pid| _ = kill(pid, Signal::SIGKILL));
            _ = self.1.wait();
        }
    }

    /// Mocks of PyPI, npm's registry and GitHub, all at one address outside.
    fn start_registries(lab: &SandboxLab) -> Servers<'_> {
        let home = lab.path("home");
        fs::write(lab.path("etc/passwd"), format!("user:x:{USER}:{USER}::{}:/bin/sh\n", home.display())).unwrap();
        std::os::unix::fs::chown(&home, Some(USER), Some(USER)).unwrap();
        fs::set_permissions(&home, Permissions::from_mode(0o755)).unwrap();
        for name in ["pypi.org", "files.pythonhosted.org", "registry.npmjs.org", "github.com"] {
            lab.zone.set(name, &["203.0.113.5"]);
        }
        lab.outside.run("sysctl -w net.ipv4.ip_unprivileged_port_start=0");
        let mut servers = lab.program(USER, &["bash", "-c", include_str!("registries.sh")]);
        let servers = Servers(&lab.outside, lab.outside.enter(|| servers.spawn().unwrap()));
        wait_until("the servers listen", || {
            [":22 ", ":443 "].iter().all(|it| lab.outside.run("ss -Htln").contains(it))
        });
        servers
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn twenty_run_at_once() {
        run_at_once_and_kill::<20>();
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_job_with_pip_and_git_learns_its_list_passes_with_it_and_fails_for_one_more_site() {
        need!(can_run().and_then(|()| ["/usr/bin/pip", "git", "ssh", "dropbear"].into_iter().try_for_each(tool)));
        let lab = SandboxLab::new();
        let _servers = start_registries(&lab);
        let job = "set -e; cd $(mktemp -dp .)
            GIT_SSL_CAINFO=~/ca.pem git clone -q https://github.com/repo/.git
            pip install -q --cert ~/ca.pem --no-cache-dir --disable-pip-version-check -t . demo";

        let learned = lab.run(USER, "--learn --allow-file allow.txt", job);
        let list = fs::read_to_string(lab.path("home/allow.txt")).unwrap();
        assert_eq!(list, "files.pythonhosted.org:443\ngithub.com:443\npypi.org:443\n", "{learned:?}");

        let options = "--allow-file allow.txt --fail-on-refusal";
        let passed = lab.run(USER, options, job);
        assert!(passed.ok() && !passed.err.contains("vxmesh"), "{passed:?}");

        let failed = lab.run(USER, options, &format!("{job}; curl -s https://registry.npmjs.org || true"));
        assert!(failed.code == REFUSED && failed.err.contains("refused: registry.npmjs.org"), "{failed:?}");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn pip_npm_git_and_ssh_pass_for_their_names_only() {
        need!(
            can_run().and_then(|()| ["/usr/bin/pip", "npm", "git", "ssh", "dropbear"].into_iter().try_for_each(tool))
        );
        let lab = SandboxLab::new();
        let _servers = start_registries(&lab);

        let cases = [
            ("@pypi", "pypi.org", "pip install -q --cert ~/ca.pem --retries 0 --disable-pip-version-check -t . demo"),
            (
                "@npm",
                "registry.npmjs.org",
                "npm install -s --cafile ~/ca.pem --cache cache --fetch-retries 0 --no-audit --prefix . demo",
            ),
            ("@github", "github.com", "GIT_SSL_CAINFO=~/ca.pem git clone -q https://github.com/repo/.git"),
            (
                "github.com:22",
                "github.com",
                "git -c core.sshCommand='ssh -qo StrictHostKeyChecking=no' clone -q github.com:www/repo",
            ),
        ];
        for (target, name, line) in cases {
            let script = format!("cd $(mktemp -dp .) && {line} && ls -A | grep -q .");
            let passed = lab.run(USER, &format!("--allow {target}"), &script);
            assert!(passed.ok() && !passed.err.contains("vxmesh"), "{line}: {passed:?}");
            // The other name has the same address.
            let refused = lab.run(USER, "--allow good.test", &script);
            assert!(!refused.ok() && refused.err.contains(&format!("refused: {name} ")), "{line}: {refused:?}");
            let learned = lab.run(USER, "--learn", &script);
            let (_, list) = learned.err.trim().rsplit_once("has reached: ").expect(&learned.err);
            assert!(lab.run(USER, list, &script).ok(), "{line}: {list}");
        }
        let wrong = "curl -s --cacert ca.pem --connect-to ::pypi.org: https://github.com/demo";
        let refused = lab.run(USER, "--allow @pypi", wrong);
        assert!(refused.out.is_empty() && refused.err.contains("refused: github.com"), "{refused:?}");
    }
}
