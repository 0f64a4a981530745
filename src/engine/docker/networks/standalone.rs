//! Reconciles the networks that were made without Swarm with dockerd, in a swarm too. One that is created on any host
//! appears in every host's Docker, and disappears there when the cluster removes it. The exceptions are
//! [stand-ins](super::stand_ins) for bridges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::Method;
use ipnet::IpNet;
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{AddressAllocator, COMPOSE_PROJECT_LABEL, Id, MAX_NAME_LEN, NetworkRecord};
use vxmesh_datapath::core::limits::abridge::abridge;

use super::adoption::NetworkBinding;
use super::network_list::{
    MUST_MATCH_LABEL, NAMED_SUBNETS_LABEL, NetworkListItem, driver_of_namesake, is_provisional, list_networks,
    provisional,
};
use super::network_settings::has_subnet;
use super::options;
use crate::client::encode;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::compose::{COMPOSE_ONE_OFF_LABEL, is_auxiliary};
use crate::engine::docker::driver::ipam::IPAM_ADDRESS_SPACE;
use crate::engine::docker::driver::messages;
use crate::engine::docker::ids;
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::docker::state::{DockerDriver, RefusedOffer, provide_network};
use crate::host::Error;
use crate::host::thread_pools::blocking;

/// It polls for changes without an event.
const NETWORKS_JOB: Job =
    Job::of_docker("docker-networks", Duration::from_secs(2), "Docker networks are not kept in sync with the cluster");
/// The backoff before a network that dockerd has refused is created again. A network event of dockerd ends it.
const REFUSED_NETWORK_BACKOFF: Duration = Duration::from_secs(300);
/// How long Compose may take from removing a network to creating it again.
const RECREATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long dockerd may take from one step of a network's recreation to the next.
const RECREATION_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Reconciles until the runtime shuts down.
pub(crate) async fn run(docker: Arc<DockerDriver>) {
    let mut known = BTreeSet::new();
    let mut declined = BTreeMap::new();
    let mut job = docker.control.supervisor.runner(NETWORKS_JOB);
    loop {
        tokio::select! {
            () = docker.networks_changed.notified() => {
                for (_, next_attempt) in declined.values_mut() {
                    *next_attempt = Instant::now();
                }
            }
            () = docker.control.networks_other_than(&known) => {}
            () = job.pause() => {}
        }
        // Before the comparison: a network that is created meanwhile starts the next one.
        known = docker.control.all_networks().into_iter().map(|network| network.id).into_set();
        declined.retain(|id, _| known.contains(id));
        docker.known().unlisted_since.retain(|id, _| known.contains(id));
        docker.known().offered_at.retain(|id, _| known.contains(id));
        docker.known().refused_offers.retain(|id, _| known.contains(id));
        job.run(async { docker.reconcile_networks(&mut declined).await.or_else(DockerApiError::unless_away) }).await;
    }
}

impl DockerDriver {
    /// CreateNetwork, caused by a user or by [`DockerDriver::reconcile_networks`]. The call lacks the network's name.
    pub(crate) fn create_plain_network(&self, new: &messages::DriverNetworkRequest) -> Result<(), Error> {
        if !new.is_given_by(IPAM_ADDRESS_SPACE) {
            return Err(Error::invalid(
                "Docker's default IPAM driver would assign the same address on several hosts: create the network with \
                 \"-d vxmesh --ipam-driver vxmesh\"",
            ));
        }

        let network = match options::offered_id(&new.options()) {
            Some(id) => Some(self.offered_network(id, new)?),
            None => self.create_cluster_network(new)?,
        };

        for pool in new.pools() {
            self.pending_pools.remove(pool.pool);
        }
        if let Some(network) = network {
            self.known().unlisted_since.insert(network.id, None);
            self.remember_network(&new.id, network.id)?;
        }
        self.networks_changed.notify_one();
        Ok(())
    }

    /// The record that the daemon's own request has named. It may have been removed while dockerd was busy.
    fn offered_network(&self, id: &str, new: &messages::DriverNetworkRequest) -> Result<NetworkRecord, Error> {
        let Some(network) = self.control.all_networks().into_iter().find(|network| network.id.to_string() == id) else {
            return Err(Error::invalid(format!(
                "network {id:.12} was removed from the cluster: to create a new one, omit the vxlanid_list option"
            )));
        };
        // dockerd has added a subnet.
        if !new.pools().all(|pool| has_subnet(&network, pool.pool)) {
            return Err(Error::invalid(
                "Docker versions before 28 need an IPv4 subnet on every network: add one with `vxmesh network update \
                 NETWORK --subnet CIDR`",
            ));
        }
        Ok(network)
    }

    /// Creates the record for a user's new network. `None` if it borrows all its subnets, and so needs none.
    fn create_cluster_network(&self, new: &messages::DriverNetworkRequest) -> Result<Option<NetworkRecord>, Error> {
        self.known().user_created_at = Some(Instant::now());
        let pending = new.pools().filter_map(|pool| Some((pool.pool, self.pending_pools.get(pool.pool)?))).into_map();
        for pool in new.pools() {
            let range = pending.get(&pool.pool).and_then(|pending| pending.range).unwrap_or(pool.pool);
            for (name, address) in &pool.aux_addresses {
                options::check_auxiliary(name, address.addr(), range)?;
            }
        }

        let network = match new.options().get(options::STAND_IN_OPTION) {
            Some(name) => Some(self.create_stand_in(name, new).map_err(refusal_of_bridge)?),
            None => self.create_unnamed_network(new)?,
        };
        let Some(network) = network else { return Ok(None) };

        // In Docker, each subnet can have a range.
        self.control.revise_network(&network.id, |record| {
            for pool in &mut record.pools {
                pool.range = pending.get(&pool.net).and_then(|pending| pending.range);
            }
        })?;
        Ok(Some(network))
    }

    /// Creates a record with a provisional name and the subnets that it does not borrow, if there are any.
    fn create_unnamed_network(&self, new: &messages::DriverNetworkRequest) -> Result<Option<NetworkRecord>, Error> {
        let mut record = new.request(provisional(&new.id), AddressAllocator::Vxmesh);
        let named = record.subnets.iter().filter(|net| self.pending_pools.get(**net).is_none_or(|pool| pool.is_named));
        let named: Vec<IpNet> = named.copied().collect();
        if !named.is_empty() {
            let texts: Vec<String> = named.iter().map(IpNet::to_string).collect();
            record.labels.insert(NAMED_SUBNETS_LABEL.to_owned(), texts.join(","));
        }
        if self.may_borrow(&named)? || self.is_copy_of_offer(&NetworkListItem::of_request(new, &self.pending_pools)) {
            options::check_ipv6_option(&record.options, &record.subnets)?;
            options::translate(&mut record.options)?;
            record.subnets.retain(|net| !named.contains(net));
            record.gateways.clear();
            if record.subnets.is_empty() {
                return Ok(None);
            }
        }
        provide_network(&self.control, &new.id, record).map(Some)
    }

    /// DeleteNetwork: removes the network on all hosts, if this Docker has created it. Other networks stay in the
    /// cluster, because the call looks the same for `docker network rm` and `docker network prune`.
    pub(crate) fn delete_plain_network(&self, gone: &messages::DriverNetworkRequest) -> Result<(), Error> {
        let known = self.known().networks.clone();
        let Some(id) = known.get(&gone.id) else { return Ok(()) };

        if let Some(placeholder) = self.own_record(&gone.id).filter(|own| own.id != *id) {
            self.control.drop_network(&placeholder.id)?;
        }

        // If other hosts use the network, its first record stays, and Docker gets it by another id.
        let docker_ids: Vec<&DockerNetworkId> =
            known.iter().filter(|(_, other)| *other == id).map(|(name, _)| name).collect();
        match self.control.known_network(id) {
            Some(_) if docker_ids.iter().any(|docker_id| ids::networks(docker_id).contains(id)) => {
                self.control.remove_network(&id.to_string())?;
            }
            Some(NetworkRecord { name, .. }) => tracing::info!(
                "network {name} remains in the cluster because it was not created by Docker on this host: remove it \
                 with `vxmesh network rm {name}`"
            ),
            None => {}
        }

        docker_ids.into_iter().try_for_each(|docker_id| self.forget_network(docker_id))
    }

    /// Makes dockerd's local networks match those of the vxmesh cluster, so that a network created on
    /// one host appears on all. Removes from Docker what the cluster no longer has, resolves name conflicts, and
    /// creates what Docker lacks.
    ///
    /// `declined` has the networks that dockerd has refused to create, with the time of the next attempt.
    pub(crate) async fn reconcile_networks(
        self: &Arc<DockerDriver>,
        declined: &mut BTreeMap<Id, (NetworkRecord, Instant)>,
    ) -> Result<(), DockerApiError> {
        let listed_at = Instant::now();
        let listed = list_networks(&self.api).await?;
        self.adopt_new_networks(&listed).await;

        let in_docker = self.review_docker_networks(listed.clone()).await;
        self.remember_unnamed_networks(listed).await;
        self.remove_abandoned_stand_ins(&in_docker, listed_at).await;
        self.create_missing_networks(&in_docker, listed_at, declined).await
    }

    async fn adopt_new_networks(self: &Arc<DockerDriver>, listed: &[NetworkListItem]) {
        for (index, network) in listed.iter().enumerate() {
            if matches!(self.binding(&network.id), NetworkBinding::Named(_)) {
                continue;
            }
            let (docker, all) = (self.clone(), listed.to_vec());
            if let Err(e) = blocking(move || docker.adopt(&all[index], &all)).await {
                tracing::warn!("cannot use the cluster's network {} for the new Docker network: {e}", network.name);
            }
        }
    }

    /// Stores Docker's names of the networks whose records cannot have them.
    async fn remember_unnamed_networks(self: &Arc<DockerDriver>, listed: Vec<NetworkListItem>) {
        for network in listed.into_iter().filter(|network| !network.labels.contains_key(MUST_MATCH_LABEL)) {
            let NetworkBinding::Unnamed(own) = self.binding(&network.id) else { continue };
            let (docker, settings) = (self.clone(), network.settings(Some(&own)));
            if let Err(e) = blocking(move || docker.remember_settings(own.id, settings)).await {
                tracing::warn!("cannot save the name of Docker network {}: {e}", network.name);
            }
        }
    }

    /// Goes through Docker's networks of this driver: removes those that the cluster no longer has, and resolves or
    /// reports name conflicts. Returns the cluster's ids of the networks that need not be created in Docker.
    async fn review_docker_networks(self: &Arc<DockerDriver>, listed: Vec<NetworkListItem>) -> BTreeSet<Id> {
        let mut in_docker = BTreeSet::new();
        let mut conflicts = Vec::new();
        let mut unnamed = Vec::new();
        for of_docker in listed {
            let id = match self.binding(&of_docker.id) {
                // Its name in Docker means nothing in the cluster.
                NetworkBinding::Named(record) if record.is_stand_in() => {
                    self.reclaim_stand_in(&of_docker.id, &record).await;
                    in_docker.insert(record.id);
                    continue;
                }
                NetworkBinding::Named(record) | NetworkBinding::Unnamed(record) => record.id,
                NetworkBinding::Borrowing(own) => {
                    if let Some((older, difference)) = self.differing_namesake(&of_docker, own.as_ref()) {
                        conflicts.push(network_differs(&of_docker, &older, &difference));
                        in_docker.insert(older.id);
                    } else if self.remove_network(&of_docker).await
                        && let Err(why) = self.check_no_conflict(&of_docker, own.as_ref())
                    {
                        tracing::warn!("removed the new Docker network {}: {why}", of_docker.name);
                    }
                    continue;
                }
                NetworkBinding::Removed => {
                    self.remove_network(&of_docker).await;
                    continue;
                }
            };

            let name = of_docker.name.clone();
            // Another network of the cluster may have had the name first. Its allocator of addresses tells whether it
            // is Swarm's (`Engine`) or a standalone one (`Vxmesh`).
            match self.older_namesake(&id, &name) {
                // The working network may be down for a moment, and must get its name back.
                None if self.is_still_refused(&of_docker) => conflicts.push(codes::network_still_refused(name)),
                None => {
                    in_docker.insert(id);
                    // Docker does not tell a driver a new network's name, so the cluster learns it here.
                    unnamed.extend(self.name_network(id, of_docker).await);
                }
                // A network of Swarm cannot be created in this dockerd, so only report the conflict.
                Some(older) if older.allocator == AddressAllocator::Engine => {
                    conflicts.push(codes::network_named_as_swarms(name))
                }
                Some(older) => {
                    let conflict = self.make_way(&id, &of_docker, &older).await;
                    // The name is taken. When Compose frees it for the next edit, `older` must wait again.
                    if conflict.is_some() && older.name == name {
                        in_docker.insert(older.id);
                    }
                    conflicts.extend(conflict);
                }
            }
        }
        self.known().unlisted_since.extend(in_docker.iter().map(|id| (*id, None)));
        self.known().refused_offers.retain(|id, _| !in_docker.contains(id));
        self.known().name_conflicts = conflicts;
        self.known().unnamed_networks = unnamed;
        in_docker
    }

    /// Whether the context has refused a network, and no container has started on it since.
    fn is_still_refused(&self, listed: &NetworkListItem) -> bool {
        let NetworkBinding::Unnamed(own) = self.binding(&listed.id) else { return false };
        listed.labels.contains_key(MUST_MATCH_LABEL)
            && self.control.read_node(|node, _| node.tables.check_unused(&own).is_ok())
    }

    /// Removes Docker's network `newer`, which is `id` in the cluster, so that `older` can take its place. Returns the
    /// problem if it stays.
    async fn make_way(&self, id: &Id, newer: &NetworkListItem, older: &NetworkRecord) -> Option<ActiveProblem> {
        let name = &newer.name;
        let settings = newer.settings(Some(&self.control.known_network(id)?));
        // The older network would silently drop what the user has just added, such as encryption.
        if let Some(difference) = self.settings_difference(&settings, older) {
            return Some(network_differs(newer, older, &difference));
        }

        // The removal fails while containers use the network.
        if !self.remove_network(newer).await {
            return Some(codes::network_created_twice(name));
        }
        self.known().unlisted_since.remove(&older.id);
        tracing::warn!("replacing the new Docker network {name} with the cluster's existing network of the same name");
        None
    }

    /// Whether Compose may be about to create a network with new settings in place of this one. If the old one were
    /// back first, Compose would use that, and drop the edit silently. A needless wait is harmless, because a network
    /// that matches is adopted. `listed_at` is when dockerd was found to lack the network.
    async fn may_be_recreated(&self, network: &NetworkRecord, listed_at: Instant) -> Result<bool, DockerApiError> {
        // DeleteNetwork cannot start this clock: dockerd drops a network from its list before that call.
        let since = self.known().unlisted_since.get_mut(&network.id).map(|at| *at.get_or_insert_with(Instant::now));
        let Some(project) = network.labels.get(COMPOSE_PROJECT_LABEL) else { return Ok(false) };
        if let Some(since) = since.filter(is_recent)
            && !self.was_removed_by_down(network, project, since).await?
        {
            return Ok(true);
        }
        // The network that a user is creating may be this one, and Docker before 25 would accept the name twice.
        Ok(self.known().user_created_at.is_some_and(|at| Some(at) > since && at + RECREATION_STEP_TIMEOUT > listed_at))
    }

    /// Whether `compose down` seems to have removed a network of `project`, which dockerd has not listed since
    /// `unlisted_since`. The network may then come back at once. The other case is `compose up` after an edit, which
    /// removes the network in order to create it again. dockerd does not tell the two apart.
    async fn was_removed_by_down(
        &self,
        network: &NetworkRecord,
        project: &str,
        unlisted_since: Instant,
    ) -> Result<bool, DockerApiError> {
        let filters = encode(&json!({ "label": [format!("{COMPOSE_PROJECT_LABEL}={project}")] }).to_string());
        let remaining: Vec<Value> = self.api.get(&format!("/containers/json?all=1&filters={filters}")).await?;
        let has_removed_container = self.has_just_removed_container(project, &network.id);

        // The project may be empty from an earlier `down`, after which this daemon has restored the network. If `up` is
        // now replacing that network, it needs a moment to create the new one.
        let was_already_empty = remaining.is_empty() && !has_removed_container;
        if was_already_empty && unlisted_since.elapsed() < RECREATION_STEP_TIMEOUT {
            return Ok(false);
        }
        Ok(is_project_down(&remaining, &network.name, has_removed_container))
    }

    /// Whether dockerd has recently removed a container of a Compose project, as `compose down` does before it removes
    /// `network`. A removal from before the daemon last created that network belongs to an earlier `down`.
    fn has_just_removed_container(&self, project: &str, network: &Id) -> bool {
        let known = self.known();
        let Some(removed_at) = known.project_removals.get(project) else { return false };
        is_recent(removed_at) && known.offered_at.get(network).is_none_or(|created_at| removed_at > created_at)
    }

    /// Notes that dockerd has removed a container with these labels.
    pub(crate) fn note_removal(&self, labels: &BTreeMap<String, String>) {
        let Some(project) = labels.get(COMPOSE_PROJECT_LABEL) else { return };
        // `compose run --rm` and a finished hook are no sign of `down`.
        if is_auxiliary(labels) {
            return;
        }
        let mut known = self.known();
        known.project_removals.retain(|_, at| is_recent(at));
        known.project_removals.insert(project.clone(), Instant::now());
    }

    /// Creates in Docker each standalone network of the cluster that is not `in_docker`. `declined` has the networks
    /// that dockerd has refused, as they were then, with the time of the next attempt.
    async fn create_missing_networks(
        &self,
        in_docker: &BTreeSet<Id>,
        listed_at: Instant,
        declined: &mut BTreeMap<Id, (NetworkRecord, Instant)>,
    ) -> Result<(), DockerApiError> {
        for network in self.control.all_networks() {
            let is_standalone = network.allocator == AddressAllocator::Vxmesh;
            if !is_standalone || network.is_stand_in() || in_docker.contains(&network.id) {
                continue;
            }
            // A refused network is tried again after the backoff, or as soon as its record changes.
            if let Some((refused, next_attempt)) = declined.get(&network.id)
                && *refused == network
                && Instant::now() < *next_attempt
            {
                continue;
            }
            // The name must be final and its own. It is provisional until the host that created the network has
            // learned the real one, and of two networks with one name only the older is created.
            if is_provisional(&network.name) || self.older_namesake(&network.id, &network.name).is_some() {
                self.known().refused_offers.remove(&network.id);
                continue;
            }

            if self.may_be_recreated(&network, listed_at).await? {
                continue;
            }

            match self.create_in_docker(&network).await {
                Ok(()) => {
                    self.known().refused_offers.remove(&network.id);
                    tracing::info!(network = network.name, "created in Docker");
                }
                // The cluster has removed the network meanwhile, so there is nothing to retry.
                Err(DockerApiError::Refused(..)) if self.control.known_network(&network.id).is_none() => {}
                Err(DockerApiError::Refused(_, why)) => {
                    // The status does not tell a namesake from other causes, and differs between Docker's versions.
                    let namesake_driver = driver_of_namesake(&self.api, &network.name).await?;
                    let refused = RefusedOffer { why: abridge(&why), namesake_driver };
                    self.known().refused_offers.insert(network.id, refused);

                    let next = (network.clone(), Instant::now() + REFUSED_NETWORK_BACKOFF);
                    let is_first_refusal = declined.insert(network.id, next).is_none();
                    if is_first_refusal {
                        tracing::warn!("cannot create network {} in Docker: {why}", network.name);
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Gives a network that was created here the name that Docker has for it. Returns the problem if that fails.
    async fn name_network(self: &Arc<DockerDriver>, id: Id, listed: NetworkListItem) -> Option<ActiveProblem> {
        let record = self.control.known_network(&id).filter(|record| is_provisional(&record.name))?;
        let docker = self.clone();
        let name = listed.name.clone();
        let named = blocking(move || {
            docker.return_kept_rules(id, &listed)?;
            docker.control.revise_network(&id, |record| {
                record.name.clone_from(&listed.name);
                record.labels = listed.cluster_labels();
            })
        });
        let failure = named.await.err()?;
        tracing::debug!("cannot give network {} the name {name}: {failure}", record.name);

        // No container is ever on a placeholder, so no other host needs its name.
        if record.is_placeholder() {
            return None;
        }
        let why = match name.len() > MAX_NAME_LEN {
            true => format!("its name has more than {MAX_NAME_LEN} characters"),
            false => abridge(&failure.to_string()),
        };
        Some(codes::network_unnamed(abridge(&name), why))
    }

    /// Removes a network from this host's Docker, unless containers use it.
    async fn remove_network(&self, listed: &NetworkListItem) -> bool {
        let path = format!("/networks/{}", listed.id);
        match self.api.ask(Method::DELETE, &path, "", Default::default()).await {
            Ok(_) => {
                tracing::info!(network = listed.name, "removed from Docker");
                true
            }
            Err(e) => {
                tracing::debug!("cannot remove network {} from Docker: {e}", listed.name);
                false
            }
        }
    }

    async fn create_in_docker(&self, network: &NetworkRecord) -> Result<(), DockerApiError> {
        self.known().offered_at.insert(network.id, Instant::now());
        let body = creation_request(network).to_string().into();
        self.api.ask(Method::POST, "/networks/create", "application/json", body).await.map(drop)
    }
}

/// Tells a user who has asked for a bridge why vxmesh answers.
fn refusal_of_bridge(why: Error) -> Error {
    Error::invalid(format!("this host's kernel cannot run Docker's bridges, so vxmesh stands in for them: {why}"))
}

fn network_differs(newer: &NetworkListItem, older: &NetworkRecord, difference: &str) -> ActiveProblem {
    // By their ids, since an older dockerd may have both networks under the one name.
    codes::network_differs(&newer.name, difference, older.id.short(), format!("{:.12}", newer.id))
}

fn is_recent(at: &Instant) -> bool {
    at.elapsed() < RECREATION_TIMEOUT
}

/// Whether `compose down` has removed a network, judged by the project's remaining containers. It spares orphans, and
/// those of profiles and of `compose run`. `up` can remove containers too, but disconnects the others from the network.
fn is_project_down(remaining: &[Value], network: &str, has_removed_container: bool) -> bool {
    let is_spared = |container: &Value| {
        container["Labels"][COMPOSE_ONE_OFF_LABEL] == "True"
            || container["NetworkSettings"]["Networks"].get(network).is_some()
    };
    remaining.is_empty() || (has_removed_container && remaining.iter().all(is_spared))
}

/// Builds the body of the `POST /networks/create` that makes one of the cluster's networks known to this host's
/// dockerd.
fn creation_request(network: &NetworkRecord) -> Value {
    // Options that only Docker knows are stored as labels in the cluster. Turn them back into options.
    let mut options = network.options.clone();
    let mut labels = BTreeMap::new();
    for (key, value) in network.labels.clone() {
        match options::option_of_label(&key) {
            Some(option) => options.insert(option.to_owned(), value),
            None => labels.insert(key, value),
        };
    }

    // Add the network's id as an option, by which our driver recognizes it when dockerd calls back.
    options::name_offer(&mut options, network);

    let mut subnets = Vec::new();
    for pool in &network.pools {
        subnets.push(json!({ "Subnet": pool.net, "Gateway": pool.gateway, "IPRange": pool.range }));
    }

    json!({
        "Name": network.name,
        "CheckDuplicate": true,
        "Driver": ids::STANDALONE_DRIVER,
        "Internal": network.internal,
        "EnableIPv4": network.pools.iter().any(|pool| pool.gateway.is_ipv4()),
        "EnableIPv6": network.has_ipv6(),
        "IPAM": { "Driver": ids::STANDALONE_DRIVER, "Config": subnets },
        "Options": options,
        "Labels": labels,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_is_down_despite_the_containers_that_compose_spares() {
        let connected = [json!({ "NetworkSettings": { "Networks": { "shop": {} } } })];
        let disconnected = [json!({ "NetworkSettings": { "Networks": {} } })];
        let one_off = [json!({ "Labels": { "com.docker.compose.oneoff": "True" } })];

        assert!(is_project_down(&[], "shop", false));
        assert!(is_project_down(&connected, "shop", true));
        assert!(is_project_down(&one_off, "shop", true));

        assert!(!is_project_down(&connected, "shop", false));
        assert!(!is_project_down(&disconnected, "shop", true));
    }
}
