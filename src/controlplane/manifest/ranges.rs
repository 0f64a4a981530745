//! Finds the address ranges that a manifest's commands will need, so that the host can get them before the first one.
//! The rehearsal cannot: its scratch node owns all ranges.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::wire::vxlan::Vni;

use super::networks;
use super::step::ManifestStep;
use crate::cluster::allocate::{IpamView, subnets_to_own};
use crate::cluster::entry::IpamResource;
use crate::cluster::owned::{NumberRange, RangeSet};
use crate::node::{IpamResult, NodeState, ServiceUpdate, lowest_address};
use crate::tables::{Id, Mode, NetworkRecord, NewNetwork, Tables};

/// Numbers of one resource.
pub type RangeClaim = (IpamResource, NumberRange);

/// What the commands so far would have taken and given back.
#[derive(Debug, Default)]
pub struct RangeForecast {
    taken: BTreeMap<IpamResource, RangeSet>,
    freed: BTreeMap<IpamResource, RangeSet>,
    /// The networks that get a subnet, whose addresses are all this host's.
    grown: BTreeSet<Id>,
}

impl RangeForecast {
    /// What a step would take. Fails as the step would for want of a range. `routes` are those of the host.
    pub fn claims(
        &self,
        node: &NodeState,
        now: Now,
        step: &ManifestStep,
        routes: &[IpNet],
    ) -> IpamResult<Vec<RangeClaim>> {
        match step {
            ManifestStep::CreateNetwork(new, _) => self.new_network_claims(node, now, new, routes),
            ManifestStep::UpdateNetwork(id, update) => {
                self.subnet_claims(node, now, &subnets_to_own(id, &update.subnets_add))
            }
            ManifestStep::CreateService(new) if new.service.mode == Mode::Vip => {
                self.vips(node, now, networks_named(&node.tables, &new.service.networks))
            }
            ManifestStep::UpdateService(id, details) => {
                self.vips(node, now, networks_needing_vips(&node.tables, id, &details.update))
            }
            _ => Ok(Vec::new()),
        }
    }

    /// The VNI and the subnets of a new network: those that it names, or else the next free ones.
    fn new_network_claims(
        &self,
        node: &NodeState,
        now: Now,
        new: &NewNetwork,
        routes: &[IpNet],
    ) -> IpamResult<Vec<RangeClaim>> {
        let mut claims = self.subnet_claims(node, now, &new.subnets)?;

        let vni = match new.vni {
            Some(vni) => self.exact_claim(node, now, of_vni(vni), &format!("VNI {vni}"))?,
            None => of_vni(self.view(node, now, IpamResource::Vni).vni()?),
        };
        claims.push(vni);

        if new.subnets.is_empty() && node.machine.pools().is_some() {
            let subnet = node.find_subnet_in(&self.view(node, now, IpamResource::Ipv4), routes)?;
            claims.push(of_subnet(subnet));
        }
        Ok(claims)
    }

    fn subnet_claims(&self, node: &NodeState, now: Now, subnets: &[IpNet]) -> IpamResult<Vec<RangeClaim>> {
        subnets.iter().map(|net| self.exact_claim(node, now, of_subnet(*net), &format!("subnet {net}"))).collect()
    }

    /// Fails unless the node owns the numbers, and they are free. `what` names them in the error.
    fn exact_claim(&self, node: &NodeState, now: Now, claim: RangeClaim, what: &str) -> IpamResult<RangeClaim> {
        let (resource, range) = claim;
        Ok((resource, self.view(node, now, resource).exactly(range, what)?))
    }

    /// Records what a step takes, which are its [`RangeForecast::claims`], and what it gives back.
    pub fn record(&mut self, node: &NodeState, step: &ManifestStep, claims: Vec<RangeClaim>) {
        for (resource, range) in claims {
            self.taken.entry(resource).or_default().add(range);
        }

        match step {
            ManifestStep::UpdateNetwork(id, update) if !update.subnets_add.is_empty() => {
                self.grown.insert(*id);
            }
            ManifestStep::RemoveNetwork(id) => {
                let Some(network) = node.tables.get_network(id) else { return };
                for pool in &network.pools {
                    self.free(of_subnet(pool.net));
                }
                self.free(of_vni(network.vni));
            }
            ManifestStep::RemoveService(id) => self.free_vips(&node.tables, id),
            _ => {}
        }
    }

    fn free(&mut self, (resource, range): RangeClaim) {
        self.freed.entry(resource).or_default().add(range);
    }

    fn free_vips(&mut self, tables: &Tables, service: &Id) {
        let Some(record) = tables.get_service(service) else { return };
        for network in record.networks.iter().filter_map(|id| tables.get_network(id)) {
            for (index, pool) in (0..).zip(&network.pools) {
                for ip in tables.vips(service, &network.id).filter(|ip| pool.net.contains(*ip)) {
                    self.free((IpamResource::Pool(network.id, index), IpNet::from(*ip).into()));
                }
            }
        }
    }

    /// A virtual IP of each family on each network.
    fn vips(&self, node: &NodeState, now: Now, networks: Vec<&NetworkRecord>) -> IpamResult<Vec<RangeClaim>> {
        let mut claims = Vec::new();
        for network in networks.into_iter().filter(|network| !self.grown.contains(&network.id)) {
            for ipv4 in [true, false] {
                let chosen = lowest_address(network, ipv4, &|resource| self.view(node, now, resource))?;
                claims.extend(chosen.map(|(resource, ip)| (resource, IpNet::from(ip).into())));
            }
        }
        Ok(claims)
    }

    fn view(&self, node: &NodeState, now: Now, resource: IpamResource) -> IpamView {
        let mut view = node.ipam_view(now, resource);
        if let Some(freed) = self.freed.get(&resource) {
            view.used = view.used.subtract(freed);
        }
        if let Some(taken) = self.taken.get(&resource) {
            view.used = view.used.union(taken);
        }
        view
    }
}

fn networks_named<'a>(tables: &'a Tables, names: &[String]) -> Vec<&'a NetworkRecord> {
    names.iter().filter_map(|name| networks::named(tables, name)).collect()
}

/// The networks on which a service needs a virtual IP after an update, and has none yet.
fn networks_needing_vips<'a>(tables: &'a Tables, service: &Id, update: &ServiceUpdate) -> Vec<&'a NetworkRecord> {
    let Some(old) = tables.get_service(service) else { return Vec::new() };
    if update.mode.unwrap_or(old.mode) != Mode::Vip {
        return Vec::new();
    }

    let mut networks = networks_named(tables, &update.networks_add);
    let kept = old.networks.iter().filter(|id| !update.networks_rm.contains(&id.to_string()));
    networks.extend(kept.filter_map(|id| tables.get_network(id)));
    networks.retain(|network| tables.vips(service, &network.id).next().is_none());
    networks
}

fn of_vni(vni: Vni) -> RangeClaim {
    let number = u128::from(vni.get());
    (IpamResource::Vni, NumberRange { first: number, last: number })
}

fn of_subnet(net: IpNet) -> RangeClaim {
    (if net.addr().is_ipv4() { IpamResource::Ipv4 } else { IpamResource::Ipv6 }, net.into())
}
