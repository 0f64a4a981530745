//! The alerting rules and the dashboard in dist/. promtool evaluates them on what real daemons have served.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use serde_json::{Value, json};

use support::cluster::{container, wait_agreement, wait_down};
use support::dns;
use support::frames::{BROADCAST, IPV4, UDP, ethernet, ipv4, udp, vxlan};
use support::host::Host;
use support::lab::{Family, Pair};
use support::netns::Output;
use support::{CONVERGENCE_WAIT, holds_within, root, tool, wait_until};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/prometheus-alerts.yml");
const DASHBOARD: &str = include_str!("../../../dist/grafana-dashboard.json");

/// The values on a page of metrics, by their series as Prometheus stores them.
fn samples(page: &str) -> BTreeMap<String, f64> {
    let lines = page.lines().filter(|line| !line.starts_with('#'));
    let sample = |line: &str| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        (format!("{name}{{job=\"vxmesh\",instance=\"a\",{labels}"), value.parse().unwrap())
    };
    lines.map(sample).collect()
}

/// promtool's input for one page a minute. An empty page is a scrape that has failed.
fn series(pages: &[&str]) -> Vec<Value> {
    let with_up = |page: &&str| samples(&format!("{page}up {}", u8::from(!page.is_empty())));
    let scrapes: Vec<_> = pages.iter().map(with_up).collect();
    let names: BTreeSet<&String> = scrapes.iter().flat_map(BTreeMap::keys).collect();

    let series = |name: &String| {
        let value = |scrape: &BTreeMap<String, f64>| scrape.get(name).map_or("stale".to_owned(), f64::to_string);
        let values: Vec<String> = scrapes.iter().map(value).collect();
        json!({ "series": name, "values": values.join(" ") })
    };
    names.into_iter().map(series).collect()
}

/// promtool's input for a state that lasts: each minute, counters rise as they did from `before` to `after`.
fn lasting(before: &str, after: &str) -> Vec<Value> {
    let before = samples(before);
    let series = |(name, value): (String, f64)| {
        let is_counter = name.contains("_total{");
        let rise = if is_counter { value - before.get(&name).unwrap_or(&0.0) } else { 0.0 };
        json!({ "series": name, "values": format!("{value}+{rise}x20") })
    };
    samples(&format!("{after}up 1")).into_iter().map(series).collect()
}

/// Waits until a host's metrics have all these texts, and returns them.
fn page_with(host: &Host, texts: &[&str]) -> String {
    let mut page = String::new();
    let is_there = holds_within(CONVERGENCE_WAIT, || {
        page = host.metrics();
        texts.iter().all(|text| page.contains(text))
    });
    assert!(is_there, "not all of {texts:?} are in:\n{page}");
    page
}

/// The value of the only series of a metric.
fn value_of(page: &str, metric: &str) -> f64 {
    let prefix = format!("{metric}{{");
    samples(page).into_iter().find(|(name, _)| name.starts_with(&prefix)).unwrap().1
}

/// The tests for promtool, and the alerts that they expect to fire.
#[derive(Default)]
struct RuleTests {
    groups: Vec<Value>,
    fired: BTreeSet<String>,
}

impl RuleTests {
    fn add(&mut self, name: &str, input: Vec<Value>, expressions: Vec<Value>) {
        self.groups
            .push(json!({ "name": name, "interval": "1m", "input_series": input, "promql_expr_test": expressions }));
    }

    fn expect_silence(&mut self, name: &str, page: &str) {
        self.add(name, lasting(page, page), vec![has_result("ALERTS", false)]);
    }

    /// `labels` chooses among the alert's instances.
    fn expect_alert(&mut self, alert: &str, labels: &str, input: Vec<Value>) {
        let firing = format!("ALERTS{{alertname=\"{alert}\",alertstate=\"firing\",{labels}}}");
        self.add(alert, input, vec![has_result(&firing, true)]);
        self.fired.insert(alert.to_owned());
    }

    fn run(&self) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, json!({ "rule_files": [RULES], "tests": self.groups }).to_string()).unwrap();
        for arguments in [["check", "rules", RULES], ["test", "rules", file.path().to_str().unwrap()]] {
            let output = Output::of(Command::new("promtool").args(arguments));
            assert!(output.ok(), "promtool {arguments:?}: {}{}", output.out, output.err);
        }
    }
}

/// A test that an expression has a result after 20 minutes, or none.
fn has_result(expression: &str, expected: bool) -> Value {
    let samples = if expected { json!([{ "labels": "{}", "value": 1 }]) } else { json!([]) };
    json!({ "expr": format!("group({expression})"), "eval_time": "20m", "exp_samples": samples })
}

/// The queries of panels and variables, with values for Grafana's variables.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row");
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    // A legend with a label that the result lacks would be empty.
    let with_labels = |query: &str, labels: Vec<&str>| {
        let query = labels.iter().fold(format!("({query})"), |all, label| {
            format!("{all} and on ({label}) group by ({label}) ({{job=\"vxmesh\",{label}=~\".+\"}})")
        });
        query.replace("$job", "vxmesh").replace("$instance", ".+").replace("$__rate_interval", "4m")
    };
    let of_panels = targets.map(|target| {
        let legend = target["legendFormat"].as_str().unwrap_or_default();
        let labels = legend.split("{{").skip(1).map(|rest| rest.split_once("}}").unwrap().0);
        with_labels(target["expr"].as_str().unwrap(), labels.collect())
    });
    let variables = dashboard["templating"]["list"].as_array().unwrap().iter().filter(|v| v["type"] == "query");
    let of_variables = variables.map(|variable| {
        let arguments = variable["query"].as_str().unwrap().strip_prefix("label_values(").unwrap();
        let (query, label) = arguments.trim_end_matches(')').rsplit_once(", ").unwrap();
        with_labels(query, vec![label])
    });
    of_panels.chain(of_variables).collect()
}

const NO_PROBLEM: &str = "\nvxmesh_problems 0";

#[test]
fn each_alert_fires_in_its_outage_and_each_query_of_the_dashboard_has_a_result() {
    need!(root().and(dns::can()));
    need!(tool("promtool"));
    let mut tests = RuleTests::default();

    outages_of_a_cluster(&mut tests);
    outages_of_the_resolver_and_the_daemon(&mut tests);
    a_laptop_sleeps(&mut tests);
    tests.run();

    let rules = fs::read_to_string(RULES).unwrap();
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(tests.fired, alerts.map(str::to_owned).collect::<BTreeSet<_>>());
}

fn outages_of_a_cluster(tests: &mut RuleTests) {
    let Pair { a, mut b } = Pair::start(Family::V4, &["--container-metrics", "1"], &[]);
    // The first subnet is full, which is no fault beside the second. Nor is a service without its first backend.
    a.ok("network create red --vni 5000 --subnet 10.1.0.0/30 --subnet 10.1.1.0/24 --subnet fd01::/64 --opt encrypted");
    for service in ["sick", "ended", "lost", "new"] {
        a.ok(&format!("service create {service} --network red"));
    }
    wait_until("the services are known", || b.status().services == 4);
    let _backends = [container(&a, "red", "--service sick"), container(&b, "red", "--service lost")];
    let ending = container(&a, "red", "--service ended");

    let ready = |service: &str, count: u8| format!("\nvxmesh_service_backends_ready{{service=\"{service}\"}} {count}");
    let measured = ["\nvxmesh_peer_round_trip_seconds{", "\nvxmesh_endpoint_sent_bytes_total{"];
    let healthy = page_with(&a, &[NO_PROBLEM, measured[0], measured[1], &ready("lost", 1), &ready("ended", 1)]);
    tests.expect_silence("healthy", &healthy);

    // No test can make a daemon leak plaintext.
    let stopped = "clear_frames_stopped_total{network=\"red\"}";
    let leaking = healthy.replace(&format!("{stopped} 0"), &format!("{stopped} 1"));
    tests.expect_alert("VxmeshClearFrames", "", lasting(&healthy, &leaking));

    send_plaintext(&b, &a);
    let page = page_with(&a, &["clear_frames_refused_total{network=\"red\"} 1"]);
    tests.expect_alert("VxmeshPlaintextReceived", "", lasting(&healthy, &page));

    a.ok("network create tiny --subnet 10.2.0.0/30 --subnet fd02::/64");
    a.ok("service create full --network tiny");
    let page = a.metrics();
    tests.expect_alert("VxmeshAddressesRunOut", "network=\"tiny\"", lasting(&page, &page));
    tests.add("a full subnet", lasting(&page, &page), vec![has_result("ALERTS{network=\"red\"}", false)]);

    a.ok("service update sick --health tcp:81,interval=100ms,retries=1");
    drop(ending);
    b.kill_9();
    wait_down(&a, &b);
    let gone = "\nvxmesh_service_backends{service=\"ended\"} 0";
    let faulty = page_with(&a, &[gone, &ready("sick", 0), &ready("lost", 0), "\nvxmesh_problems{"]);
    for service in ["sick", "ended", "lost"] {
        let labels = format!("severity=\"critical\",service=\"{service}\"");
        tests.expect_alert("VxmeshServiceWithoutBackend", &labels, lasting(&faulty, &faulty));
    }
    for alert in ["VxmeshProblem", "VxmeshNodeUnreachable", "VxmeshHalfOfClusterUnreachable"] {
        tests.expect_alert(alert, "", lasting(&faulty, &faulty));
    }

    let queries = dashboard_queries();
    assert!(queries.len() >= 20, "the dashboard is not understood");
    let (of_faults, of_traffic): (Vec<_>, Vec<_>) = queries.iter().partition(|query| query.contains("on (kind)"));
    let shown = |queries: Vec<&String>| queries.iter().map(|query| has_result(query, true)).collect();
    tests.add("the dashboard's faults", lasting(&faulty, &faulty), shown(of_faults));

    // A panel may leave out what does not rise.
    let mut busy = lasting(&healthy, &healthy);
    for series in busy.iter_mut().filter(|series| series["series"].as_str().unwrap().contains("_total{")) {
        series["values"] = json!("0+1x20");
    }
    tests.add("the dashboard's traffic", busy, shown(of_traffic));
}

/// Sends one unencrypted frame of the network with the VNI 5000.
fn send_plaintext(from: &Host, to: &Host) {
    let packet = ipv4(Ipv4Addr::new(10, 1, 1, 9), Ipv4Addr::new(10, 1, 1, 2), UDP, &udp(1, 2, b"plaintext"));
    let frame = ethernet(BROADCAST, [2; 6], IPV4, &packet);
    let socket = from.ns.enter(|| UdpSocket::bind((from.vtep, 0)).unwrap());
    socket.send_to(&vxlan(8, 5000, &frame), (to.vtep, 4789)).unwrap();
}

fn outages_of_the_resolver_and_the_daemon(tests: &mut RuleTests) {
    let mut host = dns::host(&["127.0.0.1"]);
    let _resolver = dns::Upstream::start(&host.ns, Ipv4Addr::LOCALHOST, dns::Manner::Silent);
    host.ok("network create red");
    let client = container(&host, "red", "");

    let healthy = host.metrics();
    let mut page = String::new();
    wait_until("a query is lost", || {
        dns::dig(&client.ns, "example.com");
        page = host.metrics();
        value_of(&page, "vxmesh_names_upstream_silent_total") > 0.0
    });
    tests.expect_alert("VxmeshDnsUpstreamSilent", "", lasting(&healthy, &page));

    let mut pages = vec![healthy.as_str(); 10];
    pages.resize(21, "");
    tests.expect_alert("VxmeshDown", "", series(&pages));

    let uptime = |page: &str| value_of(page, "vxmesh_uptime_seconds");
    host.kill_9();
    host.restart();
    let young = host.metrics();
    wait_until("the daemon is older", || {
        page = host.metrics();
        uptime(&page) > uptime(&young)
    });
    tests.expect_alert("VxmeshRestarting", "", series(&[young.as_str(), &page].repeat(11)));
}

fn a_laptop_sleeps(tests: &mut RuleTests) {
    let Pair { a: server, b: mut laptop } = Pair::start(Family::V4, &[], &["--intermittent"]);
    wait_agreement(&[&server, &laptop]);
    laptop.kill_9();

    let asleep = page_with(&server, &["\nvxmesh_nodes_up 1", NO_PROBLEM]);
    tests.expect_silence("asleep", &asleep);
}
