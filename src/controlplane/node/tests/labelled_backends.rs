//! Containers with the label `vxmesh.service=api`.

use serde_json::json;
use vxmesh_datapath::core::balance::BackendHealth::{self, Draining, Ready, Starting, Unhealthy};

use super::updates::{shop, sync};
use super::*;
use crate::tables::{Health, Mode, Probe, SERVICE_LABEL, SWARM_SERVICE_ID_SUFFIX, ServiceCreate, ServiceRecord};

const API: Id = Id([6; 32]);

/// Without a virtual IP, so that a host without addresses can create it.
fn api(network: Id) -> ServiceRecord {
    let service = ServiceCreate { name: "api".into(), ..ServiceCreate::default() };
    ServiceRecord { mode: Mode::Dnsrr, ..service.record(API, String::new(), vec![network]) }
}

fn endpoint(host: &NodeState, n: u8) -> EndpointRecord {
    host.tables.get_endpoint(&Id([n; 32])).unwrap().clone()
}

/// Tells what dockerd would of container `n`, which has the alias `api`.
fn describe(host: &mut NodeState, n: u8, name: &str, label: &str, health: BackendHealth) {
    let known = EndpointRecord { container: Some(format!("c{n}").repeat(32)), ..endpoint(host, n) };
    let told = LabelledBackend { service: label.into(), name: name.into(), aliases: vec!["api".into()], health };
    host.describe_labelled_backend(NOW, &known, &told, EndpointPolicy::default()).unwrap();
    host.update_tables(NOW);
}

#[test]
fn containers_give_their_names_to_a_service_of_another_host_for_as_long_as_it_exists() {
    let (mut hosts, network) = shop();
    for (n, name) in [(1, "api"), (2, "shop-api-2")] {
        attach(&mut hosts[0], &network, n);
        describe(&mut hosts[0], n, name, "api", Ready);
    }
    sync(&mut hosts);
    let before = [1, 2].map(|n| endpoint(&hosts[0], n));
    assert_eq!((before[0].name.as_str(), before[1].aliases[0].as_str()), ("api", "api"));

    let manifest = json!({ "services": { "api": { "networks": ["web"] } } });
    assert_eq!(manifest::plan(&hosts[0], &manifest, false).outcome.refusals, []);
    decide(&mut hosts[1], |host, now| host.create_service(now, &api(network)));
    sync(&mut hosts);
    let names = hosts[0].tables.backends_of(&API).map(|backend| (backend.name.clone(), backend.aliases.len()));
    assert_eq!(Vec::from_iter(names), [(before[0].id.short(), 0), ("shop-api-2".to_owned(), 0)]);

    hosts[1].remove_service(NOW, &API).unwrap();
    sync(&mut hosts);
    assert_eq!([1, 2].map(|n| endpoint(&hosts[0], n)), before);
}

#[test]
fn a_namesake_with_another_label_still_blocks_the_service() {
    let ([mut host, _], network) = shop();
    attach(&mut host, &network, 1);
    describe(&mut host, 1, "one", "shop", Ready);

    let why = host.tables.check_service(&api(network)).unwrap_err().to_string();
    assert!(why.starts_with("api is already the alias of endpoint one"), "{why}");
}

#[test]
fn a_namesake_with_the_label_blocks_the_service_until_its_host_will_let_it_join() {
    let ([mut host, _], network) = shop();
    attach(&mut host, &network, 1);
    let of_0_7 = EndpointRecord { container: Some("c1".repeat(32)), aliases: vec!["api".into()], ..endpoint(&host, 1) };
    let labels = [(SERVICE_LABEL.to_owned(), "api".to_owned())].into();
    host.derive_endpoint(NOW, &of_0_7, EndpointPolicy { labels, rules: Vec::new() }).unwrap();
    host.update_tables(NOW);
    assert!(host.tables.check_service(&api(network)).is_err());

    describe(&mut host, 1, "one", "api", Ready);

    host.tables.check_service(&api(network)).unwrap();
    assert!(host.tables.labels_of(&of_0_7.id).unwrap().contains_key(SERVICE_LABEL));
}

#[test]
fn a_label_joins_no_service_of_another_network_or_of_swarm() {
    let ([mut host, _], network) = shop();
    let other = create(&mut host, "other", "10.2.0.0/24");
    attach(&mut host, &network, 1);
    describe(&mut host, 1, "one", "api", Ready);

    let mut of_swarm = api(network);
    of_swarm.id.0[32 - SWARM_SERVICE_ID_SUFFIX.len()..].copy_from_slice(&SWARM_SERVICE_ID_SUFFIX);
    for (service, joins) in [(of_swarm, false), (api(other), false), (api(network), true), (api(other), false)] {
        host.provide_service(NOW, &service, &BTreeMap::new()).unwrap();
        host.update_tables(NOW);
        assert_eq!(endpoint(&host, 1).service.is_some(), joins, "{service:?}");
    }
}

#[test]
fn docker_never_overrides_a_failure_of_the_services_check_or_a_weight() {
    let ([mut host, _], network) = shop();
    let health = Some(Health { probe: Probe::Tcp(80), interval_ms: 5000, timeout_ms: 700, retries: 3 });
    let service = ServiceRecord { health, ..api(network) };
    decide(&mut host, |host, now| host.create_service(now, &service));
    attach(&mut host, &network, 1);
    describe(&mut host, 1, "one", "api", Ready);
    let update = ServiceUpdate { weights: [("c1".repeat(6), 7)].into(), ..ServiceUpdate::default() };
    decide(&mut host, |host, now| host.update_service(now, &API, &ServiceNetworkChange::default(), &update));

    for (checked, told, expected) in [
        (Unhealthy, Ready, Unhealthy),
        (Ready, Ready, Ready),
        (Ready, Unhealthy, Unhealthy),
        (Unhealthy, Ready, Starting),
        (Ready, Draining, Draining),
    ] {
        let mut backend = endpoint(&host, 1);
        backend.service.as_mut().unwrap().standing = checked;
        host.publish_endpoint(NOW, &backend);
        host.update_tables(NOW);

        describe(&mut host, 1, "one", "api", told);
        let membership = endpoint(&host, 1).service.unwrap();
        assert_eq!(membership.standing, expected, "{checked:?}, then {told:?}");
        assert_eq!(host.tables.get_service(&API).unwrap().weight_of(&backend.id, &membership), 7);
    }
}
