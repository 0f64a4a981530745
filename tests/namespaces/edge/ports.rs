//! Clients that use one source port for several connections to a container, and containers with the
//! address of an earlier one.

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Socket, Type};
use vxmesh::api::Service;

use crate::edge::basics::{AddressMirror, EgressLab, PORT, addresses, see, see_udp};
use support::lab::one_host;
use support::netns::Netns;
use support::{root, wait_until};

/// Calls a mirror from a port. Returns the client's address as the mirror sees it.
fn see_from(client: &Netns, port: u16, to: SocketAddr) -> SocketAddr {
    client.enter(|| {
        let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let call = || -> std::io::Result<TcpStream> {
            let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&SocketAddr::new(any, port).into())?;
            socket.connect_timeout(&to.into(), Duration::from_secs(5))?;
            Ok(TcpStream::from(socket))
        };
        let mut stream = None;
        wait_until("the port is free again", || match call() {
            // The last connection to the same place has just ended.
            Err(e) if e.kind() == ErrorKind::AddrNotAvailable => false,
            called => {
                stream = Some(called.unwrap_or_else(|e| panic!("{to}: {e}")));
                true
            }
        });
        let (mut stream, mut text) = (stream.unwrap(), String::new());
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        stream.read_to_string(&mut text).unwrap_or_else(|e| panic!("{to}: {e}"));
        text.parse().unwrap()
    })
}

/// How many segments a container's kernel has refused because it remembered an ended connection with the
/// same ports, and later timestamps. The client then waits, for a second as a rule.
fn refused_for_age(container: &Netns) -> u64 {
    let text = container.enter(|| fs::read_to_string("/proc/thread-self/net/netstat").unwrap());
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let mut counters = names.split(' ').zip(values.split(' '));
    counters.find(|(name, _)| *name == "PAWSEstab").unwrap().1.parse().unwrap()
}

#[test]
fn one_source_port_serves_for_every_address_of_a_container() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create web --network red --publish 8080:80 --publish 8080:80/udp");
    let container = lab.container(1, "--service web");
    let _mirror = AddressMirror::start(&container);
    let client = lab.container(0, "");
    for number in [1, 2] {
        for at in addresses(number) {
            let to = SocketAddr::new(at, 8080);
            wait_until(&format!("{to} is open"), || see(&lab.outside, to).is_ok());
        }
    }
    let web = lab.hosts[0].api("GET", "/v1/services/web", &Value::Null).body;
    let web: Service = serde_json::from_value(web).unwrap();
    let vips = &web.networks[0].vips;
    let own = |ns: &Netns| lab.hosts[0].endpoint(ns.name()).addresses;
    wait_until("the client's host knows the container", || lab.hosts[0].endpoints().len() == 2);
    for (family, vip) in vips.iter().enumerate() {
        let hosts = [1, 2].map(|number| SocketAddr::new(addresses(number)[family], 8080));
        let direct = SocketAddr::new(own(&container)[family].addr(), PORT);
        let mut places = vec![SocketAddr::new(*vip, PORT), direct, hosts[0]];
        // A host knows only the VTEPs of other hosts, and leads calls of their other addresses outside.
        places.extend(hosts.get(1).filter(|to| to.is_ipv4()));
        for to in places.iter().cycle().take(12) {
            let seen = see_from(&client, 31_000, *to);
            assert_eq!(seen.ip(), own(&client)[family].addr(), "{to}");
        }
        client.run(&format!("ping -c 1 -W 5 -s 3000 {vip}"));
        // The container calls itself by both hosts.
        for to in hosts {
            see(&container, to).unwrap_or_else(|e| panic!("{to}: {e}"));
            see_udp(&container, to).unwrap_or_else(|e| panic!("{to} by UDP: {e}"));
        }
    }
    assert_eq!(refused_for_age(&container), 0);
}

#[test]
fn a_client_outside_uses_its_ports_again_and_again() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    lab.hosts[0].ok("service create web --network red --publish 8080:80");
    let container = lab.container(0, "--service web");
    let _mirror = AddressMirror::start(&container);
    let to = SocketAddr::new(addresses(1)[0], 8080);
    wait_until("the port is open", || see(&lab.outside, to).is_ok());
    for port in (40_000..40_010).cycle().take(40) {
        assert_eq!(see_from(&lab.outside, port, to).port(), port);
    }
    assert_eq!(refused_for_age(&container), 0);
}

#[test]
fn neighbours_hear_of_an_address_with_another_mac() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
    let [client, old, new] = ["client", "old", "new"].map(Netns::new);
    host.attach("red", &client, "");
    // The client's kernel would never ask again.
    client.enter(|| {
        for family in ["ipv4", "ipv6"] {
            let path = format!("/proc/sys/net/{family}/neigh/eth0/base_reachable_time_ms");
            fs::write(path, "100000000").unwrap();
        }
    });
    for (number, container) in [old, new].iter().enumerate() {
        let mac = format!("52:54:00:00:00:0{number}");
        host.attach("red", container, &format!("--ip 10.1.0.50 --ip fd01::50 --mac {mac}"));
        for ip in ["10.1.0.50", "fd01::50"] {
            wait_until(&format!("{ip} is at {mac}"), || client.try_run(&format!("ping -c 1 -W 1 {ip}")).ok());
            assert!(client.ip(&format!("neighbor show {ip}")).contains(&mac));
        }
        host.ok(&format!("detach {}", container.name()));
    }
}
