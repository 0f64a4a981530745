//! Automatic removal of long-absent hosts, and their rejoining as new nodes.
//!
//! A removed host joins again by itself if it was removed for its absence only. Containers keep their
//! addresses if these are still free. The others are cut off, and `status` names them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::core::node::{Attachment, NamespaceId};
use crate::core::policy::{Labels, Rule};
use crate::core::tables::{EndpointRecord, NewEndpoint, ServiceMembership};
use crate::daemon::Control;
use crate::daemon::problem::codes;
use crate::daemon::state::{CutOffContainer, DaemonState, StoredIdentity};
use crate::host::error::{Error, blocking};
use crate::host::interface::delete_interface;
use crate::host::netns;

const REJOIN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Retries joining until this host is a member again.
pub(super) async fn rejoin_until_admitted(control: Arc<Control>) {
    loop {
        let again = control.clone();
        let Err(e) = blocking(move || again.join_again()).await else { return };
        tracing::debug!("this host cannot join its cluster again yet: {e}");
        tokio::time::sleep(REJOIN_RETRY_INTERVAL).await;
        if control.lock().host.machine.removed_by().is_none() {
            return;
        }
    }
}

impl Control {
    /// Removes members that have been away for longer than the configuration allows.
    pub(in crate::daemon) fn remove_absent(&self) {
        if let Some(limit) = self.options.forget_after {
            self.with_machine(|machine, now| machine.remove_absent(now, limit));
        }
    }

    /// Forgets containers that are gone, or attached again.
    pub(in crate::daemon) fn review_cut_off(&self) {
        let lost = self.lock().cut_off.clone();
        let gone: Vec<NamespaceId> = lost
            .iter()
            .map(|lost| &lost.attachment)
            .filter(|a| matches!(netns::find(&a.sandbox, a.namespace), Ok(None)))
            .map(|a| a.namespace)
            .collect();
        let mut state = self.lock();
        let DaemonState { cut_off, host, .. } = &mut *state;
        cut_off.retain(|CutOffContainer { attachment: a, .. }| {
            let again = host.attachments.values().any(|b| (b.namespace, &b.ifname) == (a.namespace, &a.ifname));
            !again && !gone.contains(&a.namespace)
        });
    }

    fn join_again(&self) -> Result<(), Error> {
        let (token, newcomer, hosts) = {
            let mut state = self.lock();
            let Some(token) = state.token() else {
                return Err(Error::conflict("this host has no token of its cluster"));
            };
            let newcomer = state.cluster.newcomer()?.clone();
            let machine = &state.host.machine;
            let hosts = machine.public_members().filter_map(|id| Some(machine.replica().node(&id)?.control));
            let hosts = hosts.filter(|at| *at != machine.own().control);
            (token, newcomer, hosts.map(|at| at.to_string()).collect::<Vec<_>>())
        };
        let entries = self.ask_to_join(&hosts, &token, &newcomer.identity())?;
        let endpoints = self.close_endpoints();
        let policies: Vec<_> = endpoints.iter().map(|(endpoint, _)| self.lock().host.policy_of(&endpoint.id)).collect();
        let joined = self.change(|state| {
            let tag = token.tag().0;
            self.restart_cluster_state(state, StoredIdentity { tag, ..newcomer }, entries)
        });
        if let Err(e) = joined {
            self.restore(Vec::new());
            return Err(e);
        }
        for ((endpoint, attachment), policy) in endpoints.iter().zip(&policies) {
            if let Err(e) = self.attach_again(endpoint, attachment, policy) {
                self.cut_off(endpoint, attachment, &e);
            }
        }
        self.open_interfaces();
        self.container_dns.serve();
        self.edge.reconcile();
        tracing::info!("this host was removed for its absence, and has joined its cluster as a new node");
        Ok(())
    }

    /// Closes the TAPs of all endpoints. The interfaces stay.
    fn close_endpoints(&self) -> Vec<(EndpointRecord, Attachment)> {
        let mut state = self.lock();
        let attached = state.endpoints_here().filter_map(|e| state.attached(&e.id));
        let attached: Vec<_> = attached.map(|(e, attachment, _)| (e, attachment)).collect();
        let taps: Vec<_> = attached.iter().map(|(e, _)| self.unplug(&mut state, &e.id)).collect();
        drop(state);
        taps.into_iter().flatten().for_each(|tap| drop(tap.wait()));
        attached
    }

    /// Gives an endpoint of the removed node to the new one, with the same addresses, labels and rules.
    fn attach_again(
        &self,
        endpoint: &EndpointRecord,
        attachment: &Attachment,
        (labels, rules): &(Labels, Vec<Rule>),
    ) -> Result<(), Error> {
        let new = NewEndpoint {
            name: Some(endpoint.name.clone()),
            ips: endpoint.addresses.clone(),
            mac: Some(endpoint.mac),
            aliases: endpoint.aliases.clone(),
            published: endpoint.published.clone(),
            allowed: endpoint.allowed.clone(),
            ..Default::default()
        };
        // The new node may not have heard of the network yet.
        drop(self.find_network(&endpoint.network.to_string())?);
        let (id, created) = (endpoint.id, SystemTime::now());
        let added = self.decide(|host, now| {
            let service = endpoint.service.clone();
            let is_there = |b: &ServiceMembership| host.tables.get_service(&b.service).is_some();
            let new = NewEndpoint { backing: service.filter(is_there), ..new.clone() };
            let added = host.attach(now, &endpoint.network, &new, &id, attachment, created)?;
            let (created, container) = (endpoint.created.clone(), endpoint.container.clone());
            let default_route = endpoint.default_route;
            let added = EndpointRecord { created, container, default_route, ..added };
            host.stage_policy(&id, labels.clone(), rules.clone())?;
            host.write_staged_policy(now, added.network, id)?;
            host.publish_endpoint(now, &added);
            Ok(added)
        })?;
        self.lock().unopened.insert(added.id, None);
        Ok(())
    }

    fn cut_off(&self, endpoint: &EndpointRecord, attachment: &Attachment, why: &Error) {
        let problem = codes::endpoint_cut_off(&endpoint.name, why);
        delete_interface(attachment, endpoint, None);
        self.forget(endpoint);
        self.lock().cut_off.push(CutOffContainer { attachment: attachment.clone(), problem });
    }
}
