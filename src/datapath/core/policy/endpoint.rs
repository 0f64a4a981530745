//! All rules of one endpoint, and the verdicts that follow from them.

use std::net::IpAddr;
use std::sync::Arc;

use super::action::Action;
use super::dry_run::WithDryRun;
use super::matches::RuleMatches;
use super::rule::{Direction, Rule, RuleId};
use super::rule_set::{Clause, RuleIndex, RuleKinds, RuleSet};
use super::scope::AddressScope;
use super::tag::PeerTag;
use super::target::{Ports, behind_nat64};
use super::verdict::{Attempt, PolicyVerdict, RefusalCause};
use crate::wire::frame::protocol::{ICMP, ICMPV6, TCP, UDP};
use crate::wire::mac::Mac;

const DNS_PORT: u16 = 53;
const DNS_OVER_TLS_PORT: u16 = 853;
/// The only ports on which server names are read: on others, the server may speak first.
pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
const DHCP_SERVER_PORTS: [u16; 2] = [67, 547];

/// Where the other end of a connection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerPlace {
    /// The network's router, and as a client the host itself.
    Gateway,
    /// On the endpoint's network.
    Inside,
    /// The frame goes to an endpoint that does not have its destination address, so the address says nothing.
    Misaddressed,
    /// The endpoint's host.
    OwnHost,
    /// Another host of the cluster.
    Host,
    Outside,
}

/// What is known of the addresses on one network: by the plan for packets, and by the tables for `policy check`.
pub trait Neighborhood {
    fn place(&self, ip: IpAddr, mac: Option<Mac>) -> PeerPlace;

    /// See [`LanSubnets::is_internet`](super::LanSubnets::is_internet).
    fn is_internet(&self, ip: IpAddr) -> bool;

    /// Visits the tags of the endpoint or the service at an address, and that of the network.
    fn visit_tags(&self, ip: IpAddr, mac: Option<Mac>, visit: impl FnMut(PeerTag));

    /// None, unless this is a virtual IP.
    fn backends(&self, ip: IpAddr) -> impl Iterator<Item = IpAddr>;
}

#[derive(Debug)]
pub struct EndpointPolicy {
    sets: Box<[Arc<RuleSet>]>,
    is_pending: bool,
    egress: RuleKinds,
    ingress: RuleKinds,
}

impl EndpointPolicy {
    /// `None` without rules.
    pub fn new(sets: Vec<Arc<RuleSet>>) -> Option<EndpointPolicy> {
        if sets.is_empty() {
            return None;
        }

        let is_pending = sets.iter().any(|set| set.is_pending());
        let mut egress = RuleKinds::default();
        let mut ingress = RuleKinds::default();
        for set in &sets {
            egress = egress.or(set.index(Direction::Egress).kinds);
            ingress = ingress.or(set.index(Direction::Ingress).kinds);
        }
        Some(EndpointPolicy { sets: sets.into(), is_pending, egress, ingress })
    }

    /// Whether both were made of the same sets.
    pub fn is_same(&self, other: &EndpointPolicy) -> bool {
        self.sets.iter().map(Arc::as_ptr).eq(other.sets.iter().map(Arc::as_ptr))
    }

    /// Whether rules are missing. Nothing new passes then.
    pub fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Whether anything could be refused in this direction.
    pub fn governs(&self, direction: Direction) -> bool {
        let kinds = self.kinds(direction);
        self.is_pending || kinds.allows.all || kinds.denies
    }

    /// As [`EndpointPolicy::governs`], without the rules in a dry run.
    pub fn enforces(&self, direction: Direction) -> bool {
        self.is_pending || self.kinds(direction).is_enforced
    }

    /// As [`EndpointPolicy::enforces`], unless the rules only say that `any` is allowed.
    pub fn restricts(&self, direction: Direction) -> bool {
        self.is_pending || self.kinds(direction).restrict()
    }

    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.sets.iter().flat_map(|set| set.rules())
    }

    /// Whether verdicts depend on the names or labels of other endpoints.
    pub fn has_tag_rules(&self) -> bool {
        self.egress.has_tags || self.ingress.has_tags
    }

    pub fn has_name_rules(&self) -> bool {
        self.egress.has_domains
    }

    /// Whether a name can close what its address alone does not, also in a dry run.
    pub fn denies_names(&self) -> bool {
        self.egress.denies_names.all
    }

    /// As [`EndpointPolicy::denies_names`], without the rules in a dry run.
    pub(crate) fn enforces_denied_names(&self) -> bool {
        self.egress.denies_names.enforced
    }

    /// Whether [`EndpointPolicy::opens_host_port`] holds for some port.
    pub(crate) fn has_host_rules(&self) -> bool {
        self.host_allows().next().is_some()
    }

    /// Whether a rule exempts this port of the endpoint's host from the egress deny list. `any` does not.
    pub fn opens_host_port(&self, protocol: u8, port: u16) -> bool {
        self.host_allows().any(|clause| clause.ports.contains(protocol, port))
    }

    fn host_allows(&self) -> impl Iterator<Item = &Clause> {
        let of_host = self.indexes(Direction::Egress).flat_map(|index| index.of_scope(AddressScope::Host));
        of_host.filter(|clause| clause.action == Action::Allow && !clause.dry_run)
    }

    /// Whether an enforced rule keeps this endpoint from some endpoints of its network. A flood would reach them.
    pub(crate) fn denies_peers(&self) -> bool {
        self.egress.denies_peers
    }

    /// Whether [`EndpointPolicy::judge_query`] refuses some name, or would without a dry run.
    pub fn restricts_queries(&self) -> bool {
        self.judge_query("").refusal().is_some()
    }

    /// Whether DNS decides what this endpoint can reach: names are refused or open addresses, and not in a dry run.
    pub fn enforces_names(&self) -> bool {
        let RuleKinds { allows, has_domains, .. } = self.egress;
        !self.judge_query("").passes() || allows.enforced && has_domains
    }

    /// Judges a container's DNS query by its rules: may the resolver forward it upstream? A `deny` for only some ports
    /// does not refuse it, since the container needs the address for the other ports.
    ///
    /// Each lookup has two results: `enforced`, and `all`, which includes the rules in a dry run. Enforced rules refuse
    /// first. Only then do the others say what they would refuse.
    pub fn judge_query(&self, name: &str) -> PolicyVerdict {
        // Some of the endpoint's rules are missing on this host, so fail closed.
        if self.is_pending {
            return PolicyVerdict::Refuse(RefusalCause::Pending);
        }

        let deny_rule = self.rule_denying_query(name);
        if let Some(rule) = deny_rule.enforced {
            return PolicyVerdict::Refuse(RefusalCause::Denied(rule));
        }
        // A name with bytes that no rule can have comes as empty text, and may lie below a denied domain.
        if name.is_empty() && self.enforces_denied_names() {
            return PolicyVerdict::Refuse(RefusalCause::NotAllowed);
        }

        // An allowlist must have the name, because a query can carry data out. That does not matter for a container
        // that may connect to the whole internet anyway.
        let allow_rule = self.rule_allowing_name(name);
        let RuleKinds { allows, allows_internet, .. } = self.egress;
        if allow_rule.enforced.is_none() && allows.enforced && !allows_internet.enforced {
            return PolicyVerdict::Refuse(RefusalCause::NotAllowed);
        }

        // The query passes. What remains is to name the rule that allows it, or to say why a dry run would refuse it.
        if self.denies_names()
            && let Some(rule) = deny_rule.all
        {
            return PolicyVerdict::WouldRefuse(RefusalCause::Denied(rule));
        }
        if let Some(rule) = allow_rule.enforced.or(allow_rule.all) {
            return PolicyVerdict::AllowByName(rule);
        }
        if allows.all && !allows_internet.all {
            return PolicyVerdict::WouldRefuse(RefusalCause::NotAllowed);
        }
        match deny_rule.all {
            Some(rule) => PolicyVerdict::WouldRefuse(RefusalCause::Denied(rule)),
            None => PolicyVerdict::Allow(None),
        }
    }

    /// The first `deny` for all ports that covers a name. `deny any` does: it is meant to let nothing out, and a query
    /// can carry data.
    fn rule_denying_query(&self, name: &str) -> WithDryRun<Option<RuleId>> {
        let mut first = WithDryRun::<Option<RuleId>>::default();
        for index in self.indexes(Direction::Egress) {
            for clause in index.of_scope(AddressScope::Any).chain(index.of_domain(name)) {
                if clause.action == Action::Deny && clause.ports == Ports::ALL {
                    first.update(clause.dry_run, |rule| *rule = rule.or(Some(clause.id)));
                }
            }
        }
        first
    }

    /// The first `allow` for a name, on whichever ports.
    fn rule_allowing_name(&self, name: &str) -> WithDryRun<Option<RuleId>> {
        let mut first = WithDryRun::<Option<RuleId>>::default();
        for clause in self.indexes(Direction::Egress).flat_map(|index| index.of_domain(name)) {
            if clause.action == Action::Allow {
                first.update(clause.dry_run, |rule| *rule = rule.or(Some(clause.id)));
            }
        }
        first
    }

    /// Whether verdicts depend on the addresses of a name. Beside a denied name, those of all others do.
    pub fn needs_addresses_of(&self, name: &str) -> bool {
        let verdict = self.judge_query(name);
        matches!(verdict, PolicyVerdict::AllowByName(_)) || self.denies_names() && verdict.passes()
    }

    pub fn judge(&self, attempt: &Attempt<'_>, around: &impl Neighborhood) -> PolicyVerdict {
        if !self.governs(attempt.direction) {
            return PolicyVerdict::Allow(None);
        }
        let place = around.place(attempt.peer, attempt.mac);
        if place == PeerPlace::Gateway && passes_gateway(attempt) {
            return PolicyVerdict::Allow(None);
        }
        self.verdict(attempt, self.matches(attempt, place, around))
    }

    /// As [`EndpointPolicy::judge`], for a client that is not the endpoint's own host. Programs of other hosts and some
    /// clients of published ports have the gateway's address too.
    pub fn judge_stranger(&self, attempt: &Attempt<'_>, around: &impl Neighborhood) -> PolicyVerdict {
        if !self.governs(attempt.direction) {
            return PolicyVerdict::Allow(None);
        }
        self.verdict(attempt, self.matches(attempt, around.place(attempt.peer, attempt.mac), around))
    }

    /// As [`EndpointPolicy::judge`], for a host's published port. `behind` is the same connection at its real server,
    /// on the network `there`.
    pub fn judge_published(
        &self,
        (attempt, around): (&Attempt<'_>, &impl Neighborhood),
        (behind, there): (&Attempt<'_>, &impl Neighborhood),
    ) -> PolicyVerdict {
        let front = self.matches(attempt, around.place(attempt.peer, attempt.mac), around);
        self.verdict(attempt, front.zip(self.matches(behind, PeerPlace::Inside, there), RuleMatches::either))
    }

    fn verdict(&self, attempt: &Attempt<'_>, matches: WithDryRun<RuleMatches>) -> PolicyVerdict {
        if self.is_pending {
            return PolicyVerdict::Refuse(RefusalCause::Pending);
        }
        matches.verdict(self.kinds(attempt.direction).allows, (attempt.protocol, attempt.port) == (TCP, HTTPS_PORT))
    }

    fn matches(&self, attempt: &Attempt<'_>, place: PeerPlace, around: &impl Neighborhood) -> WithDryRun<RuleMatches> {
        let own = self.direct_matches(attempt, place, around);
        let kinds = self.kinds(attempt.direction);
        if place != PeerPlace::Inside || (own.enforced.allow.is_some() && !kinds.denies) {
            return own;
        }

        // The balancer chooses the backend later, so a virtual IP must be right for each of them.
        let of_backends = around
            .backends(attempt.peer)
            .map(|peer| self.direct_matches(&Attempt { peer, mac: None, ..*attempt }, place, around))
            .reduce(|a, b| a.zip(b, RuleMatches::both));
        of_backends.map_or(own, |of_backends| own.zip(of_backends, RuleMatches::either))
    }

    /// Collects an endpoint's firewall rules that match a connection attempt, by the peer and port in the packet
    /// itself: the backends behind a virtual IP are not considered. The result is kept twice, with and without dry-run
    /// rules.
    ///
    /// `place` says where the peer is. `around` gives the peer's tags, which stand for its names, networks and labels.
    fn direct_matches(
        &self,
        attempt: &Attempt<'_>,
        place: PeerPlace,
        around: &impl Neighborhood,
    ) -> WithDryRun<RuleMatches> {
        let Attempt { direction, peer, mac, .. } = *attempt;
        // `scope` is `internet` or `private`, or `None` for a peer on the endpoint's own network or a group address.
        let scope = scope_of(peer, place, around);
        let mut matches = WithDryRun::<RuleMatches>::default();

        // Rules for addresses, subnets, and keywords such as `internet`. Each set of rules has its own index.
        for index in self.indexes(direction) {
            match_addresses(index, attempt, place, scope, &mut matches);
        }

        // Rules for containers, services, networks and labels. The gateway is none of these.
        if self.kinds(direction).has_tags && place != PeerPlace::Gateway {
            around.visit_tags(peer, mac, |tag| {
                for clause in self.indexes(direction).flat_map(|index| index.of_tag(tag)) {
                    match_clause(clause, attempt, scope, &mut matches);
                }
            });
        }

        // Rules for domains, which apply only beyond the endpoint's own network.
        if self.kinds(direction).has_domains && scope.is_some() {
            for index in self.indexes(direction) {
                match_names(index, attempt, place, scope, &mut matches);
            }
        }
        matches
    }

    pub(super) fn kinds(&self, direction: Direction) -> &RuleKinds {
        match direction {
            Direction::Egress => &self.egress,
            Direction::Ingress => &self.ingress,
        }
    }

    pub(super) fn indexes(&self, direction: Direction) -> impl Iterator<Item = &RuleIndex> {
        self.sets.iter().map(move |set| set.index(direction))
    }
}

/// Whether `internet` or `private` covers a peer. Neither covers the endpoint's own network, or a group address.
#[inline]
fn scope_of(peer: IpAddr, place: PeerPlace, around: &impl Neighborhood) -> Option<AddressScope> {
    match place {
        PeerPlace::Inside | PeerPlace::Misaddressed => None,
        _ if is_group(peer) => None,
        PeerPlace::OwnHost | PeerPlace::Host | PeerPlace::Outside if around.is_internet(peer) => {
            Some(AddressScope::Internet)
        }
        _ => Some(AddressScope::Private),
    }
}

/// Adds to `matches` the rules in `index` that match the peer by its address, its subnet, or a keyword such as `any`.
#[inline]
fn match_addresses(
    index: &RuleIndex,
    attempt: &Attempt<'_>,
    place: PeerPlace,
    scope: Option<AddressScope>,
    matches: &mut WithDryRun<RuleMatches>,
) {
    // A misaddressed frame goes to an endpoint that does not have its IP address, so no address rule fits.
    if place != PeerPlace::Misaddressed {
        for clause in index.of_address(attempt.peer) {
            match_clause(clause, attempt, scope, matches);
        }
    }

    // With DNS64, an ordinary client tries the translated address of a denied server too. An `allow` stays as narrow as
    // it was written, since nothing here shows that a translator has the prefix.
    if attempt.direction == Direction::Egress
        && let Some(server) = behind_nat64(attempt.peer)
    {
        for clause in index.of_address(server).filter(|clause| clause.action == Action::Deny) {
            match_clause(clause, attempt, scope, matches);
        }
    }

    let own_host = if place == PeerPlace::OwnHost { Some(AddressScope::Host) } else { None };
    for keyword in [Some(AddressScope::Any), scope, own_host].into_iter().flatten() {
        for clause in index.of_scope(keyword) {
            match_clause(clause, attempt, scope, matches);
        }
    }
}

/// Adds a rule whose peer matches to `matches`, if its ports match too. `scope` is that of the peer.
#[inline]
fn match_clause(
    clause: &Clause,
    attempt: &Attempt<'_>,
    scope: Option<AddressScope>,
    matches: &mut WithDryRun<RuleMatches>,
) {
    let Attempt { direction, protocol, port, .. } = *attempt;
    if !clause.ports.contains(protocol, port) {
        return;
    }

    // DNS queries to an outside resolver could smuggle data out, so an `allow` counts only if it names the DNS port. A
    // broader one is just noted, to explain the denial.
    let is_outside_resolver = direction == Direction::Egress && scope.is_some() && is_dns(port);
    if is_outside_resolver && clause.action == Action::Allow && !names_port(clause, port) {
        matches.update(clause.dry_run, |found| found.is_resolver = true);
    } else {
        matches.update(clause.dry_run, |found| found.add(clause));
    }
}

/// Adds to `matches` the firewall rules for domains in `index` that match a connection attempt. The attempt's `names`
/// are those for which the resolver has given the server's address, and `place` says where that server is.
fn match_names(
    index: &RuleIndex,
    attempt: &Attempt<'_>,
    place: PeerPlace,
    scope: Option<AddressScope>,
    matches: &mut WithDryRun<RuleMatches>,
) {
    let Attempt { peer, protocol, port, names, .. } = *attempt;
    let is_outside = place == PeerPlace::Outside;
    let is_internet = scope == Some(AddressScope::Internet);

    for clause in names.iter().flat_map(|name| index.of_domain(name)) {
        if !clause.ports.contains(protocol, port) {
            continue;
        }
        if clause.action == Action::Deny {
            matches.update(clause.dry_run, |found| _ = found.deny_by_name.get_or_insert(clause.id));
            continue;
        }
        // Whoever owns an allowed name could point it at the LAN, or at a host of the cluster. So the rule allows only
        // an address outside the cluster that is on the internet, or in the subnet that the rule gives (`name@subnet`).
        let is_plausible_address = is_outside && clause.subnet.map_or(is_internet, |net| net.contains(&peer));
        // DNS and QUIC are allowed by name only if the rule asks for them explicitly.
        if is_plausible_address && opens_by_name(clause, protocol, port) {
            matches.update(clause.dry_run, |found| _ = found.allow_by_name.get_or_insert(clause.id));
        }
    }

    // The server's name is unknown, or hidden in QUIC.
    if is_outside && (names.is_empty() || is_quic(protocol, port)) {
        match_unnamed_server(index, attempt, matches);
    }
}

/// A container could evade the `deny` for a domain by calling its address. So for a server of unknown name, notes in
/// `matches` whether any domain is denied on this port, and whether a rule allows the address itself.
#[inline]
fn match_unnamed_server(index: &RuleIndex, attempt: &Attempt<'_>, matches: &mut WithDryRun<RuleMatches>) {
    let Attempt { peer, protocol, port, .. } = *attempt;
    for (ports, dry_run) in &index.denied_name_ports {
        if ports.contains(protocol, port) {
            matches.update(*dry_run, |found| found.is_unnamed = true);
        }
    }
    for clause in index.of_address(peer) {
        if clause.ports.contains(protocol, port) && clause.action == Action::Allow {
            matches.update(clause.dry_run, |found| found.has_address_rule = true);
        }
    }
}

/// The router's own services always answer. In the other direction the gateway's address is the host's, whose health
/// checks must get in.
fn passes_gateway(attempt: &Attempt<'_>) -> bool {
    attempt.direction == Direction::Ingress
        || matches!(attempt.protocol, ICMP | ICMPV6)
        || attempt.port == DNS_PORT
        || (attempt.protocol == UDP && DHCP_SERVER_PORTS.contains(&attempt.port))
}

/// Other resolvers would carry any data out in their questions, and the server name of QUIC is not read. A rule opens
/// them only if it says so.
fn opens_by_name(clause: &Clause, protocol: u8, port: u16) -> bool {
    (!is_dns(port) || names_port(clause, port)) && (!is_quic(protocol, port) || clause.ports.protocol == Some(UDP))
}

fn is_quic(protocol: u8, port: u16) -> bool {
    (protocol, port) == (UDP, HTTPS_PORT)
}

fn names_port(clause: &Clause, port: u16) -> bool {
    clause.ports.range == Some((port, port))
}

fn is_dns(port: u16) -> bool {
    matches!(port, DNS_PORT | DNS_OVER_TLS_PORT)
}

fn is_group(ip: IpAddr) -> bool {
    ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "for tests")]
impl EndpointPolicy {
    /// The policy of one subject with these rules, such as `allow ingress api:5432`.
    pub fn of(rules: &[&str]) -> Arc<EndpointPolicy> {
        let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
        let set = RuleSet::new(7, &super::Subject::Label("a".into(), "b".into()), rules, false);
        Arc::new(EndpointPolicy::new(vec![Arc::new(set)]).unwrap())
    }
}
