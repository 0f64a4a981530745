//! The command's endpoint, as its daemon sees it.

use vxmesh_datapath::core::policy::Target;

use crate::api::{self, Action, Direction, RuleSpec};
use crate::client::{Client, encode, path};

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

    /// With a `cursor`, only the queries since the list that gave it.
    pub(super) fn dns_queries(&self, cursor: Option<&str>) -> anyhow::Result<api::DnsQueryList> {
        let filter = cursor.map(|cursor| format!("&after={}", encode(cursor))).unwrap_or_default();
        self.client.get(&format!("{}?from={}{filter}", path(&["dns", "queries"]), self.id))
    }

    pub(super) fn suggestions(&self) -> anyhow::Result<api::PolicySuggestions> {
        Ok(self.client.suggest_rules(&self.id)?)
    }

    /// Also by the rules of a network or a service.
    pub(super) fn allowed_targets(&self) -> anyhow::Result<Vec<Target>> {
        let policy = self.client.rules(Some(&self.id))?;
        let egress = policy.rules.iter().filter(|rule| rule.direction == Direction::Egress && !rule.dry_run);
        let allows = egress.filter(|rule| rule.action == Action::Allow);
        allows.map(|rule| rule.target.parse::<Target>().map_err(anyhow::Error::msg)).collect()
    }

    /// Opens these targets, and closes nothing that is open.
    pub(super) fn open_in_addition(&self, mut targets: Vec<String>) -> anyhow::Result<()> {
        if targets.is_empty() {
            return Ok(());
        }
        // The first `allow` closes all else, and `any` alone does not cover the ports of DNS.
        if self.allowed_targets()?.is_empty() {
            targets.push("any,any:53,any:853".to_owned());
        }

        let add = targets.iter().map(|target| RuleSpec::new(Action::Allow, Direction::Egress, target)).collect();
        let change = api::PolicyChange { subject: Some(self.id.clone()), add, ..Default::default() };
        self.client.change_rules(&change)?;
        Ok(())
    }

    /// Asks the resolver only for a name that the command may ask for.
    pub(super) fn check(&self, target: &str, lookup_timeout_ms: Option<u64>) -> anyhow::Result<api::PolicyDecision> {
        let check = api::PolicyCheck {
            subject: self.id.clone(),
            target: target.to_owned(),
            direction: Direction::Egress,
            lookup_timeout_ms,
        };
        Ok(self.client.check_rules(&check)?)
    }

    pub(super) fn register_static_hosts(&self, hosts: &api::StaticHosts) -> anyhow::Result<()> {
        if *hosts == api::StaticHosts::default() {
            return Ok(());
        }
        self.client.tell(&path(&["endpoints", &self.id, "hosts"]), hosts)
    }
}
