//! Creates, updates, lists and removes networks and their foreign VTEPs.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{NetworkRecord, NewNetwork, listed};
use vxmesh_datapath::core::policy::Subject;

use super::view;
use crate::api;
use crate::daemon::Control;
use crate::daemon::cluster::bootstrap::check_settled;
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::daemon::shared::state::random;
use crate::host::error::Error;
use crate::host::sandbox::scope::SandboxScope;

/// How long an update waits to hear which hosts serve Docker. It is done by then, and only a warning is at stake.
const DOCKER_HOSTS_TIMEOUT: Duration = Duration::from_millis(500);

impl Control {
    /// All networks, by name.
    pub fn networks(&self) -> Vec<api::Network> {
        let state = self.lock();
        let mut all: Vec<_> =
            state.node.tables.networks().map(|network| view::network(self, &state, network)).collect();
        all.order_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Looks up a network by name, id or id prefix.
    pub fn network(&self, reference: &str) -> Result<api::Network, Error> {
        let (state, network) = self.find_network(reference)?;
        Ok(view::network(self, &state, &network))
    }

    pub fn create_network(&self, request: api::NetworkCreate) -> Result<api::Network, Error> {
        self.create_ruled_network(&api::NetworkWithRules { network: request, ..Default::default() })
    }

    pub(in crate::daemon) fn create_ruled_network(
        &self,
        request: &api::NetworkWithRules,
    ) -> Result<api::Network, Error> {
        let (network, warning) = self.create_seeded_network(request)?;
        let notes = self.notes_on_specs(&Subject::Network(network.id), &request.rules);
        let warnings = warning.into_iter().chain(notes).chain(self.warning_on_namesake(&network.name)).collect();
        Ok(api::Network { warnings, ..view::network(self, &self.lock(), &network) })
    }

    /// Says that this host's Docker will refuse a new network, because it has one of that name. Other hosts report
    /// theirs in `status`. Blocks.
    fn warning_on_namesake(&self, name: &str) -> Option<String> {
        let look_up = self.docker_namesake_lookup.get()?;
        let driver = self.runtime.block_on(look_up(self.options.docker.clone()?, name.to_owned()))?;
        Some(format!(
            "Docker on this host already has a {driver} network named {name}, so its containers cannot join the new \
             one: remove that network's containers, run `docker network rm {name}`, and recreate them"
        ))
    }

    /// Creates a network with a new id. Returns also a warning about its subnet.
    pub(super) fn create_seeded_network(
        &self,
        request: &api::NetworkWithRules,
    ) -> Result<(NetworkRecord, Option<String>), Error> {
        let seed = request.network.seed(random()?);
        self.create_network_and_warn(request, seed)
    }

    /// Creates a network whose id is derived from `seed`.
    pub(in crate::daemon) fn create_network_with_rules(
        &self,
        new: &NewNetwork,
        seed: [u8; 32],
        rules: &[api::RuleSpec],
    ) -> Result<NetworkRecord, Error> {
        let request = api::NetworkWithRules { network: new.clone(), rules: rules.to_vec(), ipv6: false };
        let (network, _) = self.create_network_and_warn(&request, seed)?;
        self.log_notes_on_specs(&Subject::Network(network.id), rules);
        Ok(network)
    }

    fn create_network_and_warn(
        &self,
        request: &api::NetworkWithRules,
        seed: [u8; 32],
    ) -> Result<(NetworkRecord, Option<String>), Error> {
        let api::NetworkWithRules { network: new, rules, ipv6 } = request;
        check_settled(&self.lock())?;

        let created = SystemTime::now();
        let create = |routes: &[IpNet]| {
            if !ipv6 {
                return self.decide(|node, now| node.create_network_with_rules(now, new, seed, created, routes, rules));
            }
            // In one change, because Docker gets the network at once, and cannot add a subnet later.
            let own_routes = self.host_routes()?;
            self.decide(|node, now| {
                node.tables.check_network(new, &own_routes)?;
                let new = node.with_both_families(now, new, seed, routes)?;
                node.create_network_with_rules(now, &new, seed, created, &own_routes, rules)
            })
        };
        let has_ipv4 = new.subnets.iter().any(|net| net.addr().is_ipv4());
        let (network, warning) = match new.subnets.is_empty() || (*ipv6 && !has_ipv4) {
            true => self.choose_subnet(create)?,
            false => (create(&self.host_routes()?).map_err(|e| self.blame_docker_bridge(e, &new.subnets))?, None),
        };

        // A container may mount it at once. The job repeats this, and reports a failure.
        _ = self.container_dns.write_gateway_files();
        let subnets: Vec<IpNet> = network.pools.iter().map(|pool| pool.net).collect();
        tracing::debug!(network = network.name, vni = %network.vni, ?subnets, "subnets allocated");
        tracing::info!(network = network.name, vni = network.vni.get(), "network created");
        Ok((network, warning))
    }

    /// Changes a network while containers use it.
    pub fn update_network(&self, reference: &str, update: &api::NetworkUpdate) -> Result<api::Network, Error> {
        let id = self.find_network(reference)?.1.id;
        let routes = self.host_routes()?;
        let updated = self.decide(|node, now| node.update_network(now, &id, update, &routes));
        let network = updated.map_err(|e| self.blame_docker_bridge(e, &update.subnets_add))?;
        self.sandboxes.sync(SandboxScope::All);
        tracing::info!(network = network.name, "network changed");

        let warnings = Vec::from_iter(self.warning_on_docker(&network, &update.subnets_add));
        Ok(api::Network { warnings, ..view::network(self, &self.lock(), &network) })
    }

    /// Names the hosts whose Docker does not get the subnets that were `added` to a network. Blocks.
    fn warning_on_docker(&self, network: &NetworkRecord, added: &[IpNet]) -> Option<String> {
        if added.is_empty() {
            return None;
        }
        let hosts = self.docker_hosts();
        if hosts.is_empty() {
            return None;
        }
        Some(format!(
            "Docker cannot add a subnet to a network that it already has, so its containers on {} get no address in \
             {}: if they need one, remove network {} and create it with all its subnets",
            listed(hosts),
            listed(added.iter().map(IpNet::to_string)),
            network.name
        ))
    }

    /// The names of the hosts that serve Docker. Those that do not answer are left out. Blocks.
    fn docker_hosts(&self) -> Vec<String> {
        let others: Vec<(NodeId, String)> = {
            let machine = &self.lock().node.machine;
            machine.replica().others().map(|host| (host, machine.name_of(&host))).collect()
        };
        let query = PeerQuery::ServesDocker;
        let queries: Vec<_> = others.iter().map(|(host, _)| self.query_peer::<bool>(host, &query)).collect();
        let timeout = DOCKER_HOSTS_TIMEOUT + self.max_request_slack();
        let answers = if queries.is_empty() { Vec::new() } else { self.runtime.block_on(fan_out(queries, timeout)) };

        let serving = others.iter().zip(answers).filter(|(_, answer)| matches!(answer, Some(Ok(true))));
        let own = self.options.docker.as_ref().map(|_| self.options.name.clone());
        serving.map(|((_, name), _)| name.clone()).chain(own).collect()
    }

    /// Removes a network that is not in use.
    pub fn remove_network(&self, reference: &str) -> Result<(), Error> {
        let id = self.find_network(reference)?.1.id;
        let name = self.change(|state| Ok(state.node.remove_network(self.now(), &id)?))?;
        tracing::info!(network = name, "network removed");
        Ok(())
    }

    /// Removes all networks without endpoints and foreign VTEPs.
    pub fn prune(&self) -> Result<api::Pruned, Error> {
        let mut networks = self.change(|state| Ok(state.node.prune_networks(self.now())?))?;
        networks.sort();
        tracing::info!(networks = networks.join(", "), "unused networks removed");
        Ok(api::Pruned { networks })
    }

    /// The foreign VTEPs of a network.
    pub fn vteps(&self, network: &str) -> Result<Vec<IpAddr>, Error> {
        let (state, network) = self.find_network(network)?;
        Ok(state.node.tables.foreign(&network.id).into_iter().collect())
    }

    pub(crate) fn add_vtep(&self, network: &str, vtep: IpAddr) -> Result<(), Error> {
        if self.options.behind_nat {
            return Err(Error::conflict(format!(
                "this host is behind NAT and does not accept plain VXLAN, so {vtep} cannot reach it: add the VTEP on a \
                 public member"
            )));
        }
        let id = self.find_network(network)?.1.id;
        self.change(|state| Ok(state.node.add_vtep(&id, vtep)?))
    }

    pub(crate) fn remove_vtep(&self, network: &str, vtep: IpAddr) -> Result<(), Error> {
        let id = self.find_network(network)?.1.id;
        self.change(|state| Ok(state.node.remove_vtep(&id, vtep)?))
    }
}
