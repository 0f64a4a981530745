//! The `listener` step: does the destination container have a socket that accepts the connection?

use std::collections::BTreeSet;
use std::net::SocketAddr;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::wire::protocol::Protocol;

use super::steps::Fault;
use crate::api::probe::{ListeningSocket, SocketQueue};
use crate::host::dns;

/// What a container's sockets mean for a call.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListenerCheck {
    Listens(String),
    /// The kernel drops SYNs while the accept queue is full.
    Full(Fault),
    Closed(Fault),
}

/// Checks whether one of the listening `sockets` of the container `name` would accept a connection to `to`. If none
/// would, the result names the nearest miss: the same port at another address, or other ports.
pub(super) fn check(name: &str, sockets: &[ListeningSocket], to: SocketAddr, protocol: Protocol) -> ListenerCheck {
    // Skip vxmesh's own DNS sockets at 127.0.0.11.
    let sockets = sockets.iter().filter(|socket| socket.at.ip() != dns::RESOLVER_IP);
    let (at_port, at_other_ports): (Vec<_>, Vec<_>) = sockets.partition(|socket| socket.at.port() == to.port());
    let port = format!("{}/{protocol}", to.port());
    if at_port.is_empty() {
        return ListenerCheck::Closed(closed_port(name, &port, to, &at_other_ports));
    }

    // With SO_REUSEPORT, several processes each have a matching socket, and one that hangs stalls its share of the
    // clients. So judge the socket with the longest accept queue.
    let matching = at_port.iter().filter(|socket| socket.accepts(to));
    let fullest = matching.max_by_key(|socket| accept_queue(socket, protocol).map(|queue| queue.waiting));
    let Some(socket) = fullest else { return ListenerCheck::Closed(wrong_address(name, &port, to, &at_port)) };

    match accept_queue(socket, protocol) {
        Some(SocketQueue { waiting, backlog }) if waiting > backlog => ListenerCheck::Full(Fault {
            found: format!("the accept queue of {name} on {} is full", socket.at),
            problem: format!(
                "the server on port {port} of {name} is not accepting connections, and its accept queue is full \
                 ({waiting} waiting): restart the server if it is hung, or increase its backlog if it is overloaded"
            ),
        }),
        _ => ListenerCheck::Listens(format!("{name} listens on {}", socket.at)),
    }
}

fn accept_queue(socket: &ListeningSocket, protocol: Protocol) -> Option<SocketQueue> {
    socket.queue.filter(|_| protocol == Protocol::Tcp)
}

/// The fault of a server whose sockets `at_port` all have other addresses than `to`.
fn wrong_address(name: &str, port: &str, to: SocketAddr, at_port: &[&ListeningSocket]) -> Fault {
    if at_port.iter().any(|socket| socket.at.ip().is_unspecified() && socket.at.is_ipv6()) {
        return Fault {
            found: format!("{name} only listens on IPv6"),
            problem: format!(
                "the server on port {port} of {name} only listens on IPv6 (IPV6_V6ONLY): make it listen on 0.0.0.0 too"
            ),
        };
    }

    let places = listed(at_port.iter().map(|socket| socket.at.ip().to_string()).into_set());
    let wildcard = if to.is_ipv4() { "0.0.0.0" } else { "::" };
    Fault {
        found: format!("{name} only listens on {places}"),
        problem: format!("the server on port {port} of {name} only listens on {places}: make it listen on {wildcard}"),
    }
}

/// The fault of a container that has no socket at the port of `to`.
fn closed_port(name: &str, port: &str, to: SocketAddr, at_other_ports: &[&ListeningSocket]) -> Fault {
    let reachable = at_other_ports.iter().filter(|socket| !socket.at.ip().is_loopback());
    let open_ports: BTreeSet<u16> = reachable.map(|socket| socket.at.port()).into_set();

    let hint = if to.ip().is_loopback() {
        format!("; {} is {name} itself, not its host or another container", to.ip())
    } else if open_ports.is_empty() {
        String::new()
    } else {
        format!(", or connect to one of its open ports ({})", listed(open_ports.iter().map(u16::to_string)))
    };
    Fault {
        found: format!("port {port} of {name} is closed"),
        problem: format!("nothing is listening on port {port} in {name}: start its server{hint}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_must_have_the_address_and_the_family() {
        let problem = |sockets: &[&str], to: &str| {
            let sockets: Vec<_> = sockets.iter().map(|at| at.parse::<SocketAddr>().unwrap().into()).collect();
            match check("db", &sockets, to.parse().unwrap(), Protocol::Tcp) {
                ListenerCheck::Listens(_) => None,
                ListenerCheck::Full(fault) | ListenerCheck::Closed(fault) => Some(fault.problem),
            }
        };
        for socket in ["0.0.0.0:80", "[::]:80", "10.0.0.2:80"] {
            assert_eq!(problem(&[socket], "10.0.0.2:80"), None, "{socket}");
        }
        let only = problem(&["127.0.0.1:80"], "10.0.0.2:80").unwrap();
        assert!(only.ends_with("only listens on 127.0.0.1: make it listen on 0.0.0.0"), "{only}");
        assert!(problem(&["0.0.0.0:80"], "[fd00::2]:80").unwrap().ends_with("listen on ::"));
        let closed = problem(&["127.0.0.11:80", "0.0.0.0:443", "[::]:443"], "10.0.0.2:80").unwrap();
        assert!(closed.ends_with("start its server, or connect to one of its open ports (443)"), "{closed}");
    }
}
