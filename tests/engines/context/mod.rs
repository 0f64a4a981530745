//! The context `vxmesh` is as good as dockerd's socket, whatever happens to the daemon.

mod compare;
mod long;
mod routes;
mod stand_ins;
mod transfer;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::beside_docker::{CONTEXT, SOCKET_MOUNT, ask_mount};
use crate::swarm::eventually;
use support::engines::{self, Host, Underlay};
use transfer::ExecTransfer;

/// Prints the pid of the context process.
const FIND_PROCESS: &str = "pgrep --full '^vxmesh hold --listener'";
/// These choose the program of the next daemon on a [`host_with_release`].
const USE_RELEASED: &str = "ln -s /run/released /run/bin/vxmesh";
const USE_TODAYS: &str = "rm /run/bin/vxmesh";

/// A host with dockerd, the daemon, and the running container `idle`. It has the later Docker, if there is one.
fn host_with_container() -> Host {
    let host = Host::start(&Underlay::new(), 2);
    host.start_vxmesh();
    host.run("docker run --detach --name idle --network none busybox sleep 3000");
    host
}

/// As [`host_with_container`], with the daemon of the last release. Fails if that cannot be built here.
fn host_with_release() -> Result<Host, String> {
    let released = support::released_program()?;
    let host = Host::start(&Underlay::new(), 2);
    std::fs::copy(released, host.file("/run/released")).unwrap();
    host.run(USE_RELEASED);
    host.start_vxmesh();
    host.run("docker run --detach --name idle --network none busybox sleep 3000");
    Ok(host)
}

fn restart_after(host: &Host, command: &str) {
    host.stop_vxmesh();
    host.run(command);
    host.start_vxmesh();
}

/// Restarts the daemon after `command`, while a call that needs a daemon waits in the context process.
fn restart_with_waiting_call(host: &Host, command: &str) {
    host.stop_vxmesh();
    host.run(command);

    // The answer to the first request shows that the process has accepted the connection.
    let mut client = UnixStream::connect(host.file("/run/vxmesh/docker.sock")).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    client.write_all(b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\nGET /networks HTTP/1.0\r\n\r\n").unwrap();
    client.read_exact(&mut [0]).unwrap();
    host.start_vxmesh();

    let mut answers = String::new();
    client.read_to_string(&mut answers).unwrap();
    assert!(answers.contains(r#""Name":"none""#), "{answers}");
}

/// Waits until the only context process runs the program of the host's next daemon.
fn wait_for_one_current_process(host: &Host) {
    eventually(host, &format!(r#"test "/proc/$({FIND_PROCESS})/exe" -ef "$(command -v vxmesh)""#));
}

/// Starts a container that mounts the context's socket. Returns a command that lists the networks through that mount.
fn mount_socket(host: &Host) -> String {
    host.run(&format!("{CONTEXT} run --detach --name tool --network none --mount {SOCKET_MOUNT} busybox sleep 3000"));
    ask_mount(host, "tool", "/networks")
}

#[test]
fn exec_outlives_the_daemon_in_a_confined_process() {
    need!(engines::can_run());
    let host = host_with_container();
    let mut transfer = ExecTransfer::start(&host);
    let process = host.run(FIND_PROCESS);

    for end_daemon in [Host::stop_vxmesh, Host::kill_vxmesh] {
        transfer.send_during(1, || {
            end_daemon(&host);
            host.start_vxmesh();
        });
    }
    assert_eq!(host.run(FIND_PROCESS), process, "the same program needs no other process");
    transfer.finish();

    let status = host.run(&format!("cat /proc/{process}/status"));
    let only_dac_capabilities = "CapPrm:\t0000000000000006";
    for line in ["Seccomp:\t2", "NoNewPrivs:\t1", "Threads:\t1\n", only_dac_capabilities] {
        assert!(status.contains(line), "{line} in {status}");
    }

    // No daemon could find the process any more, so it must free the context's socket.
    host.stop_vxmesh();
    host.run("rm /var/lib/vxmesh/listener.sock");
    eventually(&host, &format!("! {FIND_PROCESS}"));
    host.start_vxmesh();
    host.run(&format!("{CONTEXT} network ls"));
}

#[test]
fn streams_and_a_mounted_socket_outlive_the_upgrade_and_the_way_back() {
    need!(engines::can_run());
    let host = match host_with_release() {
        Ok(host) => host,
        Err(why) => return support::skip(&why),
    };
    let ask = mount_socket(&host);
    let mut transfer = ExecTransfer::start(&host);

    transfer.send_during(1, || restart_with_waiting_call(&host, USE_TODAYS));
    host.run(&ask);
    transfer.send_during(1, || restart_after(&host, USE_RELEASED));
    host.run(&ask);
    transfer.finish();

    // The released process has ended with its stream, and the released daemon has kept today's.
    host.run(USE_TODAYS);
    wait_for_one_current_process(&host);
    host.run(&ask);
}

#[test]
fn another_binary_replaces_the_process_and_fails_no_call() {
    need!(engines::can_run());
    let host = host_with_container();
    let ask = mount_socket(&host);
    let mut transfer = ExecTransfer::start(&host);
    host.run("cp $(command -v vxmesh) /run/copy");

    transfer.send_during(1, || restart_with_waiting_call(&host, "ln -s /run/copy /run/bin/vxmesh"));
    transfer.finish();

    wait_for_one_current_process(&host);
    host.run(&ask);
}
