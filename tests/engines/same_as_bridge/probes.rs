//! Finds out what works for each container. The test's own threads enter the namespaces and ask, because `docker exec`
//! would take most of its time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::Message;
use serde_json::Value;
use support::dns;
use support::engines::serve::{self, Protocol, Reply};
use support::engines::{Host, Underlay};

use super::layout::{LINK_ALIAS, Layout, SERVER_PORT, SERVICE_NAMES, SHARED_NETWORK, Service};
use crate::policy_names::within;

/// The port of the program on the host.
pub(super) const HOST_PROGRAM_PORT: u16 = 8123;
const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The address of `docker0`, which `host-gateway` means.
const HOST_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);
/// A probe that times out on a busy machine is repeated with all others.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A question about one container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Question {
    /// Who answers at the addresses of a name that it looks up?
    Name(String),
    /// Does it reach the program on its host at this address?
    Host(Ipv4Addr),
    /// Who answers on its published port with this protocol, and which client does that server see?
    PortFromOutside(&'static str),
    PortFromLoopback(&'static str),
    /// Which ports does dockerd list for it? Traefik finds its applications by them.
    ListedPorts,
    /// What does `docker compose port` say for this protocol?
    ComposePort(&'static str),
}

/// The answers, by the container's hostname and the question. An error is something that should have worked.
pub(super) type Findings = BTreeMap<(String, Question), Result<String, String>>;

/// Asks all questions but [`Question::ComposePort`]. A container that does not run has no answers.
pub(super) fn probe(underlay: &Underlay, host: &Host, layout: &Layout, services: &[&Service]) -> Findings {
    let mut names = Vec::new();
    for name in SERVICE_NAMES.into_iter().chain([LINK_ALIAS]) {
        names.extend([name.to_owned(), format!("{name}.{SHARED_NETWORK}")]);
    }
    names.extend(layout.services.iter().map(|service| container_name(host, service)));

    let mut findings = Findings::new();
    for service in services {
        let container = host.api(&format!("/containers/{}/json", container_name(host, service)));
        let Some(namespace) = namespace_of(host, &container) else { continue };

        let names = Vec::from_iter(names.iter().filter(|name| !service.is_dead_link(name)).cloned());
        let mut answers = within(namespace, || probe_from_container(&names));
        answers.extend(probe_published_ports(underlay, host, service));
        answers.push((Question::ListedPorts, Ok(container["NetworkSettings"]["Ports"].to_string())));
        findings.extend(answers.into_iter().map(|(question, answer)| ((service.hostname(), question), answer)));
    }
    findings
}

pub(super) fn container_name(host: &Host, service: &Service) -> String {
    host.compose_container(service.project, service.name)
}

fn namespace_of(host: &Host, container: &Value) -> Option<File> {
    File::open(host.file(&format!("/proc/{}/ns/net", container["State"]["Pid"]))).ok()
}

/// Call this in the container's namespace.
fn probe_from_container(names: &[String]) -> Vec<(Question, Result<String, String>)> {
    let mut answers = Vec::new();
    for name in names {
        answers.push((Question::Name(name.clone()), servers_of(name).map_err(|e| e.to_string())));
    }
    for address in [HOST_ADDRESS, HOST_GATEWAY] {
        let server = ask(Protocol::Tcp, (address, HOST_PROGRAM_PORT).into()).map(|reply| reply.server);
        answers.push((Question::Host(address), server.map_err(|e| e.to_string())));
    }
    answers
}

fn probe_published_ports(
    underlay: &Underlay,
    host: &Host,
    service: &Service,
) -> Vec<(Question, Result<String, String>)> {
    let mut answers = Vec::new();
    for &protocol in service.published {
        let outside = within(underlay.namespace(), || ask(protocol, (HOST_ADDRESS, service.host_port).into()));
        let outside = match outside {
            Ok(reply) => Ok(format!("{} sees {}", reply.server, reply.client)),
            Err(_) if service.is_on_loopback => Ok("closed".to_owned()),
            Err(e) => Err(e.to_string()),
        };
        answers.push((Question::PortFromOutside(protocol.name()), outside));

        // This client appears as a gateway, whose address depends on the network.
        let local = within(host.namespace(), || ask(protocol, (Ipv4Addr::LOCALHOST, service.host_port).into()));
        let local = local.map(|reply| reply.server).map_err(|e| e.to_string());
        answers.push((Question::PortFromLoopback(protocol.name()), local));
    }
    answers
}

/// The sorted hostnames of the servers at a name's addresses. Empty for an unknown name.
fn servers_of(name: &str) -> io::Result<String> {
    let response = serve::exchange_datagrams(dns::RESOLVER.into(), &dns::query(name), PROBE_TIMEOUT)?;
    let mut servers = Vec::new();
    for record in Message::from_vec(&response).unwrap().answers {
        if let Some(address) = record.data.ip_addr() {
            servers.push(ask(Protocol::Tcp, SocketAddr::new(address, SERVER_PORT))?.server);
        }
    }
    servers.sort();
    Ok(servers.join(" "))
}

fn ask(protocol: Protocol, server: SocketAddr) -> io::Result<Reply> {
    serve::ask(protocol, server, PROBE_TIMEOUT)
}
