//! Counters of sealed and plaintext traffic on one encrypted network.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::core::shard::{PerShard, ShardId};

/// Counters of one encrypted network. Each shard writes its own, and readers get the sums.
///
/// Datagrams are counted just before the kernel gets them, and frames just before a TAP gets them.
/// `clear_sent` and `clear_accepted` therefore show whether the earlier checks have failed. Both
/// must be 0.
#[derive(Debug, Default)]
pub struct EncryptionCounters(PerShard<ShardEncryptionCounters>);

/// One shard's counters, on their own cache line to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ShardEncryptionCounters {
    sealed: AtomicU64,
    opened: AtomicU64,
    clear_refused: AtomicU64,
    clear_sent: AtomicU64,
    clear_accepted: AtomicU64,
}

/// Declares each counter's method and its field in [`EncryptionStats`].
macro_rules! lines {
    ($($(#[doc = $doc:literal])+ $count:ident => $name:ident,)+) => {
        impl EncryptionCounters {
            $($(#[doc = $doc])+
            pub fn $count(&self, by: ShardId, n: u64) {
                // Single writer: a load and a store avoid the cost of an atomic read-modify-write.
                let own = &self.0[by.index()].$name;
                own.store(own.load(Relaxed).wrapping_add(n), Relaxed);
            })+

            /// Sums the shards' counters.
            pub fn read(&self) -> EncryptionStats {
                EncryptionStats { $($name: self.0.iter().map(|page| page.$name.load(Relaxed)).sum(),)+ }
            }
        }

        /// A snapshot of a [`EncryptionCounters`].
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct EncryptionStats {
            $($(#[doc = $doc])+ pub $name: u64,)+
        }
    };
}

lines! {
    /// Encrypted datagrams that were sent.
    count_sealed => sealed,
    /// Frames that arrived encrypted and went to a container.
    count_opened => opened,
    /// Plaintext frames of this network from the underlay, all dropped.
    count_clear_refused => clear_refused,
    /// Plaintext datagrams of this network, dropped just before sending.
    count_clear_sent => clear_sent,
    /// Plaintext frames of this network, dropped just before delivery to a container.
    count_clear_accepted => clear_accepted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_its_number() {
        let counters = EncryptionCounters::default();
        counters.count_sealed(ShardId::numbered(3), 3);
        counters.count_sealed(ShardId::numbered(4), 4);
        counters.count_opened(ShardId::numbered(1), 1);
        counters.count_clear_refused(ShardId::numbered(2), 2);
        let expected = EncryptionStats { sealed: 7, opened: 1, clear_refused: 2, ..EncryptionStats::default() };
        assert_eq!(counters.read(), expected);
        counters.count_clear_sent(ShardId::numbered(5), 5);
        counters.count_clear_accepted(ShardId::numbered(6), 6);
        assert_eq!(counters.read(), EncryptionStats { clear_sent: 5, clear_accepted: 6, ..expected });
    }
}
