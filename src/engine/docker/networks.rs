//! Reconciles the cluster's networks with Swarm's. Runs on the Swarm leader only.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::Deserialize;

use super::api::DockerApiError;
use super::ids::SWARM_DRIVER;
use super::state::{DockerDriver, provide_network};
use crate::core::compact::CollectBTree;
use crate::core::tables::{AddressAllocator, Id, NewNetwork};
use crate::daemon::problem::{ActiveProblem, codes};
use crate::host::Error;
use crate::host::error::blocking;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNetwork {
    name: String,
    id: String,
    created: String,
    driver: String,
    internal: bool,
    labels: Option<BTreeMap<String, String>>,
    options: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM")]
    ipam: SwarmIpam,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmIpam {
    config: Option<Vec<SwarmIpamConfig>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmIpamConfig {
    subnet: IpNet,
    #[serde(default)]
    gateway: String,
}

impl DockerDriver {
    pub(super) async fn follow_networks(&self) -> Result<(), DockerApiError> {
        // Snapshot ours before listing Docker's, so that a network that Swarm creates meanwhile is not taken for
        // removed.
        let mut gone: BTreeSet<Id> = self
            .control
            .all_networks()
            .into_iter()
            .filter(|network| network.allocator == AddressAllocator::Engine)
            .map(|network| network.id)
            .into_set();
        let listed: Vec<SwarmNetwork> = self.api.get("/networks").await?;
        for id in listed.iter().filter_map(|network| self.find_network(&network.id)) {
            gone.remove(&id);
        }
        // A dockerd that is shutting down, or has lost the swarm, lists only its host's networks, without an error.
        if !gone.is_empty() && !self.is_leader().await? {
            return Ok(());
        }
        let mut untaken = Vec::from_iter(self.drop_networks(gone).await);
        // A list that was read after FreeNetwork does not have the network any more.
        self.known().freed.retain(|id| listed.iter().any(|network| network.id == *id));
        for network in listed {
            let (id, name) = (network.id.clone(), network.name.clone());
            if let Err(why) = self.sync_network(network).await {
                untaken.push(match self.find_network(&id) {
                    Some(_) => codes::swarm_network_misnamed(name, why),
                    None => codes::swarm_network_refused(name, why),
                });
            }
            untaken.extend(self.drop_if_freed(&id).await);
        }
        self.known().network_problems = untaken;
        Ok(())
    }

    /// Swarm may have removed a network after its list was read. The network's subnet must be free at once: Swarm gives
    /// it to the next network, and retries a refused one only much later.
    async fn drop_if_freed(&self, id: &str) -> Option<ActiveProblem> {
        let is_freed = self.known().freed.contains(id);
        let network = self.find_network(id).filter(|_| is_freed)?;
        self.drop_networks([network].into()).await
    }

    /// Returns the problem, if a network stays.
    async fn drop_networks(&self, gone: BTreeSet<Id>) -> Option<ActiveProblem> {
        let control = self.control.clone();
        let dropped = blocking(move || gone.iter().try_for_each(|id| control.drop_network(id)));
        dropped.await.err().map(codes::swarm_network_stays)
    }

    /// Copies a network's name, labels and `internal` flag from Docker's list: plug-in calls do not carry the name.
    async fn sync_network(&self, network: SwarmNetwork) -> Result<(), Error> {
        let found = self.find_network(&network.id);
        let is_freed = self.known().freed.contains(&network.id);
        if found.is_none() && (is_freed || !network.is_allocated()) {
            return Ok(());
        }
        let control = self.control.clone();
        blocking(move || {
            let id = match found {
                Some(id) => id,
                // The daemon was down when Swarm allocated it, or refused it then.
                None => provide_network(&control, &network.id, network.as_new())?.id,
            };
            control.revise_network(&id, |record| {
                record.name.clone_from(&network.name);
                record.created.clone_from(&network.created);
                record.internal = network.internal;
                record.labels = network.labels.clone().unwrap_or_default();
            })
        })
        .await
    }
}

impl SwarmNetwork {
    /// Whether Swarm has told our driver of the network. Before that, subnets have no gateways.
    fn is_allocated(&self) -> bool {
        let mut subnets = self.ipam.config.iter().flatten();
        self.driver == SWARM_DRIVER && subnets.next().is_some_and(|config| !config.gateway.is_empty())
    }

    fn as_new(&self) -> NewNetwork {
        let subnets = || self.ipam.config.iter().flatten();
        // Docker writes some gateways with a prefix length.
        let address = |text: &str| text.split('/').next()?.parse().ok();
        NewNetwork {
            name: self.name.clone(),
            subnets: subnets().map(|config| config.subnet).collect(),
            gateways: subnets().filter_map(|config| address(&config.gateway)).collect(),
            internal: self.internal,
            options: self.options.clone().unwrap_or_default(),
            allocator: AddressAllocator::Engine,
            ..NewNetwork::default()
        }
    }
}
