//! The calls that Compose causes, from a mock dockerd.

mod stand_ins;

use std::sync::Mutex;

use axum::http::Method;
use tokio::runtime::Handle;
use vxmesh_controlplane::tables::{COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL};
use vxmesh_datapath::core::policy::{Action, Direction, RuleSpec, Subject};

use super::*;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::tracker::{Inspection, TrackerAction, TrackerInput};
use crate::engine::docker::ids::ContainerId;
use crate::engine::docker::testing::tell_containers;

/// That of the network `shop`, which the cluster has, and dockerd lacks.
const SHOP_SUBNET: &str = "10.201.0.0/24";
const AUTOMATIC: &str = "";
/// Docker's id of the network that a test creates.
const NEW: &str = "0123456789abcdef";

#[derive(Default)]
struct DockerLists {
    networks: Vec<Value>,
    containers: Vec<Value>,
    /// The paths of the DELETE requests.
    deleted: Vec<String>,
    /// How many networks the daemon has offered.
    offer_count: usize,
    is_before_docker_25: bool,
}

struct MockDockerHost {
    docker: Arc<DockerDriver>,
    lists: Arc<Mutex<DockerLists>>,
    shop: Id,
}

/// Runs `test` on a thread that may block. A command has given `shop` a rule.
async fn with_host(test: impl FnOnce(MockDockerHost) + Send + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let (control, _events) = crate::daemon::tests::control(dir.path());
    let socket = dir.path().join("docker.sock");
    let lists = Arc::<Mutex<DockerLists>>::default();
    let served = lists.clone();
    let dockerd = Router::new().fallback(async move |method: Method, uri: Uri| {
        let mut lists = served.lock().unwrap();
        if method == Method::DELETE {
            lists.deleted.push(uri.path().to_owned());
        }
        lists.offer_count += usize::from(uri.path().ends_with("/networks/create"));
        let list = if uri.path().ends_with("/networks") { &lists.networks } else { &lists.containers };
        ([("api-version", if lists.is_before_docker_25 { "1.43" } else { "1.44" })], json!(list).to_string())
    });
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(crate::host::http::unix::serve(listener, dockerd, 1024, std::future::pending()));

    let tested = blocking(move || {
        let labels = [(COMPOSE_PROJECT_LABEL.to_owned(), "shop".to_owned())].into();
        let new = NewNetwork {
            name: "shop".into(),
            labels,
            subnets: vec![SHOP_SUBNET.parse().unwrap()],
            ..Default::default()
        };
        let rule = RuleSpec::new(Action::Deny, Direction::Egress, "private");
        let shop = control.provide_network(&new, [7; 32], &[rule])?.id;
        let docker = Arc::new(DockerDriver::new(control, &socket)?);
        tell_containers(&docker, []);
        test(MockDockerHost { docker, lists, shop });
        Ok(())
    });
    tested.await.unwrap();
}

impl MockDockerHost {
    fn call(&self, path: &str, body: &Value) -> Result<Value, String> {
        self.docker.answer(DriverScope::Host, path, body.to_string().as_bytes()).map_err(|e| e.to_string())
    }

    /// Returns the id of the network's pool.
    fn create_network(&self, name: &str, subnet: &str, options: &Value) -> Result<Value, String> {
        let pool = self.call("IpamDriver.RequestPool", &json!({ "Pool": subnet }))?["PoolID"].take();
        let pools = json!([{ "AddressSpace": "vxmesh", "Pool": pool }]);
        self.call("NetworkDriver.CreateNetwork", &json!({ "NetworkID": NEW, "Options": options, "IPv4Data": pools }))?;
        self.lists.lock().unwrap().networks.push(json!({
            "Name": name, "Id": NEW, "Options": options, "Labels": { COMPOSE_PROJECT_LABEL: name },
            "IPAM": { "Config": [{ "Subnet": pool }] },
        }));
        Ok(pool)
    }

    fn refuses_subnet_of_shop(&self, options: &Value) -> bool {
        self.create_network("shop", SHOP_SUBNET, options).is_err_and(|e| e.contains("overlaps"))
    }

    /// Gives dockerd the network `shop`, with the id `offered`.
    fn list_shop(&self) {
        let offered = json!({ "Name": "shop", "Id": "offered", "IPAM": { "Config": [{ "Subnet": SHOP_SUBNET }] } });
        self.lists.lock().unwrap().networks.push(offered);
        self.docker.remember_network(&DockerNetworkId::new("offered"), self.shop).unwrap();
    }

    /// Acts as if the daemon had just created `shop` in dockerd.
    fn note_offer_of_shop(&self) {
        // In the future, so that a slow machine does not outlast it.
        self.docker.known().offered_at.insert(self.shop, Instant::now() + Duration::from_secs(3600));
    }

    /// Acts as if a stopped container had changed, and dockerd had described it with these networks. Stores the result.
    fn inspect(&self, id: &str, networks: Value) {
        self.docker.tell(TrackerInput::Event(ContainerId::new(id), ContainerEvent::Changed));
        let container = json!({
            "Id": id, "Name": "/app", "State": { "Running": false }, "Config": {},
            "NetworkSettings": { "Networks": networks },
        });
        let container = Arc::new(serde_json::from_value(container).unwrap());

        loop {
            let actions = self.docker.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                match action {
                    TrackerAction::Inspect(asked, generation) if *asked == *id => {
                        let networks = self.docker.network_mix(&container);
                        let inspection = Inspection { container: container.clone(), networks };
                        self.docker.tell(TrackerInput::Inspected(asked, generation, Ok(inspection)));
                    }
                    TrackerAction::Inspect(other, generation) => {
                        let timeout = DockerApiError::Away("docker.sock".into(), "it is locked".into());
                        self.docker.tell(TrackerInput::Inspected(other, generation, Err(timeout)));
                    }
                    TrackerAction::Store(_) => Handle::current().block_on(self.docker.clone().perform(action)),
                    _ => {}
                }
            }
        }
    }

    /// Removes the network that a test has created.
    fn delete_network(&self) {
        self.lists.lock().unwrap().networks.clear();
        self.call("NetworkDriver.DeleteNetwork", &json!({ "NetworkID": NEW })).unwrap();
    }

    fn reconcile(&self) {
        // The mock accepts no new network.
        let _ = Handle::current().block_on(self.docker.reconcile_networks(&mut Default::default()));
    }

    /// Restarts the daemon's driver, with a dockerd that does not answer.
    fn restart(&mut self) {
        let control = self.docker.control.clone();
        self.docker = Arc::new(DockerDriver::new(control.clone(), &control.data_dir().join("none.sock")).unwrap());
    }

    /// The endpoint that Join would attach.
    fn start_container(&self, pool: &Value) -> Result<EngineEndpoint, String> {
        let interface = self.call("IpamDriver.RequestAddress", &json!({ "PoolID": pool }))?;
        let endpoint = json!({ "NetworkID": NEW, "EndpointID": "e", "Interface": interface });
        self.call("NetworkDriver.CreateEndpoint", &endpoint)?;
        let joining = self.docker.joining_endpoint(DriverScope::Host, &serde_json::from_value(endpoint).unwrap());
        joining.map_err(|e| e.to_string())
    }
}

#[tokio::test]
async fn a_recreated_network_is_the_clusters_from_its_first_container_and_after_a_restart() {
    for subnet in [SHOP_SUBNET, AUTOMATIC] {
        with_host(move |mut host| {
            let pool = host.create_network("shop", subnet, &json!({})).unwrap();
            let first = host.start_container(&pool).unwrap();

            host.restart();
            let second = host.start_container(&pool).unwrap();

            for endpoint in [first, second] {
                assert_eq!(endpoint.network, host.shop);
                assert!(SHOP_SUBNET.parse::<IpNet>().unwrap().contains(&endpoint.addresses[0]));
            }
        })
        .await;
    }
}

#[tokio::test]
async fn compose_may_create_a_matching_network_just_as_the_daemon_does() {
    with_host(|host| {
        host.lists.lock().unwrap().is_before_docker_25 = true;
        host.list_shop();
        assert!(host.refuses_subnet_of_shop(&json!({})));

        host.note_offer_of_shop();
        assert!(host.refuses_subnet_of_shop(&json!({ "encrypted": "true" })));
        host.create_network("shop", SHOP_SUBNET, &json!({})).unwrap();
        assert!(host.docker.network_for_container(&DockerNetworkId::new(NEW)).is_err());
        host.reconcile();

        let deleted = host.lists.lock().unwrap().deleted.clone();
        assert!(matches!(&deleted[..], [path] if path.ends_with(NEW)), "{deleted:?}");
        assert_eq!(host.docker.network_for_container(&DockerNetworkId::new("offered")).unwrap().unwrap().id, host.shop);
    })
    .await;
}

#[tokio::test]
async fn a_network_with_an_automatic_subnet_is_no_copy_and_keeps_its_rules() {
    with_host(|host| {
        host.lists.lock().unwrap().is_before_docker_25 = true;
        host.list_shop();
        host.note_offer_of_shop();

        let pool = host.create_network("other", AUTOMATIC, &json!({ "deny": "private" })).unwrap();
        let network = Subject::Network(host.start_container(&pool).unwrap().network);

        assert_ne!(network, Subject::Network(host.shop));
        assert!(host.docker.control.read_node(|node, _| node.tables.has_enforced_rules(&network)));
    })
    .await;
}

#[tokio::test]
async fn docker_25_makes_no_copy_so_a_taken_subnet_is_refused_at_once() {
    with_host(|host| {
        host.list_shop();
        host.note_offer_of_shop();
        assert!(host.refuses_subnet_of_shop(&json!({})));
    })
    .await;
}

#[tokio::test]
async fn a_placeholder_lasts_as_long_as_dockers_network() {
    with_host(|host| {
        let control = &host.docker.control;
        let pool = host.create_network("shop", AUTOMATIC, &json!({ "deny": "private" })).unwrap();
        host.start_container(&pool).unwrap();

        let exported = control.read_node(|node, _| vxmesh_controlplane::manifest::export(&node.tables)).manifest;
        assert_eq!((exported.networks.len(), exported.rules.len()), (1, 1));
        assert_eq!(control.prune().unwrap().networks, ["shop"]);
        assert!(host.start_container(&pool).unwrap_err().contains("is not in this host's vxmesh cluster"));

        host.call("NetworkDriver.DeleteNetwork", &json!({ "NetworkID": NEW })).unwrap();
        assert_eq!(control.all_networks(), []);
    })
    .await;
}

#[tokio::test]
async fn containers_start_after_an_older_host_has_pruned_the_placeholder() {
    with_host(|host| {
        let pool = host.create_network("shop", AUTOMATIC, &json!({})).unwrap();
        host.start_container(&pool).unwrap();

        host.docker.control.drop_network(&host.docker.own_record(&DockerNetworkId::new(NEW)).unwrap().id).unwrap();

        assert_eq!(host.start_container(&pool).unwrap().network, host.shop);
    })
    .await;
}

#[tokio::test]
async fn deleting_a_rule_that_was_copied_into_the_file_is_a_difference() {
    with_host(|host| {
        let pool = host.create_network("shop", SHOP_SUBNET, &json!({ "deny": "private" })).unwrap();
        host.start_container(&pool).unwrap();
        host.delete_network();

        let pool = host.create_network("shop", SHOP_SUBNET, &json!({})).unwrap();

        assert!(host.start_container(&pool).unwrap_err().contains("has the rule \"deny private\""));
    })
    .await;
}

#[tokio::test]
async fn containers_on_a_network_without_a_name_in_the_cluster_start_with_dockerd() {
    for (name, options) in [("x".repeat(64), json!({})), ("shop".into(), json!({ "deny": "private,a.org" }))] {
        with_host(move |mut host| {
            let pool = host.create_network(&name, AUTOMATIC, &options).unwrap();
            host.reconcile();

            host.restart();

            assert_ne!(host.start_container(&pool).unwrap().network, host.shop);
        })
        .await;
    }
}

#[tokio::test]
async fn a_refused_network_does_not_take_the_name_that_becomes_free() {
    with_host(|host| {
        let pool = host.create_network("shop", AUTOMATIC, &json!({ "encrypted": "true" })).unwrap();
        host.lists.lock().unwrap().networks[0]["Labels"]["vxmesh.must-match"] = "true".into();

        host.docker.control.drop_network(&host.shop).unwrap();
        host.reconcile();

        assert_ne!(host.docker.own_record(&DockerNetworkId::new(NEW)).unwrap().name, "shop");
        assert_eq!(host.docker.known().name_conflicts.len(), 1);
        host.start_container(&pool).expect("its own user may try again");
    })
    .await;
}

#[tokio::test]
async fn no_container_lands_on_a_strangers_network_or_escapes_a_rule() {
    for (name, subnet, options, refusal) in [
        ("blog", SHOP_SUBNET, json!({}), Some("overlaps 10.201.0.0/24 of network shop")),
        ("blog", AUTOMATIC, json!({}), None),
        ("shop", SHOP_SUBNET, json!({ "encrypted": "true" }), Some("but is not encrypted")),
        ("shop", "10.201.0.0/23", json!({}), Some("but does not have the subnet 10.201.0.0/23")),
        ("shop", AUTOMATIC, json!({ "encrypted": "true" }), Some("lacks its rules")),
        ("shop", AUTOMATIC, json!({ "encrypted": "true", "deny": "private" }), None),
    ] {
        with_host(move |host| {
            let pool = host.create_network(name, subnet, &options).unwrap();
            match host.start_container(&pool) {
                Ok(endpoint) => assert!(refusal.is_none() && endpoint.network != host.shop, "{name} {options}"),
                Err(why) => assert!(refusal.is_some_and(|words| why.contains(words)), "{name} {options}: {why}"),
            }
        })
        .await;
    }
}

#[tokio::test]
async fn a_recreated_network_with_an_automatic_ipv6_subnet_has_the_clusters_addresses() {
    for subnet in [SHOP_SUBNET, AUTOMATIC] {
        with_host(move |host| {
            let ipv6: IpNet = "fd00:201::/64".parse().unwrap();
            let update = crate::api::NetworkUpdate { subnets_add: vec![ipv6], ..Default::default() };
            host.docker.control.update_network("shop", &update).unwrap();

            let requests = [json!({ "Pool": subnet }), json!({ "V6": true })];
            let pools = requests.map(|request| host.call("IpamDriver.RequestPool", &request).unwrap()["Pool"].take());
            let [v4, v6] = pools.clone().map(|pool| json!([{ "AddressSpace": "vxmesh", "Pool": pool }]));
            host.call("NetworkDriver.CreateNetwork", &json!({ "NetworkID": NEW, "IPv4Data": v4, "IPv6Data": v6 }))
                .unwrap();
            host.lists.lock().unwrap().networks.push(json!({
                "Name": "shop", "Id": NEW, "Labels": { COMPOSE_PROJECT_LABEL: "shop" },
                "IPAM": { "Config": [{ "Subnet": pools[0] }, { "Subnet": pools[1] }] },
            }));

            let endpoint = host.start_container(&pools[1]).unwrap();
            assert!(endpoint.network == host.shop && ipv6.contains(&endpoint.addresses[0]), "{endpoint:?}");
        })
        .await;
    }
}

#[tokio::test]
async fn the_option_for_ipv6_must_agree_with_the_subnets() {
    for (value, is_accepted) in [("false", true), ("true", false)] {
        with_host(move |host| {
            let created = host.create_network("blog", AUTOMATIC, &json!({ "com.docker.network.enable_ipv6": value }));
            assert_eq!(created.is_ok(), is_accepted, "{created:?}");
        })
        .await;
    }
}

#[tokio::test]
async fn a_difference_that_only_dockerds_list_shows_starts_no_container() {
    for (subnet, options, (object, field, value), refusal) in [
        (SHOP_SUBNET, json!({}), ("/IPAM/Config/0", "Gateway", "10.201.0.9"), "has the gateway 10.201.0.1"),
        (SHOP_SUBNET, json!({}), ("/IPAM/Config/0", "IPRange", "10.201.0.0/25"), "has the address range"),
        (AUTOMATIC, json!({ "deny": "private,a.org" }), ("/Labels", "vxmesh.must-match", "true"), "deny a.org"),
    ] {
        with_host(move |host| {
            let pool = host.create_network("shop", subnet, &options).unwrap();
            host.lists.lock().unwrap().networks[0].pointer_mut(object).unwrap()[field] = value.into();
            let why = host.start_container(&pool).unwrap_err();
            assert!(why.contains(refusal), "{why}");
        })
        .await;
    }
}

#[tokio::test]
async fn a_derived_mac_is_not_that_of_an_endpoint_that_is_about_to_join() {
    with_host(|host| {
        host.create_network("blog", "10.202.0.0/24", &json!({})).unwrap();
        let create = |id: &str, interface: Value| {
            let endpoint = json!({ "NetworkID": NEW, "EndpointID": id, "Interface": interface });
            host.call("NetworkDriver.CreateEndpoint", &endpoint).unwrap()["Interface"]["MacAddress"].take()
        };
        let of_third_address = "02:42:0a:ca:00:03";
        assert!(create("copy", json!({ "Address": "10.202.0.2/24", "MacAddress": of_third_address })).is_null());

        let derived = create("next", json!({ "Address": "10.202.0.3/24" }));

        assert!(derived.is_string() && derived != of_third_address, "{derived}");
        assert_eq!(create("last", json!({ "Address": "10.202.0.4/24" })), "02:42:0a:ca:00:04");
    })
    .await;
}

#[tokio::test]
async fn a_container_is_plain_only_if_dockerd_or_the_store_says_so() {
    with_host(|mut host| {
        host.lists.lock().unwrap().containers = vec![
            json!({ "Id": "plain", "Labels": { "team": "shop" } }),
            json!({ "Id": "allowlist", "Labels": { "vxmesh.allow": "a.org" } }),
            json!({ "Id": "backend", "Labels": { "vxmesh.service": "web" } }),
            json!({ "Id": "task", "Labels": { "com.docker.swarm.service.id": "abc" } }),
        ];
        let ids = ["plain", "allowlist", "backend", "task", "unlisted"];
        assert_eq!(
            ids.map(|id| host.docker.is_plain(&ContainerId::new(id), &host.shop)),
            [true, false, false, false, false]
        );

        host.inspect("stored", json!({ "shop": {} }));
        host.restart();

        assert_eq!(
            ["stored", "unlisted"].map(|id| host.docker.is_plain(&ContainerId::new(id), &host.shop)),
            [true, false]
        );
    })
    .await;
}

#[tokio::test]
async fn a_container_is_not_plain_if_another_of_its_networks_may_give_it_rules() {
    with_host(|mut host| {
        let [front, ..] =
            [(1, "front", false), (2, "side", false), (3, "back", true)].map(|(number, name, internal)| {
                let subnets = vec![format!("10.202.{number}.0/24").parse().unwrap()];
                let new = NewNetwork { name: name.into(), internal, subnets, ..Default::default() };
                host.docker.control.provide_network(&new, [number; 32], &[]).unwrap().id
            });
        let remember = |host: &MockDockerHost, second: &str, options: Value| {
            host.inspect(second, json!({ "front": {}, second: { "DriverOpts": options } }));
        };
        // Each container is called as its second network. `shop` has a rule, and `bridge` is another driver's.
        let ids = ["side", "bridge", "back", "shop"];
        let listed = |id: &str| json!({ "Id": id, "NetworkSettings": { "Networks": { "front": {}, id: {} } } });
        host.lists.lock().unwrap().containers = ids.map(listed).into();
        assert_eq!(ids.map(|id| host.docker.is_plain(&ContainerId::new(id), &front)), [false, true, false, false]);

        for id in ids {
            remember(&host, id, json!({}));
        }
        assert_eq!(ids.map(|id| host.docker.is_plain(&ContainerId::new(id), &front)), [true, true, true, false]);
        remember(&host, "back", json!({ "allow": "a.org" }));
        assert!(!host.docker.is_plain(&ContainerId::new("back"), &front));

        host.restart();
        assert_eq!(ids.map(|id| host.docker.is_plain(&ContainerId::new(id), &front)), [true, true, false, false]);
    })
    .await;
}

#[tokio::test]
async fn a_labelled_container_counts_for_the_networks_that_it_has_at_join() {
    with_host(|host| {
        let pool = host.create_network("front", AUTOMATIC, &json!({})).unwrap();
        host.docker.tell(TrackerInput::Event(ContainerId::new("app"), ContainerEvent::Created { has_settings: true }));

        for (state, networks, is_expected) in
            [("running", json!({ "back": {} }), false), ("created", json!({ "back": {}, "front": {} }), true)]
        {
            let listed = json!({ "Id": "app", "State": state, "NetworkSettings": { "Networks": networks } });
            host.lists.lock().unwrap().containers = vec![listed];
            assert_eq!(host.start_container(&pool).unwrap().awaits_labels, is_expected, "{state}");
        }

        // A dockerd that starts cannot be asked.
        host.docker.tell(TrackerInput::ConnectionLost);
        assert!(host.docker.expects_restricted_container(&DockerNetworkId::new(NEW), "front", true));
    })
    .await;
}

#[tokio::test]
async fn a_labelled_container_counts_although_the_event_of_its_creation_is_lost() {
    with_host(|host| {
        let pool = host.create_network("front", AUTOMATIC, &json!({})).unwrap();
        let networks = json!({ "Networks": { "front": {} } });
        let labels = json!({ "vxmesh.deny": "any" });
        let created = json!({ "Id": "app", "State": "created", "Labels": labels, "NetworkSettings": networks });
        host.lists.lock().unwrap().containers = vec![created];

        assert!(host.start_container(&pool).unwrap().awaits_labels);
    })
    .await;
}

/// A list's entry of a container of the Compose service `front-SERVICE`, which has never run.
fn created_by_compose(id: &str, service: &str, mut labels: Value) -> Value {
    labels[COMPOSE_PROJECT_LABEL] = json!("front");
    labels["com.docker.compose.service"] = json!(service);
    json!({ "Id": id, "State": "created", "Labels": labels, "NetworkSettings": { "Networks": { "front": {} } } })
}

#[tokio::test]
async fn only_the_hook_of_a_service_with_rules_is_not_plain() {
    with_host(|host| {
        let pool = host.create_network("front", AUTOMATIC, &json!({})).unwrap();
        let front = host.start_container(&pool).unwrap().network;

        for (service, label, is_plain) in
            [("open", "team", true), ("closed", "vxmesh.deny", false), ("backend", "vxmesh.service", true)]
        {
            let replica = created_by_compose(service, service, json!({ COMPOSE_HASH_LABEL: "1f", label: "any" }));
            let id = format!("{service}-hook");
            let hook = created_by_compose(&id, service, json!({ "com.docker.compose.hook": "pre_start" }));
            host.lists.lock().unwrap().containers = vec![hook, replica];
            host.start_container(&pool).unwrap();

            assert_eq!(host.docker.is_plain(&ContainerId::new(id), &front), is_plain, "{service}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_compose_network_has_its_rules_by_command_back_before_its_first_container() {
    for is_named_first in [false, true] {
        with_host(move |host| {
            let control = &host.docker.control;
            // As `compose down` does, if this host has created the network.
            control.prune().unwrap();

            let pool = host.create_network("shop", AUTOMATIC, &json!({})).unwrap();
            if is_named_first {
                host.reconcile();
            }
            let first = host.start_container(&pool).unwrap();

            assert!(first.network != host.shop && control.network_has_rules(&first.network), "{is_named_first}");
            assert_eq!(control.read_node(|node, _| node.kept_rules()), []);
        })
        .await;
    }
}
