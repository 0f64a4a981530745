//! A new connection, and the decision about it.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use super::rule::{Direction, RuleId};
use crate::wire::mac::Mac;

/// The first packet of a connection, as an endpoint sees it.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub direction: Direction,
    /// The other end's address.
    pub peer: IpAddr,
    /// The other end's MAC in the frame.
    pub mac: Option<Mac>,
    /// The number in the IP header.
    pub protocol: u8,
    /// The server's port; 0 for a protocol without ports.
    pub port: u16,
    /// The names for which our resolver has given `peer` to this endpoint, in lower case and without a trailing dot.
    pub names: &'a [Arc<str>],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PolicyVerdict {
    /// `None` if no rule closes it.
    Allow(Option<RuleId>),
    /// Only a name opens it, so on port 443 the TLS server name must be checked.
    AllowByName(RuleId),
    /// It passes, but rules in a dry run would refuse it.
    WouldRefuse(RefusalCause),
    Refuse(RefusalCause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RefusalCause {
    Denied(RuleId),
    /// The endpoint has allow rules, and none of them matches.
    NotAllowed,
    /// DNS or DNS over TLS to the outside, which only a rule that names the port allows.
    ForeignResolver,
    /// The endpoint has rules that this host does not know yet.
    Pending,
    /// A rule denies a name on this port, and nothing shows that the connection is for another name.
    Unnamed,
}

impl PolicyVerdict {
    pub fn passes(self) -> bool {
        !matches!(self, PolicyVerdict::Refuse(_))
    }

    /// Why it is refused, or would be without a dry run.
    pub fn refusal(self) -> Option<RefusalCause> {
        match self {
            PolicyVerdict::Allow(_) | PolicyVerdict::AllowByName(_) => None,
            PolicyVerdict::WouldRefuse(cause) | PolicyVerdict::Refuse(cause) => Some(cause),
        }
    }

    /// The rule that has decided.
    pub fn rule(self) -> Option<RuleId> {
        match self {
            PolicyVerdict::Allow(rule) => rule,
            PolicyVerdict::AllowByName(rule) => Some(rule),
            PolicyVerdict::WouldRefuse(cause) | PolicyVerdict::Refuse(cause) => cause.rule(),
        }
    }
}

impl RefusalCause {
    pub(crate) fn rule(self) -> Option<RuleId> {
        if let RefusalCause::Denied(rule) = self { Some(rule) } else { None }
    }
}

impl fmt::Display for RefusalCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RefusalCause::Denied(rule) => write!(f, "rule {rule} denies it"),
            RefusalCause::NotAllowed => f.write_str("no rule allows it"),
            RefusalCause::ForeignResolver => f.write_str("other DNS resolvers need a rule that specifies their port"),
            RefusalCause::Pending => f.write_str("the rules have not reached this host yet"),
            RefusalCause::Unnamed => f.write_str(
                "a rule denies a domain on this port, and vxmesh cannot tell which domain this connection is for",
            ),
        }
    }
}
