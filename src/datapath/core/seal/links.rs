//! Sends handshakes and messages on a path: directly, or inside the link with a relay.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use super::message::LinkMessage;
use super::path::LinkPath;
use super::peer::PeerSessions;
use crate::core::Now;
use crate::core::collections::map::SeededMap;

/// Most datagrams that wait to be sent.
const MAX_SEAL_OUTPUT_QUEUE: usize = 1_024;

/// A datagram to send from the VXLAN port itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealDatagram {
    pub to: SocketAddr,
    /// The UDP payload.
    pub bytes: Vec<u8>,
    pub mode: SendMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendMode {
    /// Fragment it if the path needs that, and count a failure as a drop.
    Deliver,
    /// It tests a path or a size, so it is never fragmented, and may fail.
    Trial,
    /// A trial with this TTL, which only opens this host's router.
    Opening(u8),
}

/// A host's links, and its queue of datagrams.
pub(super) struct Links<'a> {
    pub(super) all: &'a mut [PeerSessions],
    pub(super) by_vtep: &'a SeededMap<IpAddr, usize>,
    pub(super) output: &'a mut VecDeque<SealDatagram>,
}

impl Links<'_> {
    /// Queues a datagram. With a full queue or without a session with the relay, it is lost, as any datagram may be.
    pub(super) fn send(&mut self, now: Now, path: LinkPath, bytes: Vec<u8>, mode: SendMode) {
        let datagram = match path {
            LinkPath::Direct(to) => Some(SealDatagram { to, bytes, mode }),
            LinkPath::Relayed { relay, peer } => self.by_vtep.get(&relay).and_then(|at| {
                let relay = &mut self.all[*at];
                let bytes = relay.seal_message(now, &LinkMessage::ToRelay { to: peer, datagram: &bytes })?;
                Some(SealDatagram { to: relay.route().to, bytes, mode })
            }),
        };
        if self.output.len() < MAX_SEAL_OUTPUT_QUEUE {
            self.output.extend(datagram);
        }
    }

    /// Sends a message to the peer at this position, if there is a session.
    pub(super) fn tell(&mut self, now: Now, (at, path): (usize, LinkPath), message: &LinkMessage<'_>, mode: SendMode) {
        if let Some(bytes) = self.all[at].seal_message(now, message) {
            self.send(now, path, bytes, mode);
        }
    }
}
