//! The server side of the RPCs between nodes, including admission of new members.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;

use super::{ClusterState, reclaim};
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, MemberBody, NodeBody, NodeId, SignedEntry};
use crate::cluster::extensions::NodeProfile;
use crate::cluster::owned::{OwnedRanges, RangeRequest};
use crate::cluster::rpc::{ADMITTER_REMOVED, OTHER_CLUSTER, RpcRequest, RpcResponse};
use crate::cluster::voting::RemovalReason;

impl ClusterState {
    /// Answers a request that `peer` has sent over a connection.
    pub fn request(&mut self, now: Now, peer: NodeId, request: RpcRequest) -> RpcResponse {
        let response = self.handle_request(now, peer, request).unwrap_or_else(RpcResponse::Refused);
        self.sync_watch.on_response(&peer, &response);
        self.after_changes(now);
        self.apply_failure_detector_outputs(now);
        response
    }

    /// Handles an RPC request from the cluster member `peer`, and returns the response. An error is the text of a
    /// refusal. Entries are the signed records that all nodes replicate: `learn` merges those that come with a request.
    fn handle_request(&mut self, now: Now, peer: NodeId, request: RpcRequest) -> Result<RpcResponse, String> {
        if self.local.replica.is_removed(&peer) {
            return Ok(self.notice_of_removal(peer));
        }
        self.local.check_request(peer, &request)?;

        match request {
            // Anti-entropy: the nodes compare digests of their entries, then the keys where these differ, and then
            // exchange entries. A long comparison comes in parts, each resuming after the last key of the previous one.
            RpcRequest::GroupDigests { digests, behind: resume_after } => {
                self.compare_digests(now, peer, &digests, resume_after.map(|key| *key))
            }
            RpcRequest::BucketKeys { buckets, behind: resume_after } => {
                Ok(self.local.replica.answer_bucket_keys(buckets, resume_after.map(|key| *key)))
            }
            RpcRequest::Exchange { entries, want } => {
                // `answer_exchange` could merge the entries too, but does not tell how many are new.
                let new_count = self.local.replica.accept(peer, entries);
                self.record_sync_progress(now, peer, new_count);
                Ok(self.local.replica.answer_exchange(peer, Vec::new(), &want))
            }
            // A node of 0.10 compares digests and keys this way while it lacks this node's description.
            RpcRequest::Digests { realms: digests, behind: resume_after } => {
                let part = self.local.replica.answer_digests(&digests, resume_after.map(|key| *key));
                Ok(RpcResponse::Summaries(part))
            }

            // The peer asks for a part of the ranges of addresses or VNIs that only this node may allocate from.
            RpcRequest::Share { resource, want, entries } => {
                self.learn(now, peer, entries);
                self.share(now, peer, resource, want)
            }
            // Before ranges pass on from nodes that are removed or leave, the peer checks that this node knows the same
            // ranges. The request has the number of the removal, or 0 if the peer itself leaves.
            RpcRequest::Ranges(removal_number) => self.answer_ranges_digest(now, removal_number),

            // The peer's daemon has started, and asks for other running instances of its node. These would be clones:
            // hosts with a copy of its data directory.
            RpcRequest::Start(instance) => {
                let other_instances = self.clone_detector.starts_of(&mut self.local, now, peer, instance);
                Ok(RpcResponse::Starts(other_instances))
            }
            // A member asks to join only if it has found out that it is a clone, and needs an identity of its own.
            RpcRequest::Join { exchange: public_key, entries } => self.admit_clone(now, peer, public_key, entries),
            RpcRequest::Leave(entries) => {
                self.learn(now, peer, entries);
                self.begin_removal(now, [peer].into(), RemovalReason::Left)?;
                Ok(RpcResponse::Done)
            }
            // The two phases of Paxos, by which the membership is changed.
            RpcRequest::Promise { .. } | RpcRequest::Vote { .. } => self.answer_ballot(now, peer, request),
            // These are meant for a host that waits to be admitted.
            RpcRequest::Invite | RpcRequest::Welcome(_) => Err("this host is already a member".into()),

            // The remaining requests need the data plane or sockets, so the daemon carries them out after this call.
            // `Done` only says that the peer may make them.
            RpcRequest::Drain { entries, .. } => {
                self.learn(now, peer, entries);
                Ok(RpcResponse::Done)
            }
            RpcRequest::Detach { .. } | RpcRequest::Events { .. } | RpcRequest::Routes => Ok(RpcResponse::Done),
            RpcRequest::Question(_) | RpcRequest::Ping => Ok(RpcResponse::Done),
            // A host behind NAT leaves a connection at this node (`Park`), over which others reach it (`Through`).
            RpcRequest::Park { .. } | RpcRequest::Through { .. } => Ok(RpcResponse::Done),
        }
    }

    /// Answers the first round of anti-entropy, unless this node is catching up with another member. A new sync would
    /// then carry the same entries again.
    fn compare_digests(
        &self,
        now: Now,
        peer: NodeId,
        digests: &[u64],
        resume_after: Option<EntryKey>,
    ) -> Result<RpcResponse, String> {
        let is_new_sync = resume_after.is_none();
        if is_new_sync && self.catching_up_with(now).is_some_and(|source| source != peer) {
            return Err("this host is already syncing its tables from another host".into());
        }
        Ok(self.local.replica.answer_group_digests(digests, resume_after))
    }

    /// Answers with a digest of the ranges that this node knows, once it has settled the removal with this number.
    fn answer_ranges_digest(&mut self, now: Now, removal_number: u64) -> Result<RpcResponse, String> {
        self.settle_removal(now);

        // A peer that leaves, and wants to hand its ranges to this node, asks with a number that no removal has.
        let is_asked_as_heir = RpcRequest::Ranges(removal_number) == ClusterState::ASK_HEIR;
        if is_asked_as_heir {
            // Rewriting this node's own entry forces all entries to disk before the answer. Otherwise a crash could
            // lose the entries that tell which numbers of the inherited ranges are in use.
            self.local.replica.renew_node();
        }
        reclaim::tell_ranges(&self.local, removal_number)
    }

    /// Admits a host that runs with a copy of the data directory of the member `original`, as a node of its own.
    fn admit_clone(
        &mut self,
        now: Now,
        original: NodeId,
        exchange: [u8; 32],
        entries: Vec<SignedEntry>,
    ) -> Result<RpcResponse, String> {
        match entries.first().map(|entry| entry.author) {
            Some(newcomer) if newcomer != original => {
                self.admit_newcomer(now, newcomer, exchange, entries, Some(original))
            }
            _ => Err("this host is already a member: leave the cluster before joining again".into()),
        }
    }

    /// Returns the response to any request of a removed node: the proof of its removal.
    fn notice_of_removal(&self, removed: NodeId) -> RpcResponse {
        let replica = &self.local.replica;
        let removal = replica.decisions().find(|(_, decision)| decision.change.removed.contains(&removed));
        RpcResponse::Removed(replica.decisions_until(removal.map_or(0, |(number, _)| number)))
    }

    /// Transfers a part of this node's ranges to the node that asks. The response contains the changed entry,
    /// so response and gossip may arrive in any order.
    fn share(
        &mut self,
        now: Now,
        to: NodeId,
        resource: IpamResource,
        want: RangeRequest,
    ) -> Result<RpcResponse, String> {
        self.check_not_cloned()?;
        let key = EntryKey::OwnedRanges(self.me(), resource);
        let used = self.used(resource);
        let owned: Option<&OwnedRanges> = self.local.replica.content(&key);
        let mut owned = owned.cloned().ok_or("this host does not own any range of the requested resource")?;
        owned.grant(to, want, &used).ok_or("this host has nothing free in the requested range")?;
        self.write(now, key, Some(EntryBody::OwnedRanges(owned)));
        Ok(RpcResponse::Entries(self.local.replica.entry(&key).cloned().into_iter().collect()))
    }

    /// Answers a host that has shown the token and asks whether this node can admit it.
    pub fn greet(&self) -> RpcResponse {
        if self.waiting {
            return RpcResponse::Waiting(self.me());
        }
        match self.removed_by() {
            None => RpcResponse::Done,
            Some(_) => RpcResponse::Refused("the contacted host was itself removed from its cluster".to_owned()),
        }
    }

    /// Admits a host that has shown the token. The response has the entries that the new member needs first.
    /// Anti-entropy brings the rest.
    pub fn admit(&mut self, now: Now, newcomer: NodeId, request: RpcRequest) -> RpcResponse {
        match request {
            RpcRequest::Join { exchange, entries } => {
                if self.record_caller(now, newcomer, &entries) && !self.waiting {
                    return RpcResponse::Refused(OTHER_CLUSTER.into());
                }
                self.admit_newcomer(now, newcomer, exchange, entries, None).unwrap_or_else(RpcResponse::Refused)
            }
            _ => RpcResponse::Refused("a host must join the cluster before it sends other requests".into()),
        }
    }

    /// Handles a request to join the cluster: admits a new node, or a member that this node has not heard of. Answers
    /// with the replicated entries that the newcomer needs first. An error is the text of a refusal.
    ///
    /// - `exchange` is the newcomer's X25519 public key.
    /// - `entries` has its description of itself. If it is a member already, they also have the proof: its signed
    ///   admission, that of the member that admitted it, and so on.
    /// - `copy_of` is the member with a copy of whose data directory the newcomer has started, if any.
    fn admit_newcomer(
        &mut self,
        now: Now,
        newcomer: NodeId,
        exchange: [u8; 32],
        entries: Vec<SignedEntry>,
        copy_of: Option<NodeId>,
    ) -> Result<RpcResponse, String> {
        if let Some(refusal) = self.refusal_unless_active_member() {
            return Ok(refusal);
        }
        // The admission must reach the disk, or this node would not know the new member after a restart.
        self.local.check_disk()?;
        if self.local.replica.is_removed(&newcomer) {
            return Err(
                "this host was removed from the cluster: run `vxmesh cluster leave` here, and join again".into()
            );
        }

        let (descriptions, admissions): (Vec<SignedEntry>, Vec<SignedEntry>) =
            entries.into_iter().partition(|entry| matches!(entry.key, EntryKey::Node(_)));
        let node = self.check_description(newcomer, exchange, &descriptions)?;

        if admissions.is_empty() {
            // Without a proof of membership, the node is new.
            self.check_new_member(now, newcomer, node, copy_of)?;
            self.local.replica.write(EntryKey::Member(newcomer), Some(EntryBody::Member(MemberBody { exchange })));
        } else if self.is_admission_forgotten(newcomer, &admissions) {
            // The node was removed so long ago that the cluster has dropped its admission, and the signed decision on
            // its removal too. So the notice comes without that proof.
            return Ok(RpcResponse::Removed(Vec::new()));
        } else {
            self.readmit_member(newcomer, admissions)?;
        }

        // Merge the description into the replicated entries, which tells the failure detector of the new member.
        self.learn(now, newcomer, descriptions);
        self.apply_failure_detector_outputs(now);
        Ok(RpcResponse::Entries(self.welcome_entries()))
    }

    /// Returns the answer to a join while this node can admit nobody: it is starting, still waits to join a cluster, or
    /// has been removed from its own.
    fn refusal_unless_active_member(&self) -> Option<RpcResponse> {
        // After its start, a node takes part only when it has checked that it is not a clone itself.
        if !self.local.takes_part {
            return Some(RpcResponse::Refused("this host is starting: try again".into()));
        }
        match self.greet() {
            RpcResponse::Done => None,
            refusal => Some(refusal),
        }
    }

    /// Fails unless a new node's software is recent enough, and its name and address are free.
    fn check_new_member(
        &self,
        now: Now,
        newcomer: NodeId,
        node: &NodeBody,
        copy_of: Option<NodeId>,
    ) -> Result<(), String> {
        self.check_release(node)?;
        self.check_free(now, newcomer, node, copy_of)
    }

    /// Accepts the chain of `admissions` by which a node proves that it is a member already. Only admissions by current
    /// members count, so this fails if the node that admitted it was removed. Its ranges then have another owner.
    fn readmit_member(&mut self, member: NodeId, admissions: Vec<SignedEntry>) -> Result<(), String> {
        self.local.replica.readmit(admissions);
        if !self.local.replica.is_member(&member) {
            return Err(ADMITTER_REMOVED.into());
        }
        Ok(())
    }

    /// Returns the newcomer's description of itself. It must be signed, and name the X25519 key `exchange`.
    fn check_description<'a>(
        &self,
        newcomer: NodeId,
        exchange: [u8; 32],
        descriptions: &'a [SignedEntry],
    ) -> Result<&'a NodeBody, String> {
        const MISSING: &str = "the join request is missing the sender's node entry";

        let entry = descriptions.iter().find(|entry| entry.key == EntryKey::Node(newcomer) && entry.author == newcomer);
        let entry = entry.ok_or(MISSING)?;
        let node = match &entry.body {
            Some(EntryBody::Node(node)) if node.exchange == exchange => node,
            _ => return Err(MISSING.into()),
        };

        if !self.local.replica.is_credible(entry) {
            return Err("the node entry in the join request is invalid".into());
        }
        Ok(node)
    }

    fn is_admission_forgotten(&self, node: NodeId, admissions: &[SignedEntry]) -> bool {
        admissions.iter().any(|entry| entry.key == EntryKey::Member(node) && self.local.replica.is_forgotten(entry))
    }

    /// The entries in the answer to a join.
    fn welcome_entries(&self) -> Vec<SignedEntry> {
        let mut entries = self.local.replica.entries_for_newcomer();
        // A hidden host in this one's LAN may reach it at no other address than the profile's.
        if let Some(profile) = self.local.replica.entry(&NodeProfile::key(self.me()))
            && profile.body.is_some()
        {
            entries.push(profile.clone());
        }
        entries
    }

    /// Fails if the name or the VTEP address of a joining node is another member's. A clone of the member `copy_of` may
    /// keep that member's name, since a refusal would leave it without a network.
    fn check_free(&self, now: Now, newcomer: NodeId, new: &NodeBody, copy_of: Option<NodeId>) -> Result<(), String> {
        let NodeBody { name, vtep, .. } = new;
        let members = self.local.replica.members().filter(|id| *id != newcomer && Some(*id) != copy_of);
        for id in members {
            let Some(node) = self.local.replica.node(&id) else { continue };

            if copy_of.is_none() && node.name.eq_ignore_ascii_case(name) && self.is_visible(now, &id) {
                return Err(format!(
                    "a host named {} is already a member ({id:?}): restart the daemon with a different --name",
                    node.name
                ));
            }

            // A new host may take the address of a member that is down, but never a hidden member's placeholder
            // address.
            if node.vtep == *vtep && is_hidden(&id, node.vtep) {
                return Err(format!("host {} has the placeholder address {vtep}: join again with a new id", node.name));
            }
            if node.vtep == *vtep && (id == self.me() || self.is_up(&id)) {
                return Err(format!(
                    "host {} is up and already has the address {vtep}: give this host a different address, or restart \
                     its daemon with a different --advertise",
                    node.name
                ));
            }
        }
        Ok(())
    }
}
