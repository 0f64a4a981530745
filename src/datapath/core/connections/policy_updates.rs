//! The table's interface for policy: follows the plan, reviews running connections, and hears the resolver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::account::{ContainerAccount, TABLES_PER_ACCOUNT};
use super::connection_check::{ConnectionCheck, MAX_REVIEW_INTERVAL};
use super::connmark::{NO_RULES_EPOCH, ServerNameState};
use super::deny_reason::{Denial, DenialCause, DeniedAttempt, ResolverOutcome};
use super::key::{ConnectionEvent, ConnectionHasher, ConnectionKey, TapDirection};
use super::record::ConnectionRecord;
use super::reject_packets::PolicyNotice;
use super::rule_lookup::ContainerRules;
use super::{ConnectionTable, RECORDS_PER_STEP};
use crate::core::Now;
use crate::core::plan::{Plan, PortId};
use crate::core::policy::Direction;
use crate::wire::frame::protocol;

/// The shortest time between two reviews. In a large cluster, every new container changes some rule's peers.
const MIN_REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// How long idle connections wait for a review after a plan with the same rules, which may publish other ports.
const REPLAN_REVIEW_DELAY: Duration = Duration::from_secs(1);

impl ConnectionTable {
    /// Applies a new plan to the firewall. A new epoch makes all stored verdicts stale, so each connection's next
    /// packet is judged again. Idle connections are judged by a review, which this schedules.
    pub fn replan(&mut self, plan: &Plan, now: Now) {
        let ConnectionTable { accounts, hasher, of_host, policy, .. } = self;
        policy.next_epoch();

        for (account, port) in accounts.iter_mut().zip((0..).map(PortId)) {
            // The records of a detached container keep their verdicts for its last report.
            let Some(account) = account.as_mut().filter(|_| plan.port(port).is_some()) else { continue };
            if plan.policy(port).is_some() {
                account.epoch = policy.epoch;
            } else if std::mem::replace(&mut account.epoch, NO_RULES_EPOCH) != NO_RULES_EPOCH {
                // The container has lost its last rule.
                of_host.remove(end_refused(account, hasher, now));
                clear_verdicts(account);
                policy.forget(port);
            }
        }

        // Even with the same rules, a plan needs a review, since it may publish other ports.
        let has_changed = std::mem::replace(&mut policy.version, plan.policy_version()) != plan.policy_version();
        if plan.has_policy() {
            let soon = now.max(policy.review.began + MIN_REVIEW_INTERVAL);
            policy.review.schedule(if has_changed { soon } else { now + REPLAN_REVIEW_DELAY });
            policy.output.has_unsaved |= has_changed;
        }
    }

    /// When to call [`ConnectionTable::review`] next.
    pub(crate) fn review_due(&self) -> Option<Now> {
        self.policy.review.due
    }

    /// Takes the next step of a review, if one is due. A review judges the running connections of all containers with
    /// firewall rules again, so that a change of the rules also ends idle connections. A step ends after about
    /// [`RECORDS_PER_STEP`] records, so that frames do not wait.
    pub(crate) fn review(&mut self, plan: &Plan, now: Now) {
        let review = &mut self.policy.review;
        if review.due.is_none_or(|due| due > now) {
            return;
        }
        if review.cursor.is_none() {
            review.began = now;
        }

        // An account holds one container's records, in `TABLES_PER_ACCOUNT` hash tables. The cursor numbers these
        // tables through all accounts, and an account's position is the number of its TAP.
        let mut cursor = review.cursor.unwrap_or(0);
        let mut records_seen = 0;
        while cursor < self.accounts.len() * TABLES_PER_ACCOUNT {
            if records_seen >= RECORDS_PER_STEP {
                self.policy.review.cursor = Some(cursor);
                return;
            }

            let port = PortId((cursor / TABLES_PER_ACCOUNT) as u32);
            let table = cursor % TABLES_PER_ACCOUNT;
            match self.review_table(plan, now, port, table) {
                Some(records) => {
                    records_seen += records;
                    cursor += 1;
                }
                // No container with rules: on to the next account.
                None => cursor += TABLES_PER_ACCOUNT - table,
            }
        }
        self.finish_review();
    }

    /// Judges the running connections in one hash table of the container at the TAP `port` again. Returns the number of
    /// records in that table, or `None` if no container with rules is there.
    fn review_table(&mut self, plan: &Plan, now: Now, port: PortId, table: usize) -> Option<usize> {
        let ConnectionTable { accounts, hasher, policy, .. } = self;
        let account = accounts.get_mut(port.0 as usize)?.as_mut().filter(|account| account.epoch != NO_RULES_EPOCH)?;
        let rules = ContainerRules::at(plan, port)?;

        let epoch = policy.epoch;
        let (firewall, output) = policy.firewall_and_output(port);
        let mut check = ConnectionCheck { rules, firewall, output, hasher, epoch, now };
        let mut records_seen = 0;
        for record in account.records_mut(table..table + 1) {
            records_seen += 1;
            // A closed or never allowed connection is skipped, so that reports keep its outcome. If another packet of
            // it comes, it is judged then.
            if record.connmark.has_passed() && !record.is_closed() {
                check.review(record);
            }
        }
        Some(records_seen)
    }

    /// Ends a review. Another follows if one was asked for meanwhile. While containers with rules have connections,
    /// reviews also repeat, since each renews the addresses that DNS names have allowed for them.
    fn finish_review(&mut self) {
        let ConnectionTable { accounts, policy, .. } = self;
        policy.review.cursor = None;
        policy.review.due = policy.review.again.take();
        let has_connections =
            accounts.iter().flatten().any(|account| account.epoch != NO_RULES_EPOCH && account.len() > 0);
        if has_connections {
            policy.review.schedule(policy.review.began + MAX_REVIEW_INTERVAL);
        }
    }

    /// Records what the resolver has done with a container's query for a name. Returns how many opened addresses had
    /// to go while they were in use.
    pub(crate) fn record_query(&mut self, now: Now, port: PortId, name: Arc<str>, outcome: ResolverOutcome) -> usize {
        let (firewall, output) = self.policy.firewall_and_output(port);
        match outcome {
            ResolverOutcome::Answered { addresses, ttl } => {
                output.has_unsaved = true;
                let name = Arc::new(name);
                addresses.into_iter().map(|ip| firewall.opened.open(&name, ip, ttl, now)).sum()
            }
            ResolverOutcome::Aliased(alias) => {
                firewall.add_alias(name, alias);
                0
            }
            ResolverOutcome::Refused { cause, dry_run } => {
                let denial = Denial { cause: DenialCause::Rule(cause), direction: Direction::Egress, dry_run };
                if firewall.may_announce(denial, true, now) {
                    let name = Some(name);
                    output.events.push(DeniedAttempt { port, denial, connection: None, name, was_open: false });
                }
                0
            }
        }
    }

    /// Forgets the queries of a container, before its `PortId` is reused.
    pub(crate) fn forget_queries(&mut self, port: PortId) {
        self.policy.forget(port);
    }

    /// Whether a container's TCP connection may go on with this server name: the resolver must have given the
    /// server's address for this very name, and the rules must allow it. Later reviews go by this name.
    pub(crate) fn judge_server_name(
        &mut self,
        plan: &Plan,
        now: Now,
        port: PortId,
        (container, server): (SocketAddr, SocketAddr),
        name: Option<&str>,
    ) -> bool {
        let ConnectionTable { accounts, hasher, policy, .. } = self;
        let key = ConnectionKey::between(protocol::TCP, container, server);
        let Some((key, rules)) = key.zip(ContainerRules::at(plan, port)) else { return false };
        if plan.policy(port).is_none() {
            return true;
        }

        let epoch = policy.epoch;
        let (firewall, output) = policy.firewall_and_output(port);
        let mut check = ConnectionCheck { rules, firewall, output, hasher, epoch, now };
        let account = accounts.get_mut(port.0 as usize).and_then(Option::as_mut);
        // The edge process outlives a daemon that is killed, and the record may not.
        let mut unknown = ConnectionRecord::new(key, TapDirection::Sent, ConnectionEvent::Syn, now);
        let record = account.and_then(|account| account.find(hasher.of(&key), key));
        check.check_server_name(record.unwrap_or(&mut unknown), name)
    }

    /// Whether [`ConnectionTable::take_notices`] has any.
    #[inline]
    pub(crate) fn has_notices(&self) -> bool {
        !self.policy.output.notices.is_empty()
    }

    /// Takes the resets and ICMP errors for refused connections. They grow until they are taken.
    pub(crate) fn take_notices(&mut self) -> Vec<PolicyNotice> {
        std::mem::take(&mut self.policy.output.notices)
    }

    /// Takes the refusals for the event log. Each container and reason appears at most once every ten seconds.
    pub(crate) fn take_denials(&mut self) -> Vec<DeniedAttempt> {
        std::mem::take(&mut self.policy.output.events)
    }

    /// Whether [`ConnectionTable::save`] would give something new since the last call.
    pub(crate) fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.policy.output.has_unsaved)
    }
}

/// Ends a container's refused connections, and returns their number. Without their verdicts, they would be reported as
/// unanswered.
fn end_refused(account: &mut ContainerAccount, hasher: &ConnectionHasher, now: Now) -> usize {
    let refused = account.records().filter(|record| record.connmark.is_refused() && !record.is_closed());
    let keys: Vec<ConnectionKey> = refused.map(|record| record.key).collect();
    for key in &keys {
        account.evict(hasher, *key, now);
    }
    keys.len()
}

/// Lets all open connections of a container pass.
fn clear_verdicts(account: &mut ContainerAccount) {
    let open = account.records_mut(0..TABLES_PER_ACCOUNT).filter(|record| !record.is_closed());
    for ConnectionRecord { connmark, .. } in open {
        connmark.set_verdict(None, NO_RULES_EPOCH);
        // Without rules, no connection needs to wait for its TLS server name to be judged.
        if connmark.server_name == ServerNameState::Awaited {
            connmark.server_name = ServerNameState::Unread;
        }
    }
}
