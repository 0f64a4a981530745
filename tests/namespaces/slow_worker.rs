//! A worker that a container holds up delays only the commands that need its answer.

use std::{fs, thread};

use vxmesh::api::{BackendState, NodeState};

use crate::common::cluster::container;
use crate::common::dns::{self, wait_name};
use crate::common::fabric::Fabric;
use crate::common::host::Host;
use crate::common::lab::{wait_members, wait_network};
use crate::common::wait_until;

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
    wait_members(&[&host, &other]);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("service create shop --network red --drain 600");
    wait_network("red", &[&other]);
    let backends = [&host, &other].map(|at| container(at, "red", "--service shop"));
    let client = container(&host, "red", "");
    wait_until("all are known", || host.knows(&backends[1].endpoint));
    let detach = backends.each_ref().map(|backend| format!("detach {}", backend.name()));
    thread::scope(|scope| {
        without_workers(&host, || {
            let lines = ["status", "node ls", &detach[0], &detach[1]];
            let waiting = lines.map(|line| scope.spawn(|| host.ok(line)));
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
