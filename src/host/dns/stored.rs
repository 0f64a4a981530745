//! A sandbox's DNS sockets in the fd store, where queries wait while the daemon restarts.

use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use vxmesh_controlplane::node::NamespaceId;
use vxmesh_datapath::sys::fd_passing::SharedFd;

use crate::host::process::fd_store::{DnsFd, FdKey, FdStore};

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredSockets<'a> {
    pub(super) store: &'a FdStore,
    pub(super) sandbox: NamespaceId,
}

impl StoredSockets<'_> {
    pub(super) fn claim(self, descriptor: DnsFd) -> Option<OwnedFd> {
        self.store.claim(FdKey::dns(self.sandbox, descriptor))
    }

    /// Whether the previous daemon has left sockets that get the queries without a firewall rule.
    pub(super) fn has_resolver_sockets(self) -> bool {
        self.store.has_inherited(FdKey::dns(self.sandbox, DnsFd::Udp))
    }

    /// Takes both sockets of the previous daemon, or neither.
    pub(super) fn claim_pair(self, udp: DnsFd, tcp: DnsFd) -> Option<(UdpSocket, TcpListener)> {
        let (udp, tcp) = self.claim(udp).zip(self.claim(tcp))?;
        Some((udp.into(), tcp.into()))
    }

    pub(super) fn keep(self, descriptors: &[(DnsFd, SharedFd)]) {
        let keyed: Vec<_> =
            descriptors.iter().map(|(kind, fd)| (FdKey::dns(self.sandbox, *kind), fd.clone())).collect();
        self.store.keep(&keyed);
    }

    pub(super) fn release(self) {
        self.store.release(&DnsFd::ALL.map(|descriptor| FdKey::dns(self.sandbox, descriptor)));
    }
}
