//! The state of one client connection of the proxy.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::containers::Containers;
use super::dockerd::Dockerd;

/// A connected client, until its connection ends. An upgraded connection counts too.
pub(super) struct Client {
    pub(super) dockerd: Arc<Dockerd>,
    pub(super) containers: Arc<Containers>,
    pub(super) socket: OwnedFd,
    pub(super) _place: OwnedSemaphorePermit,
}
