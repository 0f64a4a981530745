//! The server side of the RPCs between nodes, including admission of new members.

use super::{Machine, succession};
use crate::core::Now;
use crate::core::cluster::entry::{Body, Entry, Key, Member, Node, NodeId, Resource};
use crate::core::cluster::owned::{OwnedRanges, RangeRequest};
use crate::core::cluster::rpc::{Request, Response};
use crate::core::cluster::voting::Reason;
use crate::core::tables::Id;

impl Machine {
    /// Answers a request that `peer` has sent over a connection.
    pub fn request(&mut self, now: Now, peer: NodeId, request: Request) -> Response {
        let response = self.carry_out(now, peer, request).unwrap_or_else(Response::Refused);
        self.after_changes(now);
        self.drain_membership(now);
        response
    }

    fn carry_out(&mut self, now: Now, peer: NodeId, request: Request) -> Result<Response, String> {
        if self.local.replica.is_removed(&peer) {
            return Ok(self.notice_of_removal(peer));
        }
        self.local.check_request(peer, &request)?;
        match request {
            Request::Start(started) => {
                let starts = self.claim.starts_of(&mut self.local, now, peer, started);
                return Ok(Response::Starts(starts));
            }
            Request::Digests { realms, behind } => {
                let part = self.local.replica.answer_digests(&realms, behind.map(|key| *key));
                return Ok(Response::Summaries(part));
            }
            Request::Exchange { entries, want } => {
                return Ok(self.local.replica.answer_exchange(peer, entries, &want));
            }
            Request::Share { resource, want, entries } => {
                self.learn(now, peer, entries);
                return self.share(now, peer, resource, want);
            }
            Request::Leave(entries) => {
                self.learn(now, peer, entries);
                self.begin_removal(now, [peer].into(), Reason::Left)?;
            }
            Request::Promise { .. } | Request::Vote { .. } => {
                return self.answer_ballot(now, peer, request);
            }
            Request::Ranges(number) => {
                self.settle_removal(now);
                return succession::tell_ranges(&self.local, number);
            }
            Request::Join { exchange, entries } => {
                let newcomer = entries.first().map(|entry| entry.author);
                let newcomer = newcomer.filter(|author| *author != peer);
                let newcomer = newcomer.ok_or("a member need not join: leave first")?;
                return self.take_up(now, newcomer, exchange, entries, Some(peer));
            }
            // The caller asks the data plane for the flows.
            Request::Drain { entries, .. } => self.learn(now, peer, entries),
            // The caller detaches interfaces, and reports events, routes and traffic.
            Request::Detach { .. } | Request::Events { .. } | Request::Routes => {}
            Request::Question(_) | Request::Ping => {}
        }
        Ok(Response::Done)
    }

    /// Returns the response to any request of a removed node: the proof of its removal.
    fn notice_of_removal(&self, removed: NodeId) -> Response {
        let replica = &self.local.replica;
        let removal = replica.decisions().find(|(_, d)| d.change.removed.contains(&removed));
        Response::Removed(replica.decisions_until(removal.map_or(0, |(number, _)| number)))
    }

    /// Transfers a part of this node's ranges to the node that asks. The response contains the changed entry,
    /// so response and gossip may arrive in any order.
    fn share(&mut self, now: Now, to: NodeId, resource: Resource, want: RangeRequest) -> Result<Response, String> {
        self.check_sole()?;
        let (key, used) = (Key::OwnedRanges(self.me(), resource), self.used(resource));
        let owned: Option<&OwnedRanges> = self.local.replica.content(&key);
        let mut owned = owned.cloned().ok_or("this host owns no range of the requested resource")?;
        owned.grant(to, want, &used).ok_or("this host has no free part of the requested range")?;
        self.write(now, key, Some(Body::OwnedRanges(owned)));
        Ok(Response::Entries(self.local.replica.entry(&key).cloned().into_iter().collect()))
    }

    /// Answers a host that has shown the token and asks whether this node can admit it.
    pub fn greet(&self) -> Response {
        if self.waiting {
            return Response::Waiting(self.me());
        }
        match self.removed_by() {
            None => Response::Done,
            Some(_) => Response::Refused("it was removed from its cluster itself".to_owned()),
        }
    }

    /// Admits a host that has shown the token. The response has the entries that the new member needs first.
    /// Anti-entropy brings the rest.
    pub fn admit(&mut self, now: Now, newcomer: NodeId, request: Request) -> Response {
        match request {
            Request::Join { exchange, entries } => {
                self.take_up(now, newcomer, exchange, entries, None).unwrap_or_else(Response::Refused)
            }
            _ => Response::Refused("a host that is no member may only ask to join".into()),
        }
    }

    /// `copy_of`: the newcomer has started with a copy of this member's data directory.
    fn take_up(
        &mut self,
        now: Now,
        newcomer: NodeId,
        exchange: [u8; 32],
        entries: Vec<Entry>,
        copy_of: Option<NodeId>,
    ) -> Result<Response, String> {
        if !self.local.takes_part {
            return Err("this host is starting: try again".into());
        }
        match self.greet() {
            Response::Done => {}
            no => return Ok(no),
        }
        // After a restart, this node would not know the new member.
        self.local.check_disk()?;
        if self.local.replica.is_removed(&newcomer) {
            return Err(
                "this host was removed from the cluster: run `vxmesh cluster leave` here, and join again".into()
            );
        }
        let (own, admissions): (Vec<Entry>, Vec<Entry>) =
            entries.into_iter().partition(|entry| matches!(entry.key, Key::Node(_)));
        let said = own.iter().find(|e| e.key == Key::Node(newcomer) && e.author == newcomer);
        let said = said.and_then(|e| Some((e, e.body.as_ref()?.try_into().ok()?)));
        let said = said.filter(|(_, node): &(_, &Node)| node.exchange == exchange);
        let (entry, node) = said.ok_or("the join request lacks the node entry of its sender")?;
        if !self.local.replica.is_credible(entry) {
            return Err("the node entry in the join request is invalid".into());
        }
        if admissions.is_empty() {
            self.check_release(node)?;
            self.check_free(now, newcomer, node, copy_of)?;
            self.local.replica.write(Key::Member(newcomer), Some(Body::Member(Member { exchange })));
        } else {
            // A member rejoins. If the node that admitted it was removed, the member's ranges have another owner.
            self.local.replica.readmit(admissions);
            if !self.local.replica.is_member(&newcomer) {
                return Err(
                    "the node that has admitted this host was removed: run `vxmesh cluster leave --force` here, \
                    and join again"
                        .into(),
                );
            }
        }
        self.learn(now, newcomer, own);
        self.drain_membership(now);
        // Entries of single networks have greater keys.
        let first = self.local.replica.entries().take_while(|entry| entry.key < Key::Network(Id::FIRST));
        Ok(Response::Entries(first.cloned().collect()))
    }

    /// Fails if a newcomer cannot have its address or name. A clone of a member may keep the member's name, because it
    /// must not stay without a network for that.
    fn check_free(&self, now: Now, newcomer: NodeId, new: &Node, copy_of: Option<NodeId>) -> Result<(), String> {
        let Node { name, vtep, .. } = new;
        let members = self.local.replica.members().filter(|id| *id != newcomer && Some(*id) != copy_of);
        for id in members {
            let Some(node) = self.local.replica.node(&id) else { continue };
            if copy_of.is_none() && node.name.eq_ignore_ascii_case(name) && self.is_visible(now, &id) {
                return Err(format!(
                    "a node named {} is a member already ({id:?}): start the daemon with another --name",
                    node.name
                ));
            }
            if node.vtep == *vtep && (id == self.me() || self.is_up(&id)) {
                return Err(format!(
                    "node {} is up and has the address {vtep} too: give this host another address, or start its daemon \
                     with another --advertise",
                    node.name
                ));
            }
        }
        Ok(())
    }
}
