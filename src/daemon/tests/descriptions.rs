//! What an engine tells of a backend: its service and its rules.

use vxmesh_controlplane::tables::{Id, Mode, NewNetwork, ServiceCreate, ServiceRecord};
use vxmesh_datapath::core::balance::BackendHealth::{self, Ready, Starting};
use vxmesh_datapath::core::policy::{Action, Direction, Peer, Rule, RuleSpec, Subject};

use super::{add_engine_endpoint, control};
use crate::daemon::Control;
use crate::daemon::endpoints::engine::description::{
    ContainerDescription, ContainerLabels, ContainerService, DescribeError,
};
use crate::host::thread_pools::blocking;

const SERVICE: Id = Id([6; 32]);
const ENDPOINT: Id = Id([7; 32]);

/// Runs `test` for each way to join the service `db`, on a daemon with one endpoint that is not described yet.
async fn for_each_kind_of_backend(test: fn(&Control, &ContainerService)) {
    for service in [ContainerService::Swarm(SERVICE), ContainerService::Labelled("db".to_owned())] {
        let dir = tempfile::tempdir().unwrap();
        let (control, _events) = control(dir.path());
        let tested = blocking(move || {
            let subnets = vec!["10.44.0.0/24".parse().unwrap()];
            let new = NewNetwork { name: "back".into(), subnets, ..NewNetwork::default() };
            let network = control.provide_network(&new, [1; 32], &[])?.id;
            let db = ServiceCreate { name: "db".into(), ..Default::default() };
            let db = ServiceRecord { mode: Mode::Dnsrr, ..db.record(SERVICE, String::new(), vec![network]) };
            control.provide_service(&db, &Default::default())?;
            add_engine_endpoint(&control, &network, ENDPOINT, true);

            test(&control, &service);
            Ok(())
        });
        tested.await.unwrap();
    }
}

fn denying(target: &str) -> ContainerLabels {
    let rule = RuleSpec::new(Action::Deny, Direction::Ingress, target);
    ContainerLabels::Accepted { labels: Default::default(), rules: vec![rule], rate: Default::default() }
}

fn describe(control: &Control, service: &ContainerService, labels: ContainerLabels) -> Result<(), DescribeError> {
    let (container, name, aliases) = ("c1".repeat(32), "db-1".to_owned(), vec!["replica.example".to_owned()]);
    let service = Some((service.clone(), Ready));
    let told = ContainerDescription {
        container,
        name,
        aliases,
        service,
        is_stopping: false,
        labels,
        bridge_ports: Vec::new(),
        compose: None,
        claim: None,
    };
    control.describe(&ENDPOINT, &told)
}

fn health(control: &Control) -> Option<BackendHealth> {
    control.read_node(|node, _| Some(node.tables.get_endpoint(&ENDPOINT)?.service.as_ref()?.standing))
}

fn rules(control: &Control) -> Vec<Rule> {
    control.read_node(|node, _| node.policy_of(&ENDPOINT).rules)
}

#[tokio::test]
async fn a_backend_becomes_ready_in_the_change_that_stores_its_rules() {
    for_each_kind_of_backend(|control, service| {
        control.pause_for_labels(&ENDPOINT).unwrap();
        let changes_before = control.lock().journal.own();

        describe(control, service, denying("internet")).unwrap();

        assert_eq!(control.lock().journal.own(), changes_before + 1);
        assert_eq!((health(control), rules(control).len()), (Some(Ready), 1));
        assert!(control.paused_endpoints().is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_backend_is_not_ready_until_its_labels_are_accepted() {
    for_each_kind_of_backend(|control, service| {
        describe(control, service, ContainerLabels::Refused).unwrap();
        assert_eq!(health(control), Some(Starting));
        assert_eq!(control.paused_endpoints()[&ENDPOINT], "db-1");

        describe(control, service, denying("internet")).unwrap();
        assert_eq!(health(control), Some(Ready));
    })
    .await;
}

#[tokio::test]
async fn a_backend_whose_rules_cannot_be_stored_is_paused_and_not_ready() {
    for_each_kind_of_backend(|control, service| {
        let refused = describe(control, service, denying("no:such:target"));

        assert!(matches!(refused, Err(DescribeError::LabelsRefused(_))), "{refused:?}");
        assert_eq!(health(control), Some(Starting));
        assert_eq!(control.paused_endpoints()[&ENDPOINT], "db-1");
    })
    .await;
}

#[tokio::test]
async fn a_later_description_brings_no_removed_rule_back() {
    for_each_kind_of_backend(|control, service| {
        describe(control, service, denying("internet")).unwrap();
        control.change(|state| Ok(state.node.set_rules(control.now(), &Subject::Endpoint(ENDPOINT), &[])?)).unwrap();

        for labels in [denying("internet"), ContainerLabels::Refused] {
            describe(control, service, labels).unwrap();
            assert_eq!((health(control), rules(control)), (Some(Ready), Vec::new()));
        }
    })
    .await;
}

#[tokio::test]
async fn a_rule_takes_the_containers_own_alias_for_a_name_and_not_for_a_domain() {
    for_each_kind_of_backend(|control, service| {
        describe(control, service, denying("replica.example")).unwrap();

        assert_eq!(rules(control)[0].target.peer, Peer::Name("replica.example".to_owned()));
    })
    .await;
}
