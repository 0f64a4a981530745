//! Detects one-way traffic: if a peer is sent frames and returns none, its data path is probed at once.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::core::stats::traffic::TrafficTotals;
use crate::daemon::Control;

impl Control {
    /// Checks the paths to hosts that have been sent frames since the last call, and sent none.
    pub(in crate::daemon) fn check_unheard(&self) {
        let traffic: BTreeMap<IpAddr, TrafficTotals> = self.dataplane.peer_traffic();
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.cluster.traffic, traffic);
        let unheard = state.cluster.traffic.iter().filter(|(vtep, traffic)| {
            before.get(vtep).is_some_and(|before| {
                before.sent.packets != traffic.sent.packets && before.received.packets == traffic.received.packets
            })
        });
        let unheard: Vec<IpAddr> = unheard.map(|(vtep, _)| *vtep).collect();
        if !unheard.is_empty() {
            state.host.machine.check_paths(self.now(), &unheard);
            self.wake.notify_one();
        }
    }
}
