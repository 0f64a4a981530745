//! Measures the loss rate of a data path, once a probe has been lost on it. A sound path gets no further probes.
//!
//! Probes take the data port, there and back. They leave one by one, because disturbed Wi-Fi loses everything for a
//! part of each second. Some have the path MTU, because a bad cable loses mostly large packets.
//!
//! Each size is counted apart, and only short gaps between two answers count: a stall, a restart, a closed port or a
//! smaller path MTU loses a long run of probes, and is no loss rate. A late answer still counts, so a full queue and a
//! daemon without CPU time lose nothing.
//!
//! A mobile link always loses a little, and is often metered. So a measurement that finds only slight loss ends, and a
//! [`LossPause`] follows. A probe that is lost meanwhile starts only a spot check, which goes on if the loss has grown.
//!
//! Answers are short, so only the sender can see that its large packets are lost. It reports lasting loss to the other
//! host, whose clients wait for those packets.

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
const SOUND_PERCENT: u8 = 6;
/// Loss is slight if it is below [`LOSSY_PERCENT`] after at least this many probes. With fewer, chance would often
/// make 10 % look slight.
const SLIGHT_LOSS_PROBES: usize = 15 * LOSS_PROBES_PER_SECOND;
/// Chance seldom makes this much loss look slight, so fewer probes show that it is over.
const HEAVY_PERCENT: u8 = 2 * LOSSY_PERCENT;
const LOSS_PAUSE: Duration = Duration::from_secs(60);
/// A spot check begins with this many large probes, which meet every kind of loss.
const SPOT_CHECK_PROBES: usize = LOSS_PROBES_PER_SECOND;
/// If so many of them are lost, it becomes a measurement: one time in 13 at 6 % of loss, and three in four at 30 %.
const SPOT_CHECK_LOSSES: usize = 2;
const LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Outlasts a few lost reports.
pub(super) const LOSS_REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// From this [`HeavyLossDetector::score`] on, most probes are lost. A loss of 30 % reaches it 1 % of the time.
const HEAVY_LOSS_SCORE: u8 = 5;
/// How long a score counts after the last answer. A sound path may get no further probes that would lower it.
const HEAVY_LOSS_LIFETIME: Duration = Duration::from_secs(10);

/// The loss on a data path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathLoss {
    /// The share of round trips that fail. If mostly large packets are lost, the share of those.
    pub percent: u8,
    /// Whether the loss is high, and has lasted.
    pub is_lasting: bool,
}

/// Finds a path that loses most of its probes. A [`LossMeter`] takes the long gaps on such a path for outages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeavyLossDetector {
    /// Rises with each answer that follows a lost probe, and falls with each other answer. A stall adds only one.
    score: u8,
    expires: Now,
}

impl HeavyLossDetector {
    pub(super) fn on_answer(&mut self, now: Now, follows_loss: bool) {
        let score = if now < self.expires { self.score } else { 0 };
        self.score = if follows_loss { (score + 1).min(2 * HEAVY_LOSS_SCORE) } else { score.saturating_sub(1) };
        self.expires = now + HEAVY_LOSS_LIFETIME;
    }

    pub(super) fn is_heavy(self, now: Now) -> bool {
        now < self.expires && self.score >= HEAVY_LOSS_SCORE
    }
}

/// The time after a measurement that has found loss, but too little for a problem.
#[derive(Clone, Copy, Debug)]
pub(super) struct LossPause {
    pub(super) until: Now,
    /// The loss to show meanwhile. 0 if it had stopped.
    pub(super) percent: u8,
}

/// The lasting loss that the other host measures.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReportedLoss {
    pub(super) until: Now,
    pub(super) percent: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum MeterVerdict {
    Continue,
    End,
    Pause(LossPause),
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MeterKind {
    #[default]
    Measurement,
    SpotCheck,
    /// A measurement during a pause. The loss was slight a moment ago, so fewer probes confirm that.
    AfterSpotCheck,
}

#[derive(Debug, Default)]
pub(super) struct LossMeter {
    /// The latest last.
    probes: VecDeque<LossProbe>,
    kind: MeterKind,
    /// Large probes would tell nothing new then. They cost ten times as much, and add to the loss on a full line.
    is_size_ruled_out: bool,
    has_been_heavy: bool,
    /// When the other host was last told of lasting loss. `None` once it has been told of the end.
    last_report: Option<Now>,
    pub(super) next_probe: Now,
    pub(super) loss: PathLoss,
}

impl LossMeter {
    pub(super) fn new(now: Now) -> LossMeter {
        LossMeter { next_probe: now, ..LossMeter::default() }
    }

    pub(super) fn spot_check(now: Now) -> LossMeter {
        LossMeter { kind: MeterKind::SpotCheck, ..LossMeter::new(now) }
    }

    /// Every second probe is large, for as long as the size may be the cause.
    pub(super) fn next_size(&self) -> LossProbeSize {
        if self.kind == MeterKind::SpotCheck {
            return if self.probes.len() < SPOT_CHECK_PROBES {
                LossProbeSize::PathMtu
            } else {
                LossProbeSize::Shortest
            };
        }

        let follows_short = self.probes.back().is_some_and(|probe| probe.size == LossProbeSize::Shortest);
        match follows_short && !self.is_size_ruled_out {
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

    /// The percentage to report to the other host, if a report is due. 0 withdraws the earlier ones.
    pub(super) fn take_report(&mut self, now: Now, verdict: MeterVerdict) -> Option<u8> {
        let goes_on = self.loss.is_lasting && matches!(verdict, MeterVerdict::Continue);
        if !goes_on {
            return self.last_report.take().map(|_| 0);
        }
        if self.last_report.is_some_and(|last| now < last + LOSS_REPORT_INTERVAL) {
            return None;
        }
        self.last_report = Some(now);
        Some(self.loss.percent)
    }

    /// Takes the loss from the probes whose answers are due, and decides whether to measure on.
    pub(super) fn evaluate(&mut self, now: Now, timeout: Duration) -> MeterVerdict {
        let ended: Vec<&LossProbe> = self.probes.iter().filter(|probe| probe.sent + timeout <= now).collect();
        if self.kind == MeterKind::SpotCheck && ended.len() >= SPOT_CHECK_PROBES {
            if ended.iter().filter(|probe| !probe.is_answered).count() < SPOT_CHECK_LOSSES {
                return MeterVerdict::End;
            }
            // Had these probes lost less, the meter would have ended. So they overstate the loss of large packets.
            self.probes.drain(..SPOT_CHECK_PROBES);
            self.kind = MeterKind::AfterSpotCheck;
            return MeterVerdict::Continue;
        }
        if ended.len() < MIN_LOSS_PROBES {
            return MeterVerdict::Continue;
        }

        let short = LossTally::of(&ended, LossProbeSize::Shortest);
        let large = LossTally::of(&ended, LossProbeSize::PathMtu);
        self.is_size_ruled_out = short.percent >= HEAVY_PERCENT || large.percent < 2 * short.percent;
        self.has_been_heavy |= self.is_size_ruled_out && short.percent.midpoint(large.percent) >= HEAVY_PERCENT;
        let is_of_any_size = short.is_high() && self.is_size_ruled_out;
        let percent = if is_of_any_size { short.percent } else { short.percent.max(large.percent) };
        let is_lasting = match self.loss.is_lasting {
            true => percent >= SOUND_PERCENT,
            false => short.has_lasted() || large.has_lasted(),
        };
        self.loss = PathLoss { percent, is_lasting };

        // Only half of the probes can show a loss by size, so it takes twice as many to show its end.
        let is_by_size = large.is_high() && !short.is_high();
        let needed = if is_by_size { 2 * MIN_LOSS_PROBES } else { MIN_LOSS_PROBES };
        let last_loss = short.last_loss.max(large.last_loss);
        let has_stopped = ended.iter().filter(|probe| Some(probe.sent) > last_loss).count() >= needed;

        let until = now + LOSS_PAUSE;
        if has_stopped {
            // A lossy path may have had a lucky run, so its next lost probe starts a whole measurement.
            let was_lossy = is_lasting && percent >= LOSSY_PERCENT;
            return match was_lossy || last_loss.is_none() {
                true => MeterVerdict::End,
                false => MeterVerdict::Pause(LossPause { until, percent: 0 }),
            };
        }
        match self.slight_loss(&ended) {
            Some(percent) => MeterVerdict::Pause(LossPause { until, percent }),
            None => MeterVerdict::Continue,
        }
    }

    /// The loss of the latest probes, if there are enough of them to call it slight.
    fn slight_loss(&self, ended: &[&LossProbe]) -> Option<u8> {
        let needed = match self.loss.is_lasting {
            // Otherwise a bad moment and the slight loss after it would add up to lasting loss.
            false if self.has_been_heavy => MIN_LOSS_PROBES,
            false if self.kind == MeterKind::AfterSpotCheck => ended.len(),
            false => ended.len().max(SLIGHT_LOSS_PROBES),
            true if self.has_been_heavy && self.is_size_ruled_out => 2 * MIN_LOSS_PROBES,
            // Loss near the limit would come and go as a problem, so it must fall below `SOUND_PERCENT` first.
            true => return None,
        };
        let latest = &ended[ended.len().checked_sub(needed)?..];

        let mut percent = LossTally::of(latest, LossProbeSize::Shortest).percent;
        if !self.is_size_ruled_out {
            percent = percent.max(LossTally::of(latest, LossProbeSize::PathMtu).percent);
        }
        if percent < LOSSY_PERCENT { Some(percent) } else { None }
    }
}
