//! Finds the option that makes a refused call work, and opens nothing else. Where there is none, it says why.

use std::cell::{LazyCell, OnceCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use vxmesh_datapath::core::policy::{HOST_WORD, Peer, Ports, Target};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::frame::protocol::{ICMP, UDP};
use vxmesh_datapath::wire::http_proxy::Authority;
use vxmesh_datapath::wire::protocol::Protocol;

use super::endpoint::CommandEndpoint;
use super::host_network::{is_internet, is_own_address};
use super::hosts_file::HostsFile;
use super::proxy::{OuterProxy, ProxyReport, ProxyVerdict};
use super::relay::LOCALHOST;
use super::short_names;
use super::summary::{Refusal, Remedy};
use super::verdict::{Call, LookupVerdict, RefusalJudge, without_search_domain};
use crate::api::{DnsQuery, FlowReport, PartyKind};

/// A name that was refused has no port yet.
const LIKELY_PORT: u16 = 443;
const QUIC_PORTS: Ports = Ports { protocol: Some(UDP), range: Some((443, 443)) };
/// How long a search through the search domains may take. The C library repeats a lost query after 5 s.
const DOMAIN_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The recent queries of the command. They are fetched only if some refusal needs them.
type RecentQueries<'a> = LazyCell<Vec<DnsQuery>, &'a dyn Fn() -> Vec<DnsQuery>>;

pub(super) struct Advisor {
    pub(super) endpoint: Arc<CommandEndpoint>,
    pub(super) hosts: Arc<HostsFile>,
    pub(super) proxies: Vec<Arc<OuterProxy>>,
    /// The short names in the rules for which the host had no address.
    pub(super) unresolved_names: BTreeSet<String>,
    pub(super) is_learning: bool,
    pub(super) is_on_network: bool,
    pub(super) judge: RefusalJudge,
    /// The targets of the endpoint's `allow` rules, once the daemon has told them.
    pub(super) allowed: OnceCell<Vec<Target>>,
}

impl Advisor {
    /// Turns `flows` into refusals, without the queries that the C library has made up. While the command runs, a query
    /// stays in `flows` if it may yet turn out to be one of those.
    pub(super) fn take_refusals(&self, flows: &mut Vec<FlowReport>, is_running: bool) -> Vec<Refusal> {
        // Without the queries, the advice is less exact, and more lookups count.
        let fetch = || self.endpoint.dns_queries(None).map(|list| list.queries).unwrap_or_default();
        let queries: RecentQueries = LazyCell::new(&fetch);

        let mut refusals = Vec::new();
        for report in std::mem::take(flows) {
            let Some((protocol, ports)) = report.flow.l4.first_key_value() else { continue };
            if protocol != "DNS" {
                let is_ignored = self.ignores_connection(&report, protocol, ports.destination_port);
                let refusal = self.of_connection(&report, protocol, ports.destination_port, &queries);
                refusals.push(Refusal { is_ignored, ..refusal });
                continue;
            }

            match self.of_query(&report, &queries) {
                Some(_) if is_running && self.awaits_search(&report, &queries) => flows.push(report),
                refusal => refusals.extend(refusal),
            }
        }
        refusals
    }

    fn ignores_connection(&self, report: &FlowReport, protocol: &str, port: Option<u16>) -> bool {
        let Some(ports) = ports_of(protocol, port) else { return false };
        let host = &destination_name_or_address(report);
        let address = Some(report.flow.ip.destination);
        self.judge.ignores(Call { host, address, ports, is_own_host: is_to_own_host(report) })
    }

    fn awaits_search(&self, report: &FlowReport, queries: &RecentQueries) -> bool {
        let age = humantime::parse_rfc3339(&report.flow.time).map(|time| time.elapsed().unwrap_or_default());
        age.is_ok_and(|age| age < DOMAIN_SEARCH_TIMEOUT)
            && self.judge.is_search_open(&report.flow.destination.name, self.allowed_instead_of(report), queries)
    }

    /// The targets that the command may have meant by a refused query. None excuses a name that a `deny` has.
    fn allowed_instead_of(&self, report: &FlowReport) -> &[Target] {
        if denying_rule(report).is_some() { &[] } else { self.allowed().unwrap_or_default() }
    }

    fn of_query(&self, report: &FlowReport, queries: &RecentQueries) -> Option<Refusal> {
        let name = &*report.flow.destination.name;
        let verdict = self.judge.judge_lookup(name, self.allowed_instead_of(report), queries);
        if verdict == LookupVerdict::Incidental || self.is_other_name_meant(name, queries) {
            return None;
        }

        let remedy = if let Some(proxy) = self.proxies.iter().find(|proxy| proxy.server.host == name) {
            avoid_proxy(proxy)
        } else if let Some(remedy) = denying_rule(report) {
            remedy
        } else if self.unresolved_names.contains(name) {
            Remedy::Reason("this name had no usable address on the host when the command started".to_owned())
        } else {
            self.allow(Call { host: name, address: None, ports: tcp_port(LIKELY_PORT), is_own_host: false })
        };
        let is_ignored = verdict == LookupVerdict::Ignored;
        Some(Refusal { is_ignored, server: name.to_owned(), protocol: "DNS".to_owned(), remedy })
    }

    /// Whether another name of the same search through the search domains stands for this one in the summary.
    fn is_other_name_meant(&self, name: &str, queries: &RecentQueries) -> bool {
        // For a name without a dot, the completions are meant, unless they all turn out not to exist.
        if !name.contains('.') {
            let is_bare =
                self.is_on_network || self.unresolved_names.contains(name) || !self.judge.is_searched(name, queries);
            return !is_bare && !self.judge.search_domains().iter().all(|domain| is_missing_in(name, domain, queries));
        }

        self.judge.stems(name).any(|stem| {
            let mut asked = queries.iter().filter(|query| query.name == stem);
            if self.unresolved_names.contains(stem) {
                return asked.next().is_some();
            }
            // A stem that is allowed and does not exist leaves its completion as the name that was meant.
            stem.contains('.') && asked.any(is_refused_or_resolved)
        })
    }

    /// Explains a failed connection of the command that `run` has sandboxed, for the summary at its end. Returns the
    /// server that the command tried to reach, and a remedy: the option that would allow the connection, or else the
    /// reason why it failed. `queries` are the command's recent DNS lookups.
    fn of_connection(
        &self,
        report: &FlowReport,
        protocol: &str,
        port: Option<u16>,
        queries: &RecentQueries,
    ) -> Refusal {
        let address = report.flow.ip.destination;
        let host = destination_name_or_address(report);
        let shown_host = self.name_in_hosts_file(&host);

        // No `--allow` overrides the server's rules, or a deny rule.
        if let Some(remedy) = refusing_ingress_rule(report).or_else(|| denying_rule(report)) {
            return connection_refusal(shown_host, protocol, port, remedy);
        }
        let Some(ports) = ports_without_allow_rule(report, protocol, port) else {
            // No rule would help, so repeat the daemon's reason for the failure.
            let reason = report.flow.fate.reason.clone().unwrap_or_default();
            return connection_refusal(shown_host, protocol, port, Remedy::Reason(reason));
        };

        let call = Call { host: &host, address: Some(address), ports, is_own_host: is_to_own_host(report) };
        if has_failed_server_name_check(report, protocol, port) {
            return self.explain_server_name_check(call, address, protocol, port, queries);
        }
        connection_refusal(shown_host, protocol, port, self.allow(call))
    }

    /// Explains why a rule by domain has refused the name in the HTTP Host header or the TLS SNI of a `call` to
    /// `address`: the name is missing, does not belong to the address, or is not allowed.
    fn explain_server_name_check(
        &self,
        call: Call,
        address: IpAddr,
        protocol: &str,
        port: Option<u16>,
        queries: &RecentQueries,
    ) -> Refusal {
        let shown_host = self.name_in_hosts_file(call.host);
        let has_sent_no_name = call.host == address.to_string();
        if has_sent_no_name {
            // Show the name that the command had resolved to this address.
            let lookup = queries.iter().rfind(|query| query.addresses.contains(&address));
            let resolved_name = lookup.map_or(shown_host, |query| &query.name);
            return connection_refusal(resolved_name, protocol, port, missing_server_name(call));
        }

        let remedy = if self.has_address(call.host, address, queries) {
            self.allow(call)
        } else {
            Remedy::Reason(format!(
                "the command used this server name when connecting to {address}, but had not resolved the name to that \
                 address"
            ))
        };
        connection_refusal(shown_host, protocol, port, remedy)
    }

    /// The first name of an address in /etc/hosts. Anything else stays as it is.
    fn name_in_hosts_file<'a>(&'a self, host: &'a str) -> &'a str {
        let names = host.parse().map(|address| self.hosts.names_of(address)).unwrap_or_default();
        names.first().copied().unwrap_or(host)
    }

    fn has_address(&self, name: &str, address: IpAddr, queries: &RecentQueries) -> bool {
        self.hosts.addresses_of(name).any(|own| own == address)
            || queries.iter().any(|query| query.name == name && query.addresses.contains(&address))
    }

    /// `None` if the call has passed.
    pub(super) fn of_proxy(&self, report: &ProxyReport) -> Option<Refusal> {
        let call = proxied_call(report);
        let remedy = match &report.verdict {
            ProxyVerdict::Allowed => return None,
            ProxyVerdict::Denied(target) => Remedy::Reason(format!("the rule \"deny {target}\" blocks it")),
            ProxyVerdict::NotAllowed { .. } if call.is_own_host || !self.is_on_network || self.has_allowlist() => {
                self.allow_targets(call, targets_for(call))
            }
            ProxyVerdict::NotAllowed { reason } | ProxyVerdict::Closed(reason) => Remedy::Reason(reason.clone()),
        };
        let is_ignored = self.judge.ignores(call);
        Some(Refusal { is_ignored, server: report.server.to_string(), protocol: "proxy".to_owned(), remedy })
    }

    pub(super) fn of_localhost(&self, port: u16) -> Refusal {
        let target = Target { peer: Peer::Prefix(LOCALHOST[0].into()), ports: tcp_port(port) };
        let remedy = self.proxy_in(&target).map_or(Remedy::HostPort(port), avoid_proxy);
        let is_ignored = LOCALHOST.iter().any(|ip| {
            let host = &ip.to_string();
            self.judge.ignores(Call { host, address: Some(*ip), ports: target.ports, is_own_host: false })
        });
        Refusal { is_ignored, server: format!("localhost:{port}"), protocol: "TCP".to_owned(), remedy }
    }

    /// The targets that allow a call which the proxy has passed on.
    pub(super) fn learned_from_proxy(&self, report: &ProxyReport) -> Vec<String> {
        targets_for(proxied_call(report)).iter().map(Target::to_string).collect()
    }

    /// The targets for one of `policy suggest`, or a sentence on why there are none.
    pub(super) fn learned(&self, suggested: &str) -> Result<Vec<String>, String> {
        let target: Target = suggested.parse()?;
        if self.proxy_in(&target).is_some() {
            return Err(format!(
                "{suggested} is left out: it is the proxy, and allowing it would give access to every site"
            ));
        }
        Ok(self.by_hosts_file(target).iter().map(Target::to_string).collect())
    }

    fn allow(&self, call: Call) -> Remedy {
        let targets = targets_for(call).into_iter().flat_map(|it| self.by_hosts_file(it)).collect();
        self.allow_targets(call, targets)
    }

    /// Chooses the remedy for a refused connection: an `--allow` with `targets`, or else the reason why such a rule
    /// would not help or would open too much.
    fn allow_targets(&self, call: Call, targets: Vec<Target>) -> Remedy {
        // Never advise a rule that opens the user's HTTP proxy, since the command could reach every site through it.
        let by_address = call.address.map(|address| Target { peer: Peer::Prefix(address.into()), ports: call.ports });
        if let Some(proxy) = targets.iter().chain(&by_address).find_map(|target| self.proxy_in(target)) {
            return avoid_proxy(proxy);
        }

        if call.address.is_some_and(|address| self.is_always_closed(address)) {
            return Remedy::Reason("link-local, multicast and reserved addresses cannot be allowed".to_owned());
        }
        if call.ports == QUIC_PORTS && targets.iter().any(|target| target.peer.is_domain()) {
            return Remedy::Reason(
                "the server name cannot be checked in QUIC connections; clients fall back to TCP".to_owned(),
            );
        }
        if targets.is_empty() {
            return Remedy::Reason("this name cannot be used in a rule".to_owned());
        }

        let mut list: Vec<String> = targets.iter().map(Target::to_string).collect();

        // The first `allow` closes all else, so add `any` to keep open what is open now. Not with `--learn`, whose list
        // is meant to close all else.
        if !self.is_learning && !self.has_allowlist() {
            list.insert(0, Peer::Any.to_string());
        }
        Remedy::Allow(list)
    }

    fn is_always_closed(&self, address: IpAddr) -> bool {
        let is_group_on_network = self.is_on_network && address.is_multicast();
        !is_group_on_network && short_names::is_always_closed(address)
    }

    /// The names that /etc/hosts has for a target's address, since the address would open every site there.
    fn by_hosts_file(&self, target: Target) -> Vec<Target> {
        let Peer::Prefix(net) = target.peer else { return vec![target] };
        let peers = self.hosts.names_of(net.addr()).into_iter().filter_map(peer_named);
        let named: Vec<Target> = peers.map(|peer| Target { peer, ports: target.ports }).collect();
        if named.is_empty() { vec![target] } else { named }
    }

    fn proxy_in(&self, target: &Target) -> Option<&OuterProxy> {
        self.proxies.iter().map(|proxy| &**proxy).find(|proxy| proxy.is_in(target))
    }

    /// In doubt it has one, so that the advice opens less.
    fn has_allowlist(&self) -> bool {
        self.allowed().is_none_or(|allowed| !allowed.is_empty())
    }

    /// `None` while the daemon does not answer.
    fn allowed(&self) -> Option<&[Target]> {
        if self.allowed.get().is_none() {
            _ = self.allowed.set(self.endpoint.allowed_targets().ok()?);
        }
        self.allowed.get().map(Vec::as_slice)
    }
}

/// The target whose `allow` lets the call pass, if there is one.
fn targets_for(call: Call) -> Vec<Target> {
    let peer = match (peer_named(call.host), call.address) {
        _ if call.is_own_host && call.ports.range.is_some() => Peer::Name(HOST_WORD.to_owned()),
        _ if call.is_own_host => Peer::Host,
        (Some(domain @ Peer::Domain(_)), Some(address)) if !is_internet(address) => {
            Peer::DomainIn(domain.into(), address.into())
        }
        (Some(peer), _) => peer,
        (None, _) => return Vec::new(),
    };
    vec![Target { peer, ports: call.ports }]
}

fn connection_refusal(host: &str, protocol: &str, port: Option<u16>, remedy: Remedy) -> Refusal {
    let server = match port {
        Some(port) => Authority { host: host.to_owned(), port }.to_string(),
        None => host.to_owned(),
    };
    Refusal { is_ignored: false, server, protocol: protocol.to_owned(), remedy }
}

/// The destination as the flow names it. For a host of the cluster, it is the address, not the node's name.
fn destination_name_or_address(FlowReport { flow, .. }: &FlowReport) -> String {
    if flow.destination.kind == PartyKind::Host {
        flow.ip.destination.to_string()
    } else {
        flow.destination.name.clone()
    }
}

/// Whether the destination is the host on which the command runs.
fn is_to_own_host(FlowReport { flow, .. }: &FlowReport) -> bool {
    flow.destination.kind == PartyKind::Host && flow.destination.name == flow.node_name
}

/// The ports that an `--allow` must name to let a failed connection pass. `None` if it has failed for another reason
/// than a missing rule, or if no rule can name its protocol.
fn ports_without_allow_rule(report: &FlowReport, protocol: &str, port: Option<u16>) -> Option<Ports> {
    ports_of(protocol, port).filter(|_| lacks_allow_rule(report))
}

/// Whether the firewall rules have refused a connection, or the egress filter that guards this host. A rule opens both.
fn lacks_allow_rule(report: &FlowReport) -> bool {
    let is_egress_drop = report.flow.fate.drop_reason_desc.as_deref() == Some(DropReason::Egress.name());
    (is_to_own_host(report) && is_egress_drop) || report.refusal.rule.is_some()
}

/// A rule by domain lets the TCP handshake pass, and then checks the name in the HTTP Host header or the TLS SNI. So a
/// connection to port 80 or 443 that is refused after a reply has failed that check.
fn has_failed_server_name_check(FlowReport { flow, .. }: &FlowReport, protocol: &str, port: Option<u16>) -> bool {
    let has_handshake = protocol == "TCP" && flow.amounts.received_packets > 0;
    has_handshake && flow.destination.kind != PartyKind::Host && matches!(port, Some(80 | 443))
}

fn proxied_call(ProxyReport { server, address, .. }: &ProxyReport) -> Call<'_> {
    let is_own_host = address.is_some_and(is_own_address);
    Call { host: &server.host, address: *address, ports: tcp_port(server.port), is_own_host }
}

/// The command chooses the names, and people paste the advice into a shell. So a name must read back as itself, and
/// not as a keyword.
pub(super) fn peer_named(host: &str) -> Option<Peer> {
    let peer = host.parse::<Target>().ok()?.peer;
    let is_single = matches!(peer, Peer::Domain(_) | Peer::Prefix(_) | Peer::Name(_));
    if is_single && host != HOST_WORD && peer.to_string() == host { Some(peer) } else { None }
}

/// Whether the resolver has been asked for a name in this search domain, and has not found it.
fn is_missing_in(name: &str, domain: &str, queries: &RecentQueries) -> bool {
    let mut copies = queries.iter().filter(|query| without_search_domain(&query.name, domain) == Some(name));
    copies.any(|query| !is_refused_or_resolved(query))
}

fn is_refused_or_resolved(query: &DnsQuery) -> bool {
    query.refusal.rule.is_some() || query.rcode == "NOERROR"
}

/// People write TCP's ports without the protocol.
fn tcp_port(port: u16) -> Ports {
    Ports { protocol: None, range: Some((port, port)) }
}

/// `protocol` is a key of a flow's `l4`.
fn ports_of(protocol: &str, port: Option<u16>) -> Option<Ports> {
    let number = match protocol {
        "TCP" => return port.map(tcp_port),
        "ICMPv4" | "ICMPv6" => return Some(Ports { protocol: Some(ICMP), range: None }),
        other => Protocol::named(&other.to_ascii_lowercase())?.number(),
    };
    Some(Ports { protocol: Some(number), range: port.map(|port| (port, port)) })
}

fn denying_rule(FlowReport { refusal, .. }: &FlowReport) -> Option<Remedy> {
    // The text begins with the rule's subject, whose name is random.
    let rule = refusal.rule.as_ref().filter(|_| refusal.rule_id.is_some())?.rsplit(": ").next()?;
    Some(Remedy::Reason(format!("the rule \"{rule}\" blocks it")))
}

/// Names the server's rule that has refused a connection. An allowlist has no single such rule, so the reason then says
/// how to list them.
fn refusing_ingress_rule(FlowReport { refusal, .. }: &FlowReport) -> Option<Remedy> {
    let rule = refusal.rule.as_ref().filter(|_| refusal.ingress && !refusal.dry_run)?;
    Some(Remedy::Reason(match refusal.rule_id {
        Some(_) => format!("the server's ingress rule \"{rule}\" blocks it"),
        None => format!("the server's ingress rules block it ({rule}): see `vxmesh policy ls`"),
    }))
}

fn missing_server_name(call: Call) -> Remedy {
    let reason = if call.ports == tcp_port(80) {
        "an HTTP request has no host name in its Host header, or could hide a second request (for example, a GET with \
         a body)"
    } else {
        "the connection has no TLS server name"
    };
    Remedy::Reason(reason.to_owned())
}

fn avoid_proxy(proxy: &OuterProxy) -> Remedy {
    let variable = proxy.variables[0];
    Remedy::Reason(format!(
        "this is the proxy, and allowing it would give access to every site: make the program use the proxy in \
         ${variable}"
    ))
}
