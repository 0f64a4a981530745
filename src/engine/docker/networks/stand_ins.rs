//! Stand-ins: the networks that the context creates in place of bridges, where the kernel cannot run those.
//!
//! Like a bridge, a stand-in belongs to one dockerd. It has a record in the cluster, from which it gets its VNI, its
//! subnets and its rules. But no other dockerd is offered it, and it neither adopts a namesake nor is adopted.
//!
//! Labels do not reach a driver, so the context passes Docker's name as an option. The record is therefore complete
//! when CreateNetwork returns, and never has a provisional name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::tables::{
    AddressAllocator, COMPOSE_PROJECT_LABEL, Id, NetworkOption, NetworkRecord, NewNetwork, STAND_IN_LABEL,
};
use vxmesh_datapath::core::ipam::overlap;

use super::network_list::NetworkListItem;
use super::network_settings::NetworkSettings;
use super::options::{STAND_IN_OPTION, STAND_IN_PROJECT_OPTION};
use crate::engine::docker::driver::messages::DriverNetworkRequest;
use crate::engine::docker::ids::{self, DockerNetworkId};
use crate::engine::docker::state::{DockerDriver, provide_network};
use crate::host::Error;
use crate::host::thread_pools::blocking;

/// How long dockerd may take from CreateNetwork to listing the network.
pub(crate) const LISTING_TIMEOUT: Duration = Duration::from_secs(30);

impl DockerDriver {
    /// Creates the record of the stand-in that Docker calls `docker_name`. Blocks.
    pub(crate) fn create_stand_in(
        &self,
        docker_name: &str,
        new: &DriverNetworkRequest,
    ) -> Result<NetworkRecord, Error> {
        let request = self.stand_in_request(docker_name, new);

        // dockerd refuses a name that it has, so it has lost this network without DeleteNetwork.
        if let Some(leftover) = self.control.all_networks().iter().find(|other| other.name == request.name) {
            self.control.remove_network(&leftover.id.to_string())?;
        }
        self.check_subnets_are_free(&request)?;
        let network = provide_network(&self.control, &new.id, request)?;

        // dockerd forgets a network whose creation fails, and would never ask to delete the record.
        if let Err(e) = self.complete_stand_in(docker_name, &network) {
            self.control.drop_network(&network.id)?;
            return Err(e);
        }
        Ok(network)
    }

    fn stand_in_request(&self, docker_name: &str, new: &DriverNetworkRequest) -> NewNetwork {
        let mut bridge = new.request(docker_name.to_owned(), AddressAllocator::Vxmesh);
        bridge.options.remove(STAND_IN_OPTION);
        let project = bridge.options.remove(STAND_IN_PROJECT_OPTION);

        // They tell the rules of the file from those that come by command. Only the latter are kept for the project.
        bridge.labels = NetworkListItem::of_request(new, &self.pending_pools).cluster_labels();
        bridge.labels.extend(project.map(|project| (COMPOSE_PROJECT_LABEL.to_owned(), project)));

        // A bridge floods broadcast and multicast, and programs find each other that way.
        bridge.options.entry(NetworkOption::Multicast.key().to_owned()).or_insert_with(|| true.to_string());
        self.control.read_node(|node, _| node.stand_in_for(bridge))
    }

    /// Refuses the subnet of another host's stand-in. The usual error would puzzle a user who runs one Compose file on
    /// two hosts, since two bridges may have the same subnet.
    fn check_subnets_are_free(&self, new: &NewNetwork) -> Result<(), Error> {
        for other in self.control.all_networks() {
            let is_taken = |net: &&_| other.pools.iter().any(|pool| overlap(pool.net, **net));
            if let Some(net) = new.subnets.iter().find(is_taken)
                && let Some(host) = self.control.read_node(|node, _| node.host_of_stand_in(&other))
            {
                let remedy = match self.control.read_node(|node, _| node.is_stand_in_of_removed_host(&other)) {
                    true => format!("that host has left, so run `vxmesh network rm {}`", other.name),
                    false => "choose another subnet, or leave it out".to_owned(),
                };
                return Err(Error::conflict(format!(
                    "subnet {net} overlaps that of network {} on host {host}, and a vxmesh cluster can use a subnet \
                     only once: {remedy}",
                    other.labels[STAND_IN_LABEL]
                )));
            }
        }
        Ok(())
    }

    /// Stores Docker's name for a new stand-in, and gives it the rules that commands had given to its predecessor.
    fn complete_stand_in(&self, docker_name: &str, network: &NetworkRecord) -> Result<(), Error> {
        let settings = NetworkSettings { name: docker_name.to_owned(), ..NetworkSettings::default() };
        self.remember_settings(network.id, settings)?;

        let Some(project) = network.labels.get(COMPOSE_PROJECT_LABEL) else { return Ok(()) };
        self.control.return_network_rules(network.id, project, &network.name)
    }

    /// Takes a stand-in of this host's dockerd back from the node that this host was before it joined again.
    pub(super) async fn reclaim_stand_in(&self, docker_id: &DockerNetworkId, network: &NetworkRecord) {
        let is_created_here = ids::networks(docker_id).contains(&network.id);
        if !is_created_here || !self.control.read_node(|node, _| node.is_stand_in_of_removed_host(network)) {
            return;
        }

        let (control, id) = (self.control.clone(), network.id);
        // The next round tries again.
        if let Err(e) = blocking(move || control.claim_stand_in(&id)).await {
            tracing::debug!("cannot take network {} back: {e}", network.name);
        }
    }

    /// Removes the stand-ins that this host's dockerd has lost, for which no DeleteNetwork will come. `in_docker` is
    /// what dockerd has listed at `listed_at`.
    ///
    /// Those of a removed host stay until `network prune`, as its other networks do: it may join again.
    pub(super) async fn remove_abandoned_stand_ins(self: &Arc<Self>, in_docker: &BTreeSet<Id>, listed_at: Instant) {
        for network in self.control.all_networks() {
            if !network.is_stand_in() || in_docker.contains(&network.id) || !self.is_abandoned(&network, listed_at) {
                continue;
            }
            let control = self.control.clone();
            // It fails while the network has endpoints, and the next round tries again.
            if let Err(e) = blocking(move || control.remove_network(&network.id.to_string())).await {
                tracing::debug!("cannot remove network {}, which no Docker has any more: {e}", network.name);
            }
        }
    }

    /// Whether a stand-in that this host's dockerd lacked at `listed_at` is this host's, and no longer being created.
    fn is_abandoned(&self, network: &NetworkRecord, listed_at: Instant) -> bool {
        if !self.control.read_node(|node, _| node.is_own_stand_in(network)) {
            return false;
        }
        let unlisted_since = *self.known().unlisted_since.entry(network.id).or_default().get_or_insert(listed_at);
        unlisted_since + LISTING_TIMEOUT <= listed_at
    }
}
