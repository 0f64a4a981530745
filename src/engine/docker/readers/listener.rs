//! One reader's socket at 127.0.0.11, and the view that it is served.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::Id;

use super::peers::{ANSWER_TIME_LIMIT, RemoteContainer};
use super::progress::ReaderProgress;
use super::view::{NetworkSummary, ReaderView, VisibleContainer};
use super::{replicas, server};
use crate::api::drain::ReaderState;
use crate::daemon::endpoints::engine::readers::OwnNamespace;
use crate::engine::docker::containers::summary::{ConnectedNetwork, ContainerSummary};
use crate::engine::docker::ids::DockerNetworkId;
use crate::host::dns::{DOCKER_API_PORT, RESOLVER_IP};
use crate::host::error::{Error, failed};
use crate::host::sandbox::netns;
use crate::host::thread_pools::blocking;

/// A reader's networks, each with its name and id in this host's Docker. Every dockerd has another id for a network.
pub(super) type ReaderNetworks<'a> = BTreeMap<Id, (&'a String, &'a DockerNetworkId)>;

/// Dropping it closes the socket and its connections.
pub(super) struct ReaderListener {
    pub(super) namespace: OwnNamespace,
    opened_at: Instant,
    view: watch::Sender<Option<Arc<ReaderView>>>,
    progress: ReaderProgress,
    server: AbortHandle,
}

impl ReaderListener {
    /// Starts to listen. Lists fail until the first [`ReaderListener::publish`].
    pub(super) async fn open(namespace: OwnNamespace) -> Result<ReaderListener, Error> {
        let OwnNamespace { sandbox, id, .. } = namespace.clone();
        let socket = blocking(move || {
            let gone = || Error::Failed("its network namespace was not found".to_owned());
            netns::find(&sandbox, id)?
                .ok_or_else(gone)?
                .run(|| bind().map_err(failed("the daemon cannot listen there")))
        });
        let socket = tokio::net::TcpListener::from_std(socket.await?).map_err(failed("epoll refuses its socket"))?;

        let (view, receiver) = watch::channel(None);
        let progress = ReaderProgress::default();
        let server = tokio::spawn(server::serve(socket, receiver, progress.clone())).abort_handle();
        Ok(ReaderListener { namespace, opened_at: Instant::now(), view, progress, server })
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = Id> {
        self.namespace.networks.values().copied()
    }

    /// Whether the reader gets a view. The first one waits for this host's dockerd, and for a limited time until it
    /// `is_complete`, since a proxy drops the routes that a list omits.
    pub(super) fn is_ready(&self, has_listed_dockerd: bool, is_complete: bool) -> bool {
        let has_waited = self.opened_at.elapsed() >= ANSWER_TIME_LIMIT;
        self.view.borrow().is_some() || (has_listed_dockerd && (is_complete || has_waited))
    }

    /// Serves all `local` containers from now on, and those `remote` ones that share a network with the reader `id`.
    pub(super) fn publish(
        &self,
        id: &str,
        local: &[VisibleContainer],
        remote: &[RemoteContainer],
        networks: Arc<[NetworkSummary]>,
    ) {
        // Without the reader's own inspection, the other hosts' containers would be missing.
        let is_reader = |it: &&VisibleContainer| it.summary.details.id == id && it.summary.details.is_running();
        let Some(reader) = local.iter().find(is_reader) else { return };
        let mut shared = ReaderNetworks::new();
        for (name, connected) in &reader.summary.networks {
            if let Some(network) = connected.endpoint.and_then(|endpoint| self.namespace.networks.get(&endpoint)) {
                shared.insert(*network, (name, &connected.id));
            }
        }

        let mut containers = visible_containers(local, remote, &shared);
        let withdrawn = replicas::withdraw(&mut containers);
        self.progress.on_view(&withdrawn, Instant::now());

        let view = ReaderView { host: reader.host.clone(), containers, networks, withdrawn };
        if self.view.borrow().as_deref() != Some(&view) {
            self.view.send_replace(Some(Arc::new(view)));
        }
    }

    /// Tells a drain whether the reader has stopped using those of the `replaced` endpoints that are on its
    /// networks, and that it sees. Each comes with its network.
    pub(super) fn state(&self, replaced: &BTreeMap<Id, Id>) -> ReaderState {
        let is_in_reach = |id: &Id| replaced.get(id).is_some_and(|network| self.networks().any(|own| own == *network));
        let has_moved_on = match self.view.borrow().as_ref() {
            Some(view) => {
                let seen = view.containers.iter().flat_map(|container| container.summary.endpoints());
                seen.filter(is_in_reach).all(|id| self.progress.has_left(&id, Instant::now()))
            }
            // It may still use the list of the daemon before.
            None => !replaced.keys().any(is_in_reach),
        };
        ReaderState { endpoints: self.namespace.networks.keys().copied().collect(), has_moved_on }
    }
}

impl Drop for ReaderListener {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn bind() -> std::io::Result<TcpListener> {
    let socket = TcpListener::bind((RESOLVER_IP, DOCKER_API_PORT))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// `all` containers of this `host` as readers see them. `rotation_of` is `None` for an endpoint that is not on a
/// network of vxmesh.
pub(super) fn local_containers(
    all: &[Arc<ContainerSummary>],
    host: &str,
    rotation_of: impl Fn(&ContainerSummary, Id) -> Option<Rotation>,
) -> Vec<VisibleContainer> {
    let host: Arc<str> = host.into();
    let visible = all.iter().map(|summary| {
        let endpoints = summary.network_owner(all).endpoints().filter(|_| summary.details.is_running());
        let rotation = endpoints.filter_map(|endpoint| rotation_of(summary, endpoint)).max();
        VisibleContainer {
            summary: summary.clone(),
            host: host.clone(),
            has_vxmesh_endpoint: rotation.is_some(),
            rotation: rotation.unwrap_or(Rotation::Active),
        }
    });
    visible.collect()
}

/// All `local` containers, and the `remote` ones on the `shared` networks. These have no other networks, because
/// Traefik may pick any that it sees, and no published ports, which are another host's.
pub(super) fn visible_containers(
    local: &[VisibleContainer],
    remote: &[RemoteContainer],
    shared: &ReaderNetworks<'_>,
) -> Vec<VisibleContainer> {
    let mut containers = local.to_vec();
    // Another host chooses its ids, and must not replace a container with that.
    let mut ids = local.iter().map(|container| &container.summary.details.id).into_set();

    for RemoteContainer { details, host, endpoints } in remote {
        let mut networks = BTreeMap::new();
        let mut rotation = Rotation::Active;
        for endpoint in endpoints {
            let Some((name, id)) = shared.get(&endpoint.network) else { continue };
            rotation = rotation.max(endpoint.rotation);
            let addresses = endpoint.addresses.clone();
            let connected = ConnectedNetwork { id: (*id).clone(), endpoint: Some(endpoint.id), addresses };
            networks.insert((*name).clone(), connected);
        }

        if let Some(network_mode) = networks.keys().next().cloned()
            && ids.insert(&details.id)
        {
            let details = details.clone();
            let summary = Arc::new(ContainerSummary { details, network_mode, networks, ..Default::default() });
            containers.push(VisibleContainer { summary, host: host.clone(), has_vxmesh_endpoint: true, rotation });
        }
    }
    containers
}
