//! `top`, `flows` and the flow log say what has passed, and what has not.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use vxmesh::api::{Flow, PartyKind, Verdict};

use super::{Running, at, flows, iperf, named, top, top_of, vip, wait_flow};
use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, see, see_large, see_udp, v6};
use support::cluster::wait_down;
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Netns;
use support::problems::{wait_named, wait_over};
use support::{SHORT_WAIT, holds_within, root, tool, wait_until};

const IPERF: u16 = 5201;

/// Sends 60 MB with iperf3. The connection, the link and the sums of `ends` must have them, to 1 %. iperf3 ends without
/// waiting for bytes on the way, so its two ends may differ. The window and the rate keep these bytes few.
fn agrees(lab: &EgressLab<2>, (client, server): (&Netns, &Netns), to: SocketAddr, ends: [&str; 2]) -> Flow {
    let host = &lab.hosts[1];
    let report = iperf(client, server, to, "--bytes 60M --window 64K --bitrate 600M");
    let [sent, received] = ["sum_sent", "sum_received"].map(|end| report[end]["bytes"].as_u64().unwrap());
    let is_near = |counted: u64| (received - received / 100..=sent + sent / 100).contains(&counted);
    let filter = format!("--from {} --to {}", ends[0], ends[1]);
    let flow = wait_flow(host, &filter, |flow| !flow.open && is_near(flow.amounts.sent_bytes));
    let agrees = holds_within(SHORT_WAIT, || {
        let traffic = top(host);
        let links = traffic
            .links
            .iter()
            .map(|it| &it.link)
            .filter(|link| (&link.source, &link.destination) == (&flow.source, &flow.destination));
        let of = |name: &str| {
            traffic.containers.iter().map(|it| &it.traffic).find(|it| it.container.name == name).map(|it| it.amounts)
        };
        is_near(links.map(|link| link.amounts.sent_bytes).sum())
            && of(ends[0]).is_none_or(|client| is_near(client.sent_bytes))
            && of(ends[1]).is_none_or(|server| is_near(server.received_bytes))
    });
    assert!(agrees, "iperf3 has sent {sent}: {:#?}", top(host));
    println!("{ends:?}: iperf3 sent {sent} and received {received}, flows {}", flow.amounts.sent_bytes);
    wait_until("each of iperf3's connections has one line", || flows(host, &filter).len() == 2);
    flow
}

#[test]
fn bytes_agree_with_iperf_on_plain_and_encrypted_networks() {
    need!(root().and(tool("iperf3")));
    for options in ["", "--opt encrypted"] {
        let lab = EgressLab::<2>::new();
        lab.network(options);
        let [web, db, near, other] = [(0, "web"), (1, "db"), (0, "near"), (0, "other")]
            .map(|(host, name)| named(&lab.hosts, host, "red", name, ""));
        let flow = agrees(&lab, (&web, &db), at(&lab.hosts[0], "db", IPERF), ["web", "db"]);
        assert_eq!((&*flow.node_name, &*flow.traffic_direction), (lab.hosts[0].ns.name(), "EGRESS"));
        assert_eq!(flow.destination.node_name.as_deref(), Some(lab.hosts[1].ns.name()));
        assert_eq!((flow.fate.verdict, flow.l4["TCP"].destination_port), (Verdict::Forwarded, Some(IPERF)));
        let by_v6 = SocketAddr::new(lab.hosts[0].endpoint("other").addresses[1].addr(), IPERF);
        assert_eq!(agrees(&lab, (&near, &other), by_v6, ["near", "other"]).ip.version, "IPv6");
    }
}

#[test]
fn bytes_agree_with_iperf_by_virtual_ip_published_port_and_the_way_out() {
    need!(root().and(tool("iperf3")));
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[1].ok("service create shop --network red");
    lab.hosts[1].ok("service create front --network red --publish 8080:5201");
    let backend = named(&lab.hosts, 1, "red", "shop-1", "--service shop");
    let front = named(&lab.hosts, 1, "red", "front-1", "--service front");
    let [web, backup] = ["web", "backup"].map(|name| named(&lab.hosts, 0, "red", name, ""));

    let called = vip(&lab.hosts[0], "shop", IPERF);
    let flow = agrees(&lab, (&web, &backend), called, ["web", "shop-1"]);
    assert_eq!(flow.destination_service.unwrap().name, "shop");
    assert_eq!((flow.ip.destination, flow.ip.backend), (called.ip(), Some(at(&lab.hosts[0], "shop-1", 0).ip())));
    assert!(lab.hosts[0].ok("flows --to shop").contains("shop:5201>shop-1"));

    let published = SocketAddr::new(Fabric::vtep(1), 8080);
    let flow = agrees(&lab, (&lab.outside, &front), published, ["outside", "front-1"]);
    assert_eq!((flow.source.kind, flow.ip.source), (PartyKind::Outside, Fabric::vtep(OUTSIDE)));
    assert_eq!((&*flow.traffic_direction, &*flow.destination_service.unwrap().name), ("INGRESS", "front"));

    agrees(&lab, (&backup, &lab.outside), SocketAddr::new(Fabric::vtep(OUTSIDE), IPERF), ["backup", "outside"]);
    let table = lab.hosts[0].ok("top");
    println!("{table}{}", lab.hosts[0].ok("flows"));
    assert!(table.starts_with("NAME ") && table.lines().count() == 5, "{table}");
}

#[test]
fn datagrams_fragments_and_pings_are_connections_too() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    let [web, db] = [(0, "web"), (1, "db")].map(|(host, name)| named(&lab.hosts, host, "red", name, ""));
    let (_mirrors, host) = ([AddressMirror::start(&db), AddressMirror::start(&lab.outside)], &lab.hosts[1]);
    let (client, _) = see_large(&web, at(host, "db", PORT)).unwrap();
    let is_it = |flow: &Flow| flow.l4.get("UDP").is_some_and(|udp| udp.source_port == Some(client.port()));
    // Fragments count with the header of UDP.
    let flow = wait_flow(host, "--from web", |flow| is_it(flow) && flow.amounts.received_bytes >= 30_000);
    assert!(flow.open && flow.amounts.sent_packets >= 21, "{flow:?}");
    see_udp(&web, SocketAddr::new(v6(OUTSIDE), PORT)).unwrap();
    wait_flow(host, &format!("--to {}", v6(OUTSIDE)), |flow| flow.amounts.received_packets == 1);
    web.run(&format!("ping -c 3 -i 0.01 {}", at(host, "db", 0).ip()));
    wait_flow(host, "--to db", |flow| flow.l4.contains_key("ICMPv4") && flow.amounts.received_packets == 3);
    assert_eq!(flows(host, "--refused"), []);
}

#[test]
fn each_refusal_has_its_verdict_and_its_reason() {
    need!(root().and(tool("nft")));
    let lab = EgressLab::<2>::new();
    lab.network("");
    let host = &lab.hosts[1];
    host.ok("network create blue --subnet 10.2.0.0/24");
    host.ok("service create shop --network red");
    wait_network("blue", &[&lab.hosts[0]]);
    let [web, db] = [(0, "web"), (1, "db")].map(|(host, name)| named(&lab.hosts, host, "red", name, ""));
    let _far = named(&lab.hosts, 1, "blue", "far", "");
    db.run(
        "nft add table ip wall ; add chain ip wall in { type filter hook input priority 0 ; } ; \
         add rule ip wall in tcp dport 7 drop",
    );
    let outside = |port| SocketAddr::new(Fabric::vtep(OUTSIDE), port);
    let refusals = [
        (at(host, "db", 1), Verdict::Refused, None),
        (outside(2), Verdict::Refused, None),
        (SocketAddr::new(Fabric::vtep(1), 3), Verdict::Dropped, Some("egress")),
        (at(host, "far", 4), Verdict::Dropped, Some("no-route")),
        (vip(host, "shop", 5), Verdict::Dropped, Some("no-backend")),
        (at(host, "db", 7), Verdict::Unanswered, None),
    ];
    for (to, ..) in refusals {
        web.enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(500))).unwrap_err();
    }
    see_udp(&web, at(host, "db", 6)).unwrap_err();
    for (to, verdict, reason) in refusals.into_iter().chain([(at(host, "db", 6), Verdict::Refused, None)]) {
        let is_it = |flow: &Flow| flow.l4.values().any(|at| at.destination_port == Some(to.port()));
        let fate = wait_flow(host, "--refused --from web", is_it).fate;
        assert_eq!((fate.verdict, fate.drop_reason_desc.as_deref()), (verdict, reason), "{to}");
        assert!(fate.reason.is_some());
    }
    wait_until("top counts them", || top_of(host, "web").refused == 7);
    assert_eq!(top_of(host, "db").refused, 0, "only the client counts");
    assert!(host.ok("flows --refused").contains("dropped: egress\n"));
}

#[test]
fn followers_hear_of_lasting_and_of_ended_connections_with_the_names_of_their_time() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    let [web, db] = [(0, "web"), (1, "db")].map(|(host, name)| named(&lab.hosts, host, "red", name, ""));
    let follower = Running::start(&mut lab.hosts[1].command(&["flows", "--follow", "--to", "db"]));
    follower.line_with("VERDICT");
    let (listener, to) = (db.enter(|| TcpListener::bind(("::", 5432)).unwrap()), at(&lab.hosts[0], "db", 5432));
    let mut client = web.enter(|| TcpStream::connect(to).unwrap());
    let (mut server, _) = listener.accept().unwrap();
    client.write_all(&[7; 1234]).unwrap();
    server.read_exact(&mut [0; 1234]).unwrap();
    let port = format!("web:{} ", client.local_addr().unwrap().port());
    let line = follower.line_with(&port);
    assert!(line.contains(" db:5432 ") && line.contains(" 1.23kB ") && line.ends_with(" open"), "{line}");
    assert_eq!(top_of(&lab.hosts[1], "web").connections, 1);

    // Another container gets the address.
    let address = at(&lab.hosts[0], "web", 0).ip();
    lab.hosts[0].ok("detach web");
    let _next = named(&lab.hosts, 0, "red", "next", &format!("--ip {address}"));
    assert!(follower.line_with(&port).ends_with(" closed"));
    assert_eq!(flows(&lab.hosts[1], "--from web").len(), 1);
    assert_eq!((flows(&lab.hosts[1], "--from next").len(), top_of(&lab.hosts[1], "next").amounts.sent_bytes), (0, 0));

    lab.hosts[0].kill_9();
    wait_down(&lab.hosts[1], &lab.hosts[0]);
    let name = lab.hosts[0].ns.name();
    follower.line_with(&format!("warning: no data from {name}: host {name} does not answer"));
    let table = lab.hosts[1].try_line("top");
    assert!(table.ok() && table.out.contains("\ndb ") && table.err.contains(name), "{table:?}");
}

#[test]
fn the_flow_log_has_each_connection_once_and_says_when_it_cannot() {
    need!(root());
    let (dir, fabric) = (tempfile::tempdir().unwrap(), Fabric::new());
    let file = dir.path().join("later/flows.json");
    let mut hosts = [Host::start(fabric.plug(1), Fabric::vtep(1), &["--flow-log", file.to_str().unwrap()])];
    let problem = wait_named(&hosts[0], "flow_log_unwritable", &[]);
    std::fs::create_dir(dir.path().join("later")).unwrap();
    wait_over(&hosts[0], &problem);
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    let [web, db] = ["web", "db"].map(|name| named(&hosts, 0, "red", name, ""));
    let (_mirror, to) = (AddressMirror::start(&db), at(&hosts[0], "db", PORT));
    let logged = || -> Vec<Flow> {
        let text = std::fs::read_to_string(&file).unwrap();
        text.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    (0..50).for_each(|_| assert!(see(&web, to).is_ok()));
    wait_until("the log has the ended connections", || logged().len() >= 50);
    see_udp(&web, to).unwrap();
    assert!(hosts[0].terminate().success());
    let open: Vec<bool> = logged().iter().map(|flow| flow.open).collect();
    assert_eq!(open, [vec![false; 50], vec![true]].concat());
    assert!(logged().iter().all(|flow| (&*flow.source.name, &*flow.destination.name) == ("web", "db")));
}
