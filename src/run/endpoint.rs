//! The command's endpoint, as its daemon sees it.

use crate::api::{self, Action, Direction};
use crate::client::{Client, path};

#[derive(Debug)]
pub(super) struct CommandEndpoint {
    pub(super) client: Client,
    pub(super) id: String,
}

impl CommandEndpoint {
    /// `filter` has further parameters of [`api::FlowQuery`].
    pub(super) fn failed_flows(&self, filter: &str) -> anyhow::Result<api::FlowList> {
        self.client.get(&format!("{}?from={}&refused=true{filter}", path(&["flows"]), self.id))
    }

    pub(super) fn dns_queries(&self) -> anyhow::Result<Vec<api::DnsQuery>> {
        let list: api::DnsQueryList = self.client.get(&format!("{}?from={}", path(&["dns", "queries"]), self.id))?;
        Ok(list.queries)
    }

    pub(super) fn suggestions(&self) -> anyhow::Result<api::PolicySuggestions> {
        self.client.get(&format!("{}?subject={}", path(&["policy", "suggestions"]), self.id))
    }

    /// Also by the rules of a network or a service.
    pub(super) fn has_allowlist(&self) -> anyhow::Result<bool> {
        let policy: api::Policy = self.client.get(&format!("{}?subject={}", path(&["policy"]), self.id))?;
        let mut egress = policy.rules.iter().filter(|rule| rule.direction == Direction::Egress && !rule.dry_run);
        Ok(egress.any(|rule| rule.action == Action::Allow))
    }

    /// Asks the resolver only for a name that the command may ask for.
    pub(super) fn check(&self, target: &str, lookup_timeout_ms: Option<u64>) -> anyhow::Result<api::PolicyDecision> {
        let check = api::PolicyCheck {
            subject: self.id.clone(),
            target: target.to_owned(),
            direction: Direction::Egress,
            lookup_timeout_ms,
        };
        self.client.post(&path(&["policy", "check"]), &check)
    }

    pub(super) fn register_static_hosts(&self, hosts: &api::StaticHosts) -> anyhow::Result<()> {
        if hosts.names.is_empty() {
            return Ok(());
        }
        self.client.tell(&path(&["endpoints", &self.id, "hosts"]), hosts)
    }
}
