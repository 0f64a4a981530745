//! `--host-port`: listens at the command's localhost, and copies to the host's. The switch keeps loopback closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use socket2::SockRef;

use super::child::block_signals;
use crate::host::netns::Namespace;

const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// At each listener. A connection takes two threads, and two of the usual 1,024 descriptors.
const MAX_HOST_CONNECTIONS: usize = 400;
/// After accept(2) has found no free descriptor.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct HostPorts {
    /// Each listener has a reference, and each connection.
    senders: Arc<()>,
    listeners: usize,
}

impl HostPorts {
    pub(super) fn listen(namespace: &Namespace, ports: &[u16]) -> anyhow::Result<HostPorts> {
        let mut all = HostPorts { senders: Arc::default(), listeners: 0 };
        for (_, &port) in ports.iter().enumerate().filter(|(at, port)| !ports[..*at].contains(port)) {
            let [v4, v6] = namespace.run_io(|| Ok(LOCALHOST.map(|ip| TcpListener::bind((ip, port)))))?;
            // The kernel may have no IPv6.
            for listener in [v4.with_context(|| format!("cannot listen at port {port}"))?].into_iter().chain(v6) {
                let senders = all.senders.clone();
                thread::Builder::new().spawn(move || serve(&listener, port, &senders))?;
                all.listeners += 1;
            }
        }
        Ok(all)
    }

    /// Whether a connection has not ended yet.
    pub(super) fn is_sending(&self) -> bool {
        Arc::strong_count(&self.senders) > 1 + self.listeners
    }
}

fn serve(listener: &TcpListener, port: u16, senders: &Arc<()>) {
    _ = block_signals();
    let connections = Arc::new(());
    for client in listener.incoming() {
        let Ok(client) = client else {
            thread::sleep(ACCEPT_RETRY_INTERVAL);
            continue;
        };
        if Arc::strong_count(&connections) > MAX_HOST_CONNECTIONS {
            reset(&client);
            continue;
        }
        let (sender, connection) = (senders.clone(), connections.clone());
        _ = thread::Builder::new().spawn(move || {
            relay(&client, port).unwrap_or_else(|_| reset(&client));
            drop((sender, connection));
        });
    }
}

fn relay(client: &TcpStream, port: u16) -> io::Result<()> {
    let server = TcpStream::connect(&LOCALHOST.map(|ip| SocketAddr::new(ip, port))[..])?;
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let copied = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
        // After an error, the other direction must end too.
        _ = to.shutdown(if copied.is_ok() { Shutdown::Write } else { Shutdown::Both });
    };
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || copy(&server, client))?;
        copy(client, &server);
        Ok(())
    })
}

/// Makes the close a reset, so that the client does not take it for an empty answer.
fn reset(client: &TcpStream) {
    _ = SockRef::from(client).set_linger(Some(Duration::ZERO));
}
