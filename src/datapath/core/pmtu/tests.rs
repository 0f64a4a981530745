//! Tests with a virtual path that refuses large packets, loses some others, and delays answers.

use proptest::prelude::*;

use super::*;

const PEER: u8 = 7;
/// The round-trip time.
const DELAY: Duration = Duration::from_millis(40);
/// Time between two checks.
const CHECK: Duration = Duration::from_secs(4);

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

struct SimulatedPath {
    prober: PmtuProber<u8>,
    now: Now,
    mtu: u16,
    delay: Duration,
    /// Lost probes and answers, in percent.
    loss: u64,
    random: u64,
    answers: VecDeque<(Now, u64)>,
    probes: Vec<u16>,
    check: Now,
}

impl SimulatedPath {
    fn new(ceiling: u16, mtu: u16, loss: u64, seed: u64) -> SimulatedPath {
        let mut prober = PmtuProber::new(PmtuSettings::default(), seed);
        let now = seconds(1000);
        prober.peer(now, PEER, ceiling);
        let random = seed | 1;
        let (answers, probes) = (VecDeque::new(), Vec::new());
        SimulatedPath { prober, now, mtu, delay: DELAY, loss, random, answers, probes, check: now + CHECK }
    }

    fn lost(&mut self) -> bool {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 20) % 100 < self.loss
    }

    /// Runs the next event.
    fn step(&mut self) {
        while let Some(probe) = self.prober.output() {
            assert_eq!(probe.to, PEER);
            self.probes.push(probe.size);
            if probe.size <= self.mtu && !self.lost() {
                self.answers.push_back((self.now + self.delay, probe.nonce));
                self.answers.make_contiguous().sort_by_key(|(at, _)| *at);
            }
        }
        let due = self.prober.due().unwrap_or(Now::MAX).min(self.check);
        assert!(due >= self.now, "time goes on");
        match self.answers.front().copied() {
            Some((at, nonce)) if at <= due => {
                self.answers.pop_front();
                self.now = at;
                self.prober.answered(at, PEER, nonce);
            }
            _ => {
                self.now = due;
                if due == self.check {
                    self.prober.check(due, PEER);
                    self.check += CHECK;
                }
                self.prober.tick(due);
            }
        }
    }

    /// Runs the path for this time. Calls `look` after each step.
    fn run(&mut self, time: Duration, mut look: impl FnMut(&SimulatedPath)) {
        let end = self.now + time;
        while self.now < end {
            self.step();
            look(self);
        }
    }

    fn settle(&mut self, time: Duration) -> Option<u16> {
        self.run(time, |_| {});
        self.confirmed()
    }

    fn confirmed(&self) -> Option<u16> {
        self.prober.confirmed(PEER)
    }

    fn changes(&mut self) -> Vec<u16> {
        std::iter::from_fn(|| self.prober.changed()).map(|(_, size)| size).collect()
    }
}

#[test]
fn a_path_without_surprises_costs_one_probe() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    assert_eq!(path.confirmed(), None, "nothing is known yet");
    assert_eq!(path.settle(DELAY), Some(1500));
    assert_eq!((path.changes(), path.probes.as_slice()), (vec![1500], &[1500][..]));
    path.settle(seconds(3600));
    let more = path.probes.len() - 1;
    assert_eq!(more, 900, "one a check");
    assert!(path.changes().is_empty(), "a change is told once");
}

#[test]
fn every_size_is_found_to_the_byte() {
    for ceiling in [1500, 9000, u16::MAX] {
        for mtu in [576, 1124, 1199, 1200, 1201, 1279, 1280, 1399, 1400, 1450, 1492, 1499, 1500, 1501, 8950, 8999] {
            let mut path = SimulatedPath::new(ceiling, mtu, 0, 1);
            assert_eq!(path.settle(seconds(90)), Some(mtu.min(ceiling)), "{mtu} of {ceiling}");
        }
    }
    let mut small = SimulatedPath::new(1000, 1000, 0, 1);
    assert_eq!(small.settle(seconds(60)), Some(1000), "a ceiling below the base");
}

#[test]
fn plausible_sizes_are_found_soon() {
    let mut path = SimulatedPath::new(1500, 1492, 0, 1);
    path.run(seconds(60), |path| {
        let late = path.now > seconds(1006);
        assert!(!late || path.confirmed() == Some(1492), "{:?}", path.confirmed());
    });
}

#[test]
fn a_path_that_shrinks_is_noticed_and_its_growth_too() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    path.settle(seconds(100));
    path.changes();
    assert!(!path.prober.is_narrow(PEER));
    path.mtu = 1400;
    path.settle(seconds(9));
    assert!(path.confirmed() <= Some(1400), "{:?}", path.confirmed());
    assert!(path.prober.is_narrow(PEER));
    assert_eq!(path.settle(seconds(60)), Some(1400));
    path.mtu = 1480;
    assert_eq!(path.settle(seconds(30)), Some(1480));
    path.mtu = 1500;
    assert_eq!(path.settle(seconds(5)), Some(1500));
    assert!(!path.prober.is_narrow(PEER));
}

#[test]
fn a_silent_peer_keeps_its_size() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    path.settle(seconds(100));
    path.changes();
    path.loss = 100;
    assert_eq!(path.settle(seconds(3600)), Some(1500));
    path.loss = 0;
    assert_eq!(path.settle(seconds(120)), Some(1500));
    assert!(path.changes().is_empty(), "its size never fell");
    // The peer comes back with another path MTU.
    path.loss = 100;
    path.settle(seconds(600));
    (path.loss, path.mtu) = (0, 1350);
    assert_eq!(path.settle(seconds(120)), Some(1350));
}

#[test]
fn silence_is_noticed_soon_and_its_end_too() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    assert_eq!(path.prober.standing(PEER), PathStatus::Unknown);
    path.settle(seconds(100));
    assert_eq!(path.prober.standing(PEER), PathStatus::Answers(DELAY));
    path.loss = 100;
    let start = path.now;
    path.settle(seconds(9));
    let PathStatus::Silent(since) = path.prober.standing(PEER) else { panic!("{:?}", path.prober) };
    assert!(since - start <= CHECK);
    path.loss = 0;
    path.settle(CHECK + DELAY);
    assert_eq!(path.prober.standing(PEER), PathStatus::Answers(DELAY));
}

/// The prober asks peer 2 without a call to [`PmtuProber::check`].
#[test]
fn when_one_silent_peer_answers_all_are_asked() {
    let mut prober = PmtuProber::new(PmtuSettings::default(), 0);
    [1, 2].into_iter().for_each(|peer| prober.peer(Now::ZERO, peer, 1500));
    let mut now = Now::ZERO;
    while now < seconds(600) {
        now = prober.due().unwrap();
        prober.tick(now);
    }
    let sent = std::iter::from_fn(|| prober.output()).filter(|p| p.to == 1).last().unwrap();
    now += seconds(1);
    prober.answered(now, 1, sent.nonce);
    prober.tick(now);
    assert!(std::iter::from_fn(|| prober.output()).any(|probe| probe.to == 2));
}

#[test]
fn a_peer_that_comes_later_is_found_at_its_full_size() {
    let mut path = SimulatedPath::new(1500, 1500, 100, 1);
    assert_eq!(path.settle(seconds(600)), None);
    path.loss = 0;
    assert_eq!(path.settle(seconds(61)), Some(1500));
}

/// A peer that was silent during a search is searched again.
#[test]
fn a_search_without_a_peer_is_not_believed_for_long() {
    let mut path = SimulatedPath::new(1500, 1480, 0, 1);
    while path.confirmed().is_none() {
        path.step();
    }
    assert_eq!(path.confirmed(), Some(1200), "the ceiling was lost, the base was not");
    path.loss = 100;
    path.settle(seconds(300));
    path.loss = 0;
    assert_eq!(path.settle(seconds(120)), Some(1480));
}

#[test]
fn only_the_first_answer_with_a_peers_nonce_counts() {
    let mut prober = PmtuProber::new(PmtuSettings::default(), 100);
    prober.peer(seconds(1), 1, 1500);
    prober.peer(seconds(1), 2, 1500);
    let first = prober.output().unwrap();
    let second = prober.output().unwrap();
    assert_eq!((first.to, second.to, prober.output()), (1, 2, None));
    prober.answered(seconds(1), 1, second.nonce);
    prober.answered(seconds(1), 3, first.nonce);
    assert_eq!(prober.changed(), None);
    prober.tick(seconds(3));
    assert_eq!(prober.answered(seconds(4), 1, first.nonce), Some(seconds(3)), "it is late, and counts");
    assert_eq!((prober.changed(), prober.changed()), (Some((1, 1500)), None));
    assert_eq!(prober.answered(seconds(4), 1, first.nonce), None);
    assert_eq!((prober.changed(), prober.confirmed(1)), (None, Some(1500)));
}

#[test]
fn late_answers_lower_no_size() {
    for delay in [1, 2, 3, 4, 5, 8, 12].map(|n| seconds(n) + DELAY) {
        for is_known in [false, true] {
            let mut path = SimulatedPath::new(1500, 1500, 0, 1);
            path.settle(seconds(if is_known { 10 } else { 0 }));
            for delay in [delay, DELAY, delay] {
                path.delay = delay;
                path.run(seconds(40), |path| assert!(!path.prober.is_narrow(PEER), "{delay:?}"));
            }
            assert_eq!(path.changes(), [1500]);
        }
    }
}

#[test]
fn a_path_below_the_base_is_never_silent() {
    let mut path = SimulatedPath::new(1500, 1124, 0, 1);
    path.run(seconds(60), |path| assert!(!matches!(path.prober.standing(PEER), PathStatus::Silent(_))));
    assert!(path.prober.is_narrow(PEER));
}

#[test]
fn a_ceiling_that_changes_is_followed() {
    let mut path = SimulatedPath::new(1500, 9000, 0, 1);
    path.settle(DELAY);
    path.prober.peer(path.now, PEER, 1500);
    assert_eq!(path.prober.output(), None, "nothing new");
    path.prober.peer(path.now, PEER, 1400);
    assert_eq!((path.confirmed(), path.changes()), (Some(1400), vec![1400]));
    path.prober.peer(path.now, PEER, 9000);
    assert_eq!(path.settle(seconds(1)), Some(9000));
}

#[test]
fn a_silent_peer_gets_its_size_back_when_the_ceiling_rises_again() {
    let mut path = SimulatedPath::new(1500, 1492, 0, 1);
    path.settle(seconds(60));
    path.loss = 100;

    for (ceiling, size) in [(1420, 1420), (1280, 1280), (1400, 1400), (1500, 1492)] {
        path.prober.peer(path.now, PEER, ceiling);
        assert_eq!((path.settle(seconds(4)), path.changes()), (Some(size), vec![size]));
    }

    // Probes correct a size that the path no longer has, and it does not come back.
    path.loss = 0;
    path.mtu = 1400;
    assert_eq!(path.settle(seconds(90)), Some(1400));
    path.prober.peer(path.now, PEER, 9000);
    assert_eq!(path.confirmed(), Some(1400));
}

#[test]
fn a_size_from_before_the_ceiling_fell_comes_back_only_if_no_probe_can_tell() {
    for (loss, size) in [(0, 1400), (100, 1500)] {
        let mut path = SimulatedPath::new(1500, 1500, 0, 1);
        path.settle(seconds(60));
        path.prober.peer(path.now, PEER, 1280);
        path.settle(seconds(4));

        (path.mtu, path.loss) = (1400, loss);
        path.prober.peer(path.now, PEER, 1500);

        assert_eq!(path.settle(seconds(90)), Some(size));
        assert_eq!(path.changes().into_iter().max(), Some(size));
    }
}

/// Checks only the reachability, and returns the sizes of the probes within `time`. Puts off the regular checks.
fn probes_for_reachability(path: &mut SimulatedPath, time: Duration) -> Vec<u16> {
    path.probes.clear();
    path.check = path.now + seconds(3600);
    path.prober.check_reachability(path.now, PEER);
    path.settle(time);
    path.probes.clone()
}

#[test]
fn a_check_of_reachability_is_one_short_probe() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    path.settle(DELAY);
    let start = path.now;

    assert_eq!(probes_for_reachability(&mut path, DELAY), [0]);
    assert_eq!((path.confirmed(), path.prober.due()), (Some(1500), None));
    assert_eq!(path.prober.size_unchecked_since(PEER), Some(start));

    path.prober.check(path.now, PEER);
    assert_eq!(path.prober.size_unchecked_since(PEER), None);
}

#[test]
fn a_lost_check_of_reachability_is_repeated_at_full_size() {
    let mut path = SimulatedPath::new(1500, 1500, 0, 1);
    path.settle(DELAY);
    let start = path.now;
    path.loss = 100;

    assert_eq!(probes_for_reachability(&mut path, seconds(3)), [0, 1500, 0, 1500, 0]);
    assert_eq!(path.prober.standing(PEER), PathStatus::Silent(start));
}

#[test]
fn a_check_of_reachability_finds_that_a_narrow_path_has_grown() {
    let mut path = SimulatedPath::new(1500, 1400, 0, 1);
    assert_eq!(path.settle(seconds(90)), Some(1400));
    while path.prober.peers[&PEER].trial.is_some() {
        path.step();
    }
    path.mtu = 1500;

    probes_for_reachability(&mut path, 2 * DELAY);
    assert_eq!(path.confirmed(), Some(1500));
}

#[test]
fn a_forgotten_peer_is_not_probed() {
    let mut prober = PmtuProber::new(PmtuSettings::default(), 0);
    prober.peer(seconds(1), 1, 1500);
    prober.forget(1);
    assert_eq!((prober.due(), prober.output(), prober.changed()), (None, None, None));
    assert_eq!(prober.confirmed(1), None);
}

#[test]
fn loss_costs_little() {
    let (mut right, mut all) = (Duration::ZERO, Duration::ZERO);
    for seed in 1..40 {
        let mut path = SimulatedPath::new(1500, 1450, 20, seed * 0x9e37_79b9);
        let mut before = (path.now, None);
        path.run(seconds(7200), |path| {
            let passed = path.now - before.0;
            all += passed;
            if before.1 == Some(1450) {
                right += passed;
            }
            before = (path.now, path.confirmed());
        });
    }
    let share = right.as_secs_f64() / all.as_secs_f64();
    assert!(share > 0.9, "right {share:.3} of the time at 20 % loss");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Despite 30 % loss, the prober finds the right size, also after a change. The confirmed size
    /// is only too large until the next confirmation fails.
    #[test]
    fn lossy_paths_are_found_out(
        ceiling in prop_oneof![Just(1500u16), Just(9000), 1200u16..],
        first in 600u16..9100,
        second in 600u16..9100,
        loss in 0u64..30,
        seed: u64,
    ) {
        let mut path = SimulatedPath::new(ceiling, first, loss, seed);
        for mtu in [first, second] {
            path.mtu = mtu;
            let (start, truth) = (path.now, mtu.min(ceiling));
            let (mut found, mut over) = (false, Duration::ZERO);
            path.run(seconds(7200), |path| {
                found |= path.confirmed() == Some(truth);
                if path.confirmed() > Some(truth) {
                    over = path.now - start;
                }
            });
            prop_assert!(found, "{truth} is never found");
            prop_assert!(over < seconds(240), "above {truth} for {over:?}");
        }
    }
}
