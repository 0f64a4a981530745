//! All commands of a manifest, in an order that works.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Rule, RuleSpec, Subject};
use vxmesh_datapath::wire::vxlan::Vni;

use super::export::export;
use super::networks;
use super::rehearsal::Rehearsal;
use super::rule_rounds::{self, SubjectChange};
use super::rules::{self, WantedRules, find_subject};
use super::services::{FreePorts, ServiceChange, is_of_swarm};
use super::spec::{Manifest, ManifestOutcome, ManifestRefusal, ManifestRequest, ServiceSpec};
use super::step::ManifestStep;
use crate::compact::{CollectBTree, OrderBy};
use crate::node::{NodeState, RecordsCopy};
use crate::tables::{
    AddressAllocator, FIRST_VNI, Id, NetworkRecord, PeerNames, Refusal, Tables, check_list_lengths, listed,
};

/// The rehearsed commands of a manifest.
#[derive(Debug)]
pub struct ManifestPlan {
    /// Each with its object, as in [`ManifestRefusal::object`]. Carry them out only if there is no refusal.
    pub steps: Vec<(String, ManifestStep)>,
    pub outcome: ManifestOutcome,
}

/// When services and unused networks are pruned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PruneOrder {
    /// A run that fails half-way leaves the old ones.
    Last,
    /// For successors that need their ports, names or subnets.
    First,
}

impl ManifestPlan {
    /// Copies the records that [`ManifestPlan::rehearse`] needs, which takes too long for the daemon's lock.
    pub fn prepare(node: &NodeState, request: &ManifestRequest) -> Result<RecordsCopy, Refusal> {
        let Manifest { networks, services, rules } = &request.manifest;
        check_list_lengths([("networks", networks.len()), ("services", services.len()), ("subjects", rules.len())])?;
        node.check_not_removed()?;
        let of_services = services.values().flat_map(|service| &service.networks);
        let of_services: BTreeSet<String> = of_services.map(|name| name.to_ascii_lowercase()).into_set();
        Ok(node.copy_records(|network| {
            // A rule can name any container.
            !rules.is_empty() || of_services.contains(&network.name.to_ascii_lowercase()) || is_pruned(request, network)
        }))
    }

    /// Finds the commands for a request, and tries them on a copy of the records. If pruning last leads to refusals,
    /// the plan prunes first. `routes` are the destinations of the host's own routes.
    pub fn rehearse(now: Now, records: RecordsCopy, request: &ManifestRequest, routes: &[IpNet]) -> ManifestPlan {
        let spare = if request.prune { Some(records.clone()) } else { None };
        let plan = ManifestPlan::in_order(now, records, request, routes, PruneOrder::Last);
        match spare.filter(|_| !plan.outcome.refusals.is_empty()) {
            Some(records) => ManifestPlan::in_order(now, records, request, routes, PruneOrder::First),
            None => plan,
        }
    }

    /// Works out the steps that apply a manifest, by trying the whole request on a copy of the records: networks,
    /// services and rules. The result also lists what was refused.
    ///
    /// To prune is to remove what the manifest does not list. That usually comes last. `PruneOrder::First` is for new
    /// objects that need the ports, names or subnets of pruned ones.
    fn in_order(
        now: Now,
        records: RecordsCopy,
        request: &ManifestRequest,
        routes: &[IpNet],
        order: PruneOrder,
    ) -> ManifestPlan {
        let rehearsal = Rehearsal::new(records.into_scratch_node(now), now, routes);
        let mut planner = Planner::new(rehearsal, request);
        let before = export(planner.tables()).manifest;

        if order == PruneOrder::First {
            planner.prune_services();
            planner.prune_networks(|tables, network| tables.check_unused(network).is_ok());
        }
        planner.networks();
        planner.services();

        // Services are removed before the rules are resolved, but the steps that remove them come after the rules'.
        let first_removal = planner.steps.len();
        planner.prune_services();
        let removals = planner.steps.split_off(first_removal);
        let rules = planner.rules(&before);
        planner.steps.extend(removals);

        // After a refusal, prune no network: a service that could not leave one would be blamed twice.
        let is_sound = planner.refusals.is_empty();
        planner.prune_networks(|_, _| is_sound);

        planner.into_plan(before, rules)
    }

    /// Adds the warnings about the rules of labels. A scratch node knows only some of the containers with those.
    pub fn check_label_rules(&mut self, node: &NodeState) {
        for (text, specs) in &self.outcome.rules {
            if let Ok(subject @ Subject::Label(..)) = find_subject(&node.tables, text)
                && let Ok(rules) = node.resolve_rules(specs)
            {
                let mut warnings = node.warnings_on_rules(&subject, &rules);
                warnings.retain(|warning| !self.outcome.warnings.contains(warning));
                self.outcome.warnings.extend(warnings);
            }
        }
    }

    /// Adds the refusals that a scratch node cannot know: those because of other members.
    pub fn check_members(&mut self, node: &NodeState, now: Now) {
        for (object, step) in &self.steps {
            if let ManifestStep::ChangeRules(changes) = step {
                for change in changes {
                    if let Some(message) = rule_change_obstacle(node, change) {
                        let object = format!("rules of {}", change.subject);
                        self.outcome.refusals.push(ManifestRefusal { object, message });
                    }
                }
            } else if let Some(message) = step_obstacle(node, now, step) {
                self.outcome.refusals.push(ManifestRefusal { object: object.clone(), message });
            }
        }

        // A subject can be in several rounds.
        let mut seen = BTreeSet::new();
        self.outcome.refusals.retain(|refusal| seen.insert((refusal.object.clone(), refusal.message.clone())));
    }
}

/// Why other members stand in the way of a step for a network.
fn step_obstacle(node: &NodeState, now: Now, step: &ManifestStep) -> Option<String> {
    match step {
        ManifestStep::CreateNetwork(_, rules) if !rules.is_empty() => new_rule_obstacle(node),
        ManifestStep::RemoveNetwork(id) => {
            let (holder, endpoint) = node.machine.hidden_endpoints(now, id).next()?;
            let holder = node.machine.name_of(&holder);
            Some(format!(
                "it is in use by {} on host {holder}, which does not answer: keep the network for now",
                endpoint.name
            ))
        }
        _ => None,
    }
}

/// Why other members stand in the way of a change of rules.
fn rule_change_obstacle(node: &NodeState, change: &SubjectChange) -> Option<String> {
    let tables = &node.tables;
    if find_subject(tables, &change.subject).is_ok_and(|subject| tables.awaits_rules(&subject)) {
        return Some("some of them have not reached this host yet: try again".to_owned());
    }

    // Rules can always be removed.
    if change.add.is_empty() { None } else { new_rule_obstacle(node) }
}

fn new_rule_obstacle(node: &NodeState) -> Option<String> {
    node.check_can_add_rules().err().map(|refusal| refusal.to_string())
}

/// Whether the subject of rules is yet to be created.
fn is_new(subject: &str, before: &Manifest) -> bool {
    match subject.split_once(':').filter(|_| !subject.contains('=')) {
        Some(("service", name)) => !before.services.contains_key(name),
        Some((_, name)) => !before.networks.contains_key(name),
        None => false,
    }
}

fn is_pruned(request: &ManifestRequest, network: &NetworkRecord) -> bool {
    let is_own = network.allocator == AddressAllocator::Vxmesh && !network.belongs_to_one_dockerd();
    request.prune && is_own && !is_among(request.manifest.networks.keys(), &network.name)
}

fn is_pruned_subject(request: &ManifestRequest, tables: &Tables, subject: &Subject) -> bool {
    let Subject::Network(id) = subject else { return false };
    tables.get_network(id).is_some_and(|network| is_pruned(request, network))
}

/// Ignores case: a slip in a name is refused, and must not remove the object.
fn is_among<'a>(mut names: impl Iterator<Item = &'a String>, name: &str) -> bool {
    names.any(|other| other.eq_ignore_ascii_case(name))
}

struct Planner<'a> {
    rehearsal: Rehearsal<'a>,
    request: &'a ManifestRequest,
    steps: Vec<(String, ManifestStep)>,
    /// Of the subjects that exist already. They are not among the steps.
    rule_changes: Vec<SubjectChange>,
    refusals: Vec<ManifestRefusal>,
    warnings: Vec<String>,
    notes: Vec<String>,
}

impl<'a> Planner<'a> {
    fn new(rehearsal: Rehearsal<'a>, request: &'a ManifestRequest) -> Planner<'a> {
        Planner {
            rehearsal,
            request,
            steps: Vec::new(),
            rule_changes: Vec::new(),
            refusals: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// `before` is the export before the first step, and `rules` the result of [`Planner::rules`].
    fn into_plan(self, before: Manifest, rules: BTreeMap<String, Vec<RuleSpec>>) -> ManifestPlan {
        // What the scratch node has chosen for a new network does not hold: the real host chooses from its own
        // ranges, and avoids the routes of other hosts.
        let mut after = export(self.tables()).manifest;
        for (name, wanted) in &self.request.manifest.networks {
            if !before.networks.contains_key(name)
                && let Some(created) = after.networks.get_mut(name)
            {
                created.vni = wanted.vni;
                created.subnets = wanted.subnets.clone();
            }
        }

        // Rules go first where they can: a port that the same file publishes must not be open without them.
        let mut steps = Vec::new();
        for round in rule_rounds::rounds(self.rule_changes.iter()) {
            steps.push(("rules".to_owned(), ManifestStep::ChangeRules(round)));
        }
        steps.extend(self.steps);

        let Planner { refusals, warnings, notes, .. } = self;
        ManifestPlan { steps, outcome: ManifestOutcome { before, after, rules, refusals, warnings, notes } }
    }

    fn tables(&self) -> &Tables {
        &self.rehearsal.node.tables
    }

    /// Adds a step, if there is one and it works.
    fn attempt(&mut self, object: &str, step: Option<ManifestStep>) -> Result<(), Refusal> {
        if let Some(step) = step {
            self.rehearsal.attempt(&step)?;
            self.steps.push((object.to_owned(), step));
        }
        Ok(())
    }

    /// Adds a step, or its refusal.
    fn require(&mut self, object: String, step: Result<Option<ManifestStep>, Refusal>) {
        if let Err(refusal) = step.and_then(|step| self.attempt(&object, step)) {
            self.refusals.push(ManifestRefusal { object, message: refusal.to_string() });
        }
    }

    /// Whether an object's own refusal explains why others cannot use it.
    fn is_refused(&self, object: &str) -> bool {
        self.refusals.iter().any(|refusal| refusal.object.eq_ignore_ascii_case(object))
    }

    fn prune_services(&mut self) {
        let tables = self.tables();
        let request = self.request;
        let own = tables.services().filter(|service| request.prune && !is_of_swarm(tables, service));
        let gone = own.filter(|service| !is_among(request.manifest.services.keys(), &service.name));
        for (id, name) in gone.map(|service| (service.id, service.name.clone())).collect::<Vec<(Id, String)>>() {
            // Its containers stay, so its rules must go in their order.
            self.rule_changes.extend(WantedRules::default().change(self.tables(), &Subject::Service(id), true));
            self.require(format!("service {name}"), Ok(Some(ManifestStep::RemoveService(id))));
        }
    }

    fn prune_networks(&mut self, is_due: impl Fn(&Tables, &NetworkRecord) -> bool) {
        let tables = self.tables();
        let request = self.request;
        let gone = tables.networks().filter(|network| is_pruned(request, network) && is_due(tables, network));
        for (id, name) in gone.map(|network| (network.id, network.name.clone())).collect::<Vec<(Id, String)>>() {
            self.require(format!("network {name}"), Ok(Some(ManifestStep::RemoveNetwork(id))));
        }
    }

    /// Adds to the plan the steps that create or update the manifest's networks.
    ///
    /// A network that specifies no subnet or VNI gets a free one automatically. That must not be one which the manifest
    /// specifies for a network that is yet to be created.
    fn networks(&mut self) {
        let request = self.request;

        // Subnets are protected by the order: networks that specify theirs come first (`false` sorts first).
        let mut ordered: Vec<_> = request.manifest.networks.iter().collect();
        ordered.order_by_key(|(_, spec)| (spec.subnets.is_empty(), spec.vni.is_none()));

        // One order cannot protect the VNIs as well. So a network that precedes one with an explicit VNI does not get
        // its VNI automatically, but from those that the manifest does not mention.
        let last_with_explicit_vni = ordered.iter().rposition(|(_, spec)| spec.vni.is_some()).unwrap_or_default();
        let explicit_vnis: BTreeSet<u32> = ordered.iter().filter_map(|(_, spec)| spec.vni).map(Vni::get).into_set();
        let mut unmentioned_vnis =
            (FIRST_VNI..=Vni::MAX).filter(|vni| !explicit_vnis.contains(vni)).filter_map(Vni::new);

        for (index, (name, spec)) in ordered.into_iter().enumerate() {
            let precedes_explicit_vni = index < last_with_explicit_vni;
            let mut step = networks::step(self.tables(), name, spec, request.prune);
            if let Ok(Some(ManifestStep::CreateNetwork(new, _))) = &mut step
                && new.vni.is_none()
                && precedes_explicit_vni
            {
                new.vni = unmentioned_vnis.find(|vni| self.is_vni_free(*vni));
            }
            self.require(format!("network {name}"), step);
        }
    }

    fn is_vni_free(&self, vni: Vni) -> bool {
        self.tables().networks().all(|network| network.vni != vni)
    }

    /// Adds to the plan the steps that create or update the manifest's services. Each step is first tried on a copy of
    /// the state.
    fn services(&mut self) {
        let request = self.request;
        let mut free_ports = FreePorts::new(self.tables(), &request.manifest);
        let mut blocked = Vec::new();
        for (name, spec) in &request.manifest.services {
            // The network's error is recorded already, and one for the service would only repeat it.
            if spec.networks.iter().any(|network| self.failed_to_create_network(network)) {
                continue;
            }

            let object = format!("service {name}");
            let change = self
                .check_networks_outlive_pruning(spec)
                .and_then(|()| ServiceChange::new(self.tables(), (name, spec), request.prune, &mut free_ports));
            match change {
                Err(refusal) => self.refusals.push(ManifestRefusal { object, message: refusal.to_string() }),
                // A failure is no error yet: the service may take over a port or an alias that another still has.
                Ok(change) => {
                    let step = change.step(self.tables());
                    if self.attempt(&object, step).is_err() {
                        blocked.push((object, change));
                    }
                }
            }
        }
        self.retry_blocked_services(blocked);
    }

    /// Pruning removes the networks that the manifest does not list, so a service must not be on one of those.
    fn check_networks_outlive_pruning(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let request = self.request;
        if request.prune
            && let Some(name) = spec.networks.iter().find(|name| !is_among(request.manifest.networks.keys(), name))
        {
            let why = format!("its network {name:?} is not listed in the file and would be pruned: add it to the file");
            return Err(Refusal::Invalid(why));
        }
        Ok(())
    }

    /// Tries the failed changes of services again. First all give up the ports and aliases that they lose, so that two
    /// can swap them. What fails now is an error of the plan.
    fn retry_blocked_services(&mut self, mut blocked: Vec<(String, ServiceChange)>) {
        for (object, change) in &mut blocked {
            let step = change.release(self.tables());
            self.require(object.clone(), Ok(step));
        }
        for (object, change) in blocked {
            let step = change.step(self.tables());
            self.require(object, Ok(step));
        }
    }

    fn failed_to_create_network(&self, name: &str) -> bool {
        networks::named(self.tables(), name).is_none() && self.is_refused(&format!("network {name}"))
    }

    /// Plans the changes of rules. Comes last, since a word in a rule means what has that name by then. Returns the
    /// rules as an export spells them.
    fn rules(&mut self, before: &Manifest) -> BTreeMap<String, Vec<RuleSpec>> {
        let prune = self.request.prune;
        let wanted = self.wanted_rules();
        self.notes = self.rehearsal.node.notes_on_rules(wanted.values().flat_map(WantedRules::rules));

        let mut exported = BTreeMap::new();
        for (subject, rules) in wanted {
            let name = self.tables().subject_name(&subject);
            let kept = listed(rules.unwanted(self.tables(), &subject).map(Rule::to_string));
            if !prune && !kept.is_empty() {
                let warning =
                    format!("{name} differs from the file because it still has \"{kept}\": use --prune to remove");
                self.warnings.push(warning + " anything that is not in the file");
            }

            self.warnings.extend(self.rehearsal.node.warnings_on_rules(&subject, rules.rules()));

            if let Some(change) = rules.change(self.tables(), &subject, prune) {
                self.change_rules(change, before);
            }
            exported.insert(name, rules.rules().map(|rule| rules::spec(self.tables(), rule)).collect());
        }
        exported
    }

    /// The rules that each subject should have. With `prune`, a subject that the manifest lacks should have none.
    fn wanted_rules(&mut self) -> BTreeMap<Subject, WantedRules> {
        let request = self.request;
        let names = self.tables().peer_names();
        let mut wanted = BTreeMap::new();
        for (text, specs) in &request.manifest.rules {
            let read = self.read_rules(text, specs, &names, &mut wanted);
            // The subject `service:db` is the object `service db`.
            let object = text.replacen(':', " ", 1);
            if !self.is_refused(&object) {
                self.require(format!("rules of {text}"), read.map(|()| None));
            }
        }

        if request.prune {
            let tables = self.tables();
            for (subject, _) in tables.rule_sets() {
                if rules::is_exported(tables, subject) && !is_pruned_subject(request, tables, subject) {
                    wanted.entry(subject.clone()).or_default();
                }
            }
        }
        wanted
    }

    /// Adds the rules that the manifest has for one subject to `wanted`.
    fn read_rules(
        &self,
        subject: &str,
        specs: &[RuleSpec],
        names: &PeerNames,
        wanted: &mut BTreeMap<Subject, WantedRules>,
    ) -> Result<(), Refusal> {
        let tables = self.tables();
        let subject = find_subject(tables, subject)?;
        if is_pruned_subject(self.request, tables, &subject) {
            return Err(Refusal::Invalid(
                "the network is not listed in the file and would be pruned: add it to the file".to_owned(),
            ));
        }

        let old = tables.rules_of(&subject);
        let rules = wanted.entry(subject.clone()).or_default();
        for spec in specs {
            rules.add(spec, old, names)?;
        }
        Ok(())
    }

    /// Tries a change of one subject's rules on a copy of the state, and adds it, or its refusal, to the manifest's
    /// plan. `before` is the state before the manifest. The changes of subjects that exist there are collected in
    /// `rule_changes`. Those of new subjects go with or after their creation.
    fn change_rules(&mut self, change: SubjectChange, before: &Manifest) {
        let object = format!("rules of {}", change.subject);
        let step = ManifestStep::ChangeRules(vec![change.clone()]);
        if let Err(refusal) = self.rehearsal.attempt(&step) {
            return self.require(object, Err(refusal));
        }
        if !is_new(&change.subject, before) {
            return self.rule_changes.push(change);
        }

        // A new network gets its rules with its creation, so that no container starts there before them.
        let network = change.subject.strip_prefix("network:");
        let creation = self.steps.iter_mut().take_while(|_| network.is_some()).find_map(|(_, step)| match step {
            ManifestStep::CreateNetwork(new, specs) if network == Some(&new.name) => Some(specs),
            _ => None,
        });
        match creation {
            Some(specs) => *specs = change.add.iter().map(RuleSpec::from).collect(),
            // New services have no containers, so one change can have the rules of all.
            None => match self.steps.last_mut() {
                Some((object, ManifestStep::ChangeRules(changes))) => {
                    "rules".clone_into(object);
                    changes.push(change);
                }
                _ => self.steps.push((object, step)),
            },
        }
    }
}
