//! The round-trip time to a member, and the timeouts that follow from it (RFC 6298).
//!
//! A member has one estimate. Its samples are the answers to probes, SWIM's acks, and after a start the first calls.

use std::collections::BTreeMap;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use crate::cluster::entry::NodeId;

/// A path is slow from this round-trip time on. Two geostationary hops take less.
pub const SLOW_ROUND_TRIP: Duration = Duration::from_secs(2);
/// How long all answers must be slow. A host that was paused sends its late answers in one burst.
const SLOW_PATH_DELAY: Duration = Duration::from_secs(5);
/// A member that delays its answers on purpose holds nothing up for longer.
const MAX_RTO: Duration = Duration::from_secs(10);

/// How long to wait for the answer to a datagram (RFC 6298, section 2.4).
pub(in crate::cluster::state) const PROBE_TIMEOUT: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(1), rtos: 1, ceiling: MAX_RTO };

/// A time to wait for a peer, which grows with the round trip.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::state) struct PeerTimeout {
    /// Holds within a LAN, and for a peer that has not been timed.
    pub(in crate::cluster::state) floor: Duration,
    /// On a steady path, an RTO is one and a half round trips.
    pub(in crate::cluster::state) rtos: u32,
    pub(in crate::cluster::state) ceiling: Duration,
}

impl PeerTimeout {
    pub(in crate::cluster::state) fn at(self, rto: Duration) -> Duration {
        (self.rtos * rto).clamp(self.floor, self.ceiling)
    }
}

/// The estimates of all members.
#[derive(Debug, Default)]
pub(in crate::cluster::state) struct RoundTrips(BTreeMap<NodeId, RttEstimator>);

impl RoundTrips {
    pub(in crate::cluster::state) fn record(&mut self, now: Now, id: NodeId, rtt: Duration) {
        self.0.entry(id).or_default().update(now, rtt);
    }

    pub(in crate::cluster::state) fn forget(&mut self, id: &NodeId) {
        self.0.remove(id);
    }

    /// Zero for a member that has not been timed.
    pub(in crate::cluster::state) fn rto(&self, id: &NodeId) -> Duration {
        self.0.get(id).map_or(Duration::ZERO, RttEstimator::rto)
    }

    pub(super) fn is_slow(&self, id: &NodeId) -> bool {
        self.0.get(id).is_some_and(|estimate| estimate.is_slow)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct RttEstimator {
    latest: Duration,
    /// SRTT and RTTVAR. `None` before the first sample.
    smoothed: Option<(Duration, Duration)>,
    slow_since: Option<Now>,
    is_slow: bool,
}

impl RttEstimator {
    fn update(&mut self, now: Now, rtt: Duration) {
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
    fn rto(&self) -> Duration {
        let (srtt, rttvar) = self.smoothed.unwrap_or_default();
        // On a steady path RTTVAR tends to 0, and every second answer would be late.
        (srtt + (4 * rttvar).max(srtt / 2)).min(2 * self.latest).min(MAX_RTO)
    }
}
