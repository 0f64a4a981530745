//! One command of a manifest.

use super::rule_rounds::SubjectChange;
use crate::core::node::{NetworkUpdate, ServiceUpdateDetails};
use crate::core::policy::RuleSpec;
use crate::core::tables::{Id, NewNetwork, ServiceCreateDetails};

/// An ordinary command. Only objects that exist already are named by their ids: a rehearsal makes other ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManifestStep {
    /// With its rules, so that no container starts there before them.
    CreateNetwork(NewNetwork, Vec<RuleSpec>),
    UpdateNetwork(Id, NetworkUpdate),
    RemoveNetwork(Id),
    CreateService(ServiceCreateDetails),
    UpdateService(Id, ServiceUpdateDetails),
    RemoveService(Id),
    /// As one transaction.
    ChangeRules(Vec<SubjectChange>),
}
