//! The steps that a seed stands for, and their effect on the model. Nothing here depends on what the daemons do, so
//! a seed always has the same steps.

use crate::dice::Dice;
use crate::model::{CONTAINERS, Container, Fault, HOSTS, Model, NETWORKS, Outage, PortMode, SERVICES, Service};

/// `at` is the host that takes the command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Attach { container: usize, place: Container },
    Detach { container: usize, at: usize },
    CreateService { service: usize, network: usize, at: usize },
    RemoveService { service: usize, at: usize },
    SetScheduler { service: usize, scheduler: &'static str, at: usize },
    Publish { service: usize, mode: PortMode, at: usize },
    Unpublish { service: usize, at: usize },
    AddSubnet { network: usize, at: usize },
    Restart { host: usize, how: Restart, workers: u8 },
    ChangeAddress { host: usize },
    Break { fault: Fault, writer: usize },
    Heal { fault: Fault },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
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
pub(crate) struct Script {
    /// The workers of each host at its first start.
    pub(crate) workers: [u8; HOSTS],
    /// Fills the lab, so that the first step has something to break.
    pub(crate) setup: Vec<Operation>,
    /// Fewer steps of a seed are the beginning of more steps.
    pub(crate) steps: Vec<Operation>,
}

impl Script {
    pub(crate) fn new(seed: u64, steps: usize) -> Script {
        let mut chooser = Chooser { dice: Dice::new(seed), model: Model::default() };
        let workers = [1, 3, chooser.workers()];
        let mut setup = Vec::new();
        for (choose, times) in [(Chooser::create_service as Choose, 2), (Chooser::attach, 6), (Chooser::publish, 1)] {
            // Services of the internal network cannot publish.
            setup.extend((0..times).filter_map(|_| chooser.take(choose)));
        }
        let mut steps = Vec::from_iter((0..steps).map(|_| chooser.step()));
        steps.extend(chooser.take(Chooser::heal));
        Script { workers, setup, steps }
    }
}

/// Returns `None` if the model allows no such operation.
type Choose = fn(&mut Chooser) -> Option<Operation>;

struct Chooser {
    dice: Dice,
    model: Model,
}

impl Chooser {
    fn step(&mut self) -> Operation {
        let weighted: [(Choose, usize); 12] = [
            (Chooser::attach, 4),
            (Chooser::detach, 3),
            (Chooser::create_service, 2),
            (Chooser::remove_service, 1),
            (Chooser::set_scheduler, 1),
            (Chooser::publish, 3),
            (Chooser::unpublish, 1),
            (Chooser::add_subnet, 1),
            (Chooser::restart, 7),
            (Chooser::change_address, 2),
            (Chooser::break_something, 3),
            (Chooser::heal, 12),
        ];
        loop {
            let all = weighted.iter().flat_map(|(choose, n)| std::iter::repeat_n(*choose, *n));
            let choose = self.dice.pick(all).unwrap();
            if let Some(operation) = self.take(choose) {
                return operation;
            }
        }
    }

    fn take(&mut self, choose: Choose) -> Option<Operation> {
        choose(self).inspect(|operation| operation.apply(&mut self.model))
    }

    fn writer(&mut self) -> usize {
        self.model.outage.map_or(self.dice.below(HOSTS), |outage| outage.writer)
    }

    /// For commands that may need an address range of another host.
    fn without_outage(&self) -> Option<()> {
        self.model.outage.is_none().then_some(())
    }

    fn workers(&mut self) -> u8 {
        [1, 3][self.dice.below(2)]
    }

    /// Prefers two networks, so that containers meet.
    fn network(&mut self) -> usize {
        [0, 0, 0, 1, 1, 1, 2, 3][self.dice.below(8)]
    }

    fn service(&mut self, fits: impl Fn(&Service) -> bool) -> Option<usize> {
        self.dice.pick(self.model.services.iter().filter(|(_, s)| fits(s)).map(|(id, _)| *id))
    }

    fn attach(&mut self) -> Option<Operation> {
        let container = (0..CONTAINERS).find(|c| !self.model.containers.contains_key(c))?;
        let host = self.writer();
        let service = self.service(|_| true).filter(|_| !self.dice.one_in(3));
        let network = match service {
            Some(service) => self.model.services[&service].network,
            None => self.network(),
        };
        let in_second_subnet = self.model.has_second_subnet[network] && !self.dice.one_in(3);
        let mut others = self.model.containers.values();
        let has_range = others.any(|c| (c.host, c.network) == (host, network) && !c.in_second_subnet);
        if in_second_subnet || !has_range {
            self.without_outage()?;
        }
        let publishes = !NETWORKS[network].is_internal && self.dice.one_in(3);
        let place = Container { host, network, in_second_subnet, service, publishes };
        Some(Operation::Attach { container, place })
    }

    fn detach(&mut self) -> Option<Operation> {
        let at = self.writer();
        let Model { containers, outage, .. } = &self.model;
        let in_reach = containers.iter().filter(|(_, c)| outage.is_none() || c.host == at);
        Some(Operation::Detach { container: *self.dice.pick(in_reach)?.0, at })
    }

    fn create_service(&mut self) -> Option<Operation> {
        self.without_outage()?;
        let service = (0..SERVICES).find(|s| !self.model.services.contains_key(s))?;
        Some(Operation::CreateService { service, network: self.network(), at: self.writer() })
    }

    fn remove_service(&mut self) -> Option<Operation> {
        Some(Operation::RemoveService { service: self.service(|_| true)?, at: self.writer() })
    }

    fn set_scheduler(&mut self) -> Option<Operation> {
        let service = self.service(|_| true)?;
        let scheduler = self.dice.pick(["rr", "maglev", "least-conn"])?;
        Some(Operation::SetScheduler { service, scheduler, at: self.writer() })
    }

    fn publish(&mut self) -> Option<Operation> {
        let service = self.service(|s| s.port.is_none() && !NETWORKS[s.network].is_internal)?;
        let mode = if self.dice.one_in(4) { PortMode::Host } else { PortMode::Ingress };
        Some(Operation::Publish { service, mode, at: self.writer() })
    }

    fn unpublish(&mut self) -> Option<Operation> {
        let service = self.service(|s| s.port.is_some())?;
        Some(Operation::Unpublish { service, at: self.writer() })
    }

    fn add_subnet(&mut self) -> Option<Operation> {
        self.without_outage()?;
        let network = Some(self.network()).filter(|n| !self.model.has_second_subnet[*n])?;
        Some(Operation::AddSubnet { network, at: self.writer() })
    }

    fn restart(&mut self) -> Option<Operation> {
        let fault = self.model.outage.map(|outage| outage.fault);
        let host = self.dice.pick((0..HOSTS).filter(|h| fault != Some(Fault::Stopped(*h))))?;
        let killed_start = Restart::KilledStart { after_ms: self.dice.below(80) as u64 };
        let how = self.dice.pick([
            Restart::Orderly,
            Restart::Orderly,
            Restart::Kill9,
            Restart::Kill9,
            Restart::FailedStart,
            killed_start,
        ])?;
        Some(Operation::Restart { host, how, workers: self.workers() })
    }

    fn change_address(&mut self) -> Option<Operation> {
        self.without_outage()?;
        Some(Operation::ChangeAddress { host: self.dice.below(HOSTS) })
    }

    fn break_something(&mut self) -> Option<Operation> {
        self.without_outage()?;
        let host = self.dice.below(HOSTS);
        let other = (host + 1 + self.dice.below(HOSTS - 1)) % HOSTS;
        let fault = self.dice.pick([
            Fault::Stopped(host),
            Fault::Isolated(host),
            Fault::DataPortClosed { from: host, to: other },
            Fault::ControlPortClosed,
        ])?;
        let writer = self.dice.pick((0..HOSTS).filter(|h| fault != Fault::Stopped(*h)))?;
        Some(Operation::Break { fault, writer })
    }

    fn heal(&mut self) -> Option<Operation> {
        Some(Operation::Heal { fault: self.model.outage?.fault })
    }
}

impl Operation {
    pub(crate) fn apply(self, model: &mut Model) {
        let Model { containers, services, has_second_subnet, outage } = model;
        if let Some(outage) = outage {
            outage.has_changes |= !matches!(self, Operation::Restart { .. });
        }
        match self {
            Operation::Attach { container, place } => _ = containers.insert(container, place),
            Operation::Detach { container, .. } => _ = containers.remove(&container),
            Operation::CreateService { service, network, .. } => {
                services.insert(service, Service { network, port: None });
            }
            Operation::RemoveService { service, .. } => {
                services.remove(&service);
                for container in containers.values_mut() {
                    container.service.take_if(|s| *s == service);
                }
            }
            Operation::Publish { service, mode, .. } => {
                services.get_mut(&service).unwrap().port = Some(mode);
            }
            Operation::Unpublish { service, .. } => services.get_mut(&service).unwrap().port = None,
            Operation::AddSubnet { network, .. } => has_second_subnet[network] = true,
            Operation::Break { fault, writer } => {
                *outage = Some(Outage { fault, writer, has_changes: false });
            }
            Operation::Heal { .. } => *outage = None,
            Operation::SetScheduler { .. } | Operation::Restart { .. } | Operation::ChangeAddress { .. } => {}
        }
    }
}
