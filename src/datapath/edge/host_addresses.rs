//! The host's addresses as the daemon lists them. The list outlives the daemon, so the next one's shows what has gone.

use std::collections::BTreeSet;
use std::net::IpAddr;

#[derive(Debug, Default)]
pub(super) struct HostAddressList {
    current: BTreeSet<IpAddr>,
    /// The parts of the next list that have arrived.
    next: BTreeSet<IpAddr>,
}

impl HostAddressList {
    /// Takes a part of a list. After the last one, returns the addresses that the host has lost.
    pub(super) fn update(&mut self, addresses: Vec<IpAddr>, first: bool, last: bool) -> BTreeSet<IpAddr> {
        if first {
            self.next.clear();
        }
        self.next.extend(addresses);
        if !last {
            return BTreeSet::new();
        }
        let before = std::mem::replace(&mut self.current, std::mem::take(&mut self.next));
        &before - &self.current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_list_shows_what_is_gone() {
        let [a, b, c] = [1, 2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        let mut list = HostAddressList::default();
        assert_eq!(list.update(vec![a, b, c], true, true), BTreeSet::new());
        // The daemon has ended before the rest of this list.
        assert_eq!(list.update(vec![c], true, false), BTreeSet::new());
        assert_eq!(list.update(vec![a], true, false), BTreeSet::new());
        assert_eq!(list.update(vec![b], false, true), BTreeSet::from([c]));
    }
}
