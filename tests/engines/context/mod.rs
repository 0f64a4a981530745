//! The context `vxmesh` is as good as dockerd's socket, whatever happens to the daemon.

mod compare;
mod long;
mod routes;
mod transfer;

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

    for end_daemon in [Host::stop_vxmesh, Host::kill_vxmesh] {
        transfer.send_during(1, || {
            end_daemon(&host);
            host.start_vxmesh();
        });
    }
    transfer.finish();

    let status = host.run(&format!("cat /proc/$({FIND_PROCESS})/status"));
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

    for change in [USE_TODAYS, USE_RELEASED] {
        transfer.send_during(1, || restart_after(&host, change));
        host.run(&ask);
    }
    transfer.finish();
}
