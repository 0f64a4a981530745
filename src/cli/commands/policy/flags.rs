//! `--allow` and `--deny`, which `attach`, `network create` and `network update` share.

use clap::Args;
use vxmesh_datapath::core::policy::parse_targets;

use crate::api::{Action, Direction, RuleSpec};

#[derive(Debug, Args)]
pub(in crate::cli) struct RuleFlags {
    /// Allow connections to these targets only; see `vxmesh policy allow --help`
    #[arg(long, value_name = "TARGET", value_parser = targets)]
    allow: Vec<String>,
    /// Refuse connections to these targets, such as `private`
    #[arg(long, value_name = "TARGET", value_parser = targets)]
    deny: Vec<String>,
    /// Accept incoming connections only from these sources
    #[arg(long, value_name = "TARGET", value_parser = targets)]
    allow_ingress: Vec<String>,
    /// Refuse incoming connections from these sources
    #[arg(long, value_name = "TARGET", value_parser = targets)]
    deny_ingress: Vec<String>,
}

impl RuleFlags {
    pub(in crate::cli) fn specs(self) -> Vec<RuleSpec> {
        let lists = [
            (Action::Allow, Direction::Egress, self.allow),
            (Action::Deny, Direction::Egress, self.deny),
            (Action::Allow, Direction::Ingress, self.allow_ingress),
            (Action::Deny, Direction::Ingress, self.deny_ingress),
        ];
        let mut specs = Vec::new();
        for (action, direction, targets) in lists {
            specs.extend(targets.into_iter().map(|target| RuleSpec::new(action, direction, target)));
        }
        specs
    }
}

/// Checks the form only. The daemon knows which words are names of containers.
pub(super) fn targets(list: &str) -> Result<String, String> {
    parse_targets(list).map(|_| list.to_owned())
}
