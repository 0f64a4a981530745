//! The plans of manifests. `tests/namespaces/commands/apply.rs` carries plans out.

use serde_json::{Value, json};

use super::*;
use crate::manifest::{ManifestPlan, ManifestRequest, ManifestStep, export};
use crate::tables::{AddressAllocator, ServiceCreate};

/// Gives a host the service `db` on the network `old`.
fn with_service(mut host: NodeState) -> NodeState {
    let network = create(&mut host, "old", "10.1.0.0/24");
    let service = ServiceCreate { name: "db".into(), ..ServiceCreate::default() };
    let service = service.record(Id([5; 32]), String::new(), vec![network]);
    decide(&mut host, |host, now| host.create_service(now, &service));
    host
}

pub(super) fn plan(host: &NodeState, manifest: &Value, prune: bool) -> ManifestPlan {
    let request = ManifestRequest { manifest: serde_json::from_value(manifest.clone()).unwrap(), prune };
    let mut plan = ManifestPlan::rehearse(NOW, ManifestPlan::prepare(host, &request).unwrap(), &request, &[]);
    plan.check_members(host, NOW);
    plan
}

/// Adds a network, publishes `db`, and gives rules to both.
fn with_rules() -> Value {
    let port = json!({ "first": { "published": 5432, "target": 5432 }, "count": 1 });
    let deny = json!([{ "action": "deny", "target": "private" }]);
    json!({
        "networks": { "new": {} },
        "services": { "db": { "networks": ["old"], "published": [port] } },
        "rules": { "network:new": deny, "db": deny },
    })
}

#[test]
fn nothing_is_open_before_the_rules_of_the_same_manifest() {
    let ManifestPlan { steps, outcome } = plan(&with_service(start(1, Vec::new())), &with_rules(), false);
    assert_eq!(outcome.refusals, []);
    let objects: Vec<&str> = steps.iter().map(|(object, _)| object.as_str()).collect();
    assert_eq!(objects, ["rules", "network new", "service db"]);
    assert!(matches!(&steps[1].1, ManifestStep::CreateNetwork(_, rules) if rules.len() == 1), "{steps:?}");
}

#[test]
fn pruning_comes_last_unless_a_successor_needs_the_place() {
    let host = with_service(start(1, Vec::new()));
    let objects = |manifest: Value| -> Vec<String> {
        let ManifestPlan { steps, outcome } = plan(&host, &manifest, true);
        assert_eq!(outcome.refusals, []);
        steps.into_iter().map(|(object, _)| object).collect()
    };
    let services = json!({ "next": { "networks": ["new"] } });
    let beside = json!({ "networks": { "new": {} }, "services": services });
    assert_eq!(objects(beside), ["network new", "service next", "service db", "network old"]);
    let instead = json!({ "networks": { "new": { "subnets": ["10.1.0.0/24"] } }, "services": services });
    assert_eq!(objects(instead), ["service db", "network old", "network new", "service next"]);
}

#[test]
fn rules_are_refused_beforehand_while_a_member_would_not_obey_them() {
    let mut hosts = pair();
    run_version(&mut hosts[1], "0.9.0");
    updates::sync(&mut hosts);
    bring_up(&mut hosts);
    let [host, _] = hosts;
    let refusals = plan(&with_service(host), &with_rules(), false).outcome.refusals;
    assert!(refusals.len() == 2 && refusals.iter().all(|it| it.message.contains("upgrade n2")), "{refusals:?}");
}

#[test]
fn what_swarm_has_made_is_neither_exported_nor_pruned() {
    let mut host = with_service(start(1, Vec::new()));
    let subnets = vec!["10.2.0.0/24".parse().unwrap()];
    let new = NewNetwork { name: "stack".into(), subnets, allocator: AddressAllocator::Engine, ..Default::default() };
    let network = decide(&mut host, |host, now| host.create_network(now, &new, [9; 32], CREATED, &[])).id;
    let service = ServiceCreate { name: "stack_web".into(), ..ServiceCreate::default() };
    host.provide_service(NOW, &service.record(Id([6; 32]), String::new(), vec![network]), &BTreeMap::new()).unwrap();
    host.update_tables(NOW);

    let exported = export(&host.tables);
    assert_eq!((exported.manifest.networks.len(), exported.manifest.services.len()), (1, 1));
    assert!(exported.warnings[0].contains("network stack, service stack_web"), "{exported:?}");
    let steps = plan(&host, &json!({ "networks": { "old": {} } }), true).steps;
    assert_eq!(steps, [("service db".to_owned(), ManifestStep::RemoveService(Id([5; 32])))]);
}
