//! docs/engines/cni.md, with containerd and with Nomad.

use super::{Reader, hosts};
use crate::containerd::CONTAINERD;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// `tests/install` puts Nomad here.
const NOMAD: &str = "/usr/local/lib/vxmesh-tests/nomad/bin/nomad";

/// Starts Nomad's agent, a server and a client in one. Jobs get the files of the image, and run as `nobody`.
const AGENT: &str = r#"
echo 'nobody:x:65534:65534::/:/bin/sh' >/run/image/etc/passwd
echo 'nogroup:x:65534:' >/run/image/etc/group
cat >/run/nomad.hcl <<END
data_dir = "/var/lib/nomad"
bind_addr = "127.0.0.1"
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
disable_update_check = true
server {
  enabled = true
  bootstrap_expect = 1
}
client {
  enabled = true
  cgroup_parent = "/$CGROUP/nomad"
  chroot_env {
    "/run/image" = "/"
  }
  options = {
    "driver.allowlist" = "exec"
    "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
  }
}
END
nomad agent -config /run/nomad.hcl >/var/log/nomad.log 2>&1 &
"#;

const REPLACED: [(&str, &str); 6] = [
    // Jobs have the lab's web server.
    ("/usr/bin/python3", "/bin/web"),
    (r#""-m", "http.server", "--directory", "local", "8000""#, r#""8000""#),
    // Nomad would watch the job for ten seconds.
    ("nomad job run", "nomad job run -detach"),
    // There is no registry.
    ("ctr image pull docker.io/library/busybox:latest", "tar -c -C /run/archive . | ctr image import -"),
    // Cgroups outlive a test that fails. The host removes those below its own.
    ("ctr run", "ctr run --cgroup /$CGROUP/ctr"),
    // ctr stops copying a container's output when that exits, and can lose the last lines. The exit status is reliable.
    ("ping -c 3 default-shop", r#"ping -c 3 default-shop | tee /ping.txt; grep -q " 0% packet loss" /ping.txt"#),
];

#[test]
fn containerd_follows_the_page() {
    need!(engines::can_run().and_then(|()| support::tool("containerd")));
    let underlay = Underlay::new();
    let [a, b] = &hosts(&underlay);
    let mut page = Reader::open("docs/engines/cni.md", &REPLACED);
    page.make_cluster([a, b]);
    page.run_on_each([a, b]);
    let image = CONTAINERD.replace("localhost/pod:1", "docker.io/library/busybox:latest");
    for host in [a, b] {
        host.run(&image);
        wait_until("containerd answers", || host.try_run("ctr version").status.success());
    }
    page.run(a);
    page.run(b);
    page.skip_section();
}

#[test]
fn nomad_follows_the_page() {
    need!(engines::can_run().and_then(|()| support::installed(NOMAD)));
    let underlay = Underlay::new();
    let host = Host::without_engine(&underlay, 1);
    host.start_daemon("");
    let mut page = Reader::open("docs/engines/cni.md", &REPLACED);
    // There is one host only.
    page.next();
    page.run(&host);
    page.skip_section();
    host.run(&format!("ln -s {NOMAD} /run/bin/\n{AGENT}"));
    wait_until("Nomad runs jobs", || host.run("nomad node status || true").contains(" ready"));
    page.run(&host);
    let ask = format!("curl --silent --max-time 2 http://{}:8080/cgi-bin/page", host.address());
    wait_until("the job answers", || underlay.run(&format!("{ask} || true")) == "host-1 192.0.2.254");
    host.run("nomad job stop -detach shop");
    wait_until("the job is gone", || host.run("vxmesh endpoint ls --quiet").is_empty());
}
