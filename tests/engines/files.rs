//! vxmesh removes and replaces only files that it has made.

use crate::podman;
use support::engines::{self, Host, Underlay};
use support::wait_until;

fn put(host: &Host, file: &str) {
    host.run(&format!("mkdir -p $(dirname {file}); rm -f {file}; echo mine >{file}"));
}

fn assert_kept(host: &Host, file: &str) {
    assert_eq!(host.run(&format!("cat {file}")), "mine", "{file}");
}

#[test]
fn installations_leave_the_files_of_others() {
    need!(podman::can_run());
    let host = Host::without_engine(&Underlay::new(), 1);
    // This machine may have the plug-in itself.
    host.run("rm -f /usr/local/libexec/netavark/vxmesh");
    host.start_daemon("");
    podman::prepare(&host);
    let (link, list) = ("/opt/cni/bin/vxmesh-cni", "/etc/cni/net.d/10-vxmesh-web.conflist");
    let settings = "/etc/containers/containers.conf.d/vxmesh.conf";
    for file in [link, list, settings] {
        host.run(&format!("mkdir -p $(dirname {file}); echo '# mine' >{file}"));
        host.refuses("vxmesh install podman web", &format!("{file} was not created by vxmesh"));
        host.run(&format!("vxmesh uninstall podman; grep mine {file}; rm {file}"));
    }
    // The program has moved since the last installation.
    host.run(&format!("ln -s /gone/vxmesh {link}; vxmesh install podman web; test -x {link}"));
    put(&host, "/usr/local/libexec/netavark/vxmesh");
    host.run(&format!("cp {list} {list}.saved; vxmesh uninstall podman; test -e {list}.saved"));
    assert_kept(&host, "/usr/local/libexec/netavark/vxmesh");
    assert_eq!(host.run(&format!("ls {link} {list} {settings} || true")), "");
}

#[test]
fn files_in_the_place_of_sockets_stay() {
    need!(engines::can_run());
    let host = Host::without_engine(&Underlay::new(), 1);
    let files = ["/run/file", "/var/lib/vxmesh/edge.sock", "/var/lib/vxmesh/interfaces.sock"];
    files.iter().for_each(|file| put(&host, file));
    // With --user, a daemon takes no directory that has only such files.
    host.refuses("env -u VXMESH_USER vxmesh daemon --socket /run/file", "not a socket");
    host.start_daemon("");
    host.run("vxmesh network create web; vxmesh attach web --tap vm0");
    let (api, machine) = ("/run/vxmesh/vxmesh.sock", "/run/vm0.sock");
    host.refuses("vxmesh tap-socket vm0 /run/file", "not a socket");
    host.refuses(&format!("vxmesh tap-socket vm0 {api}"), "another process");

    // Files take the place of sockets that are open.
    let server = host.run(&format!("vxmesh tap-socket vm0 {machine} >/run/said 2>&1 & echo $!"));
    wait_until("the socket is there", || host.try_run("grep 'is available at' /run/said").status.success());
    put(&host, machine);
    host.run(&format!("vxmesh detach vm0; tail --pid={server} -s .02 -f /dev/null"));
    put(&host, api);
    host.run("pid=$(cat /run/vxmesh.pid); kill $pid; tail --pid=$pid -s .02 -f /dev/null");
    files.iter().chain(&[api, machine]).for_each(|file| assert_kept(&host, file));
}

#[test]
fn a_file_that_could_not_be_put_back_is_no_resolv_conf() {
    need!(engines::can_run());
    let host = Host::without_engine(&Underlay::new(), 1);
    host.start_daemon("");
    host.run("vxmesh network create web; ip netns add box; seq 20000 >/run/resolv.conf");
    host.refuses("vxmesh attach web --netns box --resolv-conf /run/resolv.conf", "too large");
    host.run("seq 20000 | cmp - /run/resolv.conf");
}

#[test]
fn what_a_lab_installs_stays_in_the_lab() {
    need!(podman::can_run());
    let host = Host::without_engine(&Underlay::new(), 1);
    let name = host.cgroup();
    let plugins = ["/usr/local/libexec/netavark", "/usr/libexec/netavark", "/usr/local/lib/netavark", "/opt/cni/bin"];
    for directory in plugins.into_iter().chain(["/usr/local/bin", "/etc/containers", "/var/cache", "$TMPDIR"]) {
        let file = host.run(&format!("mkdir -p {directory}; touch {directory}/{name}; echo {directory}/{name}"));
        assert!(std::fs::remove_file(&file).is_err(), "{file} was on this machine");
    }
}
