//! Commands for networks and their foreign VTEPs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{RuleSpec, Subject};

use super::stand_ins::assign_stand_in;
use super::{IpamResult, NodeState, records};
use crate::cluster::allocate::subnets_to_own;
use crate::cluster::entry::EntryKey;
use crate::tables::{AddressAllocator, Id, NetworkRecord, NewNetwork, Refusal, check_list_lengths, shell_word};

/// Changes to a network. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NetworkUpdate {
    /// Subnets to add.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub subnets_add: Vec<IpNet>,
    /// The gateway address of each new subnet. Defaults to the subnet's first address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// Labels to add or replace.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels_add: BTreeMap<String, String>,
    /// The keys of labels to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels_rm: Vec<String>,
}

impl NodeState {
    /// Creates a network with a VNI and subnets from this host's ranges. The network's id is made
    /// from `seed`. `routes` are the destinations of the host's own routes.
    pub fn create_network(
        &mut self,
        now: Now,
        new: &NewNetwork,
        seed: [u8; 32],
        created: SystemTime,
        routes: &[IpNet],
    ) -> IpamResult<NetworkRecord> {
        self.tables.check_network(new, routes)?;
        let (new, vni) = self.choose_for_network(now, &Id::of_network(seed, new.encrypted()), new, routes)?;
        let network = self.tables.create_network(new, vni, seed, created, routes)?;
        self.drawn_subnets.retain(|subnet| network.pool_of(subnet.addr()).is_none());
        records::write_network(&mut self.machine, now, &network);
        Ok(network)
    }

    /// Creates a network that no host knows without its rules.
    pub fn create_network_with_rules(
        &mut self,
        now: Now,
        new: &NewNetwork,
        seed: [u8; 32],
        created: SystemTime,
        routes: &[IpNet],
        rules: &[RuleSpec],
    ) -> IpamResult<NetworkRecord> {
        if !rules.is_empty() {
            self.resolve_rules(rules)?;
            self.check_can_add_rules()?;
        }
        let network = self.create_network(now, new, seed, created, routes)?;
        if !rules.is_empty() {
            // Only now can a rule name the network itself.
            let rules = self.resolve_rules(rules)?;
            self.set_rules(now, &Subject::Network(network.id), &rules)?;
        }
        Ok(network)
    }

    /// Adds subnets to a network and changes its labels, also while containers use it. Returns the new record. `routes`
    /// are the host routes against which the new subnets are checked.
    pub fn update_network(
        &mut self,
        now: Now,
        id: &Id,
        update: &NetworkUpdate,
        routes: &[IpNet],
    ) -> IpamResult<NetworkRecord> {
        let NetworkUpdate { subnets_add, gateways, labels_add, labels_rm } = update;
        check_list_lengths([("gateways", gateways.len()), ("labels", labels_add.len().max(labels_rm.len()))])?;
        let mut network = self.tables.network(&id.to_string())?.clone();
        if network.allocator == AddressAllocator::Engine {
            return Err(Refusal::Conflict(format!(
                "network {} belongs to a container engine, which manages its subnets and labels: create another \
                 network",
                network.name
            ))
            .into());
        }

        let pools = self.tables.further_pools(&network, subnets_add, gateways, routes)?;
        self.claim_subnets(now, &subnets_to_own(id, subnets_add))?;
        // Append only: owned ranges refer to a pool by its index.
        network.pools.extend(pools);

        for key in labels_rm {
            if network.labels.remove(key).is_none() {
                let why = format!("network {} has no label {key:?}", network.name);
                return Err(Refusal::Conflict(why).into());
            }
        }
        network.labels.extend(labels_add.clone());

        records::write_network(&mut self.machine, now, &network);
        Ok(network)
    }

    /// Removes a network that is not in use. Returns the network's name.
    pub fn remove_network(&mut self, now: Now, id: &Id) -> Result<String, Refusal> {
        self.check_not_removed()?;
        let network = self.tables.network(&id.to_string())?.clone();
        self.check_unused(now, &network)?;
        self.keep_network_rules(now, &network)?;
        self.withdraw_network(now, id)?;
        Ok(network.name)
    }

    /// Removes a network that its container engine knows to be unused.
    pub fn withdraw_network(&mut self, now: Now, id: &Id) -> Result<(), Refusal> {
        self.check_not_removed()?;
        self.save_vteps_for_undo(id);
        self.machine.write(now, EntryKey::Network(*id), None);
        Ok(())
    }

    /// Removes all networks without endpoints and foreign VTEPs. Returns the networks' names.
    pub fn prune_networks(&mut self, now: Now) -> Result<Vec<String>, Refusal> {
        let unused = self.tables.networks().filter(|n| {
            let is_kept_by_dockerd = n.belongs_to_one_dockerd() && !self.is_stand_in_of_removed_host(n);
            !is_kept_by_dockerd && self.check_unused(now, n).is_ok() && self.tables.foreign(&n.id).is_empty()
        });
        let unused: Vec<Id> = unused.map(|n| n.id).collect();
        unused.iter().map(|id| self.remove_network(now, id)).collect()
    }

    /// Checks that a network has no endpoints. Hidden endpoints count too, because they may come
    /// back.
    fn check_unused(&self, now: Now, network: &NetworkRecord) -> Result<(), Refusal> {
        self.check_no_swarm_has("network", &network.name, self.swarm_of_network(&network.id).as_ref())?;
        self.tables.check_unused(network)?;
        let mut hidden = self.machine.hidden_endpoints(now, &network.id);
        let Some((node, endpoint)) = hidden.next() else { return Ok(()) };
        let host = self.machine.name_of(&node);
        Err(Refusal::Conflict(format!(
            "network {} is in use by {} on host {host}, which does not answer: detach the endpoint when the host is \
             back, wait until the host has been down for a day, or remove it with `vxmesh node rm {}`",
            network.name,
            endpoint.name,
            shell_word(&host)
        )))
    }

    /// Changes a network's record, if the change makes a difference.
    pub fn revise_network(
        &mut self,
        now: Now,
        id: &Id,
        revise: impl FnOnce(&mut NetworkRecord),
    ) -> Result<(), Refusal> {
        self.check_not_removed()?;
        let Some(network) = self.tables.get_network(id) else { return Ok(()) };
        let mut revised = network.clone();
        revise(&mut revised);
        if revised != *network {
            // Version 0.1 has stored names that differ only in case.
            if revised.name != network.name {
                self.tables.check_network_name(&revised)?;
            }
            records::write_network(&mut self.machine, now, &revised);
        }
        Ok(())
    }

    /// Makes a stand-in this host's. For a host that has joined again as a new node.
    pub fn claim_stand_in(&mut self, now: Now, id: &Id) -> Result<(), Refusal> {
        let me = self.machine.me();
        self.revise_network(now, id, |network| assign_stand_in(network, me))
    }

    /// Adds a foreign VTEP to a network.
    pub fn add_vtep(&mut self, network: &Id, vtep: IpAddr) -> Result<(), Refusal> {
        self.check_not_a_members(vtep)?;
        self.save_vteps_for_undo(network);
        self.tables.add_foreign(network, vtep)
    }

    /// Removes a foreign VTEP from a network.
    pub fn remove_vtep(&mut self, network: &Id, vtep: IpAddr) -> Result<(), Refusal> {
        self.save_vteps_for_undo(network);
        self.tables.remove_foreign(network, vtep)
    }

    /// Refuses the address of a host of the cluster as a foreign VTEP. A foreign VTEP may send from MAC
    /// addresses that no endpoint has, and gets a copy of each broadcast.
    fn check_not_a_members(&self, vtep: IpAddr) -> Result<(), Refusal> {
        let machine = &self.machine;
        let mut others = machine.replica().others();
        match others.find(|id| machine.replica().node(id).is_some_and(|node| node.vtep == vtep)) {
            None => Ok(()),
            Some(id) => Err(Refusal::Conflict(format!(
                "{vtep} belongs to host {}, which is in this cluster and already has the network: specify a host \
                 outside the cluster",
                machine.name_of(&id)
            ))),
        }
    }
}
