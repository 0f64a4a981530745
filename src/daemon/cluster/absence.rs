//! Automatic removal of long-absent hosts, and their rejoining as new nodes.
//!
//! A removed host joins again by itself if it was removed for its absence only. Containers keep their
//! addresses if these are still free. The others are cut off, and `status` names them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use vxmesh_controlplane::cluster::entry::SignedEntry;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::cluster::voting::RemovalReason;
use vxmesh_controlplane::node::{Attachment, EndpointPolicy, IpamResult, NamespaceId, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, NewEndpoint};
use vxmesh_datapath::core::Now;

use super::bootstrap::read_token;
use crate::daemon::Control;
use crate::daemon::monitor::problem::codes;
use crate::daemon::shared::state::{CutOffContainer, DaemonState, StoredIdentity};
use crate::host::error::Error;
use crate::host::sandbox::interface::delete_interface;
use crate::host::sandbox::netns;
use crate::host::sandbox::scope::SandboxScope;
use crate::host::thread_pools::blocking;

const REJOIN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Goes on joining again, if the daemon has stopped after it had heard of its removal.
pub(in crate::daemon) fn resume(control: &Arc<Control>) {
    let reason = control.lock().node.machine.replica().own_removal().map(|removal| removal.reason);
    if reason == Some(RemovalReason::Absent) {
        tokio::spawn(rejoin_until_admitted(control.clone()));
    }
}

/// Retries joining until this host is a member again.
pub(super) async fn rejoin_until_admitted(control: Arc<Control>) {
    loop {
        let again = control.clone();
        let Err(e) = blocking(move || again.join_again()).await else { return };
        tracing::debug!("this host cannot rejoin its cluster yet: {e}");
        tokio::time::sleep(REJOIN_RETRY_INTERVAL).await;
        if control.lock().node.machine.removed_by().is_none() {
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
        // A copy, so that the namespaces are looked for without the lock.
        let containers = self.lock().cut_off.clone();
        let mut gone: Vec<NamespaceId> = Vec::new();
        for CutOffContainer { attachment, .. } in &containers {
            if matches!(netns::find(&attachment.sandbox, attachment.namespace), Ok(None)) {
                gone.push(attachment.namespace);
            }
        }

        let mut state = self.lock();
        let DaemonState { cut_off, node, .. } = &mut *state;
        cut_off.retain(|CutOffContainer { attachment: old, .. }| {
            let is_attached_again =
                node.attachments.values().any(|new| new.namespace == old.namespace && new.ifname == old.ifname);
            !is_attached_again && !gone.contains(&old.namespace)
        });
    }

    /// The tokens that may be the cluster's: that of `token-file`, which is new after a rotation, and the stored one.
    fn tokens_to_try(&self) -> Vec<JoinToken> {
        let Some(stored) = self.token() else { return Vec::new() };
        let configured = self.options.fleet.as_ref().map(|fleet| read_token(&fleet.token_file));
        match configured {
            Some(Ok(token)) if token.tag() == stored.tag() && token.psk() != stored.psk() => vec![token, stored],
            Some(Err(e)) => {
                tracing::debug!("{e}");
                vec![stored]
            }
            _ => vec![stored],
        }
    }

    /// Asks the former members, and the hosts of `join`, to admit a new node. Returns the entries for its start.
    fn ask_for_readmission(&self, newcomer: &StoredIdentity) -> Result<Vec<SignedEntry>, Error> {
        let mut hosts: Vec<String> = {
            let machine = &self.lock().node.machine;
            let members = machine.public_members().filter_map(|id| Some(machine.replica().node(&id)?.control));
            members.filter(|at| *at != machine.own().control).map(|at| at.to_string()).collect()
        };
        hosts.extend(self.options.fleet.iter().flat_map(|fleet| fleet.join.clone()));

        let tokens = self.tokens_to_try();
        let mut failure =
            Error::conflict("this host does not know any member to contact, or does not have the cluster token");
        for host in hosts.chunks(1) {
            for token in &tokens {
                match self.ask_to_join(host, token, &newcomer.identity()) {
                    Ok(entries) => return Ok(entries),
                    Err(e) => failure = e,
                }
            }
        }
        Err(failure)
    }

    /// Rejoins the cluster after this host was removed for its absence: becomes a new node, and attaches its containers
    /// again with their addresses and rules. A container for which that fails is cut off. Blocks.
    fn join_again(&self) -> Result<(), Error> {
        let newcomer = self.lock().cluster.newcomer()?.clone();
        let entries = self.ask_for_readmission(&newcomer)?;

        // The new state machine has neither the endpoints nor their rules, so they are kept here.
        let endpoints = self.close_endpoints();
        let policies: Vec<_> = endpoints.iter().map(|(endpoint, _)| self.lock().node.policy_of(&endpoint.id)).collect();

        // Start over with the new identity, in the same cluster: the tag is the cluster's id. Take along the rules that
        // are kept (parked) for containers that have left a network, since peers drop them with the old node. The
        // same goes for its claims to names.
        let joined = self.change(|state| {
            let tag = state.cluster.tag.0;
            let (parked, claims) = (state.node.parked_entries(), state.node.own_claims());
            self.restart_cluster_state(state, StoredIdentity { tag, ..newcomer }, entries)?;
            state.node.adopt_parked(self.now(), parked);
            state.node.adopt_claims(self.now(), claims);
            Ok(())
        });
        if let Err(error) = joined {
            // The old node stays, and gets its TAPs back.
            self.mark_unopened();
            self.open_interfaces();
            self.follow_up_endpoints(SandboxScope::All);
            return Err(error);
        }

        for ((endpoint, attachment), policy) in endpoints.iter().zip(&policies) {
            if let Err(why) = self.attach_again(endpoint, attachment, policy) {
                self.cut_off(endpoint, attachment, policy, &why);
            }
        }

        self.open_interfaces();
        self.follow_up_endpoints(SandboxScope::All);
        tracing::info!(
            "this host was removed for being offline too long, and has rejoined its cluster as a new member"
        );
        Ok(())
    }

    /// Closes the TAPs of all endpoints. The interfaces stay.
    fn close_endpoints(&self) -> Vec<(EndpointRecord, Attachment)> {
        let mut state = self.lock();
        let attached = state.endpoints_here().filter_map(|endpoint| state.attached(&endpoint.id));
        let attached: Vec<_> = attached.map(|(endpoint, attachment, _)| (endpoint, attachment)).collect();
        let taps: Vec<_> = attached.iter().map(|(endpoint, _)| self.unplug(&mut state, &endpoint.id)).collect();
        drop(state);

        for (endpoint, _) in &attached {
            self.fd_store.release_tap(&endpoint.id);
        }
        for tap in taps.into_iter().flatten() {
            drop(tap.wait());
        }
        attached
    }

    /// Registers one of this host's endpoints again, after the host was removed from the cluster for its long absence
    /// and has rejoined as a new node. The endpoint keeps its id, addresses, labels and firewall rules. Fails if that
    /// is no longer possible, as when an address was given to another container meanwhile.
    fn attach_again(
        &self,
        endpoint: &EndpointRecord,
        attachment: &Attachment,
        policy: &EndpointPolicy,
    ) -> Result<(), Error> {
        // The new node may not have heard of the network yet, and this lookup syncs with other hosts if so. It returns
        // the state's lock, which must be released before `decide`.
        drop(self.find_network(&endpoint.network.to_string())?);

        // `decide` runs the closure again if it must first get the addresses from the node that owns their range.
        let attached_at = SystemTime::now();
        let added = self.decide(|node, now| {
            let added = add_as_before(node, now, endpoint, attachment, attached_at)?;
            node.derive_endpoint(now, &added, policy.clone())?;
            Ok(added)
        })?;

        // Queue the endpoint's interface to be opened. `None` says that no attempt has failed yet.
        self.lock().unopened.insert(added.id, None);
        Ok(())
    }

    fn cut_off(&self, endpoint: &EndpointRecord, attachment: &Attachment, policy: &EndpointPolicy, why: &Error) {
        // The new node has no entry of this endpoint, from which a detach could park the rules.
        if let Some(id) = endpoint.container.as_ref().filter(|_| !policy.rules.is_empty()) {
            self.change_nowait(|state| state.node.park_rules(self.now(), id, Some(endpoint.network), &policy.rules));
        }

        let problem = codes::endpoint_cut_off(&endpoint.name, why);
        delete_interface(attachment, endpoint, None);
        self.forget(endpoint);
        self.lock().cut_off.push(CutOffContainer { attachment: attachment.clone(), problem });
    }
}

/// Attaches the endpoint `old` again after this host has rejoined as a new `node`, with the same id, addresses and
/// settings. Returns the record to publish.
fn add_as_before(
    node: &mut NodeState,
    now: Now,
    old: &EndpointRecord,
    attachment: &Attachment,
    attached_at: SystemTime,
) -> IpamResult<EndpointRecord> {
    // The endpoint stays a backend of its service, unless that was removed while this host was away.
    let backing = old.service.clone().filter(|member| node.tables.get_service(&member.service).is_some());
    let new = NewEndpoint {
        name: Some(old.name.clone()),
        ips: old.addresses.clone(),
        mac: Some(old.mac),
        aliases: old.aliases.clone(),
        published: old.published.clone(),
        allowed: old.allowed.clone(),
        backing,
        ..Default::default()
    };

    let added = node.attach(now, &old.network, &new, &old.id, attachment, attached_at)?;
    Ok(EndpointRecord {
        created: old.created.clone(),
        container: old.container.clone(),
        default_route: old.default_route,
        marks: old.marks,
        ..added
    })
}
