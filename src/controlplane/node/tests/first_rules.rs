//! A host at which clients enter waits for the rules of another host's new backend.

use vxmesh_datapath::core::plan::OtherFamilyLimits;
use vxmesh_datapath::core::policy::Subject;

use super::rules::{change, cluster, send, sync};
use super::*;
use crate::cluster::entry::Realm;
use crate::node::rule_entries::{EndpointLabels, FirstRules, RulesKey};
use crate::tables::Published;

const RULE: &str = "deny ingress 2001:db8::/32";

/// Attaches an endpoint with a port on all hosts, and with these rules.
fn publish(host: &mut NodeState, network: &Id, rules: &[&str]) -> EndpointRecord {
    let endpoint = EndpointRecord { published: vec![Published::tcp(8080, 80)], ..begin(host, network, 7) };
    let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    host.complete_attach(NOW, endpoint.clone(), EndpointPolicy { rules, ..Default::default() }, |_| ()).unwrap();
    host.update_tables(NOW);
    endpoint
}

/// Whether `host` keeps clients of the other family from the endpoint because it awaits rules.
fn is_avoided(host: &NodeState, endpoint: &EndpointRecord) -> bool {
    assert!(host.tables.get_endpoint(&endpoint.id).is_some());
    let vni = host.tables.network_of(endpoint).unwrap().vni;
    host.tables.other_family_limits().awaits_rules(vni, endpoint.addresses[0])
}

fn is_rule(entry: &SignedEntry) -> bool {
    RulesKey::of_entry(&entry.key).is_some()
}

fn is_mark(entry: &SignedEntry) -> bool {
    matches!(entry.key, EntryKey::Extension(key) if key.owner.is_some() && key.realm != Realm::Cluster)
}

fn mark(host: &NodeState, endpoint: &EndpointRecord) -> Option<FirstRules> {
    EndpointLabels::first_rules(&host.machine, host.machine.me(), endpoint.network, endpoint.id)
}

#[test]
fn an_endpoint_is_avoided_until_both_its_mark_and_its_rules_have_arrived() {
    for (first, last) in
        [(is_mark as fn(&SignedEntry) -> bool, is_rule as fn(&SignedEntry) -> bool), (is_rule, is_mark)]
    {
        let (mut hosts, network) = cluster();
        let endpoint = publish(&mut hosts[0], &network, &[RULE]);

        send(&mut hosts, 0, |entry| !is_mark(entry) && !is_rule(entry));
        assert!(is_avoided(&hosts[1], &endpoint));
        send(&mut hosts, 0, first);
        assert!(is_avoided(&hosts[1], &endpoint));
        send(&mut hosts, 0, last);

        assert!(!is_avoided(&hosts[1], &endpoint));
        assert_ne!(hosts[1].tables.other_family_limits(), OtherFamilyLimits::default(), "the rule limits the port");
    }
}

#[test]
fn an_endpoint_without_rules_needs_only_its_mark_and_a_later_rule_keeps_no_client_away() {
    let (mut hosts, network) = cluster();
    let endpoint = publish(&mut hosts[0], &network, &[]);
    sync(&mut hosts);
    assert!(!is_avoided(&hosts[1], &endpoint));

    change(&mut hosts[0], &Subject::Endpoint(endpoint.id), &["deny private"], &[]);
    send(&mut hosts, 0, |entry| !is_rule(entry));

    assert!(!is_avoided(&hosts[1], &endpoint));
}

#[test]
fn a_backend_has_a_mark_until_it_goes_and_other_endpoints_have_none() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let service = host.tables.services().next().unwrap().id;

    let backend = super::rules::join(host, &network, 2, Default::default(), Some(service));
    let other = attach(host, &network, 3);
    assert_eq!([mark(host, &backend), mark(host, &other)], [Some(FirstRules::Absent), None]);

    host.delete_endpoint(NOW, network, backend.id);
    host.update_tables(NOW);
    assert_eq!(mark(host, &backend), None);
}

#[test]
fn an_endpoint_of_0_10_keeps_its_clients_over_the_upgrade_of_its_host() {
    let (mut hosts, network) = cluster();
    run_version(&mut hosts[0], "0.10.0");
    let endpoint = publish(&mut hosts[0], &network, &[]);

    send(&mut hosts, 0, |entry| !is_mark(entry));
    assert!(!is_avoided(&hosts[1], &endpoint));

    run_version(&mut hosts[0], "0.11.0");
    send(&mut hosts, 0, |entry| !is_mark(entry));
    assert!(!is_avoided(&hosts[1], &endpoint));
}

#[test]
fn a_stored_endpoint_without_a_mark_gets_one_at_the_start() {
    let (mut hosts, network) = cluster();
    let endpoint = publish(&mut hosts[0], &network, &[RULE]);
    let stored = hosts[0].machine.replica().entries().filter(|entry| !is_mark(entry)).cloned().collect();

    let mut upgraded = start(1, stored);
    upgraded.update_tables(NOW);

    assert!(matches!(mark(&upgraded, &endpoint), Some(FirstRules::Page(_))));
}

#[test]
fn a_mark_names_no_page_that_a_host_alone_has_deleted() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let endpoint = publish(&mut host, &network, &[RULE]);

    change(&mut host, &Subject::Endpoint(endpoint.id), &[], &[RULE]);

    assert_eq!(mark(&host, &endpoint), Some(FirstRules::Absent));
}

#[test]
fn an_attach_that_is_rolled_back_leaves_no_mark() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let endpoint = EndpointRecord { published: vec![Published::tcp(8080, 80)], ..begin(host, &network, 7) };
    host.begin();
    host.complete_attach(NOW, endpoint.clone(), Default::default(), |_| ()).unwrap();
    let before = host.end();
    host.update_tables(NOW);
    assert!(mark(host, &endpoint).is_some());

    host.put_back(NOW, before);
    host.update_tables(NOW);

    assert!(!host.machine.replica().entries().any(|entry| is_mark(entry) && entry.body.is_some()));
}
