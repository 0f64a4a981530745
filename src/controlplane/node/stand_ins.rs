//! The records of stand-ins: networks that one host's Docker has in place of bridges.
//!
//! Many hosts have a bridge `shop_default`, but a name in the cluster means one network. So the record's name gets a
//! suffix. That stays the same from `compose down` to the next `up`, because kept rules are found by the name.

use blake2::{Blake2s256, Digest};
use data_encoding::HEXLOWER;

use super::NodeState;
use crate::cluster::entry::NodeId;
use crate::tables::{MAX_NAME_LEN, NetworkRecord, NewNetwork, PeerNames, STAND_IN_LABEL};

/// Its value is the id of the node whose Docker has the network.
const STAND_IN_NODE_LABEL: &str = "vxmesh.stand-in-on";
/// The bytes of the hash in a stand-in's name.
const NAME_HASH_LEN: usize = 4;

impl NodeState {
    /// The request for this host's stand-in. `bridge` has the name that Docker has for it.
    pub fn stand_in_for(&self, mut bridge: NewNetwork) -> NewNetwork {
        let node = HEXLOWER.encode(&self.machine.me().0);
        let name = stand_in_name(&node, &bridge.name);

        bridge.labels.insert(STAND_IN_NODE_LABEL.to_owned(), node);
        bridge.labels.insert(STAND_IN_LABEL.to_owned(), bridge.name);
        NewNetwork { name, ..bridge }
    }

    /// Whether a network is a stand-in of this host.
    pub fn is_own_stand_in(&self, network: &NetworkRecord) -> bool {
        stand_in_node(network) == Some(self.machine.me())
    }

    /// Whether a network is a stand-in whose host the cluster has removed.
    pub fn is_stand_in_of_removed_host(&self, network: &NetworkRecord) -> bool {
        stand_in_node(network).is_some_and(|node| self.machine.replica().is_removed(&node))
    }

    /// The names that a rule can use on this host. Docker's name for another host's stand-in is none: if that is `db`,
    /// `deny db` must still mean the container that has not started yet.
    pub fn peer_names(&self) -> PeerNames {
        let own = self.tables.networks().filter(|network| self.is_own_stand_in(network));
        self.tables.peer_names().with_networks(own.map(NetworkRecord::zone_name))
    }

    /// The name of a stand-in's host.
    pub fn host_of_stand_in(&self, network: &NetworkRecord) -> Option<String> {
        stand_in_node(network).map(|node| self.machine.name_of(&node))
    }
}

/// Gives a stand-in to a node, under the name that its successor there will have.
pub(super) fn assign_stand_in(network: &mut NetworkRecord, node: NodeId) {
    let Some(docker_name) = network.labels.get(STAND_IN_LABEL) else { return };
    let node = HEXLOWER.encode(&node.0);
    network.name = stand_in_name(&node, docker_name);
    network.labels.insert(STAND_IN_NODE_LABEL.to_owned(), node);
}

fn stand_in_node(network: &NetworkRecord) -> Option<NodeId> {
    let digits = network.labels.get(STAND_IN_NODE_LABEL).filter(|_| network.is_stand_in())?;
    HEXLOWER.decode(digits.as_bytes()).ok()?.try_into().ok().map(NodeId)
}

/// Such as `shop_default-3f9a1c2b`. Docker's names can be longer than ours, have any characters, and differ only in
/// case, so the hash is also of the name.
fn stand_in_name(node: &str, docker_name: &str) -> String {
    let hash = HEXLOWER.encode(&Blake2s256::digest(format!("{node} {docker_name}"))[..NAME_HASH_LEN]);

    let valid = docker_name.chars().filter(|c| c.is_ascii_alphanumeric() || "_.-".contains(*c));
    let stem: String = valid.skip_while(|c| !c.is_ascii_alphanumeric()).take(MAX_NAME_LEN - hash.len() - 1).collect();
    if stem.is_empty() { hash } else { format!("{stem}-{hash}") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::tables::check_name;

    #[test]
    fn each_host_gets_its_own_valid_name_for_each_name_of_docker() {
        let (long, longer) = ("a".repeat(70), "a".repeat(71));
        let mut seen = BTreeSet::new();
        for node in ["01", "02"] {
            for docker_name in ["shop", "Shop", "_shop", "my shop", "myshop", "\u{e9}", &long, &longer] {
                let name = stand_in_name(node, docker_name);
                assert_eq!(check_name("a network", &name), Ok(()));
                assert!(seen.insert(name.to_ascii_lowercase()), "{name}");
            }
        }
    }

    /// Kept rules are stored under it.
    #[test]
    fn the_name_stays() {
        assert_eq!(stand_in_name("01", "shop_default"), "shop_default-f7cbe95d");
    }
}
