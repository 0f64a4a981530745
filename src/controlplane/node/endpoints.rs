//! Attaches and detaches the endpoints of this host.
//!
//! An attach takes two steps, since the interface is made between them: [`NodeState::attach`] chooses the addresses,
//! and [`NodeState::complete_attach`] publishes the endpoint.

use std::time::SystemTime;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::Subject;
use vxmesh_datapath::core::policy::check_labels;

use super::{Attachment, EndpointPolicy, IpamResult, LabelledBackend, NodeState};
use crate::tables::{
    BACKEND_OF_LABEL, DEFAULT_BACKEND_WEIGHT, EndpointRecord, Id, NetworkRecord, NewEndpoint, Published, Refusal,
    ServiceMembership, check_list_lengths,
};

impl NodeState {
    /// Gives a new endpoint its name, addresses and MAC. Other hosts do not hear of the endpoint yet.
    pub fn attach(
        &mut self,
        now: Now,
        network: &Id,
        new: &NewEndpoint,
        id: &Id,
        attachment: &Attachment,
        created: SystemTime,
    ) -> IpamResult<EndpointRecord> {
        let network = self.check_attach(network, new, id, attachment)?;

        // After a restore from a backup, peers send back entries of endpoints whose interfaces this host has no record
        // of: orphans. A container that is attached again gets the addresses of its orphan.
        let held_by_orphans = self.addresses_of_replaced_orphans(&network, new);
        let asked = if new.ips.is_empty() { &held_by_orphans } else { &new.ips };
        self.claim_addresses(now, &network, asked, &held_by_orphans)?;

        // An engine configures only the addresses that it has asked for, and does not know a subnet that was added
        // later. Clients would be sent to an address that the container lacks.
        let is_complete = attachment.engine && !asked.is_empty();
        let ips = if is_complete { asked.clone() } else { self.choose_addresses(now, &network, asked)? };

        let new = NewEndpoint { ips, ..new.clone() };
        let endpoint = self.tables.add_endpoint(&network.id, new, *id, created)?;

        // Shared addresses are those that the endpoint may use besides its own, such as a floating IP. Claiming them
        // keeps IPAM on all nodes from allocating them.
        if let Err(missing) = self.claim_shared_addresses(now, &network, &endpoint) {
            self.tables.remove_endpoint(id);
            return Err(missing);
        }

        // Reserved until `complete_attach` or `abandon_attach`, so that a concurrent attach gets other addresses.
        let shared = endpoint.shared_addresses(&network);
        for ip in endpoint.addresses.iter().chain(&shared) {
            self.machine.reserve(network.id, *ip, Now::MAX);
        }
        self.attachments.insert(*id, attachment.clone());
        Ok(endpoint)
    }

    /// The checks of an attach that need no addresses. Returns the network's record.
    fn check_attach(
        &self,
        network: &Id,
        new: &NewEndpoint,
        id: &Id,
        attachment: &Attachment,
    ) -> Result<NetworkRecord, Refusal> {
        let NewEndpoint { aliases, ips, allowed, .. } = new;
        check_list_lengths([("aliases", aliases.len()), ("addresses", ips.len().max(allowed.len()))])?;
        Published::check_list(&new.published)?;
        self.check_free_interface(id, attachment)?;

        Ok(self.tables.network(&network.to_string())?.clone())
    }

    /// Publishes a local endpoint with what dockerd has `told` of its labelled container, and with `given`.
    pub fn describe_labelled_backend(
        &mut self,
        now: Now,
        endpoint: &EndpointRecord,
        told: &LabelledBackend,
        mut given: EndpointPolicy,
    ) -> Result<(), Refusal> {
        let derived = self.derive_labelled_backend(endpoint, told);
        if self.labelled_backend(&endpoint.id) != Some(told) {
            self.change_attachment(&endpoint.id, |attachment| attachment.backend = Some(Box::new(told.clone())));
        }

        // This label must come with the names, which block the service's creation without it. That also applies if the
        // container's own labels are refused, or have no room.
        let mut labels = given.labels.clone();
        if labels.is_empty() {
            labels = self.tables.labels_of(&endpoint.id).cloned().unwrap_or_default();
        }
        let is_new = labels.insert(BACKEND_OF_LABEL.to_owned(), told.service.clone()).is_none();
        if is_new && check_labels(&labels).is_ok() {
            given.labels = labels;
        }
        self.derive_endpoint(now, &derived, given)
    }

    /// Gives an engine's endpoint the default route of its container, and further ports of this host.
    pub fn open_gateway(&mut self, now: Now, id: &Id, mut ports: Vec<Published>) -> Result<(), Refusal> {
        let Some(old) = self.own_endpoint(id) else { return Ok(()) };
        Published::check_list(&ports)?;
        let here = self.tables.local_ports();
        if let Some((port, holder)) = ports.iter().find_map(|p| Some((p, here.holder(p)?))) {
            let why = format!("port {port} is already published by {holder}: choose another");
            return Err(Refusal::Conflict(why));
        }
        self.tables.assign_local_ports(&mut ports)?;
        if !old.default_route || !ports.is_empty() {
            let published = [old.published.clone(), ports].concat();
            self.publish_endpoint(now, &EndpointRecord { default_route: true, published, ..old });
        }
        Ok(())
    }

    /// Takes the default route and all ports from an engine's endpoint.
    pub fn close_gateway(&mut self, now: Now, id: &Id) {
        if let Some(old) = self.own_endpoint(id) {
            let closed = EndpointRecord { default_route: false, published: Vec::new(), ..old };
            self.publish_endpoint(now, &closed);
        }
    }

    /// Whether an endpoint's container has published ports, on any of its networks.
    pub fn container_publishes(&self, id: &Id) -> bool {
        let Some(own) = self.attachments.get(id) else { return false };
        let same = self.attachments.iter().filter(|(_, other)| other.sandbox == own.sandbox);
        same.filter_map(|(id, _)| self.tables.get_endpoint(id)).any(|e| !e.published.is_empty())
    }

    /// Drains endpoints of this node, or ends that. One that is gone meanwhile is left out.
    pub fn set_endpoints_drained(&mut self, now: Now, ids: &[Id], drained: bool) -> Result<(), Refusal> {
        self.check_not_removed()?;

        for id in ids {
            if let Some(mut endpoint) = self.own_endpoint(id) {
                endpoint.marks.is_drained = drained;
                self.publish_endpoint(now, &endpoint);
            }
        }
        Ok(())
    }

    fn own_endpoint(&self, id: &Id) -> Option<EndpointRecord> {
        self.tables.get_endpoint(id).filter(|_| self.attachments.contains_key(id)).cloned()
    }

    fn check_free_interface(&self, id: &Id, new: &Attachment) -> Result<(), Refusal> {
        for (other_id, other) in &self.attachments {
            if other_id != id && other.namespace == new.namespace && other.ifname == new.ifname {
                return Err(interface_exists(&new.ifname));
            }
        }
        Ok(())
    }

    /// Publishes an endpoint whose interface exists now. `made` completes the record of the interface.
    pub fn complete_attach(
        &mut self,
        now: Now,
        mut endpoint: EndpointRecord,
        mut given: EndpointPolicy,
        made: impl FnOnce(&mut Attachment),
    ) -> Result<(), Refusal> {
        if !self.attachments.contains_key(&endpoint.id) {
            let why = "the endpoint was released while it was being attached";
            return Err(Refusal::Conflict(why.to_owned()));
        }
        self.replace_orphans(now, &mut endpoint, &mut given)?;
        self.change_attachment(&endpoint.id, made);

        endpoint.default_route = self.gets_default_route(&endpoint);
        self.derive_endpoint(now, &endpoint, given)
    }

    /// Rolls back an attach whose interface could not be created.
    pub fn abandon_attach(&mut self, endpoint: &EndpointRecord) {
        self.release_addresses(endpoint);
        self.stale |= self.tables.remove_endpoint(&endpoint.id);
        self.attachments.remove(&endpoint.id);
        self.rules.doubt(&Subject::Endpoint(endpoint.id));
    }

    /// Removes an endpoint whose interface is gone. Returns the endpoint that has the container's default route
    /// from now on, if the removed endpoint had it.
    pub fn detach(&mut self, now: Now, endpoint: &EndpointRecord) -> Option<EndpointRecord> {
        let heir = self.next_default_route_endpoint(endpoint);
        if let Some(heir) = &heir {
            self.publish_endpoint(now, &EndpointRecord { default_route: true, ..heir.clone() });
        }
        self.delete_endpoint(now, endpoint.network, endpoint.id);
        self.release_addresses(endpoint);
        self.forget_attachment(&endpoint.id);
        self.stale |= self.tables.remove_endpoint(&endpoint.id);
        heir
    }

    /// The membership of a new endpoint in a service. Fails if the service is not on the network.
    pub fn service_membership(
        &self,
        network: &Id,
        service: &Id,
        weight: Option<u16>,
    ) -> Result<ServiceMembership, Refusal> {
        let service = self.tables.service(&service.to_string())?;
        if !service.is_on(network) {
            let network = &self.tables.network(&network.to_string())?.name;
            return Err(Refusal::Conflict(format!(
                "service {} is not on network {network}: add it with {}",
                service.name,
                service.command_to_join(network)
            )));
        }
        let standing = service.initial_health();
        Ok(ServiceMembership { service: service.id, weight: weight.unwrap_or(DEFAULT_BACKEND_WEIGHT), standing })
    }
}

/// The error for an interface name that already exists in the sandbox. The text is frozen, because `network connect`
/// of 0.10 compares it.
pub fn interface_exists(ifname: &str) -> Refusal {
    Refusal::Conflict(format!("the sandbox already has an interface {ifname}: choose another name with --ifname"))
}
