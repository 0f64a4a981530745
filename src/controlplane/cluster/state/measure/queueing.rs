//! Finds bufferbloat: a round-trip time that rises with this host's own sending. The queue is then in a router, where
//! the daemon cannot share it fairly, unless `--uplink` keeps it empty.

use std::time::Duration;

use vxmesh_datapath::core::Now;

const MIN_QUEUEING_DELAY: Duration = Duration::from_millis(80);
/// How long all round trips must have been raised. A pause of either host delays one or two.
const QUEUEING_DELAY_PERIOD: Duration = Duration::from_secs(4);
/// The base is the minimum of two such periods, as in LEDBAT (RFC 6817), since a host may move to a farther network.
const BASE_RTT_PERIOD: Duration = Duration::from_secs(30);

/// The round-trip times of a path with a queue that this host fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaisedRtt {
    pub base: Duration,
    pub loaded: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueingDetector {
    period_start: Now,
    period_min: Option<Duration>,
    previous_min: Option<Duration>,
    raised_since: Option<Now>,
    pub(super) raised: Option<RaisedRtt>,
}

impl QueueingDetector {
    pub(super) fn update(&mut self, now: Now, rtt: Duration, is_uploading: bool) {
        // The base stays for as long as an upload takes.
        if !is_uploading && now >= self.period_start + BASE_RTT_PERIOD {
            self.previous_min = self.period_min.take();
            self.period_start = now;
        }
        let period_min = self.period_min.map_or(rtt, |min| min.min(rtt));
        self.period_min = Some(period_min);
        let base = self.previous_min.map_or(period_min, |min| min.min(period_min));

        if !is_uploading || rtt < base + MIN_QUEUEING_DELAY {
            self.raised_since = None;
            self.raised = None;
            return;
        }
        if now >= *self.raised_since.get_or_insert(now) + QUEUEING_DELAY_PERIOD {
            self.raised = Some(RaisedRtt { base, loaded: rtt });
        }
    }
}
