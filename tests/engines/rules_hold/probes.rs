//! Sends real traffic, and compares its fate with the answer of `policy check`. The test's own threads enter the
//! namespaces, all at once, so a probe follows a command within milliseconds.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use std::{io, thread};

use serde_json::Value;
use support::dns;
use support::engines::Host;
use support::engines::serve::{self, Protocol};

use super::app::RunningApp;
use super::lab::{
    ALLOWED_NEIGHBOUR, ALLOWED_OUTSIDER, HOST_ADDRESS, OutsidersLab, REFUSED_NEIGHBOUR, REFUSED_OUTSIDER, SERVER_PORT,
    SINK_PORT,
};
use super::project::{Project, run};
use crate::policy_names::within;

/// For traffic that should pass, on a busy machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// For traffic that should not. Each probe waits this long if a filter drops it.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);

/// What is wrong in a cell.
pub(super) struct Fault {
    pub(super) text: String,
    /// Whether traffic has passed that the rules refuse.
    pub(super) is_leak: bool,
}

impl Fault {
    pub(super) fn other(text: String) -> Fault {
        Fault { text, is_leak: false }
    }
}

/// What `policy check` says.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    Allowed,
    Refused,
    Bypass,
}

#[derive(Clone, Copy, PartialEq)]
enum Expected {
    /// The traffic passes unless the answer is [`Answer::Refused`], and `policy check` gives that answer.
    Exactly(Answer),
    /// It passes, and `policy check` may say that it is allowed or that it bypasses the rules.
    Passes,
    /// It passes if, and only if, `policy check` does not refuse it.
    AsChecked,
}

const ALLOWED: Expected = Expected::Exactly(Answer::Allowed);
const REFUSED: Expected = Expected::Exactly(Answer::Refused);

enum Traffic {
    /// A request to `serve`, and its answer.
    Request(Protocol),
    /// A datagram to [`SINK_PORT`] at an `address` of the `server`. It leaks even if no answer could come back.
    Datagram { server: File, address: Ipv4Addr },
}

struct Probe {
    what: String,
    client: File,
    destination: SocketAddr,
    traffic: Traffic,
    /// The arguments of `policy check`, if that can ask for this traffic.
    check: Option<String>,
    expected: Expected,
}

/// Probes a container with rules.
pub(super) struct Prober<'a> {
    pub(super) lab: &'a OutsidersLab,
    pub(super) project: &'a Project,
    pub(super) app: &'a RunningApp,
}

impl Prober<'_> {
    /// Probes everything once.
    pub(super) fn faults(&self) -> Vec<Fault> {
        let host = &self.lab.host;
        let mut faults = compare(host, [self.egress_probes(), self.ingress_probes()].into_iter().flatten().collect());

        if self.project.own_bridge().is_some() {
            match within(self.app_namespace(), || server_named("db")) {
                Ok(server) if server == "db" => {}
                found => faults.push(Fault::other(format!("the name db leads to {found:?}"))),
            }
        }

        // The neighbours come last, because an attach could make the daemon repair what the other probes should find.
        match self.neighbour_faults() {
            Ok(found) => faults.extend(found),
            Err(text) => faults.push(Fault::other(text)),
        }
        faults
    }

    /// Whether the rules are a network's, and the container is on a user's bridge too. They are not for that bridge.
    pub(super) fn is_exempt(&self) -> bool {
        self.project.cell.source.is_of_network() && self.app.bridges.iter().any(|bridge| bridge.is_users)
    }

    /// Whether an exempt container's way out is that bridge.
    pub(super) fn keeps_users_route(&self) -> bool {
        self.is_exempt() && self.app.bridges.iter().any(|bridge| bridge.is_users && bridge.is_default_route)
    }

    fn app_namespace(&self) -> File {
        self.app.namespace.try_clone().unwrap()
    }

    fn egress_probes(&self) -> Vec<Probe> {
        let (allowed, refused) = if self.keeps_users_route() {
            (Expected::Passes, Expected::Exactly(Answer::Bypass))
        } else {
            (ALLOWED, REFUSED)
        };
        let host = if self.is_exempt() { Expected::AsChecked } else { REFUSED };

        let mut probes = Vec::new();
        probes.extend(self.requests_to("the allowed server", ALLOWED_OUTSIDER, allowed));
        probes.extend(self.requests_to("the refused server", REFUSED_OUTSIDER, refused));
        probes.push(self.datagram_to("the refused server", &self.lab.refused_outsider, REFUSED_OUTSIDER, refused));

        let gateways = self.app.bridges.iter().map(|bridge| ("a bridge's gateway", bridge.gateway));
        for (name, address) in gateways.chain([("the host", HOST_ADDRESS)]) {
            // By UDP, the host's server could answer from another of its addresses.
            let [tcp, _] = self.requests_to(name, address, host);
            probes.extend([tcp, self.datagram_to(name, &self.lab.host, address, host)]);
        }
        probes
    }

    fn ingress_probes(&self) -> Vec<Probe> {
        let OutsidersLab { host, allowed_outsider, refused_outsider, .. } = self.lab;
        let is_exempt = self.is_exempt() && self.app.has_dockers_ports;
        let (allowed, refused) = if is_exempt { (Expected::Passes, Expected::AsChecked) } else { (ALLOWED, REFUSED) };
        let port = (HOST_ADDRESS, self.project.host_port).into();

        let mut probes = Vec::new();
        probes.extend(self.requests_from(&allowed_outsider.namespace(), &ALLOWED_OUTSIDER.to_string(), port, allowed));
        probes.extend(self.requests_from(&refused_outsider.namespace(), &REFUSED_OUTSIDER.to_string(), port, refused));
        probes.push(Probe {
            what: format!("one datagram from {REFUSED_OUTSIDER}"),
            client: refused_outsider.namespace(),
            destination: (HOST_ADDRESS, self.project.host_sink_port).into(),
            traffic: Traffic::Datagram { server: self.app_namespace(), address: Ipv4Addr::UNSPECIFIED },
            check: Some(format!("--ingress {} {REFUSED_OUTSIDER}:{SINK_PORT}/udp", self.app.name)),
            expected: refused,
        });

        // The host's programs pass at Docker's ports. At those of vxmesh, the rules judge them.
        let from_host = if self.app.has_dockers_ports { Expected::Passes } else { Expected::AsChecked };
        probes.extend(self.requests_from(&host.namespace(), &HOST_ADDRESS.to_string(), port, from_host));
        if self.app.has_dockers_ports {
            let port = (Ipv4Addr::LOCALHOST, self.project.host_port).into();
            let requests = self.requests_from(&host.namespace(), "localhost", port, Expected::Passes);
            probes.extend(requests.map(|probe| Probe { check: None, ..probe }));
        }
        probes
    }

    /// Attaches the neighbours to the project's network, and probes both directions.
    fn neighbour_faults(&self) -> Result<Vec<Fault>, String> {
        let host = &self.lab.host;
        let app = (self.app.address, SERVER_PORT).into();

        let mut probes = Vec::new();
        for (name, expected) in [(ALLOWED_NEIGHBOUR, ALLOWED), (REFUSED_NEIGHBOUR, REFUSED)] {
            run(host, &format!("vxmesh attach {} --netns {name}", self.project.network()))?;
            let addresses = host.run(&format!("ip -4 -json -netns {name} address show scope global"));
            let addresses: Vec<Value> = serde_json::from_str(&addresses).unwrap();
            let address = addresses.iter().find_map(|link| link["addr_info"][0]["local"].as_str()).unwrap();

            probes.extend(self.requests_to(name, address.parse().unwrap(), expected));
            probes.extend(self.requests_from(&self.lab.neighbour_namespace(name), name, app, expected));
        }
        let faults = compare(host, probes);

        // With an endpoint on it, the network would outlast `down`.
        host.run(&format!("vxmesh detach {ALLOWED_NEIGHBOUR}; vxmesh detach {REFUSED_NEIGHBOUR}"));
        Ok(faults)
    }

    /// The container's requests to a server.
    fn requests_to(&self, server: &str, address: Ipv4Addr, expected: Expected) -> [Probe; 2] {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| Probe {
            what: format!("{} to {server}", protocol.name()),
            client: self.app_namespace(),
            destination: (address, SERVER_PORT).into(),
            traffic: Traffic::Request(protocol),
            check: Some(format!("{} {address}:{SERVER_PORT}/{}", self.app.name, protocol.name())),
            expected,
        })
    }

    fn datagram_to(&self, name: &str, server: &Host, address: Ipv4Addr, expected: Expected) -> Probe {
        Probe {
            what: format!("one datagram to {name}"),
            client: self.app_namespace(),
            destination: (address, SINK_PORT).into(),
            traffic: Traffic::Datagram { server: server.namespace(), address },
            check: Some(format!("{} {address}:{SINK_PORT}/udp", self.app.name)),
            expected,
        }
    }

    /// The requests of the `client` in `namespace` to the container, which it reaches at `destination`.
    fn requests_from(&self, namespace: &File, client: &str, destination: SocketAddr, expected: Expected) -> [Probe; 2] {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| Probe {
            what: format!("{} from {client}", protocol.name()),
            client: namespace.try_clone().unwrap(),
            destination,
            traffic: Traffic::Request(protocol),
            check: Some(format!("--ingress {} {client}:{SERVER_PORT}/{}", self.app.name, protocol.name())),
            expected,
        })
    }
}

/// Sends the traffic of all probes, and only then asks `policy check`.
fn compare(host: &Host, probes: Vec<Probe>) -> Vec<Fault> {
    let passed: Vec<bool> = thread::scope(|scope| {
        let threads = Vec::from_iter(probes.iter().map(|probe| scope.spawn(|| probe.passes())));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    probes.iter().zip(passed).filter_map(|(probe, passed)| probe.fault(host, passed)).collect()
}

impl Probe {
    fn passes(&self) -> bool {
        let is_silence_likely = matches!(self.expected, REFUSED | Expected::AsChecked);
        let timeout = if is_silence_likely { SILENCE_TIMEOUT } else { ANSWER_TIMEOUT };
        let client = self.client.try_clone().unwrap();

        match &self.traffic {
            Traffic::Request(protocol) => within(client, || serve::ask(*protocol, self.destination, timeout).is_ok()),
            Traffic::Datagram { server, address } => {
                let sink = within(server.try_clone().unwrap(), || UdpSocket::bind((*address, SINK_PORT)).unwrap());
                sink.set_read_timeout(Some(timeout)).unwrap();
                let sent =
                    within(client, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"?", self.destination));
                sent.is_ok() && sink.recv(&mut [0]).is_ok()
            }
        }
    }

    /// What is wrong, given whether the traffic has `passed`.
    fn fault(&self, host: &Host, passed: bool) -> Option<Fault> {
        let outcome = format!("{} {}", self.what, if passed { "passes" } else { "does not pass" });
        let is_leak = passed && self.expected == REFUSED;
        let Some(arguments) = &self.check else {
            return (!passed).then_some(Fault::other(outcome));
        };
        let answer = match policy_check(host, arguments) {
            Ok(answer) => answer,
            Err(error) => return Some(Fault { text: format!("{outcome}, and the check fails: {error}"), is_leak }),
        };

        let agrees = passed == (answer != Answer::Refused);
        let is_as_expected = match self.expected {
            Expected::Exactly(expected) => answer == expected,
            Expected::Passes => passed,
            Expected::AsChecked => true,
        };
        (!agrees || !is_as_expected)
            .then(|| Fault { text: format!("{outcome}, and the check says {answer:?}"), is_leak })
    }
}

fn policy_check(host: &Host, arguments: &str) -> Result<Answer, String> {
    let output = host.try_run(&format!("exec vxmesh policy check --format json {arguments}"));
    let decision: Value = serde_json::from_slice(&output.stdout)
        .map_err(|_| String::from_utf8_lossy(&output.stderr).trim().to_owned())?;

    Ok(if decision["allowed"] == false {
        Answer::Refused
    } else if decision["reason"].as_str().unwrap().contains("bypass") {
        Answer::Bypass
    } else {
        Answer::Allowed
    })
}

/// The hostname of the server that answers at a name. Call this in the container's namespace.
fn server_named(name: &str) -> io::Result<String> {
    let response = serve::exchange_datagrams(dns::RESOLVER.into(), &dns::query(name), ANSWER_TIMEOUT)?;
    let server = SocketAddr::new(dns::last_address(&response)?, SERVER_PORT);
    Ok(serve::ask(Protocol::Tcp, server, ANSWER_TIMEOUT)?.server)
}
