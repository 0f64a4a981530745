//! Follows a hidden peer to a new address while its old one still answers, as when a laptop on Wi-Fi gets a cable
//! (connection migration, RFC 9000 section 9).
//!
//! The peer announces its move in its echoes. It cannot name the new address, which only its NAT knows, and the source
//! of an announcement proves nothing: a stranger's copy may have been faster. But a stranger cannot hold the original
//! back, which then arrives as a replay. So an address gets a challenge only after a time in which
//!
//! * the peer's echoes have come from there, and so have its replies to fresh echoes of this host,
//! * none has come from another address, and
//! * no datagram of the link has arrived twice.
//!
//! The reply to the challenge moves the path. A stranger who sends copies can only keep the link on its old path, and
//! only while that answers.

use std::net::SocketAddr;
use std::time::Duration;

use crate::core::Now;

/// The time that an original has to catch up with a stranger's copy.
const ANNOUNCED_MOVE_DELAY: Duration = Duration::from_secs(1);
/// The same without an announcement. A host does not notice that a router further out has taken another line.
const UNANNOUNCED_MOVE_DELAY: Duration = Duration::from_secs(5);
/// A stranger can collect echoes whose originals were lost, and play them later. Replies expire.
const REPLIES_TO_FOLLOW: u8 = 2;

/// The arrival of an echo or a reply on a direct path.
#[derive(Clone, Copy)]
pub(super) struct EchoArrival {
    pub(super) at: Now,
    pub(super) source: SocketAddr,
    /// The link's count of datagrams that were dropped as replays.
    pub(super) replays: u64,
}

/// An address to which the peer seems to have moved.
struct NewAddress {
    first: EchoArrival,
    replies: u8,
    /// Whether it may get a challenge.
    is_credible: bool,
}

impl NewAddress {
    fn agrees_with(&self, arrival: EchoArrival) -> bool {
        self.first.source == arrival.source && self.first.replays == arrival.replays
    }
}

/// The evidence that a peer has left the address of the present path.
#[derive(Default)]
pub(super) struct PeerMigration {
    /// It outlasts the announcements, since a duplicate or a lost challenge may delay the move.
    pub(super) is_announced: bool,
    new_address: Option<NewAddress>,
}

impl PeerMigration {
    /// Records an echo from another address than that of the present path.
    pub(super) fn record_echo(&mut self, arrival: EchoArrival) {
        let delay = if self.is_announced { ANNOUNCED_MOVE_DELAY } else { UNANNOUNCED_MOVE_DELAY };
        match &mut self.new_address {
            Some(address) if address.agrees_with(arrival) => {
                address.is_credible = address.replies >= REPLIES_TO_FOLLOW && arrival.at >= address.first.at + delay;
            }
            _ => self.new_address = Some(NewAddress { first: arrival, replies: 0, is_credible: false }),
        }
    }

    /// Records the reply to a pending echo, from any address.
    pub(super) fn record_reply(&mut self, arrival: EchoArrival) {
        match &mut self.new_address {
            Some(address) if address.agrees_with(arrival) => address.replies = address.replies.saturating_add(1),
            _ => self.new_address = None,
        }
    }

    pub(super) fn has_moved_to(&self, address: SocketAddr) -> bool {
        self.new_address.as_ref().is_some_and(|new| new.is_credible && new.first.source == address)
    }
}
