//! Why a container's policy refuses a connection, and what the daemon and the resolver tell each other about it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::core::plan::PortId;
use crate::core::policy::{Direction, RefusalCause, RuleId};
use crate::core::stats::drops::DropReason;

/// A refusal by a container's policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Denial {
    pub cause: DenialCause,
    pub direction: Direction,
    /// The packets pass, and the refusal is only reported.
    pub dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DenialCause {
    Rule(RefusalCause),
    /// The TLS server name or HTTP host is not one that has opened the address.
    ServerName,
    /// A name would allow it, but the resolver gave the address too long ago.
    AnswerExpired,
    /// A broadcast or multicast, which would also reach containers that a rule denies.
    Flood,
    /// Rules cannot tell where the frame ends up: it is not IP, hides its ports, or has another endpoint's MAC.
    Opaque,
    /// The connection would need a record, and there is no room.
    TableFull,
}

impl Denial {
    /// The `deny` rule that has matched.
    pub fn rule(&self) -> Option<RuleId> {
        match self.cause {
            DenialCause::Rule(cause) => cause.rule(),
            _ => None,
        }
    }

    /// Whether the packets only wait for rules. Their connection stays, and their sender gets no error.
    pub(super) fn is_pending(&self) -> bool {
        self.cause == DenialCause::Rule(RefusalCause::Pending)
    }

    pub(super) fn drop_reason(&self) -> DropReason {
        match self.cause {
            DenialCause::Rule(RefusalCause::Pending) => DropReason::PolicyPending,
            DenialCause::TableFull => DropReason::PolicyFull,
            _ => DropReason::Policy,
        }
    }
}

/// A refusal for the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeniedAttempt {
    pub port: PortId,
    pub denial: Denial,
    /// The IP protocol number, the peer's address and the server's port. `None` for a DNS query.
    pub connection: Option<(u8, SocketAddr)>,
    /// The name that was asked for, in DNS, TLS or HTTP. It comes from the container.
    pub name: Option<Arc<str>>,
    /// Whether the connection was running.
    pub was_open: bool,
}

/// What the resolver has done with a container's query.
#[derive(Clone, Debug)]
pub(crate) enum ResolverOutcome {
    Answered {
        addresses: Vec<IpAddr>,
        ttl: Duration,
    },
    Refused {
        cause: RefusalCause,
        dry_run: bool,
    },
    /// The container's C library finds the name under this alias too, by a search domain or in /etc/hosts.
    Aliased(Box<str>),
}
