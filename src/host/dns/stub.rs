//! Looks a name up from inside a container, at the resolvers of its own resolv.conf.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use vxmesh_controlplane::dns::CLUSTER_DOMAIN;
use vxmesh_controlplane::dns::stub::{self, STUB_PAYLOAD_LEN, StubConfig, StubReply};

use super::address::RESOLVER_PORT;
use crate::host::helper::protocol::SystemFile;
use crate::host::privsep::system_files;

/// For all names and resolvers together. The C libraries wait as long for one resolver.
const STUB_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a lookup.
#[derive(Clone, Debug, Default)]
pub(crate) struct StubLookup {
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the resolver has more addresses.
    pub(crate) is_truncated: bool,
    /// The resolver that has replied last.
    pub(crate) server: Option<IpAddr>,
    /// The resolvers whose timeout a program has to wait for.
    pub(crate) silent: Vec<IpAddr>,
}

/// Looks for the addresses of both families, from the calling thread's namespace. Like a C library, it tries each
/// candidate of the search list at one resolver after the other. Blocks.
pub(crate) fn look_up_inside(config: &StubConfig, name: &str) -> StubLookup {
    look_up_within(config, name, STUB_LOOKUP_TIMEOUT)
}

/// Resolves `name` as a libc's stub resolver would, within `timeout`: tries each name of the search list at each server
/// of `config`, until one has addresses. The result also says which servers were silent.
pub(crate) fn look_up_within(config: &StubConfig, name: &str, timeout: Duration) -> StubLookup {
    let mut lookup = StubLookup::default();
    let deadline = Instant::now() + timeout.min(STUB_LOOKUP_TIMEOUT);

    for candidate in config.candidates(name) {
        for (position, server) in config.servers.iter().enumerate() {
            // A silent resolver must leave time for those after it.
            let servers_left = (config.servers.len() - position) as u32;
            let timeout = deadline.saturating_duration_since(Instant::now()) / servers_left;
            if timeout.is_zero() || lookup.silent.contains(server) {
                continue;
            }

            let mut replies = Vec::new();
            let result = exchange(*server, &candidate, Instant::now() + timeout, &mut replies);
            if result.is_err_and(|e| matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)) {
                lookup.silent.push(*server);
            }
            lookup.record_replies(*server, &replies);

            if !lookup.addresses.is_empty() {
                return lookup;
            }
            // A valid answer without addresses is final for this name, so go on with the next one.
            let is_denied = replies.iter().any(|reply| reply.addresses.is_some());
            if is_denied {
                break;
            }
        }
    }
    lookup
}

impl StubLookup {
    fn record_replies(&mut self, server: IpAddr, replies: &[StubReply]) {
        if !replies.is_empty() {
            self.server = Some(server);
        }
        self.is_truncated = replies.iter().any(|reply| reply.is_truncated);
        self.addresses = replies.iter().flat_map(|reply| reply.addresses.iter().flatten().copied()).collect();
    }
}

/// Resolves `NAME:PORT` on the host. Blocks.
pub(crate) fn look_up_host(name_and_port: &str) -> io::Result<Vec<SocketAddr>> {
    let error = match name_and_port.to_socket_addrs() {
        Ok(addresses) => return Ok(addresses.collect()),
        Err(e) => e,
    };

    // The C library takes a resolv.conf that it may not open for an empty one.
    if system_files::needs_helper(SystemFile::ResolvConf)
        && let Some((name, port)) = name_and_port.rsplit_once(':')
        && let Ok(port) = port.parse()
        && let Some(resolv_conf) = system_files::read(SystemFile::ResolvConf)?
    {
        let addresses = look_up_inside(&StubConfig::parse(&resolv_conf), name).addresses;
        if !addresses.is_empty() {
            return Ok(addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect());
        }
    }
    Err(error)
}

/// Asks the DNS server for the A and AAAA records of `name` at once, over UDP, and adds both replies to `replies`.
/// After an error, such as a missed deadline, `replies` has those that came before it.
fn exchange(server: IpAddr, name: &str, deadline: Instant, replies: &mut Vec<StubReply>) -> io::Result<()> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((server, RESOLVER_PORT))?;

    let first_id = getrandom::u32().map_err(|e| io::Error::other(e.to_string()))? as u16;
    let mut pending_ids = vec![first_id, first_id.wrapping_add(1)];
    for (id, kind) in pending_ids.iter().zip([RecordType::A, RecordType::AAAA]) {
        let query = stub::query(*id, name, kind).ok_or(io::ErrorKind::InvalidInput)?;
        socket.send(&query)?;
    }

    let mut buffer = vec![0; STUB_PAYLOAD_LEN.into()];
    while !pending_ids.is_empty() {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(time_left))?;
        let length = match socket.recv(&mut buffer) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            received => received?,
        };

        if let Some(reply) = StubReply::read(&buffer[..length])
            && pending_ids.contains(&reply.id)
        {
            pending_ids.retain(|id| *id != reply.id);
            replies.push(reply);
        }
    }
    Ok(())
}

/// A query that every resolver replies to, and that ours does not forward.
pub(crate) fn local_query() -> Vec<u8> {
    stub::query(0, CLUSTER_DOMAIN, RecordType::A).unwrap_or_default()
}
