//! Lets a network that dockerd creates again stand for the one that the cluster has kept for other hosts.
//!
//! Compose starts containers right after it has created a network, so there is no time to replace that network in
//! dockerd. It is adopted instead: Docker's id is stored as meaning the cluster's network. CreateNetwork has no name,
//! so this happens when dockerd lists the network, and at the latest before its first container gets an address.
//!
//! | the new network's subnet | until its name is known | once it is adopted |
//! | --- | --- | --- |
//! | named | it borrows the subnet of the cluster's network, and takes no containers | Docker shows that subnet |
//! | automatic | it has a record with a new subnet, like any new network | the record stays as a placeholder |
//!
//! dockerd asks for addresses by subnet, and cannot change a network's. The placeholder keeps that subnet from meaning
//! two networks, while the addresses come from the adopted one.
//!
//! A network that differs is refused when a container starts, not when it is created. Compose has disconnected the
//! containers by then, and after a failed creation it would never connect them again, even if the edit is undone.

use std::collections::BTreeSet;
use std::time::Duration;

use ipnet::IpNet;
use tokio::runtime::Handle;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{
    AddressAllocator, COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL, Id, NetworkRecord, PLACEHOLDER_LABEL,
};
use vxmesh_datapath::core::ipam::overlap;

use super::network_list::{MUST_MATCH_LABEL, NetworkListItem, is_provisional, list_networks, named_subnets};
use super::network_settings::{NetworkSettings, already_exists, escapes_rules, has_subnet};
use crate::engine::docker::ids::{self, DockerNetworkId};
use crate::engine::docker::state::DockerDriver;
use crate::host::Error;

/// How long a plug-in call waits for dockerd's list. dockerd gives up on the call after 30 seconds.
const NETWORK_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// A dockerd that is starting answers only after it has tried its containers. `containers::revive` tries them again.
const STARTING_DOCKERD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after the daemon's own request Compose's request for the same network can still reach the driver.
const OFFER_RACE_WINDOW: Duration = Duration::from_secs(1);

/// What one of Docker's networks is in the cluster.
pub(crate) enum NetworkBinding {
    /// The record has Docker's name.
    Named(NetworkRecord),
    /// Its own record has no name yet, or another network has that name.
    Unnamed(NetworkRecord),
    /// Its named subnets are not its own. A record holds its automatic subnet, if it has one.
    Borrowing(Option<NetworkRecord>),
    /// The cluster has removed the record.
    Removed,
}

impl DockerDriver {
    pub(crate) fn binding(&self, docker_id: &DockerNetworkId) -> NetworkBinding {
        let stored = self.known().networks.get(docker_id).copied();
        let record = stored.map_or_else(|| self.own_record(docker_id), |id| self.control.known_network(&id));
        match record {
            None if stored.is_some() => NetworkBinding::Removed,
            Some(record) if !is_provisional(&record.name) => NetworkBinding::Named(record),
            Some(own) if named_subnets(&own).iter().all(|net| has_subnet(&own, *net)) => NetworkBinding::Unnamed(own),
            own => NetworkBinding::Borrowing(own),
        }
    }

    /// The record that CreateNetwork has made for this id.
    pub(crate) fn own_record(&self, docker_id: &DockerNetworkId) -> Option<NetworkRecord> {
        ids::networks(docker_id).iter().find_map(|id| self.control.known_network(id))
    }

    /// Whether a new network's `named` subnets overlap a network of Compose that dockerd lacks, and so may be that
    /// network again. Blocks.
    pub(crate) fn may_borrow(&self, named: &[IpNet]) -> Result<bool, Error> {
        let is_named = |net| named.iter().any(|wanted| overlap(*wanted, net));
        match self.compose_networks().find(|other| other.pools.iter().any(|pool| is_named(pool.net))) {
            Some(older) => Ok(!self.is_listed(&older.id, &self.list_networks_now()?)),
            None => Ok(false),
        }
    }

    /// Whether `new` matches a network of Compose that this daemon has only just created in dockerd. Docker before 25
    /// lets Compose create it at the same moment. The reconciler removes such a copy, but would keep one that differs.
    pub(crate) fn is_copy_of_offer(&self, new: &NetworkListItem) -> bool {
        let is_original =
            |older: NetworkRecord| self.is_just_offered(&older.id) && self.difference(new, None, &older).is_none();
        self.api.allows_duplicate_network_names() && self.compose_networks().any(is_original)
    }

    /// Whether this daemon has asked dockerd to create a network a moment ago.
    fn is_just_offered(&self, id: &Id) -> bool {
        self.known().offered_at.get(id).is_some_and(|at| at.elapsed() < OFFER_RACE_WINDOW)
    }

    /// Lets `new`, one of dockerd's `listed` networks, stand for the cluster's existing network of the same name. Does
    /// nothing if there is none, if the two differ, or if it is too late to exchange them. Blocks.
    pub(crate) fn adopt(&self, new: &NetworkListItem, listed: &[NetworkListItem]) -> Result<(), Error> {
        // CreateNetwork has made a record for `new`, unless all its subnets are borrowed.
        let new_record = match self.binding(&new.id) {
            NetworkBinding::Borrowing(record) => record,
            NetworkBinding::Unnamed(record) if new.labels.contains_key(COMPOSE_PROJECT_LABEL) => Some(record),
            // Without Compose, there is time to replace the network in dockerd, which then shows the right subnet.
            NetworkBinding::Unnamed(_) => return Ok(()),
            NetworkBinding::Named(_) | NetworkBinding::Removed => return Ok(()),
        };
        let Some(existing) = self.adoptable_networks().find(|other| other.name == new.name) else { return Ok(()) };

        // Containers that have started on the new record would be left behind there.
        if let Some(record) = &new_record
            && self.control.read_node(|node, _| node.tables.check_unused(record).is_err())
        {
            return Ok(());
        }
        // dockerd has both networks, so `new` is a duplicate and not a replacement.
        if self.is_listed(&existing.id, listed) {
            return Ok(());
        }
        // The adoption would silently drop what the user has just changed, such as encryption.
        if self.difference(new, new_record.as_ref(), &existing).is_some() {
            return Ok(());
        }

        self.remember_settings(existing.id, new.settings(new_record.as_ref()))?;
        // dockerd keeps the new record's subnet, so that record stays to keep other networks from getting it.
        if let Some(placeholder) = new_record {
            self.control.revise_network(&placeholder.id, |record| {
                record.labels.insert(PLACEHOLDER_LABEL.to_owned(), existing.name.clone());
            })?;
        }
        self.copy_compose_hash(new, &existing)?;
        self.remember_network(&new.id, existing.id)?;
        tracing::info!(network = existing.name, "using the cluster's existing network for the new Docker network");
        Ok(())
    }

    /// Gives an `adopted` network the hash of the settings with which the same Compose project has created `new`.
    /// With the old hash, Compose would recreate the network after each `down`. Blocks.
    fn copy_compose_hash(&self, new: &NetworkListItem, adopted: &NetworkRecord) -> Result<(), Error> {
        let Some(hash) = new.labels.get(COMPOSE_HASH_LABEL) else { return Ok(()) };
        if adopted.labels.get(COMPOSE_PROJECT_LABEL) != new.labels.get(COMPOSE_PROJECT_LABEL) {
            return Ok(());
        }

        self.control.revise_network(&adopted.id, |record| {
            record.labels.insert(COMPOSE_HASH_LABEL.to_owned(), hash.clone());
        })?;
        Ok(())
    }

    /// Why `older` cannot be adopted for `new`, such as "is not encrypted". `own` is the latter's record.
    fn difference(&self, new: &NetworkListItem, own: Option<&NetworkRecord>, older: &NetworkRecord) -> Option<String> {
        let settings = new.settings(own);
        let mut subnets = settings.subnets.clone();
        subnets.extend(own.iter().flat_map(|own| &own.pools).map(|pool| pool.net));

        self.settings_difference(&settings, older)
            .or_else(|| new.pool_difference(older))
            .or_else(|| (!has_families_of(older, &subnets)).then(|| "has other address families".to_owned()))
    }

    /// The part of [`DockerDriver::difference`] that the settings alone show.
    pub(crate) fn settings_difference(&self, settings: &NetworkSettings, older: &NetworkRecord) -> Option<String> {
        let previous = self.known().network_settings.get(&older.id).cloned();
        self.control.read_node(|node, _| {
            settings.difference(node, older).or_else(|| settings.deleted_rule(node, older, previous.as_ref()?))
        })
    }

    /// The cluster's network with the name of `new`, and the difference between the two, if there is one.
    pub(crate) fn differing_namesake(
        &self,
        new: &NetworkListItem,
        own: Option<&NetworkRecord>,
    ) -> Option<(NetworkRecord, String)> {
        let older = self.adoptable_networks().find(|other| other.name.eq_ignore_ascii_case(&new.name))?;
        let difference = self.difference(new, own, &older)?;
        Some((older, difference))
    }

    /// The record on which a container of Docker's network belongs, under Docker's name for it. `None` if the cluster
    /// has none. Fails if the container would land on a stranger's network, or escape rules. Blocks.
    pub(crate) fn network_for_container(&self, docker_id: &DockerNetworkId) -> Result<Option<NetworkRecord>, Error> {
        let network = match self.binding(docker_id) {
            // A namesake in the cluster is a stranger to it, as to a bridge.
            NetworkBinding::Named(record) if record.is_stand_in() => {
                return Ok(Some(NetworkRecord { name: self.name_in_docker(&record), ..record }));
            }
            NetworkBinding::Named(record) => Some(record),
            NetworkBinding::Removed => None,
            NetworkBinding::Unnamed(own) => match self.name_while_dockerd_starts(&own.id) {
                Some(name) => Some(NetworkRecord { name, ..own }),
                None => self.identify_network(docker_id)?,
            },
            NetworkBinding::Borrowing(_) => self.identify_network(docker_id)?,
        };

        if let Some(newer) = &network
            && let Some(older) = self.older_namesake(&newer.id, &newer.name)
            && older.allocator == AddressAllocator::Vxmesh
            && self.control.read_node(|node, _| escapes_rules(node, newer, &older))
        {
            return Err(Error::conflict(format!(
                "network {name} on this host is separate from the cluster's network {name}, and lacks its rules: \
                 undo the change to the network, or see `vxmesh status` for how to replace it",
                name = newer.name
            )));
        }
        Ok(network)
    }

    /// A dockerd that is starting tries its containers before it lists its networks.
    fn name_while_dockerd_starts(&self, id: &Id) -> Option<String> {
        let known = self.known();
        known
            .network_settings
            .get(id)
            .filter(|_| !self.containers().has_all_containers())
            .map(|settings| settings.name.clone())
    }

    /// Asks dockerd for a network's name, and adopts the cluster's network of that name if it can.
    fn identify_network(&self, docker_id: &DockerNetworkId) -> Result<Option<NetworkRecord>, Error> {
        let listed = self.list_networks_now()?;
        let Some(new) = listed.iter().find(|network| network.id == *docker_id) else {
            // The list leaves out a network with `--scope swarm`.
            return Ok(self.own_record(docker_id));
        };
        self.adopt(new, &listed)?;

        match self.binding(docker_id) {
            NetworkBinding::Named(record) => Ok(Some(record)),
            NetworkBinding::Unnamed(own) => {
                if new.labels.contains_key(MUST_MATCH_LABEL) {
                    self.check_no_conflict(new, Some(&own))?;
                }
                self.return_kept_rules(own.id, new)?;
                Ok(Some(NetworkRecord { name: new.name.clone(), ..own }))
            }
            NetworkBinding::Borrowing(own) => self.check_no_conflict(new, own.as_ref()).map(|()| None),
            NetworkBinding::Removed => Ok(None),
        }
    }

    /// Gives the record `id` of a `new` network of Compose the rules that commands had given to its predecessor. That
    /// must come before its name, and before its first container. Blocks.
    pub(crate) fn return_kept_rules(&self, id: Id, new: &NetworkListItem) -> Result<(), Error> {
        let Some(project) = new.labels.get(COMPOSE_PROJECT_LABEL) else { return Ok(()) };
        self.control.return_network_rules(id, project, &new.name)
    }

    /// Fails if a network that is not adopted has the name of a different one, or another one's subnet.
    pub(crate) fn check_no_conflict(&self, new: &NetworkListItem, own: Option<&NetworkRecord>) -> Result<(), Error> {
        let settings = new.settings(own);
        let refusal = match self.differing_namesake(new, own) {
            Some((older, difference)) => Some(already_exists(&older, &difference)),
            None => self.adoptable_networks().find_map(|other| settings.subnet_taken_by(&other)),
        };
        refusal.map_or(Ok(()), |why| Err(Error::conflict(why)))
    }

    /// The subnet that has the addresses for dockerd's `pool`, which belongs to `owner`. The two differ for a
    /// placeholder. Blocks.
    pub(crate) fn subnet_for_container(&self, pool: IpNet, owner: Option<&NetworkRecord>) -> Result<IpNet, Error> {
        let docker_id = match owner {
            Some(owner) if !is_provisional(&owner.name) => None,
            Some(owner) => self.known().networks.keys().find(|id| ids::networks(id).contains(&owner.id)).cloned(),
            // An edit has added the subnet, and the error should say so. Or the placeholder is gone: 0.7 pruned them.
            None => self.list_networks_now()?.into_iter().find(|it| it.subnets().contains(&pool)).map(|it| it.id),
        };
        let Some(docker_id) = docker_id else { return Ok(pool) };

        let adopted = self.network_for_container(&docker_id)?.filter(|network| !has_subnet(network, pool));
        let mut subnets = adopted.iter().flat_map(|network| &network.pools).map(|pool| pool.net);
        Ok(subnets.find(|net| net.addr().is_ipv4() == pool.addr().is_ipv4()).unwrap_or(pool))
    }

    /// Another network of the cluster that had the name first. If two hosts create a network at once, the older
    /// network stays.
    pub(crate) fn older_namesake(&self, id: &Id, name: &str) -> Option<NetworkRecord> {
        let own = self.control.known_network(id)?;
        let mut others = self.control.all_networks().into_iter().filter(|other| other.id != *id);
        match is_provisional(&own.name) {
            true => others.find(|other| other.name.eq_ignore_ascii_case(name)),
            false => others.find(|other| other.name == name && (&other.created, other.id) < (&own.created, own.id)),
        }
    }

    fn adoptable_networks(&self) -> impl Iterator<Item = NetworkRecord> {
        let all = self.control.all_networks().into_iter().filter(|network| !network.is_stand_in());
        all.filter(|network| network.allocator == AddressAllocator::Vxmesh && !is_provisional(&network.name))
    }

    fn compose_networks(&self) -> impl Iterator<Item = NetworkRecord> {
        self.adoptable_networks().filter(|network| network.labels.contains_key(COMPOSE_PROJECT_LABEL))
    }

    fn is_listed(&self, id: &Id, listed: &[NetworkListItem]) -> bool {
        listed.iter().any(|network| self.find_network(&network.id) == Some(*id))
    }

    /// Unlike an inspection of a container, the list waits for no lock that dockerd holds during a plug-in call.
    fn list_networks_now(&self) -> Result<Vec<NetworkListItem>, Error> {
        let is_dockerd_up = self.containers().has_all_containers();
        let timeout = if is_dockerd_up { NETWORK_LIST_TIMEOUT } else { STARTING_DOCKERD_TIMEOUT };
        let listed = Handle::current().block_on(list_networks(&self.api.with_timeout(timeout)));
        listed.map_err(|e| Error::Failed(format!("cannot read the names of Docker's networks ({e}): try again")))
    }
}

/// dockerd gives a container an address of each family among `subnets`, and the cluster expects one of each of its own.
fn has_families_of(network: &NetworkRecord, subnets: &[IpNet]) -> bool {
    let families: BTreeSet<bool> = subnets.iter().map(|net| net.addr().is_ipv4()).into_set();
    families == network.pools.iter().map(|pool| pool.gateway.is_ipv4()).into_set()
}
