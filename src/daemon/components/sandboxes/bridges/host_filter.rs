//! Keeps the host's filter at the sockets of docker-proxy. It has rules only for those ports.

use crate::host::net::nftables::filter::{AddressFilter, AddressRule, FilterState};
use crate::host::sandbox::netns::Namespace;

#[derive(Debug, Default)]
pub(in crate::daemon) struct HostFilter {
    filter: AddressFilter,
    /// Whether the kernel may have another filter than `filter`.
    is_stale: bool,
    error: Option<String>,
}

impl HostFilter {
    /// Has the next sync replace what an earlier daemon has left.
    pub(in crate::daemon) fn inherit(&mut self) {
        self.is_stale = true;
    }

    /// Has the next sync repeat a failed one, or restore the tables that a reload of the host's firewall has deleted.
    pub(in crate::daemon) fn check(&mut self, host: &Namespace) {
        let has_tables = || host.run(|| Ok(self.filter.has_its_tables())).unwrap_or(false);
        self.is_stale |= self.error.is_some() || (!self.filter.is_empty() && !has_tables());
    }

    /// Makes `rules` those of the filter. Blocks if they have changed.
    pub(in crate::daemon) fn sync<'a>(
        &mut self,
        host: &Namespace,
        rules: impl Iterator<Item = &'a AddressRule> + Clone,
    ) {
        if !self.is_stale && self.filter.inbound.iter().eq(rules.clone()) {
            return;
        }
        self.filter.inbound = rules.cloned().collect();
        self.is_stale = false;
        self.error = host.run(|| self.filter.install(FilterState::Stateless)).err().map(|e| e.to_string());
    }

    /// Why the filter is not in force.
    pub(in crate::daemon) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }
}
