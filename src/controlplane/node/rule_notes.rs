//! What people should know after a command has given or dropped rules. All commands say it in these words.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vxmesh_datapath::core::policy::{Action, Direction, HOST_WORD, Peer, Ports, Rule, RuleSet, Subject, Target};

use super::NodeState;
use super::allowlist::is_allowlist;
use crate::compact::CollectBTree;
use crate::tables::{EndpointRecord, Published, listed};

const DIRECTION_VERBS: [(Direction, &str); 2] = [(Direction::Egress, "open"), (Direction::Ingress, "accept")];

/// The rules before a change, each subject's with its name: a removed service has none afterwards.
#[derive(Debug)]
pub struct RulesSnapshot(BTreeMap<Subject, (String, Arc<RuleSet>)>);

impl NodeState {
    pub fn rules_snapshot(&self) -> RulesSnapshot {
        let mut sets = BTreeMap::new();
        for (subject, set) in self.tables.shared_rule_sets() {
            sets.insert(subject.clone(), (self.tables.subject_name(subject), set.clone()));
        }
        RulesSnapshot(sets)
    }

    /// Returns notes for the user about rules that do less than they seem to: those with an unknown name or label, and
    /// dry runs. A mistyped name would otherwise look like a rule that works.
    pub fn notes_on_rules<'a>(&self, rules: impl IntoIterator<Item = &'a Rule>) -> Vec<String> {
        // The cluster's names are collected only if a rule has a name to look up.
        let mut names = None;
        let mut unknown = BTreeSet::new();
        let mut has_dry_run = false;
        let mut labels = BTreeSet::new();
        for Rule { target, dry_run, .. } in rules {
            has_dry_run |= dry_run;
            let peer = &target.peer;
            if matches!(peer, Peer::Label(..)) {
                labels.insert(target);
            }
            if peer.is_named() && names.get_or_insert_with(|| self.peer_names()).is_unknown(peer) {
                unknown.insert(Peer::to_string(peer));
            }
        }

        let mut notes = Vec::new();
        if !unknown.is_empty() {
            let hint = match (unknown.contains("all"), unknown.contains(HOST_WORD)) {
                (true, _) => "; to match everything, use any",
                (_, true) => "; for the container's own host, use host:PORT or host:self",
                _ => "",
            };
            let unknown = listed(unknown);
            notes.push(format!(
                "nothing is named {unknown} yet: the rule will apply to anything that is later given that name{hint}"
            ));
        }
        notes.extend(self.notes_on_label_targets(&labels));
        if has_dry_run {
            let note =
                "a dry run does not refuse any traffic: `vxmesh flows` and `vxmesh events` show what would be refused";
            notes.push(note.to_owned());
        }
        notes
    }

    /// Names the labels that no container has, and those whose end was read as a port: `image=redis:7`.
    fn notes_on_label_targets(&self, targets: &BTreeSet<&Target>) -> Vec<String> {
        if targets.is_empty() {
            return Vec::new();
        }
        let of_endpoints = self.tables.endpoints().filter_map(|endpoint| self.tables.labels_of(&endpoint.id));
        let known: BTreeSet<String> = of_endpoints.flatten().map(|(key, value)| format!("{key}={value}")).into_set();

        let mut notes = Vec::new();
        let mut unknown = BTreeSet::new();
        for target in targets {
            let label = Peer::to_string(&target.peer);
            let whole = Target::to_string(target);
            if whole != label && known.contains(&whole) {
                notes.push(format!(
                    "{whole} is interpreted as the label {label} followed by a port: to match the label {whole}, use \
                     {whole}:1-65535"
                ));
            } else if !known.contains(&label) {
                unknown.insert(label);
            }
        }

        if !unknown.is_empty() {
            notes.push(format!("no container has the label {} yet", listed(unknown)));
        }
        notes
    }

    /// Warns of those rules of `subject` that miss their aim: ingress rules that name a published port instead of the
    /// container's, and a `deny` of only some of a container's addresses.
    pub fn warnings_on_rules<'a>(&self, subject: &Subject, rules: impl IntoIterator<Item = &'a Rule>) -> Vec<String> {
        let rules: Vec<&Rule> = rules.into_iter().collect();
        let ingress = rules.iter().filter(|rule| rule.direction == Direction::Ingress);
        let mut warnings = self.warnings_on_ingress_ports(subject, ingress.map(|rule| rule.target.ports).collect());
        warnings.extend(self.warnings_on_other_family(subject, &rules));
        warnings
    }

    /// With `2283:80`, a rule for port 2283 looks as if it covered the clients, but they arrive at port 80. Returns a
    /// warning for each of `named` that has only the outer side of such a mapping.
    pub fn warnings_on_ingress_ports(&self, subject: &Subject, mut named: Vec<Ports>) -> Vec<String> {
        named.retain(|ports| ports.range.is_some());
        named.sort_unstable();
        named.dedup();
        if named.is_empty() {
            return Vec::new();
        }

        let mut mappings = self.ports_published_for(subject);
        let container_ports = mappings.iter().map(|port| (port.protocol, Some(port.target))).into_set();
        mappings.retain(|port| !container_ports.contains(&(port.protocol, port.published)));

        let mut warnings = BTreeSet::new();
        for ports in named {
            let missed = mappings.iter().find(|port| {
                let protocol = port.protocol.number();
                port.published.is_some_and(|outer| ports.contains(protocol, outer))
                    && !ports.contains(protocol, port.target)
            });
            if let Some(Published { published: Some(outer), target, .. }) = missed {
                warnings.insert(format!(
                    "{outer} is a published port of {}, but ingress rules match the container's port: use port \
                     {target}",
                    self.tables.subject_name(subject)
                ));
            }
        }
        warnings.into_iter().collect()
    }

    /// The published ports that lead to a subject's containers, including those of services without backends.
    fn ports_published_for<'a>(&'a self, subject: &'a Subject) -> Vec<&'a Published> {
        let endpoints = self.endpoints_obeying(subject);
        let joined = endpoints.iter().filter_map(|endpoint| Some(endpoint.service.as_ref()?.service)).into_set();
        let services = self.tables.services().filter(|service| match subject {
            Subject::Service(id) => service.id == *id,
            Subject::Network(id) => service.is_on(id),
            Subject::Endpoint(_) | Subject::Label(..) => joined.contains(&service.id),
        });

        let of_endpoints = endpoints.into_iter().flat_map(|endpoint| &endpoint.published);
        services.flat_map(|service| &service.published).chain(of_endpoints).collect()
    }

    /// Says what has been closed and opened since the snapshot.
    pub fn rule_difference(&self, before: &RulesSnapshot) -> Vec<String> {
        let mut notes = BTreeSet::new();
        for (subject, set) in self.tables.rule_sets() {
            let old = before.0.get(subject).map_or(&[][..], |(_, old)| old.rules());
            for (direction, verb) in DIRECTION_VERBS {
                if is_allowlist(set.rules(), direction) && !is_allowlist(old, direction) {
                    let name = self.tables.subject_name(subject);
                    notes.insert(format!("{name} may now {verb} only the connections that a rule allows"));
                }
            }

            if denies_any_name(set.rules()) && !denies_any_name(old) {
                let name = self.tables.subject_name(subject);
                notes.insert(format!(
                    "{name} can now connect to an external address only if it looked up the address in DNS, or if a \
                     rule allows it"
                ));
            }

            if old.is_empty() && matches!(subject, Subject::Label(..)) && self.endpoints_obeying(subject).is_empty() {
                notes.insert(format!("no container has the label {} yet", self.tables.subject_name(subject)));
            }
        }
        notes.into_iter().chain(self.opened_since(before)).collect()
    }

    /// Returns a note for each way in which the rules have become more open since `before`: a subject has lost its last
    /// `allow` in one direction, or a `deny`.
    pub fn opened_since(&self, before: &RulesSnapshot) -> Vec<String> {
        let mut notes = BTreeSet::new();
        for (subject, (name, old)) in &before.0 {
            let old = old.rules();
            let new = self.tables.rules_of(subject);
            if old == new {
                continue;
            }

            // The rules of a deleted subject go with it, which opens nothing.
            let endpoints = self.endpoints_obeying(subject);
            if endpoints.is_empty() && !self.can_get_containers(subject) {
                continue;
            }

            for (direction, verb) in DIRECTION_VERBS {
                if is_allowlist(old, direction) && !is_allowlist(new, direction) {
                    let outcome = self.without_allowlist(&endpoints, direction, verb);
                    notes.insert(format!("{name} has no allow rules left, {outcome}"));
                }
            }

            let denies = old.iter().filter(|rule| rule.action == Action::Deny && !rule.dry_run);
            let lost = listed(denies.filter(|rule| new.binary_search(rule).is_err()).map(Rule::to_string));
            if !lost.is_empty() {
                notes.insert(format!(
                    "{name} no longer has the rule \"{lost}\", so matching traffic is now allowed unless another rule \
                     blocks it"
                ));
            }
        }
        notes.into_iter().collect()
    }

    fn can_get_containers(&self, subject: &Subject) -> bool {
        match subject {
            Subject::Endpoint(_) => false,
            Subject::Service(id) => self.tables.get_service(id).is_some(),
            Subject::Network(id) => self.tables.get_network(id).is_some(),
            Subject::Label(..) => true,
        }
    }

    /// What becomes of the endpoints of a subject that has lost its last allow rule.
    fn without_allowlist(&self, endpoints: &[&EndpointRecord], direction: Direction, verb: &str) -> String {
        let mut open = BTreeSet::new();
        let mut closing = BTreeSet::new();
        for endpoint in endpoints {
            let sets = self.tables.rule_sets_of(endpoint).filter(|(_, set)| is_allowlist(set.rules(), direction));
            let subjects: Vec<String> = sets.map(|(subject, _)| self.tables.subject_name(subject)).collect();
            if subjects.is_empty() {
                open.insert(&endpoint.name);
            }
            closing.extend(subjects);
        }

        match (closing.is_empty(), open.is_empty()) {
            (true, _) => format!("so it is open again: it may {verb} any connection that is not denied"),
            (false, true) => format!("but the allow rules of {} still apply", listed(closing)),
            (false, false) => {
                format!("so it is partly open again: {} may {verb} any connection that is not denied", listed(open))
            }
        }
    }
}

fn denies_any_name(rules: &[Rule]) -> bool {
    rules.iter().any(|rule| rule.denies_name() && !rule.dry_run)
}
