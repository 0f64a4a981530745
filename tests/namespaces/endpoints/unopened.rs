//! Interfaces that a daemon cannot open at present: their containers wait, and lose nothing.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;

use support::host::{Host, binary, daemon_user, with_mount};
use support::lab::one_host;
use support::netns::Netns;
use support::problems::{wait_named, wait_over};
use support::{root, wait_until};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);

fn host_with_container() -> (Host, Netns) {
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    host.attach("red", &container, "");
    (host, container)
}

#[test]
fn an_interface_that_another_program_has_open_is_taken_up_later() {
    need!(root());
    let (mut host, container) = host_with_container();
    let before = host.endpoints();
    host.kill_9_with_holder();
    let open = || tun_tap::Iface::without_packet_info("eth0", tun_tap::Mode::Tap).unwrap();
    let other = container.enter(open);
    host.restart();
    let problem = wait_named(&host, "interface_unopened", &[]);
    assert_eq!(host.endpoints(), before);
    drop(other);
    wait_over(&host, &problem);
    container.ping(GATEWAY);
}

#[test]
fn a_daemon_that_cannot_see_the_namespaces_keeps_their_endpoints() {
    need!(root());
    let (mut host, container) = host_with_container();
    let before = host.endpoints();
    let (_dir, blind) = with_mount(tempfile::tempdir().unwrap(), "-t tmpfs empty /run/netns");
    let path = format!("/run/netns/{}", container.name());
    host.program = blind;
    // The first daemon gets the open interface from the one before, as a rule, and the second does not.
    assert!(host.terminate().success());
    for _ in 0..2 {
        host.restart();
        wait_named(&host, "*", &["cannot see", &path]);
        assert_eq!(host.endpoints().iter().map(|e| &e.id).collect::<Vec<_>>(), [&before[0].id]);
        host.kill_9_with_holder();
    }
    host.program = binary().into();
    host.restart();
    container.ping(GATEWAY);
    wait_until("status is ok", || host.vx(&["status", "--check"]).ok());
}

/// Restarts the daemon with few file descriptors. `ulimit` has the option of ulimit(1) that sets the limit.
fn restart_within(host: &mut Host, ulimit: &str) {
    // From the holder, the daemon would get its interfaces open, and low descriptors that it soon frees.
    host.kill_9_with_holder();
    let narrow = host.socket().with_file_name("narrow");
    let run = format!("exec setpriv --bounding-set=-sys_resource {} \"$@\"", binary());
    let has_user = daemon_user().is_some() || host.arguments.iter().any(|argument| argument.starts_with("--user="));
    // Four more than the start needs. A daemon with --user also has five connections to its helper, a ring, its data
    // directory, and a directory for Landlock.
    let limit = if has_user { 68 } else { 60 };
    fs::write(&narrow, format!("#!/bin/sh\nulimit {ulimit} {limit}\n{run}\n")).unwrap();
    fs::set_permissions(&narrow, fs::Permissions::from_mode(0o755)).unwrap();
    host.program = narrow;
    host.restart();
}

#[test]
fn a_container_waits_for_a_daemon_that_may_open_more_files() {
    need!(root());
    let (mut host, container) = host_with_container();
    restart_within(&mut host, "-n");
    wait_named(&host, "interface_unopened", &["LimitNOFILE"]);
    assert_eq!(host.endpoints().len(), 1);
    // The daemon raises a soft limit itself.
    restart_within(&mut host, "-S -n");
    container.ping(GATEWAY);
    assert!(host.ok("status").starts_with("ok\n"));
}

#[test]
fn a_confined_daemon_with_few_files_keeps_no_rings_for_more_workers() {
    need!(root());
    let mut host = one_host();
    host.arguments = vec!["--user=nobody".to_owned(), "--workers=3".to_owned()];
    restart_within(&mut host, "-n");
    assert!(host.log().contains("running one worker instead of 3"), "{}", host.log());

    let descriptors = fs::read_dir(format!("/proc/{}/fd", host.pid())).unwrap();
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let rings = targets.filter(|target| target.ends_with("anon_inode:[io_uring]")).count();
    // None, if the kernel has no io_uring.
    assert!(rings <= 1, "{rings} rings");
}

#[test]
fn an_endpoint_that_waits_for_its_interface_can_be_detached() {
    need!(root());
    let (mut host, container) = host_with_container();
    host.kill_9_with_holder();
    let open = || tun_tap::Iface::without_packet_info("eth0", tun_tap::Mode::Tap).unwrap();
    let other = container.enter(open);
    host.restart();
    host.ok(&format!("detach {}", container.name()));
    assert_eq!(host.endpoints(), []);
    assert!(!container.has_interface("eth0"));
    drop(other);
}

/// Somebody sets the interface down by hand, or by a script of the machine's monitor.
#[test]
fn a_machines_interface_that_is_down_is_a_problem() {
    need!(root());
    let mut host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("attach red --tap vm0");
    for restarts in [false, true] {
        host.ns.ip("link set vm0 down");
        if restarts {
            host.kill_9_with_holder();
            host.restart();
        }
        let problem = wait_named(&host, "interface_unopened", &["vm0 is down", "`ip link set vm0 up`"]);
        host.ns.ip("link set vm0 up");
        wait_over(&host, &problem);
    }
    host.ns.ip("link del vm0");
    wait_until("the endpoint is released", || host.endpoints().is_empty());
}
