//! Finds other clusters with this one's token, as after the only host of `join` was installed anew.
//!
//! A member shows its chain of admissions to each member that does not know it, and in a *survey* to the other hosts of
//! its `join` list. If the receiver knows no node of the chain, the two are in different clusters, and both note that.
//!
//! | this node's cluster | the node |
//! | --- | --- |
//! | has no other member and no network | waits for its cluster again, and so joins the other |
//! | has more | reports the other host in an extension, so that `status` names it on all members |

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_candidate;

use super::ClusterState;
use crate::cluster::entry::{EntryBody, EntryKey, NodeId, Realm, SignedEntry};
use crate::cluster::extensions::OtherClusterReport;
use crate::cluster::rpc::{ADMITTER_REMOVED, OTHER_CLUSTER, RpcResponse};
use crate::compact::CollectBTree;

const SURVEY_INTERVAL: Duration = Duration::from_secs(20);
/// While this node is alone or cut off, or knows of another cluster.
const URGENT_SURVEY_INTERVAL: Duration = Duration::from_secs(5);

impl ClusterState {
    /// Records the sender of a request to join if it is a member of another cluster. Returns whether it is.
    pub(super) fn record_caller(&mut self, now: Now, caller: NodeId, entries: &[SignedEntry]) -> bool {
        let replica = &self.local.replica;
        let mut is_member_elsewhere = false;
        for entry in entries {
            let EntryKey::Member(admitted) = entry.key else { continue };
            // One known node in the chain of admissions makes the caller a node of this cluster.
            let is_known = [admitted, entry.author].iter().any(|id| replica.is_member(id) || replica.is_removed(id));
            if is_known || replica.is_forgotten(entry) {
                return false;
            }
            is_member_elsewhere |= admitted == caller;
        }
        if !is_member_elsewhere || self.removed_by().is_some() {
            return false;
        }

        let own_entry = entries.iter().find(|entry| entry.key == EntryKey::Node(caller) && entry.author == caller);
        let own_entry = own_entry.filter(|entry| replica.is_credible(entry));
        let Some(SignedEntry { body: Some(EntryBody::Node(node)), .. }) = own_entry else { return false };
        self.sightings.record_other_cluster(now, node.control);
        true
    }

    /// Whether a response to [`ClusterState::join_request`] comes from another cluster.
    pub fn is_from_other_cluster(&self, response: &RpcResponse) -> bool {
        // A node that is alone has lost no admitter, and no member is there to have forgotten it.
        match response {
            RpcResponse::Refused(why) => why == OTHER_CLUSTER || why == ADMITTER_REMOVED && self.is_alone(),
            RpcResponse::Removed(decisions) => decisions.is_empty() && self.is_alone(),
            _ => false,
        }
    }

    fn is_alone(&self) -> bool {
        self.local.replica.others().next().is_none()
    }

    /// The time between two surveys. `None` while this node makes none.
    pub fn survey_interval(&self, now: Now) -> Option<Duration> {
        if self.waiting || !self.local.takes_part || self.local.store_failed || self.removed_by().is_some() {
            return None;
        }
        if self.is_alone() || self.is_cut_off() || !self.sighted_hosts(now).is_empty() {
            return Some(URGENT_SURVEY_INTERVAL);
        }
        // A hidden host may be on a metered line, and its public members make surveys.
        if self.is_hidden(&self.me()) { None } else { Some(SURVEY_INTERVAL) }
    }

    /// Where to send [`ClusterState::join_request`] in a survey. `listed` are the addresses of the `join` list.
    pub fn survey_addresses(&self, now: Now, listed: &[SocketAddr]) -> BTreeSet<SocketAddr> {
        // Members are called anyway. But a host that waits at the address of a lost one cannot call a hidden host back.
        let asks_lost_members = self.is_hidden(&self.me()) && self.is_cut_off();
        let called = self.local.replica.members().filter(|id| !asks_lost_members || self.is_up(id));
        let called: BTreeSet<SocketAddr> = called.filter_map(|id| self.local.control_of(&id)).into_set();

        let listed =
            listed.iter().copied().filter(|at| !called.contains(at) && !self.sightings.is_same_cluster(now, at));
        // The address of a hidden host is a placeholder.
        let sighted = self.sighted_hosts(now).into_iter().filter(|at| is_candidate(*at));
        listed.chain(sighted).into_set()
    }

    /// Takes the response of the host at `at` to a request that has shown the token.
    pub fn surveyed(&mut self, now: Now, at: SocketAddr, response: &RpcResponse) {
        match response {
            RpcResponse::Entries(_) => self.sightings.record_same_cluster(now, at),
            RpcResponse::Waiting(_) => self.sightings.record_no_cluster(at),
            _ if self.is_from_other_cluster(response) => self.sightings.record_other_cluster(now, at),
            _ => {}
        }
    }

    /// The control addresses of other clusters' hosts that this node has met lately.
    pub fn sighted_hosts(&self, now: Now) -> Vec<SocketAddr> {
        self.sightings.others(now).filter(|at| !self.is_live_member_at(*at)).collect()
    }

    /// As [`ClusterState::sighted_hosts`], with those that other members report.
    pub fn hosts_of_other_clusters(&self, now: Now) -> BTreeSet<SocketAddr> {
        let reported =
            self.up().into_iter().filter_map(|id| self.other_cluster_report_of(id)).map(|report| report.control);
        let mut hosts: BTreeSet<SocketAddr> = reported.into_set();
        hosts.retain(|at| !self.is_live_member_at(*at));
        hosts.extend(self.sighted_hosts(now));
        hosts
    }

    fn is_live_member_at(&self, at: SocketAddr) -> bool {
        at == self.own().control || self.up().iter().any(|id| self.local.control_of(id) == Some(at))
    }

    pub fn other_cluster_report_of(&self, node: NodeId) -> Option<OtherClusterReport> {
        self.addition(Some(node), Realm::Cluster, node.id())
    }

    fn own_report(&self, now: Now) -> Option<OtherClusterReport> {
        let control = *self.sighted_hosts(now).first().filter(|_| !self.is_alone())?;
        Some(OtherClusterReport { control })
    }

    /// Whether [`ClusterState::report_other_cluster`] would write.
    pub fn is_report_due(&self, now: Now) -> bool {
        let may_write = self.local.takes_part && !self.local.store_failed && self.removed_by().is_none();
        may_write && self.other_cluster_report_of(self.me()) != self.own_report(now)
    }

    /// Tells the members of another cluster, or that it is gone. Call this about once a second.
    pub fn report_other_cluster(&mut self, now: Now) {
        if self.is_report_due(now) {
            let me = self.me();
            self.write_addition(now, (Some(me), Realm::Cluster, me.id()), self.own_report(now));
        }
    }

    /// Whether this node knows of another cluster, and loses nothing by joining it.
    pub fn should_join_other_cluster(&self, now: Now) -> bool {
        let is_empty = self.is_alone() && self.networks().next().is_none();
        is_empty && !self.waiting && self.removed_by().is_none() && !self.sighted_hosts(now).is_empty()
    }
}
