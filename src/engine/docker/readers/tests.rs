use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{StatusCode, Uri};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use vxmesh_controlplane::tables::Id;

use super::listener::{ReaderNetworks, visible_containers};
use super::peers::{ANSWER_TIME_LIMIT, POLL_INTERVAL, PeerFacts, PeerList, RemoteContainer, RemoteEndpoint};
use super::request::{ReaderCall, RefusedCall};
use super::sharing::list_with_endpoints;
use super::view::ReaderView;
use super::{label, server};
use crate::api::container_list::{ContainerAnswer, ContainerList, MAX_CONTAINER_LIST_SIZE};
use crate::engine::docker::container_records::{DockerContainers, ReaderLabel};
use crate::engine::docker::ids::{self, ContainerId, DockerNetworkId};
use crate::engine::docker::inspect::{ContainerInspect, SERVICE_ID_LABEL};
use crate::engine::docker::summary::ContainerSummary;
use crate::engine::docker::testing::driver_with_dockerd;

const PROXY: Id = Id([1; 32]);
const PRIVATE: Id = Id([2; 32]);

/// A running container on `proxy`, whose endpoint has its name. `fields` has values by their JSON pointers.
fn inspected(name: &str, fields: Value) -> ContainerInspect {
    let mut container = json!({
        "Id": format!("{name:0<64}"), "Name": format!("/{name}"), "Image": name, "ImageManifestDescriptor": null,
        "State": { "Running": true, "Status": "running", "Pid": 7, "Health": null },
        "Config": { "Labels": {}, "ExposedPorts": { "80/tcp": {} }, "Env": ["PASSWORD=secret"], "Cmd": ["secret"] },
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
    serde_json::from_value(container).unwrap()
}

fn summary(name: &str, fields: Value) -> Arc<ContainerSummary> {
    Arc::new(inspected(name, fields).summary())
}

fn view(containers: &[&Arc<ContainerSummary>]) -> ReaderView {
    ReaderView { containers: containers.iter().copied().cloned().collect(), ..ReaderView::default() }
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
    assert_eq!(call(r#"GET /v1.51/events?filters={"type":{"container":true}}"#), Ok(ReaderCall::Events));
    assert_eq!(call("GET /networks?filters={}"), Ok(ReaderCall::Networks));

    for (line, status, words) in [
        ("POST /v1.51/containers/create", 403, "GET /_ping"),
        ("DELETE /containers/web/json", 403, "read-only"),
        ("GET /containers/web/logs", 404, "/containers/json"),
        ("GET /containers//json", 404, "read-only"),
        ("GET /info", 404, "read-only"),
        (r#"GET /containers/json?filters={"ancestor":["nginx"]}"#, 400, "\"ancestor\""),
        (r#"GET /containers/json?filters={"name":["a|b"]}"#, 400, "regular expression"),
        ("GET /containers/json?filters=label", 400, "invalid"),
        ("GET /containers/json?limit=3", 400, "\"limit\""),
        (r#"GET /networks?filters={"name":["a"]}"#, 400, "\"name\""),
        (r#"GET /events?filters={"type":["network"]}"#, 400, "\"type\""),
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
        let Ok(ReaderCall::List(filter)) = call(&format!("GET /containers/json?{query}")) else { panic!("{query}") };
        let listed = view.list(&filter);
        let names = listed.as_array().unwrap().iter().map(|it| it["Names"][0].as_str().unwrap());
        assert_eq!(Vec::from_iter(names).join(" "), expected, "{query}");
    }
}

#[test]
fn an_inspection_has_only_named_fields_and_exposed_ports() {
    let ports = json!({ "443/udp": [{ "HostIp": "192.0.2.1", "HostPort": "8443" }] });
    let web = summary("web", json!({ "/NetworkSettings/Ports": ports, "/State/Health": { "Status": "healthy" } }));
    let expected = json!({
        "Id": web.details.id,
        "Name": "/web",
        "State": { "Running": true, "Status": "running", "Health": { "Status": "healthy" } },
        "Config": { "Labels": {} },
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
fn each_change_has_an_event_to_which_traefik_reacts() {
    let health = |status: &str| summary("web", json!({ "/State/Health": { "Status": status } }));
    let (starting, healthy) = (health("starting"), health("healthy"));
    let exited = summary("web", json!({ "/State/Status": "exited" }));
    let action = |before: &[_], now: &[_]| view(now).event_since(&view(before)).map(|event| event["Action"].clone());

    assert_eq!(action(&[], &[&starting]), Some(json!("start")));
    assert_eq!(action(&[&starting], &[&healthy]), Some(json!("health_status: healthy")));
    assert_eq!(action(&[&healthy], &[&exited]), Some(json!("die")));
    assert_eq!(action(&[&healthy], &[]), Some(json!("die")));
    assert_eq!(action(&[&healthy], &[&healthy]), None);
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
        details: summary(name, json!({ "/Config/Labels": { "from": "afar" } })).details.clone(),
        endpoints: Vec::from_iter(networks.iter().map(|&network| RemoteEndpoint {
            id: network,
            network,
            addresses: vec!["10.1.0.9".parse().unwrap(), "fd00::9".parse().unwrap()],
        })),
    };
    let (name, id) = ("shop_proxy".to_owned(), DockerNetworkId::new("here"));
    let shared = ReaderNetworks::from([(PROXY, (&name, &id))]);
    let remote = [remote("web", &[PROXY]), remote("wiki", &[PRIVATE, PROXY]), remote("db", &[PRIVATE])];
    let containers = visible_containers(&[summary("web", json!({}))], &remote, &shared);
    let view = ReaderView { containers, ..ReaderView::default() };

    assert_eq!(view.containers.len(), 2);
    assert_eq!(view.inspect("web").unwrap()["Config"]["Labels"], json!({}));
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
            path if path.contains("/images/gone/") => (StatusCode::NOT_FOUND, String::new()),
            path if path.contains("/images/heir/") || is_for_arm => {
                (StatusCode::OK, json!({ "Config": { "Labels": labels() } }).to_string())
            }
            _ => (StatusCode::OK, json!({ "Config": {} }).to_string()),
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let docker = driver_with_dockerd(dir.path(), dockerd);

    let arm = json!({ "platform": { "os": "linux", "architecture": "arm64" } });
    for (name, descriptor, expected) in [
        ("own", Value::Null, ReaderLabel::Own),
        ("heir", Value::Null, ReaderLabel::OfImage),
        ("foreign", arm, ReaderLabel::OfImage),
        ("gone", Value::Null, ReaderLabel::ImageRemoved),
    ] {
        let container = inspected(name, json!({ "/Config/Labels": labels(), "/ImageManifestDescriptor": descriptor }));
        docker.known().containers.add(&container.id);
        docker.summarize(&container);
        docker.check_reader_label(&container.id).await.unwrap();
        assert_eq!(docker.known().containers.get(&container.id).unwrap().reader_label, expected, "{name}");
    }

    let restored = DockerContainers::restore(docker.control.stored_labels().unwrap());
    let readers = restored.ids_where(|record| record.reader_label == ReaderLabel::Own);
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

#[tokio::test]
async fn a_dockerd_that_restarts_beside_a_container_does_not_reset_its_health() {
    let dir = tempfile::tempdir().unwrap();
    let docker = driver_with_dockerd(dir.path(), Router::new());
    for (status, pid, expected) in [("healthy", 7, "healthy"), ("starting", 7, "healthy"), ("starting", 8, "starting")]
    {
        let container = inspected("web", json!({ "/State/Health": { "Status": status }, "/State/Pid": pid }));
        docker.known().containers.add(&container.id);
        docker.summarize(&container);
        assert_eq!(docker.summaries()[0].details.health.as_deref(), Some(expected));
    }

    // Its inspection at the creation may come last.
    docker.offer_summary(inspected("web", json!({ "/State/Status": "created" })).summary());
    assert!(docker.summaries()[0].details.is_running());
    docker.summarize_exits_except(&[]);
    assert!(!docker.summaries()[0].details.is_running() && docker.summaries()[0].networks.is_empty());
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
    let server = tokio::spawn(server::serve(listener, receiver));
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

    let mut idle = Vec::new();
    for _ in 0..server::MAX_READER_CONNECTIONS {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    read_until(idle.last_mut().unwrap(), "HTTP/1.1 503").await;

    server.abort();
    assert_eq!(events.read_to_end(&mut Vec::new()).await.map(drop).ok(), Some(()));
}
