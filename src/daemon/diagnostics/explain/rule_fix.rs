//! Finds the smallest change of the rules that lets a refused connection pass.
//!
//! Each change is tried on a draft of the rules, and each word for it is read back as `vxmesh policy` would read it. So
//! a `deny` in front of an allowlist takes two changes, and a name that means something else is never advised.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, PolicyDraft, ServiceRecord, shell_word};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{
    Action, Attempt, Direction, Peer, PolicyVerdict, Ports, RefusalCause, Rule, RuleId, RuleSpec, Subject, Target,
};

use super::rule_peers::PeerSearch;
use crate::daemon::shared::policy_view::ports_of;

/// Nobody reviews a longer command.
const MAX_RULE_CHANGES: usize = 32;

/// A connection's first packet, without names. `call` has the other end's address, and the server's port.
pub(super) fn attempt(direction: Direction, call: SocketAddr, protocol: u8) -> Attempt<'static> {
    Attempt { direction, peer: call.ip(), mac: None, protocol, port: call.port(), names: &[] }
}

/// The problem of a refusal by the rules of `container`. If there is a `fix`, its remedy is added later.
pub(super) fn cause_or_hint(cause: String, fix: Option<&RuleFix>, container: &str) -> String {
    match fix {
        Some(_) => cause,
        None => format!("{cause}; `vxmesh policy ls {}` shows the rules", shell_word(container)),
    }
}

/// A connection at one of its ends, whose rules must let it pass.
#[derive(Clone, Copy)]
pub(super) struct Passage<'a> {
    pub(super) endpoint: &'a EndpointRecord,
    pub(super) attempt: Attempt<'a>,
    pub(super) kind: PassageKind,
    /// What the user has called the other end, if that is a name.
    pub(super) peer_name: Option<&'a str>,
    /// The service by which the client has reached `endpoint`.
    pub(super) service: Option<&'a ServiceRecord>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PassageKind {
    Plain,
    /// To a domain that may not be looked up. The attempt's address stands for any public one.
    UnresolvedName,
    /// To a program on the container's host, which only a rule for `host` opens.
    HostPort,
    /// From a client outside the endpoint's network.
    OutsideClient,
}

impl<'a> Passage<'a> {
    pub(super) fn new(endpoint: &'a EndpointRecord, attempt: Attempt<'a>, kind: PassageKind) -> Passage<'a> {
        Passage { endpoint, attempt, kind, peer_name: None, service: None }
    }
}

/// An `allow` rule to add, or a `deny` rule to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RuleChange {
    pub(super) rule: Rule,
    pub(super) id: RuleId,
    /// The subject and the target as `vxmesh policy` takes them, but not yet quoted.
    pub(super) subject: String,
    pub(super) target: String,
    /// Set if the subject is a container of an engine, whose labels may have rules.
    pub(super) container: Option<EngineContainer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EngineContainer {
    pub(super) endpoint: Id,
    pub(super) name: String,
    /// `None` for this node.
    pub(super) node: Option<NodeId>,
}

/// The changes that let a connection pass.
#[derive(Clone, Debug, Default)]
pub(super) struct RuleFix {
    pub(super) changes: Vec<RuleChange>,
    /// Whether a `deny` to remove covers more than this connection. No `allow` makes an exception to it.
    pub(super) opens_more: bool,
    /// The containers that get an allowlist on another of their networks, because their own rules apply on all.
    pub(super) closed_elsewhere: BTreeSet<String>,
}

impl RuleFix {
    /// `None` if all `passages` are open already, or if no change would open them, as while rules are missing.
    pub(super) fn find(node: &NodeState, now: Now, passages: &[Passage<'_>]) -> Option<RuleFix> {
        let mut search = FixSearch { node, now, draft: PolicyDraft::new(&node.tables), fix: RuleFix::default() };
        for passage in passages {
            search.open(passage)?;
        }
        Some(search.fix).filter(|fix| !fix.changes.is_empty())
    }

    /// Adds the changes for another address of the destination, if there is room.
    pub(super) fn include(&mut self, other: &RuleFix) {
        let new: Vec<_> = other.changes.iter().filter(|change| !self.changes.contains(change)).cloned().collect();
        if self.changes.len() + new.len() <= MAX_RULE_CHANGES {
            self.changes.extend(new);
            self.opens_more |= other.opens_more;
            self.closed_elsewhere.extend(other.closed_elsewhere.iter().cloned());
        }
    }
}

struct FixSearch<'a> {
    node: &'a NodeState,
    now: Now,
    /// The rules with the changes of `fix`.
    draft: PolicyDraft<'a>,
    fix: RuleFix,
}

impl FixSearch<'_> {
    /// Changes rules until `passage` is open. `None` if that fails.
    fn open(&mut self, passage: &Passage<'_>) -> Option<()> {
        while let Some(cause) = self.refusal(&self.draft, passage) {
            match cause {
                _ if self.fix.changes.len() >= MAX_RULE_CHANGES => return None,
                RefusalCause::Pending => return None,
                RefusalCause::Denied(id) => self.remove_deny(passage, id)?,
                RefusalCause::NotAllowed | RefusalCause::ForeignResolver | RefusalCause::Unnamed => {
                    self.add_allow(passage)?;
                }
            }
        }
        Some(())
    }

    /// Why `passage` is closed under the rules of `draft`.
    fn refusal(&self, draft: &PolicyDraft<'_>, passage: &Passage<'_>) -> Option<RefusalCause> {
        let Passage { endpoint, attempt, kind, .. } = passage;
        let tables = &self.node.tables;
        let Some(policy) = draft.compile(endpoint) else {
            return (*kind == PassageKind::HostPort).then_some(RefusalCause::NotAllowed);
        };

        let verdict = match kind {
            PassageKind::OutsideClient => tables.judge_outside_client_by(&policy, endpoint, attempt),
            _ => tables.judge_by(&policy, endpoint, attempt),
        };
        enforced_refusal(verdict).or_else(|| match kind {
            PassageKind::UnresolvedName => enforced_refusal(policy.judge_query(attempt.names.first()?)),
            PassageKind::HostPort if !policy.opens_host_port(attempt.protocol, attempt.port) => {
                Some(RefusalCause::NotAllowed)
            }
            _ => None,
        })
    }

    fn remove_deny(&mut self, passage: &Passage<'_>, id: RuleId) -> Option<()> {
        let (subject, rule) = self.node.tables.find_rule(id)?;
        self.draft.remove(subject, rule);

        let narrowest = ports_of(&passage.attempt);
        let Target { peer, ports } = &rule.target;
        let is_narrow = *subject == self.subject_for(passage)
            && ports.range == narrowest.range
            && *ports != Ports::ALL
            && self.peers(passage, subject).contains(peer);
        self.fix.opens_more |= !is_narrow;

        // `policy rm` takes the id, so the subject needs no word of its own.
        let name = self.node.tables.subject_name(subject);
        self.record(subject, name, rule.clone(), rule.target.to_string());
        Some(())
    }

    fn add_allow(&mut self, passage: &Passage<'_>) -> Option<()> {
        let subject = self.subject_for(passage);
        let subject_word = self.subject_word(&subject)?;
        let direction = passage.attempt.direction;
        let allow =
            |peer, ports| Rule { direction, action: Action::Allow, target: Target { peer, ports }, dry_run: false };

        // A container's own rules apply on all its networks.
        let mut siblings = self.siblings(&subject).into_iter();
        if self.has_allowlist(passage.endpoint, direction) {
            if siblings.any(|sibling| !self.has_allowlist(sibling, direction)) {
                self.fix.closed_elsewhere.insert(passage.endpoint.name.clone());
            }
        } else if siblings.any(|sibling| self.has_allowlist(sibling, direction)) {
            // `any` would lift the allowlist there.
            return None;
        } else {
            // The first `allow` would close all that is open now.
            let any = allow(Peer::Any, Ports::ALL);
            self.draft.add(&subject, &any);
            self.record(&subject, subject_word.clone(), any.clone(), any.target.to_string());
        }

        for peer in self.peers(passage, &subject) {
            let rule = allow(peer, ports_of(&passage.attempt));
            let mut draft = self.draft.clone();
            draft.add(&subject, &rule);
            if self.refusal(&draft, passage).is_none()
                && let Some(target) = self.target_word(&rule)
            {
                self.draft = draft;
                self.record(&subject, subject_word, rule, target);
                return Some(());
            }
        }
        None
    }

    fn record(&mut self, subject: &Subject, subject_word: String, rule: Rule, target: String) {
        let endpoint = match subject {
            Subject::Endpoint(id) => self.node.tables.get_endpoint(id),
            _ => None,
        };
        let container = endpoint.filter(|endpoint| endpoint.container.is_some()).map(|endpoint| EngineContainer {
            endpoint: endpoint.id,
            name: endpoint.name.clone(),
            node: self.node.other_node_of(endpoint),
        });
        let id = rule.id(&subject.digest());
        self.fix.changes.push(RuleChange { rule, id, subject: subject_word, target, container });
    }

    /// The subject for a new rule: the container alone, even if its network's allowlist refuses.
    ///
    /// A service's client may get any backend, also a later one, so there it is the service. But that would close each
    /// backend that has no allowlist yet, so the backends must share theirs.
    fn subject_for(&self, passage: &Passage<'_>) -> Subject {
        let tables = &self.node.tables;
        let has_shared_allowlist = |backend: &EndpointRecord| {
            let mut shared = tables.rule_sets_of(backend).filter(|(owner, _)| !matches!(owner, Subject::Endpoint(_)));
            shared.any(|(_, set)| is_allowlist(set.rules(), passage.attempt.direction))
        };
        match passage.service {
            Some(service) if tables.backends_of(&service.id).all(has_shared_allowlist) => Subject::Service(service.id),
            _ => Subject::Endpoint(passage.endpoint.id),
        }
    }

    fn has_allowlist(&self, endpoint: &EndpointRecord, direction: Direction) -> bool {
        self.node.tables.rule_sets_of(endpoint).any(|(_, set)| is_allowlist(set.rules(), direction))
    }

    /// The other endpoints of a subject that is a container.
    fn siblings(&self, subject: &Subject) -> Vec<&EndpointRecord> {
        let Subject::Endpoint(id) = subject else { return Vec::new() };
        self.node.tables.get_endpoint(id).into_iter().flat_map(|own| self.node.sibling_endpoints(own)).collect()
    }

    /// The peers by which a rule of `subject` might name the other end of `passage`, the best first.
    fn peers(&self, passage: &Passage<'_>, subject: &Subject) -> Vec<Peer> {
        let Passage { endpoint, attempt, kind, peer_name, service } = passage;
        match kind {
            PassageKind::HostPort => return vec![Peer::Host],
            PassageKind::UnresolvedName => {
                return attempt.names.iter().map(|name| Peer::Domain(name.to_string())).collect();
            }
            PassageKind::Plain | PassageKind::OutsideClient => {}
        }

        let other_networks = match (subject, service) {
            (Subject::Service(_), Some(service)) => service.networks.clone(),
            _ => self.siblings(subject).iter().map(|sibling| sibling.network).collect(),
        };
        PeerSearch { node: self.node, network: endpoint.network, other_networks }.peers(attempt, *peer_name)
    }

    /// The shortest word that means `subject` and nothing else, on whichever host the command is run.
    fn subject_word(&self, subject: &Subject) -> Option<String> {
        let tables = &self.node.tables;
        let (kind, names) = match subject {
            Subject::Endpoint(id) => {
                let endpoint = tables.get_endpoint(id)?;
                let on_network = format!("{}.{}", endpoint.name, tables.network_of(endpoint)?.name);
                ("container", vec![endpoint.name.clone(), on_network, id.short()])
            }
            Subject::Service(id) => ("service", vec![tables.get_service(id)?.name.clone(), id.short()]),
            Subject::Network(_) | Subject::Label(..) => return None,
        };

        // A name that several endpoints have is no choice: other hosts cannot always tell if they are one container.
        let mut words = names.into_iter().flat_map(|name| [name.clone(), format!("{kind}:{name}")]);
        words.find(|word| self.node.find_subjects(self.now, word).is_ok_and(|found| found == [subject.clone()]))
    }

    /// The target of `rule` as a word that reads back as that rule.
    fn target_word(&self, rule: &Rule) -> Option<String> {
        let words = [rule.target.to_string(), RuleSpec::from(rule).target];
        words.into_iter().find(|word| {
            let spec = RuleSpec::new(rule.action, rule.direction, word);
            self.node.resolve_rules(&[spec]).is_ok_and(|read| read == [rule.clone()])
        })
    }
}

fn enforced_refusal(verdict: PolicyVerdict) -> Option<RefusalCause> {
    verdict.refusal().filter(|_| !verdict.passes())
}

fn is_allowlist(rules: &[Rule], direction: Direction) -> bool {
    rules.iter().any(|rule| rule.action == Action::Allow && rule.direction == direction && !rule.dry_run)
}
