//! A firewall in one namespace that judges packets by the other end's address.
//!
//! Each packet of a connection's client is judged, so new rules also end the connections that they refuse. A packet
//! that passes still meets the namespace's other firewalls.
//!
//! | file | contents |
//! | --- | --- |
//! | `nftables` | writes it over netlink |
//! | `iptables` | writes it on a kernel without nf_tables, as many NAS boxes have |

pub(crate) mod iptables;
mod nftables;

use std::time::{Duration, Instant};

use super::nftables::Nftables;
use crate::host::error::Error;
use crate::host::helper::filter_rules::AddressFilter;

/// How often a filter is looked for, since a firewall that reloads may delete it. Asking iptables takes a process.
const NFTABLES_CHECK_INTERVAL: Duration = Duration::from_millis(900);
const IPTABLES_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The filter that a namespace should have, and whether it has it.
#[derive(Debug, Default)]
pub(crate) struct KeptFilter {
    filter: AddressFilter,
    error: Option<String>,
    /// Whether the namespace may have another filter, as from an earlier daemon.
    is_stale: bool,
    /// `None` while there is nothing to look for.
    next_check: Option<Instant>,
}

impl KeptFilter {
    /// Has the next sync replace whatever filter the namespace has.
    pub(crate) fn inherit(&mut self) {
        self.is_stale = true;
    }

    pub(crate) fn filter(&self) -> &AddressFilter {
        &self.filter
    }

    /// Why the filter is not in force.
    pub(crate) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    /// Whether [`KeptFilter::sync`] has work even for the same filter.
    pub(crate) fn is_due(&self) -> bool {
        self.is_stale || self.next_check.is_some_and(|at| at <= Instant::now())
    }

    /// Makes `wanted` the filter of the calling thread's namespace. Blocks.
    pub(crate) fn sync(&mut self, wanted: AddressFilter) {
        let is_same = wanted == self.filter;
        if is_same && !self.is_due() {
            return;
        }

        let firewall = match Firewall::of_namespace() {
            Ok(firewall) => firewall,
            Err(e) => return self.fail(&e),
        };
        let is_in_force = is_same && !self.is_stale && self.error.is_none() && firewall.has_chains_of(&wanted);
        if !is_in_force {
            self.error = firewall.install(&wanted).err().map(|e| e.to_string());
        }

        let needs_checks = !wanted.is_empty() || self.error.is_some();
        self.next_check = needs_checks.then(|| Instant::now() + firewall.check_interval());
        self.filter = wanted;
        self.is_stale = false;
    }

    /// Records that [`KeptFilter::sync`] could not begin. The next call tries again.
    pub(crate) fn fail(&mut self, error: &Error) {
        self.error = Some(error.to_string());
        self.is_stale = true;
    }
}

/// Whether the calling thread's namespace has a filter, or that cannot be told.
pub(crate) fn has_filter_here() -> bool {
    !Firewall::of_namespace().is_ok_and(|firewall| firewall.has_chains_of(&AddressFilter::default()))
}

/// Removes the filter of the calling thread's namespace.
pub(crate) fn remove_filter_here() -> Result<(), Error> {
    Firewall::of_namespace()?.install(&AddressFilter::default())
}

enum Firewall {
    Nftables(Nftables),
    Iptables,
}

impl Firewall {
    fn of_namespace() -> Result<Firewall, Error> {
        Ok(Nftables::open_if_in_kernel()?.map_or(Firewall::Iptables, Firewall::Nftables))
    }

    /// Replaces the filter. No packet meets half of it.
    fn install(&self, filter: &AddressFilter) -> Result<(), Error> {
        match self {
            Firewall::Nftables(connection) => nftables::install(connection, filter),
            Firewall::Iptables => iptables::install(filter),
        }
    }

    /// Whether the namespace has our chains in the families for which `filter` has rules, and in no other.
    fn has_chains_of(&self, filter: &AddressFilter) -> bool {
        match self {
            Firewall::Nftables(connection) => nftables::has_tables_of(connection, filter),
            Firewall::Iptables => iptables::has_chains_of(filter),
        }
    }

    fn check_interval(&self) -> Duration {
        match self {
            Firewall::Nftables(_) => NFTABLES_CHECK_INTERVAL,
            Firewall::Iptables => IPTABLES_CHECK_INTERVAL,
        }
    }
}
