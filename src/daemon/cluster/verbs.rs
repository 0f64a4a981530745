//! The API's operations on the cluster.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::{DefaultPools, EntryBody, EntryKey, NodeId};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::LeaveAttempt;
use vxmesh_controlplane::tables::{Refusal, check_list_lengths};

use super::view;
use crate::api;
use crate::daemon::Control;
use crate::daemon::components::seal::view::SessionViews;
use crate::daemon::shared::state::{DaemonState, StoredIdentity};
use crate::host::error::Error;
use crate::host::net::peer_rpc;

/// Without a relay, another host's recovery comes by gossip, once a second.
const REPEATED_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const REPEATED_REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Control {
    /// Chooses the default address pools of a cluster that has no networks yet.
    pub(crate) fn cluster_init(&self, request: api::ClusterInit) -> Result<api::Cluster, Error> {
        self.change(|state| {
            let Some(mut pools) = state.node.machine.pools().cloned() else {
                return Err(Error::Failed("this host's cluster has no address pools".to_owned()));
            };
            if state.node.machine.replica().members().count() > 1 {
                return Err(Error::conflict(
                    "this host is already a member of a cluster: see `vxmesh cluster inspect`, or leave first with \
                     `vxmesh cluster leave`",
                ));
            }
            if !request.default_addr_pool.is_empty() {
                pools.pools = request.default_addr_pool;
            }
            pools.length = request.default_addr_pool_mask_length.unwrap_or(pools.length);
            check_pools(&pools)?;
            state.node.machine.write(self.now(), EntryKey::Pools, Some(EntryBody::Pools(pools)));
            Ok(())
        })?;
        if self.lock().node.machine.is_waiting() {
            self.found_cluster()?;
        }
        Ok(self.cluster())
    }

    /// The token with which hosts join. `rotate` makes a new one first.
    pub(crate) fn cluster_token(&self, rotate: bool) -> Result<api::Token, Error> {
        if rotate {
            self.change(|state| {
                state.node.check_not_removed()?;
                state.node.machine.rotate_token(self.now());
                Ok(())
            })?;
        }
        let state = self.lock();
        state.node.check_not_removed()?;
        let Some(token) = state.token() else {
            return Err(Error::Failed("this host's cluster has no token: rotate the token to create one".to_owned()));
        };
        let token = token.reveal().to_string();
        let machine = &state.node.machine;
        if !self.options.behind_nat {
            return Ok(api::Token { token, address: machine.own().control });
        }
        let relay = machine.relays_for(self.now(), state.vtep()).first().and_then(|relay| machine.contact(relay));
        // Without a public member, the token is for an invitation, and the address a placeholder.
        Ok(api::Token { token, address: relay.map_or(machine.own().control, |(_, address)| address) })
    }

    /// Gives the cluster a new key for its control traffic.
    pub(crate) fn cluster_rotate_key(&self) -> Result<api::Cluster, Error> {
        // The ring has the key at once, and cannot undo that.
        self.change_without_rollback(|state| {
            state.node.check_not_removed()?;
            state.node.machine.rotate_key(self.now());
            Ok(())
        })?;
        Ok(self.cluster())
    }

    /// Leaves the cluster. Afterwards, this host has a new identity, and a cluster of its own.
    pub(crate) fn cluster_leave(&self, request: &api::ClusterLeave) -> Result<(), Error> {
        if !request.force {
            check_not_the_last_relay(&self.lock())?;
        }

        // Ask the members to remove this host. No lock is held while one of them answers.
        let mut departure = self.change_nowait(|state| LeaveAttempt::begin(&mut state.node, self.now()))?;
        loop {
            let next = departure.next(&self.lock().node);
            let Some(call) = next else { break };
            let answer = self.runtime.block_on(self.ask(&call.exchange, call.at, &call.request));
            let answer = answer.map_err(|e| e.to_string());
            self.change_nowait(|state| departure.answered(&mut state.node, self.now(), answer));
        }
        self.change_nowait(|state| departure.end(&mut state.node, self.now(), request.force))?;
        self.change(|state| {
            state.node.check_idle()?;
            self.restart_cluster_state(state, StoredIdentity::new()?, Vec::new())
        })?;
        tracing::info!("left the cluster");
        Ok(())
    }

    /// Recovers from the loss of quorum: removes the members that do not answer, by this host's vote alone, because the
    /// user says that they are lost for good. Returns their names. Blocks.
    pub(crate) fn cluster_recover(&self) -> Result<Vec<String>, Error> {
        // Soon after its start, this host does not know yet which nodes answer, so wait until it does.
        let until_known = self.lock().node.machine.until_known(self.now());
        thread::sleep(until_known);

        let members_before: BTreeMap<NodeId, String> = {
            let state = self.lock();
            state.node.check_not_removed()?;
            let machine = &state.node.machine;
            machine.replica().members().map(|id| (id, machine.name_of(&id))).into_map()
        };

        // Another host may have recovered the cluster already. Its removals have no quorum, so this host accepts them
        // only while `follow_recovery` is on.
        self.with_machine(|machine, _| machine.follow_recovery(true));
        self.wait_for_missed_removals();
        let removed = self.change_without_rollback(|state| {
            state.node.machine.follow_recovery(false);
            self.remove_lost_members(state, members_before)
        })?;

        tracing::info!(removed = removed.join(", "), "cluster recovered");
        Ok(removed)
    }

    /// Removes the members that do not answer. Returns the names of all `members_before` that are gone, whether this
    /// host has removed them or another.
    fn remove_lost_members(
        &self,
        state: &mut DaemonState,
        members_before: BTreeMap<NodeId, String>,
    ) -> Result<Vec<String>, Error> {
        let machine = &mut state.node.machine;
        let recovered = machine.recover(self.now());

        let remaining: Vec<NodeId> = machine.replica().members().collect();
        let removed = members_before.into_iter().filter(|(id, _)| !remaining.contains(id));
        let removed: Vec<String> = removed.map(|(_, name)| name).collect();
        // After another host's removals, `recover` fails because nobody is left to remove. That is a success.
        match recovered {
            Err(why) if removed.is_empty() => Err(Error::conflict(why)),
            _ => Ok(removed),
        }
    }

    /// Syncs with the others, and waits some seconds for as long as one of them is ahead of this host. Blocks.
    fn wait_for_missed_removals(&self) {
        drop(self.lock_caught_up(|_| false));

        let deadline = self.now() + REPEATED_REMOVAL_TIMEOUT + self.max_request_slack();
        while self.now() < deadline && self.lock().node.machine.member_ahead(self.now()).is_some() {
            thread::sleep(REPEATED_REMOVAL_POLL_INTERVAL);
        }
    }

    pub fn node(&self, reference: &str) -> Result<api::Node, Error> {
        let sessions = self.dataplane.sessions();
        let state = self.lock();
        let id = find_node(&state, reference)?;
        Ok(view::node(&state, self.now(), &SessionViews::new(&sessions, &state), id))
    }

    /// Removes members for good, and waits until the voters have agreed. `references` is a comma-separated list.
    pub fn remove_nodes(&self, references: &str) -> Result<(), Error> {
        check_list_lengths([("nodes", references.split(',').count())])?;

        let removal = self.change_without_rollback(|state| {
            state.node.check_not_removed()?;
            let nodes = find_removable_nodes(state, references)?;
            let begun = state.node.machine.remove(self.now(), nodes);
            begun.map_err(|why| Error::conflict(format!("nothing was removed: {why}")))?;
            Ok(state.cluster.await_removal())
        })?;

        let time_limit = peer_rpc::RPC_QUORUM_TIMEOUT + self.max_request_slack();
        let waited = self.runtime.block_on(async { tokio::time::timeout(time_limit, removal).await });
        let Ok(Ok(decision)) = waited else {
            return Err(Error::Failed("the members did not agree in time: try again".to_owned()));
        };
        decision.map_err(|why| Error::conflict(format!("nothing was removed: {why}")))
    }
}

/// The members in a comma-separated list. Fails if one of them is up.
fn find_removable_nodes(state: &DaemonState, references: &str) -> Result<Vec<NodeId>, Error> {
    let nodes = references.split(',').map(|reference| find_node(state, reference)).collect::<Result<Vec<_>, _>>()?;

    if let Some(up) = nodes.iter().find(|id| state.node.machine.is_up(id)) {
        let name = state.node.machine.name_of(up);
        return Err(Error::conflict(format!(
            "host {name} is up: run `vxmesh cluster leave` there, or stop its daemon first"
        )));
    }
    Ok(nodes)
}

/// Fails if hidden hosts would lose each other without this one.
fn check_not_the_last_relay(state: &DaemonState) -> Result<(), Error> {
    let machine = &state.node.machine;
    let hidden = machine.replica().others().filter(|id| machine.is_hidden(id)).count();
    match hidden > 1 && machine.removed_by().is_none() && machine.public_members().eq([machine.me()]) {
        true => Err(Error::conflict(format!(
            "this is the last public member, and the {hidden} hosts behind NAT need a public member to reach each \
             other: add another public host first, or use --force"
        ))),
        false => Ok(()),
    }
}

/// Refuses default address pools from which no usable subnets could be cut, or too many of them, before they are
/// replicated. The error tells the user what to change.
fn check_pools(pools: &DefaultPools) -> Result<(), Error> {
    for pool in &pools.pools {
        if *pool != pool.trunc() {
            return Err(Error::invalid(format!(
                "the address pool {pool} has host bits set: did you mean {}?",
                pool.trunc()
            )));
        }
        if pool.prefix_len() > pools.length {
            return Err(Error::invalid(format!(
                "the address pool {pool} has no room for a /{}: use a larger pool, or a longer mask length",
                pools.length
            )));
        }
    }
    if !(8..=29).contains(&pools.length) {
        return Err(Error::invalid(format!(
            "the mask length /{} is out of range: use a value from 8 to 29",
            pools.length
        )));
    }
    if pools.pools.len() > 64 {
        return Err(Error::invalid("more than 64 address pools were given: use fewer, larger pools"));
    }
    Ok(())
}

/// The member with this name, id or unambiguous prefix of an id.
pub(in crate::daemon) fn find_node(state: &DaemonState, reference: &str) -> Result<NodeId, Error> {
    // Each way to match counts only if the ones before it have found nothing.
    let machine = &state.node.machine;
    let mut found: Vec<NodeId> = machine.replica().members().filter(|id| machine.name_of(id) == reference).collect();
    if found.is_empty() {
        found.extend(machine.replica().members().filter(|id| machine.name_of(id).eq_ignore_ascii_case(reference)));
    }
    if found.is_empty() && !reference.is_empty() {
        found.extend(machine.replica().members().filter(|id| id.to_string().starts_with(reference)));
    }

    match *found {
        [one] => Ok(one),
        [] => {
            let why = format!("there is no host {reference:?}: run `vxmesh node ls` to list the hosts");
            Err(Refusal::NotFound(why).into())
        }
        _ => {
            let ids: Vec<String> = found.iter().take(10).map(|id| format!("{id:?}")).collect();
            Err(Error::conflict(format!(
                "{} hosts match {reference:?}: specify one by its id ({})",
                found.len(),
                ids.join(" or ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_must_hold_a_subnet() {
        let pools = |pool: &str, length| DefaultPools { pools: vec![pool.parse().unwrap()], length };
        assert!(check_pools(&pools("10.0.0.0/8", 24)).is_ok());
        assert!(check_pools(&pools("10.0.0.1/8", 24)).is_err());
        assert!(check_pools(&pools("10.0.0.0/25", 24)).is_err());
        assert!(check_pools(&pools("10.0.0.0/8", 30)).is_err());
    }
}
