//! Decides whether frames pass between this host and a member. Load balancing, `status`, `node ls` and `explain` all
//! read the result, a [`DataPathState`].
//!
//! A missing answer only raises a suspicion: it takes the control port, which may be the closed one. A check then sends
//! a probe in each [`ProbeDirection`], round after round, until both directions of the data port have passed in one.
//!
//! | a direction | is | then |
//! | --- | --- | --- |
//! | has not passed for three rounds | silent | its backends get no new connections |
//! | and other probes were answered in three, or ten have gone by | closed | `status` blames the port |
//!
//! A full queue and a daemon without CPU time delay all probes alike, so they close no path. Rounds are counted, not
//! seconds, since this daemon may be the one without CPU time.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::pmtu::PathStatus;

use super::loss::PathLoss;

const ROUNDS_TO_FAIL: u8 = 3;
/// Other members keep a host up that this one does not reach at any port.
const SILENT_ROUNDS_TO_CLOSE: u8 = 10;

/// The ports for a probe and its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeDirection {
    /// The control port, there and back.
    Control,
    /// The data port; the answer takes the control port.
    Data,
    /// The control port; the answer takes the data port.
    Back,
    /// The data port, there and back, as a connection's frames.
    Echo,
    /// As `Data`, in a VXLAN datagram with the pair's tag.
    Tagged,
}

impl ProbeDirection {
    /// Whether the probe takes the data port, and whether its answer does.
    pub(super) fn takes_data_port(self) -> [bool; 2] {
        [matches!(self, Self::Data | Self::Echo | Self::Tagged), matches!(self, Self::Back | Self::Echo)]
    }
}

/// The state of the data path between this host and another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataPathState {
    /// Whether this host's frames arrive at the other host.
    pub standing: PathStatus,
    /// Whether the other host's frames arrive here.
    pub is_heard: bool,
    /// Since when frames do not arrive, if that is known to be more than a delay.
    pub closed_since: Option<Now>,
    /// Whether the path MTU is smaller than the MTUs of both hosts.
    pub is_narrow: bool,
    /// Whether round trips take [`SLOW_ROUND_TRIP`](super::rtt::SLOW_ROUND_TRIP) or longer.
    pub is_slow: bool,
    pub loss: PathLoss,
}

impl DataPathState {
    /// Whether frames pass in both directions, as far as this host knows.
    pub fn is_usable(&self) -> bool {
        self.is_heard && !matches!(self.standing, PathStatus::Silent(_))
    }
}

/// What is known of one direction of the data port.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DirectionCheck {
    has_passed: bool,
    /// Rounds since it has last passed, and those of them in which another probe was answered.
    missed: u8,
    overtaken: u8,
}

impl DirectionCheck {
    /// For a direction that has lost probes already: one more round decides.
    pub(super) const DOUBTED: Self = DirectionCheck { has_passed: false, missed: ROUNDS_TO_FAIL - 1, overtaken: 0 };

    pub(super) fn is_doubted(&self) -> bool {
        self.missed >= Self::DOUBTED.missed
    }

    pub(super) fn fails(&self) -> bool {
        self.missed >= ROUNDS_TO_FAIL
    }
}

/// The check of a suspected path.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PathCheck {
    pub(super) since: Now,
    pub(super) round_end: Now,
    pub(super) outbound: DirectionCheck,
    pub(super) inbound: DirectionCheck,
    /// Whether any probe was answered in this round.
    pub(super) is_answered: bool,
}

impl PathCheck {
    pub(super) fn answered(&mut self, probe: ProbeDirection) {
        self.is_answered = true;
        for (direction, has_passed) in [&mut self.outbound, &mut self.inbound].into_iter().zip(probe.takes_data_port())
        {
            if has_passed {
                *direction = DirectionCheck { has_passed, missed: 0, overtaken: 0 };
            }
        }
    }

    pub(super) fn end_round(&mut self) {
        let is_answered = std::mem::take(&mut self.is_answered);
        for direction in [&mut self.outbound, &mut self.inbound] {
            if !std::mem::take(&mut direction.has_passed) {
                direction.missed = direction.missed.saturating_add(1);
                direction.overtaken = direction.overtaken.saturating_add(is_answered.into());
            }
        }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.outbound.has_passed && self.inbound.has_passed
    }

    pub(super) fn is_closed(&self) -> bool {
        [&self.outbound, &self.inbound]
            .iter()
            .any(|direction| direction.overtaken >= ROUNDS_TO_FAIL || direction.missed >= SILENT_ROUNDS_TO_CLOSE)
    }
}
