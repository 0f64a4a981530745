//! The TCP connections that a container has accepted: lists them while it drains, and resets them before its TAP goes.
//!
//! Each call handles one of the container's hash tables, so that frames do not wait. A reset takes the two steps that
//! `reject_packets` describes.

use std::net::IpAddr;
use std::time::Duration;

use super::ConnectionTable;
use super::account::ContainerAccount;
use super::key::{ConnectionKey, TapDirection};
use super::record::ConnectionRecord;
use super::reject_packets::TapEnds;
use super::rule_lookup::ContainerRules;
use crate::core::Now;
use crate::core::balance::RECENT_CLIENT_AGE;
use crate::core::plan::{Plan, PortId};
use crate::wire::frame::tcp;

/// A server that pauses for less may be in the middle of a response.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// An open TCP connection that a container has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AcceptedConnection {
    pub client: IpAddr,
    /// The container's.
    pub port: u16,
    /// Whether no request seems to be under way: the server has sent last, and has been silent since.
    pub is_idle: bool,
}

/// A container's TCP clients, whichever address they have connected to.
#[derive(Debug, Default)]
pub struct AcceptedConnections {
    pub open: Vec<AcceptedConnection>,
    /// Whether a connection has begun lately, even if it is over.
    pub has_recent: bool,
}

impl ConnectionTable {
    /// The accepted connections in one table of the container at the TAP `port`.
    ///
    /// This sends no probe for dead connections: a stray ACK makes some firewalls reset a live one, and a stray SYN
    /// stalls one that waits in `TCP_DEFER_ACCEPT`.
    pub(crate) fn accepted(&self, now: Now, port: PortId, table: usize) -> AcceptedConnections {
        let Some(Some(account)) = self.accounts.get(port.0 as usize) else { return AcceptedConnections::default() };

        let open = open_records(account, table).map(|record| {
            let (own, peer) = record.key.ends();
            let is_idle = record.idle_time(now).is_some_and(|time| time >= MIN_IDLE_TIME);
            AcceptedConnection { client: peer.ip(), port: own.port(), is_idle }
        });
        AcceptedConnections {
            open: open.collect(),
            has_recent: account.last_accepted.is_some_and(|last| now < last + RECENT_CLIENT_AGE),
        }
    }

    /// Begins to reset the accepted connections in one table. Returns whether any reset is still under way.
    pub(crate) fn reset_accepted(&mut self, plan: &Plan, now: Now, port: PortId, table: usize) -> bool {
        let Some(Some(account)) = self.accounts.get_mut(port.0 as usize) else { return false };
        let Some(rules) = ContainerRules::at(plan, port) else { return false };

        let keys: Vec<ConnectionKey> = open_records(account, table).map(|record| record.key).collect();
        for key in keys {
            // Without a record, the connection's segments leave the fast path.
            account.evict(&self.hasher, key, now);
            self.of_host.remove(1);
            account.resets.add(&key);

            let ends = TapEnds::new(rules, &key, rules.network.router_mac);
            let probes = [TapDirection::Received, TapDirection::Sent].map(|to| ends.segment(to, (0, 0, tcp::ACK)));
            self.policy.output.notices.extend(probes);
        }
        !account.resets.are_done(now)
    }
}

fn open_records(account: &ContainerAccount, table: usize) -> impl Iterator<Item = &ConnectionRecord> {
    let accepted = account.records_in(table).filter(|record| record.is_incoming_tcp() && record.state.is_answered());
    accepted.filter(|record| !record.is_closed())
}
