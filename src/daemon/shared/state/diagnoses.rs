//! Why this host and another member do not reach each other. `cluster::diagnose` finds out, and `status` tells.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_datapath::core::Now;

/// What is wrong between this host and a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::daemon) enum UnreachableCause {
    /// Control traffic passes, and the data ports are not known to differ.
    None,
    /// No sign of life. Only such a member may be lost for good.
    NoAnswer,
    /// No member answers, and the route to this one leaves by that interface instead of the default route's.
    OtherInterface(String),
    /// The two hosts advertise addresses of different families.
    OtherFamily,
    /// The member connects from this address, but does not answer at the advertised one.
    CallsFrom(IpAddr),
    /// The member gets this host's connections from this address, but no answer at the advertised one.
    NoCallBack(IpAddr),
    /// The member sees this host's `local` address as another one than the advertised.
    Translated { local: IpAddr, seen: IpAddr },
    /// TCP passes, and UDP to the gossip port does not, in at least one direction.
    GossipBlocked,
    /// One of the two is hidden. Requests pass, and the datagrams of their link do not.
    LinkBlocked,
    /// The member is hidden and calls this host, but its relays have no connection to it.
    NotParked,
    /// The member has this `--data-port`, and this host another.
    OtherDataPort(u16),
    /// The member's daemon refuses requests: it is starting, or was removed.
    Refuses,
    /// The member says that this host was removed.
    Disowns,
}

/// The result of one round of tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::daemon) struct PeerDiagnosis {
    pub(in crate::daemon) cause: UnreachableCause,
    /// When the tests began.
    pub(in crate::daemon) at: Now,
    /// The start of the member's daemon, as in its entry. Its options are the same until the next one.
    pub(in crate::daemon) start: u64,
}

/// What is known about each member.
#[derive(Debug, Default)]
pub(in crate::daemon) struct PeerDiagnoses {
    pub(in crate::daemon) latest: BTreeMap<NodeId, PeerDiagnosis>,
    /// The relays at which this hidden host parks connections, and how the last attempt at each has ended.
    pub(in crate::daemon) relays: BTreeMap<NodeId, Result<(), String>>,
    /// The source address and the time of each member's last request.
    pub(in crate::daemon) last_requests: BTreeMap<NodeId, (IpAddr, Now)>,
}
