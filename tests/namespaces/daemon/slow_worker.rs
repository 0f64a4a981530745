//! A worker that a container holds up delays only the commands that need its answer. One that stands
//! still is a problem, and systemd's watchdog hears of it.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use vxmesh::api::{BackendState, NodeState};

use support::cluster::{container, wait_settled};
use support::dns::{self, wait_name};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::problems::{wait_named, wait_over};
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within_no_backoff, http, resumed, root, wait_until};

/// Runs `work` while the daemon's workers stand still. The kernel lets them go on when the tracing thread ends.
fn without_workers(host: &Host, work: impl FnOnce() + Send) {
    let trace = || {
        for task in fs::read_dir(format!("/proc/{}/task", host.pid())).unwrap().flatten() {
            let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            if !name.starts_with("vxmesh-worker") && !name.starts_with("vxmesh-common") {
                continue;
            }
            let id: libc::pid_t = task.file_name().to_str().unwrap().parse().unwrap();
            for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
                // SAFETY: these requests take no pointers.
                assert_eq!(unsafe { libc::ptrace(request, id, 0usize, 0usize) }, 0);
            }
        }
        work();
    };
    thread::scope(|scope| scope.spawn(trace).join().unwrap());
}

#[test]
fn names_gossip_and_lists_go_on_while_commands_wait_for_the_worker() {
    need!(dns::can());
    let fabric = Fabric::new();
    let [host, other] = [1, 2].map(|n| fabric.host(n));
    other.join(&host);
    wait_settled(&[&host, &other]);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create shop --network red --drain 600");
    wait_network("red", &[&other]);
    let backends = [&host, &other].map(|at| container(at, "red", "--service shop"));
    let client = container(&host, "red", "");
    wait_until("all are known", || host.knows(&backends[1].endpoint));
    let detach = backends.each_ref().map(|backend| format!("detach {}", backend.name()));
    thread::scope(|scope| {
        without_workers(&host, || {
            let waiting = detach.each_ref().map(|line| scope.spawn(|| host.ok(line)));
            wait_until("both backends drain", || {
                let members = host.endpoints().into_iter().filter_map(|e| e.service);
                members.filter(|member| member.state == BackendState::Draining).count() == 2
            });
            wait_name(&client.ns, client.name(), &client.endpoint.addresses[0].addr().to_string());
            other.ok("network create news");
            wait_network("news", &[&host]);
            assert!(other.nodes().iter().all(|node| node.state == NodeState::Up));
            assert!(waiting.iter().all(|it| !it.is_finished()), "the worker has held nobody up");
        });
    });
    assert_eq!(host.status().endpoints, 1);
}

#[test]
fn a_stalled_worker_is_a_problem_however_many_requests_wait_for_it() {
    need!(root());
    let fabric = Fabric::new();
    let host = fabric.host(1);
    let mut problem = None;
    without_workers(&host, || {
        // Each asks the worker for its connections, and keeps a thread: more than the daemon has.
        let ask = |_| {
            let mut stream = http::connect(&host.socket());
            stream.write_all(b"GET /v1/flows HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
            stream
        };
        let _waiting: Vec<_> = (0..100).map(ask).collect();
        problem = Some(wait_named(&host, "worker_stalled", &[]));
        assert_eq!(host.status().problems[0].kind, "worker");
        assert!(host.metrics().contains("\nvxmesh_problems{kind=\"worker\"} "));
    });
    wait_over(&host, &problem.unwrap());
}

#[test]
fn systemd_hears_keep_alives_until_a_worker_stalls_and_is_then_asked_for_a_restart() {
    need!(root());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    // As systemd has it, for services of other users.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
    systemd.set_read_timeout(Some(CONVERGENCE_WAIT)).unwrap();
    let fabric = Fabric::new();
    let notify = format!("NOTIFY_SOCKET={}", path.display());
    let host = Host::start(fabric.plug(1), Fabric::vtep(1), &[&notify, "WATCHDOG_USEC=60000000"]);
    let next = || {
        let mut state = [0; 256];
        let len = resumed(|| systemd.recv(&mut state)).ok()?;
        Some(String::from_utf8_lossy(&state[..len]).into_owned())
    };
    wait_until("a keep-alive comes", || next().unwrap() == "WATCHDOG=1");
    without_workers(&host, || {
        wait_named(&host, "worker_stalled", &[]);
        systemd.set_nonblocking(true).unwrap();
        while next().is_some() {}
        systemd.set_nonblocking(false).unwrap();
        assert_eq!(next().unwrap(), "WATCHDOG=trigger");
    });
    wait_until("keep-alives come again", || next().unwrap() == "WATCHDOG=1");
    assert!(include_str!("../../../dist/vxmesh.service").contains("\nWatchdogSec="));
}

#[test]
fn a_pause_of_the_whole_daemon_is_no_stall() {
    need!(root());
    let fabric = Fabric::new();
    let host = fabric.host(1);
    let before = host.status().uptime;
    kill(host.pid(), Signal::SIGSTOP).unwrap();
    // The pause is the input: longer than a stall needs to be found.
    thread::sleep(SHORT_WAIT / 4);
    kill(host.pid(), Signal::SIGCONT).unwrap();
    let is_over = || {
        let status = host.status();
        assert_eq!(status.problems, []);
        status.uptime > before + 6
    };
    assert!(holds_within_no_backoff(SHORT_WAIT, is_over));
}
