//! The control plane of encrypted networks: which peers need a session, and with which keys.
//!
//! | file | what it does |
//! | --- | --- |
//! | `mod` | sends the peer list and the cluster's key ring to the data plane |
//! | `log` | handshakes, for `-v` |
//! | `view` | networks and sessions as the API shows them |

pub(in crate::daemon) mod log;
#[cfg(test)]
mod tests;
pub(in crate::daemon) mod view;

use std::collections::BTreeSet;
use std::net::IpAddr;

use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{Id, Tables};
use vxmesh_datapath::core::hidden::is_hidden;
use vxmesh_datapath::core::seal::{SealConfig, SealPeer};

use crate::daemon::shared::state::{DaemonShared, DaemonState, LastPeerConfig};

impl DaemonShared {
    /// Sends the peer list and the keys to the data plane, if they have changed.
    pub(in crate::daemon) fn sync_peer_config(&self, state: &mut DaemonState) {
        let NodeState { machine, tables, .. } = &state.node;
        let config = config(machine, tables, self.options.data_port);
        if !state.last_peer_config.is(&config) {
            self.dataplane.set_peers(config.clone());
            state.last_peer_config = LastPeerConfig(Some(config));
        }
    }

    /// A cheaper [`DaemonShared::sync_peer_config`], for when only the key ring may have changed. Keys rotate without a
    /// command.
    pub(in crate::daemon) fn sync_key_ring(&self, state: &mut DaemonState) {
        if !state.last_peer_config.has_keys_of(&state.node.machine) {
            self.sync_peer_config(state);
        }
    }
}

fn config(machine: &ClusterState, tables: &Tables, port: u16) -> SealConfig {
    let replica = machine.replica();
    let mut wanted = wanted(tables, replica.members().filter_map(|id| Some(replica.node(&id)?.vtep)));
    // Also without a common network: a new container's first packet must not wait for a handshake.
    wanted.extend(tables.sealed_peers());
    let others = replica.others().filter(|id| machine.holds_its_vtep(id));
    let peers = others.filter_map(|node| {
        let vtep = replica.node(&node)?.vtep;
        let public = replica.x25519_key_of(&node)?;
        let listen = machine.lan_address_of(&node).map(|at| at.ip());
        Some(SealPeer { node, public, vtep, listen, wanted: wanted.contains(&vtep) })
    });

    SealConfig {
        private: replica.identity().x25519_private(),
        peers: peers.collect(),
        keys: machine.ring().keys.clone(),
        primary: machine.ring().primary,
        port,
        name: replica.node(&replica.me()).map(|node| node.vtep).filter(|vtep| is_hidden(&replica.me(), *vtep)),
    }
    .with_hidden_links()
}

/// The VTEPs that need a session with this one: those that share an encrypted network with it, or exchange ingress
/// traffic of one.
fn wanted(tables: &Tables, members: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let encrypted = tables.networks().filter(|network| network.encrypted());
    let encrypted: BTreeSet<&Id> = encrypted.map(|network| &network.id).into_set();
    if encrypted.is_empty() {
        return BTreeSet::new();
    }

    let here = tables.endpoints_here().map(|endpoint| &endpoint.network);
    let mut shared: BTreeSet<&Id> = here.filter(|id| encrypted.contains(id)).into_set();
    let ingress_networks = tables.ingress_networks().into_iter().filter(|id| encrypted.contains(id));
    let ingress_networks: BTreeSet<&Id> = ingress_networks.into_set();

    // A local endpoint is on a network with published ports, whose clients may enter at any node.
    if ingress_networks.iter().any(|id| shared.contains(id)) {
        return members.into_set();
    }
    shared.extend(ingress_networks);
    shared.into_iter().flat_map(|id| tables.vteps_with_endpoints(*id)).into_set()
}
