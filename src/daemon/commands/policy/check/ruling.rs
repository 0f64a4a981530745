//! Judges paths by the rules of both ends.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{EndpointRecord, Tables};
use vxmesh_datapath::core::policy::{Action, Attempt, Direction, Peer, PolicyVerdict, Ports, RefusalCause};
use vxmesh_datapath::wire::frame::protocol::{ICMP, TCP};

use super::obstacles::{closed_family_obstacle, egress_obstacle};
use super::paths::{CheckedPath, NO_PORT, PathGroup, PeerPaths, endpoints_at};
use crate::api;
use crate::daemon::shared::policy_view::uncovered_address;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;

/// The port of a check that names none.
const DEFAULT_CHECKED_PORT: u16 = 443;

/// The verdict of one end's rules.
pub(super) struct Ruling<'a> {
    pub(super) by: &'a EndpointRecord,
    pub(super) direction: Direction,
    pub(super) verdict: PolicyVerdict,
    /// The address of the check's target.
    pub(super) address: IpAddr,
    /// Why the connection fails, if the verdict does not tell it.
    pub(super) obstacle: Option<String>,
    /// What refuses the connection at another address of the same container or service, or would without a dry run.
    pub(super) evaded: Option<Box<Ruling<'a>>>,
}

/// What a check tries on each path.
#[derive(Clone, Copy)]
struct CheckedPort {
    /// As the subject sees it.
    direction: Direction,
    protocol: u8,
    /// 0 for ICMP.
    port: u16,
}

impl Ruling<'_> {
    pub(super) fn passes(&self) -> bool {
        self.verdict.passes() && self.obstacle.is_none()
    }

    /// Whether it passes, and would also pass if the rules in a dry run were enforced.
    fn is_unopposed(&self) -> bool {
        self.passes() && self.verdict.refusal().is_none()
    }

    /// The worst is the lowest.
    fn rank(&self) -> u8 {
        match self.verdict {
            PolicyVerdict::Refuse(_) => 0,
            _ if self.obstacle.is_some() => 1,
            PolicyVerdict::WouldRefuse(_) => 2,
            PolicyVerdict::Allow(Some(_)) | PolicyVerdict::AllowByName(_) => 3,
            PolicyVerdict::Allow(None) => 4,
        }
    }
}

/// Judges `paths` for the protocol and port that the user has `named`, or else for TCP and some likely ports. Returns
/// the ruling, with the protocol and port that it is about.
pub(super) fn judge_paths<'a>(
    state: &'a DaemonState,
    paths: &PeerPaths<'a>,
    peer: &Peer,
    named: Ports,
    check: &api::PolicyCheck,
) -> Result<(Ports, Ruling<'a>), Error> {
    let protocol = named.protocol.unwrap_or(TCP);
    let ports_to_try = match named.range {
        Some((named_port, _)) => vec![named_port],
        None => default_ports(&state.node.tables, &paths.groups, peer, protocol),
    };
    let Some((port, ruling)) = judge_ports(state, &paths.groups, check.direction, protocol, &ports_to_try) else {
        return Err(Error::conflict(format!("there is nothing to check for {}", check.subject)));
    };

    // `default_ports` gives `NO_PORT` for ICMP.
    let range = if port == NO_PORT { None } else { Some((port, port)) };
    Ok((Ports { protocol: Some(protocol), range }, ruling))
}

/// The ports to try if a check names none.
fn default_ports(tables: &Tables, groups: &[PathGroup<'_>], peer: &Peer, protocol: u8) -> Vec<u16> {
    if protocol == ICMP {
        vec![NO_PORT]
    } else if peer.is_domain() {
        vec![DEFAULT_CHECKED_PORT]
    } else {
        likely_ports(tables, groups.first().map_or(&[], |group| &group.paths))
    }
}

/// The ports that the rules on `paths` may have opened. Without a port, a check asks whether any is open.
fn likely_ports(tables: &Tables, paths: &[CheckedPath<'_>]) -> Vec<u16> {
    const MAX_CHECKED_PORTS: usize = 256;
    let endpoints = paths.iter().flat_map(|path| path.other.endpoints.iter().take(1).chain([&path.interface]));
    let rules = endpoints.flat_map(|endpoint| tables.rule_sets_of(endpoint)).flat_map(|(_, set)| set.rules());
    let allowed = rules.filter(|rule| rule.action == Action::Allow).filter_map(|rule| rule.target.ports.range);
    let ports: BTreeSet<u16> = allowed.map(|(first, _)| first).into_set();
    [DEFAULT_CHECKED_PORT].into_iter().chain(ports).take(MAX_CHECKED_PORTS).collect()
}

/// The first of `ports` that is open, or else the first that can be judged, with its ruling.
fn judge_ports<'a>(
    state: &'a DaemonState,
    groups: &[PathGroup<'a>],
    direction: Direction,
    protocol: u8,
    ports: &[u16],
) -> Option<(u16, Ruling<'a>)> {
    let mut first_closed = None;
    for &port in ports {
        let Some(ruling) = judge_groups(state, groups, CheckedPort { direction, protocol, port }) else { continue };
        if ruling.passes() {
            return Some((port, ruling));
        }
        first_closed.get_or_insert((port, ruling));
    }
    first_closed
}

/// The ruling of the worst group. Among equals, one that evades a rule tells the user most.
fn judge_groups<'a>(state: &'a DaemonState, groups: &[PathGroup<'a>], checked: CheckedPort) -> Option<Ruling<'a>> {
    let of_groups = groups.iter().filter_map(|group| judge_group(state, group, checked));
    of_groups.min_by_key(|ruling| (ruling.rank(), ruling.evaded.is_none()))
}

/// The ruling of a group's best path.
fn judge_group<'a>(state: &'a DaemonState, group: &PathGroup<'a>, checked: CheckedPort) -> Option<Ruling<'a>> {
    let mut rulings: Vec<_> = group.paths.iter().filter_map(|path| judge(state, path, checked)).collect();
    if !rulings.iter().any(Ruling::is_unopposed) {
        let link_local = group.link_local.iter().filter_map(|path| judge(state, path, checked));
        rulings.extend(link_local.min_by_key(Ruling::rank).filter(Ruling::passes));
    }

    let (best, _) = rulings.iter().enumerate().min_by_key(|(_, ruling)| Reverse(ruling.rank()))?;
    let mut best = rulings.remove(best);

    // A domain's addresses may be different servers, so a refusal of one says nothing about the others.
    let is_domain = group.paths.iter().any(|path| !path.other.names.is_empty());
    if !is_domain && best.passes() {
        let mut elsewhere = rulings.into_iter().filter(|other| other.address != best.address);
        let worse = elsewhere.find(|other| !other.is_unopposed() && other.rank() < best.rank());
        best.evaded = worse.map(Box::new);
    }
    Some(best)
}

/// Evaluates the firewall rules for one connection between a container's interface and another address. Up to three
/// checks apply: the container's rules for the connection, its rules for the DNS query that precedes a connection to a
/// domain, and the rules of the endpoints at the other end. Returns the most restrictive of these rulings.
fn judge<'a>(state: &'a DaemonState, path: &CheckedPath<'a>, checked: CheckedPort) -> Option<Ruling<'a>> {
    let tables = &state.node.tables;
    let CheckedPort { direction, protocol, port } = checked;
    let other = &path.other;
    let attempt = Attempt { direction, peer: other.ip, mac: other.mac, protocol, port, names: &other.names };

    let mut rulings = vec![own_ruling(state, path.interface, &attempt)];
    rulings.extend(dns_query_ruling(tables, path.interface, &attempt));
    rulings.extend(other_end_rulings(tables, path, &attempt));
    rulings.into_iter().min_by_key(Ruling::rank)
}

/// What the container's own rules make of a connection, with any reason for failure that their verdict does not tell.
fn own_ruling<'a>(state: &DaemonState, interface: &'a EndpointRecord, attempt: &Attempt<'_>) -> Ruling<'a> {
    let tables = &state.node.tables;
    let is_neighbor =
        attempt.mac.is_some() || tables.network_of(interface).is_some_and(|it| it.pool_of(attempt.peer).is_some());
    let is_outside_client = attempt.direction == Direction::Ingress && !is_neighbor;
    let verdict = if is_outside_client {
        tables.judge_outside_client(interface, attempt)
    } else {
        tables.judge(interface, attempt)
    };
    let is_not_allowed = !verdict.passes() && verdict.refusal() == Some(RefusalCause::NotAllowed);

    let obstacle = if verdict.passes() && attempt.direction == Direction::Egress {
        egress_obstacle(state, interface, attempt)
    } else if verdict.passes() && is_outside_client {
        closed_family_obstacle(tables, interface, attempt)
    } else if is_not_allowed {
        uncovered_address(tables, interface, attempt).map(|it| format!("{}: allow {}", it.cause, it.target))
    } else {
        None
    };
    Ruling { by: interface, direction: attempt.direction, verdict, address: attempt.peer, obstacle, evaded: None }
}

/// Whether the container's rules let it look up the target's name. `None` without a domain, or without rules.
fn dns_query_ruling<'a>(tables: &Tables, interface: &'a EndpointRecord, attempt: &Attempt<'_>) -> Option<Ruling<'a>> {
    let domain = attempt.names.first()?;
    let verdict = tables.compile_policy(interface)?.judge_query(domain);
    Some(Ruling {
        by: interface,
        direction: attempt.direction,
        verdict,
        address: attempt.peer,
        obstacle: None,
        evaded: None,
    })
}

/// What the rules of the endpoints at the other end of `path` make of a connection. They see it in the opposite
/// direction, with the container as its peer.
fn other_end_rulings<'a>(tables: &'a Tables, path: &CheckedPath<'a>, attempt: &Attempt<'_>) -> Vec<Ruling<'a>> {
    let address = path.other.ip;
    let Some(container_ip) = path.source() else { return Vec::new() };

    // If the address is a host's published port, the other end is whatever that port leads to, at its own port number.
    let (other_ends, port) = match tables.behind_published(attempt) {
        Some((network, to)) => (endpoints_at(tables, &network.id, to.ip()), to.port()),
        None => (path.other.endpoints.clone(), attempt.port),
    };
    let direction = if attempt.direction == Direction::Egress { Direction::Ingress } else { Direction::Egress };
    let mac = attempt.mac.and(Some(path.interface.mac));
    let reverse = Attempt { direction, peer: container_ip, mac, port, names: &[], ..*attempt };

    let mut rulings = Vec::new();
    for by in other_ends {
        let verdict = tables.judge(by, &reverse);
        rulings.push(Ruling { by, direction, verdict, address, obstacle: None, evaded: None });
    }
    rulings
}
