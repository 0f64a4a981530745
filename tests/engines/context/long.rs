//! Many restarts, and faults that take seconds to show.

use super::transfer::ExecTransfer;
use super::{FIND_PROCESS, host_with_container, mount_socket};
use crate::beside_docker::{CONTEXT, ask_mount};
use crate::swarm::eventually;
use support::engines::{self, Host};

#[test]
#[ignore = "tests/long runs it"]
fn a_hundred_megabytes_pass_exec_over_restarts_crashes_and_an_upgrade() {
    need!(engines::can_run());
    let host = host_with_container();
    let install = format!("install {} /run/new; mv /run/new /run/bin/vxmesh", support::host::binary());
    let mut transfer = ExecTransfer::start(&host);

    for end_daemon in [Host::stop_vxmesh, Host::kill_vxmesh].repeat(10) {
        transfer.send_during(5, || {
            end_daemon(&host);
            host.start_vxmesh();
        });
    }
    transfer.send_during(5, || {
        host.run(&install);
        host.stop_vxmesh();
        host.start_vxmesh();
    });
    transfer.finish();
}

#[test]
#[ignore = "tests/long runs it"]
fn a_process_that_hangs_is_a_problem_and_a_killed_one_is_replaced() {
    need!(engines::can_run());
    let host = host_with_container();
    let ask = mount_socket(&host);
    // The daemon must also know a process that is not its child.
    host.stop_vxmesh();
    host.start_vxmesh();

    let pid = host.run(FIND_PROCESS);
    let remedy = format!("kill -9 {pid}");
    host.run(&format!("kill -STOP {pid}"));
    host.wait_problem("job_fails", &[&remedy]);

    host.run(&remedy);
    host.run(&ask);
    eventually(&host, "vxmesh status");
}

#[test]
#[ignore = "tests/long runs it"]
fn containers_are_listed_while_the_daemon_hangs() {
    need!(engines::can_run());
    let host = host_with_container();
    host.run("kill -STOP $(cat /run/vxmesh.pid)");
    let listed = host.try_run(&format!("timeout 60 {CONTEXT} ps | grep idle"));
    host.run("kill -CONT $(cat /run/vxmesh.pid)");
    assert!(listed.status.success(), "{listed:?}");
}

#[test]
#[ignore = "tests/long runs it"]
fn a_mounted_socket_stays_beside_a_daemon_without_docker() {
    need!(engines::can_run());
    let host = host_with_container();
    mount_socket(&host);

    host.stop_vxmesh();
    host.start_daemon("");
    host.run(&ask_mount(&host, "tool", "/containers/json"));
    host.run(&format!("{CONTEXT} ps"));
}
