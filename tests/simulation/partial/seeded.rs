//! One partial fault for each seed, with a change of rules and often a restart during it. These must hold:
//!
//! 1. If a host's clients fail for 30 s, its `status` is not ok.
//! 2. A stall below 10 s has no client refused.
//! 3. A host that has confirmed a rule has it. A host that lacks it for 30 s is not ok.
//! 4. Soon after the fault, all hosts are ok, and use all backends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::policy::Rule;

use super::lab::{BACKEND_HOST, PartialLab, SPARE_HOST, Service};

const NOTICE_TIME: Duration = Duration::from_secs(30);
const FAULT_TIME: Duration = Duration::from_secs(45);
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// Longer than gossip repeats an entry.
const DOWNTIME: Duration = Duration::from_secs(4);
/// With less loss in a round trip, of a thousand, TCP's retransmissions let clients succeed.
const FAILING_LOSS: u32 = 400;
pub(super) const FAULT_KINDS: u64 = 8;

/// The directions of [`BACKEND_HOST`]'s line that a fault has.
#[derive(Clone, Copy, Debug)]
enum FaultDirection {
    In,
    Out,
    Both,
}

/// A fault of [`BACKEND_HOST`].
#[derive(Clone, Copy, Debug)]
enum PartialFault {
    Loss {
        permille: u32,
        way: FaultDirection,
    },
    TcpClosed(FaultDirection),
    UdpClosed(FaultDirection),
    DataPortClosed(FaultDirection),
    /// The line passes nothing.
    Outage(Duration),
    /// The whole host stands still.
    Pause(Duration),
    /// Its backends fail their checks, too.
    FullDisk,
}

/// Since when each host has had some trouble.
#[derive(Default)]
struct TroubleSince(BTreeMap<usize, Duration>);

impl TroubleSince {
    /// Returns whether the host's trouble has lasted for [`NOTICE_TIME`].
    fn note(&mut self, host: usize, now: Duration, has_trouble: bool) -> bool {
        if !has_trouble {
            self.0.remove(&host);
            return false;
        }
        now >= *self.0.entry(host).or_insert(now) + NOTICE_TIME
    }
}

struct PartialRun {
    lab: PartialLab,
    fault: PartialFault,
    /// When a stall ends.
    stall_end: Option<Duration>,
    rule: Option<Rule>,
    failing_clients: TroubleSince,
    missing_rule: TroubleSince,
}

/// The first [`FAULT_KINDS`] seeds have each kind of fault with a restart, and the next ones without.
pub(super) fn run(seed: u64) {
    let mut lab = PartialLab::new(seed, 3 + seed as usize % 3);
    let dice = &mut lab.world.dice;
    let way = dice.pick(&[FaultDirection::In, FaultDirection::Out, FaultDirection::Both]).unwrap();
    let stall = dice.millis(1000, 9900);
    let fault = match seed % FAULT_KINDS {
        0 => PartialFault::TcpClosed(FaultDirection::Both),
        1 => PartialFault::TcpClosed(way),
        2 => PartialFault::Loss { permille: 50 + dice.below(451) as u32, way },
        3 => PartialFault::UdpClosed(way),
        4 => PartialFault::DataPortClosed(way),
        5 => PartialFault::Outage(stall),
        6 => PartialFault::Pause(stall),
        _ => PartialFault::FullDisk,
    };
    let has_restart = (seed / FAULT_KINDS).is_multiple_of(2);
    println!("seed {seed}: {fault:?}, restart: {has_restart}");

    let (failing_clients, missing_rule) = Default::default();
    let mut run = PartialRun { lab, fault, stall_end: None, rule: None, failing_clients, missing_rule };
    run.begin_fault();
    run.watch(Duration::from_secs(1));
    run.change_rules(has_restart);
    run.watch(FAULT_TIME);
    run.check_recovery();
}

impl PartialRun {
    fn links(&self, way: FaultDirection) -> Vec<(usize, usize)> {
        let others = (0..self.lab.world.hosts.len()).filter(|host| *host != BACKEND_HOST);
        let links = others.flat_map(|other| match way {
            FaultDirection::In => vec![(other, BACKEND_HOST)],
            FaultDirection::Out => vec![(BACKEND_HOST, other)],
            FaultDirection::Both => vec![(other, BACKEND_HOST), (BACKEND_HOST, other)],
        });
        links.collect()
    }

    fn begin_fault(&mut self) {
        let now = self.lab.world.now;
        match self.fault {
            PartialFault::Loss { permille, way } => {
                self.lab.world.network.lossy = self.links(way).into_iter().map(|link| (link, permille)).collect();
            }
            PartialFault::UdpClosed(way) => {
                self.lab.world.network.lossy = self.links(way).into_iter().map(|link| (link, 1000)).collect();
            }
            PartialFault::TcpClosed(way) => self.lab.world.network.tcp_closed = self.links(way).into_iter().collect(),
            PartialFault::DataPortClosed(way) => self.lab.world.network.closed = self.links(way).into_iter().collect(),
            PartialFault::Outage(time) => {
                self.lab.world.network.cut = self.links(FaultDirection::Both).into_iter().collect();
                self.stall_end = Some(now + time);
            }
            PartialFault::Pause(time) => {
                self.lab.world.hosts[BACKEND_HOST].asleep = now + time;
                self.stall_end = Some(now + time);
            }
            PartialFault::FullDisk => {
                self.lab.world.hosts[BACKEND_HOST].disk_full = true;
                self.lab.health = BackendHealth::Unhealthy;
            }
        }
    }

    /// A host that restarts misses the gossip. A stalled one would be away for too long, so a client's host does then.
    fn change_rules(&mut self, has_restart: bool) {
        let restarting = has_restart.then_some(if self.stall_end.is_some() { SPARE_HOST } else { BACKEND_HOST });
        if let Some(host) = restarting {
            self.lab.world.kill(host);
        }

        let rule: Rule = "deny 192.0.2.1".parse().unwrap();
        for host in self.lab.add_rule(0, &rule).unwrap() {
            assert!(self.lab.has_rule(host, &rule), "host {host} has confirmed a rule that it lacks");
        }
        self.rule = Some(rule);

        if let Some(host) = restarting {
            self.watch(DOWNTIME);
            self.lab.world.restart(host);
        }
    }

    fn watch(&mut self, time: Duration) {
        let end = self.lab.world.now + time;
        while self.lab.world.now < end {
            self.lab.step();
            if self.stall_end.is_some_and(|end| end <= self.lab.world.now) {
                self.lab.world.network.heal();
            }
            for host in self.lab.running() {
                self.check(host);
            }
        }
    }

    fn check(&mut self, host: usize) {
        let now = self.lab.world.now;
        let single = self.lab.backend_hosts(host, Service::Single);
        let double = self.lab.backend_hosts(host, Service::Double);

        let fails = |backends: &BTreeSet<usize>| backends.is_empty() || backends.iter().any(|to| self.fails(host, *to));
        let is_failing = fails(&single) || fails(&double);
        if self.failing_clients.note(host, now, is_failing) {
            assert!(!self.lab.is_ok(host), "host {host} is ok, and its clients go to {single:?} and {double:?}");
        }

        if self.stall_end.is_some() {
            assert!(!single.is_empty() && !double.is_empty(), "host {host} refuses clients");
            assert_eq!(self.lab.symptoms(host), [""; 0], "a stall is no lasting fault");
        }

        let lacks_rule = self.rule.as_ref().is_some_and(|rule| !self.lab.has_rule(host, rule));
        if self.missing_rule.note(host, now, lacks_rule) {
            assert!(!self.lab.is_ok(host), "host {host} is ok, and lacks the rule");
        }
    }

    /// Whether connections from one host to the backends of another fail.
    fn fails(&self, from: usize, to: usize) -> bool {
        let network = &self.lab.world.network;
        let arriving = |link: (usize, usize)| match network.closed.contains(&link) {
            true => 0,
            false => 1000 - network.lossy.get(&link).copied().unwrap_or(0),
        };
        let loss = 1000 - arriving((from, to)) * arriving((to, from)) / 1000;
        loss >= FAILING_LOSS || (to == BACKEND_HOST && self.lab.health != BackendHealth::Ready)
    }

    fn check_recovery(&mut self) {
        let lab = &mut self.lab;
        lab.world.network.heal();
        lab.world.hosts[BACKEND_HOST].disk_full = false;
        lab.health = BackendHealth::Ready;
        lab.run(RECOVERY_TIME);

        for host in lab.running() {
            assert!(lab.is_ok(host), "host {host}: {:?}", lab.symptoms(host));
            assert!(lab.has_rule(host, self.rule.as_ref().unwrap()), "host {host}");
            assert_eq!(lab.backend_hosts(host, Service::Double), [BACKEND_HOST, SPARE_HOST].into());
        }
    }
}
