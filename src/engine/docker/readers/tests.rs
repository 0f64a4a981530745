use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use axum::Router;
use axum::http::{StatusCode, Uri};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::Id;

use super::changes::events_between;
use super::listener::{ReaderNetworks, local_containers, visible_containers};
use super::peers::{ANSWER_TIME_LIMIT, POLL_INTERVAL, PeerFacts, PeerList, RemoteContainer, RemoteEndpoint};
use super::request::{EventFilter, ListFilter, ReaderCall, RefusedCall};
use super::sharing::list_with_endpoints;
use super::view::ReaderView;
use super::{label, replicas, server};
use crate::api::container_list::{ContainerAnswer, ContainerList, MAX_CONTAINER_LIST_SIZE};
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::inspect::{ContainerInspect, SERVICE_ID_LABEL};
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::containers::tracker::{ContainerTracker, ReaderLabel, TrackerInput};
use crate::engine::docker::ids::{self, ContainerId, DockerNetworkId};
use crate::engine::docker::testing::{self, driver_with_dockerd, perform_actions, tell_containers};

const PROXY: Id = Id([1; 32]);
const PRIVATE: Id = Id([2; 32]);

/// A running container on `proxy`, whose endpoint has its name. `fields` has values by their JSON pointers.
fn inspected(name: &str, fields: Value) -> ContainerInspect {
    serde_json::from_value(inspection_json(name, fields)).unwrap()
}

fn inspection_json(name: &str, fields: Value) -> Value {
    let mut container = json!({
        "Id": format!("{name:0<64}"), "Name": format!("/{name}"), "Image": name, "ImageManifestDescriptor": null,
        "Created": "2027-01-08T10:20:30.0405Z",
        "State": { "Running": true, "Status": "running", "Pid": 7, "Health": null },
        "Config": {
            "Image": "nginx:1", "Labels": {}, "ExposedPorts": { "80/tcp": {} },
            "Env": ["PASSWORD=secret"], "Cmd": ["secret"],
        },
        "HostConfig": { "RestartPolicy": { "Name": "" }, "NetworkMode": "proxy" },
        "Mounts": [{ "Source": "/secret" }],
        "NetworkSettings": {
            "Ports": null,
            "Networks": { "proxy": { "NetworkID": "n1", "EndpointID": name, "IPAddress": "10.1.0.2" } },
        },
    });
    for (pointer, value) in fields.as_object().unwrap() {
        *container.pointer_mut(pointer).unwrap() = value.clone();
    }
    container
}

fn summary(name: &str, fields: Value) -> Arc<ContainerSummary> {
    Arc::new(inspected(name, fields).summary())
}

/// The view of a reader on `host-a`, where all endpoints but one called `foreign` are on networks of vxmesh.
fn view(containers: &[&Arc<ContainerSummary>]) -> ReaderView {
    let all = Vec::from_iter(containers.iter().copied().cloned());
    let containers = local_containers(&all, "host-a", |_, endpoint| {
        (endpoint != ids::endpoint("foreign")).then_some(Rotation::Active)
    });
    ReaderView { host: "host-a".into(), containers, ..ReaderView::default() }
}

/// The names in the list that `query` asks for.
fn listed(view: &ReaderView, query: &str) -> String {
    let Ok(ReaderCall::List(filter)) = call(&format!("GET /containers/json?{query}")) else { panic!("{query}") };
    let listed = view.list(&filter);
    Vec::from_iter(listed.as_array().unwrap().iter().map(|it| it["Names"][0].as_str().unwrap())).join(" ")
}

/// The events for a subscriber with these `filters`, each as its action and its container's name.
fn heard(filters: Value, seen: Option<&[&Arc<ContainerSummary>]>, now: &[&Arc<ContainerSummary>]) -> Vec<String> {
    let Ok(ReaderCall::Events(filter)) = call(&format!("GET /events?filters={filters}")) else { panic!("{filters}") };
    let events = events_between(seen.map(view).as_ref(), &view(now), &filter, UNIX_EPOCH);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    events.iter().map(|it| format!("{} {}", text(&it["Action"]), text(&it["Actor"]["Attributes"]["name"]))).collect()
}

fn call(line: &str) -> Result<ReaderCall, RefusedCall> {
    let (method, target) = line.split_once(' ').unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    ReaderCall::parse(method, path, &form_urlencoded::parse(query.as_bytes()).into_owned().collect())
}

#[test]
fn only_reading_calls_are_served_and_no_parameter_is_ignored() {
    assert_eq!(call("HEAD /_ping"), Ok(ReaderCall::Ping));
    assert_eq!(call("GET /v1.24/version"), Ok(ReaderCall::Version));
    assert_eq!(call("GET /v2.0/containers/web/json"), Ok(ReaderCall::Inspect("web".into())));
    let all_events = ReaderCall::Events(EventFilter::default());
    assert_eq!(call(r#"GET /v1.51/events?filters={"type":{"container":true}}"#), Ok(all_events));
    assert_eq!(call("GET /info"), Ok(ReaderCall::Info));
    assert_eq!(call("GET /networks/proxy?verbose=false"), Ok(ReaderCall::InspectNetwork("proxy".into())));
    assert_eq!(call("GET /networks?filters={}"), Ok(ReaderCall::Networks));

    for (line, status, words) in [
        ("POST /v1.51/containers/create", 403, "GET /_ping"),
        ("DELETE /containers/web/json", 403, "read-only"),
        ("GET /containers/web/logs", 404, "/containers/json"),
        ("GET /containers//json", 404, "read-only"),
        ("GET /images/json", 404, "read-only"),
        ("DELETE /networks/proxy", 403, "read-only"),
        ("GET /networks/proxy?verbose=true", 400, "\"verbose\""),
        (r#"GET /containers/json?filters={"ancestor":["nginx"]}"#, 400, "\"ancestor\""),
        (r#"GET /containers/json?filters={"name":["a|b"]}"#, 400, "regular expression"),
        ("GET /containers/json?filters=label", 400, "invalid"),
        ("GET /containers/json?limit=3", 400, "\"limit\""),
        (r#"GET /networks?filters={"name":["a"]}"#, 400, "\"name\""),
        (r#"GET /events?filters={"type":["network"]}"#, 400, "\"type\""),
        (r#"GET /events?filters={"scope":["swarm"]}"#, 400, "add local to the filter \"scope\""),
        (r#"GET /events?filters={"event":["oom"]}"#, 400, "or destroy to the filter \"event\""),
        (r#"GET /events?filters={"image":["nginx"]}"#, 400, "\"image\" for events"),
        ("GET /events?since=5", 400, "\"since\""),
    ] {
        let RefusedCall(got, message) = call(line).unwrap_err();
        assert!(got == status && message.contains(words), "{line}: {got} {message}");
    }
}

#[test]
fn a_list_is_filtered_as_dockerd_does_it() {
    let web = summary("web", json!({ "/Config/Labels": { "team": "a", "port": "80" } }));
    let sick =
        summary("web2", json!({ "/Config/Labels": { "team": "b" }, "/State/Health": { "Status": "unhealthy" } }));
    let job = summary("job", json!({ "/State/Status": "exited", "/NetworkSettings/Networks": null }));
    let view = view(&[&web, &sick, &job]);

    for (query, expected) in [
        ("limit=0", "/web /web2"),
        ("all=1", "/web /web2 /job"),
        (r#"filters={"label":{"team":true}}"#, "/web /web2"),
        (r#"filters={"label":["team","port=80"]}"#, "/web"),
        (r#"filters={"status":["exited"]}"#, "/job"),
        (r#"filters={"health":["none"]}"#, "/web"),
        (r#"all=true&filters={"name":["^/web$","ob"]}"#, "/web /job"),
        (r#"all=1&filters={"network":["proxy"],"id":["web2"]}"#, "/web2"),
    ] {
        assert_eq!(listed(&view, query), expected, "{query}");
    }
}

#[test]
fn an_inspection_has_only_named_fields_and_exposed_ports() {
    let ports = json!({ "443/udp": [{ "HostIp": "192.0.2.1", "HostPort": "8443" }] });
    let web = summary("web", json!({ "/NetworkSettings/Ports": ports, "/State/Health": { "Status": "healthy" } }));
    let expected = json!({
        "Id": web.details.id,
        "Name": "/web",
        "Created": "2027-01-08T10:20:30.0405Z",
        "State": { "Running": true, "Status": "running", "Health": { "Status": "healthy" } },
        "Config": { "Image": "nginx:1", "Labels": { "vxmesh.host": "host-a" } },
        "HostConfig": { "NetworkMode": "proxy" },
        "NetworkSettings": {
            "Ports": { "80/tcp": null, "443/udp": [{ "HostIp": "192.0.2.1", "HostPort": "8443" }] },
            "Networks": { "proxy": { "NetworkID": "n1", "IPAddress": "10.1.0.2", "GlobalIPv6Address": "" } },
        },
    });
    for named in [&web.details.id, "web", "web0"] {
        assert_eq!(view(&[&web]).inspect(named).as_ref(), Some(&expected), "{named}");
    }
    assert_eq!(view(&[&web, &summary("web2", json!({}))]).inspect("we"), None);
}

#[test]
fn exposed_ports_are_added_only_in_a_namespace_with_an_endpoint_of_vxmesh() {
    let on = |mode: &str| {
        let networks = json!({ mode: { "NetworkID": "n2", "EndpointID": "foreign" } });
        json!({ "/HostConfig/NetworkMode": mode, "/NetworkSettings/Networks": networks })
    };
    let beside = |owner: &str, state: &str| {
        let mode = format!("container:{owner}");
        json!({ "/HostConfig/NetworkMode": mode, "/NetworkSettings/Networks": {}, "/State/Status": state })
    };
    let cases = [
        (summary("web", json!({})), true),
        (summary("sidecar", beside("web", "running")), true),
        (summary("nested", beside("sidecar", "running")), true),
        (summary("stopped", beside("web", "exited")), false),
        (summary("exporter", on("host")), false),
        (summary("helper", beside("exporter", "running")), false),
        (summary("offline", on("none")), false),
        (summary("cycle", beside("cycle", "running")), false),
    ];
    let view = view(&Vec::from_iter(cases.iter().map(|(container, _)| container)));
    let list = view.list(&ListFilter { with_stopped: true, ..ListFilter::default() });

    for (index, (container, has_port)) in cases.iter().enumerate() {
        let name = &container.details.name;
        let (inspected, listed) = match has_port {
            true => (json!({ "80/tcp": null }), json!([{ "PrivatePort": 80, "Type": "tcp" }])),
            false => (json!({}), json!([])),
        };
        assert_eq!(view.inspect(name).unwrap()["NetworkSettings"]["Ports"], inspected, "{name}");
        assert_eq!(list[index]["Ports"], listed, "{name}");
    }
}

#[test]
fn a_restarting_container_counts_as_running_and_keeps_its_networks_without_addresses() {
    let networks = json!({ "proxy": { "NetworkID": "n1", "EndpointID": "", "IPAddress": "" } });
    let view =
        view(&[&summary("web", json!({ "/State/Status": "restarting", "/NetworkSettings/Networks": networks }))]);

    let web = view.inspect("web").unwrap();
    let networks = json!({ "proxy": { "NetworkID": "n1", "IPAddress": "", "GlobalIPv6Address": "" } });
    assert_eq!(web["State"], json!({ "Running": true, "Status": "restarting" }));
    assert_eq!(web["NetworkSettings"], json!({ "Ports": {}, "Networks": networks }));
    assert_eq!(listed(&view, ""), "/web");
}

#[test]
fn a_container_from_dockerds_list_is_listed_as_dockerd_did() {
    let item = json!({
        "Id": "1", "Names": ["/web"], "Image": "nginx:1", "Created": 1_799_403_630, "State": "running",
        "Labels": { "vxmesh.host": "host-a" },
        "Ports": [
            { "PrivatePort": 80, "Type": "tcp" },
            { "PrivatePort": 443, "Type": "udp", "IP": "0.0.0.0", "PublicPort": 8443 },
            { "PrivatePort": 443, "Type": "udp", "IP": "::", "PublicPort": 8443 },
        ],
        "HostConfig": { "NetworkMode": "proxy" },
        "NetworkSettings": {
            "Networks": { "proxy": { "NetworkID": "n1", "IPAddress": "10.1.0.2", "GlobalIPv6Address": "fd00::2" } },
        },
    });
    for (status, health) in [
        ("Up 2 hours (healthy)", json!("healthy")),
        ("Up 2 hours (unhealthy)", json!("unhealthy")),
        ("Up 1 second (health: starting)", json!("starting")),
        ("Up 2 hours (Paused)", Value::Null),
        ("Up 2 hours", Value::Null),
    ] {
        let mut of_dockerd = item.clone();
        of_dockerd["Status"] = json!(status);
        let view = view(&[&Arc::new(testing::listed(of_dockerd).summary())]);

        assert_eq!(view.list(&ListFilter::default()), json!([item]));
        let web = view.inspect("web").unwrap();
        assert_eq!(web["State"]["Health"]["Status"], health, "{status}");
        assert_eq!(web["Created"], "2027-01-08T10:20:30Z");
    }
}

#[test]
fn no_label_of_a_container_passes_for_that_of_its_host() {
    let labels = json!({ "vxmesh.host": "host-b", "vxmesh_host": "host-b", "vxmesh-host": "host-b", "host": "mine" });
    let view = view(&[&summary("web", json!({ "/Config/Labels": labels }))]);

    let expected = json!({ "vxmesh.host": "host-a", "host": "mine" });
    assert_eq!(view.inspect("web").unwrap()["Config"]["Labels"], expected);
    assert_eq!(view.list(&ListFilter::default())[0]["Labels"], expected);
    assert_eq!(listed(&view, r#"filters={"label":["vxmesh.host=host-a"]}"#), "/web");
    assert_eq!(listed(&view, r#"filters={"label":["vxmesh.host=host-b"]}"#), "");
}

#[test]
fn each_change_has_an_event_to_which_traefik_reacts() {
    let health = |status: &str| summary("web", json!({ "/State/Health": { "Status": status } }));
    let (starting, healthy) = (health("starting"), health("healthy"));
    let exited = summary("web", json!({ "/State/Status": "exited" }));
    let events = |before: &[_], now: &[_]| heard(json!({ "type": ["container"] }), Some(before), now);

    assert_eq!(events(&[], &[&starting]), ["start web"]);
    assert_eq!(events(&[&starting], &[&healthy]), ["health_status: healthy web"]);
    assert_eq!(events(&[&healthy], &[&exited]), ["die web"]);
    assert_eq!(events(&[&healthy], &[]), ["die web"]);
    assert!(events(&[&healthy], &[&healthy]).is_empty());
}

#[test]
fn a_filtered_subscriber_hears_of_its_part_of_merged_changes() {
    let health = |status: &str| summary("db", json!({ "/State/Health": { "Status": status } }));
    let running = |name: &str| summary(name, json!({}));
    let before = [&health("healthy"), &running("old")];
    let now = [&health("unhealthy"), &running("new"), &running("newer")];

    let all = ["health_status: unhealthy db", "start new", "die old"];
    let of_caddy = json!({ "scope": { "local": true, "swarm": true }, "type": { "container": true, "service": true } });
    for (filters, expected) in [
        (of_caddy, &all[..]),
        (json!({ "event": ["start", "stop", "die", "health_status"] }), &all),
        (json!({ "event": ["start", "connect"] }), &["start new"]),
        (json!({ "event": ["stop"] }), &["stop old"]),
        (json!({ "event": ["create", "destroy"] }), &["create new", "destroy old"]),
        (json!({ "event": ["health_status: unhealthy"] }), &["health_status: unhealthy db"]),
        (json!({ "event": ["health_status: healthy"] }), &[]),
    ] {
        assert_eq!(heard(filters.clone(), Some(&before), &now), expected, "{filters}");
    }
}

#[test]
fn a_restart_between_two_views_is_an_exit_too_but_a_creation_or_an_old_exit_is_not() {
    let exits = |before: Option<&[&Arc<ContainerSummary>]>, now: &[&Arc<ContainerSummary>]| {
        heard(json!({ "event": ["die"] }), before, now)
    };
    let web = summary("web", json!({}));
    let remote = |endpoint: &str| {
        let inspected = inspected("web", json!({ "/NetworkSettings/Networks/proxy/EndpointID": endpoint }));
        Arc::new(ContainerSummary { pid: None, ..inspected.summary() })
    };
    let exited = |name: &str| summary("job", json!({ "/State/Status": "exited", "/Name": name }));

    assert_eq!(exits(Some(&[&web]), &[&summary("web", json!({ "/State/Pid": 8 }))]), ["die web"]);
    assert_eq!(exits(Some(&[&remote("first")]), &[&remote("second")]), ["die web"]);
    assert!(exits(Some(&[]), &[&summary("job", json!({ "/State/Status": "created" }))]).is_empty());
    assert!(exits(None, &[&web, &exited("/job")]).is_empty());
    assert!(exits(Some(&[&exited("/job")]), &[&exited("/renamed")]).is_empty());
}

#[test]
fn a_job_that_ran_between_two_views_has_started_too() {
    let job = |state: &str| summary("job", json!({ "/State/Status": state }));
    let starts = |before: &str| heard(json!({ "event": ["start"] }), Some(&[&job(before)]), &[&job("exited")]);

    assert_eq!(starts("created"), ["start job"]);
    assert!(starts("running").is_empty());
}

#[test]
fn an_event_has_a_time_and_the_older_names_of_its_fields() {
    let web = summary("web", json!({}));
    let events = events_between(None, &view(&[&web]), &EventFilter::default(), UNIX_EPOCH + Duration::new(5, 6));

    let id = &web.details.id;
    let expected = json!({
        "Type": "container", "Action": "start", "scope": "local", "time": 5, "timeNano": 5_000_000_006_u64,
        "Actor": { "ID": id, "Attributes": { "name": "web", "image": "nginx:1" } },
        "status": "start", "id": id, "from": "nginx:1",
    });
    assert_eq!(events, [expected]);
}

#[test]
fn a_list_of_the_last_release_is_read_without_images_and_creation_times() {
    let details = json!({
        "id": "a".repeat(64), "name": "web", "state": "running", "health": null, "labels": {}, "ports": [[80, "tcp"]],
    });
    let list = json!({ "digest": 7, "left_out": 0, "containers": [{ "details": details, "endpoints": [] }] });

    let Ok(ContainerAnswer::Listed(list)) = ContainerAnswer::read(&json!({ "listed": list }).to_string()) else {
        panic!("it is unreadable")
    };
    let details = &list.containers[0].details;
    assert_eq!((details.image.as_str(), details.created), ("", None));
}

#[test]
fn another_host_gets_only_running_containers_on_its_networks_and_their_sidecars() {
    let sidecar = json!({ "/HostConfig/NetworkMode": "container:vpn", "/NetworkSettings/Networks": {} });
    let all = [
        summary("vpn", json!({})),
        summary("app", sidecar),
        summary("db", json!({})),
        summary("job", json!({ "/State/Status": "exited" })),
        summary("task", json!({ "/Config/Labels": { SERVICE_ID_LABEL: "1" } })),
    ];
    let list = list_with_endpoints(&all, &["vpn", "job", "task"].map(ids::endpoint).into());

    let shared = Vec::from_iter(list.containers.iter().map(|it| (it.details.name.as_str(), it.endpoints.clone())));
    assert_eq!(shared, [("vpn", vec![ids::endpoint("vpn")]), ("app", vec![ids::endpoint("vpn")])]);
}

#[test]
fn huge_labels_cost_only_their_own_container_its_place() {
    let huge = summary("aa", json!({ "/Config/Labels": { "text": "x".repeat(MAX_CONTAINER_LIST_SIZE) } }));
    let list = list_with_endpoints(&[huge, summary("bb", json!({}))], &["aa", "bb"].map(ids::endpoint).into());
    assert_eq!((list.left_out, list.containers[0].details.name.as_str()), (1, "bb"));

    let answer = ContainerAnswer::Listed(list);
    assert_eq!(ContainerAnswer::read(&serde_json::to_string(&answer).unwrap()), Ok(answer));
}

#[test]
fn a_remote_container_has_only_shared_networks_and_replaces_no_local_one() {
    let remote = |name: &str, networks: &[Id]| RemoteContainer {
        details: summary(name, json!({ "/Config/Labels": { "vxmesh.host": "forged" } })).details.clone(),
        host: "host-b".into(),
        endpoints: Vec::from_iter(networks.iter().map(|&network| RemoteEndpoint {
            rotation: Rotation::Active,
            id: network,
            network,
            addresses: vec!["10.1.0.9".parse().unwrap(), "fd00::9".parse().unwrap()],
        })),
    };
    let (name, id) = ("shop_proxy".to_owned(), DockerNetworkId::new("here"));
    let shared = ReaderNetworks::from([(PROXY, (&name, &id))]);
    let remote = [remote("web", &[PROXY]), remote("wiki", &[PRIVATE, PROXY]), remote("db", &[PRIVATE])];
    let containers = visible_containers(&view(&[&summary("web", json!({}))]).containers, &remote, &shared);
    let view = ReaderView { containers, ..ReaderView::default() };

    assert_eq!(view.containers.len(), 2);
    assert_eq!(view.inspect("web").unwrap()["Config"]["Labels"], json!({ "vxmesh.host": "host-a" }));
    assert_eq!(view.inspect("wiki").unwrap()["Config"]["Labels"], json!({ "vxmesh.host": "host-b" }));
    let expected = json!({ "NetworkID": "here", "IPAddress": "10.1.0.9", "GlobalIPv6Address": "fd00::9" });
    assert_eq!(view.inspect("wiki").unwrap()["NetworkSettings"]["Networks"], json!({ "shop_proxy": expected }));
}

fn facts() -> PeerFacts {
    PeerFacts { name: "host-b".into(), start: 1, networks: [PROXY].into() }
}

#[test]
fn a_refusal_keeps_the_old_list_and_becomes_a_problem_if_it_lasts() {
    let start = Instant::now();
    let mut list = PeerList::new(facts(), start);
    let networks = list.begin_query(start).unwrap().networks;
    assert!(!list.has_answered() && list.begin_query(start).is_none());
    let listed = ContainerList { digest: 7, containers: Vec::new(), left_out: 0 };
    list.end_query(networks.clone(), Ok(ContainerAnswer::Listed(listed)), start);
    assert!(list.has_answered() && list.begin_query(start + POLL_INTERVAL / 2).is_none());

    // The host's daemon restarts, and has forgotten who asked.
    list.update_facts(PeerFacts { start: 2, ..facts() }, start);
    for now in [start, start + Duration::from_secs(1), start + ANSWER_TIME_LIMIT] {
        assert_eq!(list.begin_query(now).unwrap().known, Some(7));
        list.end_query(networks.clone(), Ok(ContainerAnswer::NotReady), now);
        assert_eq!(list.problem(now).is_some(), now == start + ANSWER_TIME_LIMIT);
    }

    list.end_query(networks, Ok(ContainerAnswer::Unchanged), start + ANSWER_TIME_LIMIT);
    assert_eq!(list.problem(start + ANSWER_TIME_LIMIT), None);
}

#[test]
fn nobody_waits_for_a_host_that_is_down() {
    let now = Instant::now();
    let mut list = PeerList::new(PeerFacts { networks: [].into(), ..facts() }, now);

    assert!(list.has_answered() && list.begin_query(now).is_none());
    assert_eq!(list.problem(now), None);
}

#[test]
fn a_list_that_leaves_containers_out_is_a_problem() {
    let now = Instant::now();
    let mut list = PeerList::new(facts(), now);
    let listed = ContainerList { digest: 7, containers: Vec::new(), left_out: 3 };
    list.end_query([PROXY].into(), Ok(ContainerAnswer::Listed(listed)), now);
    assert!(list.problem(now).unwrap().what.contains("the largest 3"));
}

#[tokio::test]
async fn only_a_label_that_the_image_of_the_containers_platform_lacks_makes_a_reader() {
    let labels = || json!({ "vxmesh.docker-api": "read-only" });
    let dockerd = Router::new().fallback(async move |uri: Uri| {
        let is_for_arm = uri.query().is_some_and(|query| query.contains("arm64"));
        match uri.path() {
            path if let Some((_, id)) = path.split_once("/containers/") => {
                let name = id.trim_end_matches("/json").trim_end_matches('0');
                let arm = json!({ "platform": { "os": "linux", "architecture": "arm64" } });
                let descriptor = if name == "foreign" { arm } else { Value::Null };
                let fields = json!({ "/Config/Labels": labels(), "/ImageManifestDescriptor": descriptor });
                (StatusCode::OK, inspection_json(name, fields).to_string())
            }
            path if path.contains("/images/gone/") => (StatusCode::NOT_FOUND, String::new()),
            path if path.contains("/images/heir/") || is_for_arm => {
                (StatusCode::OK, json!({ "Config": { "Labels": labels() } }).to_string())
            }
            _ => (StatusCode::OK, json!({ "Config": {} }).to_string()),
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let docker = driver_with_dockerd(dir.path(), dockerd);
    tell_containers(&docker, []);

    for (name, expected) in [
        ("own", ReaderLabel::Own),
        ("heir", ReaderLabel::OfImage),
        ("foreign", ReaderLabel::OfImage),
        ("gone", ReaderLabel::ImageRemoved),
    ] {
        let id = ContainerId::new(format!("{name:0<64}"));
        docker.tell(TrackerInput::Event(id.clone(), ContainerEvent::Started));
        perform_actions(&docker).await;
        assert_eq!(docker.containers().record(&id).unwrap().stored.reader_label, expected, "{name}");
    }

    let restored = ContainerTracker::new(docker.control.stored_labels().unwrap());
    let readers = restored.ids_where(|record| record.stored.reader_label == ReaderLabel::Own);
    assert_eq!(readers, [ContainerId::new(format!("{:0<64}", "own"))]);
}

#[test]
fn a_container_without_a_listener_is_told_why() {
    let asking = |mode: &str, value: &str| {
        summary("web", json!({ "/Config/Labels": { "vxmesh.docker-api": value }, "/HostConfig/NetworkMode": mode }))
    };
    let all = [summary("reader", json!({})), summary("vpn", json!({}))];
    let why = |container: Arc<ContainerSummary>, label| {
        label::why_unserved(&container, label, &all, |id| id.starts_with("reader")).map(|problem| problem.what)
    };

    for (mode, value, label, words) in [
        ("proxy", "true", ReaderLabel::Unchecked, "the value \"true\""),
        ("host", "read-only", ReaderLabel::Own, "host's network"),
        ("container:vpn", "read-only", ReaderLabel::Own, "another container's network"),
        ("proxy", "read-only", ReaderLabel::OfImage, "from its image"),
        ("bridge", "read-only", ReaderLabel::Own, "not on a vxmesh network"),
    ] {
        assert!(why(asking(mode, value), label).unwrap().contains(words), "{words}");
    }
    assert_eq!(why(asking("container:reader", "read-only"), ReaderLabel::Own), None);
}

async fn read_until(stream: &mut TcpStream, words: &str) -> String {
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(words) {
        assert_ne!(stream.read_buf(&mut read).await.unwrap(), 0, "no {words}: {}", String::from_utf8_lossy(&read));
    }
    String::from_utf8(read).unwrap()
}

#[tokio::test]
async fn the_server_fails_until_it_has_a_view_greets_each_subscriber_and_bounds_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (views, receiver) = watch::channel(None);
    let server = tokio::spawn(server::serve(listener, receiver, Default::default()));
    let get = async |path: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n").as_bytes()).await.unwrap();
        stream
    };

    assert!(read_until(&mut get("/containers/json").await, "message").await.starts_with("HTTP/1.1 500"));

    let web = summary("web", json!({}));
    views.send_replace(Some(Arc::new(view(&[&web]))));
    let mut events = get("/v1.44/events").await;
    read_until(&mut events, r#""Action":"start""#).await;
    views.send_replace(Some(Arc::new(view(&[]))));
    read_until(&mut events, r#""Action":"die""#).await;

    // A subscriber that was not told of a start still hears of the exit.
    let mut exits = get("/events?filters=%7B%22event%22:%5B%22die%22%5D%7D").await;
    read_until(&mut exits, "HTTP/1.1 200").await;
    views.send_replace(Some(Arc::new(view(&[&web]))));
    read_until(&mut events, r#""Action":"start""#).await;
    views.send_replace(Some(Arc::new(view(&[]))));
    assert!(!read_until(&mut exits, r#""Action":"die""#).await.contains("start"));

    let mut idle = Vec::new();
    for _ in 0..server::MAX_READER_CONNECTIONS {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    read_until(idle.last_mut().unwrap(), "HTTP/1.1 503").await;

    server.abort();
    assert_eq!(events.read_to_end(&mut Vec::new()).await.map(drop).ok(), Some(()));
}

#[test]
fn a_draining_container_is_shown_as_unhealthy_only_beside_a_ready_replica() {
    let compose = |service: &str, rule: &str, hash: &str| {
        json!({
            "com.docker.compose.project": "shop", "com.docker.compose.service": service,
            "com.docker.compose.config-hash": hash, "traefik.http.routers.shop.rule": rule,
        })
    };
    let routed = |host: &str| json!({ "traefik.http.routers.shop.rule": "a", "vxmesh.host": host });
    let by_name = json!({ "traefik.enable": "true" });

    for (old, new, health, expected) in [
        (compose("web", "a", "1"), compose("web", "a", "2"), None, true),
        (compose("web", "a", "1"), compose("web", "a", "2"), Some("healthy"), true),
        (compose("web", "a", "1"), compose("web", "a", "2"), Some("starting"), false),
        (compose("web", "a", "1"), compose("web", "b", "2"), None, false),
        (compose("web", "a", "1"), compose("api", "a", "1"), None, false),
        (routed("one"), routed("two"), None, true),
        // Traefik makes a site of each of these names.
        (by_name.clone(), by_name, None, false),
    ] {
        let health = health.map(|status| json!({ "Status": status }));
        let new = summary("new", json!({ "/Config/Labels": new, "/State/Health": health }));
        let mut view = view(&[&summary("old", json!({ "/Config/Labels": old })), &new]);
        view.containers[0].rotation = Rotation::Draining;

        let withdrawn = replicas::withdraw(&mut view.containers);
        assert_eq!(withdrawn.contains(&ids::endpoint("old")), expected, "{old} beside {new:?}");
        assert_eq!(view.inspect("old").unwrap()["State"]["Health"]["Status"] == "unhealthy", expected);
    }
}
