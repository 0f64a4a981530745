//! Measures a container's latency beside a noisy neighbour on its host.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::thread;
use std::time::{Duration, Instant};

use super::lanes::BenchLane;
use super::sample::BenchSample;
use crate::lab::noisy_neighbour::victim::{VICTIM_LOSS_TIMEOUT, Victim};
use crate::lab::noisy_neighbour::{Attack, RunningAttack};

/// The attack needs 1/`ATTACK_WARMUP_DIVISOR` of a measurement's time to fill the queues.
const ATTACK_WARMUP_DIVISOR: u32 = 4;

/// A victim and the attack beside it, if there is one.
#[derive(Debug)]
pub(super) struct NoisyNeighbourMeter {
    victim: Victim,
    attack: Option<RunningAttack>,
    _awake: Option<File>,
}

impl NoisyNeighbourMeter {
    /// Starts the attack.
    pub(super) fn start(lane: &BenchLane, attack: Option<Attack>) -> io::Result<NoisyNeighbourMeter> {
        let to = lane.to.first().ok_or(io::ErrorKind::NotFound)?;
        let tenant = lane.tenant.as_ref().ok_or(io::ErrorKind::NotFound)?;
        // Before the attack, which may let no packet through.
        let victim = Victim::new(&lane.from, &to.namespace, to.ip)?;
        let attack = attack.map(|a| a.start(tenant)).transpose()?;
        Ok(NoisyNeighbourMeter { victim, attack, _awake: keep_awake() })
    }

    /// The victim's 99th percentile in milliseconds, with the rest as details.
    ///
    /// The attack pauses between samples. Otherwise it would slow the other lanes down, and on a slow CPU build up a
    /// backlog that stalls the whole kernel for many minutes.
    pub(super) fn sample(&mut self, time: Duration) -> io::Result<BenchSample> {
        self.set_attack_paused(false);
        let sample = self.measure(time);
        self.set_attack_paused(true);
        sample
    }

    fn set_attack_paused(&self, paused: bool) {
        if let Some(attack) = &self.attack {
            attack.set_paused(paused);
        }
    }

    fn measure(&mut self, time: Duration) -> io::Result<BenchSample> {
        thread::sleep(time / ATTACK_WARMUP_DIVISOR);
        let before = self.sent()?;
        let start = Instant::now();
        let seen = self.victim.measure(time)?;
        let mut details = vec![("lost_percent", seen.loss * 100.0), ("silence_ms", milliseconds(seen.silence))];
        details.extend(seen.p50.map(|p50| ("p50_ms", milliseconds(p50))));
        if self.attack.is_some() {
            let sent = self.sent()? - before;
            details.push(("attack_per_second", sent as f64 / start.elapsed().as_secs_f64()));
        }
        // If no packet was answered, each waited for longer than this.
        Ok(BenchSample { value: milliseconds(seen.p99.unwrap_or(VICTIM_LOSS_TIMEOUT)), details })
    }

    fn sent(&mut self) -> io::Result<u64> {
        self.attack.as_mut().map_or(Ok(0), RunningAttack::sent)
    }
}

/// Keeps cores out of deep idle states while the file is open (PM QoS). In a VM, waking a core may take milliseconds,
/// which must not count as latency caused by the attack.
fn keep_awake() -> Option<File> {
    let mut latency = OpenOptions::new().write(true).open("/dev/cpu_dma_latency").ok()?;
    latency.write_all(&0_i32.to_ne_bytes()).ok()?;
    Some(latency)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
