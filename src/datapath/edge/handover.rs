//! Handover at an upgrade: the old edge process passes all sockets and flows to a new one. The format is in
//! [`crate::core::edge::handover`].
//!
//! SCM_RIGHTS duplicates descriptors, so the old process can continue if the new one fails.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use super::handover_socket::{HandoverSocket, invalid_handover};
use super::state::EdgeState;
use crate::core::edge::handover::{HANDOVER_READY, HANDOVER_TAKEN, HandoverItem};
use crate::core::edge::inspector::NameInspector;

impl EdgeState {
    /// Gives everything to the new process. Returns `false` if this process has to continue.
    pub(super) fn hand_over(&mut self, next: OwnedFd) -> bool {
        self.shared.link.hang_up();
        let given = HandoverSocket::new(next).and_then(|mut handover| {
            handover.expect_word(HANDOVER_READY)?;
            self.give(&handover)?;
            handover.wait_taken()
        });
        if let Err(e) = &given {
            tracing::warn!("the old edge process is still running, because the new one did not take over: {e}");
        }
        given.is_ok()
    }

    fn give(&self, handover: &HandoverSocket) -> io::Result<()> {
        let link = &self.shared.link;
        let inside = self.inside.iter();
        let sockets = inside.flat_map(|i| [i.listener.as_fd(), i.datagrams.as_fd()]);
        let own = [link.namespace.as_fd(), link.listener.as_fd()];
        let descriptors: Vec<_> = own.into_iter().chain(sockets).collect();
        handover.send_item(&HandoverItem::Process { next: self.shared.flow_ids.next() }, &descriptors)?;
        self.listeners.give(handover)?;
        self.datagrams.give(handover, self.shared.now)?;
        self.tcp.give(handover, self.shared.now)?;
        handover.send_item(&HandoverItem::End, &[])
    }

    /// Takes over everything from the old process. The old process then ends.
    pub(super) fn take_over(&mut self, handover: &mut HandoverSocket) -> io::Result<()> {
        loop {
            let (item, descriptors) = handover.recv_item()?;
            if item == HandoverItem::End {
                return handover.send_word(HANDOVER_TAKEN);
            }
            self.take(item, descriptors).ok_or_else(invalid_handover)?;
        }
    }

    /// Adopts one listener, socket or connection that the old edge process hands over in an upgrade, with the
    /// `descriptors` that came with it. `None` if that fails.
    fn take(&mut self, item: HandoverItem, descriptors: Vec<OwnedFd>) -> Option<()> {
        let shared = &mut self.shared;
        let mut descriptors = descriptors.into_iter();
        match item {
            HandoverItem::Listener { listener, v6 } => {
                self.listeners.open(listener, descriptors.next()?, v6, shared);
            }

            // A UDP socket that faces the outside. The flows that use it come later, as `Datagrams`.
            HandoverItem::Port { port, owner, v6 } => {
                self.datagrams.ports.take(port, descriptors.next()?, owner, v6, shared)?;
            }
            HandoverItem::Datagrams(flows) => {
                for flow in flows {
                    self.datagrams.take(flow, shared);
                }
            }

            HandoverItem::Connection(connection) => {
                self.tcp.take_over(*connection, None, &mut descriptors, shared)?;
            }
            // The connection waits for the verdict on its TLS server name, so none of its bytes may pass yet.
            HandoverItem::HeldConnection(connection) => {
                self.tcp.take_over(*connection, Some((NameInspector::tls(), 0)), &mut descriptors, shared)?;
            }
            // Later bytes may still have a server name. The next `allowance` bytes have been inspected already.
            HandoverItem::InspectedConnection { connection, inspector, allowance } => {
                self.tcp.take_over(*connection, Some((inspector, allowance)), &mut descriptors, shared)?;
            }

            // These begin and end a handover, and are invalid in between.
            HandoverItem::Process { .. } | HandoverItem::End => return None,
        }
        Some(())
    }
}
