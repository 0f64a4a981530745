//! A model test of which rules a container obeys: with second networks, labels, services, `apply --prune`, and a host
//! that is switched off or restored from a backup. For each step:
//!
//! - What is closed before and after it is closed throughout. A prober sends there meanwhile.
//! - A connection that is allowed before and after it survives.
//! - Afterwards, packets and `policy check` on each host agree with the model.

mod lab;
mod model;

use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::mem::discriminant;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use socket2::{Socket, Type};

use self::lab::{RuleLab, bind, echo, server, target};
use self::model::{EgressPath, HOST_PORT, PORTS, RuleModel, RuleStep, RuleSubject, host_of};
use support::{CONVERGENCE_WAIT, holds_within};

const FIXED_SEED: u64 = 189;
const STEPS: usize = 40;
/// Shorter than a write to the disk, so shorter than any gap between two changes.
const PROBE_INTERVAL: Duration = Duration::from_micros(300);

#[test]
fn a_fixed_seed_keeps_to_the_model() {
    need!(support::root());
    run(FIXED_SEED);
}

#[test]
fn the_fixed_seed_has_every_step() {
    let has_all = |seed: &u64| {
        let script = RuleModel::script(*seed, STEPS);
        let kinds: HashSet<_> = script.iter().map(discriminant).collect();
        kinds.len() == 9 && boots_with_own_rules(&script) && restores_own_rules(&script)
    };
    assert!(has_all(&FIXED_SEED), "this seed has: {:?}", (0..).find(has_all));
}

/// Whether the second host's containers return with own rules that decide a path: those from before it went off, late
/// ones, and late ones that find the containers stopped.
fn boots_with_own_rules(script: &[RuleStep]) -> bool {
    let mut model = RuleModel::new();
    let mut at_power_off = model.rules.clone();
    let (mut has_early, mut has_late, mut has_late_while_stopped) = (false, false, false);

    for step in script {
        model.apply(step);
        let decides = |is_early: bool| {
            let mut without = model.clone();
            without.rules.retain(|rule| {
                let is_own = matches!(rule.subject, RuleSubject::Container(c) if host_of(c) == 1);
                !is_own || at_power_off.contains(rule) != is_early
            });
            without.paths() != model.paths()
        };
        match step {
            RuleStep::PowerOff => at_power_off = model.rules.clone(),
            RuleStep::PowerOn { is_staged } => {
                has_early |= decides(true);
                has_late |= !is_staged && decides(false);
                has_late_while_stopped |= *is_staged && decides(false);
            }
            _ => {}
        }
    }
    has_early && has_late && has_late_while_stopped
}

/// Whether a restore meets a container with two interfaces, of which only its own rules close a path.
fn restores_own_rules(script: &[RuleStep]) -> bool {
    let mut model = RuleModel::new();
    script.iter().any(|step| {
        model.apply(step);
        let RuleStep::Restore { connected } = step else { return false };

        let mut without = model.clone();
        without.rules.retain(|rule| !matches!(rule.subject, RuleSubject::Container(_)));
        let would_open = |path: &EgressPath| !model.is_open(*path) && without.is_open(*path);
        model.paths().keys().any(|path| connected.contains(&path.container) && would_open(path))
    })
}

pub(crate) fn run(seed: u64) {
    let command = "tests/run --release --test chaos -- --ignored --nocapture new_seeds_of_rules";
    println!("repeat it: VXMESH_CHAOS_SEED={seed} {command}");
    let (mut lab, mut model) = (RuleLab::new(), RuleModel::new());
    let mut connections = BTreeMap::new();
    check_paths(&lab, &model, &mut connections);
    // All states that the second host has missed, from the one in which it went off.
    let mut missed: Vec<RuleModel> = Vec::new();
    for (number, step) in RuleModel::script(seed, STEPS).iter().enumerate() {
        println!("{number:3} {step:?}");
        let before = model.clone();
        model.apply(step);
        let was_closed = |path: &EgressPath| {
            !before.is_open(*path) && (host_of(path.container) == 0 || missed.iter().all(|then| !then.is_open(*path)))
        };
        let is_new = |path: &EgressPath| match step {
            RuleStep::Connect { container } => (*container, 1) == (path.container, path.network),
            _ => false,
        };
        let closed = model.paths().into_iter().filter(|(path, is_open)| !is_open && (was_closed(path) || is_new(path)));
        lab.prepare(step);
        let probes: Vec<_> = closed.map(|(path, _)| (path, lab.socket(path, Type::DGRAM))).collect();
        let after = model.paths();
        connections.retain(|path, _| after.get(path) == Some(&true) && !may_flicker(step, [&before, &model], *path));
        if let RuleStep::Restore { .. } = step {
            // These containers get new interfaces.
            connections.retain(|path, _| host_of(path.container) == 0);
        }
        while_probing(&probes, || {
            lab.perform(step);
            check_paths(&lab, &model, &mut connections);
        });
        for trap in &lab.traps {
            let mut text = [0; 128];
            if let Ok(len) = trap.recv(&mut text) {
                panic!("closed before and after, but open in between: {}", String::from_utf8_lossy(&text[..len]));
            }
        }
        missed = if model.is_off { [missed, vec![model.clone()]].concat() } else { Vec::new() };
    }
}

/// Other hosts hear of a file's subjects one by one. While a container gets its first allows or loses its last ones,
/// a part of them is an allowlist of its own, and rules fail closed.
fn may_flicker(step: &RuleStep, [before, after]: [&RuleModel; 2], path: EgressPath) -> bool {
    let is_elsewhere = matches!(step, RuleStep::Apply { at, .. } if *at != host_of(path.container));
    is_elsewhere && before.has_allowlist(path) != after.has_allowlist(path)
}

fn while_probing(probes: &[(EgressPath, Socket)], work: impl FnOnce()) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                // The interface may not be there yet, and the rules answer with errors.
                for (path, socket) in probes.iter().filter(|(path, socket)| bind(socket, *path).is_ok()) {
                    let _ = socket.send_to_with_flags(
                        format!("{path:?}").as_bytes(),
                        &server(*path).into(),
                        libc::MSG_DONTWAIT,
                    );
                }
                thread::sleep(PROBE_INTERVAL);
            }
        });
        let _stop = Stop(&is_over);
        work();
    });
}

/// Waits until new connections and `policy check` agree with the model, and then tries the old connections.
fn check_paths(lab: &RuleLab, model: &RuleModel, connections: &mut BTreeMap<EgressPath, TcpStream>) {
    let paths = model.paths();
    // A closed port of the host is left to the prober, which uses up the rate of ICMP errors that would refuse a SYN.
    for (path, is_open) in paths.iter().filter(|(path, is_open)| **is_open || path.port != HOST_PORT) {
        let mut result = None;
        let agrees = holds_within(CONVERGENCE_WAIT, || match result.insert(lab.connect(*path)) {
            Ok(_) => *is_open,
            Err(e) => !is_open && e.kind() == ErrorKind::ConnectionRefused,
        });
        assert!(agrees, "{path:?} is {}, but: {result:?}", if *is_open { "open" } else { "closed" });
        if let Some(Ok(stream)) = result {
            connections.entry(*path).or_insert(stream);
        }
    }
    for (container, port) in model.running().flat_map(|container| PORTS.map(|port| (container, port))) {
        let is_open = paths.iter().any(|(path, is_open)| (path.container, path.port) == (container, port) && *is_open);
        let line = format!("policy check container:c{container} {}", target(port));
        for host in &lab.hosts[..if model.is_off { 1 } else { 2 }] {
            let agrees = || host.try_line(&line).out.contains(if is_open { "is allowed" } else { "is refused" });
            assert!(holds_within(CONVERGENCE_WAIT, agrees), "{:?} differs from the packet", host.try_line(&line));
        }
    }
    for (path, stream) in connections {
        echo(stream).unwrap_or_else(|e| panic!("{path:?} is open before and after, but its connection ends: {e}"));
    }
}
