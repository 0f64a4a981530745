//! What the process must open, or inherit from its predecessor, before it drops its privileges.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use super::handover_socket::{HandoverSocket, invalid_handover};
use super::link::DaemonLink;
use super::namespace::{self, InnerSockets};
use super::process::EdgeUser;
use crate::core::edge::handover::{HANDOVER_READY, HandoverItem};

pub(super) struct PrivilegedResources {
    /// The socket at which daemons connect.
    pub(super) daemons: OwnedFd,
    pub(super) namespace: File,
    pub(super) inside: Vec<InnerSockets>,
    /// The next ingress flow id, if the old process has passed it.
    pub(super) next: Option<u32>,
}

impl PrivilegedResources {
    pub(super) fn open(socket: &Path, user: EdgeUser) -> io::Result<PrivilegedResources> {
        let daemons = DaemonLink::open(socket)?;
        let (namespace, inside) = namespace::open(user)?;
        Ok(PrivilegedResources { daemons, namespace, inside, next: None })
    }

    /// Inherits the sockets and the namespace of the old process.
    pub(super) fn take_over(handover: &mut HandoverSocket, user: EdgeUser) -> io::Result<PrivilegedResources> {
        handover.send_word(HANDOVER_READY)?;
        let (item, descriptors) = handover.recv_item()?;
        let mut descriptors = descriptors.into_iter();
        let (HandoverItem::Process { next }, Some(namespace), Some(daemons)) =
            (item, descriptors.next(), descriptors.next())
        else {
            return Err(invalid_handover());
        };
        let sockets = std::iter::from_fn(|| Some([descriptors.next()?, descriptors.next()?]));
        let sockets = sockets.collect();
        let (namespace, inside) = namespace::enter(namespace.into(), sockets, user)?;
        Ok(PrivilegedResources { daemons, namespace, inside, next: Some(next) })
    }
}
