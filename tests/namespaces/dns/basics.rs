//! DNS in containers, tested by `dig` against real daemons.

use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;

use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use vxmesh::api::Endpoint;

use support::dns::{ELSEWHERE, Manner, Upstream, can, code, data, dig, host, last_address, query, wait_name};
use support::host::{Host, binary};
use support::lab::{Family, Pair};
use support::netns::{Netns, Output};
use support::zone_server::{ZoneServer, address_record};
use support::{CONVERGENCE_WAIT, resumed, wait_until};

const LOCAL: Ipv4Addr = Ipv4Addr::LOCALHOST;

/// Attaches an endpoint with this name. The container may have several endpoints.
fn attach(host: &Host, network: &str, container: &Netns, name: &str, more: &str) -> Endpoint {
    host.ok(&format!("attach {network} --netns {} --name {name} {more}", container.name()));
    host.endpoint(name)
}

#[test]
fn containers_find_each_other_by_name() {
    need!(can());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4600, "--subnet 10.1.0.0/24 --subnet fd01::/64");
    let (on_a, on_b) = (Netns::new("ca"), Netns::new("cb"));
    attach(&hosts.a, "red", &on_a, "web", "--ip 10.1.0.2 --ip fd01::2 --alias www");
    attach(&hosts.b, "red", &on_b, "Store", "--ip 10.1.0.130 --ip fd01::8002 --alias db");
    for ns in [&on_a, &on_b] {
        wait_name(ns, "web", "10.1.0.2");
        wait_name(ns, "store", "10.1.0.130");
        assert_eq!(data(ns, "db"), ["10.1.0.130"], "an alias");
        assert_eq!(data(ns, "www.red"), ["10.1.0.2"], "with its network");
        assert_eq!(data(ns, "store AAAA"), ["fd01::8002"]);
        assert_eq!(data(ns, "+tcp store"), ["10.1.0.130"]);
        assert_eq!(data(ns, "-x 10.1.0.130"), ["Store.red."]);
        assert_eq!(data(ns, "-x fd01::2"), ["web.red."]);
        assert_eq!(code(ns, "-x 10.1.0.99"), "NXDOMAIN");
        assert_eq!(data(ns, "store ANY +notcp"), ["\"RFC8482\" \"\""]);
        assert_eq!((code(ns, "web MX"), data(ns, "web MX").len()), ("NOERROR".into(), 0));
    }
    let whole = dig(&on_a, "sToRe");
    assert!(whole.contains(";sToRe.") && whole.contains("\nsToRe."), "{whole}");
    assert!(whole.contains("EDNS: version: 0"), "{whole}");
    hosts.b.ok("detach Store");
    wait_until("the name is gone", || code(&on_a, "store") == "NXDOMAIN");
}

#[test]
fn a_name_of_many_is_cut_short_and_whole_over_tcp() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    for n in 0..35 {
        let more = format!("--ifname e{n} --alias all");
        attach(&host, "red", &container, &format!("n{n}"), &more);
    }
    let short = dig(&container, "+noedns +ignore all");
    // Clients without TCP use the addresses that fit.
    assert!(short.contains("flags: qr aa tc rd ra; QUERY: 1, ANSWER: 30"), "{short}");
    assert_eq!(data(&container, "+noedns +tcp all").len(), 35);
    let retried = dig(&container, "+noedns all");
    assert!(retried.contains("Truncated, retrying in TCP mode"), "{retried}");
    let one = dig(&container, "+short all");
    wait_until("the order changes", || dig(&container, "+short all") != one);
}

#[test]
fn the_gateway_answers_too() {
    need!(can());
    let host = host(&["127.0.0.1"]);
    let _upstream = Upstream::start(&host.ns, LOCAL, Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
    host.ok("network create blue --subnet 10.2.0.0/24");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "--ip 10.1.0.2 --ip fd01::2");
    attach(&host, "blue", &container, "side", "--ip 10.2.0.2 --ifname eth1");
    let asked =
        |at: &str, question: &str| container.try_run(&format!("dig @{at} +time=5 +tries=1 +short {question}")).out;
    for gateway in ["10.1.0.1", "fd01::1"] {
        assert_eq!(asked(gateway, "web"), "10.1.0.2\n");
        assert_eq!(asked(gateway, "web AAAA"), "fd01::2\n");
        assert_eq!(asked(gateway, "-x 10.1.0.2"), "web.red.\n");
        assert_eq!(asked(gateway, "www.example.com").trim(), ELSEWHERE);
        assert_eq!(asked(gateway, "side"), "", "another network's");
    }
    assert_eq!(asked("10.2.0.1", "side"), "10.2.0.2\n");
}

/// wireguard-go joins a client's queries in this way.
#[test]
fn the_gateway_answers_each_query_of_a_super_frame() {
    need!(can());
    let host = host(&["127.0.0.1"]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "--ip 10.1.0.2");
    let socket = container.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_read_timeout(Some(CONVERGENCE_WAIT)).unwrap();
    let query = query("web");
    setsockopt(&socket, UdpGsoSegment, &(query.len() as i32)).unwrap();

    socket.send_to(&query.repeat(2), "10.1.0.1:53").unwrap();

    for _ in 0..2 {
        let mut answer = [0; 512];
        let len = resumed(|| socket.recv(&mut answer)).unwrap();
        assert_eq!(last_address(&answer[..len]).unwrap(), Ipv4Addr::new(10, 1, 0, 2));
    }
}

#[test]
fn the_gateway_returns_the_addresses_that_fit_of_a_long_external_answer() {
    need!(can());
    let host = host(&["127.0.0.1"]);
    let zone = host.ns.enter(ZoneServer::start);
    let addresses = (1..=40).map(|n| address_record("many.test", &format!("198.51.100.{n}")));
    zone.set_records("many.test", addresses.collect());
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "");

    // Without EDNS, an answer has at most 512 bytes. After TC, dig would try TCP, and get nothing.
    wait_until("the gateway returns most addresses", || {
        let answer = container.try_run("dig @10.1.0.1 +time=5 +tries=1 +noedns +short many.test").out;
        (25..=30).contains(&answer.matches("198.51.100.").count())
    });
}

#[test]
fn programs_of_the_host_ask_any_gateway() {
    need!(can());
    let host = host(&["127.0.0.1"]);
    let upstream = Upstream::start(&host.ns, LOCAL, Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
    host.ok("network create blue --subnet 10.2.0.0/24");
    host.ok("network create inside --subnet 10.3.0.0/24 --internal");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "--ip 10.1.0.2 --ip fd01::2");
    attach(&host, "blue", &container, "side", "--ip 10.2.0.2 --ifname eth1");
    attach(&host, "inside", &container, "hidden", "--ip 10.3.0.2 --ifname eth2");
    let asked = |at: &str, question: &str| host.ns.try_run(&format!("dig @{at} +time=5 +tries=1 {question}")).out;
    for gateway in ["10.1.0.1", "fd01::1", "10.2.0.1"] {
        wait_until("the route is there", || asked(gateway, "+short web") == "10.1.0.2\n");
        assert_eq!(asked(gateway, "+short web AAAA"), "fd01::2\n");
        assert_eq!(asked(gateway, "+short side.blue"), "10.2.0.2\n");
        assert_eq!(asked(gateway, "+short -x 10.1.0.2"), "web.red.\n");
        assert!(asked(gateway, "hidden").contains("REFUSED"));
        assert!(asked(gateway, "+tcp web").contains("refused"));
        // The question may come from the host's resolver, which must not get the question back.
        assert!(asked(gateway, "www.example.com").contains("REFUSED"));
    }
    assert_eq!(upstream.asked(), 0);
}

#[test]
fn networks_do_not_see_each_other() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create blue --subnet 10.2.0.0/24");
    let [red, blue, both] = ["red", "blue", "both"].map(Netns::new);
    attach(&host, "red", &red, "r", "--ip 10.1.0.2");
    attach(&host, "blue", &blue, "b", "--ip 10.2.0.2");
    attach(&host, "red", &both, "both-r", "--ip 10.1.0.3");
    assert_eq!(code(&both, "b"), "NXDOMAIN");
    attach(&host, "blue", &both, "both-b", "--ip 10.2.0.3 --ifname eth1");
    for (ns, name, ip) in [(&red, "b", "10.2.0.2"), (&blue, "r", "10.1.0.2")] {
        assert_eq!(code(ns, name), "NXDOMAIN");
        assert_eq!(data(ns, &format!("{name}.red")), [""; 0]);
        assert_eq!(code(ns, &format!("-x {ip}")), "NXDOMAIN");
    }
    assert_eq!((data(&both, "r"), data(&both, "b")), (vec!["10.1.0.2".into()], vec!["10.2.0.2".into()]));
    // The resolver's sockets close with the last endpoint.
    host.ok("detach both-r");
    assert_eq!((code(&both, "r"), data(&both, "b")), ("NXDOMAIN".into(), vec!["10.2.0.2".into()]));
    host.ok("detach both-b");
    assert!(code(&both, "b").contains("refused"));
    both.enter(|| UdpSocket::bind(("127.0.0.11", 53))).expect("the address is free at once");
}

#[test]
fn the_rest_is_asked_upstream() {
    need!(can());
    // No resolver listens at the first address.
    let host = host(&["127.0.0.2", "127.0.0.1"]);
    let upstream = Upstream::start(&host.ns, LOCAL, Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create inside --subnet 10.2.0.0/24 --internal");
    let (container, internal) = (Netns::new("box"), Netns::new("internal"));
    attach(&host, "red", &container, "web", "");
    attach(&host, "inside", &internal, "hidden", "");
    for question in ["www.example.com", "+tcp www.example.com", "+noedns wWw.eXample.org"] {
        assert_eq!(data(&container, question), [ELSEWHERE], "{question}");
    }
    // The resolver may get a question more than once if this machine is slow.
    assert!(upstream.asked() >= 3);
    let asked = upstream.questions();
    assert_eq!(asked.len(), 2, "{asked:?}");
    attach(&host, "red", &container, "gone", "--ifname eth1");
    host.ok("detach gone");
    for question in ["gone", "gone.red", "nobody.vxmesh.internal", "-x 10.1.0.77"] {
        assert_eq!(code(&container, question), "NXDOMAIN", "{question}");
    }
    assert_eq!(code(&internal, "www.example.com"), "NXDOMAIN");
    assert_eq!(code(&container, "+opcode=status www.example.com"), "NOTIMP");
    assert_eq!(code(&container, "-c CH version.bind TXT"), "REFUSED");
    assert_eq!(upstream.questions(), asked, "none of these leaves");
    for question in ["printer", "-x 192.168.7.7 A"] {
        assert_eq!(data(&container, question), [ELSEWHERE], "{question}");
    }
    let cut = dig(&container, "+noedns +ignore many.example.com");
    assert!(cut.contains(" tc ") && cut.contains("ANSWER: 29,"), "{cut}");
    assert!(dig(&container, "+noedns many.example.com").contains("ANSWER: 50,"), "again by TCP");
    for n in 0..20 {
        data(&container, &format!("n{n}.example.com"));
    }
    let mut ports = upstream.ports();
    ports.sort_unstable();
    ports.dedup();
    assert!(ports.len() > 15, "ports are random: {ports:?}");
    assert!(host.counter("names_forwarded") >= 23 && host.counter("names_answered") > 5);
}

/// The first resolver is silent, and the second answers. Later, both are gone.
#[test]
fn upstream_fails_over_and_fails_fast() {
    need!(can());
    let host = host(&["127.0.0.2", "127.0.0.1"]);
    let silent = Upstream::start(&host.ns, Ipv4Addr::new(127, 0, 0, 2), Manner::Silent);
    let honest = Upstream::start(&host.ns, LOCAL, Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "");
    let ask = |n: usize| assert_eq!(data(&container, &format!("n{n}.example.com")), [ELSEWHERE]);
    (0..3).for_each(ask);
    assert!(silent.asked() >= 3, "it is the first to be asked");
    wait_until("it is left alone for a while", || {
        let before = silent.asked();
        (3..5).for_each(ask);
        silent.asked() == before
    });
    drop((silent, honest));
    let fails = || dig(&container, "gone.example.com");
    wait_until("nobody is left to ask", || fails().contains("SERVFAIL"));
    let at_once = || {
        let out = fails();
        let time = out.split("Query time: ").nth(1).and_then(|t| t.split(' ').next()).unwrap_or("");
        // The answer must come long before a resolver's timeout.
        out.contains("SERVFAIL") && time.parse().is_ok_and(|ms: u32| ms < 700)
    };
    wait_until("it is said at once", at_once);
    assert_eq!(data(&container, "web"), ["10.1.0.2"], "the cluster's names are there");
    let _back = Upstream::start(&host.ns, LOCAL, Manner::Honest);
    wait_until("it is back", || data(&container, "again.example.com") == [ELSEWHERE]);
}

#[test]
fn names_are_back_after_a_restart() {
    need!(can());
    let mut host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    attach(&host, "red", &container, "web", "");
    assert_eq!(data(&container, "+tcp web"), ["10.1.0.2"]);
    host.kill_9();
    host.restart();
    wait_until("names are served", || data(&container, "web") == ["10.1.0.2"]);
    assert_eq!(data(&container, "+tcp web"), ["10.1.0.2"]);
    wait_until("nothing is to be warned of", || host.status().problems.is_empty());
}

#[test]
fn a_loopback_that_is_down_is_set_up() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    container.ip("link set lo down");
    attach(&host, "red", &container, "web", "");
    assert_eq!(data(&container, "web"), ["10.1.0.2"]);
}

/// The containers of CoreDNS, Pi-hole and others.
#[test]
fn a_dns_server_in_a_container_has_port_53() {
    need!(can());
    let host = host(&[]);
    host.ok("network create red --subnet 10.1.0.0/24 --subnet fd01::/64");
    let (container, client) = (Netns::new("box"), Netns::new("client"));
    container.ip("link set lo up");
    let bind = |at: &str| {
        let mut bound = None;
        // Programs that other tests start have copies of all sockets for a moment.
        wait_until(at, || {
            bound = container.enter(|| UdpSocket::bind(at).ok().zip(TcpListener::bind(at).ok()));
            bound.is_some()
        });
        bound.unwrap()
    };
    let before = bind("0.0.0.0:53");
    attach(&host, "red", &container, "server", "--ip 10.1.0.2 --ip fd01::2");
    attach(&host, "red", &client, "client", "--ip 10.1.0.3 --ip fd01::3");
    let finds = || {
        for question in ["client", "+tcp client", "+noedns -b 10.1.0.2 client"] {
            assert_eq!(data(&container, question), ["10.1.0.3"], "{question}");
        }
    };
    finds();
    drop(before);
    for all in [&["0.0.0.0:53"][..], &["[::]:53"], &["127.0.0.1:53", "10.1.0.2:53", "[::1]:53", "[fd01::2]:53"]] {
        let servers: Vec<_> = all.iter().map(|at| bind(at)).collect();
        finds();
        let server = if all.len() == 1 { &servers[0] } else { &servers[1] };
        client.enter(|| {
            UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"a question", "10.1.0.2:53").unwrap();
            TcpStream::connect("10.1.0.2:53").unwrap();
        });
        let mut question = [0; 16];
        assert_eq!(server.0.recv(&mut question).unwrap(), 10);
        server.1.accept().unwrap();
    }
    wait_until("nothing is to be warned of", || host.status().problems.is_empty());
}

/// The kernel refuses BPF programs to root in a user namespace, as in an unprivileged LXC container.
#[test]
fn names_are_served_where_bpf_is_refused() {
    need!(can());
    const SCRIPT: &str = r#"
        mount -t tmpfs none /run
        ip link add u0 type veth peer name u1
        for link in u0 u1 lo; do ip link set $link up; done
        ip addr add 10.99.0.1/24 dev u0
        vx="$1 --socket $2/sock"
        $vx daemon --data-dir "$2/data" --advertise 10.99.0.1 2>"$2/log" &
        until $vx status >/dev/null 2>&1; do sleep 0.1; done
        $vx network create red --subnet 10.1.0.0/24 >/dev/null
        ip netns add box
        $vx attach red --netns box --name web --resolv-conf "$2/resolv.conf" >/dev/null
        for transport in +notcp +tcp; do
            ip netns exec box dig +short $transport @127.0.0.11 web
        done
        $vx detach web
    "#;
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("timeout");
    command.args("60 unshare --user --map-root-user --net --mount".split(' '));
    // The daemon ends with the script.
    command.args(["--pid", "--fork", "--kill-child", "sh", "-ec", SCRIPT, "sh"]);
    let output = Output::of(command.arg(binary()).arg(dir.path()));
    assert_eq!(output.out, "10.1.0.2\n10.1.0.2\nweb\n", "{output:?}");
}
