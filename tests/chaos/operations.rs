//! The steps that a seed stands for, and their effect on the model. Nothing here depends on what the daemons do, so
//! a seed always has the same steps.

use std::collections::BTreeSet;

use crate::dice::ChaosRng;
use crate::keys::DaemonKeys;
use crate::model::{
    CONTAINERS, ChaosModel, DISK_HOST, HOSTS, InjectedFault, ModelContainer, ModelPortMode, ModelService, NETWORKS,
    Outage, PathProtocol, SERVICES, Stall,
};
use support::profile::HostTrait;

/// Rules change after so many other steps.
const RULE_STEP_INTERVAL: usize = 6;
/// `status` names a stall after ten seconds. The fixed seeds end before this step, and do not wait for that.
const FIRST_STEP_WITH_NAMED_STALLS: usize = 24;
/// How often a trait is drawn for each host.
const TRAIT_DRAWS: usize = 5;

/// `at` is the host that takes the command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChaosOperation {
    Attach { container: usize, place: ModelContainer },
    Detach { container: usize, at: usize },
    CreateService { service: usize, network: usize, at: usize },
    RemoveService { service: usize, at: usize },
    SetScheduler { service: usize, scheduler: &'static str, at: usize },
    Publish { service: usize, mode: ModelPortMode, at: usize },
    Unpublish { service: usize, at: usize },
    AddSubnet { network: usize, at: usize },
    Deny { container: usize, protocol: PathProtocol, at: usize },
    RemoveRules { container: usize, at: usize },
    Restart { host: usize, how: RestartKind, workers: u8, keys: DaemonKeys },
    ChangeAddress { host: usize },
    CutBriefly { host: usize },
    Break { fault: InjectedFault, writer: usize },
    Heal { fault: InjectedFault },
    Hang { stall: Stall },
    Resume { stall: Stall, once_named: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartKind {
    Orderly,
    Kill9,
    /// The first start fails, because another process has the control port.
    FailedStart,
    /// The first start is killed.
    KilledStart {
        after_ms: u64,
    },
}

/// All that a seed decides about the lab.
pub(crate) struct ChaosScript {
    /// The workers of each host at its first start.
    pub(crate) workers: [u8; HOSTS],
    pub(crate) traits: [BTreeSet<HostTrait>; HOSTS],
    /// Fills the lab, so that the first step has something to break.
    pub(crate) setup: Vec<ChaosOperation>,
    /// Fewer steps of a seed are the beginning of more steps.
    pub(crate) steps: Vec<ChaosOperation>,
}

impl ChaosScript {
    pub(crate) fn new(seed: u64, steps: usize) -> ChaosScript {
        let mut chooser = OperationChooser { rng: ChaosRng::new(seed), model: ChaosModel::default() };
        let workers = [1, 3, chooser.workers()];
        let mut setup = Vec::new();
        for (choose, times) in [
            (OperationChooser::create_service as ChooseOperation, 2),
            (OperationChooser::attach, 6),
            (OperationChooser::publish, 1),
        ] {
            // Services of the internal network cannot publish.
            setup.extend((0..times).filter_map(|_| chooser.take(choose)));
        }
        // With dice of their own, rules leave a seed's other steps as they are without them.
        let mut rule_rng = ChaosRng::new(seed.rotate_left(32));
        let mut next = |number: usize| {
            let rules = (number % RULE_STEP_INTERVAL == 1).then(|| chooser.change_rules(&mut rule_rng)).flatten();
            rules.into_iter().chain([chooser.step()])
        };
        let mut steps = Vec::from_iter((0..steps).flat_map(&mut next));
        steps.extend(chooser.take(OperationChooser::heal));
        make_faults_partial(&mut steps, &mut ChaosRng::new(seed.rotate_left(40)));
        change_keys(&mut steps, &mut ChaosRng::new(seed.rotate_left(24)));
        let steps = add_stalls(steps, &mut ChaosRng::new(seed.rotate_left(16)));

        let mut trait_rng = ChaosRng::new(seed.rotate_left(48));
        let traits = std::array::from_fn(|_| draw_traits(&mut trait_rng));
        ChaosScript { workers, traits, setup, steps }
    }
}

fn draw_traits(rng: &mut ChaosRng) -> BTreeSet<HostTrait> {
    let mut traits = BTreeSet::from_iter((0..TRAIT_DRAWS).filter_map(|_| rng.pick(HostTrait::ALL).copied()));
    // Closed files matter only to a daemon without root, and tests/wrapper gives the long tests no user.
    if rng.one_in(4) {
        traits.insert(HostTrait::PackagedUser);
    }
    traits
}

/// Gives each restart other settings.
fn change_keys(steps: &mut [ChaosOperation], rng: &mut ChaosRng) {
    let mut in_force = [DaemonKeys::default(); HOSTS];
    let mut is_during_fault = false;
    for step in steps {
        match step {
            ChaosOperation::Break { .. } => is_during_fault = true,
            ChaosOperation::Heal { .. } => is_during_fault = false,
            ChaosOperation::Restart { host, keys, .. } => {
                in_force[*host].change(rng, is_during_fault);
                *keys = in_force[*host];
            }
            _ => {}
        }
    }
}

/// Opens half of the closed ports a little. `status` takes half a minute to name that, so the fixed seeds have none.
fn make_faults_partial(steps: &mut [ChaosOperation], rng: &mut ChaosRng) {
    for step in steps.iter_mut().skip(FIRST_STEP_WITH_NAMED_STALLS) {
        let ChaosOperation::Break { fault, .. } = step else { continue };
        *fault = match *fault {
            whole if rng.one_in(2) => whole,
            InjectedFault::ControlPortClosed => InjectedFault::ControlTcpClosed,
            InjectedFault::DataPortClosed { from, to } => {
                InjectedFault::DataLoss { from, to, percent: 5 + rng.below(46) as u8 }
            }
            other => other,
        };
    }
}

/// Lets a disk or an engine hang from before a fault, until the fault ends or a step needs the disk.
fn add_stalls(steps: Vec<ChaosOperation>, rng: &mut ChaosRng) -> Vec<ChaosOperation> {
    let (mut all, mut current) = (Vec::new(), None);
    for (number, step) in steps.into_iter().enumerate() {
        let resume = |stall| ChaosOperation::Resume { stall, once_named: number >= FIRST_STEP_WITH_NAMED_STALLS };
        if matches!(step, ChaosOperation::Break { .. }) {
            let stall = rng.pick([Some(Stall::Disk), Some(Stall::Engine), None]).flatten();
            current = stall.filter(|stall| step.is_possible_during(*stall));
            all.extend(current.map(|stall| ChaosOperation::Hang { stall }));
        }
        all.extend(current.take_if(|stall| !step.is_possible_during(*stall)).map(resume));
        all.push(step);
        all.extend(current.take_if(|_| matches!(step, ChaosOperation::Heal { .. })).map(resume));
    }
    all
}

/// Returns `None` if the model allows no such operation.
type ChooseOperation = fn(&mut OperationChooser) -> Option<ChaosOperation>;

struct OperationChooser {
    rng: ChaosRng,
    model: ChaosModel,
}

impl OperationChooser {
    fn step(&mut self) -> ChaosOperation {
        let weighted: [(ChooseOperation, usize); 12] = [
            (OperationChooser::attach, 4),
            (OperationChooser::detach, 3),
            (OperationChooser::create_service, 2),
            (OperationChooser::remove_service, 1),
            (OperationChooser::set_scheduler, 1),
            (OperationChooser::publish, 3),
            (OperationChooser::unpublish, 1),
            (OperationChooser::add_subnet, 1),
            (OperationChooser::restart, 7),
            (OperationChooser::change_address, 2),
            (OperationChooser::break_something, 3),
            (OperationChooser::heal, 12),
        ];
        loop {
            let all = weighted.iter().flat_map(|(choose, n)| std::iter::repeat_n(*choose, *n));
            let choose = self.rng.pick(all).unwrap();
            if let Some(operation) = self.take(choose) {
                return operation;
            }
        }
    }

    fn take(&mut self, choose: ChooseOperation) -> Option<ChaosOperation> {
        choose(self).inspect(|operation| operation.apply(&mut self.model))
    }

    fn change_rules(&mut self, rng: &mut ChaosRng) -> Option<ChaosOperation> {
        self.without_outage()?;
        let (ChaosModel { containers, denied, .. }, at) = (&self.model, rng.below(HOSTS));
        let operation = match denied.keys().next() {
            Some(&container) => ChaosOperation::RemoveRules { container, at },
            None => {
                let container = *rng.pick(containers.keys())?;
                ChaosOperation::Deny { container, protocol: rng.pick([PathProtocol::Tcp, PathProtocol::Udp])?, at }
            }
        };
        operation.apply(&mut self.model);
        Some(operation)
    }

    fn writer(&mut self) -> usize {
        self.model.outage.map_or(self.rng.below(HOSTS), |outage| outage.writer)
    }

    /// For commands that may need an address range of another host.
    fn without_outage(&self) -> Option<()> {
        self.model.outage.is_none().then_some(())
    }

    fn workers(&mut self) -> u8 {
        [1, 3][self.rng.below(2)]
    }

    /// Prefers two networks, so that containers meet.
    fn network(&mut self) -> usize {
        [0, 0, 0, 1, 1, 1, 2, 3][self.rng.below(8)]
    }

    fn service(&mut self, fits: impl Fn(&ModelService) -> bool) -> Option<usize> {
        self.rng.pick(self.model.services.iter().filter(|(_, s)| fits(s)).map(|(id, _)| *id))
    }

    fn attach(&mut self) -> Option<ChaosOperation> {
        let container = (0..CONTAINERS).find(|c| !self.model.containers.contains_key(c))?;
        let host = self.writer();
        let service = self.service(|_| true).filter(|_| !self.rng.one_in(3));
        let network = match service {
            Some(service) => self.model.services[&service].network,
            None => self.network(),
        };
        let in_second_subnet = self.model.has_second_subnet[network] && !self.rng.one_in(3);
        let mut others = self.model.containers.values();
        let has_range = others.any(|c| (c.host, c.network) == (host, network) && !c.in_second_subnet);
        if in_second_subnet || !has_range {
            self.without_outage()?;
        }
        let publishes = !NETWORKS[network].is_internal && self.rng.one_in(3);
        let place = ModelContainer { host, network, in_second_subnet, service, publishes };
        Some(ChaosOperation::Attach { container, place })
    }

    fn detach(&mut self) -> Option<ChaosOperation> {
        let at = self.writer();
        let ChaosModel { containers, outage, .. } = &self.model;
        let in_reach = containers.iter().filter(|(_, c)| outage.is_none() || c.host == at);
        Some(ChaosOperation::Detach { container: *self.rng.pick(in_reach)?.0, at })
    }

    fn create_service(&mut self) -> Option<ChaosOperation> {
        self.without_outage()?;
        let service = (0..SERVICES).find(|s| !self.model.services.contains_key(s))?;
        Some(ChaosOperation::CreateService { service, network: self.network(), at: self.writer() })
    }

    fn remove_service(&mut self) -> Option<ChaosOperation> {
        Some(ChaosOperation::RemoveService { service: self.service(|_| true)?, at: self.writer() })
    }

    fn set_scheduler(&mut self) -> Option<ChaosOperation> {
        let service = self.service(|_| true)?;
        let scheduler = self.rng.pick(["rr", "maglev", "least-conn"])?;
        Some(ChaosOperation::SetScheduler { service, scheduler, at: self.writer() })
    }

    fn publish(&mut self) -> Option<ChaosOperation> {
        let service = self.service(|s| s.port.is_none() && !NETWORKS[s.network].is_internal)?;
        let mode = if self.rng.one_in(4) { ModelPortMode::Host } else { ModelPortMode::Ingress };
        Some(ChaosOperation::Publish { service, mode, at: self.writer() })
    }

    fn unpublish(&mut self) -> Option<ChaosOperation> {
        let service = self.service(|s| s.port.is_some())?;
        Some(ChaosOperation::Unpublish { service, at: self.writer() })
    }

    fn add_subnet(&mut self) -> Option<ChaosOperation> {
        self.without_outage()?;
        let network = Some(self.network()).filter(|n| !self.model.has_second_subnet[*n])?;
        Some(ChaosOperation::AddSubnet { network, at: self.writer() })
    }

    fn restart(&mut self) -> Option<ChaosOperation> {
        let fault = self.model.outage.map(|outage| outage.fault);
        let host = self.rng.pick((0..HOSTS).filter(|h| fault != Some(InjectedFault::Stopped(*h))))?;
        let killed_start = RestartKind::KilledStart { after_ms: self.rng.below(80) as u64 };
        let how = self.rng.pick([
            RestartKind::Orderly,
            RestartKind::Orderly,
            RestartKind::Kill9,
            RestartKind::Kill9,
            RestartKind::FailedStart,
            killed_start,
        ])?;
        Some(ChaosOperation::Restart { host, how, workers: self.workers(), keys: DaemonKeys::default() })
    }

    fn change_address(&mut self) -> Option<ChaosOperation> {
        self.without_outage()?;
        Some(ChaosOperation::ChangeAddress { host: self.rng.below(HOSTS) })
    }

    fn break_something(&mut self) -> Option<ChaosOperation> {
        self.without_outage()?;
        let host = self.rng.below(HOSTS);
        let other = (host + 1 + self.rng.below(HOSTS - 1)) % HOSTS;
        let fault = self.rng.pick([
            InjectedFault::Stopped(host),
            InjectedFault::Isolated(host),
            InjectedFault::DataPortClosed { from: host, to: other },
            InjectedFault::ControlPortClosed,
        ])?;
        let writer = self.rng.pick((0..HOSTS).filter(|h| fault != InjectedFault::Stopped(*h)))?;
        Some(ChaosOperation::Break { fault, writer })
    }

    fn heal(&mut self) -> Option<ChaosOperation> {
        Some(ChaosOperation::Heal { fault: self.model.outage?.fault })
    }
}

impl ChaosOperation {
    /// A command on any host may need the disk of another: for an address range, or to compare tables.
    fn is_possible_during(self, stall: Stall) -> bool {
        match self {
            _ if stall == Stall::Engine => true,
            ChaosOperation::Break { fault, .. } | ChaosOperation::Heal { fault } => {
                fault != InjectedFault::Stopped(DISK_HOST)
            }
            ChaosOperation::Restart { host, .. } => host != DISK_HOST,
            _ => false,
        }
    }

    pub(crate) fn apply(self, model: &mut ChaosModel) {
        let ChaosModel { containers, services, has_second_subnet, denied, outage, stall, .. } = model;
        if let Some(outage) = outage {
            outage.has_changes |= !matches!(self, ChaosOperation::Restart { .. } | ChaosOperation::Resume { .. });
        }
        match self {
            ChaosOperation::Attach { container, place } => _ = containers.insert(container, place),
            ChaosOperation::Detach { container, .. } => {
                containers.remove(&container);
                denied.remove(&container);
            }
            ChaosOperation::Deny { container, protocol, .. } => _ = denied.insert(container, protocol),
            ChaosOperation::RemoveRules { container, .. } => _ = denied.remove(&container),
            ChaosOperation::CreateService { service, network, .. } => {
                services.insert(service, ModelService { network, port: None });
            }
            ChaosOperation::RemoveService { service, .. } => {
                services.remove(&service);
                for container in containers.values_mut() {
                    container.service.take_if(|s| *s == service);
                }
            }
            ChaosOperation::Publish { service, mode, .. } => {
                services.get_mut(&service).unwrap().port = Some(mode);
            }
            ChaosOperation::Unpublish { service, .. } => services.get_mut(&service).unwrap().port = None,
            ChaosOperation::AddSubnet { network, .. } => has_second_subnet[network] = true,
            ChaosOperation::Break { fault, writer } => {
                *outage = Some(Outage { fault, writer, has_changes: false });
            }
            ChaosOperation::Heal { .. } => *outage = None,
            ChaosOperation::Hang { stall: begun } => *stall = Some(begun),
            ChaosOperation::Resume { .. } => *stall = None,
            ChaosOperation::CutBriefly { .. }
            | ChaosOperation::SetScheduler { .. }
            | ChaosOperation::Restart { .. }
            | ChaosOperation::ChangeAddress { .. } => {}
        }
    }
}
