//! Tells what a word in a rule means, by the names that the cluster has.

use std::collections::BTreeSet;

use vxmesh_datapath::core::policy::{Direction, HOST_WORD, Peer, Target, WrittenTarget};

use super::Tables;
use crate::compact::CollectBTree;

/// All in lower case.
#[derive(Debug)]
pub struct PeerNames {
    /// Of containers and services, with their aliases.
    names: BTreeSet<String>,
    networks: BTreeSet<String>,
}

impl Tables {
    pub fn peer_names(&self) -> PeerNames {
        let endpoints = self.endpoints.values().flat_map(|e| [&e.name].into_iter().chain(&e.aliases));
        let aliases = self.services().flat_map(|s| s.networks.iter().flat_map(|network| s.aliases_on(network)));
        let names = endpoints.chain(self.services().map(|s| &s.name)).chain(aliases);
        PeerNames {
            names: names.map(|name| name.to_ascii_lowercase()).into_set(),
            networks: self.networks().map(|n| n.name.to_ascii_lowercase()).into_set(),
        }
    }
}

impl PeerNames {
    /// Adds names of containers that the tables do not have yet.
    pub(crate) fn with(mut self, names: &[String]) -> PeerNames {
        self.names.extend(names.iter().map(|name| name.to_ascii_lowercase()));
        self
    }

    /// Adds further names of networks.
    pub(crate) fn with_networks<'a>(mut self, names: impl Iterator<Item = &'a str>) -> PeerNames {
        self.networks.extend(names.map(str::to_ascii_lowercase));
        self
    }

    /// What a target means at present.
    pub fn resolve(&self, direction: Direction, WrittenTarget { target, has_kind }: WrittenTarget) -> Target {
        let is_host_a_name = self.names.contains(HOST_WORD) || self.networks.contains(HOST_WORD);
        let peer = match direction {
            _ if has_kind => target.peer,
            Direction::Egress if target.may_mean_host() && !is_host_a_name => Peer::Host,
            _ => self.guess(target.peer),
        };
        Target { peer, ..target }
    }

    /// A domain that DNS answers from the network is a name, and a name that only a network has is that network.
    fn guess(&self, peer: Peer) -> Peer {
        match peer {
            Peer::Domain(name) if self.names.contains(&name) => Peer::Name(name),
            Peer::Domain(name) => {
                let mut splits = name.match_indices('.').map(|(at, _)| (&name[..at], &name[at + 1..]));
                let own = splits.find(|(own, network)| self.names.contains(*own) && self.networks.contains(*network));
                own.map(|(own, _)| Peer::Name(own.to_owned())).unwrap_or_else(|| Peer::Domain(name.clone()))
            }
            Peer::Name(name) if !self.names.contains(&name) && self.networks.contains(&name) => Peer::Network(name),
            peer => peer,
        }
    }

    /// Whether a peer is a name or a network that nothing has.
    pub fn is_unknown(&self, peer: &Peer) -> bool {
        match peer {
            Peer::Name(name) => !self.names.contains(name),
            Peer::Network(name) => !self.networks.contains(name),
            _ => false,
        }
    }
}
