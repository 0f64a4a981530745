//! Measures the loss rate of a data path, once a probe has been lost on it. A sound path gets no further probes.
//!
//! Each round sends a burst of small probes through the data port, there and back. Only rounds with some answer count:
//! a stall, a restart or a closed port loses all of them, and is no loss rate. A late answer still counts, so a full
//! queue and a daemon without CPU time lose nothing.

use std::collections::VecDeque;
use std::time::Duration;

use vxmesh_datapath::core::Now;

pub(super) const LOSS_PROBES_PER_ROUND: usize = 8;
const LOSS_ROUND_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LOSS_ROUNDS: usize = 30;
/// Fewer rounds give no rate. After as many in a row without partial loss, the measurement ends.
const MIN_LOSS_ROUNDS: usize = 5;
/// Loss is lasting if this many rounds have lost some probes.
const LOSSY_ROUNDS_TO_LAST: usize = 12;
/// A path is lossy from the first share of round trips on, and until it is below the second. Congestion control causes
/// less, and 5 % in each direction cause more.
const LOSSY_PERCENT: u8 = 8;
const SOUND_PERCENT: u8 = 4;

/// The loss on a data path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathLoss {
    /// The share of round trips that fail.
    pub percent: u8,
    /// Whether the loss is high, and has lasted.
    pub is_lasting: bool,
}

#[derive(Debug)]
struct LossRound {
    sent: Now,
    /// The nonces of the probes without an answer.
    unanswered: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct LossMeter {
    /// The latest last.
    rounds: VecDeque<LossRound>,
    pub(super) next_round: Now,
    pub(super) loss: PathLoss,
}

/// Whether a round has lost some of its probes, but not all.
fn is_partial_loss(lost: usize) -> bool {
    (1..LOSS_PROBES_PER_ROUND).contains(&lost)
}

impl LossMeter {
    pub(super) fn new(now: Now) -> LossMeter {
        LossMeter { rounds: VecDeque::new(), next_round: now, loss: PathLoss::default() }
    }

    pub(super) fn begin_round(&mut self, now: Now, nonces: Vec<u64>) {
        if self.rounds.len() == MAX_LOSS_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(LossRound { sent: now, unanswered: nonces });
        self.next_round = now + LOSS_ROUND_INTERVAL;
    }

    pub(super) fn on_answer(&mut self, nonce: u64) {
        for round in &mut self.rounds {
            round.unanswered.retain(|unanswered| *unanswered != nonce);
        }
    }

    /// Takes the loss from the rounds whose answers are overdue. Returns whether to measure on.
    pub(super) fn evaluate(&mut self, now: Now, timeout: Duration) -> bool {
        let ended = self.rounds.iter().filter(|round| round.sent + timeout <= now);
        let losses: Vec<usize> = ended.map(|round| round.unanswered.len()).collect();
        if losses.len() < MIN_LOSS_ROUNDS {
            return true;
        }

        if !losses.iter().rev().take(MIN_LOSS_ROUNDS).any(|lost| is_partial_loss(*lost)) {
            return false;
        }

        let answered_rounds = losses.iter().filter(|lost| **lost < LOSS_PROBES_PER_ROUND).count();
        let partial_losses = losses.iter().copied().filter(|lost| is_partial_loss(*lost));
        let lost: usize = partial_losses.clone().sum();
        let percent = (100 * lost / (answered_rounds * LOSS_PROBES_PER_ROUND)) as u8;
        let is_lasting = match self.loss.is_lasting {
            true => percent >= SOUND_PERCENT,
            false => percent >= LOSSY_PERCENT && partial_losses.count() >= LOSSY_ROUNDS_TO_LAST,
        };
        self.loss = PathLoss { percent, is_lasting };
        true
    }
}
