//! The alerting rules and the dashboard in dist/. promtool evaluates them on what real daemons have served.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use support::cluster::{container, wait_agreement, wait_down};
use support::lab::{Family, Pair};
use support::netns::Output;
use support::{root, tool, wait_until};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/prometheus-alerts.yml");
const DASHBOARD: &str = include_str!("../../dist/grafana-dashboard.json");

/// A page of metrics as it would be scraped each minute. `values` makes a series of a sample's name and value.
fn series(page: &str, up: u8, values: impl Fn(&str, &str) -> String) -> Vec<Value> {
    let up = format!("up {up}");
    let samples = page.lines().filter(|line| !line.starts_with('#')).chain([up.as_str()]);
    let series = |sample: &str| {
        let (series, value) = sample.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        json!({ "series": format!("{name}{{job=\"vxmesh\",instance=\"a\",{labels}"), "values": values(name, value) })
    };
    samples.map(series).collect()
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

#[test]
fn alerts_fire_on_faults_only_and_each_query_of_the_dashboard_has_a_result() {
    need!(root());
    need!(tool("promtool"));
    let Pair { a, mut b } = Pair::start(Family::V4, &["--container-metrics", "1"], &[]);
    // The first subnet is full, which is no fault beside the second.
    a.ok("network create red --subnet 10.1.0.0/30 --subnet 10.1.1.0/24 --subnet fd01::/64 --opt encrypted");
    a.ok("service create web --network red");
    let _containers = [container(&a, "red", "--service web"), container(&b, "red", "")];
    let mut healthy = String::new();
    wait_until("all is measured, and well", || {
        healthy = a.metrics();
        let samples =
            ["\nvxmesh_problems 0", "\nvxmesh_peer_round_trip_seconds{", "\nvxmesh_endpoint_sent_bytes_total{"];
        samples.iter().all(|sample| healthy.contains(sample))
    });

    a.ok("network create tiny --subnet 10.2.0.0/30 --subnet fd02::/64");
    a.ok("service create full --network tiny");
    a.ok("service update web --health tcp:81,interval=100ms,retries=1");
    b.kill_9();
    wait_down(&a, &b);
    let mut faulty = String::new();
    wait_until("the service has no backend", || {
        faulty = a.metrics();
        faulty.contains("vxmesh_service_backends_ready{service=\"web\"} 0") && faulty.contains("vxmesh_problems{")
    });

    let Pair { a: server, b: mut laptop } = Pair::start(Family::V4, &[], &["--intermittent"]);
    wait_agreement(&[&server, &laptop]);
    laptop.kill_9();
    let mut asleep = String::new();
    wait_until("the laptop is away", || {
        asleep = server.metrics();
        asleep.contains("\nvxmesh_nodes_up 1") && asleep.contains("\nvxmesh_problems 0")
    });

    let rules = fs::read_to_string(RULES).unwrap();
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let mut firing: Vec<Value> =
        alerts.map(|name| has_result(&format!("ALERTS{{alertname=\"{name}\",alertstate=\"firing\"}}"), true)).collect();
    let queries = dashboard_queries();
    assert!(firing.len() >= 10 && queries.len() >= 20, "the files are not understood");
    firing.push(has_result("ALERTS{alertname=\"VxmeshAddressesRunOut\",network=\"red\"}", false));

    let steady = |_: &str, value: &str| format!("{value}+0x20");
    // No test can make a daemon leak plaintext, so the counters rise here, and the daemon restarts.
    let rising = |name: &str, value: &str| match name {
        "vxmesh_uptime_seconds" => "61 1 ".repeat(11).trim_end().to_owned(),
        _ => format!("{value}+{}x20", u8::from(name.ends_with("_total"))),
    };
    let (of_faults, of_traffic): (Vec<_>, Vec<_>) = queries.iter().partition(|q| q.contains("on (kind)"));
    firing.extend(of_faults.iter().map(|query| has_result(query, true)));
    let shown: Vec<Value> = of_traffic.iter().map(|query| has_result(query, true)).collect();
    let silent = [has_result("ALERTS", false)];
    let tests = json!({ "rule_files": [RULES], "tests": [
        { "interval": "1m", "input_series": series(&healthy, 1, steady), "promql_expr_test": silent },
        { "interval": "1m", "input_series": series(&asleep, 1, steady), "promql_expr_test": silent },
        { "interval": "1m", "input_series": series(&healthy, 1, rising), "promql_expr_test": shown },
        { "interval": "1m", "input_series": series(&faulty, 0, rising), "promql_expr_test": firing },
    ]});
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, tests.to_string()).unwrap();
    for arguments in [["check", "rules", RULES], ["test", "rules", file.path().to_str().unwrap()]] {
        let output = Output::of(Command::new("promtool").args(arguments));
        assert!(output.ok(), "promtool {arguments:?}: {}{}", output.out, output.err);
    }
}
