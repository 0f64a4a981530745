//! Divides an epoch's bytes max-min fairly: among the users, and each user's part among its queues.

use std::collections::BTreeMap;

use crate::core::plan::PortId;

/// Who gets a share of a full uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkUser {
    Port(PortId),
    /// Clients of published ports whose containers are on other hosts, and frames that this host makes itself.
    Ingress,
    /// Hosts behind NAT for which this host relays.
    Relay,
}

/// What a user has done in one queue during an epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueUsage {
    pub(super) sent_bytes: usize,
    /// Whether several packets of one flow have waited. TCP's queue is empty at times, and a ping waits alone.
    pub(super) is_busy: bool,
}

/// The users of one queue who want more than their share, each with its part of all bytes.
pub(super) type QueueShares = BTreeMap<UplinkUser, f64>;

/// Works out from an epoch's usage whom to hold back on a full uplink. Returns for each queue, in the order of
/// `queues`, the users that want more than their fair share, each with its fraction of all bytes.
///
/// An epoch is one period of measurement. A user is a container, all ingress traffic, or all relayed traffic.
pub(super) fn fair_shares(queues: &[BTreeMap<UplinkUser, QueueUsage>]) -> Vec<QueueShares> {
    // What each user wants of each queue that it has used.
    let mut demands: BTreeMap<UplinkUser, Vec<f64>> = BTreeMap::new();
    let mut sent_bytes = 0;
    for (user, usage) in queues.iter().flatten() {
        demands.entry(*user).or_default().push(usage.demand());
        sent_bytes += usage.sent_bytes;
    }
    let total = sent_bytes.max(1) as f64;

    // Apply max-min fairness twice. `water_level` gives first the most bytes that one user gets of the line, and then
    // the most that it gets in one of its queues.
    let user_demands = demands.values().map(|by_queue| by_queue.iter().sum()).collect();
    let user_level = water_level(total, user_demands);
    let mut queue_levels = BTreeMap::new();
    for (user, by_queue) in demands {
        queue_levels.insert(user, water_level(user_level, by_queue));
    }

    // Only a user that wants more than that is held to a share.
    let mut all_shares = Vec::with_capacity(queues.len());
    for queue in queues {
        let mut shares = QueueShares::new();
        for (user, usage) in queue {
            let level = queue_levels[user];
            if usage.demand() > level {
                shares.insert(*user, level / total);
            }
        }
        all_shares.push(shares);
    }
    all_shares
}

impl QueueUsage {
    /// The bytes that the user wants in an epoch. A busy one would take any amount.
    fn demand(&self) -> f64 {
        if self.is_busy { f64::INFINITY } else { self.sent_bytes as f64 }
    }
}

/// The most that one demand gets of `capacity`, if what the small ones leave goes to the others in equal parts.
/// Infinite if all are met.
fn water_level(capacity: f64, mut demands: Vec<f64>) -> f64 {
    demands.sort_by(f64::total_cmp);

    let mut left = capacity;
    for (met, demand) in demands.iter().enumerate() {
        let level = left / (demands.len() - met) as f64;
        if *demand > level {
            return level;
        }
        left -= demand;
    }
    f64::INFINITY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn light_queues_count_against_their_user_and_a_ping_is_not_limited() {
        let [many, one] = [UplinkUser::Ingress, UplinkUser::Relay];
        let light = |sent_bytes| QueueUsage { sent_bytes, is_busy: false };
        let busy = |sent_bytes| QueueUsage { sent_bytes, is_busy: true };

        let queues = [
            BTreeMap::from([(many, light(400)), (one, light(20))]),
            BTreeMap::from([(many, light(300))]),
            BTreeMap::from([(many, light(100)), (one, busy(180))]),
        ];
        let expected = [[(many, 0.2)], [(many, 0.2)], [(one, 0.48)]];
        assert_eq!(fair_shares(&queues), expected.map(BTreeMap::from));
    }
}
