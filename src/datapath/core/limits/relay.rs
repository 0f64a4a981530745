//! The bound of what a public host relays between other hosts.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::token_bucket::{KeyedRateLimiter, TokenRate};
use crate::core::Now;

/// Bits a second, unless `--relay-limit` says otherwise.
pub const DEFAULT_RELAY_LIMIT: u64 = 10_000_000_000;
/// The bucket holds what the limit allows in this time.
const RELAY_BURST_NANOS: u64 = 100_000_000;
/// Echoes, handshakes and the failure detector's pings are shorter than this.
pub(crate) const MAX_RESERVED_DATAGRAM_BYTES: usize = 512;
/// Short datagrams that each member may send beyond the limit, so that another's bulk transfer does not make it look
/// dead. A relay cannot see what a datagram is.
const RELAY_RESERVE_RATE: TokenRate = TokenRate::per_second(100, 100);

/// One token bucket for all shards.
#[derive(Debug)]
pub struct RelayBudget {
    bits_per_second: AtomicU64,
    /// When the bucket is full again, in nanoseconds.
    full_at: AtomicU64,
}

impl Default for RelayBudget {
    fn default() -> RelayBudget {
        RelayBudget { bits_per_second: DEFAULT_RELAY_LIMIT.into(), full_at: 0.into() }
    }
}

impl RelayBudget {
    pub fn set_limit(&self, bits_per_second: u64) {
        self.bits_per_second.store(bits_per_second.max(1), Relaxed);
        self.full_at.store(0, Relaxed);
    }

    fn take(&self, now: Now, bytes: usize) -> bool {
        let now = now.as_nanos() as u64;
        let cost = bytes as u64 * 8_000_000_000 / self.bits_per_second.load(Relaxed);

        let paid = self.full_at.try_update(Relaxed, Relaxed, |full_at| {
            let has_tokens = full_at <= now + RELAY_BURST_NANOS;
            if has_tokens { Some(full_at.max(now) + cost) } else { None }
        });
        paid.is_ok()
    }
}

/// A shard's access to the budget. One shard opens all datagrams of a hidden host, and so has its reserve.
#[derive(Debug)]
pub struct RelayLimiter {
    budget: Arc<RelayBudget>,
    reserves: KeyedRateLimiter<IpAddr>,
}

impl RelayLimiter {
    pub fn new(seed: u64, budget: Arc<RelayBudget>) -> RelayLimiter {
        RelayLimiter { budget, reserves: KeyedRateLimiter::new(seed, RELAY_RESERVE_RATE) }
    }

    /// Whether a member's datagram may pass.
    pub(in crate::core) fn admit(&mut self, now: Now, sender: IpAddr, bytes: usize) -> bool {
        self.budget.take(now, bytes) || (bytes <= MAX_RESERVED_DATAGRAM_BYTES && self.reserves.take(sender, now, 1))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn shards_share_the_limit_and_a_flood_leaves_others_their_short_datagrams() {
        let budget = Arc::new(RelayBudget::default());
        budget.set_limit(8_000_000);
        let mut shards = [1, 2].map(|seed| RelayLimiter::new(seed, budget.clone()));
        let [flooder, other] = [1, 2].map(|n| IpAddr::from([240, 0, 0, n]));
        let mut passed = 0;
        for step in 0..10_000 {
            let now = Duration::from_secs(5) + Duration::from_micros(100) * step;
            passed += shards.iter_mut().map(|shard| usize::from(shard.admit(now, flooder, 1000))).sum::<usize>();
            shards[0].admit(now, flooder, 0);
            assert!(step % 200 != 0 || shards[0].admit(now, other, 100));
        }
        assert!((1090..=1101).contains(&passed), "a second and the burst: {passed}");
    }
}
