//! The `listener` step: does the destination container have a socket that accepts the connection?

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::api::probe::{ListeningSocket, SocketQueue};
use crate::core::compact::CollectBTree;
use crate::core::tables::listed;
use crate::host::dns;
use crate::wire::protocol::Protocol;

/// What a container's sockets mean for a call. The faults have what was found, and the problem.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListenerCheck {
    Listens(String),
    /// The kernel drops SYNs while the accept queue is full.
    Full(String, String),
    Closed(String, String),
}

pub(super) fn check(name: &str, sockets: &[ListeningSocket], to: SocketAddr, protocol: Protocol) -> ListenerCheck {
    // Skip vxmesh's own DNS sockets at 127.0.0.11.
    let sockets = sockets.iter().filter(|socket| socket.at.ip() != dns::RESOLVER_IP);
    let port = format!("{}/{protocol}", to.port());
    let at_port = sockets.clone().filter(|socket| socket.at.port() == to.port());
    let takes = |socket: &&ListeningSocket| {
        let has_family = socket.at.is_ipv6() == to.is_ipv6() || socket.at.is_ipv6() && socket.is_v6_only != Some(true);
        socket.at.ip() == to.ip() || socket.at.ip().is_unspecified() && has_family
    };
    let queue = |socket: &ListeningSocket| socket.queue.filter(|_| protocol == Protocol::Tcp);
    // With SO_REUSEPORT, each process has a socket, and one that hangs takes its share of the clients along.
    let fullest = at_port.clone().filter(takes).max_by_key(|socket| queue(socket).map(|queue| queue.waiting));
    if let Some(socket) = fullest {
        return match queue(socket) {
            Some(SocketQueue { waiting, backlog }) if waiting > backlog => ListenerCheck::Full(
                format!("the accept queue of {name} at {} is full", socket.at),
                format!(
                    "the server at port {port} of {name} does not accept connections, and {waiting} wait in its full \
                     queue: it hangs or is overloaded; restart it, or give it a larger backlog"
                ),
            ),
            _ => ListenerCheck::Listens(format!("{name} listens at {}", socket.at)),
        };
    }
    if at_port.clone().any(|socket| socket.at.ip().is_unspecified() && socket.at.is_ipv6()) {
        return ListenerCheck::Closed(
            format!("{name} listens for IPv6 only"),
            format!(
                "the server at port {port} of {name} listens for IPv6 only (IPV6_V6ONLY): let it listen at 0.0.0.0 too"
            ),
        );
    }
    if at_port.clone().next().is_some() {
        let places = listed(at_port.map(|socket| socket.at.ip().to_string()).into_set());
        let any = if to.is_ipv4() { "0.0.0.0" } else { "::" };
        return ListenerCheck::Closed(
            format!("{name} listens at {places} only"),
            format!("the server at port {port} of {name} listens at {places} only: let it listen at {any}"),
        );
    }
    let open = sockets.filter(|socket| !socket.at.ip().is_loopback());
    let others: BTreeSet<u16> = open.map(|socket| socket.at.port()).into_set();
    let instead = match others.is_empty() {
        _ if to.ip().is_loopback() => format!("; {} is {name} itself, not its host or another container", to.ip()),
        true => String::new(),
        false => format!(", or call one of its open ports ({})", listed(others.iter().map(u16::to_string))),
    };
    ListenerCheck::Closed(
        format!("port {port} of {name} is closed"),
        format!("nothing listens at port {port} in {name}: start its server{instead}"),
    )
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
                ListenerCheck::Full(_, problem) | ListenerCheck::Closed(_, problem) => Some(problem),
            }
        };
        for socket in ["0.0.0.0:80", "[::]:80", "10.0.0.2:80"] {
            assert_eq!(problem(&[socket], "10.0.0.2:80"), None, "{socket}");
        }
        let only = problem(&["127.0.0.1:80"], "10.0.0.2:80").unwrap();
        assert!(only.ends_with("listens at 127.0.0.1 only: let it listen at 0.0.0.0"), "{only}");
        assert!(problem(&["0.0.0.0:80"], "[fd00::2]:80").unwrap().ends_with("listen at ::"));
        let closed = problem(&["127.0.0.11:80", "0.0.0.0:443", "[::]:443"], "10.0.0.2:80").unwrap();
        assert!(closed.ends_with("start its server, or call one of its open ports (443)"), "{closed}");
    }
}
