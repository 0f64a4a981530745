//! `vxmesh run` behind tinyproxy, which asks for a password. The host's resolver knows only some of the sites.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::thread;

use nix::sys::signal::{Signal, kill};

use crate::run::advice::{advice, learned};
use crate::run::basics::{SandboxLab, USER, can_run, serve_http};
use support::netns::Output;
use support::{tool, wait_until};

const PROXY_URL: &str = "http://ada:s%2Dcret@proxy.test:3128";
const PROXY_SITES: &str = "203.0.113.5 far.test other.test lan.test pypi.org files.pythonhosted.org github.com\n";
const TLS_SERVER: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mock \
    -keyout key.pem -out cert.pem && exec openssl s_server -quiet -www -port 443 -key key.pem -cert cert.pem";

struct ProxiedLab {
    lab: SandboxLab,
    servers: Vec<Child>,
}

fn can_proxy() -> Result<(), String> {
    can_run()?;
    ["tinyproxy", "openssl"].into_iter().try_for_each(tool)
}

impl ProxiedLab {
    fn new() -> ProxiedLab {
        let lab = SandboxLab::new();
        lab.zone.set("proxy.test", &["192.168.77.8"]);
        lab.zone.set("lan.test", &["192.168.77.5"]);
        serve_http(lab.outside.bind(|| TcpListener::bind("[::]:80")));

        let config = format!("Port 3128\nBasicAuth ada s-cret\nLogFile \"{}\"\n", lab.path("proxy.log").display());
        fs::write(lab.path("proxy.conf"), config).unwrap();
        fs::write(lab.path("proxy.hosts"), PROXY_SITES).unwrap();

        let mut proxy = Command::new("unshare");
        proxy.args(["--mount", "sh", "-c", "mount --bind proxy.hosts /etc/hosts && exec tinyproxy -d -c proxy.conf"]);
        proxy.current_dir(lab.path(""));
        let mut proxied = ProxiedLab { lab, servers: Vec::new() };
        proxied.start_outside(proxy, 3128);
        proxied
    }

    fn start_outside(&mut self, mut server: Command, port: u16) {
        let outside = &self.lab.outside;
        server.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.servers.push(outside.enter(|| server.spawn().unwrap()));
        wait_until("the server listens", || outside.run("ss -Htln").contains(&format!(":{port} ")));
    }

    fn start_tls_server(&mut self) {
        let mut server = Command::new("sh");
        server.args(["-c", TLS_SERVER]).current_dir(self.lab.path(""));
        self.start_outside(server, 443);
    }

    fn run(&self, options: &str, script: &str) -> Output {
        self.run_behind(PROXY_URL, options, script)
    }

    fn run_behind(&self, proxy: &str, options: &str, script: &str) -> Output {
        let mut command = self.lab.command(USER, options, script);
        command.env("http_proxy", proxy).env("https_proxy", proxy).env("no_proxy", "good.test");
        self.lab.host.enter(|| Output::of(&mut command))
    }

    fn proxy_log(&self) -> String {
        fs::read_to_string(self.lab.path("proxy.log")).unwrap()
    }
}

impl Drop for ProxiedLab {
    fn drop(&mut self) {
        for pid in self.lab.outside.processes() {
            _ = kill(pid, Signal::SIGKILL);
        }
        for server in &mut self.servers {
            _ = server.wait();
        }
    }
}

#[test]
fn only_allowed_sites_answer_and_the_proxy_hears_of_no_other() {
    need!(can_proxy());
    let mut proxied = ProxiedLab::new();
    proxied.start_tls_server();
    let options = "--allow far.test:80,far.test:443,good.test:80";

    let script =
        "curl -sS far.test good.test; curl -sSp far.test; curl -sSk https://far.test >page; grep -cm1 s_server page
        env | grep -c cret";
    let passed = proxied.run(options, script);
    assert_eq!((&*passed.out, &*passed.err), ("hello\nhello\nhello\n1\n0\n", ""));

    let script = "curl -fs other.test 203.0.113.5 far.test:8080; curl -fsk https://other.test
        curl -fsk --connect-to ::far.test: https://other.test https://203.0.113.5
        curl -fsp -H Host:other.test far.test";
    let refused = proxied.run(options, script);
    assert_eq!(refused.out, "", "{refused:?}");
    for part in [
        "refused: other.test:80 (proxy, 2 times). To allow it, add: --allow other.test:80\n",
        "refused: other.test:443 (proxy, 2 times). To allow it, add: --allow other.test:443\n",
        "refused: far.test:443 (proxy, once): the tunnel has no TLS server name",
        "refused: far.test:8080 ",
        "refused: 203.0.113.5:80 ",
    ] {
        assert!(refused.err.contains(part), "{part}: {}", refused.err);
    }

    let log = proxied.proxy_log();
    assert!(log.contains("far.test") && !log.contains("other.test") && !log.contains("good.test"), "{log}");
    assert!(!proxied.lab.zone.asked().iter().any(|name| name == "other.test"));
}

#[test]
fn each_request_of_a_connection_is_judged() {
    need!(can_proxy());
    let proxied = ProxiedLab::new();
    // Unlike tinyproxy, this one keeps its connections. It answers with the request line, and the request's number.
    let listener = proxied.lab.host.bind(|| TcpListener::bind("127.0.0.1:3129"));
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut lines = BufReader::new(client.try_clone().unwrap()).lines().map_while(Result::ok);
            for number in 1.. {
                let Some(request) = lines.next() else { break };
                lines.find(String::is_empty);
                let body = format!("{number} {request}\n");
                _ = write!(client, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            }
        }
    });

    let output =
        proxied.run_behind("localhost:3129", "--allow far.test:80", "curl -s far.test/a far.test/b other.test");
    let expected = "1 GET http://far.test/a HTTP/1.1\n2 GET http://far.test/b HTTP/1.1\n\
        vxmesh run: the rules do not allow other.test:80\n";
    assert_eq!(output.out, expected, "{output:?}");

    let direct = proxied.run_behind("localhost:3129", "--allow far.test:80", "curl -sx localhost:3129 other.test");
    assert!(direct.err.contains("this is the proxy") && advice(&direct).is_empty(), "{direct:?}");
    let opened = proxied.run_behind("localhost:3129", "--host-port 3129", "true");
    assert!(opened.err.starts_with("warning: the command can reach the proxy localhost:3129"), "{opened:?}");
}

#[test]
fn the_advice_names_sites_and_never_the_proxy() {
    need!(can_proxy());
    let proxied = ProxiedLab::new();
    let script =
        "curl -fs far.test lan.test; for proxy in proxy.test 192.168.77.8; do curl -fsx $proxy:3128 other.test; done";

    let first = proxied.run("--allow unused.test:80", script);
    assert_eq!(advice(&first), ["--allow far.test:80", "--allow lan.test:80"], "{first:?}");
    assert_eq!(first.err.matches("this is the proxy").count(), 2, "{first:?}");
    let second = proxied.run("--allow far.test:80,lan.test:80", script);
    assert_eq!(advice(&second), ["--allow lan.test@192.168.77.5:80"], "{second:?}");

    let list = learned(&proxied.run("--learn", script));
    assert_eq!(list, "--allow far.test:80,lan.test@192.168.77.5:80");
    assert_eq!(proxied.run(&list, "curl -fs far.test lan.test other.test").out, "hello\nhello\n");

    for options in ["--allow proxy.test:3128", "--allow private", "--deny other.test"] {
        let output = proxied.run(options, "curl -fs other.test");
        assert!(
            output.out.is_empty() && output.err.starts_with("warning: the command can reach the proxy"),
            "{output:?}"
        );
    }
    let open = proxied.run("--allow any", "curl -sS other.test");
    assert_eq!((&*open.out, &*open.err), ("hello\n", ""));
}

#[test]
fn an_allowed_site_does_not_wait_for_a_resolver_that_ignores_it() {
    need!(can_proxy());
    let proxied = ProxiedLab::new();
    let _silent = proxied.lab.host.bind(|| UdpSocket::bind("127.0.0.2:53"));
    fs::write(proxied.lab.path("etc/resolv.conf"), "nameserver 127.0.0.2\n").unwrap();

    // A whole lookup never takes less than 5 s. Each try has a new name, so a stalled machine only costs another one.
    let script = "for site in far.test other.test pypi.org github.com; do curl -s -m 4.5 $site && break; done";
    let output = proxied.run_behind("ada:s-cret@192.168.77.8:3128", "--allow any", script);
    assert_eq!(output.out, "hello\n", "{output:?}");
}

#[test]
fn a_command_that_fails_without_the_proxys_password_is_told_where_to_put_it() {
    need!(can_proxy());
    let proxied = ProxiedLab::new();

    for (proxy, script, is_advised) in [
        ("proxy.test:3128", "curl -fs far.test", true),
        ("proxy.test:3128", "curl -fsp far.test", true),
        // git sends no request if it finds no password for the user.
        ("ada@proxy.test:3128", "false", true),
        ("proxy.test:3128", "curl -fsp --proxy-anyauth -U ada:s-cret far.test; false", false),
    ] {
        let output = proxied.run_behind(proxy, "--allow far.test:80", script);
        let remedy = "set $https_proxy and $http_proxy to http://USER:PASSWORD@proxy.test:3128";
        assert_eq!(output.err.contains(remedy), is_advised, "{script}: {output:?}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn pip_and_git_pass_the_proxy_for_their_names_only() {
        need!(can_proxy().and_then(|()| ["/usr/bin/pip", "git", "ssh", "dropbear"].into_iter().try_for_each(tool)));
        let mut proxied = ProxiedLab::new();
        let lab = &proxied.lab;
        let home = lab.path("home");
        fs::write(lab.path("etc/passwd"), format!("user:x:{USER}:{USER}::{}:/bin/sh\n", home.display())).unwrap();
        // git looks up the host's own name.
        let own_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        fs::write(lab.path("etc/hosts"), format!("127.0.0.1 localhost {own_name}")).unwrap();
        lab.outside.run("sysctl -w net.ipv4.ip_unprivileged_port_start=0");
        let registries = lab.program(USER, &["bash", "-c", include_str!("registries.sh")]);
        proxied.start_outside(registries, 443);

        let cases = [
            ("@pypi", "pypi.org", "pip install -q --cert ~/ca.pem --retries 0 --disable-pip-version-check -t . demo"),
            ("@github", "github.com", "GIT_SSL_CAINFO=~/ca.pem git clone -q https://github.com/repo/.git"),
        ];
        for (preset, name, line) in cases {
            let script = format!("cd $(mktemp -dp .) && {line} && ls -A | grep -q .");
            let refused = proxied.run("--allow far.test:443", &script);
            assert!(!refused.ok() && advice(&refused) == [format!("--allow {name}:443")], "{line}: {refused:?}");
            assert!(!proxied.proxy_log().contains(name));

            let passed = proxied.run(&format!("--allow {preset}"), &script);
            assert!(passed.ok() && !passed.err.contains("vxmesh"), "{line}: {passed:?}");
            assert!(proxied.proxy_log().contains(name));
        }
    }
}
