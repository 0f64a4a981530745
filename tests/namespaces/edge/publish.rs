//! The ways to publish a port.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use crate::edge::basics::{AddressMirror, EgressLab, addresses, see, see_udp};
use support::cluster::wait_backends;
use support::fabric::Fabric;
use support::lab::UNDERLAY;
use support::netns::Netns;
use support::pages::{Load, Page, calls};
use support::problems::{wait_named, wait_over};
use support::{SHORT_WAIT, holds_within, root, wait_until};

fn at(host: u8, port: u16) -> SocketAddr {
    SocketAddr::new(Fabric::vtep(host), port)
}

/// Waits until a client outside gets an answer from `to`. The server must see the client's own
/// address.
fn answers<const N: usize>(lab: &EgressLab<N>, to: SocketAddr) {
    let mut seen = None;
    let answered = holds_within(SHORT_WAIT, || {
        seen = see(&lab.outside, to).ok();
        seen.is_some()
    });
    assert!(answered, "{to}: {}", lab.hosts[0].ok("status"));
    let (client, seen) = seen.unwrap();
    assert_eq!(seen, client, "{to}");
}

fn refuses(lab: &EgressLab<2>, to: SocketAddr) -> bool {
    see(&lab.outside, to).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
}

/// Returns the part of `service ls` about closed ports.
fn closed(listed: &str) -> &str {
    listed.split_once("Closed on this host\n").map_or("", |(_, closed)| closed)
}

#[test]
fn thousands_of_ports_are_one_range() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    // Only the range's first and last port have a server.
    let container = lab.container(0, "--publish 30000-31999:80-2079/udp");
    let _mirror = AddressMirror::start(&container);
    let last = container.enter(|| UdpSocket::bind(("::", 2079)).unwrap());
    let client = lab.outside.enter(|| UdpSocket::bind(("::", 0)).unwrap());
    last.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    for host in [1, 2] {
        wait_until("the first port is open", || see_udp(&lab.outside, at(host, 30_000)).is_ok());
        wait_until("the last port is open", || {
            let to = SocketAddr::new(to_v6(at(host, 31_999).ip()), 31_999);
            client.send_to(b"hello", to).is_ok() && last.recv(&mut [0; 9]).is_ok()
        });
    }
    let shown = lab.hosts[1].ok(&format!("endpoint inspect {} --format table", container.name()));
    assert!(shown.contains(" *:30000-31999->80-2079/udp\n"), "{shown}");

    // The edge process keeps them over a restart of the daemon.
    lab.hosts[1].kill_9();
    lab.hosts[1].restart();
    assert!(see_udp(&lab.outside, at(2, 30_000)).is_ok());

    // Another program has some of the ports, on the first host only.
    lab.hosts[0].ok(&format!("detach {} --drain 0", container.name()));
    wait_until("the ports are closed", || {
        lab.hosts[0].ns.try_run("ss --udp --listening --numeric").out.lines().count() < 100
    });
    let taken = lab.hosts[0]
        .ns
        .enter(|| (30_100..30_200).map(|port| UdpSocket::bind(("0.0.0.0", port)).unwrap()).collect::<Vec<_>>());
    let _second = lab.container(0, "--publish 30000-31999:80-2079/udp");
    wait_until("status joins the closed ports", || {
        let status = lab.hosts[0].ok("status");
        status.contains("published ports 30108-30199/udp are closed on this host")
            && status.lines().filter(|line| line.contains("closed on this host")).count() < 12
    });
    drop(taken);
}

/// An IPv4 address as a socket of both families takes it.
fn to_v6(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().into(),
        ip => ip,
    }
}

#[test]
fn a_containers_own_ports_are_open_on_every_host() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let container = lab.container(0, "--publish 8080:80 --publish 8080:80/udp --publish 8081-8082:80-81");
    let _mirror = AddressMirror::start(&container);
    for host in [1, 2] {
        for ip in addresses(host) {
            answers(&lab, SocketAddr::new(ip, 8080));
            let (client, seen) = see_udp(&lab.outside, SocketAddr::new(ip, 8080)).unwrap();
            assert_eq!(seen, client);
        }
        answers(&lab, at(host, 8081));
    }
    let caller = lab.container(1, "");
    for host in [1, 2] {
        see(&caller, at(host, 8080)).expect("a container of the same network is answered too");
    }
    // Other containers of the network may call the hosts, too, and keep their addresses.
    for caller in [lab.container(0, ""), lab.container(1, "")] {
        for host in [1, 2] {
            let (client, seen) = see(&caller, at(host, 8080)).unwrap();
            assert_eq!(seen, client, "by host {host}");
        }
    }
    let shown = lab.hosts[1].ok(&format!("endpoint inspect {} --format table", container.name()));
    assert!(shown.contains("*:8080->80/tcp"), "{shown}");
    for host in &lab.hosts {
        let list = host.ok("endpoint ls");
        assert!(list.lines().any(|row| row.contains(container.name()) && row.contains("*:8080->80/tcp")), "{list}");
    }
    let taken = lab.hosts[1].try_line("service create web --network red --publish 8080:80");
    let taken = taken.err;
    assert!(taken.contains("published by endpoint"), "{taken}");
    lab.hosts[0].ok(&format!("detach {}", container.name()));
    wait_until("the ports are closed", || refuses(&lab, at(1, 8080)) && refuses(&lab, at(2, 8080)));
}

#[test]
fn a_port_answers_on_a_network_without_the_default_route() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("network create blue --subnet 10.2.0.0/24 --subnet fd02::/64");
    let container = lab.container(0, "");
    let rules = || ["ip -4 rule", "ip -6 rule"].map(|line| container.try_run(line).out);
    let before = rules();
    if before.iter().any(String::is_empty) {
        return support::skip("the kernel has no policy routing");
    }
    container.run("sysctl -qw net.ipv4.conf.all.rp_filter=1");
    let name = container.name();
    lab.hosts[0].ok(&format!("attach blue --netns {name} --name second --ifname eth1 --publish 8080:80"));
    let _mirror = AddressMirror::start(&container);
    for ip in [1, 2].into_iter().flat_map(crate::edge::basics::addresses) {
        wait_until(&format!("{ip} answers"), || see(&lab.outside, SocketAddr::new(ip, 8080)).is_ok());
    }
    assert!(container.ip("route show default").contains("dev eth0"));
    lab.hosts[0].ok("detach second --drain 0");
    assert_eq!(rules(), before);
}

#[test]
fn without_published_ports_no_address_goes_around_a_gateway_container() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    lab.hosts[0].ok("network create vpn --subnet 10.2.0.0/24");
    let container = lab.container(0, "");
    if container.try_run("ip -4 rule").out.is_empty() {
        return support::skip("the kernel has no policy routing");
    }
    let uses_gateway = || container.ip("route get 203.0.113.9 from 10.2.0.9").contains("via 10.2.0.200");

    lab.hosts[0].ok(&format!("attach vpn --netns {} --name second --ip 10.2.0.9", container.name()));
    container.ip("route replace default via 10.2.0.200");
    assert!(uses_gateway());

    // What 0.10 has left in a running container.
    lab.hosts[0].terminate();
    container.ip("route add default via 10.2.0.1 table 4789003");
    container.ip("rule add priority 32700 from 10.2.0.9 lookup main suppress_prefixlength 0");
    container.ip("rule add priority 32701 from 10.2.0.9 lookup 4789003");
    assert!(!uses_gateway());
    lab.hosts[0].restart();
    wait_until("the rules are gone", uses_gateway);
}

#[test]
fn a_server_that_misses_one_family_of_its_published_port_is_a_problem() {
    need!(root());
    const CODE: &str = "server_single_stack";
    let lab = EgressLab::<1>::new();
    let host = &lab.hosts[0];
    lab.network("");
    host.ok("service create shop --network red --publish 8080:80");
    let backend = lab.container(0, "--service shop");
    let single = lab.container(0, "--ip fd01::53 --publish 5300:53/udp");
    let fine = lab.container(0, "--publish 8081:81 --publish 8082:82 --publish 0.0.0.0:8083:83 --publish 8084:84");

    // Port 81 has no server, 82 one for both families, 83 no IPv6 clients, and 84 no clients at all.
    let _of_fine = ["[::]:82", "0.0.0.0:83", "127.0.0.1:84"].map(|at| fine.bind(|| TcpListener::bind(at)));
    let _of_backend = backend.bind(|| TcpListener::bind("0.0.0.0:80"));
    let _of_single = single.bind(|| UdpSocket::bind("0.0.0.0:53"));
    let of_service = wait_named(host, CODE, &["service shop", "IPv6 clients", backend.name(), "0.0.0.0:8080:80"]);
    wait_named(host, CODE, &[&format!("container {}", single.name()), "0.0.0.0:5300:53/udp"]);
    assert_eq!(host.problems().len(), 2, "{:?}", host.problems());

    // Loopback and link-local addresses bring no clients.
    host.ns.ip(&format!("-6 address flush dev {UNDERLAY} scope global"));
    wait_over(host, &of_service);
    host.ns.address(&format!("{}/64", addresses(1)[1]), UNDERLAY);
    let of_service = wait_named(host, CODE, &["service shop"]);

    let _by_ipv6 = single.bind(|| UdpSocket::bind("[fd01::53]:53"));
    host.ok("service update shop --publish-rm 80 --publish-add 0.0.0.0:8080:80");
    wait_over(host, &of_service);
}

#[test]
fn a_client_with_a_link_local_address_is_shown_as_the_gateway() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let container = lab.container(0, "--publish 8080:80 --publish 8080:80/udp");
    let _mirror = AddressMirror::start(&container);
    lab.outside.address("fe80::99/64", UNDERLAY);
    let link = lab.outside.enter(|| nix::net::if_::if_nametoindex(UNDERLAY).unwrap());
    for (number, host) in (1..).zip(&lab.hosts) {
        host.ns.address(&format!("fe80::{number}/64"), UNDERLAY);
        let to = format!("[fe80::{number}%{link}]:8080").parse().unwrap();
        for see in [see, see_udp] {
            wait_until(&format!("{to} answers"), || {
                see(&lab.outside, to).is_ok_and(|(_, seen)| seen.ip().to_string() == "fd01::1")
            });
        }
    }
}

#[test]
fn containers_of_several_hosts_have_one_port() {
    need!(root());
    let lab = EgressLab::<3>::new();
    lab.network("");
    let options = "--publish 8080:80 --publish 8080:80/udp";
    let containers = [0, 1].map(|host| lab.container(host, options));
    let callers = [0, 1, 2].map(|host| lab.container(host, ""));
    // Times have whole seconds. Within one second, the ids decide.
    let [first, second] = [0, 1].map(|n| lab.hosts[n].endpoint(containers[n].name()));
    let older = usize::from((second.created, second.id) < (first.created, first.id));
    // Only one of the two has a server. The third host has no container, and leads to the older one.
    for served in [0, 1] {
        let _mirror = AddressMirror::start(&containers[served]);
        for (host, container) in [(1, 0), (2, 1), (3, older)] {
            for (caller, from) in callers.iter().chain([&lab.outside]).enumerate() {
                // A host knows the container of its own first.
                let container = if host == 3 && caller < 2 { caller } else { container };
                for see in [see, see_udp] {
                    let what = format!("{} calls {host}, {served} serves", from.name());
                    wait_until(&what, || see(from, at(host, 8080)).is_ok() == (container == served));
                }
            }
        }
    }
    let shown = lab.hosts[0].ok(&format!("endpoint inspect {} --format table", containers[1].name()));
    let led = format!("the port forwards to endpoint {}", containers[0].name());
    assert!(shown.contains(&led), "{shown}");
    for problem in lab.hosts.iter().flat_map(|host| host.status().problems) {
        assert!(!problem.what.contains("8080"), "{problem:?}");
    }
    let second = Netns::new("box");
    let taken = lab.hosts[0].try_line(&format!("attach red --netns {} {options}", second.name()));
    assert!(taken.err.contains("is already published by endpoint"), "{}", taken.err);
    lab.hosts[0].ok(&format!("detach {} --drain 0", containers[0].name()));
    let _mirror = AddressMirror::start(&containers[1]);
    [1, 2, 3].into_iter().for_each(|host| answers(&lab, at(host, 8080)));
}

#[test]
fn a_port_with_mode_host_is_open_where_its_container_is() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create web --network red --publish mode=host,published=8080,target=80");
    let containers = [0, 1].map(|host| lab.container(host, "--service web"));
    let _mirrors = containers.each_ref().map(AddressMirror::start);
    answers(&lab, at(1, 8080));
    answers(&lab, at(2, 8080));
    lab.hosts[0].ok(&format!("detach {}", containers[0].name()));
    wait_until("the first host has closed the port", || refuses(&lab, at(1, 8080)));
    answers(&lab, at(2, 8080));
    let listed = lab.hosts[0].ok("service ls");
    assert!(closed(&listed).contains("*:8080->80/tcp   no container on this host is ready"), "{listed}");
}

#[test]
fn a_port_is_open_at_one_address_or_interface_only() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let [near, far] = [1, 2].map(Fabric::vtep);
    let container =
        lab.container(0, &format!("--publish {near}:8080:80 --publish 127.0.0.1:8081:80 --publish {UNDERLAY}:8082:80"));
    let _mirror = AddressMirror::start(&container);
    answers(&lab, SocketAddr::new(near, 8080));
    answers(&lab, SocketAddr::new(far, 8082));
    assert!(refuses(&lab, SocketAddr::new(far, 8080)));
    assert!(refuses(&lab, SocketAddr::new(near, 8081)));
    let local = SocketAddr::new(IpAddr::from([127, 0, 0, 1]), 8081);
    let (_, gateway) = see(&lab.hosts[1].ns, local).unwrap();
    assert_eq!(gateway.ip().to_string(), "10.1.0.1");
}

#[test]
fn a_port_is_chosen_if_none_is_named() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create web --network red --publish 80");
    let listed = lab.hosts[0].ok("service ls");
    assert!(closed(&listed).contains("*:30000->80/tcp   no container is ready"), "{listed}");
    let container = lab.container(1, "--service web");
    let _mirror = AddressMirror::start(&container);
    answers(&lab, at(1, 30_000));
    let listed = lab.hosts[0].ok("service ls");
    assert!(listed.contains("*:30000->80/tcp") && closed(&listed).is_empty(), "{listed}");
}

#[test]
fn service_ls_names_the_program_that_has_the_port() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let _held = lab.hosts[0].ns.enter(|| TcpListener::bind(("0.0.0.0", 8080)).unwrap());
    lab.hosts[0].ok("service create web --network red --publish 8080:80");
    let container = lab.container(0, "--service web");
    let _mirror = AddressMirror::start(&container);
    answers(&lab, at(2, 8080));
    let holder = format!("(process {})", std::process::id());
    let names_holder = |line: &str| line.contains("it is in use by ") && line.contains(&holder);
    wait_until("the list names the program", || lab.hosts[0].ok("service ls").lines().any(names_holder));
    assert!(!lab.hosts[1].ok("service ls").contains("is in use by"));
}

#[test]
fn another_container_answers_for_one_that_does_not_listen() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create shop --network red --publish 8080:80");
    let containers = [1, 0, 1, 0, 1, 0].map(|host| lab.container(host, "--service shop"));
    let _mirror = AddressMirror::start(&containers[0]);
    wait_backends([&lab.hosts[0]], "shop", 6);
    answers(&lab, at(1, 8080));
    for host in [1, 2, 1, 2, 1, 2] {
        let (client, seen) = see(&lab.outside, at(host, 8080)).unwrap();
        assert_eq!(seen, client);
    }
}

/// Replaces all containers of a service while a client calls both hosts, and kills both daemons. The
/// client uses some ports for both hosts at once.
#[test]
fn clients_outside_notice_neither_a_replacement_nor_a_killed_daemon() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create shop --network red --publish 80:80 --health tcp:80,interval=200ms --drain 10");
    let mut pages: Vec<(usize, Page)> = [0, 1].map(|host| (host, Page::start(&lab.hosts[host], "red", "shop"))).into();
    wait_backends(&lab.hosts, "shop", 2);
    answers_call(&lab);
    let loads = [1, 2].map(|host| Load::start(&lab.outside, Fabric::vtep(host)));
    let go_on = || {
        for load in &loads {
            let mark = load.made();
            wait_until("calls go on", || load.made() > mark + 50);
        }
    };
    for round in 0..2 {
        go_on();
        let new = Page::start(&lab.hosts[round], "red", "shop");
        wait_backends(&lab.hosts, "shop", 3);
        pages.push((round, new));
        let (host, old) = pages.remove(0);
        lab.hosts[host].ok(&format!("detach {}", old.name()));
        go_on();
        lab.hosts[round].kill_9();
        lab.hosts[round].restart();
    }
    go_on();
    for answers in loads.map(Load::stop) {
        assert!(answers.failures.is_empty(), "{answers:?}");
        assert_eq!(answers.by.len(), 4, "all have served: {answers:?}");
    }
}

/// Waits until both hosts answer.
fn answers_call(lab: &EgressLab<2>) {
    wait_until("both hosts have the port open", || {
        [1, 2].iter().all(|host| calls(&lab.outside, Fabric::vtep(*host), 1).failures.is_empty())
    });
}

#[test]
fn an_unspecified_address_opens_a_port_for_its_family() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create shop --network red --publish 0.0.0.0:8080:80");
    let container = lab.container(0, "--service shop --publish [::]:8081:80");
    let _mirror = AddressMirror::start(&container);
    for [v4, v6] in [1, 2].map(addresses) {
        answers(&lab, SocketAddr::new(v4, 8080));
        answers(&lab, SocketAddr::new(v6, 8081));
        assert!(refuses(&lab, SocketAddr::new(v6, 8080)));
        assert!(refuses(&lab, SocketAddr::new(v4, 8081)));
    }
}
