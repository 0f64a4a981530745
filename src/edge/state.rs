//! The state of the edge process, on which `run`, `orders` and `handover` work.

use std::os::fd::OwnedFd;

use mio::Poll;

use super::datagrams::Datagrams;
use super::inbox::Inbox;
use super::inside::Inside;
use super::listeners::Listeners;
use super::ping::Pings;
use super::shared::{Shared, Source};
use super::tcp::Tcp;

#[derive(Debug)]
pub(super) struct Edge {
    pub(super) poll: Poll,
    pub(super) inside: Vec<Inside>,
    pub(super) tcp: Tcp,
    pub(super) listeners: Listeners,
    pub(super) datagrams: Datagrams,
    pub(super) inbox: Inbox,
    pub(super) pings: Pings,
    pub(super) shared: Shared,
    /// Set by `EdgeOrder::Stop`.
    pub(super) stopped: bool,
    /// A socket to the new process, which takes over.
    pub(super) next: Option<OwnedFd>,
    /// Sockets that had more datagrams than one turn allows.
    pub(super) full: Vec<Source>,
}
