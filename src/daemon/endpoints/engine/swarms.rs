//! What Swarm's managers read and write beyond networks and services, and the problems of swarms.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{AddressAllocator, Id, NetworkRecord, Tables, listed};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::limits::abridge::abridge;

use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::error::Error;

/// The share of a network's addresses from which on it is a problem. A rolling update needs spare ones.
const NEARLY_FULL_PERCENT: u128 = 90;

impl Control {
    /// Calls `read` under the state's lock.
    pub(crate) fn read_node<T>(&self, read: impl FnOnce(&NodeState, Now) -> T) -> T {
        read(&self.lock().node, self.now())
    }

    pub(crate) fn set_managed_swarm(&self, swarm: Option<String>) -> Result<(), Error> {
        self.change(|state| Ok(state.node.set_managed_swarm(self.now(), swarm)?))
    }

    pub(crate) fn set_swarm_of_network(&self, id: &Id, swarm: &str) -> Result<(), Error> {
        self.change(|state| Ok(state.node.set_swarm_of_network(self.now(), id, swarm)?))
    }
}

pub(in crate::daemon) fn problems(node: &NodeState) -> Vec<ActiveProblem> {
    let networks = node.tables.networks().filter(|network| network.allocator == AddressAllocator::Engine);
    let mut problems: Vec<_> = networks.filter_map(|network| nearly_full(&node.tables, network)).collect();

    let managers = node.swarm_managers();
    if managers.len() > 1 {
        let swarms = managers.iter().map(|(swarm, names)| format!("{} (managed by {})", abridge(swarm), listed(names)));
        problems.push(codes::several_swarms(listed(swarms)));
    }
    problems
}

/// Swarm's allocator gives no reason why a task waits. vxmesh's own refuses the attach.
fn nearly_full(tables: &Tables, network: &NetworkRecord) -> Option<ActiveProblem> {
    let pools = network.pools.iter().filter(|pool| pool.gateway.is_ipv4());
    // Without the subnet's own address, the broadcast address and the gateway.
    let all: u128 = pools.map(|pool| (1u128 << (32 - pool.net.prefix_len().min(32))).saturating_sub(3)).sum();
    let used = (tables.endpoints_of(&network.id).count() + tables.vip_holders(&network.id).len()) as u128;

    if all == 0 || used * 100 < all * NEARLY_FULL_PERCENT {
        return None;
    }
    Some(codes::swarm_network_full(&network.name, used, all))
}
