//! The rules of one subject, with an index for each direction. A lookup costs the logarithm of their number.

use std::net::IpAddr;

use ipnet::IpNet;

use super::action::Action;
use super::dry_run::WithDryRun;
use super::rule::{Direction, Rule, RuleId, Subject};
use super::scope::{AddressScope, ScopeEffect};
use super::tag::PeerTag;
use super::target::{Peer, Ports};
use crate::core::collections::work;

#[derive(Debug)]
pub struct RuleSet {
    /// Sorted.
    rules: Box<[Rule]>,
    ids: Box<[RuleId]>,
    egress: RuleIndex,
    ingress: RuleIndex,
    /// Whether the subject has further rules, which have not arrived or which this version cannot read.
    is_pending: bool,
}

/// A rule without its peer and its direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clause {
    pub(super) id: RuleId,
    pub(super) action: Action,
    pub(super) ports: Ports,
    pub(super) dry_run: bool,
    /// Of [`Peer::DomainIn`].
    pub(super) subnet: Option<IpNet>,
}

/// Which kinds of rules there are in one direction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RuleKinds {
    pub(super) allows: WithDryRun<bool>,
    /// Whether some port of all servers on the internet is allowed.
    pub(super) allows_internet: WithDryRun<bool>,
    /// Whether an enforced rule allows all ports of `any`.
    allows_any: bool,
    pub(super) denies: bool,
    enforces_denies: bool,
    /// Whether some rule is not a dry run.
    pub(super) is_enforced: bool,
    /// Whether an enforced deny can match an endpoint of the same network.
    pub(super) denies_peers: bool,
    pub(super) has_tags: bool,
    pub(super) has_domains: bool,
    pub(super) denies_names: WithDryRun<bool>,
}

impl RuleKinds {
    fn of(rule: &Rule) -> RuleKinds {
        let peer = &rule.target.peer;
        let allows = rule.action == Action::Allow;
        let is_internet = match peer {
            Peer::Prefix(net) => net.prefix_len() == 0,
            peer => matches!(peer, Peer::Any | Peer::Internet),
        };
        let has_tags = matches!(peer, Peer::Name(_) | Peer::Network(_) | Peer::Label(..));
        RuleKinds {
            allows: flag_of(rule, allows),
            allows_internet: flag_of(rule, allows && is_internet),
            allows_any: allows && !rule.dry_run && *peer == Peer::Any && rule.target.ports == Ports::ALL,
            denies: !allows,
            enforces_denies: !allows && !rule.dry_run,
            is_enforced: !rule.dry_run,
            denies_peers: !allows && !rule.dry_run && (has_tags || matches!(peer, Peer::Prefix(_))),
            has_tags,
            has_domains: peer.is_domain(),
            denies_names: flag_of(rule, rule.denies_name()),
        }
    }

    /// Whether the rules close anything. Those in a dry run do not, and neither does an allowlist with `any`.
    pub(super) fn restrict(self) -> bool {
        self.enforces_denies || (self.allows.enforced && !self.allows_any)
    }

    pub(super) fn or(self, other: RuleKinds) -> RuleKinds {
        RuleKinds {
            allows: self.allows.zip(other.allows, |a, b| a || b),
            allows_internet: self.allows_internet.zip(other.allows_internet, |a, b| a || b),
            allows_any: self.allows_any || other.allows_any,
            denies: self.denies || other.denies,
            enforces_denies: self.enforces_denies || other.enforces_denies,
            is_enforced: self.is_enforced || other.is_enforced,
            denies_peers: self.denies_peers || other.denies_peers,
            has_tags: self.has_tags || other.has_tags,
            has_domains: self.has_domains || other.has_domains,
            denies_names: self.denies_names.zip(other.denies_names, |a, b| a || b),
        }
    }
}

/// A property of one rule, which counts among the enforced rules only if the rule is not a dry run.
fn flag_of(rule: &Rule, holds: bool) -> WithDryRun<bool> {
    WithDryRun { enforced: holds && !rule.dry_run, all: holds }
}

/// Each list is sorted by its keys.
#[derive(Debug, Default)]
pub(super) struct RuleIndex {
    pub(super) kinds: RuleKinds,
    scopes: Vec<(AddressScope, Clause)>,
    prefixes: Vec<(IpNet, Clause)>,
    /// Whether they are IPv4, and the lengths of `prefixes`, each once.
    prefix_lengths: Vec<(bool, u8)>,
    tags: Vec<(PeerTag, Clause)>,
    /// `*.example.org` has the key `.example.org`.
    domains: Vec<(Box<str>, Clause)>,
    /// The ports on which some name is denied, and whether that is a dry run. A blocklist has few different ones.
    pub(super) denied_name_ports: Vec<(Ports, bool)>,
    /// Each once. Only ingress rules have any.
    pub(super) scope_effects: Vec<ScopeEffect>,
}

impl RuleSet {
    /// `seed` keys the tags.
    pub fn new(seed: u64, subject: &Subject, mut rules: Vec<Rule>, is_pending: bool) -> RuleSet {
        work::count(rules.len());
        rules.sort_unstable();
        let digest = subject.digest();
        let ids: Box<[RuleId]> = rules.iter().map(|rule| rule.id(&digest)).collect();
        let egress = RuleIndex::new(seed, Direction::Egress, &ids, &rules);
        let ingress = RuleIndex::new(seed, Direction::Ingress, &ids, &rules);
        RuleSet { rules: rules.into(), ids, egress, ingress, is_pending }
    }

    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    pub fn with_ids(&self) -> impl Iterator<Item = (RuleId, &Rule)> {
        self.ids.iter().copied().zip(&self.rules)
    }

    pub fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// As [`EndpointPolicy::restricts`](super::EndpointPolicy::restricts), for these rules alone.
    pub fn restricts(&self, direction: Direction) -> bool {
        self.is_pending || self.index(direction).kinds.restrict()
    }

    pub(super) fn index(&self, direction: Direction) -> &RuleIndex {
        match direction {
            Direction::Egress => &self.egress,
            Direction::Ingress => &self.ingress,
        }
    }
}

impl RuleIndex {
    /// Indexes the rules of one direction. `ids` has the id of each rule.
    fn new(seed: u64, direction: Direction, ids: &[RuleId], rules: &[Rule]) -> RuleIndex {
        debug_assert_eq!(ids.len(), rules.len());
        let mut index = RuleIndex::default();
        for (id, rule) in ids.iter().zip(rules) {
            if rule.direction == direction {
                index.push(seed, *id, rule);
            }
        }

        // Sort the lists, because lookups are binary searches.
        index.scopes.sort_by_key(|(scope, _)| *scope);
        index.prefixes.sort_by_key(|(net, _)| *net);
        index.tags.sort_by_key(|(tag, _)| *tag);
        index.domains.sort_by(|a, b| a.0.cmp(&b.0));

        // An address is looked up once for each prefix length that is in use.
        index.prefix_lengths = index.prefixes.iter().map(|(net, _)| (net.addr().is_ipv4(), net.prefix_len())).collect();
        index.prefix_lengths.sort_unstable();
        index.prefix_lengths.dedup();
        index.prefix_lengths.shrink_to_fit();

        index.denied_name_ports.sort_unstable();
        index.denied_name_ports.dedup();

        index.scope_effects.sort_unstable();
        index.scope_effects.dedup();
        index.scope_effects.shrink_to_fit();
        index
    }

    /// Adds a firewall rule to this lookup index, in the list for its kind of peer. The caller must sort the lists
    /// before any lookup. `seed` is the seed for hashing a name or label into a tag.
    fn push(&mut self, seed: u64, id: RuleId, rule: &Rule) {
        // The index maps a peer to a clause, which has all other parts of the rule. `domain@subnet` means those of the
        // domain's addresses that are in the subnet, so it is indexed under its domain.
        let (peer, subnet) = match &rule.target.peer {
            Peer::DomainIn(domain, subnet) => (&**domain, Some(*subnet)),
            peer => (peer, None),
        };
        let clause = Clause { id, action: rule.action, ports: rule.target.ports, dry_run: rule.dry_run, subnet };

        // Note which kinds of rules exist, so that a lookup can skip the others.
        self.kinds = self.kinds.or(RuleKinds::of(rule));
        // On a port where some domain is denied, a server of unknown name could be that domain. Record the port, so
        // that a lookup refuses such a server unless a rule allows its address.
        if rule.denies_name() {
            self.denied_name_ports.push((clause.ports, clause.dry_run));
        }
        self.scope_effects.extend(ScopeEffect::of(rule));

        match peer {
            Peer::Host => self.scopes.push((AddressScope::Host, clause)),
            Peer::Any => self.scopes.push((AddressScope::Any, clause)),
            Peer::Internet => self.scopes.push((AddressScope::Internet, clause)),
            Peer::Private => self.scopes.push((AddressScope::Private, clause)),
            Peer::Prefix(net) => self.prefixes.push((*net, clause)),
            Peer::Domain(name) => self.domains.push((name.as_str().into(), clause)),
            Peer::Subdomains(name) => self.domains.push((format!(".{name}").into(), clause)),
            // Containers, services, networks and labels are looked up by their tags.
            peer => self.tags.extend(PeerTag::of(seed, peer).map(|tag| (tag, clause))),
        }
    }

    pub(super) fn of_scope(&self, scope: AddressScope) -> impl Iterator<Item = &Clause> {
        with_key(&self.scopes, move |key| key.cmp(&scope))
    }

    pub(super) fn of_address(&self, ip: IpAddr) -> impl Iterator<Item = &Clause> {
        let lengths = self.prefix_lengths.iter().filter(move |(ipv4, _)| *ipv4 == ip.is_ipv4());
        let nets = lengths.filter_map(move |(_, length)| Some(IpNet::new(ip, *length).ok()?.trunc()));
        nets.flat_map(|net| with_key(&self.prefixes, move |key| key.cmp(&net)))
    }

    pub(super) fn of_tag(&self, tag: PeerTag) -> impl Iterator<Item = &Clause> {
        with_key(&self.tags, move |key| key.cmp(&tag))
    }

    pub(super) fn of_domain<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Clause> {
        let parents = name.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| &name[at..]);
        let own = Some(name).filter(|name| !name.starts_with('.'));
        own.into_iter().chain(parents).flat_map(|name| with_key(&self.domains, move |key| (**key).cmp(name)))
    }
}

/// The clauses of a sorted list whose keys `compare` finds equal.
fn with_key<K>(list: &[(K, Clause)], compare: impl Fn(&K) -> std::cmp::Ordering) -> impl Iterator<Item = &Clause> {
    let first = list.partition_point(|(key, _)| compare(key).is_lt());
    list[first..].iter().take_while(move |(key, _)| compare(key).is_eq()).map(|(_, clause)| clause)
}
