//! The filters of `flows` and `capture`, DNS, and what `flows` and `top` say of odd connections and of crowds.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use vxmesh::api::{FlowReport, FlowState, PartyKind, TrafficReport, Verdict};

use super::{Running, at, flows, named, wait_flow};
use crate::edge::basics::{AddressMirror, PORT, see, see_udp};
use support::dns::{self, ELSEWHERE, Manner, Upstream};
use support::host::Host;
use support::lab::one_host;
use support::netns::{Netns, Output};
use support::{root, tool, wait_until};

fn json_lines<T: serde::de::DeserializeOwned>(host: &Host, line: &str) -> Vec<T> {
    host.ok(&format!("{line} --format json")).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn send(from: &Netns, port: u16, to: impl IntoIterator<Item = SocketAddr> + Send, bytes: usize) {
    from.enter(|| {
        let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
        to.into_iter().for_each(|to| assert_eq!(socket.send_to(&vec![7; bytes], to).unwrap(), bytes));
    });
}

#[test]
fn a_filter_is_understood_or_refused_and_servers_outside_have_the_names_that_were_asked_for() {
    need!(dns::can());
    let hosts = [dns::host(&["127.0.0.53"])];
    let host = &hosts[0];
    let _upstream = Upstream::start(&host.ns, Ipv4Addr::new(127, 0, 0, 53), Manner::Honest);
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create blue --subnet 10.2.0.0/24");
    let [web, db] = [("shop-web-1", "--alias web"), ("db", "--alias postgres --label team=data")]
        .map(|(name, more)| named(&hosts, 0, "red", name, more));
    let _mirror = AddressMirror::start(&db);
    see(&web, at(host, "db", PORT)).unwrap();
    see_udp(&web, at(host, "db", PORT)).unwrap();
    assert_eq!(dns::data(&web, "Api.Example.ORG"), [ELSEWHERE]);
    assert_eq!(dns::code(&web, "+tcp nobody.vxmesh.internal"), "NXDOMAIN");
    // From a low port to a high one, as a server would answer.
    send(&web, 53, [SocketAddr::new(ELSEWHERE.parse().unwrap(), 50_000)], 1);

    let outside = wait_flow(host, "--from web --to outside", |_| true);
    assert_eq!((outside.destination.kind, &*outside.destination.name), (PartyKind::Outside, "api.example.org"));
    let counts = [
        ("--to db:80", 2),
        ("--to db:81", 0),
        ("--to postgres:80/udp", 1),
        ("--to db.red --protocol tcp", 1),
        ("--to 10.1.0.0/24 --from shop-web", 2),
        ("--to *.example.org", 1),
        ("--to api.example.org:50000", 1),
        ("--endpoint db", 2),
        ("--label team=data --label team", 2),
        ("--label team=video", 0),
        ("--port 49000-51000 --protocol udp --port 1 --to outside", 1),
        ("--network red --since 1h", 3),
        ("--network blue", 0),
    ];
    for (filter, count) in counts {
        wait_until(filter, || flows(host, filter).len() == count);
    }
    wait_until("the connections are too old", || flows(host, "--since 1s").is_empty());
    let slips = [
        ("--to bd", "\"bd\": did you mean db?"),
        ("--from red", "specify it with --network"),
        ("--network rde", "did you mean red?"),
        ("--to db:http", "write ports up to 65535"),
        ("--to 10.1.0.0/33", "invalid --to"),
        ("--protocol tpc", "write the protocol as"),
    ];
    for (filter, help) in slips {
        let refused = host.try_line(&format!("flows {filter}"));
        assert!(refused.code == Some(1) && refused.out.is_empty() && refused.err.contains(help), "{refused:?}");
    }
    assert!(host.try_line("flows --to pypi.org").err.contains("warning: no container is named pypi.org"));
    let reports: Vec<FlowReport> = json_lines(host, "flows --to db");
    assert_eq!(reports[0].workloads.source_workload.as_deref(), Some("shop-web"));

    let queries = |filter: &str| -> Vec<String> {
        let shown = |it: &Value| format!("{} {} {} {}", it["source"]["name"], it["name"], it["rcode"], it["addresses"]);
        json_lines(host, &format!("flows --dns {filter}")).iter().map(|it| shown(it).replace('"', "")).collect()
    };
    assert_eq!(queries("--from web --to *.org"), [format!("shop-web-1 api.example.org NOERROR [{ELSEWHERE}]")]);
    assert_eq!(queries("--refused"), ["shop-web-1 nobody.vxmesh.internal NXDOMAIN []"]);
    assert!(queries("--from db").is_empty());
    assert!(host.ok("flows --dns --to *.org").ends_with(&format!("api.example.org  A      {ELSEWHERE}\n")));
}

#[test]
fn resets_silence_old_addresses_and_crowds_are_shown_as_what_they_are() {
    need!(root());
    let hosts = [one_host()];
    let host = &hosts[0];
    host.ok("network create red --subnet 10.1.0.0/24");
    let [web, other, db] = ["web", "other", "db"].map(|name| named(&hosts, 0, "red", name, ""));
    let nobody = SocketAddr::from(([10, 1, 0, 200], 5432));
    send(&web, 0, [nobody], 1);

    let listener = db.enter(|| TcpListener::bind(("::", 5432)).unwrap());
    let to = at(host, "db", 5432);
    let mut client = web.enter(|| TcpStream::connect(to).unwrap());
    socket2::SockRef::from(&listener.accept().unwrap().0).set_linger(Some(Duration::ZERO)).unwrap();
    client.read(&mut [0]).unwrap_err();

    // More links than the server keeps.
    let ports = 9000..9300;
    let _servers: Vec<_> = db.enter(|| ports.clone().map(|port| UdpSocket::bind(("::", port)).unwrap()).collect());
    for client in [&web, &other] {
        send(client, 0, ports.clone().map(|port| SocketAddr::new(to.ip(), port)), 100);
    }
    let top = || serde_json::from_str::<TrafficReport>(&host.ok("top --format json")).unwrap();
    wait_until("both ends have counted", || {
        top().containers.iter().map(|it| it.traffic.amounts.bytes()).sum::<u64>() == 2 * 60_000
    });
    assert_eq!(top().links.iter().map(|it| it.link.amounts.bytes()).sum::<u64>(), 60_000);

    let state = |to: &str| json_lines::<FlowReport>(host, &format!("flows --from web --to {to}"))[0].state;
    assert_eq!([state("db:5432"), state("db:9000")], [Some(FlowState::Reset), Some(FlowState::NoReply)]);
    let lost = wait_flow(host, "--refused --from web", |flow| flow.ip.destination == nobody.ip());
    assert_eq!((lost.fate.verdict, lost.l4.contains_key("ARP")), (Verdict::Dropped, true));
}

#[test]
fn a_container_on_two_networks_has_one_name_and_its_capture_a_filter_and_a_snap_length() {
    need!(root().and(tool("tshark")));
    let (hosts, dir) = ([one_host()], tempfile::tempdir().unwrap());
    let host = &hosts[0];
    host.ok("network create front --subnet 10.1.0.0/24");
    host.ok("network create back --subnet 10.2.0.0/24");
    let api = named(&hosts, 0, "front", "api", "");
    host.ok(&format!("attach back --netns {} --name api --ifname eth1", api.name()));
    let _peers = [("front", "web"), ("back", "db"), ("back", "cache")].map(|(on, name)| named(&hosts, 0, on, name, ""));
    wait_until("top has one row for each", || {
        let mut names: Vec<_> = host.ok("top").lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect();
        names.sort();
        names == ["NAME", "api", "cache", "db", "web"]
    });

    let file = dir.path().join("api.pcapng");
    let line = format!("capture api --host web --host db --port 7 --protocol udp -s 50 -c 2 -w {}", file.display());
    let mut writer = Running::start(&mut host.command(&line.split(' ').collect::<Vec<_>>()));
    writer.line_with("/api/eth1 and ");
    let calls = [("cache", 7), ("db", 8), ("db", 7), ("web", 7)].map(|(name, port)| at(host, name, port));
    send(&api, 0, calls, 1000);
    assert!(writer.succeeds());
    let mut tshark = std::process::Command::new("tshark");
    let fields = ["frame.interface_id", "frame.cap_len", "frame.len", "udp.dstport", "frame.comment"];
    tshark.arg("-r").arg(&file).args(["-T", "fields"]).args(fields.iter().flat_map(|field| ["-e", field]));
    let mut packets: Vec<_> = Output::of(&mut tshark).out.lines().map(|line| line.replace('\t', " ")).collect();
    packets.sort();
    assert_eq!(packets, ["0 50 1042 7 api > db: forwarded", "1 50 1042 7 api > web: forwarded"]);

    assert_eq!([flows(host, "--from api").len(), flows(host, "--from api.front").len()], [4, 1]);
    assert!(host.try_line("capture api.back --host bd").err.contains("--host \"bd\" does not match a container"));
}
