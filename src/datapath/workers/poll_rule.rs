//! Decides whether a worker polls for the next frame, or sleeps. This is a pure function of what it has seen.
//!
//! Polling saves a wake-up, and burns CPU time for as long as the wait lasts. That is worth it only if:
//!
//! 1. **The last wait of its kind was short.** A container here answers much sooner than a peer behind a link, and the
//!    two waits take turns.
//! 2. **Somebody is waiting.** In a request/response exchange, each saved wake-up makes the next request come sooner. A
//!    download at 100 Mbit/s has equally short gaps, but the link sets its pace. The difference is that data reverses
//!    its direction at a TAP. A transfer that fills whole batches counts as waiting too, since its window limits it.
//! 3. **Polling has been paying off.** A poll can even make the wait long: with the unit's CPU weight, a yield does not
//!    give the core to a container that waits for it.

use std::time::Duration;

use crate::core::connections::{ObservedFrame, TapDirection};
use crate::core::plan::PortId;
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
/// The length of a pause, in waits that would otherwise have polled. The next poll tests whether polling pays again.
const PAUSE_WAITS: u8 = 31;

/// What a shard's TAPs have carried in one turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TurnTraffic {
    volume: TrafficVolume,
    /// Unlike in `volume`, a super-frame counts once.
    pub(super) frames: usize,
    /// Whether any frame was more than a bare TCP acknowledgement.
    has_data: bool,
    /// Whether data has reversed its direction at a TAP.
    has_reply: bool,
    /// Whether a container of this host has got data.
    has_delivered: bool,
}

impl TurnTraffic {
    /// Adds a frame. `data_direction` belongs to the frame's TAP, and says which way its latest data went.
    #[inline(always)]
    pub(super) fn add(&mut self, observed: &ObservedFrame, data_direction: &mut TapDirection) {
        self.volume += observed.volume;
        self.frames += 1;
        if !is_bare_ack(observed) {
            self.has_data = true;
            self.has_reply |= *data_direction != observed.way;
            self.has_delivered |= observed.way == TapDirection::Received && observed.port != PortId::EDGE;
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

/// A wait for events that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    pub(super) length: Duration,
    /// Otherwise, a timer has ended it.
    pub(super) has_events: bool,
    /// Whether the worker polled, and the events were not there already.
    pub(super) has_spun: bool,
}

/// Who has got the latest data, and will answer next.
#[derive(Clone, Copy, Debug, Default)]
enum AwaitedPeer {
    /// On another host, or outside.
    #[default]
    Remote,
    Local,
}

/// The recent waits for one [`AwaitedPeer`].
#[derive(Clone, Copy, Debug, Default)]
struct WaitHistory {
    last_was_short: bool,
    /// Rises with polls in vain, and falls with successful ones.
    debt: u8,
    /// What is left of a pause.
    waits_to_skip: u8,
}

/// A worker's recent history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollRule {
    awaited: AwaitedPeer,
    /// By [`AwaitedPeer`].
    histories: [WaitHistory; 2],
    /// The turns with data since the last reply or full batch.
    one_way_turns: u8,
}

impl PollRule {
    /// Whether the next wait should poll.
    pub(super) fn should_poll(&self) -> bool {
        self.is_somebody_waiting() && self.history().waits_to_skip == 0
    }

    fn is_somebody_waiting(&self) -> bool {
        self.history().last_was_short && self.one_way_turns < STREAM_TURNS
    }

    fn history(&self) -> &WaitHistory {
        &self.histories[self.awaited as usize]
    }

    /// Takes in a turn. One with only acknowledgements or timers changes nothing.
    pub(super) fn record_turn(&mut self, traffic: TurnTraffic) {
        if traffic.has_data {
            self.awaited = if traffic.has_delivered { AwaitedPeer::Local } else { AwaitedPeer::Remote };
        }

        if traffic.is_full_batch() {
            // A poll in vain costs little beside such a batch. Often it has only yielded to the sender or the receiver.
            let history = &mut self.histories[self.awaited as usize];
            *history = WaitHistory { last_was_short: history.last_was_short, ..WaitHistory::default() };
            self.one_way_turns = 0;
        } else if traffic.has_reply {
            self.one_way_turns = 0;
        } else if traffic.has_data {
            self.one_way_turns = self.one_way_turns.saturating_add(1);
        }
    }

    pub(super) fn record_wait(&mut self, wait: Wait) {
        let was_somebody_waiting = self.is_somebody_waiting();
        let history = &mut self.histories[self.awaited as usize];
        if was_somebody_waiting {
            history.waits_to_skip = history.waits_to_skip.saturating_sub(1);
        }
        history.last_was_short = wait.has_events && wait.length <= BUSY_POLL_WINDOW;

        if !wait.has_spun {
            return;
        }
        if history.last_was_short {
            history.debt = history.debt.saturating_sub(1);
        } else {
            history.debt = (history.debt + DEBT_PER_MISS).min(MAX_DEBT);
            if history.debt == MAX_DEBT {
                history.waits_to_skip = PAUSE_WAITS;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::View;
    use crate::wire::testing::{Packet, Sum, flag};

    // Recorded at a worker on two Xeon cores, as `replay` reads them.

    /// The receiver of 10,000 datagrams a second.
    const UDP_STREAM: &str = "<1200 87 <1200 86 <1200 57 <1200 99 <1200 69 <1200 88 <1200 87 <1200 100 <1200 107";
    /// The receiver of a TCP stream over a link of 100 Mbit/s. Each acknowledgement is there as soon as it is caused.
    const TCP_DOWNLOAD: &str = "<1398 46 <1398 2 >0 103 <1398 86 <1398 2 >0 81 <1398 124 <1398 2 >0 2 <1398 96 \
                                <1398 2 >0 85 <1398 96 <1398 2 >0 88";
    /// The sender of that stream.
    const TCP_UPLOAD: &str = "<0 2 >13980 211 <0 256 <0 134 <0 292 <0 139 <0 2 >13980 188 <0 663 <0 73 <0 17 <0 205";
    /// The server of 3,000 requests a second.
    const PACED_REQUESTS: &str = "<100 19 >100 249 <100 20 >100 235 <100 28 >100 244 <100 31 >100 216 <100 20 >100 224";
    /// A server that must wait for the worker's core while that polls.
    const SHARED_CORE: &str = "<1 25/130 >1 140";
    /// The server of a client that sends each request as soon as it has the last response.
    const PING_PONG: &str = "<1 12 >1 43 <1 11 >1 39 <1 10 >1 42 <1 11 >1 54 <1 24 >1 53 <1 9 >1 89";
    /// The same with responses of 64 KiB.
    const LONG_RESPONSES: &str = "<1 20 >65536 108 <1 44 >65536 79 <1 12 >65536 280 <1 19 >65536 790 <1 30 >65536 71";
    /// The receiver of a stream with a window of 256 KiB.
    const BULK: &str = "<72016 2 <190128 60 >0 161 <72016 2 <190128 78 >0 178 <72016 1 <190128 62 >0 161";

    /// A wait below this finds its events with the first poll.
    const IMMEDIATE: Duration = Duration::from_micros(5);

    /// A worker with one TAP.
    struct Replay {
        rule: PollRule,
        data_direction: TapDirection,
        polls_in_vain: usize,
    }

    impl Replay {
        fn new() -> Replay {
            Replay { rule: PollRule::default(), data_direction: TapDirection::Sent, polls_in_vain: 0 }
        }

        fn turn(&mut self, way: TapDirection, flags: u8, bytes: usize) {
            let frame = Packet { flags, ..Packet::tcp(b"") }.build(Sum::Complete);
            let view = &View::parse(&frame).unwrap();
            let volume = TrafficVolume::new(bytes.div_ceil(1398).max(1), bytes);

            let mut traffic = TurnTraffic::default();
            traffic.add(
                &ObservedFrame { port: PortId::FIRST, way, frame: &frame, view, volume },
                &mut self.data_direction,
            );
            self.rule.record_turn(traffic);
        }

        /// Plays a pattern `times` times. `<100` is a turn that gives the container 100 bytes, `>0` one that reads an
        /// acknowledgement from it, and a number is a wait in microseconds. `20/130` is longer if the worker polls.
        ///
        /// Returns the share of the chances to poll that the worker has taken. A short wait gives one.
        fn replay(&mut self, pattern: &str, times: usize) -> f64 {
            let (mut chances, mut polls) = (0, 0);
            for step in (0..times).flat_map(|_| pattern.split_whitespace()) {
                match step.split_at(1) {
                    ("<", bytes) => self.turn(TapDirection::Received, flag::ACK, bytes.parse().unwrap()),
                    (">", bytes) => self.turn(TapDirection::Sent, flag::ACK, bytes.parse().unwrap()),
                    _ => {
                        let is_polling = self.rule.should_poll();
                        let (asleep, polling) = step.split_once('/').unwrap_or((step, step));
                        let length = Duration::from_micros(if is_polling { polling } else { asleep }.parse().unwrap());
                        chances += u32::from(self.rule.history().last_was_short);
                        self.polls_in_vain += usize::from(is_polling && length > BUSY_POLL_WINDOW);
                        polls += u32::from(is_polling);
                        let has_spun = is_polling && length > IMMEDIATE;
                        self.rule.record_wait(Wait { length, has_events: true, has_spun });
                    }
                }
            }
            f64::from(polls) / f64::from(chances)
        }
    }

    #[test]
    fn a_stream_is_not_polled_for() {
        for pattern in [UDP_STREAM, TCP_DOWNLOAD, TCP_UPLOAD] {
            let mut worker = Replay::new();
            worker.replay(pattern, 2);
            assert_eq!(worker.replay(pattern, 100), 0.0, "{pattern}");
        }
    }

    #[test]
    fn the_pauses_between_a_clients_requests_are_not_polled_through() {
        let mut worker = Replay::new();
        assert_eq!(worker.replay(PACED_REQUESTS, 200), 1.0);
        assert_eq!(worker.polls_in_vain, 0);
    }

    #[test]
    fn a_worker_seldom_polls_if_that_keeps_the_server_from_its_core() {
        let share = Replay::new().replay(SHARED_CORE, 1000);
        assert!(0.0 < share && share < 0.05, "{share}");
    }

    #[test]
    fn whoever_waits_is_polled_for_after_each_short_wait() {
        let in_parts = "<80 20 >200 8 >4000 8 >100 60";
        for pattern in [PING_PONG, LONG_RESPONSES, BULK, in_parts] {
            assert_eq!(Replay::new().replay(pattern, 100), 1.0, "{pattern}");
        }
    }

    #[test]
    fn polling_resumes_when_somebody_waits_again() {
        for before in [UDP_STREAM, TCP_DOWNLOAD, PACED_REQUESTS, SHARED_CORE] {
            let mut worker = Replay::new();
            worker.replay(before, 100);
            worker.replay(PING_PONG, 6);
            assert_eq!(worker.replay(PING_PONG, 100), 1.0, "after {before}");
        }
    }

    #[test]
    fn a_syn_awaits_its_answer_and_an_acknowledgement_does_not() {
        for (flags, is_awaited) in [(flag::SYN, true), (flag::ACK, false)] {
            let mut worker = Replay::new();
            worker.replay(PING_PONG, 1);
            worker.replay("<1398 80", 10);
            worker.turn(TapDirection::Sent, flags, 0);
            assert_eq!(worker.rule.should_poll(), is_awaited);
        }
    }
}
