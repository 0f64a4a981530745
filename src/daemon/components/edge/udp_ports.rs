//! Shares the host's UDP ports between published ports and containers' egress, and sizes the buffers of the former.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::Socket;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::{ListenSocket, Protocol, PublishedPortState};
use vxmesh_datapath::core::edge::UDP_BURST_BUFFER;
use vxmesh_datapath::core::edge::message::EdgeOrder;
use vxmesh_datapath::core::plan::{IngressTarget, UdpSourcePorts};
use vxmesh_datapath::workers::reserved_ports;

use super::orders::order;
use crate::host::config::DaemonOptions;
use crate::host::process::bindings;

/// Counts for IPv6 too.
const EPHEMERAL_PORTS_SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// How long new ports wait, together, for the edge process to vacate them. Afterwards they are retried each second.
pub(super) const VACATE_TIMEOUT: Duration = Duration::from_millis(250);
const VACATE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Keeps an order below the largest message.
const PORTS_PER_VACATE_ORDER: usize = 4096;
/// More sockets than this for one container or service are a range for media, with one stream at each port.
const MAX_BURST_SOCKETS_PER_TARGET: usize = 64;

/// The ports from which containers' UDP may leave. `open` has the published ports that the edge process has got, each
/// with its listener.
pub(super) fn source_ports(
    options: &DaemonOptions,
    port_states: &[PublishedPortState],
    open: impl Iterator<Item = (ListenSocket, IngressTarget, u32)>,
) -> UdpSourcePorts {
    let udp = port_states.iter().filter(|port_state| port_state.port.protocol == Protocol::Udp);
    let taken = udp.filter_map(|port_state| port_state.port.published).chain([options.data_port, options.gossip_port]);

    let mut open: Vec<_> = open.filter(|(at, target, _)| at.udp && at.at.is_ipv6() == target.to.is_ipv6()).collect();
    // A program announces its own number, so that comes first if the port is published under several.
    open.order_by_key(|(at, target, _)| at.at.port() != target.to.port());
    let mut published = BTreeMap::<_, Vec<_>>::new();
    for (_, IngressTarget { vni, to, .. }, listener) in open {
        published.entry((vni, to.port())).or_default().push((to.ip(), listener));
    }

    UdpSourcePorts { ephemeral: ephemeral_ports(), reserved: reserved_ports(), taken: taken.into_set(), published }
}

fn ephemeral_ports() -> Option<RangeInclusive<u16>> {
    let text = match fs::read_to_string(EPHEMERAL_PORTS_SYSCTL) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return None,
        Err(e) => {
            tracing::warn!(
                "cannot read {EPHEMERAL_PORTS_SYSCTL}, so egress may use source ports outside that range: {e}"
            );
            return None;
        }
    };

    let mut numbers = text.split_whitespace().map(|number| number.parse::<u16>().ok());
    Some(numbers.next()??..=numbers.next()??)
}

/// Tells the edge process to take containers' egress off these ports. Does not wait.
pub(super) fn vacate(control: &Socket, ports: impl Iterator<Item = u16>) {
    let ports: Vec<u16> = ports.into_set().into_iter().collect();
    for ports in ports.chunks(PORTS_PER_VACATE_ORDER) {
        // A port that stays taken is retried, and this order with it.
        order(control, &EdgeOrder::Vacate { ports: ports.to_vec() }, None);
    }
}

/// As [`bindings::open`], for a port that the edge process may still have until then.
pub(super) fn open_vacated(binding: ListenSocket, names_holder: bool, until: Instant) -> Result<Socket, String> {
    while Instant::now() < until {
        match bindings::open(binding, false) {
            Ok(socket) => return Ok(socket),
            Err(_) => thread::sleep(VACATE_POLL_INTERVAL),
        }
    }
    bindings::open(binding, names_holder)
}

/// Gives new UDP ports a receive buffer for bursts, above `net.core.rmem_max`. The edge process bounds their number,
/// and enlarges those of ranges when they have a backlog.
pub(super) fn expect_bursts<'a>(
    opened: impl Iterator<Item = (&'a ListenSocket, &'a Socket)>,
    wanted: &BTreeMap<ListenSocket, IngressTarget>,
) {
    let mut opened = opened.filter(|(binding, _)| binding.udp).peekable();
    if opened.peek().is_none() {
        return;
    }

    let mut sockets: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for target in wanted.values().filter(|target| target.udp) {
        *sockets.entry(target.to.ip()).or_default() += 1;
    }

    for (binding, socket) in opened {
        let count = wanted.get(binding).and_then(|target| sockets.get(&target.to.ip()));
        let is_small = socket.recv_buffer_size().is_ok_and(|size| size < 2 * UDP_BURST_BUFFER);
        if is_small && count.is_some_and(|count| *count <= MAX_BURST_SOCKETS_PER_TARGET) {
            // This fails in a user namespace. The edge process then takes what `rmem_max` allows.
            let _ = set_socket_recv_buffer_size_force(socket, UDP_BURST_BUFFER);
        }
    }
}
