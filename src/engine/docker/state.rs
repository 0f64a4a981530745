//! The state that the plug-in's handlers and the background tasks share, and the map from Docker's networks to ours.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, NetworkRecord, NewNetwork};

use super::api::{DockerApi, DockerApiError};
use super::containers::inspect::ContainerInspect;
use super::containers::tracker::{ContainerTracker, TrackerAction, TrackerInput};
use super::driver::messages::DriverEndpointInterface;
use super::driver::pending_pools::PendingPools;
use super::driver::replies::DriverScope;
use super::ids;
use super::ids::{ContainerId, DockerNetworkId};
use super::networks::network_settings::NetworkSettings;
use super::networks::options;
use crate::daemon::Control;
use crate::daemon::monitor::problem::ActiveProblem;
use crate::host::Error;

/// The plug-in's shared state.
#[derive(Debug)]
pub(super) struct DockerDriver {
    pub(super) control: Arc<Control>,
    pub(super) api: DockerApi,
    known: Mutex<DockerDriverState>,
    /// Only [`DockerDriver::tell`] changes it.
    tracker: Mutex<ContainerTracker>,
    /// The tracker's actions that have not begun.
    actions: Mutex<Vec<TrackerAction>>,
    /// Wakes the task that starts them.
    pub(super) tracker_stepped: Notify,
    pub(super) pending_pools: PendingPools,
    /// Wakes the task that asks Swarm about networks and services.
    pub(super) swarm_changed: Notify,
    /// Wakes the task that reconciles the networks that were made without Swarm.
    pub(super) networks_changed: Notify,
    /// Wakes the task that follows the ports of Docker's bridges.
    pub(super) host_ports_changed: Notify,
    /// Wakes the task that restarts containers, when dockerd answers again.
    pub(super) reconnected: Notify,
    /// Wakes the task that serves readers of Docker's API, here and on other hosts.
    pub(super) summaries_changed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct DockerDriverState {
    /// Our ids of networks, by Docker's.
    pub(super) networks: BTreeMap<DockerNetworkId, Id>,
    /// How this host's user has last described the networks whose records do not tell: adopted and unnamed ones,
    /// and stand-ins.
    pub(super) network_settings: BTreeMap<Id, NetworkSettings>,
    /// Whether each network of any driver is internal, as dockerd has last listed them.
    pub(super) is_internal: BTreeMap<DockerNetworkId, bool>,
    /// The ids of the networks that lead to no LAN, by name, as dockerd has last listed them for Join.
    pub(super) networks_without_lan: BTreeMap<String, DockerNetworkId>,
    /// The plain containers that have vxmesh as their gateway beside macvlan, as `driver::macvlan` stores them.
    pub(super) macvlan_gateways: BTreeSet<String>,
    /// Endpoints between CreateEndpoint and Join.
    pub(super) created: BTreeMap<String, DriverEndpointInterface>,
    /// The addresses of endpoints between Leave and ReleaseAddress.
    pub(super) left_addresses: BTreeSet<IpAddr>,
    /// The networks that Swarm has removed.
    pub(super) freed: BTreeSet<DockerNetworkId>,
    /// The networks without Swarm that dockerd has had, and since when its list lacks them.
    pub(super) unlisted_since: BTreeMap<Id, Option<Instant>>,
    /// When the daemon last asked dockerd to create each of them.
    pub(super) offered_at: BTreeMap<Id, Instant>,
    /// Those that dockerd has refused to create, and still lacks.
    pub(super) refused_offers: BTreeMap<Id, RefusedOffer>,
    /// The problems of this Docker's networks whose names the cluster has refused.
    pub(super) unnamed_networks: Vec<ActiveProblem>,
    /// When dockerd last called about a network that a user is creating.
    pub(super) user_created_at: Option<Instant>,
    /// When dockerd last removed a container of each Compose project, if that was recently.
    pub(super) project_removals: BTreeMap<String, Instant>,
    /// Why the cluster has refused networks that containers here need.
    pub(super) refused: BTreeMap<DockerNetworkId, String>,
    /// Whether dockerd has last said that it is in no swarm.
    pub(super) is_outside_swarm: bool,
    /// On the Swarm leader: the problems of its networks and services.
    pub(super) swarm_problems: Vec<ActiveProblem>,
    /// The problems of names that mean different networks in this Docker and in the cluster.
    pub(super) name_conflicts: Vec<ActiveProblem>,
    /// The names of containers that mount the proxy's socket, by their process ids.
    pub(super) socket_mounters: BTreeMap<u32, String>,
    pub(super) undone_chmod: Option<UndoneChmod>,
    /// Why sockets are missing.
    pub(super) socket_problems: BTreeMap<DockerSocketRole, ActiveProblem>,
}

/// Why dockerd has not created one of the cluster's networks.
#[derive(Clone, Debug)]
pub(super) struct RefusedOffer {
    pub(super) why: String,
    /// The driver of Docker's own network with that name, if it has one.
    pub(super) namesake_driver: Option<String>,
}

/// Somebody has opened the proxy's socket to all users, and the daemon has closed it again.
#[derive(Debug)]
pub(super) struct UndoneChmod {
    /// The socket's group.
    pub(super) group: u32,
    pub(super) at: Instant,
    /// The process ids of the containers that had the socket mounted then.
    pub(super) suspects: BTreeSet<u32>,
}

/// Who connects to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DockerSocketRole {
    Dockerd(DriverScope),
    Clients,
}

/// Returns the cluster's network for the Docker network `id`, and creates it if there is none. `new` has the options as
/// the user typed them.
pub(super) fn provide_network(
    control: &Control,
    id: &DockerNetworkId,
    mut new: NewNetwork,
) -> Result<NetworkRecord, Error> {
    options::check_ipv6_option(&new.options, &new.subnets)?;
    let (preferred_vni, rules) = options::translate(&mut new.options)?;

    // Swarm chooses a VNI without knowing which are taken here. If that fails, the cluster chooses one. An error with
    // another cause happens again, and is returned then.
    if preferred_vni.is_some() {
        let preferred = NewNetwork { vni: preferred_vni, ..new.clone() };
        if let Ok(network) = control.provide_network(&preferred, ids::network(id), &rules) {
            return Ok(network);
        }
    }
    control.provide_network(&new, ids::network(id), &rules)
}

impl DockerDriver {
    /// Loads what is stored of Docker's networks and containers. `socket` is dockerd's.
    pub(super) fn new(control: Arc<Control>, socket: &Path) -> Result<DockerDriver, Error> {
        let networks = control
            .engine_networks()?
            .into_iter()
            .map(|(docker_id, id)| (DockerNetworkId::new(docker_id), id))
            .into_map();
        Ok(DockerDriver {
            api: DockerApi::new(socket),
            known: Mutex::new(DockerDriverState {
                networks,
                network_settings: control.engine_network_settings()?,
                macvlan_gateways: control.macvlan_gateways()?,
                ..DockerDriverState::default()
            }),
            tracker: Mutex::new(ContainerTracker::new(control.stored_labels()?)),
            actions: Mutex::default(),
            tracker_stepped: Notify::new(),
            pending_pools: PendingPools::default(),
            swarm_changed: Notify::new(),
            networks_changed: Notify::new(),
            host_ports_changed: Notify::new(),
            reconnected: Notify::new(),
            summaries_changed: Notify::new(),
            control,
        })
    }

    pub(super) fn known(&self) -> MutexGuard<'_, DockerDriverState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is known of Docker's containers, for reading.
    pub(super) fn containers(&self) -> impl Deref<Target = ContainerTracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the tracker an input, which has taken effect when this returns. Never waits for the resulting actions.
    pub(super) fn tell(&self, input: TrackerInput) {
        // Queue the actions under the tracker's lock, so that they stay in the order of its steps.
        let mut tracker = self.tracker.lock().unwrap_or_else(PoisonError::into_inner);
        let actions = tracker.step(input, Instant::now());
        self.actions.lock().unwrap_or_else(PoisonError::into_inner).extend(actions);
        self.tracker_stepped.notify_one();
    }

    /// Takes the tracker's queued actions, which the caller must then perform.
    pub(super) fn take_actions(&self) -> Vec<TrackerAction> {
        std::mem::take(&mut self.actions.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Asks dockerd to describe a container, which it does only once that is not locked.
    pub(super) async fn inspect(&self, id: &ContainerId) -> Result<ContainerInspect, DockerApiError> {
        self.api.get(&format!("/containers/{id}/json")).await
    }

    pub(super) fn remember_network(&self, docker_id: &DockerNetworkId, id: Id) -> Result<(), Error> {
        self.control.keep_engine_network(docker_id, Some(&id))?;
        self.known().networks.insert(docker_id.clone(), id);
        Ok(())
    }

    /// Stores an entry of [`DockerDriverState::network_settings`], and drops those of removed networks. Blocks.
    pub(super) fn remember_settings(&self, id: Id, settings: NetworkSettings) -> Result<(), Error> {
        let known = self.known().network_settings.clone();
        if known.get(&id) == Some(&settings) {
            return Ok(());
        }
        let removed: Vec<Id> = known.into_keys().filter(|id| self.control.known_network(id).is_none()).collect();
        self.control.keep_engine_network_settings(&id, &settings, &removed)?;

        let known = &mut self.known().network_settings;
        known.retain(|id, _| !removed.contains(id));
        known.insert(id, settings);
        Ok(())
    }

    /// The name that this host's Docker has for a network of the cluster, as far as that is known.
    pub(super) fn name_in_docker(&self, network: &NetworkRecord) -> String {
        self.known().network_settings.get(&network.id).map_or(&network.name, |settings| &settings.name).clone()
    }

    pub(super) fn forget_network(&self, docker_id: &DockerNetworkId) -> Result<(), Error> {
        self.control.keep_engine_network(docker_id, None)?;
        self.known().networks.remove(docker_id);
        Ok(())
    }

    /// Our network for one of Docker's, if the cluster knows it.
    pub(super) fn find_network(&self, id: &DockerNetworkId) -> Option<Id> {
        let known = self.known().networks.get(id).cloned();
        let mut all = known.into_iter().chain(ids::networks(id));
        all.find(|id| self.control.known_network(id).is_some())
    }
}
