//! The traffic generator: threads inside the containers' namespaces.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`tcp`] | bulk streams |
//! | [`udp`] | paced datagrams, and their receivers |
//! | [`echo`] | request/response latency |
//! | [`many_pairs`] | the same between many containers at once |
//! | [`ping`] | latency beside a bulk stream |
//! | [`connect`] | TCP connection rate |
//! | [`dns`] | DNS queries |

pub(super) mod connect;
pub(super) mod dns;
pub(super) mod echo;
pub(super) mod many_pairs;
pub(super) mod ping;
pub(super) mod tcp;
pub(super) mod udp;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::host::sandbox::netns::Namespace;

/// Longer than anything takes on a path that works.
pub(super) const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A namespace that sends or receives a load: a container or an external host.
#[derive(Debug)]
pub(super) struct LoadEndpoint {
    pub(super) namespace: Namespace,
    pub(super) ip: IpAddr,
    /// The address that clients connect to: the container's, a virtual IP or a host's.
    pub(super) called: IpAddr,
    /// The port to listen on; 0 for an ephemeral one.
    pub(super) port: u16,
}

impl LoadEndpoint {
    /// A new namespace that will get this address.
    pub(super) fn new(ip: IpAddr) -> io::Result<LoadEndpoint> {
        Ok(LoadEndpoint { namespace: Namespace::new()?, ip, called: ip, port: 0 })
    }

    /// The address to bind a server to.
    fn at(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    /// Where clients reach a socket that is bound to `local`.
    fn called_at(&self, local: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.called, local.port())
    }
}

/// A UDP socket in a namespace that sends to one address.
pub(super) fn udp_client(from: &Namespace, to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = from.run_io(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.connect(to)?;
    Ok(socket)
}

/// Tells a measurement's threads to stop. Dropping it does so too.
#[derive(Debug, Default)]
struct LoadStopFlag(Arc<AtomicBool>);

impl LoadStopFlag {
    fn flag(&self) -> Arc<AtomicBool> {
        self.0.clone()
    }

    fn raise(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Drop for LoadStopFlag {
    fn drop(&mut self) {
        self.raise();
    }
}
