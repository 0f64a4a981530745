//! What the process must open, or inherit from its predecessor, before it drops its privileges.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use super::handover_socket::{Line, wrong};
use super::inside::{self, Inside};
use super::link::Link;
use super::process::Identity;
use crate::core::edge::handover::{HANDOVER_READY, HandoverItem};

pub(super) struct Place {
    /// The socket at which daemons connect.
    pub(super) daemons: OwnedFd,
    pub(super) namespace: File,
    pub(super) inside: Vec<Inside>,
    /// The next ingress flow id, if the old process has passed it.
    pub(super) next: Option<u32>,
}

impl Place {
    pub(super) fn open(socket: &Path, user: Identity) -> io::Result<Place> {
        let daemons = Link::open(socket)?;
        let (namespace, inside) = inside::open(user)?;
        Ok(Place { daemons, namespace, inside, next: None })
    }

    /// Inherits the sockets and the namespace of the old process.
    pub(super) fn take_over(line: &mut Line, user: Identity) -> io::Result<Place> {
        line.say(HANDOVER_READY)?;
        let (item, descriptors) = line.take()?;
        let mut descriptors = descriptors.into_iter();
        let (HandoverItem::Process { next }, Some(namespace), Some(daemons)) =
            (item, descriptors.next(), descriptors.next())
        else {
            return Err(wrong());
        };
        let sockets = std::iter::from_fn(|| Some([descriptors.next()?, descriptors.next()?]));
        let sockets = sockets.collect();
        let (namespace, inside) = inside::enter(namespace.into(), sockets, user)?;
        Ok(Place { daemons, namespace, inside, next: Some(next) })
    }
}
