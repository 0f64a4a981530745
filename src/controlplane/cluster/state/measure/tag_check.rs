//! Finds a device on the path that drops or changes tagged frames, as a firewall may for their reserved bits.
//!
//! A tagged probe is sent now and then. If it gets no answer, each round sends several, and an ordinary probe as a
//! witness. Tags are blocked once only the witness was answered in a few rounds. An answer to a tagged one ends that.

use std::time::Duration;

use vxmesh_datapath::core::Now;

const ROUNDS_TO_BLOCK: u8 = 3;
/// On a lossy path, one of these is far likelier to get an answer than the witness.
pub(super) const TAGGED_PROBES_PER_ROUND: usize = 4;

/// What to send now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TagProbes {
    One,
    /// Tell [`TagCheck::set_witness`] the nonce of the ordinary probe.
    RoundWithWitness,
}

#[derive(Clone, Copy, Debug, Default)]
enum TagCheckStage {
    #[default]
    Due,
    /// Nothing is sent for an interval from this time.
    Resting(Now),
    Asked,
    Doubted {
        rounds: u8,
        witness: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TagCheck {
    stage: TagCheckStage,
    /// `None` before the first result.
    pub(super) is_blocked: Option<bool>,
}

impl TagCheck {
    /// Call this for each round of path checks. `interval` is the pause after a result.
    pub(super) fn next_probes(&mut self, now: Now, interval: Duration) -> Option<TagProbes> {
        match self.stage {
            TagCheckStage::Resting(since) if now < since + interval => None,
            TagCheckStage::Due | TagCheckStage::Resting(_) => {
                self.stage = TagCheckStage::Asked;
                Some(TagProbes::One)
            }
            TagCheckStage::Asked => {
                self.stage = TagCheckStage::Doubted { rounds: 0, witness: None };
                Some(TagProbes::RoundWithWitness)
            }
            TagCheckStage::Doubted { .. } => Some(TagProbes::RoundWithWitness),
        }
    }

    /// Ends the pause, because containers' frames get no answer.
    pub(super) fn hurry(&mut self) {
        if matches!(self.stage, TagCheckStage::Resting(_)) && self.is_blocked != Some(true) {
            self.stage = TagCheckStage::Due;
        }
    }

    pub(super) fn set_witness(&mut self, nonce: u64) {
        if let TagCheckStage::Doubted { witness, .. } = &mut self.stage {
            *witness = Some(nonce);
        }
    }

    pub(super) fn on_tagged_answer(&mut self, now: Now) {
        *self = TagCheck { stage: TagCheckStage::Resting(now), is_blocked: Some(false) };
    }

    pub(super) fn on_ordinary_answer(&mut self, now: Now, nonce: u64) {
        let TagCheckStage::Doubted { rounds, witness } = self.stage else { return };
        if witness != Some(nonce) {
            return;
        }
        if rounds + 1 < ROUNDS_TO_BLOCK {
            self.stage = TagCheckStage::Doubted { rounds: rounds + 1, witness: None };
        } else {
            *self = TagCheck { stage: TagCheckStage::Resting(now), is_blocked: Some(true) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    /// Runs a round every two seconds, on a path that answers these kinds of probes.
    fn run(check: &mut TagCheck, seconds: std::ops::Range<u64>, answers_tagged: bool, answers_ordinary: bool) {
        for second in seconds.step_by(2) {
            let now = Duration::from_secs(second);
            let Some(probes) = check.next_probes(now, INTERVAL) else { continue };
            if probes == TagProbes::RoundWithWitness {
                check.set_witness(second);
            }
            if answers_tagged {
                check.on_tagged_answer(now);
            }
            if answers_ordinary {
                check.on_ordinary_answer(now, second);
            }
        }
    }

    #[test]
    fn tags_are_blocked_only_while_other_probes_pass() {
        let mut check = TagCheck::default();
        run(&mut check, 0..100, false, false);
        assert_eq!(check.is_blocked, None);
        run(&mut check, 100..102, true, true);
        assert_eq!(check.is_blocked, Some(false));

        check.hurry();
        run(&mut check, 102..108, false, true);
        assert_eq!(check.is_blocked, Some(false));
        run(&mut check, 108..110, false, true);
        assert_eq!(check.is_blocked, Some(true));

        run(&mut check, 110..172, true, true);
        assert_eq!(check.is_blocked, Some(false));
    }
}
