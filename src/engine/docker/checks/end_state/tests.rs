use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use serde_json::{Value, json};
use vxmesh_controlplane::tables::{
    COMPOSE_PROJECT_LABEL, EndpointRecord, Id, MAX_ENGINE_ALIASES, NewNetwork, PLACEHOLDER_LABEL, ServiceCreate,
};

use super::*;
use crate::daemon::tests::add_engine_endpoint;
use crate::engine::docker::ids::DockerNetworkId;
use crate::engine::docker::networks::network_list::{driver_of_namesake, provisional};
use crate::engine::docker::state::provide_network;
use crate::engine::docker::testing::{driver_with_dockerd, perform_actions, tell_containers, tell_list};
use crate::host::thread_pools::blocking;

const CONTAINER: &str = "0123456789abcdef";
const NOTHING: EndStateReport = EndStateReport { problems: Vec::new(), notes: Vec::new() };

#[derive(Default)]
struct MockDockerd {
    /// The inspection of the only container.
    container: Value,
    networks: Vec<Value>,
    /// Why it creates no network.
    refusal: Option<&'static str>,
    requests: usize,
}

/// A host whose cluster has the network `shop`.
struct CheckedHost {
    docker: Arc<DockerDriver>,
    dockerd: Arc<Mutex<MockDockerd>>,
    check: EndStateCheck,
    has_other_hosts: bool,
    shop: Id,
    _dir: tempfile::TempDir,
}

impl MockDockerd {
    fn answer(&mut self, method: &Method, uri: &Uri) -> (StatusCode, String) {
        self.requests += 1;
        let body = match (uri.path(), self.refusal) {
            (_, Some(why)) if method == Method::POST => return (StatusCode::FORBIDDEN, why.to_owned()),
            (path, _) if path.contains(CONTAINER) => self.container.clone(),
            (path, _) if path.ends_with("/networks") => {
                let is_wanted = |network: &&Value| uri.query().is_none() || network["Driver"] == "vxmesh";
                self.networks.iter().filter(is_wanted).cloned().collect()
            }
            _ => json!([]),
        };
        (StatusCode::OK, body.to_string())
    }
}

impl CheckedHost {
    async fn new() -> CheckedHost {
        let dockerd = Arc::<Mutex<MockDockerd>>::default();
        let served = dockerd.clone();
        let router =
            Router::new().fallback(async move |method: Method, uri: Uri| served.lock().unwrap().answer(&method, &uri));
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), router);
        tell_containers(&docker, []);

        let shop = create_network(&docker, "shop", NewNetwork { name: "shop".into(), ..Default::default() }).await;
        CheckedHost { docker, dockerd, check: EndStateCheck::default(), has_other_hosts: true, shop, _dir: dir }
    }

    fn dockerd(&self) -> MutexGuard<'_, MockDockerd> {
        self.dockerd.lock().unwrap()
    }

    /// Starts the container `web` on `shop`, as if its events were lost.
    async fn start_container(&self, aliases: &[String], is_moved: bool) {
        let networks = json!({ "shop": { "NetworkID": "shop", "EndpointID": "e", "Aliases": aliases } });
        self.dockerd().container = json!({
            "Id": CONTAINER, "Name": "/web", "State": { "Running": true, "Status": "running" }, "Config": {},
            "NetworkSettings": { "Networks": networks },
        });
        let (control, shop) = (self.docker.control.clone(), self.shop);
        let added = blocking(move || {
            add_engine_endpoint(&control, &shop, ids::endpoint("e"), is_moved);
            Ok(())
        });
        added.await.unwrap();
    }

    /// Gives the tracker a list with the container. That causes an inspection, if the container has changed.
    fn list_container(&self) {
        let container = self.dockerd().container.clone();
        let listed = json!({
            "Id": CONTAINER, "Names": [container["Name"]], "State": container["State"]["Status"],
            "NetworkSettings": container["NetworkSettings"],
        });
        tell_list(&self.docker, [listed]);
    }

    async fn describe_container(&self) {
        self.list_container();
        perform_actions(&self.docker).await;
    }

    fn endpoint(&self) -> EndpointRecord {
        self.docker.control.read_node(|node, _| node.tables.get_endpoint(&ids::endpoint("e")).unwrap().clone())
    }

    /// A round of the check, after dockerd has answered what the last one has asked for.
    async fn round(&mut self) -> EndStateReport {
        perform_actions(&self.docker).await;
        self.round_without_answers().await
    }

    async fn round_without_answers(&mut self) -> EndStateReport {
        let running = self.docker.containers().running();
        self.check.run(&self.docker, running.as_deref(), self.has_other_hosts).await
    }

    /// What two rounds confirm.
    async fn report(&mut self) -> EndStateReport {
        self.round().await;
        self.round().await
    }

    async fn reconcile(&self) {
        self.docker.reconcile_networks(&mut BTreeMap::new()).await.unwrap();
    }

    /// Makes dockerd refuse `shop`, because it has a bridge of that name.
    async fn shadow_shop(&self) {
        self.dockerd().networks = vec![json!({ "Name": "shop", "Id": "b", "Driver": "bridge" })];
        self.dockerd().refusal = Some("network with name shop already exists");
        self.reconcile().await;
    }

    /// Creates a network as Docker's user does, who has given it this name.
    async fn create_in_docker(&self, name: &str, labels: BTreeMap<String, String>) {
        let new = NewNetwork { name: provisional(&DockerNetworkId::new(CONTAINER)), labels, ..Default::default() };
        create_network(&self.docker, CONTAINER, new).await;
        self.dockerd().networks.push(json!({ "Name": name, "Id": CONTAINER, "Driver": "vxmesh" }));
        self.reconcile().await;
    }
}

async fn create_network(docker: &DockerDriver, docker_id: &'static str, new: NewNetwork) -> Id {
    let control = docker.control.clone();
    blocking(move || provide_network(&control, &DockerNetworkId::new(docker_id), new)).await.unwrap().id
}

fn sites(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("site{number}.example.org")).collect()
}

#[tokio::test]
async fn a_container_that_was_never_described_gets_its_names_and_then_costs_no_request() {
    let mut host = CheckedHost::new().await;
    host.start_container(&sites(1), true).await;

    host.list_container();
    let report = host.round().await;
    assert_eq!((report, host.endpoint().name, host.endpoint().aliases), (NOTHING, "web".to_owned(), sites(1)));

    let requests = host.dockerd().requests;
    assert_eq!(host.report().await, NOTHING);
    assert_eq!(host.dockerd().requests, requests);
}

#[tokio::test]
async fn a_missed_rename_is_repaired() {
    let mut host = CheckedHost::new().await;
    host.start_container(&[], true).await;
    host.describe_container().await;

    host.dockerd().container["Name"] = json!("/renamed");
    host.list_container();

    assert_eq!((host.round().await, host.endpoint().name), (NOTHING, "renamed".to_owned()));
}

#[tokio::test]
async fn a_locked_container_is_no_problem_and_is_described_later() {
    let mut host = CheckedHost::new().await;
    host.start_container(&[], true).await;
    host.list_container();

    for _ in 0..2 {
        assert_eq!(host.round_without_answers().await, NOTHING);
    }

    assert_eq!((host.round().await, host.endpoint().name), (NOTHING, "web".to_owned()));
}

#[tokio::test]
async fn a_missing_namespace_is_a_problem_after_a_new_inspection_and_only_while_the_container_runs() {
    let mut host = CheckedHost::new().await;
    host.start_container(&[], false).await;
    host.describe_container().await;
    let requests = host.dockerd().requests;

    assert_eq!(host.round().await, NOTHING);
    let report = host.round().await;

    let (harm, why) = ("it cannot resolve the cluster's names", "the daemon cannot see its network namespace");
    assert_eq!(report.problems, [codes::container_incomplete("web", "shop", harm, why)]);
    assert!(host.dockerd().requests > requests);

    host.dockerd().container["State"] = json!({ "Running": false, "Status": "exited" });
    assert_eq!(host.round().await, NOTHING);
}

#[tokio::test]
async fn aliases_beyond_either_limit_are_a_problem_and_on_a_lone_host_a_note() {
    let long = format!("{0}.{0}.org", "a".repeat(30));
    for (aliases, left_out) in [(sites(MAX_ENGINE_ALIASES + 1), "site33.example.org"), (vec![long.clone()], &long)] {
        let mut host = CheckedHost::new().await;
        host.start_container(&aliases, true).await;
        host.describe_container().await;
        let requests = host.dockerd().requests;
        let problem = codes::aliases_left_out("web", "shop", left_out);

        assert_eq!(host.round().await, NOTHING);
        assert_eq!(host.round().await, EndStateReport { problems: vec![problem.clone()], ..NOTHING });
        host.has_other_hosts = false;
        assert_eq!(host.round().await, EndStateReport { notes: vec![problem.what], ..NOTHING });
        assert_eq!(host.dockerd().requests, requests, "no inspection can repair this");
    }
}

#[tokio::test]
async fn generated_invalid_and_replaced_aliases_are_not_reported_beyond_the_limits() {
    let mut host = CheckedHost::new().await;
    let (project, hostname, name) = ("p".repeat(60), "h".repeat(64), "n".repeat(64));
    let of_docker = [&CONTAINER[..12], &hostname, &name, &format!("{project}-web-1"), &format!("{project}_web_1")];
    let invalid = ["", "_name", "localhost", &format!("_{name}")];
    let others = of_docker.into_iter().chain(invalid).chain(["api", "SITE1.example.org"]).map(str::to_owned);
    host.start_container(&Vec::from_iter(sites(MAX_ENGINE_ALIASES).into_iter().chain(others)), true).await;
    let labels = json!({ COMPOSE_PROJECT_LABEL: project, "com.docker.compose.service": "web" });
    host.dockerd().container["Config"] = json!({ "Hostname": hostname, "Labels": labels });
    host.dockerd().container["Name"] = json!(format!("/{name}"));
    host.describe_container().await;
    assert_eq!(host.report().await.problems, [codes::aliases_left_out(&name, "shop", "api")]);

    let api = ServiceCreate { name: "api".into(), ..Default::default() };
    let (control, api) = (host.docker.control.clone(), api.record(Id([5; 32]), String::new(), vec![host.shop]));
    blocking(move || control.provide_service(&api, &BTreeMap::new())).await.unwrap();

    assert_eq!(host.report().await, NOTHING);
}

#[tokio::test]
async fn a_namesake_is_a_problem_only_with_other_hosts_and_a_dockerd_that_answers() {
    let mut host = CheckedHost::new().await;
    host.shadow_shop().await;
    let problem = codes::network_shadowed("shop", "bridge", "Docker says: network with name shop already exists");

    assert_eq!(host.round().await, NOTHING);
    assert_eq!(host.round().await, EndStateReport { problems: vec![problem.clone()], ..NOTHING });
    host.has_other_hosts = false;
    assert_eq!(host.round().await, EndStateReport { notes: vec![problem.what], ..NOTHING });

    assert_eq!(host.check.run(&host.docker, None, true).await, NOTHING);
    assert_eq!(host.round().await, NOTHING, "the reconciler must first see the dockerd that is back");
}

#[tokio::test]
async fn a_namesakes_problem_ends_when_either_network_is_gone() {
    for is_bridge_removed in [true, false] {
        let mut host = CheckedHost::new().await;
        host.shadow_shop().await;
        assert_eq!(host.report().await.problems.len(), 1);

        if is_bridge_removed {
            *host.dockerd() = MockDockerd::default();
            host.reconcile().await;
        } else {
            let (control, shop) = (host.docker.control.clone(), host.shop);
            blocking(move || control.drop_network(&shop)).await.unwrap();
        }

        assert_eq!(host.round().await, NOTHING);
    }
}

#[tokio::test]
async fn dockers_other_refusals_are_notes() {
    let mut host = CheckedHost::new().await;
    host.dockerd().refusal = Some("IPv4 cannot be disabled");
    host.reconcile().await;

    let note = "Docker on this host cannot use network shop: IPv4 cannot be disabled".to_owned();
    assert_eq!(host.report().await, EndStateReport { notes: vec![note], ..NOTHING });
}

#[tokio::test]
async fn only_a_network_of_another_driver_is_a_namesake() {
    let host = CheckedHost::new().await;
    for (driver, expected) in [("bridge", Some("bridge")), ("vxmesh", None), ("vxmesh:swarm", None), ("", None)] {
        let network = |name: &str, driver: &str| json!({ "Name": name, "Id": name, "Driver": driver });
        host.dockerd().networks = vec![network("proxy-old", "macvlan"), network("proxy", driver)];

        assert_eq!(driver_of_namesake(&host.docker.api, "proxy").await.unwrap().as_deref(), expected);
    }
}

#[tokio::test]
async fn a_long_network_name_is_a_problem_until_the_network_is_gone_and_on_a_lone_host_a_note() {
    let mut host = CheckedHost::new().await;
    let name = "n".repeat(64);
    host.create_in_docker(&name, BTreeMap::new()).await;
    let problem = codes::network_unnamed(&name, "its name has more than 63 characters");

    assert_eq!(host.report().await, EndStateReport { problems: vec![problem.clone()], ..NOTHING });
    host.has_other_hosts = false;
    assert_eq!(host.round().await, EndStateReport { notes: vec![problem.what], ..NOTHING });

    host.dockerd().networks.clear();
    host.reconcile().await;
    assert_eq!(host.round().await, NOTHING);
}

#[tokio::test]
async fn the_longest_valid_name_and_a_placeholder_are_not_reported() {
    for (len, labels) in [(63, BTreeMap::new()), (64, [(PLACEHOLDER_LABEL.to_owned(), "shop".to_owned())].into())] {
        let mut host = CheckedHost::new().await;
        host.create_in_docker(&"n".repeat(len), labels).await;

        assert_eq!(host.report().await, NOTHING);
    }
}

#[test]
fn many_notes_are_counted() {
    let notes = report((0..50).map(|number| Difference::Harmless(number.to_string())).collect(), true).notes;
    assert_eq!(notes[MAX_DOCKER_NOTES..], ["there are 40 more notes on Docker's containers and networks"]);
}
