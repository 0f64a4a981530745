//! The `listener` step: does the destination container have a socket that accepts the connection?

use std::net::SocketAddr;

use crate::core::tables::listed;
use crate::host::dns;
use crate::wire::protocol::Protocol;

/// Finds the socket that would accept a connection to `to`. The error has what was found instead, and the problem.
pub(super) fn check(
    name: &str,
    sockets: &[SocketAddr],
    to: SocketAddr,
    protocol: Protocol,
) -> Result<String, (String, String)> {
    // Skip vxmesh's own DNS sockets at 127.0.0.11.
    let sockets = sockets.iter().filter(|at| at.ip() != dns::RESOLVER_IP);
    let port = format!("{}/{protocol}", to.port());
    let at_port = sockets.clone().filter(|at| at.port() == to.port());
    // Assume that a socket bound to `::` is dual-stack, that is, without IPV6_V6ONLY.
    let takes = |at: &&SocketAddr| at.ip() == to.ip() || at.ip().is_unspecified() && (at.is_ipv6() || to.is_ipv4());
    if let Some(at) = at_port.clone().find(takes) {
        return Ok(format!("{name} listens at {at}"));
    }
    if at_port.clone().next().is_some() {
        let places = listed(at_port.map(|at| at.ip().to_string()));
        let any = if to.is_ipv4() { "0.0.0.0" } else { "::" };
        return Err((
            format!("{name} listens at {places} only"),
            format!("the server at port {port} of {name} listens at {places} only: let it listen at {any}"),
        ));
    }
    let mut others: Vec<u16> = sockets.filter(|at| !at.ip().is_loopback()).map(SocketAddr::port).collect();
    others.sort_unstable();
    others.dedup();
    let instead = match others.is_empty() {
        true => String::new(),
        false => format!(", or call one of its open ports ({})", listed(others.iter().map(u16::to_string))),
    };
    Err((
        format!("port {port} of {name} is closed"),
        format!("nothing listens at port {port} in {name}: start its server{instead}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_must_have_the_address_and_the_family() {
        let problem = |sockets: &[&str], to: &str| {
            let sockets: Vec<SocketAddr> = sockets.iter().map(|at| at.parse().unwrap()).collect();
            check("db", &sockets, to.parse().unwrap(), Protocol::Tcp).err().map(|(_, problem)| problem)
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
