//! Decides whether a worker polls for the next frame, or sleeps. This is a pure function of what it has seen.
//!
//! Polling saves a wake-up, and burns CPU time for as long as the wait lasts. That is worth it only if all of these hold:
//!
//! 1. **The last wait was short.**
//! 2. **Somebody is waiting.** In a request/response exchange, each saved wake-up makes the next request come sooner. A
//!    download at 100 Mbit/s has equally short gaps, but the link sets its pace. The difference is that data reverses
//!    its direction at a TAP. A transfer that fills whole batches counts as waiting too, since its window limits it.
//! 3. **Polling has been paying off.** A client that pauses between its requests lets each poll run out.

use std::time::Duration;

use crate::core::connections::{ObservedFrame, TapDirection};
use crate::core::stats::traffic::TrafficVolume;
use crate::wire::frame::{protocol, tcp};

/// A wait up to this long is short, and a poll lasts at most this long.
pub(super) const BUSY_POLL_WINDOW: Duration = Duration::from_micros(100);

/// After this many turns in a row with data in the same direction, the traffic is a stream. Fewer may be one response:
/// a header, a body, and the rest of the body.
const STREAM_TURNS: u8 = 3;
/// A turn with this many packets or bytes is a full batch. At 1 Gbit/s, half as many bytes arrive within the window.
const FULL_BATCH: TrafficVolume = TrafficVolume { packets: 16, bytes: 24 << 10 };

/// What a poll in vain adds to the debt. Each successful poll takes 1 off.
const DEBT_PER_MISS: u8 = 2;
/// At this debt, each poll in vain starts a pause.
const MAX_DEBT: u8 = 16;
/// The length of a pause, in waits that would otherwise have polled. The poll after it tests whether polling pays again.
const PAUSE_WAITS: u8 = 31;

/// What a shard's TAPs have carried in one turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TurnTraffic {
    volume: TrafficVolume,
    /// Whether any frame was more than a bare TCP acknowledgement.
    has_data: bool,
    /// Whether data has reversed its direction at a TAP.
    has_reply: bool,
}

impl TurnTraffic {
    /// Adds a frame. `data_direction` belongs to the frame's TAP, and says which way its latest data went.
    #[inline(always)]
    pub(super) fn add(&mut self, observed: &ObservedFrame, data_direction: &mut TapDirection) {
        self.volume += observed.volume;
        if !is_bare_ack(observed) {
            self.has_data = true;
            self.has_reply |= *data_direction != observed.way;
            *data_direction = observed.way;
        }
    }

    fn is_full_batch(&self) -> bool {
        self.volume.packets >= FULL_BATCH.packets || self.volume.bytes >= FULL_BATCH.bytes
    }
}

/// A SYN has no payload either, but its sender waits for the answer.
#[inline(always)]
fn is_bare_ack(&ObservedFrame { frame, view, volume, .. }: &ObservedFrame) -> bool {
    volume.bytes == 0
        && view.protocol == protocol::TCP
        && frame.get(view.l4 + tcp::FLAGS).is_some_and(|flags| flags & tcp::SYN == 0)
}

/// How a wait for events has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitOutcome {
    /// The worker polled, and an event came: it has saved a wake-up.
    Hit,
    /// The worker polled for the whole window in vain.
    Miss,
    /// An event came within the window, but not thanks to polling: the worker slept, or it was there already.
    Short,
    /// The worker slept for longer than the window, or a timer ended the wait.
    Long,
}

/// A worker's recent history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollRule {
    last_wait_was_short: bool,
    /// The turns with data since the last reply or full batch.
    one_way_turns: u8,
    /// Rises with polls in vain, and falls with successful ones.
    debt: u8,
    /// What is left of a pause.
    waits_to_skip: u8,
}

impl PollRule {
    /// Whether the next wait should poll.
    pub(super) fn should_poll(&self) -> bool {
        self.is_somebody_waiting() && self.waits_to_skip == 0
    }

    fn is_somebody_waiting(&self) -> bool {
        self.last_wait_was_short && self.one_way_turns < STREAM_TURNS
    }

    /// Takes in a turn. One with only acknowledgements or timers changes nothing.
    pub(super) fn record_turn(&mut self, traffic: TurnTraffic) {
        if traffic.has_reply || traffic.is_full_batch() {
            self.one_way_turns = 0;
        } else if traffic.has_data {
            self.one_way_turns = self.one_way_turns.saturating_add(1);
        }
    }

    pub(super) fn record_wait(&mut self, outcome: WaitOutcome) {
        if self.is_somebody_waiting() {
            self.waits_to_skip = self.waits_to_skip.saturating_sub(1);
        }
        self.last_wait_was_short = matches!(outcome, WaitOutcome::Hit | WaitOutcome::Short);

        match outcome {
            WaitOutcome::Hit => self.debt = self.debt.saturating_sub(1),
            WaitOutcome::Miss => {
                self.debt = (self.debt + DEBT_PER_MISS).min(MAX_DEBT);
                if self.debt == MAX_DEBT {
                    self.waits_to_skip = PAUSE_WAITS;
                }
            }
            WaitOutcome::Short | WaitOutcome::Long => {}
        }
    }
}
