//! The tables follow the entries of the cluster.

use std::collections::BTreeSet;
use std::iter;

use super::{Before, Changes, Host, records};
use crate::core::Now;
use crate::core::cluster::entry::{Body, Key, NodeId};
use crate::core::tables::{Endpoint, Holder, Id, Refusal};

impl Host {
    /// Updates the tables after a change. Returns all records that have changed since the last call.
    pub fn follow(&mut self, now: Now) -> Changes {
        let entries = self.machine.take_changes();
        self.apply(now, &entries);
        self.before = Before::default();
        Changes { entries, ..std::mem::take(&mut self.changes) }
    }

    /// Whether this host itself has made one of these changes.
    pub fn has_made(&self, changes: &Changes) -> bool {
        let replica = self.machine.replica();
        let own = |key: &Key| replica.entry(key).is_some_and(|e| e.author == replica.me());
        let records = changes.attachments.len() + changes.vteps.len();
        records > 0 || changes.entries.iter().any(own)
    }

    fn apply(&mut self, now: Now, changed: &BTreeSet<Key>) {
        let mut touched = false;
        for key in changed {
            match &records::subject(*key) {
                Key::Network(id) => touched |= self.apply_network(now, *id),
                Key::Endpoint(node, network, id) => {
                    touched |= self.apply_endpoint(now, *node, *network, *id);
                }
                Key::Service(id) => touched |= self.apply_service(*id),
                Key::Vips(_, network, service) => {
                    touched |= self.apply_vips(*network, *service);
                }
                Key::Node(node) => touched |= self.apply_node(now, *node),
                _ => {}
            }
        }
        self.stale |= touched;
    }

    /// Rebuilds the tables from the cluster's entries, after a start or a change of the cluster.
    pub fn follow_all(&mut self, now: Now) {
        let stale: Vec<Id> = self.tables.networks().map(|n| n.id).collect();
        stale.iter().for_each(|id| self.tables.remove_network(id));
        let stale: Vec<Id> = self.tables.endpoints().map(|e| e.id).collect();
        // The tables do not list endpoints of silent hosts.
        stale.iter().chain(self.remote_nodes.keys()).for_each(|id| {
            self.tables.remove_endpoint(id);
        });
        let stale: Vec<Id> = self.tables.services().map(|s| s.id).collect();
        stale.iter().for_each(|id| {
            self.tables.remove_service(id);
        });
        self.tables.forget_vips();
        self.remote_nodes.clear();
        self.tables.forget_paths();
        let keys = self.machine.replica().entries().map(|e| e.key).collect();
        self.apply(now, &keys);
    }

    fn apply_network(&mut self, now: Now, id: Id) -> bool {
        let Some(network) = records::network(&self.machine, id) else {
            let known = self.tables.get_network(&id).is_some();
            if known {
                self.tables.remove_network(&id);
            }
            return known;
        };
        self.tables.put_network(network);
        // The entries of the network's endpoints may have come first.
        let of_network = self.machine.endpoints().filter(|(_, n, ..)| *n == id);
        let of_network: Vec<(NodeId, Id)> = of_network.map(|(node, _, id, _)| (node, id)).collect();
        for (node, endpoint) in of_network {
            self.apply_endpoint(now, node, id, endpoint);
        }
        true
    }

    fn apply_service(&mut self, id: Id) -> bool {
        let Some(service) = records::service(&self.machine, id) else {
            return self.tables.remove_service(&id);
        };
        for network in &service.networks {
            self.tables.note_names(network, iter::once(&service.name).chain(&service.aliases));
        }
        self.tables.put_service(service);
        true
    }

    /// Several nodes may have given virtual IPs to one service.
    fn apply_vips(&mut self, network: Id, service: Id) -> bool {
        let all = self.machine.replica().vips();
        let vips = all.filter(|(_, n, s, _)| (*n, *s) == (network, service));
        let vips = vips.flat_map(|(.., vips)| vips.iter().copied()).collect();
        self.tables.put_vips(&service, &network, vips)
    }

    fn apply_endpoint(&mut self, now: Now, node: NodeId, network: Id, id: Id) -> bool {
        let machine = &self.machine;
        let key = Key::Endpoint(node, network, id);
        // Nodes that do not answer count, too.
        let noted = match machine.replica().get(&key) {
            Some(Body::Endpoint(body)) => {
                self.tables.note_names(&network, iter::once(&body.name).chain(&body.aliases))
            }
            _ => false,
        };
        let changed = match node == machine.me() {
            true => self.apply_own_endpoint(network, id),
            false => self.apply_remote_endpoint(now, node, network, id),
        };
        noted || changed
    }

    fn apply_remote_endpoint(&mut self, now: Now, node: NodeId, network: Id, id: Id) -> bool {
        let machine = &self.machine;
        let key = Key::Endpoint(node, network, id);
        let silent = machine.is_silent(now, &node);
        let carried = (silent || machine.is_visible(now, &node)) && machine.has_its_address(&node);
        match (machine.replica().get(&key), machine.replica().node(&node)) {
            (Some(Body::Endpoint(body)), Some(holder)) if carried => {
                let holder = Holder::Vtep(holder.vtep);
                let endpoint = records::endpoint(machine, (node, network, id), body, holder);
                let endpoint = Endpoint { silent, ..endpoint };
                self.remote_nodes.insert(endpoint.id, node);
                self.tables.put_endpoint(endpoint)
            }
            _ => {
                self.remote_nodes.remove(&id);
                self.tables.remove_endpoint(&id)
            }
        }
    }

    /// Updates an endpoint of this host. Removes an endpoint without a recorded interface.
    fn apply_own_endpoint(&mut self, network: Id, id: Id) -> bool {
        let machine = &self.machine;
        let key = Key::Endpoint(machine.me(), network, id);
        match machine.replica().get(&key) {
            Some(Body::Endpoint(body)) if self.attachments.contains_key(&id) => {
                let place = (machine.me(), network, id);
                self.tables.put_endpoint(records::endpoint(machine, place, body, Holder::Here))
            }
            _ => self.tables.remove_endpoint(&id),
        }
    }

    /// Updates the endpoints of a node that has changed, joined, left or was removed.
    fn apply_node(&mut self, now: Now, node: NodeId) -> bool {
        let first = Key::Endpoint(node, Id::FIRST, Id::FIRST);
        let last = Key::Endpoint(node, Id::LAST, Id::LAST);
        let replica = self.machine.replica();
        let of_node: Vec<(Id, Id)> = replica
            .live(first..=last)
            .filter_map(|(key, _)| match key {
                Key::Endpoint(_, network, id) => Some((*network, *id)),
                _ => None,
            })
            .collect();
        let mut touched = false;
        for (network, id) in of_node {
            touched |= self.apply_endpoint(now, node, network, id);
        }
        touched
    }

    /// Shows the endpoints of nodes that answer, and marks or hides those of other nodes.
    pub fn show_nodes(&mut self, now: Now) {
        let members: Vec<NodeId> = self.machine.replica().members().collect();
        for node in members {
            self.stale |= self.apply_node(now, node);
        }
        let remote: Vec<(Id, NodeId)> =
            self.remote_nodes.iter().map(|(id, node)| (*id, *node)).collect();
        for (id, node) in remote {
            if !self.machine.replica().is_member(&node) {
                self.remote_nodes.remove(&id);
                self.stale |= self.tables.remove_endpoint(&id);
            }
        }
    }

    /// The endpoint with this name, id or unambiguous prefix of an id. The name of a container on a host that does not
    /// answer never stands for the id of another container.
    pub fn endpoint(&self, now: Now, reference: &str) -> Result<&Endpoint, Refusal> {
        let found = self.tables.endpoint(reference)?;
        let is_named = |e: &Endpoint| e.name.eq_ignore_ascii_case(reference);
        if is_named(found) {
            return Ok(found);
        }
        match self.away_endpoints(now).find(|(_, e)| is_named(e)) {
            None => Ok(found),
            Some((host, e)) => Err(Refusal::NotFound(format!(
                "endpoint {} is on host {host}, which does not answer",
                e.name
            ))),
        }
    }

    /// The endpoints of hosts that do not answer, each with its host's name. The tables do not list them.
    pub fn away_endpoints(&self, now: Now) -> impl Iterator<Item = (String, Endpoint)> {
        let machine = &self.machine;
        let away = machine.endpoints().filter(move |(node, ..)| !machine.is_visible(now, node));
        away.filter_map(|(node, network, id, body)| {
            let holder = Holder::Vtep(machine.replica().node(&node)?.vtep);
            Some((
                machine.name_of(&node),
                records::endpoint(machine, (node, network, id), body, holder),
            ))
        })
    }
}
