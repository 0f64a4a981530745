//! Allocates the ids of ingress flows.

use std::time::{Duration, Instant};

use crate::core::edge::{FLOWS, Flow, INCOMING};
use crate::core::map::{Map, map};

/// Ids that are quarantined together. The time at which a flow ended is kept for each block only.
const BLOCK: u32 = 1 << 14;
const BLOCKS: usize = ((FLOWS - INCOMING) / BLOCK) as usize;
/// The quarantine: packets of an ended flow may still be in flight for so long.
const REST: Duration = Duration::from_secs(60);

/// Allocates ids round-robin, and none that was in use during the last minute.
#[derive(Debug)]
pub(super) struct Numbers {
    next: u32,
    used: Map<Flow, ()>,
    ended: [Option<Instant>; BLOCKS],
}

impl Numbers {
    /// `next` is the id at which the previous process has stopped.
    pub(super) fn new(seed: u64, next: Option<u32>) -> Numbers {
        let next = next.map_or(INCOMING, |next| next.clamp(INCOMING, FLOWS - 1));
        Numbers { next, used: map(seed), ended: [None; BLOCKS] }
    }

    /// A free id. `None` if all are in use or quarantined.
    pub(super) fn choose(&mut self, now: Instant) -> Option<Flow> {
        let mut tries = FLOWS - INCOMING;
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
            if self.used.insert(Flow(number), ()).is_none() {
                return Some(Flow(number));
            }
        }
        None
    }

    /// The id that would be tried next.
    pub(super) fn next(&self) -> u32 {
        self.next
    }

    /// Marks the id of an inherited flow as used.
    pub(super) fn take(&mut self, flow: Flow) {
        if (INCOMING..FLOWS).contains(&flow.0) {
            self.used.insert(flow, ());
        }
    }

    fn advance(&mut self, by: u32) {
        self.next += by;
        if self.next >= FLOWS {
            self.next = INCOMING;
        }
    }

    /// Frees an id into quarantine. Egress ids, which the daemon allocates, are ignored.
    pub(super) fn ended(&mut self, flow: Flow, now: Instant) {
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
    ((number - INCOMING) / BLOCK) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_in_use_is_not_given_again() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        let first = numbers.choose(start).unwrap();
        assert_eq!(first, Flow(INCOMING));
        for _ in INCOMING + 1..FLOWS {
            let flow = numbers.choose(start).unwrap();
            numbers.ended(flow, start);
        }
        assert_eq!(numbers.choose(start + REST), Some(Flow(INCOMING + 1)));
    }

    #[test]
    fn a_number_rests_for_a_minute_after_its_flow() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        for number in INCOMING..FLOWS {
            assert_eq!(numbers.choose(start), Some(Flow(number)));
            numbers.ended(Flow(number), start);
        }
        assert_eq!(numbers.choose(start + REST / 2), None);
        assert_eq!(numbers.choose(start + REST), Some(Flow(INCOMING)));
    }

    #[test]
    fn numbers_beside_an_old_flow_rest_with_it() {
        let (mut numbers, start) = (Numbers::new(1, None), Instant::now());
        let flows: Vec<Flow> = (INCOMING..FLOWS).filter_map(|_| numbers.choose(start)).collect();
        let (old, others) = flows.split_last().unwrap();
        others.iter().for_each(|flow| numbers.ended(*flow, start));
        let later = start + REST;
        let mut given = std::iter::from_fn(|| numbers.choose(later));
        assert_eq!(given.nth(others.len() + 1 - BLOCK as usize), Some(Flow(FLOWS - BLOCK)));
        numbers.ended(*old, later);
        assert_eq!(numbers.choose(later), None, "the other blocks are in use");
    }
}
