//! `--host-port` and `--publish`: listens at one localhost, and copies to the other. The switch keeps loopback closed.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::relay::{self, LOCALHOST, Relays};
use super::relayed_connection::{CommandRole, RelayedConnection};
use crate::host::sandbox::netns::Namespace;

/// Each port takes two sockets, and one poll(2) waits for all of them.
const MAX_FORWARDED_PORTS: usize = 4096;
/// With up to this many listeners, the usual limit of 1,024 descriptors leaves enough for connections.
const LISTENERS_WITHIN_LIMIT: usize = 128;

/// Reads `8000` or `8000-8100`.
pub(super) fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err("use a port from 1 to 65535, or a range with the lower port first, such as 8000-8100".to_owned()),
    }
}

#[derive(Debug)]
pub(super) struct ForwardedPorts {
    /// The host's ports that the command reaches.
    pub(super) of_host: BTreeSet<u16>,
    /// The command's ports that the host reaches.
    pub(super) published: BTreeSet<u16>,
    listeners_on_host: Vec<TcpListener>,
}

impl ForwardedPorts {
    /// Call this outside of the user namespace, where root may still bind the host's ports below 1024.
    pub(super) fn bind(of_host: BTreeSet<u16>, published: BTreeSet<u16>) -> anyhow::Result<ForwardedPorts> {
        if let Some(port) = of_host.intersection(&published).next() {
            bail!("port {port} would create a loop: pass it to either --publish or --host-port, not both");
        }
        let count = of_host.len() + published.len();
        ensure!(
            count <= MAX_FORWARDED_PORTS,
            "cannot forward {count} localhost ports: the maximum is {MAX_FORWARDED_PORTS}"
        );
        make_room_for(count * LOCALHOST.len())?;

        let mut listeners_on_host = Vec::new();
        for &port in &published {
            listeners_on_host.extend(listen(port).map_err(|error| unpublished(port, &error))?);
        }
        Ok(ForwardedPorts { of_host, published, listeners_on_host })
    }

    pub(super) fn serve(&mut self, namespace: &Namespace, relays: &mut Relays) -> anyhow::Result<()> {
        if self.of_host.is_empty() && self.published.is_empty() {
            return Ok(());
        }

        let on_host = std::mem::take(&mut self.listeners_on_host);
        let inside = namespace.run_io(|| {
            relays.serve(on_host, CommandRole::Server, Arc::new(forward))?;
            self.of_host.iter().map(|port| listen(*port)).collect::<io::Result<Vec<_>>>()
        });
        let inside = inside.context("cannot listen on the --host-port ports")?;
        Ok(relays.serve(inside.into_iter().flatten().collect(), CommandRole::Client, Arc::new(forward))?)
    }
}

/// The command inherits the limit, so it rises only for a long range.
fn make_room_for(listeners: usize) -> anyhow::Result<()> {
    if listeners <= LISTENERS_WITHIN_LIMIT {
        return Ok(());
    }
    let Rlimit { current: Some(current), maximum } = getrlimit(Resource::Nofile) else { return Ok(()) };
    let raised = (current + listeners as u64).min(maximum.unwrap_or(u64::MAX));
    setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum }).context("cannot raise the open file limit")
}

fn listen(port: u16) -> io::Result<Vec<TcpListener>> {
    let [v4, v6] = LOCALHOST.map(|ip| TcpListener::bind((ip, port)));
    match v6 {
        // The host has no IPv6. A port that is taken there is an error, since browsers try ::1 first.
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)) => Ok(vec![v4?]),
        v6 => Ok(vec![v4?, v6?]),
    }
}

fn unpublished(port: u16, error: &io::Error) -> anyhow::Error {
    match error.kind() {
        ErrorKind::AddrInUse => {
            anyhow!("port {port} for --publish is in use: stop the server that uses it, or choose another port")
        }
        ErrorKind::PermissionDenied => anyhow!("port {port} for --publish needs root: choose port 1024 or higher"),
        _ => anyhow!("cannot listen on port {port} for --publish: {error}"),
    }
}

/// Connects a client to the same port of the calling thread's localhost.
fn forward(connection: &RelayedConnection) -> io::Result<()> {
    let client = &connection.client;
    let port = client.local_addr()?.port();
    let server = connection.set_server(TcpStream::connect(&LOCALHOST.map(|ip| SocketAddr::new(ip, port))[..])?);
    server.set_nodelay(true)?;
    relay::both_ways(client, server, || relay::copy(client, server), || relay::copy(server, client))
}
