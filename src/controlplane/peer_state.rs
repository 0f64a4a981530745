//! The verdict on another node, and the rule that chooses between containers on several nodes.

use vxmesh_datapath::core::plan::HostOutage;

/// Whether a node's containers will answer this host's clients, the best first.
/// [`NodeState::peer_state`](crate::node::NodeState::peer_state) decides it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerState {
    Sound,
    /// This daemon has just started, and takes the node for sound before the failure detector has seen it.
    Presumed,
    /// It answers, but its path loses many frames.
    Lossy,
    /// This daemon has just started, and the node is late with its first answer.
    Unheard,
    /// Down, but it may only have stalled. New flows go to a replica, and established ones wait.
    Doubted(PeerFault),
    /// Down for longer than a stall, or by heavy loss, so UDP sessions go to a replica too. Clients without one wait.
    Failed(PeerFault),
    /// Down for so long that clients are refused.
    Lost(PeerFault),
}

/// Why a node is down for this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerFault {
    /// Handshakes fail, which affects only encrypted networks.
    NoSession,
    /// Handshakes fail with a node to which all frames are sealed.
    NoSessionAtAll,
    /// The VXLAN port is blocked in one direction, or both.
    PathClosed,
    /// The failure detector gets no answer.
    Silent,
}

impl PeerState {
    /// See [`PeerState::is_gone`].
    pub(crate) const GONE: PeerState = PeerState::Lost(PeerFault::Silent);

    /// The rule among replicas: new clients go to those whose hosts have the lowest number. It must never choose
    /// between things that only share a name or a port.
    pub(crate) fn preference(self) -> u8 {
        match self {
            PeerState::Sound | PeerState::Presumed | PeerState::Lossy => 0,
            // Replicas are interchangeable, so a restart need not risk clients on a host that may be long dead.
            PeerState::Unheard => 1,
            PeerState::Doubted(_) | PeerState::Failed(_) => 2,
            PeerState::Lost(_) => 3,
        }
    }

    /// Whether a container leaves its new clients to a replica whose host is in the state `rival`.
    pub(crate) fn yields_to(self, rival: PeerState) -> bool {
        self.preference() > rival.preference()
    }

    /// The state as far as it concerns the node's containers on a network.
    pub fn on_network(self, is_encrypted: bool) -> PeerState {
        let is_unaffected = self.fault() == Some(PeerFault::NoSession) && !is_encrypted;
        if self == PeerState::Presumed || is_unaffected { PeerState::Sound } else { self }
    }

    pub fn fault(self) -> Option<PeerFault> {
        match self {
            PeerState::Doubted(fault) | PeerState::Failed(fault) | PeerState::Lost(fault) => Some(fault),
            _ => None,
        }
    }

    pub fn is_down(self) -> bool {
        self.fault().is_some()
    }

    /// Whether the node has been down for longer than a stall.
    pub fn has_failed(self) -> bool {
        matches!(self, PeerState::Failed(_) | PeerState::Lost(_))
    }

    /// The state for a choice that ends established connections, which a stall must not do.
    pub(crate) fn ignoring_stalls(self) -> PeerState {
        if self.has_failed() { self } else { PeerState::Sound }
    }

    /// What the data plane needs to know of the state.
    pub(crate) fn outage(self) -> Option<HostOutage> {
        match self {
            PeerState::Sound | PeerState::Presumed | PeerState::Lossy => None,
            PeerState::Unheard | PeerState::Doubted(_) => Some(HostOutage::Stalled),
            PeerState::Failed(_) | PeerState::Lost(_) => Some(HostOutage::Failed),
        }
    }

    pub fn is_lost(self) -> bool {
        matches!(self, PeerState::Lost(_))
    }

    /// Whether the node's containers have no addresses in DNS. Behind a closed port, they are known to run.
    pub(crate) fn is_gone(self) -> bool {
        self == PeerState::GONE
    }
}

/// Splits candidates into those that count, and those that yield to one of them. Both keep their order. `state_of` is
/// `None` for a candidate without a container: it neither yields nor makes others yield.
pub(crate) fn split_yielding<T>(candidates: Vec<T>, state_of: impl Fn(&T) -> Option<PeerState>) -> (Vec<T>, Vec<T>) {
    let best = candidates.iter().filter_map(&state_of).min();
    candidates.into_iter().partition(|it| state_of(it).zip(best).is_none_or(|(state, best)| !state.yields_to(best)))
}
