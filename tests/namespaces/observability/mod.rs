//! Tests of `top`, `flows`, `explain`, `capture` and the page.

mod browser;
mod capture;
mod conditions;
mod counts;
mod crowd;
mod explain;
mod explain_faults;
mod names;
mod page;
mod refusals;
mod replicas;
mod rivals;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};

use serde_json::Value;
use vxmesh::api::{ContainerTraffic, Flow, TrafficReport};

use support::host::Host;
use support::netns::{Netns, command};
use support::{SHORT_WAIT, holds_within, wait_until};

/// A process that runs beside a test, killed when dropped.
struct Running {
    child: Child,
    /// The lines of stdout and stderr.
    lines: Receiver<String>,
}

impl Running {
    fn start(command: &mut Command) -> Running {
        let (output, input) = std::io::pipe().unwrap();
        command.stdin(Stdio::null()).stdout(input.try_clone().unwrap()).stderr(input);
        let (child, (tell, lines)) = (command.spawn().unwrap(), mpsc::channel());
        let read = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || read.for_each(|line| drop(tell.send(line))));
        Running { child, lines }
    }

    fn inside(ns: &Netns, line: &str) -> Running {
        ns.enter(|| Running::start(&mut command(line)))
    }

    /// Waits for the next line with these words.
    fn line_with(&self, words: &str) -> String {
        let mut others = Vec::new();
        loop {
            match self.lines.recv_timeout(SHORT_WAIT) {
                Ok(line) if line.contains(words) => return line,
                Ok(line) => others.push(line),
                Err(e) => panic!("no line with {words:?}: {e}; there were {others:#?}"),
            }
        }
    }

    /// Waits for the end. Returns whether the process has succeeded.
    fn succeeds(&mut self) -> bool {
        wait_until("the process ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().success()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Attaches a new container under a name, and waits until all hosts know it.
fn named(hosts: &[Host], host: usize, network: &str, name: &str, more: &str) -> Netns {
    let ns = Netns::new("box");
    hosts[host].ok(&format!("attach {network} --netns {} --name {name} {more}", ns.name()));
    for host in hosts {
        wait_until("the container is known", || host.endpoints().iter().any(|e| e.name == name));
    }
    ns
}

/// A port at the first address of a container.
fn at(host: &Host, name: &str, port: u16) -> SocketAddr {
    SocketAddr::new(host.endpoint(name).addresses[0].addr(), port)
}

/// A port at a service's first virtual IP.
fn vip(host: &Host, service: &str, port: u16) -> SocketAddr {
    let shown = host.api("GET", &format!("/v1/services/{service}"), &Value::Null).body;
    SocketAddr::new(shown["networks"][0]["vips"][0].as_str().unwrap().parse().unwrap(), port)
}

fn top(host: &Host) -> TrafficReport {
    serde_json::from_str(&host.ok("top --format json")).unwrap()
}

fn top_of(host: &Host, name: &str) -> ContainerTraffic {
    top(host).containers.into_iter().map(|it| it.traffic).find(|it| it.container.name == name).unwrap()
}

fn flows(host: &Host, filter: &str) -> Vec<Flow> {
    let lines = host.ok(&format!("flows --format json {filter}"));
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Waits until a filter has a connection that is wanted.
fn wait_flow(host: &Host, filter: &str, wanted: impl Fn(&Flow) -> bool) -> Flow {
    let mut found = None;
    holds_within(SHORT_WAIT, || {
        found = flows(host, filter).into_iter().find(&wanted);
        found.is_some()
    });
    found.unwrap_or_else(|| panic!("not among the flows {filter}:\n{}", host.ok("flows")))
}

/// Runs iperf3 with options. Returns the end of the client's report.
fn iperf(client: &Netns, server: &Netns, to: SocketAddr, options: &str) -> Value {
    let listener = Running::inside(server, "iperf3 --server --forceflush");
    listener.line_with("Server listening");
    let line = format!("iperf3 --json --client {} --port {} {options}", to.ip(), to.port());
    let mut report = Value::Null;
    // A published port may not be open yet.
    wait_until("iperf3 connects", || {
        report = serde_json::from_str(&client.try_run(&line).out).unwrap();
        report["error"].is_null()
    });
    report["end"].take()
}
