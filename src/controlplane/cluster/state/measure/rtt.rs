//! The round-trip time to a member, and the timeout that follows from it (RFC 6298).

use std::time::Duration;

use vxmesh_datapath::core::Now;

/// A path is slow from this round-trip time on. Two geostationary hops take less.
pub const SLOW_ROUND_TRIP: Duration = Duration::from_secs(2);
/// How long all answers must be slow. A host that was paused sends its late answers in one burst.
const SLOW_PATH_DELAY: Duration = Duration::from_secs(5);
/// A member that delays its answers on purpose holds nothing up for longer.
pub(super) const MAX_RTO: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RttEstimator {
    latest: Duration,
    /// SRTT and RTTVAR. `None` before the first sample.
    smoothed: Option<(Duration, Duration)>,
    slow_since: Option<Now>,
    pub(super) is_slow: bool,
}

impl RttEstimator {
    pub(super) fn update(&mut self, now: Now, rtt: Duration) {
        // SRTT and RTTVAR, as in RFC 6298, section 2.
        self.smoothed = Some(match self.smoothed {
            Some((srtt, rttvar)) => ((7 * srtt + rtt) / 8, (3 * rttvar + srtt.abs_diff(rtt)) / 4),
            None => (rtt, rtt / 2),
        });
        self.latest = rtt;

        if rtt >= SLOW_ROUND_TRIP {
            self.slow_since.get_or_insert(now);
        } else {
            self.slow_since = None;
        }
        self.is_slow = self.slow_since.is_some_and(|since| now >= since + SLOW_PATH_DELAY);
    }

    /// The RTO without its minimum of a second. Samples come seconds apart, so the average would remember a pause for
    /// minutes, and a closed port would be found late. The latest sample therefore bounds it.
    pub(super) fn rto(&self) -> Duration {
        let (srtt, rttvar) = self.smoothed.unwrap_or_default();
        // On a steady path RTTVAR tends to 0, and every second answer would be late.
        (srtt + (4 * rttvar).max(srtt / 2)).min(2 * self.latest).min(MAX_RTO)
    }
}
