//! Searches for the highest packet rate with at most 1 % loss: ramps up, then bisects.

/// Chooses the rates to try. Has no clock and no socket.
#[derive(Clone, Debug)]
pub(super) struct RateSearch {
    /// The highest rate that passed, and the lowest that did not.
    passed: f64,
    failed: Option<f64>,
    next: f64,
    /// The rate gets a second try, because the first one may have failed by chance.
    doubted: bool,
    best: f64,
    left: u32,
}

/// The result of sending at one rate for a while.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateProbe {
    /// Packets that left the sender.
    pub(super) sent: u64,
    /// Packets that arrived.
    pub(super) received: u64,
    /// How long the sender ran, in seconds.
    pub(super) seconds: f64,
}

impl RateProbe {
    /// The share of packets that did not arrive.
    pub(super) fn loss(&self) -> f64 {
        1.0 - self.received as f64 / self.sent.max(1) as f64
    }

    /// Packets received per second.
    pub(super) fn rate(&self) -> f64 {
        self.received as f64 / self.seconds
    }
}

/// The highest acceptable loss.
const RATE_SEARCH_MAX_LOSS: f64 = 0.01;
/// Loss up to here may have been a hiccup of the machine.
const RATE_SEARCH_RETRY_LOSS: f64 = 0.05;
/// If the sender reaches less than this share of the rate, the sender is the bottleneck.
const MIN_SENT_SHARE: f64 = 0.9;
/// The search stops when the lowest failed rate is within this factor of the highest passed one.
const RATE_SEARCH_TOLERANCE: f64 = 1.04;
const RATE_STEP_UP: f64 = 1.4;
const RATE_STEP_DOWN: f64 = 0.6;

impl RateSearch {
    /// Begins at `start` packets per second, and tries at most `probes` rates.
    pub(super) fn new(start: f64, probes: u32) -> RateSearch {
        RateSearch { passed: 0.0, failed: None, next: start, doubted: false, best: 0.0, left: probes }
    }

    /// The next rate to try. `None` when the search is over.
    pub(super) fn next(&self) -> Option<f64> {
        if self.left > 0 { Some(self.next) } else { None }
    }

    /// Advances the search for the highest rate with acceptable loss by the result of the last probe. The rate rises
    /// until one fails, and is then bisected until the bounds are close.
    pub(super) fn observe(&mut self, probe: RateProbe) {
        self.left = self.left.saturating_sub(1);
        let passed = probe.loss() <= RATE_SEARCH_MAX_LOSS;
        // A sender that does not keep up, but sent more than ever, was only
        // kept from running for a while.
        let kept_up = probe.sent as f64 >= self.next * probe.seconds * MIN_SENT_SHARE
            || probe.rate() > self.best * RATE_SEARCH_TOLERANCE;
        if passed {
            self.best = self.best.max(probe.rate());
        }

        // A doubtful result is probed once more at the same rate.
        let is_doubtful = if passed { !kept_up } else { probe.loss() <= RATE_SEARCH_RETRY_LOSS };
        if is_doubtful && !self.doubted {
            self.doubted = true;
            return;
        }

        match (passed, kept_up) {
            (true, true) => self.passed = self.next,
            // More than the sender can do: there is nothing above to be found.
            (true, false) => self.left = 0,
            (false, _) => self.failed = Some(self.next),
        }
        self.doubted = false;

        self.next = match self.failed {
            None => self.passed * RATE_STEP_UP,
            Some(failed) if self.passed == 0.0 => failed * RATE_STEP_DOWN,
            Some(failed) => (self.passed + failed) / 2.0,
        };
        if self.failed.is_some_and(|failed| failed < self.passed * RATE_SEARCH_TOLERANCE) {
            self.left = 0;
        }
    }

    /// The highest rate received so far with little enough loss, in packets per second; zero if there was none.
    pub(super) fn best(&self) -> f64 {
        self.best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches on a path that carries `capacity` packets per second and drops the rest, with a sender that reaches
    /// `sender`.
    fn search(start: f64, capacity: f64, sender: f64) -> (f64, usize) {
        let mut search = RateSearch::new(start, 30);
        let mut probes = 0;
        while let Some(rate) = search.next() {
            let sent = rate.min(sender);
            let received = sent.min(capacity) as u64;
            search.observe(RateProbe { sent: sent as u64, received, seconds: 1.0 });
            probes += 1;
        }
        (search.best(), probes)
    }

    #[test]
    fn finds_the_capacity_from_below_and_from_above() {
        for start in [1e3, 5e4, 9e5, 1e7] {
            let (best, probes) = search(start, 250_000.0, 1e9);
            assert!((235_000.0..=250_000.0).contains(&best), "{best} from {start}");
            assert!(probes < 30, "{probes} from {start}");
        }
    }

    #[test]
    fn stops_where_the_sender_is_the_limit() {
        let (best, _) = search(50_000.0, 1e9, 300_000.0);
        assert_eq!(best, 300_000.0);
    }

    #[test]
    fn a_sender_that_others_keep_from_running_does_not_end_it() {
        let mut search = RateSearch::new(40_000.0, 30);
        while let Some(rate) = search.next() {
            let sent = (rate * 0.7).min(200_000.0) as u64;
            search.observe(RateProbe { sent, received: sent, seconds: 1.0 });
        }
        assert_eq!(search.best(), 200_000.0);
    }

    #[test]
    fn a_hiccup_gets_a_second_try_and_a_dead_path_ends() {
        let mut search = RateSearch::new(1000.0, 10);
        search.observe(RateProbe { sent: 1000, received: 970, seconds: 1.0 });
        assert_eq!(search.next(), Some(1000.0));
        search.observe(RateProbe { sent: 1000, received: 1000, seconds: 1.0 });
        assert_eq!(search.next(), Some(1400.0));

        let mut dead = RateSearch::new(1000.0, 10);
        while dead.next().is_some() {
            dead.observe(RateProbe { sent: 100, received: 0, seconds: 1.0 });
        }
        assert_eq!(dead.best(), 0.0);
        assert_eq!(RateProbe { sent: 0, received: 0, seconds: 1.0 }.loss(), 1.0);
    }
}
