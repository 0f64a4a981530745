//! Keeps the rules that commands have given to a network of Compose, from `compose down` to the next `compose up`.
//!
//! They are entries of the cluster, because any host may create the network again.
//!
//! The rules that open the host return only to a project in the same directory. Compose tells that only on its
//! containers, so these rules stay kept until the first one from that directory is described.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Direction, Rule, Subject};

use super::NodeState;
use super::allowlist::{empty_allowlist, is_allowlist, opens_host};
use super::compose_table::ComposeMember;
use super::declared_rules::rule_spelling;
use super::edits::ids_like;
use super::given_settings::hash;
use super::parked_rules::split_into_pages;
use crate::cluster::entry::{EntryKey, ExtensionKey, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::compact::CollectBTree;
use crate::tables::{COMPOSE_PROJECT_LABEL, Id, NetworkRecord, Refusal};

/// Every host stores them, and a CI runner may use a new project name for each job.
pub(super) const MAX_KEPT_NETWORKS: usize = 256;

/// A part of one network's rules. The extension has no owner. Its id begins as the [`kept_id`], and ends in the
/// page's number.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeptRulesPage {
    origin: NetworkOrigin,
    page_count: u32,
    rules: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkOrigin {
    pub(super) name: String,
    /// Rises with each network that is kept.
    sequence: u64,
    /// A hash of the project's directory, if the host that has removed the network has run its containers.
    working_dir: Option<u64>,
    /// The network that has got the other rules back.
    successor: Option<Id>,
}

impl ExtensionContent for KeptRulesPage {
    const KIND: u16 = 36;
}

/// What all pages of a removed network say.
#[derive(Debug, Default)]
pub(super) struct KeptNetwork {
    pub(super) origin: NetworkOrigin,
    pub(super) rules: BTreeSet<String>,
    /// Whether some pages have not reached this host.
    is_incomplete: bool,
}

impl NodeState {
    /// Keeps the rules by command of a network that is about to be removed, if it is Compose's. Fails if this host
    /// lacks some.
    pub(super) fn keep_network_rules(&mut self, now: Now, network: &NetworkRecord) -> Result<(), Refusal> {
        let Some(project) = network.labels.get(COMPOSE_PROJECT_LABEL) else { return Ok(()) };
        let subject = Subject::Network(network.id);
        if self.tables.awaits_rules(&subject) {
            return Err(rules_missing(&network.name));
        }

        let declared = self.declared_rules(network);
        let by_command = self.tables.rules_of(&subject).iter();
        let by_command = by_command.filter(|rule| !declared.contains(&rule_spelling(&rule.enforced())));
        let mut rules = by_command.map(Rule::to_string).into_set();
        if rules.is_empty() {
            return Ok(());
        }

        let id = kept_id(project, &network.name);
        let mut kept = self.kept_networks();
        let origin = NetworkOrigin {
            name: network.name.clone(),
            sequence: kept.values().map(|it| it.origin.sequence.saturating_add(1)).max().unwrap_or_default(),
            working_dir: self.compose.working_dir_of(project).map(hash),
            successor: None,
        };

        // This network may not have got all earlier rules, as when a host of 0.10 has created it. Those of another
        // directory must not become this one's.
        let earlier = kept.remove(&id).filter(|earlier| earlier.origin.working_dir == origin.working_dir);
        rules.extend(earlier.unwrap_or_default().rules);
        self.write_kept_network(now, id, KeptNetwork { origin, rules, is_incomplete: false });

        let newest_first = kept.iter().map(|(id, it)| (it.origin.sequence, *id)).into_set().into_iter().rev();
        for (_, id) in newest_first.skip(MAX_KEPT_NETWORKS - 1) {
            self.write_kept_network(now, id, KeptNetwork::default());
        }
        Ok(())
    }

    /// Whether rules are kept for the network `name` of a Compose project.
    pub fn has_kept_network_rules(&self, project: &str, name: &str) -> bool {
        !self.read_kept_networks(ids_like(kept_id(project, name))).is_empty()
    }

    /// Gives `network` the rules that are kept for the network `name` of a Compose project, except for those that open
    /// the host.
    pub fn return_network_rules(&mut self, now: Now, network: Id, project: &str, name: &str) -> Result<(), Refusal> {
        let id = kept_id(project, name);
        let kept = self.read_kept_networks(ids_like(id)).remove(&id);
        let Some(mut kept) = kept.filter(|kept| kept.origin.successor != Some(network)) else { return Ok(()) };

        let subject = Subject::Network(network);
        let (withheld, mut rules): (Vec<Rule>, Vec<Rule>) =
            self.rules_to_return(&kept, &subject)?.into_iter().partition(opens_host);
        let in_force = rules.iter().chain(self.tables.rules_of(&subject));
        if is_allowlist(&withheld, Direction::Egress) && !is_allowlist(in_force, Direction::Egress) {
            rules.push(empty_allowlist(Direction::Egress));
        }
        self.change_rules(now, &subject, &rules, &[])?;

        kept.origin.successor = Some(network);
        kept.rules = withheld.iter().map(Rule::to_string).into_set();
        self.write_kept_network(now, id, kept);
        Ok(())
    }

    /// Gives `network` the rest of its kept rules, if its new container `member` is from the directory that had them.
    pub fn return_host_rules(&mut self, now: Now, network: Id, member: &ComposeMember) -> Result<(), Refusal> {
        let Some((id, kept)) = self.withheld_from(network) else { return Ok(()) };
        let is_same_project = id == kept_id(&member.project, &kept.origin.name);
        if !is_same_project || kept.origin.working_dir != Some(hash(&member.working_dir)) {
            return Ok(());
        }

        let subject = Subject::Network(network);
        let rules = self.rules_to_return(&kept, &subject)?;
        let stand_in = is_allowlist(&rules, Direction::Egress).then(|| empty_allowlist(Direction::Egress));
        self.change_rules(now, &subject, &rules, stand_in.as_slice())?;
        self.write_kept_network(now, id, KeptNetwork::default());
        Ok(())
    }

    /// Whether a new container on `network` may bring it rules that open the host.
    pub fn awaits_host_rules(&self, network: Id) -> bool {
        self.withheld_from(network).is_some()
    }

    /// The notes of `status` on networks in use that have not got their `host` rules back.
    pub(super) fn withheld_network_notes(&self) -> Vec<String> {
        let successors = self.kept_networks().into_values().filter_map(|kept| kept.origin.successor);
        let in_use = successors.filter(|id| self.tables.endpoints_of(id).next().is_some());
        let notes = in_use.filter_map(|id| self.tables.get_network(&id)).map(|NetworkRecord { name, .. }| {
            format!(
                "network {name} has not got back the rules that open the host, because no container has started from \
                 the directory that its Compose project had: see `vxmesh policy ls network:{name}`, add those that it \
                 needs, and remove the kept ones by their ids"
            )
        });
        notes.collect()
    }

    /// The rules that are still kept after `network` has got the others, with their [`kept_id`].
    fn withheld_from(&self, network: Id) -> Option<(Id, KeptNetwork)> {
        self.kept_networks().into_iter().find(|(_, kept)| kept.origin.successor == Some(network))
    }

    /// Those of the `kept` rules that `subject` lacks. A kept dry run must not replace the enforced rule of an option.
    fn rules_to_return(&self, kept: &KeptNetwork, subject: &Subject) -> Result<Vec<Rule>, Refusal> {
        if kept.is_incomplete {
            return Err(rules_missing(&kept.origin.name));
        }

        let own = self.tables.rules_of(subject).iter().map(rule_spelling).into_set();
        let rules = kept.rules.iter().map(|text| text.parse().map_err(Refusal::Invalid));
        let mut rules = rules.collect::<Result<Vec<Rule>, _>>()?;
        rules.retain(|rule| !own.contains(&rule_spelling(&rule.enforced())));
        Ok(rules)
    }

    /// All removed networks that have rules, by their [`kept_id`].
    pub(super) fn kept_networks(&self) -> BTreeMap<Id, KeptNetwork> {
        self.read_kept_networks([Id::FIRST, Id::LAST])
    }

    fn read_kept_networks(&self, ids: [Id; 2]) -> BTreeMap<Id, KeptNetwork> {
        let mut pages = BTreeMap::<Id, Vec<KeptRulesPage>>::new();
        for (id, page) in self.kept_pages(ids) {
            pages.entry(ids_like(id)[0]).or_default().push(page);
        }

        let networks = pages.into_iter().map(|(id, pages)| {
            let is_incomplete = pages.iter().any(|page| page.page_count as usize > pages.len());
            let origin = pages[0].origin.clone();
            let rules = pages.into_iter().flat_map(|page| page.rules).into_set();
            (id, KeptNetwork { origin, rules, is_incomplete })
        });
        networks.into_map()
    }

    fn kept_pages(&self, ids: [Id; 2]) -> Vec<(Id, KeptRulesPage)> {
        let [first, last] = ids.map(|id| extensions::key::<KeptRulesPage>(None, Realm::Cluster, id));
        let pages = self.machine.replica().contents::<Vec<u8>>(first..=last).filter_map(|(key, bytes)| match key {
            EntryKey::Extension(ExtensionKey { id, .. }) => Some((id, extensions::read(bytes)?)),
            _ => None,
        });
        pages.collect()
    }

    /// Replaces the pages of a network. One without rules has none.
    pub(super) fn write_kept_network(&mut self, now: Now, mut id: Id, kept: KeptNetwork) {
        let mut unused = self.kept_pages(ids_like(id)).into_iter().map(|(id, _)| id).into_set();
        let pages = split_into_pages(kept.rules);
        let page_count = pages.len() as u32;

        for (number, rules) in (0..=u8::MAX).zip(pages) {
            id.0[31] = number;
            unused.remove(&id);
            let page = KeptRulesPage { origin: kept.origin.clone(), page_count, rules };
            self.machine.write_addition(now, (None, Realm::Cluster, id), Some(page));
        }
        for id in unused {
            self.machine.write_addition(now, (None, Realm::Cluster, id), None::<KeptRulesPage>);
        }
    }
}

/// Stands for a project's network in the keys of entries, so the hashed text is frozen.
fn kept_id(project: &str, name: &str) -> Id {
    ids_like(Id(Blake2s256::digest(format!("{name} {project}")).into()))[0]
}

fn rules_missing(name: &str) -> Refusal {
    Refusal::Conflict(format!(
        "the rules for network {name} have not reached this host yet: try again, or drop them with `vxmesh policy rm \
         network:{name} --all`"
    ))
}
