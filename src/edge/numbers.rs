//! Allocates the ids of ingress flows.

use std::time::{Duration, Instant};

use crate::core::edge::{EdgeFlowId, FIRST_INGRESS_FLOW, FLOW_ID_LIMIT};
use crate::core::map::{SeededMap, map};

/// Ids that are quarantined together. The time at which a flow ended is kept for each block only.
const BLOCK: u32 = 1 << 14;
const BLOCKS: usize = ((FLOW_ID_LIMIT - FIRST_INGRESS_FLOW) / BLOCK) as usize;
/// The quarantine: packets of an ended flow may still be in flight for so long.
const REST: Duration = Duration::from_secs(60);

/// Allocates ids round-robin, and none that was in use during the last minute.
#[derive(Debug)]
pub(super) struct Numbers {
    next: u32,
    used: SeededMap<EdgeFlowId, ()>,
    ended: [Option<Instant>; BLOCKS],
}

impl Numbers {
    /// `next` is the id at which the previous process has stopped.
    pub(super) fn new(seed: u64, next: Option<u32>) -> Numbers {
        let next = next.map_or(FIRST_INGRESS_FLOW, |next| next.clamp(FIRST_INGRESS_FLOW, FLOW_ID_LIMIT - 1));
        Numbers { next, used: map(seed), ended: [None; BLOCKS] }
    }

    /// A free id. `None` if all are in use or quarantined.
    pub(super) fn choose(&mut self, now: Instant) -> Option<EdgeFlowId> {
        let mut tries = FLOW_ID_LIMIT - FIRST_INGRESS_FLOW;
        while tries > 0 {
            let number = self.next;
            let rests = |ended: Instant| now.saturating_duration_since(ended) < REST;
            if number.is_multiple_of(BLOCK) && self.ended[block(number)].is_some_and(rests) {
                self.advance(BLOCK);
                tries -= BLOCK;
                continue;
            }
            self.advance(1);
            tries -= 1;
            if self.used.insert(EdgeFlowId(number), ()).is_none() {
                return Some(EdgeFlowId(number));
            }
        }
        None
    }

    /// The id that would be tried next.
    pub(super) fn next(&self) -> u32 {
        self.next
    }

    /// Marks the id of an inherited flow as used.
    pub(super) fn take(&mut self, flow: EdgeFlowId) {
        if (FIRST_INGRESS_FLOW..FLOW_ID_LIMIT).contains(&flow.0) {
            self.used.insert(flow, ());
        }
    }

    fn advance(&mut self, by: u32) {
        self.next += by;
        if self.next >= FLOW_ID_LIMIT {
            self.next = FIRST_INGRESS_FLOW;
        }
    }

    /// Frees an id into quarantine. Egress ids, which the daemon allocates, are ignored.
    pub(super) fn ended(&mut self, flow: EdgeFlowId, now: Instant) {
        if self.used.remove(&flow).is_none() {
            return;
        }
        self.ended[block(flow.0)] = Some(now);
        // The id would be reused soon if its block is the current one: skip the rest of the block.
        if block(flow.0) == block(self.next) && flow.0 >= self.next {
            self.advance(BLOCK - self.next % BLOCK);
        }
    }
}

fn block(number: u32) -> usize {
    ((number - FIRST_INGRESS_FLOW) / BLOCK) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_in_use_is_not_given_again() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        let first = numbers.choose(start).unwrap();
        assert_eq!(first, EdgeFlowId(FIRST_INGRESS_FLOW));
        for _ in FIRST_INGRESS_FLOW + 1..FLOW_ID_LIMIT {
            let flow = numbers.choose(start).unwrap();
            numbers.ended(flow, start);
        }
        assert_eq!(numbers.choose(start + REST), Some(EdgeFlowId(FIRST_INGRESS_FLOW + 1)));
    }

    #[test]
    fn a_number_rests_for_a_minute_after_its_flow() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        for number in FIRST_INGRESS_FLOW..FLOW_ID_LIMIT {
            assert_eq!(numbers.choose(start), Some(EdgeFlowId(number)));
            numbers.ended(EdgeFlowId(number), start);
        }
        assert_eq!(numbers.choose(start + REST / 2), None);
        assert_eq!(numbers.choose(start + REST), Some(EdgeFlowId(FIRST_INGRESS_FLOW)));
    }

    #[test]
    fn numbers_beside_an_old_flow_rest_with_it() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        let flows: Vec<EdgeFlowId> =
            (FIRST_INGRESS_FLOW..FLOW_ID_LIMIT).filter_map(|_| numbers.choose(start)).collect();
        let (old, others) = flows.split_last().unwrap();
        others.iter().for_each(|flow| numbers.ended(*flow, start));
        let later = start + REST;
        let mut given = std::iter::from_fn(|| numbers.choose(later));
        assert_eq!(given.nth(others.len() + 1 - BLOCK as usize), Some(EdgeFlowId(FLOW_ID_LIMIT - BLOCK)));
        numbers.ended(*old, later);
        assert_eq!(numbers.choose(later), None, "the other blocks are in use");
    }
}
