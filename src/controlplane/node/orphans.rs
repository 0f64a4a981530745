//! Orphaned endpoints: this node's entries without a record of their interface. They appear after a restore from a
//! backup, when peers send this node its later entries back.
//!
//! An orphan stays until its container's new endpoint is published, so a failed attach loses nothing.

use std::net::IpAddr;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::Subject;

use super::records::EndpointRate;
use super::rule_entries::EndpointLabels;
use super::rule_follower::RuleChange;
use super::{ContainerIdentity, EndpointPolicy, NodeState};
use crate::cluster::entry::Realm;
use crate::tables::{EndpointBody, EndpointRecord, Id, NetworkRecord, NewEndpoint, Refusal, ServiceMembership};

struct Orphan {
    network: Id,
    id: Id,
    body: EndpointBody,
}

impl NodeState {
    /// As `(network, id, body)`.
    pub fn orphaned_endpoints(&self) -> impl Iterator<Item = (Id, Id, &EndpointBody)> {
        let own = self.machine.endpoints_at(self.machine.me());
        let orphans = own.filter(|(_, _, id, _)| !self.attachments.contains_key(id));
        orphans.map(|(_, network, id, body)| (network, id, body))
    }

    /// Deletes the entry of an orphaned endpoint.
    pub fn withdraw_orphan(&mut self, now: Now, id: &Id) {
        let found = self.orphaned_endpoints().find(|(_, orphan, _)| orphan == id);
        if let Some(orphan) = found.map(|(network, id, body)| Orphan { network, id, body: body.clone() }) {
            self.report_lost_rules(&orphan);
            self.delete_endpoint(now, orphan.network, orphan.id);
        }
    }

    /// The addresses that a new endpoint can take over from the orphans that it will replace.
    pub(super) fn addresses_of_replaced_orphans(&self, network: &NetworkRecord, new: &NewEndpoint) -> Vec<IpAddr> {
        let name = new.name.clone().unwrap_or_else(|| new.proposed_name());

        let orphans = self.orphans_with(network.id, &name, &new.ips).into_iter();
        let addresses = orphans.map(|orphan| orphan.body.addresses);
        addresses.filter(|ips| self.tables.check_addresses(network, ips).is_ok()).flatten().collect()
    }

    /// Deletes the orphans with the name or an address of an endpoint that is about to be published. If the container
    /// is the same, the endpoint gets what they had.
    pub(super) fn replace_orphans(
        &mut self,
        now: Now,
        endpoint: &mut EndpointRecord,
        given: &mut EndpointPolicy,
    ) -> Result<(), Refusal> {
        for orphan in self.orphans_with(endpoint.network, &endpoint.name, &endpoint.addresses) {
            let owner =
                ContainerIdentity::new(orphan.network, &orphan.body.name, orphan.body.container.as_deref(), None);
            if self.container_of(endpoint).succeeds(owner) {
                self.inherit_policy(&orphan, &endpoint.id, given)?;
                self.inherit_names(&orphan, endpoint);
            } else {
                self.report_lost_rules(&orphan);
            }
            self.delete_endpoint(now, orphan.network, orphan.id);
        }
        Ok(())
    }

    fn orphans_with(&self, network: Id, name: &str, addresses: &[IpAddr]) -> Vec<Orphan> {
        let mut orphans = Vec::new();
        for (orphan_network, id, body) in self.orphaned_endpoints() {
            let shares_address = body.addresses.iter().any(|ip| addresses.contains(ip));
            if orphan_network == network && (body.name == name || shares_address) {
                orphans.push(Orphan { network, id, body: body.clone() });
            }
        }
        orphans
    }

    /// Rules, labels and rate. Those of the new request come first.
    fn inherit_policy(&mut self, orphan: &Orphan, heir: &Id, given: &mut EndpointPolicy) -> Result<(), Refusal> {
        let me = self.machine.me();
        given.rules.extend_from_slice(self.complete_rules(orphan.id, &orphan.body.name)?);
        for (key, value) in EndpointLabels::read(&self.machine, me, orphan.network, orphan.id) {
            given.labels.entry(key).or_insert(value);
        }

        if let Some(rate) = self.machine.addition::<EndpointRate>(Some(me), Realm::Network(orphan.network), orphan.id) {
            self.change_attachment(heir, |attachment| attachment.rate = attachment.rate.or(rate.bandwidth()));
        }
        Ok(())
    }

    /// The aliases that are still free, and the service.
    fn inherit_names(&self, orphan: &Orphan, heir: &mut EndpointRecord) {
        if heir.aliases.is_empty() {
            heir.aliases = self.tables.free_names(heir, &heir.name, &orphan.body.aliases).1;
        }

        if heir.service.is_none()
            && let Some(old) = &orphan.body.service
            && let Some(service) = self.tables.get_service(&old.service).filter(|it| it.is_on(&heir.network))
        {
            heir.service = Some(ServiceMembership { standing: service.initial_health(), ..old.clone() });
        }
    }

    /// Tells the log and `vxmesh events`. The rules of an engine's container are parked instead.
    fn report_lost_rules(&mut self, orphan: &Orphan) {
        let removed = self.tables.rules_of(&Subject::Endpoint(orphan.id)).to_vec();
        if removed.is_empty() || orphan.body.container.is_some() {
            return;
        }

        let name = format!("container:{}", orphan.body.name);
        let authors = [self.machine.me()].into();
        self.rules.changes.push(RuleChange { name, authors, added: Vec::new(), removed });
    }
}
