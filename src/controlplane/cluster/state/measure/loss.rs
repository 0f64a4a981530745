//! Measures the loss rate of a data path, once a probe has been lost on it. A sound path gets no further probes.
//!
//! Probes take the data port, there and back. They leave one by one, because disturbed Wi-Fi loses everything for a
//! part of each second. Some have the path MTU, because a bad cable loses mostly large packets.
//!
//! Each size is counted apart, and only short gaps between two answers count: a stall, a restart, a closed port or a
//! smaller path MTU loses a long run of probes, and is no loss rate. A late answer still counts, so a full queue and a
//! daemon without CPU time lose nothing.

use std::collections::VecDeque;
use std::time::Duration;

use vxmesh_datapath::core::Now;

const LOSS_PROBES_PER_SECOND: usize = 8;
pub(super) const LOSS_PROBE_INTERVAL: Duration = Duration::from_millis(1000 / LOSS_PROBES_PER_SECOND as u64);
const MAX_LOSS_PROBES: usize = 30 * LOSS_PROBES_PER_SECOND;
/// Fewer probes give no rate. After as many in a row without a gap, the measurement ends.
const MIN_LOSS_PROBES: usize = 5 * LOSS_PROBES_PER_SECOND;
/// So many lost probes of one size in a row are an outage.
const MIN_OUTAGE_PROBES: usize = LOSS_PROBES_PER_SECOND;
/// Loss is lasting if this many seconds had some.
const LOSSY_SECONDS_TO_LAST: usize = 12;
/// A path is lossy from the first share of round trips on, and until it is below the second. Congestion control causes
/// less, and 5 % in each direction cause more.
const LOSSY_PERCENT: u8 = 8;
const SOUND_PERCENT: u8 = 4;

/// The loss on a data path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathLoss {
    /// The share of round trips that fail. If mostly large packets are lost, the share of those.
    pub percent: u8,
    /// Whether the loss is high, and has lasted.
    pub is_lasting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossProbeSize {
    Shortest,
    PathMtu,
}

#[derive(Debug)]
struct LossProbe {
    nonce: u64,
    sent: Now,
    size: LossProbeSize,
    is_answered: bool,
}

/// What the probes of one size show.
#[derive(Debug)]
struct LossTally {
    percent: u8,
    lossy_seconds: usize,
    /// When the latest probe of a gap was sent.
    last_loss: Option<Now>,
}

impl LossTally {
    fn of(probes: &[&LossProbe], size: LossProbeSize) -> LossTally {
        let mut answered = 0;
        let mut lost = Vec::new();
        let mut gap = Vec::new();
        for probe in probes.iter().filter(|probe| probe.size == size) {
            if !probe.is_answered {
                gap.push(probe.sent);
                continue;
            }
            // A gap before the first answer, or after the last, may be the edge of an outage.
            if answered > 0 && gap.len() < MIN_OUTAGE_PROBES {
                lost.append(&mut gap);
            }
            gap.clear();
            answered += 1;
        }

        let percent = (100 * lost.len() / (lost.len() + answered).max(1)) as u8;
        let lossy_seconds = lost.chunk_by(|earlier, later| earlier.as_secs() == later.as_secs()).count();
        LossTally { percent, lossy_seconds, last_loss: lost.last().copied() }
    }

    fn is_high(&self) -> bool {
        self.percent >= LOSSY_PERCENT
    }

    fn has_lasted(&self) -> bool {
        self.is_high() && self.lossy_seconds >= LOSSY_SECONDS_TO_LAST
    }
}

#[derive(Debug, Default)]
pub(super) struct LossMeter {
    /// The latest last.
    probes: VecDeque<LossProbe>,
    /// Large probes would tell nothing new then, and add to the loss on a full line.
    loses_short_probes: bool,
    pub(super) next_probe: Now,
    pub(super) loss: PathLoss,
}

impl LossMeter {
    pub(super) fn new(now: Now) -> LossMeter {
        LossMeter { next_probe: now, ..LossMeter::default() }
    }

    /// Every second probe is large, for as long as the size may be the cause.
    pub(super) fn next_size(&self) -> LossProbeSize {
        let follows_short = self.probes.back().is_some_and(|probe| probe.size == LossProbeSize::Shortest);
        match follows_short && !self.loses_short_probes {
            true => LossProbeSize::PathMtu,
            false => LossProbeSize::Shortest,
        }
    }

    pub(super) fn on_sent(&mut self, now: Now, nonce: u64, size: LossProbeSize) {
        if self.probes.len() == MAX_LOSS_PROBES {
            self.probes.pop_front();
        }
        self.probes.push_back(LossProbe { nonce, sent: now, size, is_answered: false });
    }

    pub(super) fn on_answer(&mut self, nonce: u64) {
        if let Some(probe) = self.probes.iter_mut().rfind(|probe| probe.nonce == nonce) {
            probe.is_answered = true;
        }
    }

    /// Takes the loss from the probes whose answers are due. Returns whether to measure on.
    pub(super) fn evaluate(&mut self, now: Now, timeout: Duration) -> bool {
        let ended: Vec<&LossProbe> = self.probes.iter().filter(|probe| probe.sent + timeout <= now).collect();
        if ended.len() < MIN_LOSS_PROBES {
            return true;
        }

        let short = LossTally::of(&ended, LossProbeSize::Shortest);
        let large = LossTally::of(&ended, LossProbeSize::PathMtu);
        self.loses_short_probes = short.is_high();
        let percent = if short.is_high() { short.percent } else { short.percent.max(large.percent) };
        let is_lasting = match self.loss.is_lasting {
            true => percent >= SOUND_PERCENT,
            false => short.has_lasted() || large.has_lasted(),
        };
        self.loss = PathLoss { percent, is_lasting };

        // Only half of the probes can show a loss by size, so it takes twice as many to show its end.
        let is_by_size = large.is_high() && !short.is_high();
        let needed = if is_by_size { 2 * MIN_LOSS_PROBES } else { MIN_LOSS_PROBES };
        let last_loss = short.last_loss.max(large.last_loss);
        ended.iter().filter(|probe| Some(probe.sent) > last_loss).count() < needed
    }
}
