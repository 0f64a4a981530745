//! Rules and labels in the tables: their changes, and their lookups.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::plan::{EgressDenyList, hides_client};
use vxmesh_datapath::core::policy::{
    Action, Attempt, Direction, EndpointPolicy, Labels, LanSubnets, Neighborhood, Peer, PeerPlace, PeerTag,
    PolicyVerdict, Rule, RuleId, RuleSet, Subject,
};
use vxmesh_datapath::wire::mac::Mac;

use super::lookups::LookupChange;
use super::policy_plan::service_tags;
use super::policy_state::endpoint_tags;
use super::{EndpointLocation, EndpointRecord, Id, NetworkRecord, ServiceMembership, Tables};

static NO_LAN: LanSubnets = LanSubnets(Vec::new());

impl Tables {
    /// Replaces an endpoint's own rules, each in the form `allow db:5432`. For benchmarks, which have no cluster.
    ///
    /// # Errors
    /// Why a rule cannot be read.
    pub fn put_endpoint_rules(&mut self, endpoint: Id, rules: &[String]) -> Result<bool, String> {
        let rules = rules.iter().map(|rule| rule.parse()).collect::<Result<_, _>>()?;
        Ok(self.put_rule_set(Subject::Endpoint(endpoint), rules, false))
    }

    /// Replaces the rules of a subject. `is_pending` says that it has further ones. Returns whether they have changed.
    pub(crate) fn put_rule_set(&mut self, subject: Subject, mut rules: Vec<Rule>, is_pending: bool) -> bool {
        rules.sort_unstable();
        if self.rules_of(&subject) == rules && self.awaits_rules(&subject) == is_pending {
            return false;
        }

        self.note_policy_change();
        match &subject {
            Subject::Endpoint(id) => self.mark_policy_stale(*id),
            _ => self.policy.stale.extend(self.ports.keys()),
        }

        if rules.is_empty() && !is_pending {
            self.policy.sets.remove(&subject);
        } else {
            let set = RuleSet::new(self.seed, &subject, rules, is_pending);
            self.policy.sets.insert(subject, Arc::new(set));
        }
        true
    }

    /// Replaces the labels of an endpoint. They go with its record. Returns whether they have changed.
    pub(crate) fn put_labels(&mut self, id: Id, labels: Labels) -> bool {
        if self.labels_of(&id).map_or(labels.is_empty(), |known| *known == labels) {
            return false;
        }

        // An endpoint's tags are made from its labels, so the old ones go before these change.
        let endpoint = self.endpoints.get(&id);
        if let Some(endpoint) = endpoint {
            self.policy.change_tags(self.seed, LookupChange::Remove, endpoint);
        }
        match labels.is_empty() {
            true => self.policy.labels.remove(&id),
            false => self.policy.labels.insert(id, labels),
        }
        if let Some(endpoint) = endpoint {
            self.policy.change_tags(self.seed, LookupChange::Add, endpoint);
            self.cache.touch_network(&endpoint.network);
        }

        if self.has_label_rules() {
            self.note_policy_change();
        }
        self.mark_policy_stale(id);
        true
    }

    /// Records whether another host's endpoint may have come with rules that this host lacks. Returns whether that has
    /// changed.
    pub(crate) fn set_lacks_first_rules(&mut self, id: Id, lacks: bool) -> bool {
        let endpoints = &mut self.policy.without_first_rules;
        let has_changed = if lacks { endpoints.insert(id) } else { endpoints.remove(&id) };
        if has_changed {
            self.note_policy_change();
        }
        has_changed
    }

    /// Rules also decide in which address families published ports are open.
    fn note_policy_change(&mut self) {
        self.policy.has_changed = true;
        self.published_version += 1;
    }

    pub(crate) fn lacks_any_first_rules(&self) -> bool {
        !self.policy.without_first_rules.is_empty()
    }

    /// Keeps the rules that an endpoint gets from now on out of the plan, until [`Tables::end_deferral`]. Does nothing
    /// if it has rules already, since these must never stop applying.
    pub fn defer_first_rules(&mut self, id: Id) {
        if self.endpoints.get(&id).is_some_and(|endpoint| !self.has_rules(endpoint)) {
            self.policy.deferred.insert(id);
        }
    }

    /// Lets the next plan have an endpoint's rules.
    pub fn end_deferral(&mut self, id: Id) {
        self.policy.deferred.remove(&id);
        self.mark_policy_stale(id);
    }

    /// The endpoints of [`Tables::defer_first_rules`].
    pub fn deferred_endpoints(&self) -> impl Iterator<Item = Id> {
        self.policy.deferred.iter().copied()
    }

    /// Those of [`Tables::deferred_endpoints`] that have got rules meanwhile.
    pub fn endpoints_with_deferred_rules(&self) -> impl Iterator<Item = Id> {
        self.deferred_endpoints().filter(|id| self.endpoints.get(id).is_some_and(|endpoint| self.has_rules(endpoint)))
    }

    /// Has the next plan compile an endpoint's rules again, if it has a TAP here.
    fn mark_policy_stale(&mut self, endpoint: Id) {
        if self.ports.contains_key(&endpoint) {
            self.policy.stale.insert(endpoint);
        }
    }

    pub fn rule_sets(&self) -> impl Iterator<Item = (&Subject, &RuleSet)> {
        self.policy.sets.iter().map(|(subject, set)| (subject, &**set))
    }

    pub(crate) fn shared_rule_sets(&self) -> impl Iterator<Item = (&Subject, &Arc<RuleSet>)> {
        self.policy.sets.iter()
    }

    /// The sets that an endpoint obeys.
    pub fn rule_sets_of(&self, endpoint: &EndpointRecord) -> impl Iterator<Item = (&Subject, &RuleSet)> {
        self.policy.sets_of(endpoint).map(|(subject, set)| (subject, &**set))
    }

    pub fn rule_set(&self, subject: &Subject) -> Option<&RuleSet> {
        self.policy.sets.get(subject).map(|set| &**set)
    }

    /// Sorted.
    pub fn rules_of(&self, subject: &Subject) -> &[Rule] {
        self.rule_set(subject).map(RuleSet::rules).unwrap_or_default()
    }

    /// Whether a subject has rules that are not known here.
    pub fn awaits_rules(&self, subject: &Subject) -> bool {
        self.rule_set(subject).is_some_and(RuleSet::is_pending)
    }

    /// Whether a subject has a rule that is not a dry run. Rules that have not arrived yet count.
    pub fn has_enforced_rules(&self, subject: &Subject) -> bool {
        self.awaits_rules(subject) || self.rules_of(subject).iter().any(|rule| !rule.dry_run)
    }

    /// Whether an endpoint obeys any rules: its own, or those of its service, labels or network.
    pub fn has_rules(&self, endpoint: &EndpointRecord) -> bool {
        self.policy.sets_of(endpoint).next().is_some()
    }

    /// Whether an endpoint's rules close anything in a direction: see [`EndpointPolicy::restricts`].
    pub fn restricts(&self, endpoint: &EndpointRecord, direction: Direction) -> bool {
        self.compile_policy(endpoint).is_some_and(|policy| policy.restricts(direction))
    }

    /// Whether they do so in either direction.
    pub fn restricts_any(&self, endpoint: &EndpointRecord) -> bool {
        self.restricts(endpoint, Direction::Egress) || self.restricts(endpoint, Direction::Ingress)
    }

    /// Whether an endpoint's rules admit a container of which nothing is known, because it comes through a port that
    /// Docker has opened. It counts as the gateway, and as anybody whom a rule denies by name.
    pub fn admits_unknown_container(&self, endpoint: &EndpointRecord, protocol: u8, port: u16) -> bool {
        let denies_container = |rule: &Rule| {
            let is_container = matches!(rule.target.peer, Peer::Name(_) | Peer::Network(_) | Peer::Label(..));
            let is_enforced_deny = rule.action == Action::Deny && rule.direction == Direction::Ingress && !rule.dry_run;
            is_container && is_enforced_deny && rule.target.ports.contains(protocol, port)
        };
        let peer = Ipv4Addr::LOCALHOST.into();
        let as_gateway = Attempt { direction: Direction::Ingress, peer, mac: None, protocol, port, names: &[] };

        let mut rules = self.rule_sets_of(endpoint).flat_map(|(_, set)| set.rules());
        !rules.any(denies_container) && self.judge_outside_client(endpoint, &as_gateway).passes()
    }

    pub fn has_label_rules(&self) -> bool {
        self.policy.has_label_rules()
    }

    pub fn labels_of(&self, endpoint: &Id) -> Option<&Labels> {
        self.policy.labels.get(endpoint)
    }

    /// The rules of a local endpoint in the last plan.
    pub fn endpoint_policy(&self, endpoint: &Id) -> Option<Arc<EndpointPolicy>> {
        self.policy.compiled.get(endpoint).cloned()
    }

    /// The rules of any endpoint, also of another host's.
    pub fn compile_policy(&self, endpoint: &EndpointRecord) -> Option<EndpointPolicy> {
        self.policy.compile(endpoint)
    }

    pub fn find_rule(&self, id: RuleId) -> Option<(&Subject, &Rule)> {
        self.rule_sets().find_map(|(subject, set)| Some((subject, set.with_ids().find(|(own, _)| *own == id)?.1)))
    }

    /// A rule for people: `web: deny private`.
    pub fn describe_rule(&self, id: RuleId) -> Option<String> {
        let (subject, rule) = self.find_rule(id)?;
        let name = self.subject_name(subject);
        Some(format!("{}: {}", name.strip_prefix("container:").unwrap_or(&name), rule.enforced()))
    }

    /// A subject as people write it, with its kind: `service:db`.
    pub fn subject_name(&self, subject: &Subject) -> String {
        let (kind, id, name) = match subject {
            Subject::Endpoint(id) => ("container", id, self.endpoints.get(id).map(|endpoint| &endpoint.name)),
            Subject::Service(id) => ("service", id, self.services.get(id).map(|service| &service.name)),
            Subject::Network(id) => ("network", id, self.networks.get(id).map(|network| &network.name)),
            Subject::Label(key, value) => return format!("{key}={value}"),
        };
        format!("{kind}:{}", name.map_or(id.short(), String::clone))
    }

    /// The verdict that an endpoint's own host would give.
    pub fn judge(&self, endpoint: &EndpointRecord, attempt: &Attempt<'_>) -> PolicyVerdict {
        match self.compile_policy(endpoint) {
            Some(policy) => self.judge_by(&policy, endpoint, attempt),
            None => PolicyVerdict::Allow(None),
        }
    }

    /// The rules that an endpoint will have once it has got the rules `added`.
    pub(crate) fn compile_policy_with(
        &self,
        endpoint: &EndpointRecord,
        added: &Arc<RuleSet>,
    ) -> Option<EndpointPolicy> {
        let sets = self.policy.sets_of(endpoint).map(|(_, set)| set).chain([added]);
        EndpointPolicy::new(sets.cloned().collect())
    }

    /// Indexes rules of `subject` that need not be in the tables.
    pub(crate) fn index_rules(&self, subject: &Subject, rules: Vec<Rule>) -> Arc<RuleSet> {
        Arc::new(RuleSet::new(self.seed, subject, rules, false))
    }

    /// As [`Tables::judge`], for an endpoint with the rules `policy`.
    pub fn judge_by(&self, policy: &EndpointPolicy, endpoint: &EndpointRecord, attempt: &Attempt<'_>) -> PolicyVerdict {
        let Some(network) = self.network_of(endpoint) else { return PolicyVerdict::Allow(None) };

        let around = RecordedNeighborhood { tables: self, network, endpoint };
        match self.behind_published(attempt) {
            Some((target_network, to)) => {
                let behind = Attempt { peer: to.ip(), port: to.port(), names: &[], ..*attempt };
                let around_target = RecordedNeighborhood { tables: self, network: target_network, endpoint };
                policy.judge_published((attempt, &around), (&behind, &around_target))
            }
            None => policy.judge(attempt, &around),
        }
    }

    /// As [`Tables::judge`], for a client outside the endpoint's network, which comes through a published port. At a
    /// loopback or link-local address, it is judged as the gateway.
    ///
    /// Any other client of a family that the endpoint lacks is judged by its own address, because the port is open to
    /// it only if the rules admit that too: see [`Tables::port_closed_to_family`].
    pub fn judge_outside_client(&self, endpoint: &EndpointRecord, attempt: &Attempt<'_>) -> PolicyVerdict {
        match self.compile_policy(endpoint) {
            Some(policy) => self.judge_outside_client_by(&policy, endpoint, attempt),
            None => PolicyVerdict::Allow(None),
        }
    }

    /// As [`Tables::judge_outside_client`], for an endpoint with the rules `policy`.
    pub fn judge_outside_client_by(
        &self,
        policy: &EndpointPolicy,
        endpoint: &EndpointRecord,
        attempt: &Attempt<'_>,
    ) -> PolicyVerdict {
        let Some(network) = self.network_of(endpoint) else { return PolicyVerdict::Allow(None) };

        let client = attempt.peer;
        let server = match endpoint.addresses.iter().find(|ip| ip.is_ipv4() == client.is_ipv4()) {
            None if client.is_loopback() => endpoint.addresses.first(),
            of_same_family => of_same_family,
        };
        let pool = server.filter(|ip| hides_client(client, **ip)).and_then(|ip| network.pool_of(*ip));
        let seen = Attempt { peer: pool.map_or(client, |pool| pool.gateway), ..*attempt };
        policy.judge_stranger(&seen, &RecordedNeighborhood { tables: self, network, endpoint })
    }

    /// The address by which the cluster knows an endpoint's host.
    pub fn vtep_of_host(&self, endpoint: &EndpointRecord) -> IpAddr {
        match endpoint.holder {
            EndpointLocation::Here => self.underlay.vtep,
            EndpointLocation::Vtep(vtep) => vtep,
        }
    }

    /// This host's addresses, once one of its containers has egress.
    pub fn own_addresses(&self) -> &[IpAddr] {
        self.egress.as_ref().map_or(&[], |egress| &egress.rules.own)
    }

    /// This host's LANs, once one of its containers has egress.
    pub fn lan(&self) -> &LanSubnets {
        self.egress.as_ref().map_or(&NO_LAN, |egress| &egress.lan)
    }

    /// What this host keeps closed to its containers. Until the first of them has egress, only a part is known.
    pub fn egress_deny_list(&self) -> EgressDenyList {
        match &self.egress {
            Some(egress) => egress.rules.clone(),
            None => {
                EgressDenyList { subnets: self.subnets().to_vec(), own: vec![self.underlay.vtep], ..Default::default() }
            }
        }
    }

    /// Where an address is, as an endpoint's rules see it. `None` if the endpoint's network is gone.
    pub fn place_of(&self, endpoint: &EndpointRecord, ip: IpAddr) -> Option<PeerPlace> {
        let network = self.network_of(endpoint)?;
        Some(RecordedNeighborhood { tables: self, network, endpoint }.place(ip, None))
    }

    /// Where a container's connection to a host's published port leads.
    pub fn behind_published(&self, attempt: &Attempt<'_>) -> Option<(&NetworkRecord, SocketAddr)> {
        let egress = self.egress.as_ref().filter(|_| attempt.direction == Direction::Egress)?;
        let target = egress.binding(SocketAddr::new(attempt.peer, attempt.port), attempt.protocol)?;
        Some((self.networks().find(|network| network.vni == target.vni)?, target.to))
    }
}

impl EndpointRecord {
    /// Stands for a container without labels that will be attached to `network`, so that its rules can be asked.
    pub fn newcomer(network: &NetworkRecord, name: &str, service: Option<Id>) -> EndpointRecord {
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
            marks: Default::default(),
        }
    }

    /// Whether it was made by [`EndpointRecord::newcomer`].
    pub fn is_newcomer(&self) -> bool {
        self.id == Id::FIRST
    }
}

/// Whether `ip` is the link-local address of the neighbor with this MAC.
fn is_link_local_of(mac: Option<Mac>, ip: IpAddr) -> bool {
    mac.is_some_and(|mac| ip == mac.link_local())
}

struct RecordedNeighborhood<'a> {
    tables: &'a Tables,
    network: &'a NetworkRecord,
    /// Whose rules are asked.
    endpoint: &'a EndpointRecord,
}

impl Neighborhood for RecordedNeighborhood<'_> {
    fn place(&self, ip: IpAddr, mac: Option<Mac>) -> PeerPlace {
        let tables = self.tables;
        let is_here = ip == tables.underlay.vtep || tables.own_addresses().contains(&ip);
        let is_own =
            ip == tables.vtep_of_host(self.endpoint) || is_here && self.endpoint.holder == EndpointLocation::Here;
        match self.network.pool_of(ip) {
            Some(pool) if pool.gateway == ip => PeerPlace::Gateway,
            Some(_) => PeerPlace::Inside,
            None if is_link_local_of(mac, ip) => PeerPlace::Inside,
            None if is_own => PeerPlace::OwnHost,
            None if is_here || tables.egress.as_ref().is_some_and(|e| e.hosts.contains(&ip)) => PeerPlace::Host,
            None => PeerPlace::Outside,
        }
    }

    fn is_internet(&self, ip: IpAddr) -> bool {
        match self.endpoint.holder {
            EndpointLocation::Here => self.tables.lan().is_internet(ip),
            EndpointLocation::Vtep(vtep) => self.tables.remote_lans.get(&vtep).unwrap_or(&NO_LAN).is_internet(ip),
        }
    }

    fn visit_tags(&self, ip: IpAddr, mac: Option<Mac>, mut visit: impl FnMut(PeerTag)) {
        let tables = self.tables;
        let network = &self.network.id;
        let seed = self.tables.seed;
        let is_link_local = is_link_local_of(mac, ip);
        let endpoint = match is_link_local {
            true => tables.endpoints_of(network).find(|endpoint| Some(endpoint.mac) == mac),
            false => tables.endpoint_at(network, ip),
        };
        let service = match endpoint {
            Some(endpoint) => endpoint.service.as_ref().and_then(|membership| tables.get_service(&membership.service)),
            None => tables.vip_holders(network).get(&ip).copied(),
        };

        if let Some(endpoint) = endpoint {
            for tag in endpoint_tags(seed, endpoint, tables.labels_of(&endpoint.id)).own {
                visit(tag);
            }
        }
        if let Some(service) = service {
            for tag in service_tags(seed, service, network) {
                visit(tag);
            }
        }
        if is_link_local || self.network.pool_of(ip).is_some() {
            for name in self.network.names_in_rules() {
                visit(PeerTag::network(seed, name));
            }
        }
    }

    fn backends(&self, ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        let service = self.tables.vip_holders(&self.network.id).get(&ip).copied();
        let backends = service.into_iter().flat_map(|service| self.tables.backends_on(&service.id, self.network.id));
        backends.filter_map(move |e| e.addresses.iter().copied().find(|own| own.is_ipv4() == ip.is_ipv4()))
    }
}
