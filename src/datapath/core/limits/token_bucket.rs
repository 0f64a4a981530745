//! Rate limiting with token buckets.

use std::hash::Hash;
use std::time::Duration;

use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};

/// The refill rate and the burst size of a token bucket.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct TokenRate {
    interval: Duration,
    pub(in crate::core) burst: u32,
}

impl TokenRate {
    pub(in crate::core) const fn per_second(tokens: u32, burst: u32) -> TokenRate {
        TokenRate { interval: Duration::from_nanos(1_000_000_000 / tokens as u64), burst }
    }

    /// Takes tokens from the bucket that is full again at `full_at`. Returns `false`, and takes none, if the bucket
    /// holds fewer. A request above the burst size costs a full bucket.
    #[inline(always)]
    pub(in crate::core) fn take(&self, full_at: &mut Now, now: Now, tokens: u32) -> bool {
        let tokens = tokens.min(self.burst);
        let after = (*full_at).max(now).saturating_add(self.interval * tokens);
        let allowed = after.saturating_sub(now) <= self.interval * self.burst;
        if allowed {
            *full_at = after;
        }
        allowed
    }
}

/// One token bucket for each key, initially full.
///
/// A bucket is stored as the time at which it will be full again (the generic cell rate algorithm).
/// Buckets need no timer, and a time in the past means the same as no bucket.
#[derive(Debug)]
pub(in crate::core) struct KeyedRateLimiter<K> {
    rate: TokenRate,
    full_at: SeededMap<K, Now>,
}

/// With this many buckets, the full ones are removed before another is added.
const BUCKET_SWEEP_THRESHOLD: usize = 1024;

impl<K: Hash + Eq> KeyedRateLimiter<K> {
    pub(in crate::core) fn new(seed: u64, rate: TokenRate) -> KeyedRateLimiter<K> {
        KeyedRateLimiter { rate, full_at: map::map(seed) }
    }

    /// As [`TokenRate::take`], from the key's bucket.
    pub(in crate::core) fn take(&mut self, key: K, now: Now, tokens: u32) -> bool {
        if self.full_at.len() >= BUCKET_SWEEP_THRESHOLD && !self.full_at.contains_key(&key) {
            self.full_at.retain(|_, at| *at > now);
        }
        self.rate.take(self.full_at.entry(key).or_insert(now), now, tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: TokenRate = TokenRate::per_second(100, 50);

    fn taken(limiter: &mut KeyedRateLimiter<u32>, key: u32, now: Now) -> usize {
        (0..1000).filter(|_| limiter.take(key, now, 1)).count()
    }

    #[test]
    fn a_burst_then_the_rate() {
        let mut limiter = KeyedRateLimiter::new(1, RATE);
        let start = Duration::from_secs(7);
        assert_eq!(taken(&mut limiter, 1, start), 50);
        assert_eq!(taken(&mut limiter, 1, start + Duration::from_millis(9)), 0);
        assert_eq!(taken(&mut limiter, 1, start + Duration::from_millis(100)), 10);
        assert_eq!(taken(&mut limiter, 1, start + Duration::from_secs(3600)), 50);
    }

    #[test]
    fn keys_do_not_share() {
        let mut limiter = KeyedRateLimiter::new(1, RATE);
        assert_eq!(taken(&mut limiter, 1, Duration::ZERO), 50);
        assert_eq!(taken(&mut limiter, 2, Duration::ZERO), 50);
    }

    #[test]
    fn more_than_a_bucket_is_a_bucket() {
        let mut limiter = KeyedRateLimiter::new(1, RATE);
        assert!(limiter.take(1, Duration::ZERO, 1000));
        assert!(!limiter.take(1, Duration::from_millis(499), 1000));
        assert!(limiter.take(1, Duration::from_millis(500), 1000));
    }

    #[test]
    fn full_buckets_are_forgotten() {
        let mut limiter = KeyedRateLimiter::new(1, RATE);
        for key in 0..10_000u32 {
            limiter.take(key, Duration::from_millis(u64::from(key)), 1);
        }
        assert!(limiter.full_at.len() <= BUCKET_SWEEP_THRESHOLD);
    }

    #[test]
    fn the_end_of_time_is_no_panic() {
        assert!(KeyedRateLimiter::new(1, RATE).take(1, Duration::MAX, 1));
    }
}
