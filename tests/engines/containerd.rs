//! containerd, which runs the CNI plug-in for pods. The tests call containerd as a kubelet does.

use std::fs;
use std::process::Output;

use support::engines::{self, Host, Underlay};
use support::wait_until;

/// `tests/install` puts a newer containerd here.
const NEWER: &str = "/usr/local/lib/vxmesh-tests/containerd/usr/bin";

/// Starts containerd. Pods run the image `pod`, which serves a page on port 80.
pub(crate) const CONTAINERD: &str = r#"
mkdir -p /etc/containerd
cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pod:1"
  restrict_oom_score_adj = true
END
containerd >>/var/log/containerd.log 2>&1 &
echo $! >/run/containerd.pid
mkdir /run/archive
tar -c -C /run/image -f /run/archive/layer.tar .
cd /run/archive
sum=$(sha256sum layer.tar | cut -d ' ' -f 1)
cat >config.json <<END
{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": ["web"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$sum"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["localhost/pod:1"], "Layers": ["layer.tar"]}]' >manifest.json
"#;

/// Sends a request to containerd, and prints its status.
const CALL: &str = r#"
curl --silent --show-error --max-time 60 --http2-prior-knowledge \
    --unix-socket /run/containerd/containerd.sock \
    --header 'content-type: application/grpc' --header 'te: trailers' \
    --data-binary @/run/request --output /run/answer --dump-header /run/headers \
    "http://localhost/runtime.v1.RuntimeService/$CALL"
grep -i '^grpc-' /run/headers
"#;

/// Two hosts of a cluster, whose pods are on the network `web`. `prepare` runs first on each.
fn hosts(underlay: &Underlay, prepare: &str) -> [Host; 2] {
    let hosts = Host::cluster(underlay);
    for host in &hosts {
        host.run(prepare);
        host.run("vxmesh install cni web");
        host.run(CONTAINERD);
        wait_until("containerd answers", || host.try_run("ctr version").status.success());
        host.run("tar -c -C /run/archive . | ctr --namespace k8s.io image import -");
    }
    hosts
}

/// A field with a text, or with a message, in protocol buffers.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let (low, high) = (content.len() as u8 & 0x7f | 0x80, (content.len() >> 7) as u8);
    assert!(high < 0x80);
    [&[number << 3 | 2, low, high], content].concat()
}

fn numbered(number: u8, value: u16) -> Vec<u8> {
    vec![number << 3, value as u8 & 0x7f | 0x80, (value >> 7) as u8 & 0x7f | 0x80, (value >> 14) as u8]
}

struct Pod<'a> {
    host: &'a Host,
    id: String,
}

impl Pod<'_> {
    /// Starts a pod. The port of the host leads to port 80 of the pod.
    fn start<'a>(host: &'a Host, name: &str, port: Option<u16>) -> Pod<'a> {
        let name = name.as_bytes();
        let metadata = [field(1, name), field(2, name), field(3, b"default")].concat();
        let dns = field(1, b"127.0.0.11");
        let port = port.map(|port| field(5, &[numbered(2, 80), numbered(3, port)].concat()));
        let linux = field(1, format!("/{}", host.cgroup()).as_bytes());
        let config = [
            field(1, &metadata),
            field(2, name),
            field(3, b"/var/log/pods"),
            field(4, &dns),
            port.unwrap_or_default(),
            field(8, &linux),
        ];
        let answer = call(host, "RunPodSandbox", &field(1, &config.concat()));
        let pod = Pod { host, id: String::from_utf8(answer[2..].to_vec()).unwrap() };
        // containerd answers once the pod's process has started, which is before its server listens.
        wait_until("the pod's server listens", || pod.try_run("netstat -ltn | grep ':80 '").status.success());
        pod
    }

    /// Runs a command in the pod.
    fn run(&self, command: &str) -> String {
        let output = self.try_run(command);
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    /// Not by `ctr task exec`, which can lose what a command prints just before it exits.
    fn try_run(&self, command: &str) -> Output {
        let pid = self.host.run(&format!("ctr --namespace k8s.io task ls | awk '/^{}/ {{ print $2 }}'", self.id));
        self.host.try_run(&format!("nsenter --target {pid} --mount --uts --net --pid {command}"))
    }

    fn remove(self) {
        let id = field(1, self.id.as_bytes());
        call(self.host, "StopPodSandbox", &id);
        call(self.host, "RemovePodSandbox", &id);
    }
}

/// Calls containerd. Returns the answer's message.
fn call(host: &Host, name: &str, message: &[u8]) -> Vec<u8> {
    let length = (message.len() as u32).to_be_bytes();
    fs::write(host.file("/run/request"), [&[0], &length[..], message].concat()).unwrap();
    let said = host.run(&format!("CALL={name}\n{CALL}"));
    assert!(said.contains("grpc-status: 0"), "{name}: {said}");
    fs::read(host.file("/run/answer")).unwrap().split_off(5)
}

#[test]
fn pods_of_two_hosts_are_on_one_network() {
    need!(engines::can_run().and_then(|()| support::tool("containerd")));
    let underlay = Underlay::new();
    let [a, b] = hosts(&underlay, "");
    let shop = Pod::start(&a, "shop", Some(8080));
    let visitor = Pod::start(&b, "visitor", None);
    assert!(visitor.run("get shop").starts_with("shop 10.9.0."));
    assert!(shop.run("get visitor").starts_with("visitor 10.9.0."));
    let page_at = |host: &Host| underlay.run(&format!("curl -s -m 9 {}:8080/cgi-bin/page || true", host.address()));
    assert_eq!([&a, &b].map(page_at), ["shop 192.0.2.254", ""], "a hostPort opens only on the pod's host");
    // The host probes its pods.
    let address = shop.run("hostname -i");
    let page = a.run(&format!("curl --silent --max-time 9 http://{address}/cgi-bin/page"));
    assert_eq!(page, "shop 10.9.0.1");
    b.kill_vxmesh();
    b.start_daemon("");
    wait_until("the pod is connected again", || visitor.try_run("get shop").status.success());
    shop.remove();
    visitor.remove();
    assert_eq!(a.run("vxmesh endpoint ls --format json"), "[]");
    a.run("vxmesh uninstall cni");
    assert!(!a.try_run("ls /opt/cni/bin/* /etc/cni/net.d/*").status.success());
}

#[test]
fn an_installation_names_the_file_that_wins() {
    need!(engines::can_run());
    let host = Host::without_engine(&Underlay::new(), 1);
    host.start_daemon("");
    assert!(!host.run("vxmesh install cni web").contains("pods will use"));
    host.run(r#"echo '{"name": "cbr0"}' >/etc/cni/net.d/10-flannel.conflist"#);
    let said = host.run("vxmesh install cni web");
    assert!(said.contains("pods will use cbr0") && said.contains("10-flannel.conflist"), "{said}");
}

/// Whether containerd says that pods get a network.
fn is_ready(host: &Host) -> bool {
    // The condition's name, and its field 2 with the value 1.
    let condition = b"NetworkReady\x10\x01";
    call(host, "Status", &[]).windows(condition.len()).any(|part| part == condition)
}

#[test]
fn each_host_leads_a_port_to_its_own_pod_and_says_when_pods_get_no_network() {
    need!(engines::can_run().and_then(|()| support::installed(NEWER)));
    let underlay = Underlay::new();
    let hosts = hosts(&underlay, &format!("ln -s {NEWER}/* /run/bin/"));
    assert!(hosts[0].run("containerd --version").contains(" 2."));
    let names = ["ingress-1", "ingress-2"];
    let pods = [0, 1].map(|n| Pod::start(&hosts[n], names[n], Some(8080)));
    for (host, name) in hosts.iter().zip(names) {
        let url = format!("http://{}:8080/cgi-bin/page", host.address());
        let page = underlay.run(&format!("curl --silent --show-error --max-time 9 {url}"));
        assert_eq!(page, format!("{name} 192.0.2.254"));
    }
    // containerd asks a plug-in of CNI 1.1 how it is.
    wait_until("pods get a network", || is_ready(&hosts[0]));
    hosts[0].kill_vxmesh();
    wait_until("pods get no network", || !is_ready(&hosts[0]));
    hosts[0].start_daemon("");
    wait_until("pods get a network again", || is_ready(&hosts[0]));
    pods.into_iter().for_each(Pod::remove);
    assert_eq!(hosts[0].run("vxmesh endpoint ls --format json"), "[]");
}
