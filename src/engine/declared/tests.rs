use std::time::SystemTime;

use vxmesh_controlplane::node::{Attachment, LabelledBackend};
use vxmesh_controlplane::tables::{NewEndpoint, NewNetwork, Protocol, ServiceCreate, ServiceMembership, ServiceRecord};
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::policy::{Action, Direction, Subject};

use super::*;
use crate::engine::docker::proxy::published;
use crate::engine::docker::swarm_testing::{Cluster, NODE_TIME};

const ENDPOINT: Id = Id([7; 32]);
const NAMESPACE: NamespaceId = NamespaceId { dev: 4, ino: 1 };

/// A node with one endpoint, whose container has the id `infra`.
fn node() -> NodeState {
    let mut cluster = Cluster::new(1);
    let new = NewNetwork { name: "web".into(), subnets: vec!["10.1.0.0/24".parse().unwrap()], ..Default::default() };
    let network = cluster.create_network(0, "web", &new).id;

    let attachment =
        Attachment { engine: false, given: Some(GivenSettings::default()), ..Cluster::attachment(&ENDPOINT) };
    let new = NewEndpoint { name: Some("pod".into()), ..Default::default() };
    let endpoint =
        cluster.decide(0, |node, now| node.attach(now, &network, &new, &ENDPOINT, &attachment, SystemTime::UNIX_EPOCH));

    let mut node = cluster.nodes.remove(0);
    let endpoint = EndpointRecord { container: Some("infra".into()), ..endpoint };
    node.complete_attach(NODE_TIME, endpoint, Default::default(), |_| {}).unwrap();
    node.update_tables(NODE_TIME);
    node
}

fn container(id: &str, owner: &str, (key, value): (&str, &str)) -> ReportedContainer {
    let labels = [(key.to_owned(), value.to_owned())].into();
    ReportedContainer { id: id.into(), name: id.into(), network_owner: owner.into(), labels, ..Default::default() }
}

fn found(node: &NodeState, containers: &[ReportedContainer]) -> Vec<&'static str> {
    let problems = differences(node, &declarations(containers));
    problems.iter().map(|problem| problem.code.name).collect()
}

#[test]
fn a_rule_differs_until_it_is_in_force_or_the_user_has_removed_it() {
    let mut node = node();
    let pod = ["first", "second"].map(|id| container(id, "infra", ("vxmesh.allow", "a.org, b.org")));
    let allow = |node: &mut NodeState, target: &str| {
        let rule: Rule = format!("allow {target}").parse().unwrap();
        node.change_rules(NODE_TIME, &Subject::Endpoint(ENDPOINT), &[rule], &[]).unwrap();
        node.update_tables(NODE_TIME);
    };

    allow(&mut node, "a.org");
    assert_eq!(found(&node, &pod), ["label_not_in_force"]);
    allow(&mut node, "b.org");
    assert_eq!(found(&node, &pod), [""; 0]);

    let removed = [container("infra", "infra", ("vxmesh.deny", "any"))];
    assert_eq!(found(&node, &removed), ["label_not_in_force"]);
    let given = GivenSettings::new(&[RuleSpec::new(Action::Deny, Direction::Egress, "any")], None);
    node.change_attachment(&ENDPOINT, |attachment| attachment.given = Some(given));
    assert_eq!(found(&node, &removed), [""; 0]);
}

#[test]
fn an_earlier_version_has_applied_only_the_labels_of_the_namespaces_owner() {
    let mut node = node();
    node.change_attachment(&ENDPOINT, |attachment| attachment.given = None);

    for label in [("vxmesh.deny", "any"), (SERVICE_LABEL, "shop")] {
        assert_eq!(found(&node, &[container("infra", "infra", label)]), [""; 0]);
        assert_eq!(found(&node, &[container("member", "infra", label)]), ["label_not_in_force"]);
    }
}

#[test]
fn a_rate_holds_if_the_limit_is_no_higher_or_its_owner_has_overridden_it() {
    let mut node = node();
    let rate = Bandwidth::new("5mbit".parse().ok(), None);
    node.change_attachment(&ENDPOINT, |attachment| attachment.rate = rate);

    for (id, label, differs) in [
        ("member", ("vxmesh.rate-out", "9mbit"), false),
        ("member", ("vxmesh.rate-out", "1mbit"), true),
        ("infra", ("vxmesh.rate-out", "1mbit"), false),
        ("infra", ("vxmesh.rate", "5mbit"), true),
    ] {
        assert_eq!(found(&node, &[container(id, "infra", label)]).len(), usize::from(differs), "{id} {label:?}");
    }
}

#[test]
fn each_way_to_miss_the_network_has_its_problem() {
    let node = node();
    let stray = container("stray", "stray", ("vxmesh.deny", "any"));
    let annotations = [("vxmesh/deny".to_owned(), "any".to_owned())].into();

    for (container, code) in [
        (stray.clone(), Some("label_without_network")),
        (ReportedContainer { is_isolated: true, ..stray.clone() }, None),
        (ReportedContainer { is_isolated: true, namespace: Some(NAMESPACE), ..stray }, Some("label_not_in_force")),
        (container("member", "infra", ("vxmesh.alow", "a.org")), Some("label_not_in_force")),
        (container("infra", "infra", ("vxmesh.affinity", "client-ip")), Some("label_not_in_force")),
        (container("infra", "infra", ("vxmesh.servce", "web")), Some("label_not_in_force")),
        (container("infra", "infra", ("vxmesh.team", "video")), None),
        (ReportedContainer { annotations, ..container("infra", "infra", ("a", "b")) }, Some("annotation_ignored")),
    ] {
        assert_eq!(found(&node, std::slice::from_ref(&container)), Vec::from_iter(code), "{container:?}");
    }
}

#[test]
fn a_labelled_backend_is_told_what_keeps_its_clients_away() {
    let mut node = node();
    let problem = |node: &mut NodeState| {
        node.update_tables(NODE_TIME);
        let containers = [container("infra", "infra", (SERVICE_LABEL, "shop"))];
        differences(node, &declarations(&containers)).pop().map(|problem| problem.what).unwrap_or_default()
    };
    let endpoint = node.tables.get_endpoint(&ENDPOINT).unwrap().clone();
    let told =
        LabelledBackend { service: "shop".into(), name: "pod".into(), aliases: vec![], health: BackendHealth::Ready };
    node.describe_labelled_backend(NODE_TIME, &endpoint, &told, Default::default()).unwrap();
    assert!(problem(&mut node).ends_with("`vxmesh service create shop --network web`"));

    let published = vec![serde_json::from_str(r#"{"target": 80}"#).unwrap()];
    let shop = ServiceCreate { name: "shop".into(), published, ..Default::default() };
    let mut shop = shop.record(Id([5; 32]), String::new(), vec![Id([9; 32])]);
    node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
    assert!(problem(&mut node).ends_with("`vxmesh service update --network-add web shop`"));

    shop.networks = vec![endpoint.network];
    node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
    assert_eq!(problem(&mut node), "");

    // Without the default route, only UDP fails.
    node.close_gateway(NODE_TIME, &ENDPOINT);
    for (engine_bridge, way) in [(false, "a network of another driver"), (true, "Docker's bridge")] {
        node.change_attachment(&ENDPOINT, |attachment| attachment.engine_bridge = engine_bridge);
        shop.published[0].protocol = Protocol::Tcp;
        node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
        assert_eq!(problem(&mut node), "");

        shop.published[0].protocol = Protocol::Udp;
        node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
        let said = problem(&mut node);
        assert!(said.contains("UDP ports") && said.contains(way), "{said}");
    }
}

fn said_of_publish_label(node: &NodeState, owner: &str, ports: &str, is_swarm_task: bool) -> String {
    let containers = [ReportedContainer { is_swarm_task, ..container(owner, owner, (PUBLISH_LABEL, ports)) }];
    differences(node, &declarations(&containers)).pop().map(|problem| problem.what).unwrap_or_default()
}

/// Makes the endpoint a backend of the service `shop`, which does not exist yet.
fn join_shop(node: &mut NodeState) -> ServiceRecord {
    let endpoint = node.tables.get_endpoint(&ENDPOINT).unwrap().clone();
    let shop = ServiceCreate { name: "shop".into(), ..Default::default() };
    let shop = shop.record(Id([5; 32]), String::new(), vec![endpoint.network]);

    let service = Some(ServiceMembership { service: shop.id, weight: 1, standing: BackendHealth::Ready });
    node.publish_endpoint(NODE_TIME, &EndpointRecord { service, ..endpoint });
    node.update_tables(NODE_TIME);
    shop
}

#[test]
fn the_publish_label_on_a_container_is_answered_with_what_works() {
    let mut node = node();
    for (owner, ports, is_swarm_task, advice) in [
        ("infra", "8080:80", false, "`vxmesh service create SERVICE --network web --publish 8080:80`"),
        ("infra", "81:1, [::1]:53:53/udp", false, " --publish 81:1 --publish '[::1]:53:53/udp'`"),
        ("infra", "eighty", false, " --publish PORT:TARGET`"),
        ("stray", "8080:80", false, "`vxmesh service create SERVICE --network NETWORK --publish 8080:80`"),
        ("infra", "8080:80", true, "`deploy.labels`"),
    ] {
        let said = said_of_publish_label(&node, owner, ports, is_swarm_task);
        assert!(said.contains("\"vxmesh.publish\", which is not in effect") && said.contains(advice), "{said}");
    }

    let shop = join_shop(&mut node);
    node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
    node.update_tables(NODE_TIME);
    let said = said_of_publish_label(&node, "infra", "8080:80", false);
    assert!(said.ends_with("`vxmesh service update shop --publish-add 8080:80`"), "{said}");
}

#[test]
fn the_publish_label_on_a_task_is_no_problem_if_its_service_has_it_too() {
    let mut node = node();
    let mut shop = join_shop(&mut node);
    let is_problem = |node: &NodeState, ports| !said_of_publish_label(node, "infra", ports, true).is_empty();
    assert!(!is_problem(&node, "8080:80"), "the service has not arrived yet, or was just removed");

    shop.published = published("8080:80, 127.0.0.1:5432:5432").unwrap();
    node.provide_service(NODE_TIME, &shop, &BTreeMap::new()).unwrap();
    node.update_tables(NODE_TIME);

    for in_effect in ["8080:80, 127.0.0.1:5432:5432", "8080:80/tcp", "8081:80"] {
        assert!(!is_problem(&node, in_effect), "{in_effect}");
    }
    for ignored in ["8080:80, 443:443", "8080:80/udp", "127.0.0.1:8080:80", "eighty"] {
        assert!(is_problem(&node, ignored), "{ignored}");
    }
}

#[tokio::test]
async fn only_a_difference_that_lasts_is_a_problem() {
    let dir = tempfile::tempdir().unwrap();
    let (control, _events) = crate::daemon::tests::control(dir.path());
    let stray = [container("stray", "stray", ("vxmesh.deny", "any"))];
    let mut comparison = LabelComparison::default();

    let rounds: [&[ReportedContainer]; 5] = [&stray, &[], &stray, &stray, &[]];
    assert_eq!(rounds.map(|containers| comparison.compare(&control, containers).len()), [0, 0, 0, 1, 0]);
}
