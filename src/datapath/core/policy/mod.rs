//! Policy: which connections a container may begin, and which it may accept.
//!
//! A *rule* allows or denies a *target* to a *subject*. An endpoint obeys the rules of four kinds of subjects: itself,
//! its service, its network, and each of its labels. In each direction, deny beats allow, and the first allow closes
//! all else. Both directions are judged on the endpoint's own host.
//!
//! | file | contents |
//! | --- | --- |
//! | `target`, `parse` | peers and ports, and how people write them |
//! | `presets` | lists of targets with a name, such as `@pypi` |
//! | `rule`, `action` | subjects, rules and their ids |
//! | `labels` | the labels of endpoints |
//! | `tag` | hashes of names and labels, by which rules find other containers |
//! | `verdict` | a new connection, and the decision about it |
//! | `scope` | `internet`, `private` and the other keywords |
//! | `lan` | the host's own LAN, which is `private` also by its global IPv6 addresses |
//! | `rule_set` | the rules of one subject, indexed. All its endpoints share them |
//! | `dry_run`, `matches` | the rules that match a connection, with and without those in a dry run |
//! | `endpoint` | the rule sets of one endpoint, and its verdicts |
//! | `other_family` | the clients that may reach an endpoint by an address family that it lacks |
//! | `refused_clients` | the outside clients whom ingress rules refuse, as ranges for the kernel's firewall |
//!
//! `controlplane::node::rules` keeps rules in the cluster's entries, and `controlplane::tables::policy` puts them into
//! the plan.

mod action;
mod dry_run;
mod endpoint;
mod labels;
mod lan;
mod matches;
mod other_family;
mod parse;
mod presets;
mod refused_clients;
mod rule;
mod rule_set;
mod scope;
mod tag;
mod target;
#[cfg(test)]
mod tests;
mod verdict;

pub use self::action::Action;
pub use self::endpoint::{EndpointPolicy, HTTP_PORT, HTTPS_PORT, Neighborhood, PeerPlace};
pub use self::labels::{Labels, MAX_ENDPOINT_LABEL_BYTES, MAX_ENDPOINT_LABELS, check_labels};
pub use self::lan::LanSubnets;
pub use self::other_family::OtherFamilyClients;
pub use self::parse::{WrittenTarget, parse_rule_targets, parse_targets};
pub use self::presets::PRESETS;
pub use self::refused_clients::{PortClass, RefusedClients, refused_clients};
pub use self::rule::{Direction, Rule, RuleId, RuleSpec, Subject};
pub use self::rule_set::RuleSet;
pub use self::tag::PeerTag;
pub use self::target::{ANY_PUBLIC_ADDRESS, HOST_WORD, Peer, Ports, Target, is_public};
pub use self::verdict::{Attempt, PolicyVerdict, RefusalCause};
