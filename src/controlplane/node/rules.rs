//! Commands for rules.

use std::collections::BTreeMap;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Peer, Rule, RuleSpec, Subject, Target, parse_rule_targets};

use super::rule_entries::{MAX_SUBJECT_RULES, RulesKey, StoredRules, write_rules};
use super::rule_follower::RuleChange;
use super::{NodeState, records};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::compact::CollectBTree;
use crate::tables::Refusal;

impl NodeState {
    /// Fails if this host has been removed, or a running member might not enforce a new rule.
    pub fn check_can_add_rules(&self) -> Result<(), Refusal> {
        self.check_not_removed()?;
        self.machine.check_members_enforce_rules().map_err(Refusal::Conflict)
    }

    /// Reads rules as people write them. A name that nothing has yet is fine: its container may come later.
    pub fn resolve_rules(&self, specs: &[RuleSpec]) -> Result<Vec<Rule>, Refusal> {
        self.resolve_rules_with_names(specs, &[])
    }

    /// As [`NodeState::resolve_rules`], for rules that are stored together with a container's `new_names`.
    pub fn resolve_rules_with_names(&self, specs: &[RuleSpec], new_names: &[String]) -> Result<Vec<Rule>, Refusal> {
        let mut rules = Vec::new();
        let mut names = None;
        for RuleSpec { action, direction, target, dry_run, .. } in specs {
            for written in parse_rule_targets(*action, target).map_err(Refusal::Invalid)? {
                let target = match written.target.peer {
                    Peer::Name(_) | Peer::Domain(_) => {
                        names.get_or_insert_with(|| self.peer_names().with(new_names)).resolve(*direction, written)
                    }
                    _ => written.target,
                };
                let rule = Rule { action: *action, direction: *direction, target, dry_run: *dry_run };
                rules.push(rule.checked().map_err(Refusal::Invalid)?);
            }
            check_rule_count(rules.len())?;
        }
        Ok(rules)
    }

    /// Removes rules of a subject, then adds others. A rule replaces its own form in or outside a dry run.
    pub fn change_rules(&mut self, now: Now, subject: &Subject, add: &[Rule], remove: &[Rule]) -> Result<(), Refusal> {
        let old = RulesKey::of(subject).read(&self.machine);
        if old.is_pending {
            return Err(Refusal::Conflict(format!(
                "the rules for {} have not reached this host yet: try again, or drop them all with `vxmesh policy rm \
                 SUBJECT --all`",
                self.tables.subject_name(subject)
            )));
        }

        let mut rules: BTreeMap<Rule, Rule> = old.rules().into_iter().map(|rule| (rule.enforced(), rule)).into_map();
        for rule in remove {
            rules.remove(&rule.enforced());
        }
        self.replace_rules(now, subject, &old, rules.values().chain(add), (add, remove))
    }

    /// Replaces all rules of a subject.
    pub fn set_rules(&mut self, now: Now, subject: &Subject, rules: &[Rule]) -> Result<(), Refusal> {
        self.replace_rules(now, subject, &RulesKey::of(subject).read(&self.machine), rules.iter(), (&[], &[]))
    }

    /// Validates `rules` and stores them in place of `old` as the firewall rules of `subject`. Does nothing if they are
    /// the same, unless `old` is pending (a part of it is missing or unreadable).
    ///
    /// `add_and_remove` are the rules that the command has asked to add and to remove. If anything is stored, peers get
    /// them as changes, even those that change nothing here: a peer may have missed an earlier change.
    fn replace_rules<'a>(
        &mut self,
        now: Now,
        subject: &Subject,
        old: &StoredRules,
        rules: impl Iterator<Item = &'a Rule>,
        add_and_remove: (&[Rule], &[Rule]),
    ) -> Result<(), Refusal> {
        // A rule is either enforced or in a dry run, where it only reports. If `rules` has both forms of one rule, the
        // later one stays.
        let distinct: BTreeMap<Rule, &Rule> = rules.map(|rule| (rule.enforced(), rule)).into_map();
        let rules: Vec<Rule> = distinct.into_values().cloned().collect();
        let before = old.rules();
        if rules == before && !old.is_pending {
            return Ok(());
        }
        self.check_rule_change(subject, &before, &rules)?;

        // The rules of an endpoint are stored with the id of its node, the holder. If this host does not know the
        // endpoint now, the stored holder stays.
        let holder = self.holder_of(subject)?.or(old.holder);
        write_rules(&mut self.machine, now, (subject, holder), old, &rules, add_and_remove)
            .map_err(Refusal::Invalid)?;
        // Say in the network's entry that it has rules, so that a host which has not received them yet keeps its
        // containers closed.
        if let Subject::Network(id) = subject {
            records::mark_rules(&mut self.machine, now, *id);
        }
        // The page that a local endpoint names as its first rules may be gone now.
        if let Subject::Endpoint(id) = subject
            && let Some(endpoint) = self.tables.get_endpoint(id).filter(|_| self.attachments.contains_key(id))
        {
            self.unsettled.insert(EntryKey::Endpoint(self.machine.me(), endpoint.network, *id));
        }
        Ok(())
    }

    /// Fails if a subject's rules may not change from `before`, which is sorted, to `after`.
    fn check_rule_change(&self, subject: &Subject, before: &[Rule], after: &[Rule]) -> Result<(), Refusal> {
        self.check_not_removed()?;
        // Rules can always be removed, whatever the other members run.
        if after.iter().all(|rule| before.binary_search(rule).is_ok()) {
            return Ok(());
        }

        // This host alone enforces the rules of its own endpoints. A refusal would keep a container from restarting, or
        // leave one of its interfaces open.
        let is_local = matches!(subject, Subject::Endpoint(id) if self.attachments.contains_key(id));
        if !is_local {
            self.check_can_add_rules()?;
        }
        check_rule_count(after.len())
    }

    /// The node of a subject that is an endpoint. Fails for a subject that cannot have rules.
    fn holder_of(&self, subject: &Subject) -> Result<Option<NodeId>, Refusal> {
        match subject {
            Subject::Endpoint(id) if self.attachments.contains_key(id) => Ok(Some(self.machine.me())),
            Subject::Endpoint(id) => Ok(self.endpoint_owners.of(id).first().map(|owner| owner.node)),
            Subject::Network(id) if self.machine.replica().get(&EntryKey::Network(*id)).is_none() => {
                Err(Refusal::NotFound(format!("network {} has been removed", id.short())))
            }
            Subject::Label(key, value) => {
                format!("{key}={value}").parse::<Target>().map(|_| None).map_err(Refusal::Invalid)
            }
            _ => Ok(None),
        }
    }

    /// The changes of rules since the last call, by this host and by others.
    pub fn take_rule_changes(&mut self) -> Vec<RuleChange> {
        std::mem::take(&mut self.rules.changes)
    }
}

fn check_rule_count(count: usize) -> Result<(), Refusal> {
    match count > MAX_SUBJECT_RULES {
        true => Err(Refusal::Invalid(format!(
            "too many rules for one subject ({count}, maximum {MAX_SUBJECT_RULES}): combine them with wildcards and \
             subnets"
        ))),
        false => Ok(()),
    }
}
