//! Lets a client wait for an endpoint's last bytes, which a detach would discard in the edge process.

use crate::api;
use crate::daemon::Control;
use crate::host::error::Error;

impl Control {
    /// The endpoint's connections for which this host's edge process has more to deliver. Blocks.
    pub(in crate::daemon) fn flush_endpoint(&self, reference: &str) -> Result<Vec<api::ConnectionBacklog>, Error> {
        let state = self.lock();
        let endpoint = state.node.endpoint(self.now(), reference)?;
        let Some(network) = state.node.tables.get_network(&endpoint.network) else { return Ok(Vec::new()) };
        let vni = network.vni.get();
        let addresses = endpoint.addresses.clone();
        drop(state);

        let backlogs = self.edge.flush(vni, addresses)?;
        Ok(backlogs.iter().map(|it| api::ConnectionBacklog { peer: it.peer, bytes: it.bytes }).collect())
    }
}
