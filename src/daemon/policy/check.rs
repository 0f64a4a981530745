//! `policy check`: judges a connection by the tables, at both of its ends. Nothing is sent, so any host can answer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::view;
use crate::api;
use crate::core::balance::BackendHealth;
use crate::core::compact::{CollectBTree, OrderBy};
use crate::core::node::NodeState;
use crate::core::policy::{
    ANY_PUBLIC_ADDRESS, Action, Attempt, Direction, Peer, PolicyVerdict, Ports, RefusalCause, Rule, RuleSpec, Subject,
    Target,
};
use crate::core::tables::{EndpointLocation, EndpointRecord, Id, Mode, NetworkRecord, ServiceMembership, Tables};
use crate::daemon::Control;
use crate::host::error::Error;
use crate::wire::frame::protocol::{ICMP, TCP};
use crate::wire::mac::Mac;

/// The port of a check that names none.
const DEFAULT_CHECKED_PORT: u16 = 443;

/// The other end of a connection.
struct Counterpart<'a> {
    ip: IpAddr,
    names: Vec<Arc<str>>,
    /// Its endpoints, whose rules count too.
    endpoints: Vec<&'a EndpointRecord>,
}

/// The verdict of one end's rules.
struct Ruling<'a> {
    by: &'a EndpointRecord,
    direction: Direction,
    verdict: PolicyVerdict,
}

impl Control {
    pub(in crate::daemon) fn check_policy(&self, check: &api::PolicyCheck) -> Result<api::PolicyDecision, Error> {
        let subjects = self.find_subjects(&check.subject)?;
        let state = self.lock();
        let (host, tables) = (&state.host, &state.host.tables);
        let Target { peer, ports } = one_target(host, check)?;
        let mut own: Vec<EndpointRecord> = subjects.iter().flat_map(|subject| representatives(host, subject)).collect();
        if own.is_empty() {
            return Err(Error::conflict(format!("{} has no container to check: attach one", check.subject)));
        }
        // A container on several networks uses the one that has the target, or else that of its default route.
        own.order_by_key(|endpoint| !endpoint.default_route);
        let mut pairs: Vec<_> =
            own.iter().flat_map(|e| inside(tables, e, &peer).into_iter().map(move |to| (e, to))).collect();
        if pairs.is_empty() {
            let senders = if matches!(subjects[0], Subject::Endpoint(_)) { &own[..1] } else { &own[..] };
            for endpoint in senders {
                pairs.push((endpoint, outside(&peer, check)?));
            }
        }
        let protocol = ports.protocol.unwrap_or(TCP);
        let judge = |port| {
            let rulings =
                pairs.iter().flat_map(|(own, other)| judge(tables, own, other, check.direction, (protocol, port)));
            Some((port, rulings.min_by_key(|ruling| severity(ruling.verdict))?))
        };
        let candidates = match ports.range {
            Some((port, _)) => vec![port],
            None if protocol == ICMP => vec![0],
            None if peer.is_domain() => vec![DEFAULT_CHECKED_PORT],
            None => likely_ports(tables, &pairs),
        };
        let judged = || candidates.iter().copied().filter_map(judge);
        let found = judged().find(|(_, ruling)| ruling.verdict.passes()).or_else(|| judged().next());
        let (port, ruling) = found.ok_or_else(|| Error::conflict(format!("{} has nothing to check", check.subject)))?;
        let ports = Ports { protocol: Some(protocol), range: (port > 0).then_some((port, port)) };
        Ok(decision(tables, check, Target { peer, ports }, &ruling))
    }
}

fn one_target(host: &NodeState, check: &api::PolicyCheck) -> Result<Target, Error> {
    match host.resolve_rules(&[RuleSpec::new(Action::Allow, check.direction, &check.target)])?.as_slice() {
        [Rule { target, .. }] if target.ports.range.is_none_or(|(first, last)| first == last) => Ok(target.clone()),
        _ => Err(Error::invalid(format!("{:?} is more than one connection: check one target and port", check.target))),
    }
}

/// The endpoints for which a subject stands. For a network, that is a new container without labels.
fn representatives(host: &NodeState, subject: &Subject) -> Vec<EndpointRecord> {
    let tables = &host.tables;
    let real = || host.endpoints_obeying(subject).into_iter().cloned().collect::<Vec<_>>();
    match subject {
        Subject::Network(id) => {
            tables.get_network(id).map(|network| newcomer(network, &network.name, None)).into_iter().collect()
        }
        Subject::Service(id) if tables.backends_of(id).next().is_none() => {
            let Some(service) = tables.get_service(id) else { return Vec::new() };
            let networks = service.networks.iter().filter_map(|id| tables.get_network(id));
            let backend = |network: &NetworkRecord| {
                let mut backend = newcomer(network, &service.name, Some(*id));
                // The other end's rules know a virtual IP by the service's name, as they will know its backends.
                backend.addresses.splice(..0, tables.vips(id, &network.id).copied());
                backend
            };
            networks.map(backend).collect()
        }
        _ => real(),
    }
}

fn newcomer(network: &NetworkRecord, name: &str, service: Option<Id>) -> EndpointRecord {
    EndpointRecord {
        id: Id::FIRST,
        network: network.id,
        name: name.to_owned(),
        mac: Mac([0; 6]),
        // No endpoint has a subnet's own address.
        addresses: network.pools.iter().map(|pool| pool.net.network()).collect(),
        aliases: Vec::new(),
        created: String::new(),
        service: service.map(|service| ServiceMembership { service, weight: 1, standing: BackendHealth::Ready }),
        default_route: true,
        container: None,
        published: Vec::new(),
        allowed: Vec::new(),
        holder: EndpointLocation::Here,
        silent: false,
    }
}

/// What a peer means on an endpoint's network.
fn inside<'a>(tables: &'a Tables, own: &'a EndpointRecord, peer: &Peer) -> Vec<Counterpart<'a>> {
    let Some(network) = tables.network_of(own) else { return Vec::new() };
    let backends = |service: &Id| tables.backends_of(service).filter(|e| e.network == network.id).collect::<Vec<_>>();
    let at = |ip| Counterpart { ip, names: Vec::new(), endpoints: endpoints_at(tables, &network.id, ip) };
    let first = |endpoint: &EndpointRecord| endpoint.addresses.first().copied();
    let neighbors = tables.endpoints_of(&own.network);
    let addresses: Vec<IpAddr> = match peer {
        Peer::Prefix(net) if is_single(peer) && network.pool_of(net.addr()).is_some() => vec![net.addr()],
        Peer::Label(key, value) => {
            let has = |e: &&EndpointRecord| tables.labels_of(&e.id).and_then(|all| all.get(key)) == Some(value);
            neighbors.filter(has).filter_map(first).collect()
        }
        Peer::Name(name) => {
            let is_named =
                |own: &String, aliases: &[String]| aliases.iter().chain([own]).any(|n| n.eq_ignore_ascii_case(name));
            let mut addresses: Vec<IpAddr> =
                neighbors.filter(|e| is_named(&e.name, &e.aliases)).filter_map(first).collect();
            for service in
                tables.services().filter(|s| s.is_on(&network.id) && is_named(&s.name, s.aliases_on(&network.id)))
            {
                match service.mode {
                    Mode::Vip => addresses.extend(tables.vips(&service.id, &network.id).next()),
                    Mode::Dnsrr => addresses.extend(backends(&service.id).into_iter().filter_map(first)),
                }
            }
            addresses
        }
        _ => Vec::new(),
    };
    addresses.into_iter().map(at).collect()
}

/// The endpoint with an address, or the backends of a virtual IP.
fn endpoints_at<'a>(tables: &'a Tables, network: &Id, ip: IpAddr) -> Vec<&'a EndpointRecord> {
    if let Some(endpoint) = tables.endpoint_at(network, ip) {
        return vec![endpoint];
    }
    let service = tables.vip_holders(network).get(&ip).copied();
    service.into_iter().flat_map(|service| tables.backends_of(&service.id)).filter(|e| e.network == *network).collect()
}

fn is_single(peer: &Peer) -> bool {
    matches!(peer, Peer::Prefix(net) if net.prefix_len() == net.max_prefix_len())
}

fn outside<'a>(peer: &Peer, check: &api::PolicyCheck) -> Result<Counterpart<'a>, Error> {
    let (ip, names) = match peer {
        Peer::Domain(name) => (ANY_PUBLIC_ADDRESS, vec![name.as_str().into()]),
        Peer::Prefix(net) if is_single(peer) => (net.addr(), Vec::new()),
        Peer::Name(_) | Peer::Label(..) => {
            let subject = &check.subject;
            return Err(Error::conflict(format!("{peer} is on no network of {subject}: see `vxmesh endpoint ls`")));
        }
        _ => {
            return Err(Error::invalid(format!(
                "{peer} stands for many hosts: check one domain, address, container or service"
            )));
        }
    };
    Ok(Counterpart { ip, names, endpoints: Vec::new() })
}

/// The ports to try if a check names none: the question is then whether any is open.
fn likely_ports(tables: &Tables, pairs: &[(&EndpointRecord, Counterpart<'_>)]) -> Vec<u16> {
    const MAX_CHECKED_PORTS: usize = 256;
    let endpoints = pairs.iter().take(1).flat_map(|(own, other)| other.endpoints.iter().take(1).chain([own]));
    let rules = endpoints.flat_map(|endpoint| tables.rule_sets_of(endpoint)).flat_map(|(_, set)| set.rules());
    let allowed = rules.filter(|rule| rule.action == Action::Allow).filter_map(|rule| rule.target.ports.range);
    let ports: BTreeSet<u16> = allowed.map(|(first, _)| first).into_set();
    [DEFAULT_CHECKED_PORT].into_iter().chain(ports).take(MAX_CHECKED_PORTS).collect()
}

/// The verdicts of both ends. `direction` is that of `own`.
fn judge<'a>(
    tables: &'a Tables,
    own: &'a EndpointRecord,
    other: &Counterpart<'a>,
    direction: Direction,
    (protocol, port): (u8, u16),
) -> Vec<Ruling<'a>> {
    let attempt = Attempt { direction, peer: other.ip, mac: None, protocol, port, names: &other.names };
    let mut rulings = vec![Ruling { by: own, direction, verdict: tables.judge(own, &attempt) }];
    if let Some((name, policy)) = other.names.first().zip(tables.compile_policy(own)) {
        rulings.push(Ruling { by: own, direction, verdict: policy.judge_query(name) });
    }
    let direction = if direction == Direction::Egress { Direction::Ingress } else { Direction::Egress };
    let (servers, port) = match tables.behind_published(&attempt) {
        Some((network, to)) => (endpoints_at(tables, &network.id, to.ip()), to.port()),
        None => (other.endpoints.clone(), port),
    };
    if let Some(peer) = own.addresses.iter().copied().find(|ip| ip.is_ipv4() == other.ip.is_ipv4()) {
        let back = Attempt { direction, peer, port, names: &[], ..attempt };
        rulings.extend(servers.into_iter().map(|by| Ruling { by, direction, verdict: tables.judge(by, &back) }));
    }
    rulings
}

/// The lowest is reported.
fn severity(verdict: PolicyVerdict) -> u8 {
    match verdict {
        PolicyVerdict::Refuse(_) => 0,
        PolicyVerdict::WouldRefuse(_) => 1,
        PolicyVerdict::Allow(Some(_)) | PolicyVerdict::AllowByName(_) => 2,
        PolicyVerdict::Allow(None) => 3,
    }
}

fn decision(tables: &Tables, check: &api::PolicyCheck, target: Target, ruling: &Ruling<'_>) -> api::PolicyDecision {
    let Ruling { by, direction, verdict } = *ruling;
    let connection = match check.direction {
        Direction::Egress => format!("{} -> {target}", check.subject),
        Direction::Ingress => {
            let server = Target { peer: Peer::Any, ports: target.ports }.to_string();
            format!("{} -> {}{}", target.peer, check.subject, server.trim_start_matches("any"))
        }
    };
    let rule = verdict.rule().map(|id| format!("rule {id} ({})", tables.describe_rule(id).unwrap_or_default()));
    let why = match (verdict.refusal(), rule) {
        (_, Some(rule)) => format!(" by {rule}"),
        (None, None) => ": no rule closes it".to_owned(),
        (Some(RefusalCause::NotAllowed), None) => format!(": no {direction} rule of {} allows it", by.name),
        (Some(cause), None) => format!(": {cause}"),
    };
    let outcome = match verdict {
        PolicyVerdict::Refuse(_) => "is refused",
        PolicyVerdict::WouldRefuse(_) => "passes in the dry run, but would be refused",
        _ => "is allowed",
    };
    api::PolicyDecision {
        allowed: verdict.passes(),
        dry_run: matches!(verdict, PolicyVerdict::WouldRefuse(_)),
        reason: format!("{connection} {outcome}{why}"),
        rule: verdict.rule().and_then(|id| view::rule_by_id(tables, id)),
    }
}
