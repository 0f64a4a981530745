//! Rules between containers, on one host and on two.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6, TcpStream};

use nix::net::if_::if_nametoindex;
use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use vxmesh::api::{NodeState, Service};

use super::lab::{
    Connection, Member, expect_drops, expect_icmp_error, hosts, listen, member, reaches, receive, udp_socket,
};
use support::frames::{BROADCAST, IPV4, Mac, UDP, ethernet, ipv4, udp};
use support::host::Host;
use support::lab::Pair;
use support::on_wire::OnWire;
use support::raw::PacketSocket;
use support::slow_disk::Disk;
use support::{SHORT_WAIT, root, tool, wait_until};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
const GATEWAY_MAC: Mac = [0x02, 0x42, 10, 1, 0, 1];
/// The payload of frames that must not arrive.
const MARK: &[u8] = b"must not arrive!";

fn v4(member: &Member) -> Ipv4Addr {
    let IpAddr::V4(ip) = member.v4 else { unreachable!() };
    ip
}

/// Returns the service's virtual IP.
fn create_shop(host: &Host, options: &str) -> IpAddr {
    host.ok(&format!("service create shop --network red {options}"));
    let shop: Service = serde_json::from_value(host.api("GET", "/v1/services/shop", &Value::Null).body).unwrap();
    shop.networks[0].vips[0]
}

#[test]
fn a_tightened_rule_ends_running_connections() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let vip = create_shop(b, "--publish 8080:80");
    let (web, near) = (member((a, b), "web", ""), member((a, b), "near", ""));
    let db = member((b, a), "db", "--service shop");
    let (of_db, of_near, of_outside) = (listen(&db.ns, 80), listen(&near.ns, 80), listen(&b.ns, 7000));
    let ended = [
        Connection::open(&web.ns, (db.v4, 80), &of_db),
        Connection::open(&web.ns, (db.v6, 80), &of_db),
        Connection::open(&web.ns, (vip, 80), &of_db),
        Connection::open(&web.ns, (near.v6, 80), &of_near),
        Connection::open(&web.ns, (b.vtep, 7000), &of_outside),
    ];
    let kept = Connection::open(&web.ns, (near.v4, 80), &of_near);
    let answering = Connection::open(&db.ns, (web.v4, 80), &listen(&web.ns, 80));
    let (client, server) = (udp_socket(&web.ns, (web.v6, 0)), udp_socket(&db.ns, (db.v6, 80)));
    client.connect((db.v6, 80)).unwrap();
    client.send(b"before").unwrap();
    server.connect(receive(&server).1).unwrap();

    a.ok(&format!("policy allow {} {}:80", web.name, near.v4));
    ended.iter().for_each(Connection::expect_reset);
    [&kept, &answering].into_iter().for_each(Connection::expect_alive);
    [&client, &server].into_iter().for_each(|socket| expect_icmp_error(socket, MARK));

    // The same at the server's end: for a container, a program of another host, and a client of a published port.
    let ended = [
        Connection::open(&near.ns, (vip, 80), &of_db),
        Connection::open(&a.ns, (db.v4, 80), &of_db),
        Connection::open(&b.ns, (a.vtep, 8080), &of_db),
    ];
    let of_own_host = Connection::open(&b.ns, (db.v4, 80), &of_db);
    a.ok(&format!("policy allow --ingress shop {}", web.name));
    ended.iter().for_each(Connection::expect_reset);
    of_own_host.expect_alive();
    assert!(reaches(&b.ns, (db.v4, 80)) && !reaches(&a.ns, (db.v4, 80)) && !reaches(&near.ns, (db.v6, 80)));
}

#[test]
fn a_check_judges_every_address_of_a_peer_and_a_deny_warns_of_those_that_it_misses() {
    need!(root());
    let Pair { a, b } = &hosts("");
    create_shop(b, "");
    let (web, db) = (member((a, b), "web", ""), member((b, a), "db", "--service shop --label tier=data"));
    let _server = listen(&db.ns, 80);
    let link_local = vxmesh::wire::mac::Mac(db.mac).link_local();
    let scope = web.ns.enter(|| if_nametoindex("eth0")).unwrap();
    let addresses = [(db.v4, 80).into(), (db.v6, 80).into(), SocketAddrV6::new(link_local, 80, 0, scope).into()];
    let first_open = || addresses.into_iter().find(|to: &SocketAddr| reaches(&web.ns, *to)).map(|to| to.ip());

    let expect_checks = |open: Option<IpAddr>| {
        let lines = [&db.name, "tier=data", "shop"].map(|peer| format!("policy check {} {peer}:80", web.name));
        let lines = [&lines[..], &[format!("policy check --ingress {} {}:80", db.name, web.name)]].concat();
        for host in [a, b] {
            let code = Some(open.is_none().into());
            wait_until(&lines[0], || host.try_line(&lines[0]).code == code);
            let said = host.try_line(&lines[0]).out;
            assert!(open.is_none_or(|ip| said.contains(&format!("is allowed at {ip}"))), "{said}");
            lines.iter().for_each(|line| assert_eq!(host.try_line(line).code, code, "{line}"));
        }
    };
    for (subnet, open) in [("10.0.0.0/8", db.v6), ("fd01::/64", link_local.into())] {
        let denied = a.try_line(&format!("policy deny {} {subnet}", web.name));
        let warning = format!("{} can still be reached at {open}", db.name);
        assert!((denied.err + &a.try_line("policy ls").err).contains(&warning));
        assert_eq!(first_open(), Some(open));
        wait_until("the other host has the rule", || b.ok("policy ls").contains(subnet));
        expect_checks(Some(open));
    }

    // A rule for a name covers the link-local address too.
    for (subject, rule) in [(&web.name, "deny fe80::/10"), (&db.name, &format!("deny --ingress {}", web.name))] {
        let (verb, target) = rule.rsplit_once(' ').unwrap();
        let host = if *subject == web.name { a } else { b };
        host.ok(&format!("policy {verb} {subject} {target}"));
        assert_eq!(first_open(), None);
        expect_checks(None);
        host.ok(&format!("policy rm {subject} {target}"));
        expect_checks(Some(link_local.into()));
    }

    db.ns.ip(&format!("address del {link_local}/64 dev eth0"));
    expect_checks(None);
}

#[test]
fn one_refusal_is_one_event_and_a_dry_run_only_reports() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let (web, db) = (member((a, b), "web", ""), member((b, a), "db", ""));
    let _servers = [80, 81].map(|port| listen(&db.ns, port));
    a.ok(&format!("policy deny {} {}:80", web.name, db.name));
    a.ok(&format!("policy deny --dry-run {} {}:81", web.name, db.name));
    let began = std::time::Instant::now();
    for ip in [db.v4, db.v6, db.v4] {
        assert!(!reaches(&web.ns, (ip, 80)) && reaches(&web.ns, (ip, 81)));
        let socket = udp_socket(&web.ns, (if ip.is_ipv4() { web.v4 } else { web.v6 }, 0));
        socket.connect((ip, 80)).unwrap();
        expect_icmp_error(&socket, MARK);
    }
    let most = 1 + began.elapsed().as_secs() as usize / 10;
    for (verb, port) in [("refused", 80), ("would refuse", 81)] {
        let (web, name, ip) = (&web.name, &db.name, db.v4);
        let rule = format!("deny {name}:{port}");
        let sentence = format!("policy {verb} a connection from {web} to {name} ({ip}), TCP port {port}: ");
        let has_both = |line: &str| line.contains(&sentence) && line.contains(&rule);
        wait_until(&sentence, || a.ok("events").lines().any(has_both));
        assert!(a.ok("events").matches(&format!("policy {verb} ")).count() <= most);
    }
    wait_until("flows has the refusals", || b.ok("flows --refused").contains(&web.name));
    assert!(a.status().problems.is_empty(), "{:?}", a.status().problems);
}

#[test]
fn rules_belong_to_an_endpoint_and_not_to_its_address() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let floating = Ipv4Addr::new(10, 1, 0, 200);
    let db = member((b, a), "db", "");
    let api = member((a, b), "api", &format!("--ip 10.1.0.50 --allow-address {floating}"));
    let rival = member((a, b), "rival", &format!("--allow-address {floating}"));
    let (_listener, server) = (listen(&db.ns, 80), udp_socket(&db.ns, (db.v4, 80)));
    b.ok(&format!("policy allow --ingress {} {}", db.name, api.name));
    a.ok(&format!("policy deny {} {}:81", api.name, db.name));
    assert!(reaches(&api.ns, (db.v4, 80)) && !reaches(&rival.ns, (db.v4, 80)));

    // One flow, from two holders of its address, and through the router, which hides the sender's MAC.
    let send = |from: &Member, to: Mac, source: Ipv4Addr, payload: &[u8]| {
        let packet = ipv4(source, v4(&db), UDP, &udp(7777, 80, payload));
        PacketSocket::open(&from.ns, "eth0").send(&ethernet(to, from.mac, IPV4, &packet));
    };
    api.ns.address(&format!("{floating}/32"), "eth0");
    for (source, to) in [(floating, db.mac), (floating, GATEWAY_MAC)] {
        send(&api, db.mac, source, b"of api");
        assert_eq!(receive(&server).0, b"of api");
        expect_drops(b, 1, "the rival's datagram", || send(&rival, to, source, MARK));
    }
    send(&api, db.mac, v4(&api), b"of api");
    assert_eq!(receive(&server).0, b"of api");

    a.ok(&format!("detach {}", api.name));
    let heir = member((a, b), "heir", "--ip 10.1.0.50");
    assert_eq!((heir.v4, heir.mac), (api.v4, api.mac));
    assert!(!reaches(&heir.ns, (db.v4, 80)));
    expect_drops(b, 1, "the heir's datagram in the old flow", || send(&heir, db.mac, v4(&heir), MARK));
    let _other = listen(&db.ns, 81);
    b.ok(&format!("policy allow --ingress {} {}:81", db.name, heir.name));
    assert!(reaches(&heir.ns, (db.v4, 81)), "nor does it inherit a deny");
}

#[test]
fn a_published_port_or_a_virtual_ip_leads_around_no_rule() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let vip = create_shop(b, "--publish 8080:80 --publish published=8082,target=80,mode=host");
    let (web, near) = (member((a, b), "web", ""), member((a, b), "near", ""));
    let db = member((b, a), "db", "--service shop --publish 8081:80 --publish published=8083,target=80,mode=host");
    let server = listen(&db.ns, 80);
    let mut ways = vec![SocketAddr::from((vip, 80)), (a.vtep, 8080).into(), (a.vtep, 8081).into()];
    ways.extend([8080, 8081, 8082, 8083].map(|port| SocketAddr::new(b.vtep, port)));
    for way in &ways {
        Connection::open(&web.ns, *way, &server);
    }
    a.ok(&format!("policy deny {} {}", web.name, db.name));
    a.ok(&format!("policy allow {} {}:80", near.name, db.name));
    for way in &ways {
        assert!(!reaches(&web.ns, *way) && reaches(&near.ns, *way), "{way}");
    }
    b.ok(&format!("policy allow --ingress {} {}", db.name, web.name));
    for way in &ways {
        // The edge process of the server's host accepts before it calls the container.
        expect_drops(b, 1, &way.to_string(), || drop(near.ns.enter(|| TcpStream::connect_timeout(way, SHORT_WAIT))));
    }
}

#[test]
fn broadcasts_and_multicast_lead_around_no_rule() {
    need!(root());
    let Pair { a, b } = &hosts("--opt multicast");
    let [closed, denied, free] = ["closed", "denied", "free"].map(|label| member((a, b), label, ""));
    let (db, other) = (member((b, a), "db", ""), member((b, a), "other", ""));
    let (of_db, of_other) = (PacketSocket::open(&db.ns, "eth0"), PacketSocket::open(&other.ns, "eth0"));
    a.ok(&format!("policy allow {} {}", closed.name, other.name));
    a.ok(&format!("policy deny {} {}", denied.name, db.name));
    let send = |from: &Member, (mac, to, ports): (Mac, Ipv4Addr, (u16, u16)), payload: &[u8]| {
        let packet = ipv4(v4(from), to, UDP, &udp(ports.0, ports.1, payload));
        PacketSocket::open(&from.ns, "eth0").send(&ethernet(mac, from.mac, IPV4, &packet));
    };
    let group = ([1, 0, 0x5e, 0, 0, 251], Ipv4Addr::new(224, 0, 0, 251), (7777, 5353));
    for from in [&closed, &denied] {
        send(from, (other.mac, v4(&other), (7777, 80)), from.name.as_bytes());
        wait_until("an allowed datagram arrives", || of_other.has_heard(from.name.as_bytes()));
        for way in [
            group,
            (BROADCAST, Ipv4Addr::BROADCAST, (7777, 80)),
            (BROADCAST, Ipv4Addr::new(10, 1, 0, 255), (7777, 80)),
            (BROADCAST, Ipv4Addr::BROADCAST, (68, 67)),
            // The allowed flow, to other MACs.
            (BROADCAST, v4(&other), (7777, 80)),
            (db.mac, v4(&other), (7777, 80)),
        ] {
            expect_drops(a, 1, &format!("{way:?}"), || send(from, way, MARK));
        }
    }
    a.ok(&format!("policy allow {} 224.0.0.251:5353", closed.name));
    b.ok(&format!("policy deny --ingress {} {}", db.name, closed.name));
    send(&closed, group, MARK);
    wait_until("an allowed group gets it", || of_other.has_heard(MARK));
    send(&free, group, b"free");
    wait_until("db hears others", || {
        let frames = of_db.frames();
        assert!(!frames.iter().any(|frame| frame.ends_with(MARK)));
        frames.iter().any(|frame| frame.ends_with(b"free"))
    });
}

#[test]
fn later_fragments_have_the_verdict_of_the_first() {
    need!(root());
    let Pair { a, b } = &hosts("");
    let (web, db) = (member((a, b), "web", ""), member((b, a), "db", ""));
    let ear = PacketSocket::open(&db.ns, "eth0");
    a.ok(&format!("policy allow {} {}:80-81", web.name, db.name));
    b.ok(&format!("policy allow --ingress {} {}:80", db.name, web.name));
    for (from, to) in [(web.v4, db.v4), (web.v6, db.v6)] {
        let (client, server) = (udp_socket(&web.ns, (from, 0)), udp_socket(&db.ns, (to, 80)));
        for (judge, port) in [(b, 81), (a, 82)] {
            expect_drops(judge, 3, "all fragments", || _ = client.send_to(&MARK.repeat(250), (to, port)).unwrap());
        }
        client.send_to(&[7; 9000], (to, 80)).unwrap();
        let (question, peer) = receive(&server);
        server.send_to(&question, peer).unwrap();
        assert_eq!(receive(&client).0, [7; 9000]);
    }
    assert!(!ear.has_heard(MARK));
}

#[test]
fn a_restart_remembers_who_began_a_connection() {
    need!(root());
    let Pair { mut a, mut b } = hosts("");
    let (web, db) = (member((&a, &b), "web", ""), member((&b, &a), "db", ""));
    let (of_db, _of_web) = (listen(&db.ns, 80), listen(&web.ns, 80));
    // Each host would refuse the connection if the other side had begun it.
    a.ok(&format!("policy allow {} {}:80", web.name, db.name));
    a.ok(&format!("policy deny --ingress {} any", web.name));
    b.ok(&format!("policy allow --ingress {} {}:80", db.name, web.name));
    b.ok(&format!("policy deny {} any", db.name));
    let running = [db.v4, db.v6].map(|ip| Connection::open(&web.ns, (ip, 80), &of_db));
    for host in [&mut a, &mut b] {
        assert!(host.terminate().success());
        host.restart();
    }
    running.iter().for_each(Connection::expect_alive);
    assert!(!reaches(&db.ns, (web.v4, 80)) && !reaches(&web.ns, (db.v4, 81)));

    let file = a.data_dir().join("connections");
    let size = std::fs::metadata(&file).unwrap().len();
    let later = Connection::open(&web.ns, (db.v4, 80), &of_db);
    wait_until("a checkpoint has the new connection", || std::fs::metadata(&file).unwrap().len() > size);
    a.kill_9();
    a.restart();
    running.iter().chain([&later]).for_each(Connection::expect_alive);

    // Without a record, no segment is believed.
    a.kill_9();
    std::fs::write(&file, "damaged beyond repair").unwrap();
    a.restart();
    later.expect_reset_when_used();
    assert!(reaches(&web.ns, (db.v4, 80)) && !reaches(&db.ns, (web.v4, 80)));
}

#[test]
fn a_first_rule_after_a_restart_or_a_crash_ends_only_what_it_refuses() {
    need!(root());
    let Pair { mut a, b } = hosts("");
    let web = member((&b, &a), "web", "");
    let of_web = listen(&web.ns, 80);
    for (label, is_killed) in [("db1", false), ("db2", true)] {
        let db = member((&a, &b), label, "");
        let of_db = listen(&db.ns, 5432);
        let clients = [db.v4, db.v6].map(|ip| Connection::open(&web.ns, (ip, 5432), &of_db));
        let outgoing = Connection::open(&db.ns, (web.v4, 80), &of_web);
        if is_killed {
            a.kill_9();
        } else {
            // No socket shows the next daemon that the container is the server.
            drop(of_db);
            assert!(a.terminate().success());
        }
        a.restart();
        clients[0].expect_alive();
        a.ok(&format!("policy allow {} updates.example:443", db.name));
        outgoing.expect_reset();
        clients.iter().for_each(Connection::expect_alive);
    }
}

/// With a thousand containers, reading their sockets takes many seconds.
#[test]
fn after_a_crash_peers_and_commands_are_answered_before_sockets_are_read_and_only_a_first_rule_waits() {
    need!(root());
    need!(tool("cc"));
    let Pair { mut a, b } = hosts("");
    let web = member((&b, &a), "web", "");
    let [db, confined] = ["db", "confined"].map(|label| member((&a, &b), label, ""));
    a.ok(&format!("policy allow {} updates.example:443", confined.name));
    let (of_web, of_db) = (listen(&web.ns, 80), listen(&db.ns, 5432));
    let client = Connection::open(&web.ns, (db.v4, 5432), &of_db);
    let outgoing = Connection::open(&db.ns, (web.v4, 80), &of_web);

    let tcp_table = Disk::of_tcp_table();
    tcp_table.hold();
    a.arguments.extend(tcp_table.arguments());
    a.kill_9();
    let are_all_up = || b.nodes().iter().all(|node| node.state == NodeState::Up);
    wait_until("the peer misses the host", || !are_all_up());
    a.start_again();
    tcp_table.wait_reached();
    assert!(!reaches(&confined.ns, (web.v4, 80)));
    wait_until("the host answers its peer", are_all_up);
    a.wait_ready();
    let _new = member((&a, &b), "new", "");

    std::thread::scope(|scope| {
        let on_own_host = scope.spawn(|| a.ok(&format!("policy allow {} mirror.example:443", db.name)));
        let said = b.try_line(&format!("policy allow {} updates.example:443", db.name));
        assert!(said.ok() && said.err.contains("was not confirmed by"), "{}", said.err);
        assert!(!on_own_host.is_finished(), "a rule was confirmed before it applies");
        client.expect_alive();
        tcp_table.release();
    });
    outgoing.expect_reset();
    client.expect_alive();
}

#[test]
fn a_daemon_that_is_stopped_while_it_reads_sockets_still_saves_their_connections() {
    need!(root());
    need!(tool("cc"));
    let Pair { mut a, b } = hosts("");
    let (web, db) = (member((&b, &a), "web", ""), member((&a, &b), "db", ""));
    let of_db = listen(&db.ns, 5432);
    let client = Connection::open(&web.ns, (db.v4, 5432), &of_db);

    let tcp_table = Disk::of_tcp_table();
    tcp_table.hold();
    a.arguments.extend(tcp_table.arguments());
    a.kill_9();
    a.restart();
    kill(a.pid(), Signal::SIGTERM).unwrap();
    wait_until("the daemon puts off its exit", || a.log().contains("before shutting down"));
    tcp_table.release();

    a.restart();
    a.ok(&format!("policy allow {} updates.example:443", db.name));
    client.expect_alive();
}

#[test]
fn a_start_does_not_read_the_sockets_of_containers_with_rules_or_without_connections() {
    need!(root());
    need!(tool("cc"));
    let Pair { mut a, b } = hosts("");
    let [idle, server] = ["idle", "server"].map(|label| member((&a, &b), label, ""));
    a.ok("policy allow network:red updates.example:443");
    let _listener = listen(&server.ns, 80);
    a.ok("network create open");
    let _without_connections = support::cluster::container(&a, "open", "");

    // A daemon that read them would never exit.
    let tcp_table = Disk::of_tcp_table();
    tcp_table.hold();
    a.arguments.extend(tcp_table.arguments());
    for signal in [Signal::SIGKILL, Signal::SIGTERM] {
        a.end(signal);
        a.restart();
        assert!(!reaches(&idle.ns, (server.v4, 80)), "after {signal}");
    }
    assert!(a.terminate().success());
}

#[test]
fn a_captured_member_gets_no_frame_past_a_rule_of_the_receiving_host() {
    need!(root());
    let Pair { a, b } = &hosts("--opt multicast");
    let (db, api) = (member((a, b), "db", "--publish 8080:80/udp"), member((a, b), "api", ""));
    let own = member((b, a), "own", "");
    a.ok(&format!("policy allow --ingress {} {} {}:81", db.name, api.name, own.name));
    let header = OnWire::between(b, &own.ns, (&api.ns, api.v4)).tagged_header();
    let (ear, wire) = (PacketSocket::open(&db.ns, "eth0"), udp_socket(&b.ns, (b.vtep, 0)));
    let send = |frame: Vec<u8>| _ = wire.send_to(&[&header[..], &frame].concat(), (a.vtep, 4789)).unwrap();
    let datagram = |source, port, payload| ipv4(source, v4(&db), UDP, &udp(7777, port, payload));
    wait_until("what is allowed arrives", || {
        send(ethernet(db.mac, own.mac, IPV4, &datagram(v4(&own), 81, b"allowed")));
        ear.has_heard(b"allowed")
    });
    let mut later_fragment = datagram(v4(&own), 81, MARK);
    later_fragment[7] = 2;
    let error = [&[3, 3, 0, 0, 0, 0, 0, 0], &ipv4(v4(&db), v4(&own), UDP, &udp(9, 9, MARK))[..]].concat();
    let segment = [&[30, 97, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x12, 1, 0, 0, 0, 0, 0], MARK].concat();
    for (what, to, from, kind, packet) in [
        ("another port", db.mac, own.mac, IPV4, datagram(v4(&own), 80, MARK)),
        ("as if routed", db.mac, GATEWAY_MAC, IPV4, datagram(v4(&own), 80, MARK)),
        ("as a broadcast", BROADCAST, own.mac, IPV4, datagram(v4(&own), 80, MARK)),
        ("as the gateway", db.mac, GATEWAY_MAC, IPV4, datagram(GATEWAY, 82, MARK)),
        ("as a client outside", db.mac, GATEWAY_MAC, IPV4, datagram(Ipv4Addr::new(203, 0, 113, 9), 80, MARK)),
        ("as an answer", db.mac, own.mac, IPV4, ipv4(v4(&own), v4(&db), 6, &segment)),
        ("as an ICMP error", db.mac, own.mac, IPV4, ipv4(v4(&own), v4(&db), 1, &error)),
        ("as a later fragment", db.mac, own.mac, IPV4, later_fragment),
        ("not as IP", db.mac, own.mac, 0x88b5, MARK.to_vec()),
    ] {
        // Datagrams of one flow that arrive together are joined.
        expect_drops(a, 1, what, || (0..8).for_each(|_| send(ethernet(to, from, kind, &packet))));
    }
    send(ethernet(db.mac, own.mac, IPV4, &datagram(v4(&own), 81, b"the last")));
    wait_until("the last frame arrives", || {
        let frames = ear.frames();
        assert!(!frames.iter().any(|frame| frame.ends_with(MARK)));
        frames.iter().any(|frame| frame.ends_with(b"the last"))
    });
}
