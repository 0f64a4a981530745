//! `GET /metrics` after traffic.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, see, see_udp};
use support::cluster::{Container, container, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::{root, tool, wait_until};

/// Returns the value of a metric with its labels.
fn value(page: &str, sample: &str) -> u64 {
    let line = page.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {sample} in\n{page}")).parse().unwrap()
}

#[test]
fn metrics_count_connections_with_the_outside_in_both_directions() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "--publish 8080:80");
    let host = &lab.hosts[0];
    let outside = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    let _mirrors = [AddressMirror::start(&lab.outside), AddressMirror::start(&container)];
    see(&container, outside).unwrap();
    see(&container, outside).unwrap();
    see_udp(&container, outside).unwrap();
    let published = SocketAddr::new(Fabric::vtep(1), 8080);
    wait_until("the port answers", || see(&lab.outside, published).is_ok());
    assert!(see(&container, SocketAddr::new([169, 254, 169, 254].into(), PORT)).is_err());

    let page = host.metrics();
    let connections = |labels| value(&page, &format!("vxmesh_outside_connections_total{labels}"));
    assert_eq!(connections(r#"{direction="out",protocol="tcp"}"#), 2);
    assert_eq!(connections(r#"{direction="out",protocol="udp"}"#), 1);
    assert_eq!(connections(r#"{direction="in",protocol="tcp"}"#), 1);
    let refused = r#"vxmesh_outside_connections_refused_total{direction="out"}"#;
    assert!(value(&page, refused) >= 1);
    assert!(value(&page, r#"vxmesh_drops_total{reason="egress"}"#) >= 1);
    assert_eq!(value(&page, "vxmesh_endpoints"), 1);
    assert_eq!(value(&page, "vxmesh_nodes_up"), 1);
    assert!(!page.contains("endpoint=\""), "containers have metrics on request only");
    // The flow of datagrams is open until it has been silent for long.
    wait_until("connections end", || value(&host.metrics(), "vxmesh_outside_connections_open") == 1);
    every_counter_is_there(host);
}

fn every_counter_is_there(host: &Host) {
    let page = host.metrics();
    for name in host.status().counters.keys().filter(|name| !name.starts_with("outside_")) {
        assert!(page.contains(&format!("# TYPE vxmesh_{name}")), "no {name} in\n{page}");
    }
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        assert!(page.contains(&format!("# HELP {name} ")), "{name} is not explained");
    }
}

const DOCS: &str = include_str!("../../../docs/reference/metrics.md");
const MONITORING: &str = include_str!("../../../docs/operate/monitoring.md");
const METRICS: u16 = 9105;

/// Starts two hosts that Prometheus can read by TCP.
fn readable_hosts(fabric: &Fabric) -> [Host; 2] {
    let hosts = [1, 2].map(|number| {
        let at = SocketAddr::new(Fabric::vtep(number), METRICS).to_string();
        let options = ["--metrics", &at, "--container-metrics", "1"];
        Host::start(fabric.plug(number), Fabric::vtep(number), &options)
    });
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    hosts
}

/// Sends a request from one host to the TCP address of another. Returns the whole answer.
fn request(from: &Host, to: &Host, line: &str) -> String {
    from.ns.enter(|| {
        let mut stream = TcpStream::connect((to.vtep, METRICS)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        write!(stream, "{line} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    })
}

/// Fails if promtool refuses its input.
fn promtool(arguments: &[&str], input: &str) {
    let mut command = Command::new("promtool");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut promtool = command.spawn().unwrap();
    promtool.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let says = [output.stdout, output.stderr].concat();
    let says = String::from_utf8_lossy(&says);
    assert!(output.status.success(), "promtool {arguments:?}: {says}\n{input}");
}

#[test]
fn prometheus_reads_traffic_by_network_and_by_peer() {
    need!(root());
    need!(tool("promtool"));
    let fabric = Fabric::new();
    let hosts = readable_hosts(&fabric);
    let [a, b] = &hosts;
    a.ok("network create red --subnet 10.1.0.0/24 --opt encrypted");
    a.ok("service create web --network red");
    wait_network("red", &[b]);
    let one = container(a, "red", "");
    let other = container(b, "red", "--service web");
    wait_until("the containers reach each other", || one.ns.try_run(&format!("ping -c 1 -W 1 {}", other.ip)).ok());
    let peer = |name: &str| format!("vxmesh_peer_{name}{{peer=\"{}\"}}", b.ns.name());
    let network = |name: &str| format!("vxmesh_network_{name}{{network=\"red\"}}");
    let page = || {
        let answer = request(b, a, "GET /metrics");
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        answer.split_once("\r\n\r\n").unwrap().1.to_owned()
    };
    let before = page();
    one.ns.run(&format!("ping -c 10 -i 0.01 -s 1000 {}", other.ip));
    // A page may be a second old.
    let sent = network("sent_packets_total");
    wait_until("ten more pings are counted", || value(&page(), &sent) >= value(&before, &sent) + 10);
    let _younger = container(a, "red", "");
    let of_one = format!("vxmesh_endpoint_sent_bytes_total{{endpoint=\"{}\",network=\"red\"}}", one.name());
    wait_until("only the older container has metrics", || {
        let page = page();
        value(&page, &of_one) >= 10_000 && value(&page, "vxmesh_endpoints_without_metrics") == 1
    });
    let page = page();
    assert_eq!(page.matches("\nvxmesh_endpoint_sent_bytes_total").count(), 1);
    let more = |sample: &str| value(&page, sample) - value(&before, sample);
    for counted in ["sent", "received"] {
        let (packets, bytes) = (format!("{counted}_packets_total"), format!("{counted}_bytes_total"));
        assert!((10..100).contains(&more(&network(&packets))), "{packets}: {page}");
        assert!((10 * 1042..20_000).contains(&more(&network(&bytes))), "{bytes}: {page}");
        assert!((10..100).contains(&more(&peer(&packets))), "{packets}: {page}");
        assert!((10 * 1076..20_000).contains(&more(&peer(&bytes))), "{bytes}: {page}");
    }
    assert_eq!(value(&page, &peer("up")), 1);
    assert!(value(&page, &peer("last_handshake_timestamp_seconds")) > 1_700_000_000);
    assert_eq!(value(&page, &network("clear_frames_refused_total")), 0);
    let used = "vxmesh_network_addresses_used{network=\"red\",subnet=\"10.1.0.0/24\"}";
    assert!(value(&page, used) >= 2, "{page}");
    assert_eq!(value(&page, "vxmesh_service_backends_ready{service=\"web\"}"), 1);

    promtool(&["check", "metrics"], &page);
    assert_eq!(documented(&page), BTreeSet::new(), "not in docs/reference/metrics.md, or only there");
    assert!(request(b, a, "GET /v1/status").starts_with("HTTP/1.1 404"));
    assert!(request(b, a, "POST /metrics").starts_with("HTTP/1.1 405"));
}

/// Returns the names that are either on the page or in the table of docs/reference/metrics.md, but not in
/// both. A `*` in the table stands for any end of a name.
fn documented(page: &str) -> BTreeSet<&str> {
    let shown = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let shown: BTreeSet<&str> = shown.collect();
    let rows = DOCS.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let listed: BTreeSet<&str> =
        rows.flat_map(|row| row.split('`')).filter(|name| name.starts_with("vxmesh_")).collect();
    let is_meant = |listed: &str, shown: &str| match listed.strip_suffix('*') {
        Some(start) => shown.starts_with(start),
        None => listed == shown,
    };
    let unlisted = shown.iter().filter(|name| !listed.iter().any(|row| is_meant(row, name)));
    let unshown = listed.iter().filter(|row| !shown.iter().any(|name| is_meant(row, name)));
    unlisted.chain(unshown).copied().collect()
}

#[test]
fn the_documented_configuration_of_prometheus_is_valid() {
    need!(tool("promtool"));
    let block = MONITORING.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, block.replace("/usr/share/vxmesh", concat!(env!("CARGO_MANIFEST_DIR"), "/../dist"))).unwrap();
    promtool(&["check", "config", file.path().to_str().unwrap()], "");
}

#[test]
fn containers_read_no_metrics_unless_somebody_allows_it() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = [1, 2].map(|number| {
        let at = SocketAddr::new(Fabric::vtep(number), METRICS).to_string();
        let generous = ["--metrics", &at, "--allow-egress", "10.99.0.0/24"];
        let options = if number == 1 { &generous[..2] } else { &generous };
        Host::start(fabric.plug(number), Fabric::vtep(number), options)
    });
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&hosts[1]]);
    let [closed, open] = hosts.each_ref().map(|host| container(host, "red", ""));
    let reads = |container: &Container, number| {
        let at = SocketAddr::new(Fabric::vtep(number), METRICS);
        let patience = Duration::from_secs(1);
        container.ns.enter(|| TcpStream::connect_timeout(&at, patience).is_ok())
    };
    wait_until("the allowed container reads them", || reads(&open, 1));
    let before = hosts[0].drops("egress");
    assert!(!reads(&closed, 1) && !reads(&closed, 2));
    assert!(hosts[0].drops("egress") >= before + 2);
}

#[test]
fn a_taken_port_for_metrics_is_a_problem_until_it_is_free() {
    need!(root());
    let fabric = Fabric::new();
    let ns = fabric.plug(1);
    let at = SocketAddr::new(Fabric::vtep(1), METRICS);
    let taken = ns.enter(|| std::net::TcpListener::bind(at).unwrap());
    let host = Host::start(ns, Fabric::vtep(1), &["--metrics", &at.to_string()]);
    let has_problem = || host.has_problem("metrics_port_closed", &[&at.to_string()]);
    wait_until("status has the problem", has_problem);
    drop(taken);
    wait_until("the problem is over", || !has_problem());
    assert!(request(&host, &host, "GET /metrics").contains("vxmesh_problems 0"));
}

/// Silent clients do not keep Prometheus out.
#[test]
fn silent_clients_of_the_metrics_make_room() {
    need!(root());
    let fabric = Fabric::new();
    let at = SocketAddr::new(Fabric::vtep(1), METRICS);
    let host = Host::start(fabric.plug(1), Fabric::vtep(1), &["--metrics", &at.to_string()]);
    wait_until("metrics are served", || host.ns.enter(|| TcpStream::connect(at).is_ok()));
    let silent: Vec<TcpStream> = host.ns.enter(|| (0..100).map(|_| TcpStream::connect(at).unwrap()).collect());
    assert!(request(&host, &host, "GET /metrics").contains("vxmesh_nodes 1"));
    drop(silent);
}
