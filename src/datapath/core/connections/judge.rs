//! Judges the connections of one container by its rules, and tells everybody of a refusal.
//!
//! A connection is judged as its client's first packet: answers always pass. The verdict stays in the record until the
//! plan changes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::denial::{Denial, DenialCause, DeniedAttempt};
use super::guard::{AllowedCall, ContainerGuard, PolicyOutput};
use super::judgement::{Judgement, NO_RULES_EPOCH, SERVER_NAME_UNREAD, UNCACHED_EPOCH};
use super::key::{ConnectionHasher, ConnectionKey, TapDirection};
use super::opened::OPENED_ADDRESS_GRACE;
use super::record::ConnectionRecord;
use super::rejection::TapEnds;
use super::ruling::{ContainerRules, rule_port};
use crate::core::Now;
use crate::core::policy::{Direction, RefusalCause};
use crate::core::stats::traffic::TrafficVolume;
use crate::wire::frame::{protocol, tcp};
use crate::wire::mac::Mac;

/// The longest time between two reviews. Each keeps the opened addresses that connections use.
pub(super) const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// One container's rules and policy state, at one moment.
pub(super) struct ConnectionJudge<'a> {
    pub(super) rules: ContainerRules<'a>,
    pub(super) guard: &'a mut ContainerGuard,
    pub(super) output: &'a mut PolicyOutput,
    pub(super) hasher: &'a ConnectionHasher,
    pub(super) epoch: u8,
    pub(super) now: Now,
}

impl ConnectionJudge<'_> {
    /// Asks the rules, and stores their verdict.
    pub(super) fn decide(&mut self, key: &ConnectionKey, judgement: &mut Judgement) {
        let network = self.rules.network;
        // The router is a safe way to every peer. A frame to another MAC is checked when it comes.
        if judgement.next_hop == Mac([0; 6]) {
            judgement.next_hop = network.router_mac;
        }
        if self.was_allowed(key, judgement) {
            return judgement.set_verdict(None, self.epoch);
        }
        let call = self.call_of(key, judgement);
        let peer = key.ends().1.ip();
        if !judgement.may_be_client(TapDirection::Sent) && !self.rules.leads_to(judgement.next_hop, peer) {
            judgement.next_hop = network.router_mac;
        }
        if !judgement.has_passed() && self.guard.opened.len() > 0 {
            self.guard.opened.expire(peer, self.now);
        }
        let ruling = self.rules.rule(key, judgement, &self.guard.opened);
        // Who is behind these addresses changes without a new plan.
        let is_ambiguous =
            network.is_shared(peer) || network.is_gateway(peer) && self.rules.governs(Direction::Ingress);
        judgement.set_verdict(ruling.denial, if is_ambiguous { UNCACHED_EPOCH } else { self.epoch });
        if ruling.has_names && !judgement.is_refused() {
            self.guard.opened.keep(peer, self.now, self.now + MAX_REVIEW_INTERVAL + OPENED_ADDRESS_GRACE);
        }
        let is_lasting = ruling.denial.is_none() && !ruling.has_names && !is_ambiguous;
        if let Some((slot, call)) = call.filter(|(_, call)| is_lasting && judgement.next_hop == call.next_hop) {
            self.guard.allowed[slot] = Some(call);
        }
    }

    /// Whether the rules of this plan have lately allowed a connection that differs in the client's port only.
    #[inline(always)]
    pub(super) fn was_allowed(&self, key: &ConnectionKey, judgement: &Judgement) -> bool {
        let Some((slot, call)) = self.call_of(key, judgement) else { return false };
        let is_same = |known: &AllowedCall| {
            known.key.is(&call.key) && known.direction == call.direction && known.next_hop == call.next_hop
        };
        self.guard.allowed[slot].as_ref().is_some_and(is_same)
    }

    /// A connection's entry among the allowed calls, and its slot. `None` if either side may be the client.
    #[inline(always)]
    fn call_of(&self, key: &ConnectionKey, judgement: &Judgement) -> Option<(usize, AllowedCall)> {
        let is_outgoing = judgement.is_client(TapDirection::Sent);
        let direction = if is_outgoing { TapDirection::Sent } else { TapDirection::Received };
        let (key, next_hop) = (key.with_ports(!is_outgoing, is_outgoing), judgement.next_hop);
        let slot = self.hasher.of(&key) as usize % self.guard.allowed.len();
        judgement.is_client(direction).then_some((slot, AllowedCall { key, direction, next_hop }))
    }

    /// Judges a known connection again, and ends it if it is no longer allowed.
    pub(super) fn review(&mut self, record: &mut ConnectionRecord) {
        let before = record.judgement;
        // Both ends may have got their reset, so this is final.
        if record.key.protocol() == protocol::TCP && before.is_refused() && before.has_passed() {
            return;
        }
        // Without rules, the table believes any first packet that it sees.
        let is_tcp = record.key.protocol() == protocol::TCP;
        let is_sure = before.is_client(TapDirection::Sent) || is_tcp && before.is_client(TapDirection::Received);
        if before.epoch == NO_RULES_EPOCH && !is_sure && self.rules.is_egress_flow(&record.key) {
            record.judgement.set_client(is_tcp.then_some(TapDirection::Sent));
        }
        self.decide(&record.key, &mut record.judgement);
        self.follow_verdict(record, before, None);
    }

    /// Judges a connection by the name in its TLS ClientHello. Returns whether it may go on.
    pub(super) fn check_server_name(&mut self, record: &mut ConnectionRecord, name: Option<&str>) -> bool {
        let before = record.judgement;
        if before.is_refused() {
            return false;
        }
        let tag = name.and_then(|name| self.guard.opened.tag_of(record.key.ends().1.ip(), name));
        record.judgement.server_name = tag.unwrap_or(SERVER_NAME_UNREAD);
        self.decide(&record.key, &mut record.judgement);
        // In a dry run, the address may have been refused already.
        if let Some(denial) = record.judgement.denial().filter(|denial| Some(*denial) != before.denial())
            && denial.cause == DenialCause::Rule(RefusalCause::NotAllowed)
        {
            let denial = Denial { cause: DenialCause::ServerName, ..denial };
            record.judgement.set_verdict(Some(denial), record.judgement.epoch);
        }
        self.follow_verdict(record, before, name.map(Arc::from));
        self.output.has_unsaved = true;
        record.judgement.enforced_denial().is_none()
    }

    /// Acts on a verdict that differs from the one `before`.
    fn follow_verdict(&mut self, record: &mut ConnectionRecord, before: Judgement, name: Option<Arc<str>>) {
        let Some(denial) = record.judgement.denial().filter(|denial| Some(*denial) != before.denial()) else { return };
        let ends_now = record.judgement.is_refused() && before.has_passed() && !before.is_refused();
        self.announce(&record.key, denial, name, ends_now && denial.cause != DenialCause::ServerName);
        if !ends_now {
            return;
        }
        // The record must outlive the answers to the probes, however long the connection was idle.
        record.add(TapDirection::Sent, TrafficVolume::default(), self.now);
        if record.key.protocol() == protocol::TCP {
            record.give_up();
            let ends = TapEnds::new(self.rules, &record.key, self.rules.network.router_mac);
            let probes = [TapDirection::Received, TapDirection::Sent].map(|to| ends.segment(to, (0, 0, tcp::ACK)));
            self.output.notices.extend(probes);
        }
    }

    /// Makes an event, unless the container has just had one for this reason.
    pub(super) fn announce(&mut self, key: &ConnectionKey, denial: Denial, name: Option<Arc<str>>, was_open: bool) {
        if !self.guard.may_announce(denial, false, self.now) {
            return;
        }
        let ((own, peer), protocol) = (key.ends(), key.protocol());
        let server = if denial.direction == Direction::Egress { peer } else { own };
        let connection = Some((protocol, SocketAddr::new(peer.ip(), rule_port(protocol, server.port()))));
        let is_named = denial.direction == Direction::Egress && denial.cause != DenialCause::ServerName;
        let name = name.or_else(|| self.guard.opened.names(peer.ip()).last().filter(|_| is_named).cloned());
        self.output.events.push(DeniedAttempt { port: self.rules.port, denial, connection, name, was_open });
    }
}
