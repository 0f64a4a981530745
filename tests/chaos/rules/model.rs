//! Which rules a container obeys on each interface, written from the manual, and the steps that a seed stands for.

use std::collections::{BTreeMap, BTreeSet};

use crate::dice::ChaosRng;

/// The first half is on host 0. Host 1 has the others, and may be switched off.
pub(super) const CONTAINERS: usize = 4;
/// Each container has `eth0` on the first, and may have `eth1` on the second.
pub(super) const NETWORKS: [&str; 2] = ["front", "back"];
/// Of one server outside, and of each container's own host. Rules differ only in these.
pub(super) const PORTS: [u16; 3] = [7001, 7002, HOST_PORT];
/// Only a rule opens it.
pub(super) const HOST_PORT: u16 = 7003;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleSubject {
    Container(usize),
    /// Of the even containers, or the odd ones.
    Label(usize),
    /// Its only backend is `eth0` of the container with this number, on host 0.
    Service(usize),
    Network(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelRule {
    pub(super) subject: RuleSubject,
    pub(super) allows: bool,
    pub(super) port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EgressPath {
    pub(super) container: usize,
    pub(super) network: usize,
    pub(super) port: u16,
}

/// `at` is the host that takes the command.
#[derive(Clone, Debug)]
pub(super) enum RuleStep {
    Add {
        rule: ModelRule,
        at: usize,
    },
    Remove {
        rule: ModelRule,
        at: usize,
    },
    Connect {
        container: usize,
    },
    Disconnect {
        container: usize,
    },
    RemoveService {
        service: usize,
        at: usize,
    },
    /// With `--prune`.
    Apply {
        services: BTreeSet<usize>,
        rules: BTreeSet<ModelRule>,
        at: usize,
    },
    PowerOff,
    PowerOn {
        /// Whether the daemon first runs once without its containers, so that late rules find them stopped.
        is_staged: bool,
    },
    /// Host 1 gets a backup from before it had containers, and they are attached again as `status` advises.
    Restore {
        /// Its containers that have `eth1`.
        connected: BTreeSet<usize>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct RuleModel {
    pub(super) rules: BTreeSet<ModelRule>,
    pub(super) services: BTreeSet<usize>,
    /// The containers that have `eth1`.
    pub(super) connected: BTreeSet<usize>,
    pub(super) is_off: bool,
}

pub(super) fn host_of(container: usize) -> usize {
    container * 2 / CONTAINERS
}

impl RuleModel {
    pub(super) fn new() -> RuleModel {
        RuleModel { rules: BTreeSet::new(), services: [0, 1].into(), connected: BTreeSet::new(), is_off: false }
    }

    pub(super) fn running(&self) -> impl Iterator<Item = usize> {
        (0..CONTAINERS).filter(|container| !self.is_off || host_of(*container) == 0)
    }

    /// Whether each path of the running containers is open.
    pub(super) fn paths(&self) -> BTreeMap<EgressPath, bool> {
        let interfaces =
            self.running().flat_map(|c| (0..=usize::from(self.connected.contains(&c))).map(move |n| (c, n)));
        let paths =
            interfaces.flat_map(|(container, network)| PORTS.map(|port| EgressPath { container, network, port }));
        paths.map(|path| (path, self.is_open(path))).collect()
    }

    /// Also of an interface that does not exist.
    pub(super) fn is_open(&self, path: EgressPath) -> bool {
        let has = |allows| self.obeyed(path).any(|rule| (rule.allows, rule.port) == (allows, path.port));
        !has(false) && (has(true) || !self.has_allowlist(path) && path.port != HOST_PORT)
    }

    pub(super) fn has_allowlist(&self, path: EgressPath) -> bool {
        self.obeyed(path).any(|rule| rule.allows)
    }

    fn obeyed(&self, EgressPath { container, network, .. }: EgressPath) -> impl Iterator<Item = &ModelRule> {
        self.rules.iter().filter(move |rule| match rule.subject {
            RuleSubject::Container(c) => c == container,
            RuleSubject::Label(label) => label == container % 2,
            RuleSubject::Service(service) => (service, 0) == (container, network),
            RuleSubject::Network(n) => n == network,
        })
    }

    pub(super) fn apply(&mut self, step: &RuleStep) {
        match step {
            RuleStep::Add { rule, .. } => _ = self.rules.insert(*rule),
            RuleStep::Remove { rule, .. } => _ = self.rules.remove(rule),
            RuleStep::Connect { container } => _ = self.connected.insert(*container),
            RuleStep::Disconnect { container } => _ = self.connected.remove(container),
            RuleStep::RemoveService { service, .. } => {
                self.services.remove(service);
                self.rules.retain(|rule| rule.subject != RuleSubject::Service(*service));
            }
            RuleStep::Apply { services, rules, .. } => {
                self.services = services.clone();
                self.rules.retain(|rule| matches!(rule.subject, RuleSubject::Container(_)));
                self.rules.extend(rules);
            }
            RuleStep::PowerOff => self.is_off = true,
            RuleStep::PowerOn { .. } => self.is_off = false,
            RuleStep::Restore { .. } => {}
        }
    }

    pub(super) fn script(seed: u64, steps: usize) -> Vec<RuleStep> {
        let (mut rng, mut model) = (ChaosRng::new(seed), RuleModel::new());
        let mut script: Vec<RuleStep> =
            std::iter::repeat_with(|| model.choose(&mut rng).inspect(|step| model.apply(step)))
                .flatten()
                .take(steps)
                .collect();
        script.extend(model.is_off.then_some(RuleStep::PowerOn { is_staged: false }));
        script
    }

    fn choose(&self, rng: &mut ChaosRng) -> Option<RuleStep> {
        let at = if self.is_off { 0 } else { rng.below(2) };
        Some(match rng.below(20) {
            0..5 => RuleStep::Add { rule: self.any_rule(rng, &self.services), at },
            5..8 => RuleStep::Remove { rule: *rng.pick(&self.rules)?, at },
            8..11 => match rng.pick(self.running())? {
                container if self.connected.contains(&container) => RuleStep::Disconnect { container },
                container => RuleStep::Connect { container },
            },
            11 => RuleStep::RemoveService { service: *rng.pick(&self.services)?, at },
            12..16 => {
                let services = self.services.iter().copied().filter(|_| !rng.one_in(8)).collect();
                let rules = (0..5).map(|_| self.any_rule(rng, &services));
                let rules = rules.filter(|rule| !matches!(rule.subject, RuleSubject::Container(_))).collect();
                RuleStep::Apply { services, rules, at }
            }
            16 if !self.is_off => RuleStep::PowerOff,
            17 if !self.is_off => {
                RuleStep::Restore { connected: self.connected.iter().copied().filter(|c| host_of(*c) == 1).collect() }
            }
            _ if !self.is_off => return None,
            dice @ (16 | 17) => RuleStep::PowerOn { is_staged: dice == 17 },
            _ => {
                let subject = RuleSubject::Container(CONTAINERS - 1 - rng.below(2));
                RuleStep::Add { rule: ModelRule { subject, ..self.any_rule(rng, &self.services) }, at }
            }
        })
    }

    fn any_rule(&self, rng: &mut ChaosRng, services: &BTreeSet<usize>) -> ModelRule {
        let subject = match rng.below(4) {
            0 => RuleSubject::Container(rng.below(CONTAINERS)),
            1 => RuleSubject::Label(rng.below(2)),
            2 if !services.is_empty() => RuleSubject::Service(*rng.pick(services).unwrap()),
            _ => RuleSubject::Network(rng.below(2)),
        };
        ModelRule { subject, allows: !rng.one_in(3), port: PORTS[rng.below(PORTS.len())] }
    }
}
