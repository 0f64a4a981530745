//! docs/operate/platforms.md: the daemons run from the image, under Docker and under Podman.

use std::process::Command;

use tempfile::TempDir;

use super::Reader;
use crate::podman;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Makes the image of the binary under test.
fn image() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let mut make = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/image"));
    make.args([env!("CARGO_BIN_EXE_vxmesh"), architecture]);
    let made = make.arg(directory.path().join("vxmesh-test.oci.tar")).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    directory
}

#[test]
fn containers_talk_through_daemons_that_run_from_the_image() {
    need!(podman::can_run());
    let image = image();
    let archive = format!("{}/vxmesh-*.oci.tar", image.path().display());
    // That directory comes first in the path of the test's hosts.
    let replaced = [("vxmesh-*.oci.tar", &*archive), ("/usr/local/bin/", "/run/bin/")];
    let mut page = Reader::open("docs/operate/platforms.md", &replaced);
    let underlay = Underlay::new();
    let (a, b) = (&Host::start(&underlay, 1), &Host::without_engine(&underlay, 2));
    podman::prepare(b);
    let on_both = |block: &str| {
        a.run(block);
        let block = block.replace("docker run", "docker run --cgroup-parent /$CGROUP");
        b.run(&block.replace("docker ", "podman "));
    };
    for host in [a, b] {
        // As systemd does.
        host.run("mount --make-rshared /");
    }
    on_both(&page.next());
    on_both(&page.next());
    for host in [a, b] {
        wait_until("vxmesh answers", || host.try_run("vxmesh status").status.success());
    }
    b.run(&engines::invitation(&a.run("vxmesh cluster token")));
    a.run("vxmesh network create blue");
    b.run("ip netns add db; vxmesh attach blue --netns db");
    page.run(a);

    let talk = || {
        for (host, ping) in [
            (a, "docker exec web ping -c 1 db"),
            (b, "ip netns exec db ping -c 1 web"),
            (b, "ip netns exec db ping -c 1 192.0.2.254"),
        ] {
            wait_until(ping, || host.try_run(ping).status.success());
        }
    };
    talk();
    a.run("docker restart vxmesh");
    talk();
}
