//! The `connect` step: follows a call without an answer from TAP to TAP, and names the place where its packets stop.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use vxmesh_datapath::core::policy::is_public;
use vxmesh_datapath::core::probe::{ProbeAnswer, ProbeSighting};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::protocol::Protocol;

use super::steps::{StepKind, StepLog};
use super::survey::{CallPath, ObservedCall, ObservedTarget, PROBE_TIMEOUT, Survey};
use crate::api::StepResult;
use crate::api::probe::{ContainerState, UdpCounters};
use crate::daemon::shared::routes_out::{ADD_IPV6_SUBNET, RoutesOut};
use crate::host::inspect::probe::ProbeOutcome;

/// What has become of a call.
struct CallFinding {
    found: String,
    /// Without a remedy, it is unknown whether the call has failed.
    remedy: Option<String>,
}

impl CallFinding {
    fn failed(found: String, remedy: String) -> CallFinding {
        CallFinding { found, remedy: Some(remedy) }
    }

    fn inconclusive(found: String) -> CallFinding {
        CallFinding { found, remedy: None }
    }
}

/// Containers that may have got a call unnoticed.
#[derive(Clone, Copy)]
struct Unwatched<'a> {
    name: &'a str,
    why: &'a str,
}

/// The remedy for packets that get lost between two hosts, or within one.
fn drop_counters(one: &str, other: &str) -> String {
    match one == other {
        true => format!("check the drop counters in `vxmesh status --all` on {one}"),
        false => format!("check the drop counters in `vxmesh status --all` on {one} and {other}"),
    }
}

/// The calls of one client.
pub(super) struct CallJudge<'a> {
    pub(super) survey: &'a Survey,
    /// A container's name, or `host NAME`.
    pub(super) client: &'a str,
    /// The client's host.
    pub(super) here: &'a str,
    /// The targets whose fault an earlier step has named.
    pub(super) faulty: &'a BTreeSet<usize>,
}

impl CallJudge<'_> {
    /// Finds out why a test connection (a *call*) of `explain` has got no answer, and adds the finding to `steps` as a
    /// `connect` row. The cause is sought at the client, then at the container that has received the call, and else on
    /// the way between them.
    pub(super) fn explain(&self, steps: &mut StepLog, call: &ObservedCall) {
        // Set only for a call from outside to that host's published port. Its row is shown under that host's name.
        let entry_host = call.plan.path.entry_host();

        // An earlier step may have reported the cause already, as a fault of the destination container. Then only a
        // call from outside gets a row, to show which hosts' ports lead to that container.
        if let Some(server) = self.known_faulty_server(call) {
            if let Some(entry_host) = entry_host {
                let found = format!("{} forwards to {}, which is failing", call.plan.to, server.target.name);
                steps.add(StepKind::Connect, entry_host, StepResult::Failed, found, None);
            }
            return;
        }

        let (host, finding) = if let Some(finding) = self.at_client(call) {
            (self.here, finding)
        } else if let Some((index, seen)) = self.last_arrival(call) {
            let server = &self.survey.targets[index];
            (server.target.host.as_str(), self.at_server(call, server, seen))
        } else {
            (self.here, self.on_the_way(call))
        };

        // A finding without a remedy is inconclusive: it is unknown whether the call has really failed.
        let CallFinding { found, remedy } = finding;
        let result = if remedy.is_some() { StepResult::Failed } else { StepResult::Untried };
        let problem = remedy.map(|remedy| format!("{found}: {remedy}"));
        steps.add(StepKind::Connect, entry_host.unwrap_or(host), result, found, problem);
    }

    /// The container that `call` has gone to, if an earlier step has reported a fault of it. That is the one whose TAP
    /// has seen the call, or else the only possible one.
    fn known_faulty_server(&self, call: &ObservedCall) -> Option<&ObservedTarget> {
        let index = match self.last_arrival(call) {
            Some((index, _)) => index,
            // A call from outside that no container has seen may have ended at the host's firewall.
            None if call.plan.path.entry_host().is_some() => return None,
            None if call.plan.targets.len() == 1 => call.plan.targets.start,
            None => return None,
        };
        if self.faulty.contains(&index) { Some(&self.survey.targets[index]) } else { None }
    }

    /// The index of the target at which a call has ended, and what its TAP has seen. The balancer takes a refused call
    /// from backend to backend, so one that has not refused it is preferred.
    fn last_arrival(&self, call: &ObservedCall) -> Option<(usize, &ProbeSighting)> {
        let targets = call.plan.targets.clone();
        let arrivals = targets.filter_map(|index| Some((index, self.survey.targets[index].sighting(call)?)));
        arrivals.min_by_key(|(_, seen)| seen.answer.is_some_and(|answer| answer != ProbeAnswer::Accept))
    }

    fn packet(&self) -> &'static str {
        if self.survey.protocol == Protocol::Tcp { "the SYN" } else { "the datagram" }
    }

    /// What the client's socket has said.
    fn symptom(&self, call: &ObservedCall) -> String {
        let to = call.plan.to;
        match call.outcome {
            ProbeOutcome::Refused if self.survey.protocol == Protocol::Tcp => format!("{to} refuses the connection"),
            ProbeOutcome::Refused => format!("{to} refuses the datagram"),
            ProbeOutcome::Reset => format!("{to} accepts the connection, but resets it immediately"),
            ProbeOutcome::Unreachable => format!("{to} is unreachable"),
            ProbeOutcome::Answered(_) => format!("{to} accepts the connection"),
            _ if self.survey.protocol == Protocol::Udp => format!("{to} does not answer the datagram"),
            _ => format!("{to} does not answer within {} s", PROBE_TIMEOUT.as_secs()),
        }
    }

    /// A failure, unless the call is a datagram that has got no reaction: a silent UDP server is no fault.
    fn failed_unless_silent_udp(&self, call: &ObservedCall, found: String, remedy: String) -> CallFinding {
        let is_refused = call.at_client.as_ref().is_some_and(|seen| seen.answer.is_some());
        if self.survey.protocol == Protocol::Tcp || call.outcome != ProbeOutcome::Silent || is_refused {
            CallFinding::failed(found, remedy)
        } else {
            CallFinding::inconclusive(found)
        }
    }

    /// Looks in the client for the cause of a failed test connection (call) of `explain`: in its routes, its firewall,
    /// or at its TAP. `None` if nothing shows there, so that the search goes on along the path.
    fn at_client(&self, call: &ObservedCall) -> Option<CallFinding> {
        let client = self.client;
        let to = call.plan.to;

        if let ProbeOutcome::Untried(why) = &call.outcome {
            return Some(CallFinding::inconclusive(format!("cannot connect to {to} from {client}: {why}")));
        }

        // `call.client` is the socket's local address. It is missing if connect(2) has failed at once.
        let has_socket = call.client.is_some();
        let remedy = match &call.plan.path {
            // The client of an `Ingress` call is this host. That it has no route says nothing about the published port.
            CallPath::Ingress(_) if !has_socket => {
                return Some(CallFinding::inconclusive(format!("{client} has no route to {to}")));
            }
            _ if !has_socket => {
                let found = format!("{client} has no route to {}", to.ip());
                return Some(CallFinding::failed(found, "check `ip route` in the container".to_owned()));
            }
            // `call.at_client` has what was seen at the client's TAP, if that was watched.
            CallPath::Tap | CallPath::Ingress(_) => return self.at_client_tap(call, call.at_client.as_ref()?),
            CallPath::Loopback => format!("check that lo is up in {client}, and check its firewall"),
            CallPath::Foreign(interface) => {
                format!("{client} sends this traffic through {interface}, not through vxmesh; check that network")
            }
        };
        Some(self.failed_unless_silent_udp(call, self.symptom(call), remedy))
    }

    /// Explains a failed call by what the client's TAP has `seen`: the request never left, this host dropped it, or the
    /// answer arrived but missed the socket. `None` if it was none of these.
    fn at_client_tap(&self, call: &ObservedCall, seen: &ProbeSighting) -> Option<CallFinding> {
        let client = self.client;
        let packet = self.packet();
        let to = call.plan.to;

        if !seen.request {
            let remedy = if call.outcome == ProbeOutcome::Unreachable {
                format!("a firewall in {client} is blocking it, or the next hop does not answer ARP or ND")
            } else {
                format!("a firewall in {client} is blocking it; check its output rules")
            };
            return Some(CallFinding::failed(format!("{packet} to {to} does not leave {client}"), remedy));
        }

        if let Some(reason) = &seen.dropped {
            return Some(CallFinding::failed(
                format!("host {} drops {packet} to {to}", self.here),
                drop_reason(reason),
            ));
        }

        if call.outcome == ProbeOutcome::Silent && seen.answer == Some(ProbeAnswer::Accept) {
            return Some(CallFinding::failed(
                format!("the reply from {to} arrives at {client}, but does not reach its socket"),
                format!("a firewall in {client} is dropping it; check its input rules and rp_filter"),
            ));
        }
        None
    }

    /// Explains why a call has failed although it has arrived at a container, by what that one's TAP has `seen`: the
    /// answer was lost on its way back, was a refusal, or never came.
    fn at_server(&self, call: &ObservedCall, server: &ObservedTarget, seen: &ProbeSighting) -> CallFinding {
        let name = &server.target.name;
        let host = &server.target.host;
        if let Some(reason) = &seen.dropped {
            return CallFinding::failed(format!("host {host} drops the reply from {name}"), drop_reason(reason));
        }

        let arrives = format!("{} arrives at {name} ({})", self.packet(), server.target.at);
        match seen.answer {
            Some(ProbeAnswer::Accept) => {
                let found = format!("{name} replies, but the reply does not reach {}", self.client);
                let first_host = call.plan.path.entry_host().unwrap_or(self.here);
                CallFinding::failed(found, drop_counters(host, first_host))
            }
            Some(_) => {
                let mut remedy = self.blame_firewall(server, "rejects");
                if may_listen_for_ipv6_only(server) {
                    remedy += ", or its server only listens on IPv6";
                }
                CallFinding::failed(format!("{arrives}, which refuses it"), remedy)
            }
            None if self.survey.protocol == Protocol::Tcp => self.unanswered_syn(call, server, &arrives),
            None => self.unanswered_datagram(server, &arrives),
        }
    }

    /// The cause for a SYN that a container has got and not answered. `arrives` begins the sentence.
    fn unanswered_syn(&self, call: &ObservedCall, server: &ObservedTarget, arrives: &str) -> CallFinding {
        let firewall = self.blame_firewall(server, "drops");
        let wrong_route_back = match (call.client, &server.state) {
            (Some(client), Ok(state)) => state.misrouted.get_key_value(&client.ip()),
            _ => None,
        };

        match wrong_route_back {
            Some((client, None)) => CallFinding::failed(
                format!("{arrives}, which has no route back to {client}"),
                "add a route in that container".to_owned(),
            ),
            Some((client, Some(interface))) => CallFinding::failed(
                format!("{arrives}, but no reply comes back"),
                format!("{} routes traffic for {client} through {interface}, or {firewall}", server.target.name),
            ),
            None => CallFinding::failed(format!("{arrives}, which does not answer"), firewall),
        }
    }

    /// The cause for a datagram that a container has got and not answered. `arrives` begins the sentence.
    fn unanswered_datagram(&self, server: &ObservedTarget, arrives: &str) -> CallFinding {
        match udp_delivery(server) {
            Some(UdpDelivery::Lost) => CallFinding::failed(
                format!("{arrives}, but does not reach its socket"),
                self.blame_firewall(server, "drops"),
            ),
            Some(UdpDelivery::Overflow) => CallFinding::failed(
                format!("{arrives}, whose receive buffer is full"),
                "its server is hung or is reading too slowly".to_owned(),
            ),
            None => CallFinding::inconclusive(format!("{arrives}, but UDP does not require a reply")),
        }
    }

    /// The remedy for a call that a container `drops` or `rejects`. If it cannot be looked into, its server is
    /// suspect too.
    fn blame_firewall(&self, server: &ObservedTarget, verb: &str) -> String {
        let name = &server.target.name;
        match &server.state {
            Ok(_) => format!("a firewall in {name} {verb} port {}/{}", server.target.at.port(), self.survey.protocol),
            Err(_) => format!("check the server and the firewall in {name}"),
        }
    }

    /// The cause for a call that has left the client, and that no container is known to have got.
    fn on_the_way(&self, call: &ObservedCall) -> CallFinding {
        let unwatched = self.unwatched(call);
        if let Some(entry_host) = call.plan.path.entry_host()
            && let Some(finding) = self.at_entry_host(call, entry_host, unwatched)
        {
            return finding;
        }

        if let Some(Unwatched { name, why }) = unwatched {
            let found = format!("{}, and {name} cannot be observed: {why}", self.symptom(call));
            let remedy = format!("check the firewall and the routes in {name}");
            return self.failed_unless_silent_udp(call, found, remedy);
        }

        let [first, others @ ..] = self.survey.targets_of(call) else { return self.outside(call) };
        let place = if others.is_empty() { first.target.name.as_str() } else { "any backend" };
        let found = format!("{} leaves {}, but does not arrive at {place}", self.packet(), self.client);
        CallFinding::failed(found, drop_counters(self.here, &first.target.host))
    }

    fn unwatched(&self, call: &ObservedCall) -> Option<Unwatched<'_>> {
        for observed in self.survey.targets_of(call) {
            if let Err(why) = &observed.seen {
                return Some(Unwatched { name: &observed.target.name, why });
            }
        }
        if call.plan.has_more_targets {
            return Some(Unwatched { name: "some backends", why: "there are too many, or their hosts do not answer" });
        }
        None
    }

    /// Explains a test connection (call) to a published port of `entry_host` that no container is known to have got.
    /// `unwatched` is a backend whose TAP could not be observed. `None` if that one may have reset the call.
    fn at_entry_host(
        &self,
        call: &ObservedCall,
        entry_host: &str,
        unwatched: Option<Unwatched<'_>>,
    ) -> Option<CallFinding> {
        let symptom = self.symptom(call);
        match (&call.outcome, unwatched) {
            (ProbeOutcome::Answered(_), Some(Unwatched { name, why })) => {
                Some(CallFinding::inconclusive(format!("{symptom}, but {name} cannot be observed: {why}")))
            }
            (ProbeOutcome::Reset, Some(_)) => None,
            (ProbeOutcome::Answered(_) | ProbeOutcome::Reset, None) => Some(CallFinding::failed(
                format!("{symptom}, but no container receives it"),
                format!("run `vxmesh status` on {entry_host}, and check whether a DNAT rule there redirects the port"),
            )),

            // The host has not accepted the call.
            _ => {
                let found = format!("{symptom}, tested from {}", self.client);
                let mut remedy = format!(
                    "open the port in the firewall on {entry_host}, and in any security groups in front of that host"
                );
                if self.survey.protocol == Protocol::Udp {
                    // No handshake says whether the datagram has got into the host.
                    remedy += "; if it is already open, check `vxmesh status` on that host";
                }
                match unwatched {
                    Some(_) => Some(self.failed_unless_silent_udp(call, found, remedy)),
                    None => Some(CallFinding::failed(found, remedy)),
                }
            }
        }
    }

    /// The cause for a call to an address that no container has.
    fn outside(&self, call: &ObservedCall) -> CallFinding {
        let here = self.here;
        if let (Some(lack), ProbeOutcome::Silent) = (self.survey.shortage, &call.outcome) {
            let found = format!("host {here} has no {lack} for a connection to {}", call.plan.to);
            return self.failed_unless_silent_udp(
                call,
                found,
                "run `vxmesh status` on that host for details".to_owned(),
            );
        }

        // A private address may be on a LAN, to which a host needs no route out.
        let ip = call.plan.to.ip();
        if call.outcome == ProbeOutcome::Unreachable
            && ip.is_ipv4()
            && is_public(ip)
            && let Some(RoutesOut { has_ipv4: false, has_ipv6 }) = self.survey.routes_out
        {
            let found = format!("host {here} has no IPv4 route out, so IPv4 networks have no egress there");
            let remedy = if has_ipv6 { ADD_IPV6_SUBNET } else { "give the host a default route" };
            return CallFinding::failed(found, remedy.to_owned());
        }

        let remedy = match call.outcome {
            ProbeOutcome::Refused => "start the server at that address, or use another port".to_owned(),
            ProbeOutcome::Reset => "check the server and, if it is a proxy, its backend".to_owned(),
            _ => format!(
                "check whether host {here} itself can reach the address, and check any firewalls along the path"
            ),
        };
        self.failed_unless_silent_udp(call, self.symptom(call), remedy)
    }
}

/// Whether an IPv4 call has met an IPv6 socket of which it is unknown whether it has IPV6_V6ONLY.
fn may_listen_for_ipv6_only(server: &ObservedTarget) -> bool {
    let to = server.target.at;
    let listeners = server.state.iter().flat_map(|state| &state.listeners);
    let mut at_port = listeners.filter(|socket| socket.at.port() == to.port());
    to.is_ipv4() && at_port.any(|socket| socket.at.is_ipv6() && socket.is_v6_only.is_none())
}

enum UdpDelivery {
    Lost,
    Overflow,
}

/// What has become of a datagram behind a container's interface. `None` if it may have been read: the counters are
/// those of all the container's sockets.
fn udp_delivery(server: &ObservedTarget) -> Option<UdpDelivery> {
    let to = server.target.at;
    let (counters_before, waiting_before) = udp_state(server.before.as_ref()?, to)?;
    let (counters, waiting) = udp_state(server.state.as_ref().ok()?, to)?;

    if counters.overflows > counters_before.overflows && waiting > 0 {
        Some(UdpDelivery::Overflow)
    } else if counters == counters_before && waiting == waiting_before {
        Some(UdpDelivery::Lost)
    } else {
        None
    }
}

/// A container's UDP counters for the family of `to`, and how much waits in its sockets at that port.
fn udp_state(state: &ContainerState, to: SocketAddr) -> Option<(UdpCounters, u64)> {
    let mut waiting = 0;
    for socket in state.listeners.iter().filter(|socket| socket.at.port() == to.port()) {
        waiting += u64::from(socket.queue?.waiting);
    }
    Some((state.udp[usize::from(to.is_ipv6())]?, waiting))
}

fn drop_reason(name: &str) -> String {
    match DropReason::ALL.iter().find(|reason| reason.name() == name) {
        Some(reason) => format!("{name} ({})", reason.explain().trim().trim_end_matches('.')),
        None => name.to_owned(),
    }
}

/// The row for a call that was answered.
pub(super) fn answered(call: &ObservedCall, protocol: Protocol) -> String {
    let does = if protocol == Protocol::Tcp { "accepts" } else { "answers" };
    match call.outcome {
        ProbeOutcome::Answered(time) => format!("{} {does} in {:.1} ms", call.plan.to, time.as_secs_f64() * 1000.0),
        _ => format!("{} {does}", call.plan.to),
    }
}
