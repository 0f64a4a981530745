use futures_util::FutureExt;
use hickory_proto::rr::RecordType;
use vxmesh_controlplane::dns::{DnsZone, ZoneEndpoint, ZoneService, stub};
use vxmesh_controlplane::peer_state::PeerState;

use super::*;

const FRONT: NamespaceId = NamespaceId { dev: 1, ino: 1 };
/// The address of each container of this host, and of each that only the cluster knows.
const LOCAL_ADDRESS: &str = "172.18.0.2";
const REMOTE_ADDRESS: &str = "10.1.0.2";

/// The id of a container's endpoint on a network.
fn endpoint(container: &str, network: &str) -> Id {
    let mut id = [0; 32];
    let text = format!("{container} {network}");
    id[..text.len()].copy_from_slice(text.as_bytes());
    Id(id)
}

/// A container on `networks`, in that order, which has `dns_names` on each.
fn container(name: &str, networks: &[&str], dns_names: &[&str]) -> EngineContainer {
    let joined = |network: &&str| JoinedNetwork {
        id: network.to_string(),
        name: network.to_string(),
        endpoint: endpoint(name, network),
        is_ours: dns_names.is_empty(),
        dns_names: dns_names.iter().map(ToString::to_string).collect(),
        aliases: Vec::new(),
        addresses: vec![LOCAL_ADDRESS.parse().unwrap()],
        links: BTreeMap::new(),
    };
    let networks = networks.iter().map(joined).collect();
    let (id, name) = (name.to_owned(), name.to_owned());
    EngineContainer { id, name, service: None, compose_service: None, networks, resolvers: Vec::new() }
}

/// The front's endpoint on a network with the containers `app` and `wiki`, and the service `web` or `www`.
fn front_on(network: &str) -> EndpointZone {
    let addresses = [REMOTE_ADDRESS.parse().unwrap()];
    let endpoints = ["app", "wiki"].map(|name| ZoneEndpoint { name, aliases: &[], addresses: &addresses });
    let service = ZoneService {
        name: "web",
        aliases: &["www".to_owned()],
        vips: None,
        tasks: Vec::new(),
        preferred: Vec::new(),
        running: Vec::new(),
        tasks_state: PeerState::Sound,
        running_state: PeerState::Sound,
        ports: Vec::new(),
    };
    let zone = Arc::new(DnsZone::new(network, false, endpoints, [service]));
    EndpointZone { endpoint: endpoint("front", network), zone, is_of_engine: true }
}

/// A daemon that has just started, with the front's endpoints.
fn starting(endpoints: Vec<EndpointZone>) -> EngineNames {
    let names = EngineNames::default();
    names.clients.store(Arc::new(DnsClients::of_sandbox(FRONT, endpoints)));
    names
}

/// The front is on our network `proxy`, among `networks`. The bridge `cloud` has an `app`.
fn front_among(networks: &[&str]) -> EngineNames {
    let names = starting(vec![front_on("proxy")]);
    names.describe(container("front", networks, &[]));
    names.describe(container("cloud-app", &["cloud"], &["app"]));
    names.finish_list();
    names
}

fn query(name: &str) -> Vec<u8> {
    stub::query(1, name, RecordType::A).unwrap()
}

#[test]
fn docker_answers_only_if_its_network_with_the_name_comes_first() {
    for (networks, expected) in [
        (&["cloud", "proxy"][..], true),
        (&["other", "cloud", "proxy"], true),
        (&["proxy", "cloud"], false),
        (&["other", "proxy", "cloud"], false),
        (&["other", "proxy"], false),
    ] {
        assert_eq!(front_among(networks).comes_first(FRONT, &query("App.")), expected, "{networks:?}");
    }
}

#[test]
fn docker_gets_no_query_that_it_would_send_upstream() {
    let names = front_among(&["cloud", "proxy"]);
    for name in ["wiki", "app.proxy", "app.vxmesh.internal"] {
        assert!(!names.comes_first(FRONT, &query(name)), "{name}");
    }
    for (kind, expected) in [(RecordType::AAAA, true), (RecordType::TXT, false), (RecordType::HTTPS, false)] {
        assert_eq!(names.comes_first(FRONT, &stub::query(1, "app", kind).unwrap()), expected, "{kind}");
    }
}

#[test]
fn a_bridge_must_come_before_all_our_networks_with_the_name() {
    let names = front_among(&["shop", "cloud", "proxy"]);
    names.clients.store(Arc::new(DnsClients::of_sandbox(FRONT, vec![front_on("proxy"), front_on("shop")])));
    assert!(!names.comes_first(FRONT, &query("app")));
}

#[test]
fn a_network_outside_dockers_order_keeps_its_names() {
    let names = front_among(&["cloud", "proxy"]);
    let attached = EndpointZone { is_of_engine: false, ..front_on("blue") };
    names.clients.store(Arc::new(DnsClients::of_sandbox(FRONT, vec![front_on("proxy"), attached])));
    assert!(!names.comes_first(FRONT, &query("app")));
}

#[test]
fn a_service_yields_its_names_only_to_a_container_outside_it() {
    for (service, expected) in [(Some("web"), false), (Some("api"), true), (None, true)] {
        let names = front_among(&["cloud", "proxy"]);
        let holder = container("cloud-web", &["cloud"], &["web", "www"]);
        names.describe(EngineContainer { service: service.map(str::to_owned), ..holder });

        for name in ["web", "www"] {
            assert_eq!(names.comes_first(FRONT, &query(name)), expected, "{name} of {service:?}");
        }
    }
}

#[test]
fn the_cluster_answers_again_when_the_holder_or_dockerd_is_gone() {
    let changes: [fn(&EngineNames); 5] = [
        |names| names.forget("cloud-app"),
        |names| names.describe(container("cloud-app", &[], &[])),
        |names| names.describe(container("front", &["proxy"], &[])),
        |names| names.describe(container("cloud-app", &["cloud"], &["renamed"])),
        EngineNames::clear,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let names = front_among(&["cloud", "proxy"]);
        change(&names);
        assert!(!names.comes_first(FRONT, &query("app")), "change {index}");
        assert!(!names.is_undecided(FRONT, &query("app")), "change {index}");
    }
}

/// The front is on `proxy` and then on `cloud`, with these aliases and targets on both, as Compose has them.
fn front_with_links(links: &[(&str, &str)]) -> EngineNames {
    let names = front_among(&[]);
    let mut front = container("front", &["proxy", "cloud"], &[]);
    for network in &mut front.networks {
        network.links = links.iter().map(|(alias, to)| (alias.to_string(), [to.to_string()].into())).collect();
    }
    names.describe(front);
    names
}

#[test]
fn a_link_comes_before_all_networks() {
    let names = front_with_links(&[("app", "cloud-app"), ("wiki", "removed")]);
    for (name, expected) in
        [("App", Some(LOCAL_ADDRESS)), ("app.cloud", Some(LOCAL_ADDRESS)), ("app.proxy", None), ("wiki", None)]
    {
        let expected = expected.map(|address| vec![address.parse().unwrap()]);
        assert_eq!(names.resolve_link(FRONT, &query(name)), expected, "{name}");
    }
}

/// Tells the resolver of a container that exists and does not run.
fn stop(names: &EngineNames, container: EngineContainer) {
    names.forget(&container.id);
    names.update_link_target(&container.id.clone(), Some(container));
}

const NO_SUCH_NAME: Option<Vec<IpAddr>> = Some(Vec::new());

#[test]
fn a_link_hides_its_name_while_its_target_is_down() {
    let names = front_with_links(&[("app", "cloud-app"), ("wiki", "elsewhere")]);
    stop(&names, container("cloud-app", &["cloud"], &["app"]));
    stop(&names, container("elsewhere", &["unrelated"], &[]));

    for (name, expected) in [("app", NO_SUCH_NAME), ("app.cloud", NO_SUCH_NAME), ("app.proxy", None), ("wiki", None)] {
        assert_eq!(names.resolve_link(FRONT, &query(name)), expected, "{name}");
    }

    names.describe(container("cloud-app", &["cloud"], &["app"]));
    assert_eq!(names.resolve_link(FRONT, &query("app")), Some(vec![LOCAL_ADDRESS.parse().unwrap()]));
}

#[test]
fn a_target_that_is_being_replaced_counts_while_a_link_to_it_is_left() {
    let renamed = EngineContainer { name: "old".to_owned(), ..container("cloud-app", &["cloud"], &[]) };
    for after in [None, Some(renamed), Some(container("cloud-app", &[], &[]))] {
        let names = front_with_links(&[("app", "cloud-app")]);
        let front = EngineContainer::clone(&names.described.borrow().by_id["front"]);
        stop(&names, container("cloud-app", &["cloud"], &[]));

        names.update_link_target("cloud-app", after.clone());
        assert_eq!(names.resolve_link(FRONT, &query("app")), NO_SUCH_NAME, "{after:?}");

        stop(&names, front.clone());
        names.describe(front);
        assert_eq!(names.resolve_link(FRONT, &query("app")), None, "{after:?}");
    }
}

#[test]
fn a_stopped_target_still_counts_after_a_restart_of_dockerd() {
    let names = front_with_links(&[("app", "cloud-app")]);
    let front = EngineContainer::clone(&names.described.borrow().by_id["front"]);
    stop(&names, container("cloud-app", &["cloud"], &[]));

    names.clear();
    names.describe(front);
    assert_eq!(names.resolve_link(FRONT, &query("app")), NO_SUCH_NAME);
}

#[test]
fn a_target_that_has_run_through_a_restart_of_dockerd_is_not_down() {
    let names = front_with_links(&[("app", "cloud-app")]);
    let front = EngineContainer::clone(&names.described.borrow().by_id["front"]);
    names.update_link_target("cloud-app", Some(container("cloud-app", &["cloud"], &[])));

    names.clear();
    names.describe(front);
    assert_eq!(names.resolve_link(FRONT, &query("app")), None);
}

#[test]
fn a_stopped_target_hides_no_service_no_replica_and_no_network_without_the_link() {
    let names = front_with_links(&[("web", "backend"), ("app", "shop-app-2"), ("app-1", "shop-app-2")]);
    stop(&names, EngineContainer { service: Some("web".to_owned()), ..container("backend", &["proxy"], &[]) });
    stop(&names, replica("shop", "app", 2, &["proxy"], &["app"]));
    names.describe(replica("shop", "app", 1, &["proxy"], &["app"]));
    for (name, expected) in [("web", None), ("app", Some(vec![IpAddr::from([10, 0, 0, 1])])), ("app-1", None)] {
        assert_eq!(names.resolve_link(FRONT, &query(name)), expected, "{name}");
    }

    // `backend` has an `app` too, and no link.
    let names = linked_on(&["frontend", "backend"], 1, 1);
    stop(&names, container("shop-app-1", &["frontend"], &[]));
    assert_eq!(names.resolve_link(FRONT, &query("app")), None);
}

#[test]
fn a_link_never_leads_to_a_namesake_on_another_host() {
    let names = front_with_links(&[("docs", "wiki")]);
    assert_eq!(names.resolve_link(FRONT, &query("docs")), None);

    names.describe(container("wiki", &["proxy"], &[]));
    for name in ["docs", "docs.proxy"] {
        assert_eq!(names.resolve_link(FRONT, &query(name)), Some(vec![LOCAL_ADDRESS.parse().unwrap()]), "{name}");
    }
}

/// The front and the replicas that it links to as `app` are on `networks`, whose subnets are numbered in that
/// order. The first `linked` of them have the link. All but `bridge` are ours.
fn linked_on(networks: &[&str], linked: usize, replicas: u8) -> EngineNames {
    let ours = networks.iter().filter(|network| **network != "bridge");
    let names = starting(ours.map(|network| front_on(network)).collect());
    let mut front = container("front", networks, &[]);
    for replica in 1..=replicas {
        let mut target = container(&format!("shop-app-{replica}"), networks, &[]);
        for (subnet, network) in (0..).zip(&mut target.networks) {
            network.addresses = vec![IpAddr::from([10, 0, subnet, replica])];
        }
        for network in &mut front.networks[..linked] {
            network.links.entry("app".to_owned()).or_default().insert(target.name.clone());
        }
        names.describe(target);
    }
    names.describe(front);
    names
}

#[test]
fn a_link_does_not_move_a_name_to_another_network() {
    // Docker ranks an internal backend last, and our resolver ignores the case of a network's name.
    for (networks, linked, expected) in [
        (&["frontend", "backend"][..], 2, "10.0.1.1"),
        (&["frontend", "backend"], 1, "10.0.1.1"),
        (&["Frontend", "backend"], 2, "10.0.1.1"),
        (&["bridge", "frontend", "backend"], 3, "10.0.2.1"),
        (&["bridge", "frontend", "backend"], 1, "10.0.2.1"),
    ] {
        let addresses = linked_on(networks, linked, 1).resolve_link(FRONT, &query("app"));
        assert_eq!(addresses, Some(vec![expected.parse().unwrap()]), "{networks:?} {linked}");
    }
}

#[test]
fn a_link_leads_to_all_replicas_that_run() {
    let names = linked_on(&["backend"], 1, 3);
    names.forget("shop-app-2");
    let expected = ["10.0.0.1", "10.0.0.3"].map(|address| address.parse().unwrap());
    assert_eq!(names.resolve_link(FRONT, &query("app")), Some(expected.into()));
}

/// A container of a Compose service, with `aliases` on each of `networks`. Their subnets are numbered in that order.
fn replica(project: &str, service: &str, number: u8, networks: &[&str], aliases: &[&str]) -> EngineContainer {
    let mut replica = container(&format!("{project}-{service}-{number}"), networks, &[]);
    replica.compose_service = Some(ComposeService { project: project.to_owned(), name: service.to_owned() });
    for (subnet, network) in (0..).zip(&mut replica.networks) {
        network.aliases = aliases.iter().map(ToString::to_string).collect();
        network.addresses = vec![IpAddr::from([10, 0, subnet, number])];
    }
    replica
}

#[test]
fn a_link_to_a_services_own_name_hides_only_other_projects() {
    let aliases = ["app", "www", "shop-app-1", "wiki"];
    let names = front_with_links(&aliases.map(|alias| (alias, "shop-app-2")));
    for (number, project, service, aliases) in [
        (1, "shop", "app", &["app", "www"][..]),
        (2, "shop", "app", &["app", "www"]),
        (3, "shop", "canary", &["app"]),
        // `docker run` has taken these labels from an image that Compose has built.
        (4, "shop", "app", &[]),
        (5, "blog", "app", &["app", "www"]),
        (6, "shop", "wiki", &["wiki"]),
    ] {
        names.describe(replica(project, service, number, &["proxy"], aliases));
    }

    for (name, numbers) in [("app", &[1, 2, 3][..]), ("www", &[1, 2]), ("shop-app-1", &[1]), ("wiki", &[2])] {
        let expected = numbers.iter().map(|number| IpAddr::from([10, 0, 0, *number])).collect();
        assert_eq!(names.resolve_link(FRONT, &query(name)), Some(expected), "{name}");
    }
}

#[test]
fn a_link_keeps_the_namesakes_in_its_project_only_on_the_network_that_answers() {
    let networks = ["frontend", "backend"];
    for (without_alias, expected) in [(0, &["10.0.1.1", "10.0.1.2"][..]), (1, &["10.0.1.1"])] {
        let names = linked_on(&networks, 2, 1);
        names.describe(replica("shop", "app", 1, &networks, &["app"]));
        let mut canary = replica("shop", "canary", 2, &networks, &["app"]);
        canary.networks[without_alias].aliases.clear();
        names.describe(canary);

        let expected = expected.iter().map(|address| address.parse().unwrap()).collect();
        assert_eq!(names.resolve_link(FRONT, &query("app")), Some(expected), "{}", networks[without_alias]);
    }
}

#[test]
fn a_numbered_alias_counts_only_if_the_service_has_that_name() {
    for (alias, is_linked) in
        [("app-1", false), ("app_1", false), ("shop-app-9", false), ("shop-app-1", true), ("app-old", true)]
    {
        let names = front_with_links(&[(alias, "shop-app-1")]);
        names.describe(replica("shop", "app", 1, &["proxy"], &["app"]));
        for name in [alias, &format!("{alias}.proxy")] {
            assert_eq!(names.resolve_link(FRONT, &query(name)).is_some(), is_linked, "{name}");
        }
    }
}

#[test]
fn a_service_keeps_its_names_against_a_link_to_its_own_backend() {
    for (service, is_linked) in [(Some("web"), false), (Some("api"), true), (None, true)] {
        let names = front_with_links(&[("web", "cloud-web"), ("www", "cloud-web"), ("first", "cloud-web")]);
        let target = container("cloud-web", &["proxy", "cloud"], &[]);
        names.describe(EngineContainer { service: service.map(str::to_owned), ..target });

        for name in ["web", "www"] {
            assert_eq!(names.resolve_link(FRONT, &query(name)).is_some(), is_linked, "{name} of {service:?}");
        }
        assert!(names.resolve_link(FRONT, &query("first")).is_some());
    }
}

#[tokio::test]
async fn a_new_container_waits_for_its_description_if_the_name_may_be_its_link() {
    let names = front_among(&[]);
    names.expect_links(["wiki".to_owned()].into());
    assert!(names.is_undecided(FRONT, &query("wiki")));
    assert!(names.settle_engine_names(FRONT, &query("wiki")).now_or_never().is_none());
    assert!(names.settle_engine_names(FRONT, &query("example.org")).now_or_never().is_some());
}

#[tokio::test]
async fn in_place_of_dockers_resolver_the_names_on_a_bridge_are_answered_in_its_order() {
    let local = Some(vec![LOCAL_ADDRESS.parse().unwrap()]);
    let resolve = |networks, name| front_among(networks).resolve_on_bridge(FRONT, &query(name));

    assert_eq!(resolve(&["cloud", "proxy"], "app"), local);
    assert_eq!(resolve(&["proxy", "cloud"], "app"), None);
    assert_eq!(resolve(&["proxy", "cloud"], "app.cloud"), local);
    assert_eq!(resolve(&["proxy"], "app.cloud"), None);

    // A container that is not described yet would get no answer, or that of another network.
    assert!(front_among(&[]).settle_engine_names(FRONT, &query("app")).now_or_never().is_none());
}

#[test]
fn a_name_stays_dockers_while_one_replica_is_left() {
    let names = front_among(&["cloud", "proxy"]);
    names.describe(container("cloud-app-2", &["cloud"], &["app"]));
    names.forget("cloud-app");
    assert!(names.comes_first(FRONT, &query("app")));
}

#[tokio::test]
async fn a_new_container_waits_for_its_description_only_if_a_bridge_has_the_name() {
    let names = front_among(&[]);
    assert!(!names.is_undecided(FRONT, &query("wiki")));

    let query = query("app");
    let mut settled = Box::pin(names.settle(FRONT, &query));
    assert!((&mut settled).now_or_never().is_none());

    names.describe(container("front", &["cloud", "proxy"], &[]));
    assert!(settled.now_or_never().is_some());
}

#[test]
fn after_a_start_of_the_daemon_its_names_wait_for_the_first_list_but_not_for_ever() {
    let mut names = starting(vec![front_on("proxy")]);
    names.started = Instant::now() + Duration::from_secs(3600);
    assert!(names.is_undecided(FRONT, &query("app")));
    assert!(!names.is_undecided(FRONT, &query("example.com")));

    names.started = Instant::now() - DESCRIPTION_TIMEOUT;
    assert!(!names.is_undecided(FRONT, &query("app")));
}

#[test]
fn names_wait_while_dockerd_answers_but_only_for_their_own_container() {
    let mut names = starting(vec![front_on("proxy")]);
    names.started = Instant::now() - DESCRIPTION_TIMEOUT;
    names.note_answer();
    assert!(names.is_undecided(FRONT, &query("app")));

    names.describe(container("front", &["proxy"], &[]));
    assert!(!names.is_undecided(FRONT, &query("app")));
}
