//! Finds out which containers have their link-local IPv6 address. The switch carries it even on a network without
//! IPv6, but Docker turns IPv6 off there, and so can a container or its host. The tables do not tell.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node::Sandbox;
use vxmesh_controlplane::tables::Id;

use super::peer_query::PeerQuery;
use super::state::DaemonShared;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;
use crate::host::sandbox::netns;

impl DaemonShared {
    /// Those of `endpoints`, on any host, that lack their link-local address. Blocks.
    pub(in crate::daemon) fn without_link_local(&self, endpoints: &BTreeSet<Id>) -> BTreeSet<Id> {
        let mut local = Vec::new();
        let mut remote: BTreeMap<NodeId, Vec<Id>> = BTreeMap::new();
        {
            let node = &self.lock().node;
            for endpoint in endpoints.iter().filter_map(|id| node.tables.get_endpoint(id)) {
                match node.other_node_of(endpoint) {
                    Some(host) => remote.entry(host).or_default().push(endpoint.id),
                    None => local.push(endpoint.id),
                }
            }
        }

        let queries = remote.iter().map(|(host, endpoints)| async move {
            self.query_peer::<Vec<Id>>(host, &PeerQuery::WithoutLinkLocal { endpoints: endpoints.clone() }).await
        });
        let answers = self.runtime.block_on(self.query_cluster(queries.collect()));

        let mut without = BTreeSet::new();
        without.extend(self.without_link_local_here(&local));
        for (asked, answer) in remote.values().zip(answers) {
            match answer {
                Ok(told) => without.extend(told.into_iter().filter(|id| asked.contains(id))),
                // For a host that does not answer, the tables have to do.
                Err(_) => without.extend(asked.iter().filter(|id| !self.is_link_local_likely(id))),
            }
        }
        without
    }

    /// Answers [`PeerQuery::WithoutLinkLocal`]. Blocks.
    pub(in crate::daemon) fn without_link_local_here(&self, endpoints: &[Id]) -> Vec<Id> {
        let has_it = |id: &Id| self.read_link_local(id).ok().flatten().unwrap_or_else(|| self.is_link_local_likely(id));
        endpoints.iter().copied().filter(|id| !has_it(id)).collect()
    }

    /// Whether a local container has its link-local address. `None` if the daemon cannot look inside, as with a VM.
    fn read_link_local(&self, id: &Id) -> Result<Option<bool>, Error> {
        let Some((endpoint, attachment, _)) = self.lock().attached(id) else { return Ok(None) };
        if matches!(attachment.sandbox, Sandbox::Tap(_)) {
            return Ok(None);
        }
        let Some(namespace) = netns::of(&attachment)? else { return Ok(None) };

        let link_local = IpAddr::from(endpoint.mac.link_local());
        let addresses = namespace.run(|| Netlink::open()?.addresses())?;
        Ok(Some(addresses.iter().any(|address| address.net.addr() == link_local)))
    }

    fn is_link_local_likely(&self, id: &Id) -> bool {
        let node = &self.lock().node;
        node.tables.get_endpoint(id).is_some_and(|endpoint| node.is_link_local_likely(endpoint))
    }
}
