//! Creates, updates, lists and removes networks and their foreign VTEPs.

use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::IpNet;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{NetworkRecord, NewNetwork};
use vxmesh_datapath::core::policy::Subject;

use super::view;
use crate::api;
use crate::daemon::Control;
use crate::daemon::cluster::bootstrap::check_settled;
use crate::daemon::shared::state::random;
use crate::host::error::Error;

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
        self.create_ruled_network(&api::NetworkWithRules { network: request, rules: Vec::new() })
    }

    pub(in crate::daemon) fn create_ruled_network(
        &self,
        request: &api::NetworkWithRules,
    ) -> Result<api::Network, Error> {
        let (network, warning) = self.create_seeded_network(request)?;
        let notes = self.notes_on_specs(&Subject::Network(network.id), &request.rules);
        let warnings = warning.into_iter().chain(notes).collect();
        Ok(api::Network { warnings, ..view::network(self, &self.lock(), &network) })
    }

    /// Creates a network with a new id. Returns also a warning about its subnet.
    pub(super) fn create_seeded_network(
        &self,
        request: &api::NetworkWithRules,
    ) -> Result<(NetworkRecord, Option<String>), Error> {
        let random = random()?;
        let seed = self.lock().node.network_seed(&request.network, random);
        self.create_network_and_warn(&request.network, seed, &request.rules)
    }

    /// Creates a network whose id is derived from `seed`.
    pub(in crate::daemon) fn create_network_with_rules(
        &self,
        new: &NewNetwork,
        seed: [u8; 32],
        rules: &[api::RuleSpec],
    ) -> Result<NetworkRecord, Error> {
        let (network, _) = self.create_network_and_warn(new, seed, rules)?;
        self.log_notes_on_specs(&Subject::Network(network.id), rules);
        Ok(network)
    }

    fn create_network_and_warn(
        &self,
        new: &NewNetwork,
        seed: [u8; 32],
        rules: &[api::RuleSpec],
    ) -> Result<(NetworkRecord, Option<String>), Error> {
        check_settled(&self.lock())?;

        let created = SystemTime::now();
        let create = |routes: &[IpNet]| {
            self.decide(|node, now| node.create_network_with_rules(now, new, seed, created, routes, rules))
        };
        let (network, warning) = match new.subnets.is_empty() {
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
        self.sandboxes.sync();
        tracing::info!(network = network.name, "network changed");
        Ok(view::network(self, &self.lock(), &network))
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

    pub fn add_vtep(&self, network: &str, vtep: IpAddr) -> Result<(), Error> {
        if self.options.behind_nat {
            return Err(Error::conflict(format!(
                "this host is behind NAT and does not accept plain VXLAN, so {vtep} cannot reach it: add the VTEP on a \
                 public member"
            )));
        }
        let id = self.find_network(network)?.1.id;
        self.change(|state| Ok(state.node.add_vtep(&id, vtep)?))
    }

    pub fn remove_vtep(&self, network: &str, vtep: IpAddr) -> Result<(), Error> {
        let id = self.find_network(network)?.1.id;
        self.change(|state| Ok(state.node.remove_vtep(&id, vtep)?))
    }
}
