//! `vxmesh capture`: packet capture for an endpoint on any node.

use std::sync::Arc;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::tables::{Id, Refusal};
use vxmesh_datapath::core::connections::LocalEndpointKey;

use crate::api;
use crate::daemon::Control;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::config::RemoteCapture;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

impl Control {
    /// Serves one poll of a packet capture on the endpoint `reference`, here or by asking its host. A poll without an
    /// id starts the capture, and later ones return its next frames. The caller has checked that the client is root.
    pub(in crate::daemon) async fn capture(
        self: &Arc<Self>,
        reference: &str,
        api::CapturePoll { id, options }: api::CapturePoll,
    ) -> Result<api::CaptureBatch, Error> {
        let request = api::CaptureRequest { id };
        let options = options.unwrap_or_default();
        // Reject malformed options before another node is asked.
        options.parse().map_err(Error::invalid)?;

        let (endpoint, peer) = {
            let node = &self.lock().node;
            let endpoint = node.endpoint(self.now(), reference)?;
            (endpoint.id, node.other_node_of(endpoint))
        };
        let Some(peer) = peer else {
            let control = self.clone();
            return blocking(move || control.capture_here(endpoint, request, &options, None)).await;
        };
        self.query_peer(&peer, &PeerQuery::Capture { endpoint, request, options }).await
    }

    /// Serves one request of a packet capture on the local endpoint `id`. A request without `request.id` starts a
    /// capture and returns its id. A request with that id returns the frames captured since the previous one. `by` is
    /// the member that asks, or `None` for a user on this host. Blocks.
    pub(in crate::daemon) fn capture_here(
        &self,
        id: Id,
        request: api::CaptureRequest,
        options: &api::CaptureOptions,
        by: Option<NodeId>,
    ) -> Result<api::CaptureBatch, Error> {
        let state = self.lock();
        let (endpoint, attachment, _) = state.attached(&id).ok_or_else(|| detached(id))?;
        let network = state.node.tables.network_of(&endpoint).ok_or_else(|| detached(id))?;
        let owner = LocalEndpointKey { vni: network.vni, mac: endpoint.mac };
        let is_encrypted = network.encrypted();
        let peer_name = by.map(|node| state.node.machine.name_of(&node));
        drop(state);

        let host = &self.options.name;
        let captures = &self.observer.captures;
        let interface = format!("{host}/{}/{}", endpoint.name, attachment.ifname);
        if let Some(capture_id) = request.id {
            let (frames, lost) = captures.read(id, &capture_id)?;
            return Ok(api::CaptureBatch { id: capture_id, interface, frames, lost });
        }

        // `--remote-capture` may forbid other hosts to capture here, or to capture on encrypted networks.
        if peer_name.is_some() {
            self.check_remote_capture(is_encrypted)?;
        }
        let filter = options.parse().map_err(Error::invalid)?;
        let capture_id = captures.begin(self, id, owner, filter)?;
        tracing::info!(endpoint = endpoint.name, by = peer_name.as_ref().unwrap_or(host), "capture started");
        Ok(api::CaptureBatch { id: capture_id, interface, frames: Vec::new(), lost: 0 })
    }

    /// Fails if `--remote-capture` keeps a network's frames from other hosts.
    fn check_remote_capture(&self, is_encrypted: bool) -> Result<(), Error> {
        let frames = match self.options.remote_capture {
            RemoteCapture::Off => "frames",
            RemoteCapture::Plain if is_encrypted => "frames on encrypted networks",
            _ => return Ok(()),
        };

        let host = &self.options.name;
        let value = if is_encrypted { "all" } else { "plain" };
        Err(Error::conflict(format!(
            "host {host} does not allow other hosts to capture {frames}: run the capture on {host}, or set \
             remote-capture = \"{value}\" in its vxmesh.toml and restart its daemon"
        )))
    }
}

fn detached(id: Id) -> Refusal {
    Refusal::NotFound(format!("endpoint {} has been detached", id.short()))
}
