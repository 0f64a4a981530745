//! Chooses the flows for a checkpoint if a table has more than fit.

use std::cmp::Reverse;

/// What the loss of a flow in a crash costs, the dearest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SavePriority {
    /// An established connection, which would be reset.
    Established,
    /// A UDP flow with replies. The client's next datagram begins a new flow, maybe to another backend.
    Replied,
    /// One datagram each way, which is most likely all.
    SingleExchange,
    /// Flows whose packets pass without them, or that have not carried anything yet.
    Other,
}

/// Lower ranks are saved first: by priority, and then the oldest. A connection that has lasted is likely to last until
/// the crash, and a flood of new ones cannot displace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SaveRank(SavePriority, Reverse<u64>);

impl SaveRank {
    /// `age` may have any unit.
    pub(crate) fn new(priority: SavePriority, age: u64) -> SaveRank {
        SaveRank(priority, Reverse(age))
    }
}

/// The `limit` flows of the lowest ranks. Takes linear time, and memory for twice the limit.
pub(crate) fn select_for_checkpoint<T>(flows: impl Iterator<Item = (SaveRank, T)>, limit: usize) -> Vec<T> {
    let mut kept = Vec::new();
    let mut first_left_out = None;

    for (rank, flow) in flows {
        if first_left_out.is_some_and(|left_out| rank >= left_out) {
            continue;
        }
        kept.push((rank, flow));
        if kept.len() > limit.saturating_mul(2) {
            first_left_out = keep_lowest(&mut kept, limit);
        }
    }

    keep_lowest(&mut kept, limit);
    kept.into_iter().map(|(_, flow)| flow).collect()
}

/// Returns the lowest rank that was removed.
fn keep_lowest<T>(flows: &mut Vec<(SaveRank, T)>, limit: usize) -> Option<SaveRank> {
    if flows.len() <= limit {
        return None;
    }

    flows.select_nth_unstable_by_key(limit, |(rank, _)| *rank);
    let first_left_out = flows[limit].0;
    flows.truncate(limit);
    Some(first_left_out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_selection_is_the_head_of_the_sorted_flows(
            flows in prop::collection::vec((0..3_usize, 0..20_u64), 0..100),
            limit in 0..40_usize,
        ) {
            let priorities = [SavePriority::Established, SavePriority::Replied, SavePriority::Other];
            let mut ranks: Vec<_> = flows.iter().map(|(at, age)| SaveRank::new(priorities[*at], *age)).collect();

            let mut selected = select_for_checkpoint(ranks.iter().map(|rank| (*rank, *rank)), limit);

            selected.sort();
            ranks.sort();
            ranks.truncate(limit);
            prop_assert_eq!(selected, ranks);
        }
    }
}
