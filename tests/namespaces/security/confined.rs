//! `--user` and `--socket-group`. About half of all other tests run with `--user` too: see `tests/wrapper`.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Group, Pid, User};
use serde_json::Value;
use tempfile::TempDir;
use vxmesh::host::privsep::confinement::confine;

use support::dns::{self, ELSEWHERE, Manner, Upstream};
use support::fabric::Fabric;
use support::host::{Host, binary, with_mount};
use support::netns::{Netns, Output};
use support::problems::{wait_named, wait_over};
use support::transfer::transfer;
use support::{SHORT_WAIT, holds_within, root, wait_until};

/// Every distribution has this user.
const USER: &str = "nobody";

fn user() -> User {
    User::from_name(USER).unwrap().unwrap()
}

fn with_mode(path: PathBuf, mode: u32) -> PathBuf {
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    path
}

fn missing_fast_paths(host: &Host) -> Vec<String> {
    host.status().offload.into_iter().filter(|path| !path.active).map(|path| path.name).collect()
}

#[test]
fn each_thread_is_confined_and_the_fast_paths_are_those_of_root() {
    need!(root());
    let fabric = Fabric::new();
    let mut host = Host::start(fabric.plug(1), Fabric::vtep(1), &["VXMESH_USER="]);
    let [web, db, late] = ["web", "db", "late"].map(Netns::new);
    host.ok("network create blue");
    host.attach("blue", &web, "");
    let address = host.attach("blue", &db, "").addresses[0].addr();
    transfer(&web, &db, address, 1 << 20);
    let missing_for_root = missing_fast_paths(&host);
    assert!(host.ok("status --all").contains("the daemon has no --user"));

    // The state, the TAPs and the edge process are root's so far.
    host.terminate();
    host.arguments = vec![format!("--user={USER}")];
    host.restart();
    host.attach("blue", &late, "");
    transfer(&web, &db, address, 1 << 20);
    late.ping(address);
    assert_eq!(missing_fast_paths(&host), missing_for_root);
    assert_eq!(host.status().problems, []);
    let confinement = &host.api("GET", "/v1/status", &Value::Null).body["confinement"];
    assert_eq!((&confinement["user"], &confinement["seccomp_error"]), (&USER.into(), &Value::Null));
    assert!(host.ok("status --all").contains("nobody, with a root helper"));

    let threads = fs::read_dir(format!("/proc/{}/task", host.pid())).unwrap();
    // Threads of the pool come and go.
    let threads: Vec<_> = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("status")).ok()).collect();
    assert!(threads.len() >= 3, "{threads:?}");
    for status in threads {
        let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).unwrap().trim().to_owned();
        assert_eq!(field("Uid:"), vec![user().uid.to_string(); 4].join("\t"));
        assert_eq!(field("Gid:"), vec![user().gid.to_string(); 4].join("\t"));
        // NET_BIND_SERVICE, NET_ADMIN, NET_RAW and SYS_ADMIN.
        assert_eq!(["CapPrm:", "CapEff:"].map(field), ["0000000000203400"; 2]);
        assert_eq!(["Groups:", "NoNewPrivs:", "Seccomp:"].map(field), ["", "1", "2"]);
    }

    assert!(host.terminate().success());
    assert_eq!((host.helper(), host.socket().exists()), (None, false));
    host.arguments = vec!["VXMESH_USER=".to_owned()];
    host.restart();
    late.ping(address);
}

#[test]
fn a_state_below_a_directory_that_only_root_can_search_is_used() {
    need!(root());
    let (fabric, disk) = (Fabric::new(), tempfile::tempdir().unwrap());
    let data = with_mode(disk.path().to_owned(), 0o750).join("data");
    let mut host = Host::start_on(fabric.plug(1), Fabric::vtep(1), &["VXMESH_USER="], Some(&data));
    let [web, db] = ["web", "db"].map(Netns::new);
    host.ok("network create blue");
    host.attach("blue", &web, "");
    host.terminate();

    host.arguments = vec![format!("--user={USER}"), "-v".to_owned()];
    host.restart();
    let address = host.attach("blue", &db, "").addresses[0].addr();
    web.ping(address);
    assert!(host.terminate().success(), "{}", host.log());
    assert!(!host.log().contains("Permission denied"), "{}", host.log());
    assert!(fs::read_to_string(data.join("netns-paths")).unwrap().contains(db.name()));

    host.restart();
    web.ping(address);
    assert_eq!(host.status().problems, []);
    assert_eq!(host.status().data_dir, data.to_str().unwrap());
}

#[test]
fn a_snapshot_of_hard_links_stays_as_it_is() {
    need!(root());
    let (fabric, snapshot) = (Fabric::new(), tempfile::tempdir().unwrap());
    let mut host = Host::start(fabric.plug(1), Fabric::vtep(1), &["VXMESH_USER="]);
    host.ok("network create blue");
    for name in ["lock", "state.redb", "last-commit"] {
        fs::hard_link(host.data_dir().join(name), snapshot.path().join(name)).unwrap();
    }
    let saved = snapshot.path().join("state.redb");

    let mut second = Command::new(binary());
    second.args(["daemon", "--user", USER, "--data-dir"]).arg(host.data_dir());
    second.arg("--socket").arg(snapshot.path().join("sock"));
    let refused = host.ns.enter(|| Output::of(&mut second));
    assert!(refused.err.contains("is in use by the daemon"), "{refused:?}");
    assert_eq!(saved.metadata().unwrap().nlink(), 2, "the running daemon has lost its file");

    host.terminate();
    let before = fs::read(&saved).unwrap();
    host.arguments = vec![format!("--user={USER}")];
    host.restart();
    host.ok("network create red");
    assert_eq!(host.networks().len(), 2);
    assert!(fs::read(&saved).unwrap() == before, "the snapshot has changed");
    assert_eq!(saved.metadata().unwrap().mode() & 0o777, 0o600);
}

#[test]
fn the_configuration_overrides_the_user_of_the_package() {
    need!(root());
    let (fabric, config) = (Fabric::new(), tempfile::NamedTempFile::new().unwrap());
    let arguments = ["VXMESH_USER=", "--default-user", USER, "--config", config.path().to_str().unwrap()];
    let mut host = Host::start(fabric.plug(1), Fabric::vtep(1), &arguments);
    let confined_as = |host: &Host| host.api("GET", "/v1/status", &Value::Null).body["confinement"]["user"].clone();
    assert_eq!(confined_as(&host), USER);

    for (name, expected) in [("daemon", Value::from("daemon")), ("root", Value::Null)] {
        host.terminate();
        fs::write(config.path(), format!("user = '{name}'")).unwrap();
        host.restart();
        assert_eq!(confined_as(&host), expected);
    }
    assert_eq!(host.helper(), None);

    for (name, mode) in [(".", 0o700), ("state.redb", 0o600), ("lock", 0o600), ("last-commit", 0o600)] {
        let found = fs::metadata(host.data_dir().join(name)).unwrap();
        assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), (0, 0, mode), "{name}");
    }
    host.ok("status --check");
}

/// A host whose file /etc/NAME is a link to a place that only root can reach. The file is missing at first.
struct LinkedEtc {
    target: PathBuf,
    program: PathBuf,
    _dir: TempDir,
}

impl LinkedEtc {
    fn new(name: &str) -> LinkedEtc {
        let dir = tempfile::tempdir().unwrap();
        let [etc, closed] = ["etc", "closed"].map(|name| dir.path().join(name));
        fs::create_dir_all(etc.join("netns")).unwrap();
        fs::create_dir(&closed).unwrap();
        fs::copy("/etc/passwd", etc.join("passwd")).unwrap();
        let target = with_mode(closed, 0o700).join(name);
        symlink(&target, etc.join(name)).unwrap();

        let (dir, program) = with_mount(dir, &format!("--bind {} /etc", etc.display()));
        LinkedEtc { target, program, _dir: dir }
    }
}

#[test]
fn a_resolv_conf_that_only_root_can_read_is_followed() {
    need!(dns::can());
    let (fabric, etc) = (Fabric::new(), LinkedEtc::new("resolv.conf"));
    let host = Host::start_program(&etc.program, fabric.plug(1), Fabric::vtep(1), &["--user", USER], None);
    let upstream = Upstream::start(&host.ns, Ipv4Addr::new(127, 0, 0, 53), Manner::Honest);
    let container = Netns::new("box");
    host.ok("network create blue");
    host.attach("blue", &container, "");

    fs::write(&etc.target, b"# Gr\xfc\xdfe\nnameserver 127.0.0.53\n").unwrap();
    dns::wait_name(&container, "www.example.com", ELSEWHERE);
    // No route leads to the address, but the daemon has asked for it.
    host.try_line(&format!("cluster join --token {} member.example", host.token()));
    assert!(upstream.heard(b"\x06member\x07example\0"));

    // A link to itself, in one step: a missing file would mean that there are no resolvers.
    let endless = etc.target.with_extension("new");
    symlink(&etc.target, &endless).unwrap();
    fs::rename(&endless, &etc.target).unwrap();
    let problem = wait_named(&host, "resolv_conf_unreadable", &[]);
    assert_eq!(dns::data(&container, "other.example.com"), [ELSEWHERE]);
    fs::remove_file(&etc.target).unwrap();
    wait_over(&host, &problem);
}

#[test]
fn a_machine_id_that_only_root_can_read_keeps_the_node() {
    need!(root());
    let (fabric, etc) = (Fabric::new(), LinkedEtc::new("machine-id"));
    fs::write(&etc.target, "1".repeat(32)).unwrap();
    let mut host = Host::start_program(&etc.program, fabric.plug(1), Fabric::vtep(1), &["VXMESH_USER="], None);
    let token = host.token();
    host.arguments = vec![format!("--user={USER}")];
    let mut token_after_restart = || {
        host.terminate();
        host.restart();
        host.token()
    };
    assert_eq!(token_after_restart(), token);

    fs::remove_file(&etc.target).unwrap();
    fs::create_dir(&etc.target).unwrap();
    assert_eq!(token_after_restart(), token, "an error is no other machine");

    fs::remove_dir(&etc.target).unwrap();
    fs::write(&etc.target, "2".repeat(32)).unwrap();
    assert_ne!(token_after_restart(), token);
}

#[test]
fn the_daemon_and_its_helper_end_together() {
    need!(root());
    let fabric = Fabric::new();
    let mut host = Host::start(fabric.plug(1), Fabric::vtep(1), &["--user", USER]);
    host.kill_9();
    wait_until("the helper ends", || host.helper().is_none());
    host.restart();
    kill(host.helper().unwrap(), Signal::SIGKILL).unwrap();
    wait_until("the daemon ends", || host.has_ended());
    assert!(host.log().contains("the root helper exited"), "{}", host.log());
}

/// All that the thread tries is the test's own: it has a mount namespace with an empty /etc.
#[test]
fn a_confined_thread_cannot_do_what_leads_to_root() {
    need!(root());
    let (dir, user) = (tempfile::tempdir().unwrap(), user());
    let path = |name| dir.path().join(name);
    fs::create_dir(path("data")).unwrap();
    let data = with_mode(path("data"), 0o777);
    let _listener = UnixListener::bind(path("root.sock")).unwrap();
    let socket = with_mode(path("root.sock"), 0o660);
    let confined = move || {
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        mount(Some("none"), "/etc", Some("tmpfs"), MsFlags::empty(), Some("mode=777")).unwrap();
        for (name, mode) in [("/etc/secret", 0o600), ("/etc/public", 0o644)] {
            fs::write(name, "").unwrap();
            with_mode(name.into(), mode);
        }
        let [mounts, network] = ["mnt", "net"].map(|kind| File::open(format!("/proc/thread-self/ns/{kind}")).unwrap());
        let confinement = confine(&user, &[&data]).unwrap();
        assert_eq!(confinement.seccomp_error, None);

        fs::read("/etc/public").unwrap();
        fs::write(data.join("state"), "").unwrap();
        setns(&network, CloneFlags::CLONE_NEWNET).unwrap();

        assert_eq!(fs::read("/etc/secret").unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(UnixStream::connect(socket).unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(symlink("/etc/secret", data.join("link")).unwrap_err().raw_os_error(), Some(libc::ENOSYS));
        for flags in [CloneFlags::CLONE_NEWNS, CloneFlags::empty()] {
            assert_eq!(setns(&mounts, flags), Err(Errno::ENOSYS));
        }
        assert_eq!(unshare(CloneFlags::CLONE_NEWNS), Err(Errno::ENOSYS));
        for call in
            [libc::SYS_bpf, libc::SYS_execve, libc::SYS_io_uring_setup, libc::SYS_io_uring_register, libc::SYS_mount]
        {
            // SAFETY: with null pointers, the kernel would refuse each of these calls by another error.
            let result = unsafe { libc::syscall(call, 0usize, 0usize, 0usize, 0usize, 0usize) };
            assert_eq!((result, Errno::last()), (-1, Errno::ENOSYS), "system call {call}");
        }
        (confinement.landlock_error, fs::write("/etc/new", "").map_err(|e: io::Error| e.kind()))
    };
    match thread::spawn(confined).join().unwrap() {
        (None, written) => assert_eq!(written, Err(ErrorKind::PermissionDenied)),
        (Some(why), _) => support::skip(&format!("the kernel has no Landlock: {why}")),
    }
}

#[test]
fn a_confined_thread_reaches_no_abstract_socket_and_signals_no_other_process() {
    need!(root().and_then(|()| has_landlock_scopes()));
    let user = user();
    let mut other = Command::new("cat").uid(user.uid.as_raw()).stdin(Stdio::piped()).spawn().unwrap();
    let other_pid = Pid::from_raw(other.id().cast_signed());

    let confined = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let address = SocketAddr::from_abstract_name("service").unwrap();
        let _listener = UnixListener::bind_addr(&address).unwrap();
        UnixStream::connect_addr(&address).unwrap();

        confine(&user, &[]).unwrap();
        (UnixStream::connect_addr(&address).map(drop).map_err(|e| e.kind()), kill(other_pid, None))
    };
    let (connected, signalled) = thread::spawn(confined).join().unwrap();
    // This closes its stdin.
    other.wait().unwrap();

    assert_eq!(connected, Err(ErrorKind::PermissionDenied));
    assert_eq!(signalled, Err(Errno::EPERM));
}

/// systemd in a container may listen at such an address.
#[test]
fn a_service_manager_at_an_abstract_address_hears_a_confined_daemon() {
    need!(root());
    let fabric = Fabric::new();
    let namespace = fabric.plug(1);
    let address = SocketAddr::from_abstract_name("notify").unwrap();
    let manager = namespace.enter(|| UnixDatagram::bind_addr(&address).unwrap());
    manager.set_nonblocking(true).unwrap();

    let _host = Host::start(namespace, Fabric::vtep(1), &["NOTIFY_SOCKET=@notify", "VXMESH_USER=nobody"]);
    wait_until("the daemon says that it is ready", || {
        let mut state = [0; 256];
        manager.recv(&mut state).is_ok_and(|length| state[..length].starts_with(b"READY=1"))
    });
}

fn has_landlock_scopes() -> Result<(), String> {
    // SAFETY: with the flag LANDLOCK_CREATE_RULESET_VERSION, the call reads no memory.
    let abi = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0usize, 0usize, 1usize) };
    if abi >= 6 { Ok(()) } else { Err("this kernel lacks the Landlock scopes of Linux 6.12".to_owned()) }
}

/// A copy of the program that any user can run, wherever the build directory is.
fn as_user(dir: &Path, group: u32) -> Command {
    let copy = dir.join("vxmesh");
    assert!(Output::of(Command::new("cp").arg(binary()).arg(&copy)).ok());
    let mut command = Command::new(copy);
    command.uid(user().uid.as_raw()).gid(group);
    command
}

#[test]
fn a_wrong_user_or_group_is_refused_with_status_78() {
    need!(root());
    let (dir, ns) = (tempfile::tempdir().unwrap(), Netns::new("host"));
    fs::write(dir.path().join("foreign"), "").unwrap();
    let refuses = |mut command: Command, data: &str, option: &str, words: &str| {
        command.args(["daemon", option, "--data-dir", data, "--socket", "sock"]);
        let ended = ns.enter(|| command.current_dir(dir.path()).output().unwrap());
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!((ended.status.code(), said.lines().count()), (Some(78), 1), "{option}: {said}");
        assert!(said.contains(words), "{said}");
    };
    let as_root = || Command::new(binary());
    refuses(as_root(), "data", "--user=no-such-user", "there is no user \"no-such-user\"");
    refuses(as_root(), "data", "--socket-group=no-such-group", "there is no group \"no-such-group\"");
    refuses(as_root(), ".", "--user=nobody", "a dedicated directory");
    refuses(as_user(dir.path(), user().gid.as_raw()), "data", "--user=nobody", "only root can switch to");
}

#[test]
fn members_of_the_sockets_group_use_the_api() {
    need!(root());
    let (fabric, dir) = (Fabric::new(), tempfile::tempdir().unwrap());
    let group = Group::from_name("daemon").unwrap().unwrap().gid.as_raw();
    for (number, user) in [(1, ""), (2, USER)] {
        let arguments = ["--socket-group", "daemon", &format!("VXMESH_USER={user}")];
        let host = Host::start(fabric.plug(number), Fabric::vtep(number), &arguments);
        let socket = host.socket().metadata().unwrap();
        assert_eq!((socket.uid(), socket.gid(), socket.mode() & 0o777), (0, group, 0o660));
        let status = |group| Output::of(as_user(dir.path(), group).arg("status").arg("--socket").arg(host.socket()));
        assert!(status(group).ok());
        assert!(status(group + 1).err.contains("--socket-group"));
    }
}

#[test]
fn the_sockets_group_gets_through_new_directories_under_a_strict_umask() {
    need!(root());
    let (ns, dir) = (Netns::new("host"), tempfile::tempdir().unwrap());
    let group = Group::from_name("daemon").unwrap().unwrap().gid.as_raw();
    with_mode(dir.path().to_owned(), 0o755);

    for (name, user) in [("root", ""), ("confined", USER)] {
        let socket = dir.path().join(name).join("run/sock");
        let mut daemon = Command::new("sh");
        daemon.args(["-c", "umask 027; exec \"$@\"", "sh", binary(), "daemon", "--advertise", "127.0.0.1"]);
        daemon.args(["--socket-group", "daemon", "--socket"]).arg(&socket);
        daemon.arg("--data-dir").arg(dir.path().join(format!("{name}-data")));
        if !user.is_empty() {
            daemon.args(["--user", user]);
        }
        let mut daemon = ns.enter(|| daemon.stderr(Stdio::null()).spawn().unwrap());

        let mut as_member = as_user(dir.path(), group);
        as_member.arg("status").arg("--socket").arg(&socket);
        let is_answered = holds_within(SHORT_WAIT, || Output::of(&mut as_member).ok());

        kill(Pid::from_raw(daemon.id().cast_signed()), Signal::SIGTERM).unwrap();
        daemon.wait().unwrap();
        assert!(is_answered, "{name}: {}", Output::of(&mut as_member).err);
    }
}
