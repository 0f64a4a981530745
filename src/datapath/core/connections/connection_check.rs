//! Judges the connections of one container by its rules, and tells everybody of a refusal.
//!
//! A connection is judged as its client's first packet: answers always pass. The verdict stays in the record until the
//! plan changes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::connmark::{Connmark, NO_RULES_EPOCH, ServerNameState, UNCACHED_EPOCH};
use super::deny_reason::{Denial, DenialCause, DeniedAttempt};
use super::firewall_state::{AllowedCall, FirewallState, PolicyOutput};
use super::key::{ConnectionHasher, ConnectionKey, TapDirection};
use super::opened::SharedName;
use super::record::ConnectionRecord;
use super::reject_packets::TapEnds;
use super::rule_lookup::{ContainerRules, carries_server_name, rule_port};
use crate::core::Now;
use crate::core::policy::{Direction, RefusalCause};
use crate::core::stats::traffic::TrafficVolume;
use crate::wire::frame::{protocol, tcp};
use crate::wire::mac::Mac;

/// The longest time between two reviews. Each keeps the opened addresses that connections use.
pub(super) const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// One container's rules and policy state, at one moment.
pub(super) struct ConnectionCheck<'a> {
    pub(super) rules: ContainerRules<'a>,
    pub(super) firewall: &'a mut FirewallState,
    pub(super) output: &'a mut PolicyOutput,
    pub(super) hasher: &'a ConnectionHasher,
    pub(super) epoch: u8,
    pub(super) now: Now,
}

impl ConnectionCheck<'_> {
    /// Judges a container's connection by its firewall rules, and stores the verdict in the record's `connmark`. The
    /// verdict holds for frames to the MAC `next_hop`, and for the current epoch (version of the rules).
    ///
    /// An allowed "call" (client, server and the server's port) is also cached for the container, so that a connection
    /// that differs only in the client's port needs no rule lookup.
    pub(super) fn decide(&mut self, record: &mut ConnectionRecord) {
        // If the peer's MAC is not known yet, assume the router's, which delivers by IP address and so is safe for
        // every peer. A frame to another MAC is checked when it comes.
        if record.connmark.next_hop == Mac([0; 6]) {
            record.connmark.next_hop = self.rules.network.router_mac;
        }
        if self.was_allowed(&record.key, &record.connmark) {
            return record.connmark.set_verdict(None, self.epoch); // no denial
        }

        let cache_entry = self.call_of(&record.key, &record.connmark);
        let is_cacheable = self.apply_rules(record);
        // If `apply_rules` has replaced the next hop, its verdict is not about the call as it was looked up.
        if is_cacheable
            && let Some((slot, call)) = cache_entry
            && record.connmark.next_hop == call.next_hop
        {
            self.firewall.allowed[slot] = Some(call);
        }
    }

    /// Looks a connection up in the rules, and stores the verdict in its record. Returns whether the connection is
    /// allowed for as long as the configuration stays the same, whatever DNS answers.
    #[inline]
    fn apply_rules(&mut self, record: &mut ConnectionRecord) -> bool {
        let (_, peer) = record.key.ends();
        self.distrust_client_mac(&mut record.connmark, peer.ip());
        let matched = self.rules.rule(record, &self.firewall.opened, self.now);

        // `UNCACHED_EPOCH` never matches the current epoch, so that each packet is judged anew.
        let is_ambiguous = self.can_change_user(peer.ip());
        record.connmark.set_verdict(matched.denial, if is_ambiguous { UNCACHED_EPOCH } else { self.epoch });

        if let Some(name) = &matched.name
            && !record.connmark.is_refused()
        {
            self.keep_name_open(record, name);
        }

        let depends_on_dns = matched.name.is_some() || self.rules.denies_names();
        matched.denial.is_none() && !is_ambiguous && !depends_on_dns
    }

    /// On an incoming connection, the container's answers may go to the client's MAC only if that MAC belongs to the
    /// client's address, `peer`. Otherwise this makes the router their next hop.
    #[inline]
    fn distrust_client_mac(&self, connmark: &mut Connmark, peer: IpAddr) {
        let is_incoming = !connmark.may_be_client(TapDirection::Sent);
        if is_incoming && !self.rules.leads_to(connmark.next_hop, peer) {
            connmark.next_hop = self.rules.network.router_mac;
        }
    }

    /// Whether somebody else may use the address `peer` within an epoch: endpoints share it, or it is the gateway's,
    /// with which clients of several kinds appear to ingress rules.
    #[inline]
    fn can_change_user(&self, peer: IpAddr) -> bool {
        let network = self.rules.network;
        network.is_shared(peer) || network.is_gateway(peer) && self.rules.governs(Direction::Ingress)
    }

    /// Keeps the peer's address allowed while a connection uses it that a rule for the DNS name `name` has allowed.
    #[inline]
    fn keep_name_open(&mut self, record: &mut ConnectionRecord, name: &SharedName) {
        let (_, peer) = record.key.ends();
        self.firewall.opened.keep(peer.ip(), name, self.now);
        // HTTP and HTTPS connections get their name from the request instead.
        if !carries_server_name(&record.key) {
            record.name = Some(name.clone());
        }
    }

    /// Whether the rules of this plan have lately allowed a connection that differs in the client's port only.
    #[inline(always)]
    pub(super) fn was_allowed(&self, key: &ConnectionKey, connmark: &Connmark) -> bool {
        let Some((slot, call)) = self.call_of(key, connmark) else { return false };
        let Some(known) = &self.firewall.allowed[slot] else { return false };
        known.key.is(&call.key) && known.direction == call.direction && known.next_hop == call.next_hop
    }

    /// A connection's entry among the allowed calls, and its slot. `None` if either side may be the client.
    #[inline(always)]
    fn call_of(&self, key: &ConnectionKey, connmark: &Connmark) -> Option<(usize, AllowedCall)> {
        let is_outgoing = connmark.is_client(TapDirection::Sent);
        let direction = if is_outgoing { TapDirection::Sent } else { TapDirection::Received };
        let key = key.with_ports(!is_outgoing, is_outgoing);
        let next_hop = connmark.next_hop;
        let slot = self.hasher.of(&key) as usize % self.firewall.allowed.len();
        if connmark.is_client(direction) { Some((slot, AllowedCall { key, direction, next_hop })) } else { None }
    }

    /// Judges a known connection again, and ends it if it is no longer allowed.
    pub(super) fn review(&mut self, record: &mut ConnectionRecord) {
        let before = record.connmark;
        let is_tcp = record.key.protocol() == protocol::TCP;
        // Both ends may have got their reset, so this is final.
        if is_tcp && before.is_refused() && before.has_passed() {
            return;
        }

        // Without rules, the table believes any first packet that it sees.
        let is_client_certain =
            before.is_client(TapDirection::Sent) || is_tcp && before.is_client(TapDirection::Received);
        if before.epoch == NO_RULES_EPOCH && !is_client_certain && self.rules.is_egress_flow(&record.key) {
            record.connmark.set_client(if is_tcp { Some(TapDirection::Sent) } else { None });
        }

        self.decide(record);
        if before.denial().is_some_and(|denial| denial.cause == DenialCause::ServerName) {
            blame_server_name(&mut record.connmark);
        }
        self.on_new_verdict(record, before);
    }

    /// Judges a connection by the name in its TLS ClientHello or HTTP request. Returns whether it may go on.
    pub(super) fn check_server_name(&mut self, record: &mut ConnectionRecord, name: Option<&str>) -> bool {
        let before = record.connmark;
        if before.is_refused() {
            return false;
        }

        // A client can claim any name, so an `allow` counts only for one that it has resolved to this server. A `deny`
        // holds for any name. Note which kind this is, and then apply the rules again (`decide`).
        let resolved = name.and_then(|name| {
            let mut meanings = std::iter::once(name).chain(self.firewall.names_with_alias(name));
            meanings.find_map(|name| self.find_resolved_name(record, name))
        });
        if resolved.is_some() {
            record.connmark.server_name = ServerNameState::Resolved;
            record.name = resolved.clone();
        } else {
            record.connmark.server_name = ServerNameState::Unresolved;
            record.name = name.map(|name| Arc::new(name.to_ascii_lowercase().into()));
        }
        self.decide(record);

        // In a dry run, the address may have been refused already. The name is to blame only for a new denial.
        let denial = record.connmark.denial();
        let is_name_blamed = denial != before.denial() && blame_server_name(&mut record.connmark);

        // The record keeps an unresolved name only if that may be why the connection is refused.
        let may_be_denied_name = denial.is_some_and(|denial| denial.rule().is_some() && self.rules.denies_names());
        if !is_name_blamed && !may_be_denied_name {
            record.name = resolved;
        }

        // Report a new denial, and have the firewall's state saved for the next daemon.
        self.on_new_verdict(record, before);
        self.output.has_unsaved = true;
        record.connmark.enforced_denial().is_none()
    }

    /// Finds `name` among the names for which the resolver has given the address of the connection's server.
    fn find_resolved_name(&self, record: &ConnectionRecord, name: &str) -> Option<SharedName> {
        if record.connmark.server_name == ServerNameState::Resolved
            && let Some(earlier) = &record.name
            && earlier.eq_ignore_ascii_case(name)
        {
            return Some(earlier.clone());
        }

        let server = record.key.ends().1.ip();
        let opened = self.firewall.opened.names(server).find(|opened| opened.name.eq_ignore_ascii_case(name))?;
        Some(opened.name.clone())
    }

    /// If the record has another denial than `before`, announces it, and ends the connection if it was running.
    fn on_new_verdict(&mut self, record: &mut ConnectionRecord, before: Connmark) {
        let Some(denial) = record.connmark.denial().filter(|denial| Some(*denial) != before.denial()) else { return };
        let ends_now = record.connmark.is_refused() && before.has_passed() && !before.is_refused();
        let name = record.name.as_deref().cloned();
        self.announce(&record.key, denial, name, ends_now && denial.cause != DenialCause::ServerName);
        if !ends_now {
            return;
        }

        // The record must outlive the answers to the probes, however long the connection was idle.
        record.add(TapDirection::Sent, TrafficVolume::default(), self.now);
        if record.key.protocol() == protocol::TCP {
            // A reset needs the exact sequence number. Each end reveals it in its answer to a stray ACK.
            record.give_up();
            let ends = TapEnds::new(self.rules, &record.key, self.rules.network.router_mac);
            let probes = [TapDirection::Received, TapDirection::Sent].map(|to| ends.segment(to, (0, 0, tcp::ACK)));
            self.output.notices.extend(probes);
        }
    }

    /// Makes an event, unless the container has just had one for this reason.
    pub(super) fn announce(&mut self, key: &ConnectionKey, denial: Denial, name: Option<Arc<str>>, was_open: bool) {
        if !self.firewall.may_announce(denial, false, self.now) {
            return;
        }

        let (own, peer) = key.ends();
        let protocol = key.protocol();
        let server = if denial.direction == Direction::Egress { peer } else { own };
        let connection = Some((protocol, SocketAddr::new(peer.ip(), rule_port(protocol, server.port()))));

        // Without a name of the connection's own, the event shows one that DNS has given for the server.
        let mut name = name;
        if name.is_none() && denial.direction == Direction::Egress && denial.cause != DenialCause::ServerName {
            name = self.firewall.opened.names(peer.ip()).next().map(|opened| Arc::clone(&*opened.name));
        }
        self.output.events.push(DeniedAttempt { port: self.rules.port, denial, connection, name, was_open });
    }
}

/// If no rule allows a connection, says that its server name is why. Returns whether that is so.
fn blame_server_name(connmark: &mut Connmark) -> bool {
    let Some(denial) = connmark.denial() else { return false };
    if !matches!(denial.cause, DenialCause::Rule(RefusalCause::NotAllowed | RefusalCause::Unnamed)) {
        return false;
    }
    connmark.set_verdict(Some(Denial { cause: DenialCause::ServerName, ..denial }), connmark.epoch);
    true
}
