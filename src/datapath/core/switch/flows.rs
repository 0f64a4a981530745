//! The daemon's interface to the load balancer's conntrack table: timers, counters, draining, save and restore.

use std::net::IpAddr;
use std::time::Duration;

use super::Switch;
use crate::core::Now;
use crate::core::balance::{BalancerStats, DirectClient};
use crate::core::connections::{ConnectionKey, LocalEndpointKey};
use crate::core::plan::Plan;
use crate::core::stand_in::StandInUse;
use crate::wire::vxlan::Vni;

/// Tells a running daemon whether to save flows again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowTally {
    /// Changes with each new flow.
    pub flow_serial: u64,
    /// Changes with each new return path.
    pub return_path_serial: u64,
}

impl Switch {
    /// When to call [`Switch::tick`] next.
    pub fn due(&self) -> Option<Now> {
        [self.outside.due(), self.inside.balancer.due()].into_iter().flatten().min()
    }

    /// Runs the timers of flows. [`Switch::notices`] may then have frames to send.
    pub fn tick(&mut self, plan: &Plan, now: Now) {
        self.inside.balancer.tick(plan, now);
        self.outside.tick(plan, now);
        self.nat(plan, now).probe_lost_flows();
    }

    /// How often the FDB has refused an entry, because its VTEP had too many.
    pub fn fdb_refused(&self) -> u64 {
        self.inside.fdb.refused
    }

    /// Counters of flows through virtual IPs.
    pub(crate) fn flow_stats(&self) -> BalancerStats {
        self.inside.balancer.stats()
    }

    /// The number of open flows to these backends, which are being drained. Idle datagram flows are ended.
    pub fn flows(&mut self, vni: Vni, backends: &[IpAddr]) -> u64 {
        let live = self.inside.balancer.live(vni, backends);
        if live > 0 {
            self.inside.balancer.drain_backends(vni, backends);
        }
        live
    }

    /// The clients that have lately connected to a server's own address.
    pub(crate) fn direct_clients(&self, now: Now) -> Vec<DirectClient> {
        self.inside.balancer.direct_clients.recent(now)
    }

    pub(crate) fn stand_in_uses(&self) -> Vec<StandInUse> {
        self.outside.stand_ins.list()
    }

    /// The backend that the load balancer has chosen for a container's connection. `None` for a direct connection.
    pub fn backend_of(&self, LocalEndpointKey { vni, .. }: LocalEndpointKey, key: &ConnectionKey) -> Option<IpAddr> {
        self.inside.balancer.backend_of(vni, key.protocol(), key.ends())
    }

    /// Resets all flows to these backends, with the next ticks.
    pub fn reset_flows(&mut self, vni: Vni, backends: &[IpAddr]) {
        self.inside.balancer.reset_backends(vni, backends);
    }

    /// Saves all flows and return paths for the next daemon.
    pub fn save_flows(&self, now: Now) -> Vec<u8> {
        self.checkpoint_flows(usize::MAX, now)
    }

    /// As [`Switch::save_flows`], but at most `limit` of each table.
    pub fn checkpoint_flows(&self, limit: usize, now: Now) -> Vec<u8> {
        let return_paths = self.outside.save_return_paths(limit, now);
        self.inside.balancer.save_with(&return_paths, limit, self.outside.port(), now)
    }

    #[inline]
    pub fn flow_tally(&self) -> FlowTally {
        let flow_serial = self.inside.balancer.flow_serial().into();
        let return_path_serial = self.outside.return_path_serial();
        FlowTally { flow_serial, return_path_serial }
    }

    /// Restores the result of [`Switch::save_flows`], `elapsed` after it was saved. Returns the
    /// number of flows and return paths, and whether all could be read.
    pub fn restore_flows(&mut self, bytes: &[u8], elapsed: Duration, now: Now) -> (usize, bool) {
        let (flows, return_paths) = self.inside.balancer.restore_with(bytes, elapsed, now);
        let paths = self.outside.restore_return_paths(return_paths, elapsed, now);
        (flows.0 + paths.0, flows.1 && paths.1)
    }
}
