//! Rules between two hosts: their entries, their subjects, and the plans that follow from them.

use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use vxmesh_datapath::core::collections::work;
use vxmesh_datapath::core::limits::bandwidth::Bandwidth;
use vxmesh_datapath::core::policy::{
    Action, Attempt, Direction, Labels, PolicyVerdict, RefusalCause, Rule, RuleSpec, Subject,
};
use vxmesh_datapath::core::release::Release;
use vxmesh_datapath::wire::frame::protocol::TCP;

use super::*;
use crate::cluster::entry::EntryBody;
use crate::manifest::{ManifestPlan, ManifestRequest, ManifestStep, ServiceSpec, change_rules};
use crate::node::rule_entries::{MAX_SUBJECT_RULES, RulesKey};
use crate::tables::ServiceCreate;

const SHOP: Id = Id([200; 32]);

/// Gives the other host those entries of `from` that `is_sent` chooses.
pub(super) fn send(hosts: &mut [NodeState; 2], from: usize, is_sent: impl Fn(&SignedEntry) -> bool) {
    let entries = hosts[from].machine.replica().entries().filter(|entry| is_sent(entry)).cloned().collect();
    let sender = hosts[from].machine.me();
    hosts[1 - from].machine.merge_entries(NOW, sender, RpcResponse::Entries(entries)).unwrap();
    hosts[1 - from].update_tables(NOW);
}

pub(super) fn sync(hosts: &mut [NodeState; 2]) {
    [0, 1, 0, 1, 0, 1].into_iter().for_each(|from| send(hosts, from, |_| true));
}

/// Two hosts, with a network and the service `shop`. Each owns a part of the subnet.
pub(super) fn cluster() -> ([NodeState; 2], Id) {
    let mut hosts = pair();
    let network = create(&mut hosts[0], "red", "10.1.0.0/24");
    let service =
        ServiceCreate { name: "shop".into(), ..ServiceCreate::default() }.record(SHOP, String::new(), vec![network]);
    decide(&mut hosts[0], |host, now| host.create_service(now, &service));
    sync(&mut hosts);
    let (new, attachment) = (NewEndpoint { name: Some("first".into()), ..NewEndpoint::default() }, attachment("eth0"));
    let mut allocation = Allocation::new(|host: &mut NodeState, now| {
        host.attach(now, &network, &new, &Id([1; 32]), &attachment, CREATED)
    });
    let first = loop {
        match allocation.next(&mut hosts[1], NOW).unwrap() {
            AllocationStep::Done(endpoint) => break endpoint,
            AllocationStep::Ask(call) => {
                let answer = hosts[0].machine.request(NOW, identity(2).id(), call.request);
                allocation.answered(&mut hosts[1], NOW, Ok(answer));
            }
        }
    };
    hosts[1].abandon_attach(&first);
    hosts[0].update_tables(NOW);
    sync(&mut hosts);
    (hosts, network)
}

fn rules(texts: &[&str]) -> Vec<Rule> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

pub(super) fn change(host: &mut NodeState, subject: &Subject, add: &[&str], remove: &[&str]) {
    host.change_rules(NOW, subject, &rules(add), &rules(remove)).unwrap();
    host.update_tables(NOW);
}

pub(super) fn texts(host: &NodeState, subject: &Subject) -> Vec<String> {
    host.tables.rules_of(subject).iter().map(Rule::to_string).collect()
}

fn team(name: &str) -> Labels {
    [("team".into(), name.into())].into()
}

/// Attaches the endpoint `c{n}` with the TAP `n` to the container `n % 100`.
pub(super) fn join(host: &mut NodeState, network: &Id, n: u8, labels: Labels, service: Option<Id>) -> EndpointRecord {
    let backing = service.map(|service| host.service_membership(network, &service, None).unwrap());
    let new = NewEndpoint { default_name: Some(format!("c{n}")), backing, ..NewEndpoint::default() };
    let namespace = NamespaceId { dev: 4, ino: (n % 100).into() };
    let attachment = Attachment { namespace, ..attachment(&format!("eth{n}")) };
    let endpoint = decide(host, |host, now| host.attach(now, network, &new, &Id([n; 32]), &attachment, CREATED));
    let named = EndpointRecord { container: Some(format!("engine-{}", n % 100)), ..endpoint.clone() };
    host.complete_attach(NOW, named, EndpointPolicy { labels, rules: Vec::new() }, |_| ()).unwrap();
    host.update_tables(NOW);
    host.tables.bind(&endpoint.id, PortId(n.into()));
    endpoint
}

/// The verdict of the plan, which must be that of `policy check`.
fn judge(host: &mut NodeState, own: &EndpointRecord, direction: Direction, peer: IpAddr, port: u16) -> PolicyVerdict {
    let attempt = Attempt { direction, peer, mac: None, protocol: TCP, port, names: &[] };
    let verdict = host.tables.plan().judge(host.tables.port(&own.id).unwrap(), &attempt);
    assert_eq!(verdict, host.tables.judge(own, &attempt));
    verdict
}

fn reaches(host: &mut NodeState, own: &EndpointRecord, peer: IpAddr, port: u16) -> bool {
    judge(host, own, Direction::Egress, peer, port).passes()
}

fn rule_entries(host: &NodeState) -> usize {
    host.machine.replica().entries().filter(|e| e.body.is_some() && RulesKey::of_entry(&e.key).is_some()).count()
}

#[test]
fn an_endpoint_obeys_its_own_rules_and_those_of_its_service_labels_and_network() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[0], &network, 2, team("video"), Some(SHOP));
    let other = join(&mut hosts[0], &network, 3, team("audio"), None);
    sync(&mut hosts);
    let outside = IpAddr::from([203, 0, 113, 7]);
    for (port, subject) in (1..).zip(["c2", "shop", "team=video", "red"]) {
        let subjects = hosts[1].find_subjects(NOW, subject).unwrap();
        change(&mut hosts[1], &subjects[0], &[&format!("deny any:{port}")], &[]);
    }
    sync(&mut hosts);
    let open =
        |host: &mut NodeState, own| (1..=5).filter(|port| reaches(host, own, outside, *port)).collect::<Vec<_>>();
    assert_eq!(open(&mut hosts[0], &web), [5]);
    assert_eq!(open(&mut hosts[0], &other), [1, 2, 3, 5]);
    let other = hosts[0].tables.get_endpoint(&other.id).unwrap().clone();
    hosts[0].derive_endpoint(NOW, &other, EndpointPolicy { labels: team("video"), rules: Vec::new() }).unwrap();
    hosts[0].update_tables(NOW);
    assert_eq!(open(&mut hosts[0], &other), [1, 2, 5]);
}

#[test]
fn targets_follow_containers_labels_and_backends() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[0], &network, 2, Labels::new(), None);
    let subject = Subject::Endpoint(web.id);
    let allowed =
        ["allow shop:80", "allow team=video:81", "allow c4:82", "allow network:red:83", "allow ingress c4:22"];
    change(&mut hosts[0], &subject, &allowed, &[]);
    let version = hosts[0].tables.plan().policy_version();
    let backend = join(&mut hosts[1], &network, 3, team("video"), Some(SHOP)).addresses[0];
    let plain = join(&mut hosts[1], &network, 4, Labels::new(), None).addresses[0];
    sync(&mut hosts);
    assert_ne!(hosts[0].tables.plan().policy_version(), version);
    let vip = *hosts[0].tables.vips(&SHOP, &network).next().unwrap();
    let open = |host: &mut NodeState, ip| (80..=84).filter(|port| reaches(host, &web, ip, *port)).collect::<Vec<_>>();
    assert_eq!(
        [vip, backend, plain].map(|ip| open(&mut hosts[0], ip)),
        [vec![80, 81, 83], vec![80, 81, 83], vec![82, 83]]
    );
    assert!(judge(&mut hosts[0], &web, Direction::Ingress, plain, 22).passes());
    assert!(!judge(&mut hosts[0], &web, Direction::Ingress, backend, 22).passes());
    // The balancer could choose the backend without the label, or the denied one.
    join(&mut hosts[1], &network, 5, Labels::new(), Some(SHOP));
    sync(&mut hosts);
    assert_eq!(open(&mut hosts[0], vip), [80, 83]);
    change(&mut hosts[0], &subject, &["deny c5:80"], &[]);
    assert_eq!([vip, backend].map(|ip| open(&mut hosts[0], ip)), [vec![83], vec![80, 81, 83]]);
}

#[test]
fn concurrent_changes_both_hold_and_name_their_hosts() {
    let (mut hosts, network) = cluster();
    let subject = Subject::Network(network);
    change(&mut hosts[0], &subject, &["allow a.org", "allow b.org"], &[]);
    sync(&mut hosts);
    hosts[1].take_rule_changes();
    change(&mut hosts[0], &subject, &["allow c.org"], &["allow a.org"]);
    change(&mut hosts[1], &subject, &["deny private"], &["allow b.org"]);
    sync(&mut hosts);
    for host in &hosts {
        assert_eq!(texts(host, &subject), ["allow c.org", "deny private"]);
    }
    let changes = hosts[1].take_rule_changes();
    let told: Vec<_> = changes.iter().map(|c| (c.name.as_str(), Vec::from_iter(c.authors.clone()), &c.added)).collect();
    let (own, other) = (rules(&["deny private"]), rules(&["allow c.org"]));
    assert_eq!(told, [("network:red", vec![identity(2).id()], &own), ("network:red", vec![identity(1).id()], &other)]);
    // The same change as before counts again.
    change(&mut hosts[0], &subject, &["allow a.org", "allow b.org"], &[]);
    sync(&mut hosts);
    assert_eq!(texts(&hosts[1], &subject).len(), 4);
}

#[test]
fn no_order_of_entries_opens_a_network() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[1], &network, 2, Labels::new(), None);
    change(&mut hosts[0], &Subject::Network(network), &["allow any", "deny private"], &[]);
    let (lan, world) = (IpAddr::from([192, 168, 1, 1]), IpAddr::from([203, 0, 113, 7]));
    send(&mut hosts, 0, |entry| RulesKey::of_entry(&entry.key).is_none());
    assert_eq!(judge(&mut hosts[1], &web, Direction::Egress, world, 80), PolicyVerdict::Refuse(RefusalCause::Pending));
    assert!(hosts[1].tables.get_network(&network).unwrap().options.is_empty());
    assert!(hosts[1].change_rules(NOW, &Subject::Network(network), &rules(&["allow db"]), &[]).is_err());
    let keys: Vec<EntryKey> = hosts[0].machine.replica().entries().map(|entry| entry.key).collect();
    for key in keys.into_iter().rev() {
        send(&mut hosts, 0, |entry| entry.key == key);
        assert!(!reaches(&mut hosts[1], &web, lan, 80));
    }
    assert!(reaches(&mut hosts[1], &web, world, 80));
}

#[test]
fn a_rule_of_a_later_version_closes_its_subject() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[0], &network, 2, Labels::new(), None);
    let subject = Subject::Endpoint(web.id);
    change(&mut hosts[0], &subject, &["deny private"], &[]);
    let page = hosts[0].machine.replica().entries().find(|e| RulesKey::of_entry(&e.key).is_some()).unwrap().clone();
    let Some(EntryBody::Extension(mut bytes)) = page.body else { panic!("a page has bytes") };
    let at = bytes.len() - "deny private".len();
    bytes[at..].copy_from_slice(b"drop private");
    hosts[0].machine.write(NOW, page.key, Some(EntryBody::Extension(bytes)));
    hosts[0].update_tables(NOW);
    assert!(!reaches(&mut hosts[0], &web, [203, 0, 113, 7].into(), 80));
    hosts[0].set_rules(NOW, &subject, &[]).unwrap();
    hosts[0].update_tables(NOW);
    assert!(reaches(&mut hosts[0], &web, [203, 0, 113, 7].into(), 80));
}

#[test]
fn rules_go_with_their_subject_also_if_they_are_written_meanwhile() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[0], &network, 2, team("video"), None);
    sync(&mut hosts);
    for subject in [Subject::Endpoint(web.id), Subject::Service(SHOP)] {
        change(&mut hosts[0], &subject, &["deny any"], &[]);
        change(&mut hosts[1], &subject, &["deny private"], &[]);
    }
    hosts[0].detach(NOW, &web);
    hosts[0].remove_service(NOW, &SHOP).unwrap();
    hosts[0].update_tables(NOW);
    sync(&mut hosts);
    assert_eq!(hosts.each_ref().map(rule_entries), [0, 0]);
    assert!(
        hosts.iter().all(|host| host.tables.rule_sets().next().is_none() && host.tables.labels_of(&web.id).is_none())
    );
    // The first one gets the former virtual IP.
    let [_, heir] = [4, 3].map(|n| join(&mut hosts[0], &network, n, Labels::new(), None));
    assert_eq!((&heir.addresses, heir.mac), (&web.addresses, web.mac));
    assert!(hosts[0].tables.plan().policy(PortId(3)).is_none());
    change(&mut hosts[0], &Subject::Network(network), &["deny any"], &[]);
    sync(&mut hosts);
    hosts[0].withdraw_network(NOW, &network).unwrap();
    hosts[0].update_tables(NOW);
    sync(&mut hosts);
    assert!(hosts.iter().all(|host| rule_entries(host) == 0 && host.tables.rule_sets().next().is_none()));
}

#[test]
fn an_engines_container_has_its_rules_again_after_a_restart() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let web = join(host, &network, 2, Labels::new(), None);
    change(host, &Subject::Endpoint(web.id), &["allow pypi.org"], &[]);
    host.detach(NOW, &web);
    host.update_tables(NOW);
    assert!(host.rules_depend_on_engine(&network));
    let [stranger, again] = [3, 102].map(|n| Subject::Endpoint(join(host, &network, n, Labels::new(), None).id));
    assert_eq!([texts(host, &stranger), texts(host, &again)], [vec![], vec!["allow pypi.org"]]);
    assert!(!host.rules_depend_on_engine(&network));
}

#[test]
fn a_containers_own_rules_hold_on_all_its_interfaces() {
    let (mut hosts, red) = cluster();
    let blue = create(&mut hosts[0], "blue", "10.2.0.0/24");
    let first = Subject::Endpoint(join(&mut hosts[0], &red, 2, Labels::new(), None).id);
    let stranger = Subject::Endpoint(join(&mut hosts[0], &red, 3, Labels::new(), None).id);
    change(&mut hosts[0], &first, &["allow a.org", "allow b.org"], &[]);
    let later = join(&mut hosts[0], &blue, 102, Labels::new(), None);
    let second = Subject::Endpoint(later.id);
    assert_eq!(texts(&hosts[0], &second), ["allow a.org", "allow b.org"]);
    sync(&mut hosts);

    // Another host knows only one of them, and both hosts disagree about a rule.
    change(&mut hosts[1], &second, &["deny private"], &["allow a.org"]);
    change(&mut hosts[0], &first, &["allow c.org"], &[]);
    sync(&mut hosts);
    for (host, subject) in hosts.iter().flat_map(|host| [(host, &first), (host, &second)]) {
        assert_eq!(texts(host, subject), ["allow b.org", "allow c.org", "deny private"]);
    }
    assert!(texts(&hosts[0], &stranger).is_empty());

    // An interface that goes takes no rule along, and brings none back.
    let host = &mut hosts[0];
    host.detach(NOW, &later);
    host.update_tables(NOW);
    change(host, &first, &[], &["allow b.org"]);
    let again = Subject::Endpoint(join(host, &blue, 202, Labels::new(), None).id);
    assert_eq!([texts(host, &first), texts(host, &again)], [["allow c.org", "deny private"]; 2]);
}

#[test]
fn an_endpoint_that_is_published_past_the_attach_has_its_containers_rules() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let first = attach(host, &network, 2);
    change(host, &Subject::Endpoint(first.id), &["deny any"], &[]);

    let second = begin(host, &network, 3);
    host.publish_endpoint(NOW, &second);
    host.update_tables(NOW);
    assert_eq!(texts(host, &Subject::Endpoint(second.id)), ["deny any"]);
}

#[test]
fn a_container_whose_rules_are_incomplete_gets_no_further_endpoint() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let first = attach(host, &network, 2);
    host.tables.put_rule_set(Subject::Endpoint(first.id), Vec::new(), true);

    let second = begin(host, &network, 3);
    let refusal = host.complete_attach(NOW, second.clone(), EndpointPolicy::default(), |_| ()).unwrap_err();
    assert!(refusal.to_string().contains("the rules for c2 have not reached this host"), "{refusal}");
    host.publish_endpoint(NOW, &second);
    assert!(!host.is_published(&second));
}

#[test]
fn an_open_way_out_beside_a_closed_one_is_found_until_the_container_has_an_allowlist() {
    for (closing, is_way_around) in
        [("allow a.org", true), ("deny 203.0.113.9", true), ("deny 10.1.0.9", false), ("deny shop", false)]
    {
        let (mut hosts, red) = cluster();
        let host = &mut hosts[0];
        let blue = create(host, "blue", "10.2.0.0/24");
        let [closed, open] = [(red, 2), (blue, 102)].map(|(network, n)| join(host, &network, n, Labels::new(), None));
        change(host, &Subject::Network(red), &[closing], &[]);
        assert_eq!(host.open_way_out(&[&open, &closed]), is_way_around.then_some((&closed, &open)), "{closing}");
        change(host, &Subject::Endpoint(closed.id), &["allow any"], &[]);
        assert_eq!(host.open_way_out(&[&open, &closed]), None, "{closing}");
    }
}

#[test]
fn a_change_that_comes_after_a_restart_reaches_the_container() {
    for is_running in [true, false] {
        let (mut hosts, network) = cluster();
        let web = join(&mut hosts[0], &network, 2, Labels::new(), None);
        let former = Subject::Endpoint(web.id);
        change(&mut hosts[0], &former, &["allow a.org", "allow b.org"], &[]);
        sync(&mut hosts);
        change(&mut hosts[1], &former, &["deny private"], &["allow a.org"]);
        hosts[0].record_departure(&web.id);
        hosts[0].detach(NOW, &web);
        assert_eq!(hosts[0].update_tables(NOW).departed, [web.id].into());
        let restart = |host: &mut NodeState| Subject::Endpoint(join(host, &network, 102, Labels::new(), None).id);
        let running = is_running.then(|| restart(&mut hosts[0]));
        sync(&mut hosts);
        let successor = running.unwrap_or_else(|| restart(&mut hosts[0]));
        assert_eq!(texts(&hosts[0], &successor), ["allow b.org", "deny private"]);
        sync(&mut hosts);
        assert!(hosts[0].late_rules().is_empty() && hosts[1].tables.rule_set(&former).is_none());
    }
}

#[test]
fn a_rule_that_a_container_once_had_can_come_late_too() {
    let (mut hosts, network) = cluster();
    let web = join(&mut hosts[0], &network, 2, Labels::new(), None);
    let former = Subject::Endpoint(web.id);
    change(&mut hosts[0], &former, &["deny any"], &[]);
    change(&mut hosts[0], &former, &[], &["deny any"]);
    sync(&mut hosts);

    change(&mut hosts[1], &former, &["deny any"], &[]);
    // These writes give the deletions below higher versions than the other host's change has.
    create(&mut hosts[0], "blue", "10.2.0.0/24");
    hosts[0].record_departure(&web.id);
    hosts[0].detach(NOW, &web);
    hosts[0].update_tables(NOW);
    let successor = join(&mut hosts[0], &network, 102, Labels::new(), None);
    sync(&mut hosts);

    assert_eq!(texts(&hosts[0], &Subject::Endpoint(successor.id)), ["deny any"]);
}

#[test]
fn rules_can_only_be_removed_while_a_too_old_member_is_up() {
    let (mut hosts, network) = cluster();
    let subject = Subject::Network(network);
    change(&mut hosts[0], &subject, &["deny private"], &[]);
    run_version(&mut hosts[1], "0.9.0");
    sync(&mut hosts);
    bring_up(&mut hosts);

    let refusal = hosts[0].change_rules(NOW, &subject, &rules(&["deny any"]), &[]).unwrap_err();
    assert!(refusal.to_string().ends_with("on all running hosts: upgrade n2 first"), "{refusal}");
    change(&mut hosts[0], &subject, &[], &["deny private"]);
    assert!(texts(&hosts[0], &subject).is_empty());

    run_version(&mut hosts[1], &Release::OLDEST_SUPPORTED.to_string());
    sync(&mut hosts);
    change(&mut hosts[0], &subject, &["deny any"], &[]);
    assert_eq!(texts(&hosts[0], &subject), ["deny any"]);
}

#[test]
fn a_container_keeps_its_rules_on_new_interfaces_while_a_too_old_member_is_up() {
    let (mut hosts, red) = cluster();
    let blue = create(&mut hosts[0], "blue", "10.2.0.0/24");
    let first = Subject::Endpoint(join(&mut hosts[0], &red, 2, Labels::new(), None).id);
    change(&mut hosts[0], &first, &["allow a.org"], &[]);
    run_version(&mut hosts[1], "0.9.0");
    sync(&mut hosts);
    bring_up(&mut hosts);

    let second = Subject::Endpoint(join(&mut hosts[0], &blue, 102, Labels::new(), None).id);

    assert!(hosts[0].check_can_add_rules().is_err());
    assert_eq!(texts(&hosts[0], &second), ["allow a.org"]);
}

#[test]
fn an_absent_member_that_is_too_old_does_not_block_new_rules() {
    let (mut hosts, network) = cluster();
    let subject = Subject::Network(network);
    run_version(&mut hosts[1], "0.9.0");
    sync(&mut hosts);
    assert_eq!(hosts[0].machine.too_old().count(), 1);

    change(&mut hosts[0], &subject, &["deny any"], &[]);
    assert_eq!(texts(&hosts[0], &subject), ["deny any"]);
}

#[test]
fn words_mean_what_dns_would_answer() {
    let (mut hosts, network) = cluster();
    join(&mut hosts[0], &network, 2, Labels::new(), None);
    let spec = RuleSpec::new(Action::Allow, Direction::Egress, "C2.red:80 shop.red red c2.org later");
    let resolved = hosts[0].resolve_rules(&[spec]).unwrap();
    assert_eq!(resolved, rules(&["allow c2:80", "allow shop", "allow network:red", "allow c2.org", "allow later"]));
    let spec = RuleSpec::new(Action::Allow, Direction::Egress, "a.org Service:red:80,81 container:red name:red:82");
    let resolved = hosts[0].resolve_rules(&[spec]).unwrap();
    assert_eq!(resolved[1..], rules(&["allow red:80", "allow red:81", "allow red", "allow red:82"]));
    let written: Vec<RuleSpec> = resolved.iter().map(RuleSpec::from).collect();
    assert_eq!(hosts[0].resolve_rules(&written).unwrap(), resolved);
    create(&mut hosts[0], "c2", "10.2.0.0/24");
    let refusal = hosts[0].find_subjects(NOW, "c2").unwrap_err();
    assert!(refusal.to_string().contains("container:c2 or network:c2"), "{refusal}");
    assert_eq!(hosts[0].find_subjects(NOW, "container:C2"), Ok(vec![Subject::Endpoint(Id([2; 32]))]));
    assert!(matches!(hosts[0].find_subjects(NOW, "02"), Err(Refusal::NotFound(_))));
}

#[test]
fn host_with_a_port_is_the_own_host_unless_a_container_has_that_name() {
    let (mut hosts, network) = cluster();
    let specs = [(Direction::Egress, "host:80 host name:host:81 host:self"), (Direction::Ingress, "host:82")];
    let specs = specs.map(|(direction, list)| RuleSpec::new(Action::Allow, direction, list));
    let others = rules(&["allow host", "allow host:81", "allow host:self", "allow ingress host:82"]);
    assert_eq!(hosts[0].resolve_rules(&specs).unwrap(), [rules(&["allow host:self:80"]), others.clone()].concat());
    let service = ServiceCreate { name: "host".into(), ..ServiceCreate::default() };
    decide(&mut hosts[0], |host, now| {
        host.create_service(now, &service.clone().record(Id([7; 32]), String::new(), vec![network]))
    });
    assert_eq!(hosts[0].resolve_rules(&specs).unwrap(), [rules(&["allow host:80"]), others].concat());
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build counts no work")]
fn ten_thousand_rules_fit_and_cost_an_attach_nothing() {
    let (mut hosts, network) = cluster();
    let subject = Subject::Network(network);
    let rule = |n: usize| format!("deny 11.{}.{}.0/24", n / 256, n % 256).parse::<Rule>().unwrap();
    let many: Vec<Rule> = (0..10_000).map(rule).chain(rules(&["deny team=video"])).collect();
    hosts[0].begin();
    hosts[0].set_rules(NOW, &subject, &many).unwrap();
    let written = hosts[0].end();
    hosts[0].check_written(&written).unwrap();
    hosts[0].update_tables(NOW);
    send(&mut hosts, 0, |_| true);
    assert_eq!(hosts[1].tables.rules_of(&subject).len(), many.len());
    let too_many: Vec<Rule> = (0..=MAX_SUBJECT_RULES).map(rule).collect();
    assert!(hosts[0].set_rules(NOW, &Subject::Service(SHOP), &too_many).unwrap_err().to_string().contains("too many"));

    let host = &mut hosts[0];
    let web = join(host, &network, 2, Labels::new(), None);
    assert!(!reaches(host, &web, [11, 39, 15, 1].into(), 80) && reaches(host, &web, [11, 39, 16, 1].into(), 80));
    let compiled = host.tables.endpoint_policy(&web.id).unwrap();
    let cost = work::of(|| {
        join(host, &network, 3, team("video"), None);
        host.tables.plan();
    });
    assert!(cost < 1000, "{cost}");
    assert!(Arc::ptr_eq(&compiled, &host.tables.endpoint_policy(&web.id).unwrap()));
}

/// Some of a few rules for each subject of the container `c2`. The service may be missing.
fn random_manifest(rng: &mut ChaCha8Rng) -> ManifestRequest {
    let mut request: ManifestRequest = ManifestRequest { prune: true, ..Default::default() };
    request.manifest.networks.insert("red".into(), Default::default());
    let mut subjects = vec!["network:red", "team=video"];
    if !rng.next_u32().is_multiple_of(4) {
        request
            .manifest
            .services
            .insert("shop".into(), ServiceSpec { networks: vec!["red".into()], ..Default::default() });
        subjects.push("service:shop");
    }
    for subject in subjects {
        let mut specs = Vec::new();
        for rule in rules(&["allow any", "allow any:1", "allow any:2", "deny any:1", "deny any:3"]) {
            let dice = rng.next_u32() % 12;
            specs.extend((dice < 3).then(|| RuleSpec::from(&rule).with_dry_run(dice == 0)));
        }
        request.manifest.rules.insert(subject.into(), specs);
    }
    request
}

/// The container's host gets the entries of each step one by one.
#[test]
fn what_two_manifests_close_is_closed_throughout_the_change() {
    let open = |host: &mut NodeState, own: &EndpointRecord| -> BTreeSet<u16> {
        (1..=4).filter(|port| reaches(host, own, [203, 0, 113, 7].into(), *port)).collect()
    };
    for seed in 0..12 {
        let (mut hosts, network) = cluster();
        let job = join(&mut hosts[1], &network, 2, team("video"), Some(SHOP));
        let twin = join(&mut hosts[0], &network, 3, team("video"), Some(SHOP));
        sync(&mut hosts);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        while hosts[0].tables.get_service(&SHOP).is_some() {
            let request = random_manifest(&mut rng);
            let plan = ManifestPlan::rehearse(NOW, ManifestPlan::prepare(&hosts[0], &request).unwrap(), &request, &[]);
            assert_eq!(plan.outcome.refusals, []);
            let (before, mut here, mut there) = (open(&mut hosts[1], &job), Vec::new(), Vec::new());
            for (_, step) in &plan.steps {
                match step {
                    ManifestStep::ChangeRules(changes) => change_rules(&mut hosts[0], NOW, changes).unwrap(),
                    ManifestStep::RemoveService(id) => hosts[0].remove_service(NOW, id).unwrap(),
                    other => panic!("{other:?}"),
                }
                let mut keys = Vec::from_iter(hosts[0].update_tables(NOW).entries);
                here.push(open(&mut hosts[0], &twin));
                keys.sort_by_cached_key(|_| rng.next_u32());
                for key in keys {
                    send(&mut hosts, 0, |entry| entry.key == key);
                    there.push(open(&mut hosts[1], &job));
                }
            }
            let after = open(&mut hosts[1], &job);
            let (ever, always) = (&before | &after, &before & &after);
            assert!(here.iter().chain(&there).all(|open| open.is_subset(&ever)), "seed {seed}: {there:?} {plan:#?}");
            assert!(here.iter().all(|open| open.is_superset(&always)), "seed {seed}: {here:?} {plan:#?}");
        }
    }
}

#[test]
fn an_edit_that_overtakes_an_earlier_one_opens_nothing() {
    let (mut hosts, network) = cluster();
    let subject = Subject::Network(network);
    change(&mut hosts[0], &subject, &["allow a.org"], &[]);
    sync(&mut hosts);
    change(&mut hosts[0], &subject, &["allow b.org"], &[]);
    let known: BTreeSet<EntryKey> = hosts[0].machine.replica().entries().map(|entry| entry.key).collect();
    change(&mut hosts[0], &subject, &["allow b.org"], &["allow a.org"]);
    send(&mut hosts, 0, |entry| !known.contains(&entry.key));
    assert_eq!(texts(&hosts[1], &subject), ["allow b.org"]);
}

/// Gives a host the state of a backup from before its endpoints were attached.
fn restore(hosts: &mut [NodeState; 2]) {
    sync(hosts);
    hosts[0].attachments.clear();
    hosts[0].rebuild_tables(NOW);
    hosts[0].update_tables(NOW);
}

#[test]
fn a_container_that_is_attached_again_after_a_restore_has_all_that_it_had() {
    let (mut hosts, network) = cluster();
    let rate = Bandwidth::new("1mbit".parse().ok(), None);
    let backing = hosts[0].service_membership(&network, &SHOP, Some(7)).ok();
    let plain = NewEndpoint { name: Some("agent".into()), ..NewEndpoint::default() };
    let new = NewEndpoint { aliases: vec!["helper".into()], backing, ..plain.clone() };
    let limited = Attachment { rate, ..attachment("eth0") };
    let old = decide(&mut hosts[0], |host, now| host.attach(now, &network, &new, &Id([2; 32]), &limited, CREATED));
    let policy = EndpointPolicy { labels: team("video"), rules: rules(&["allow pypi.org"]) };
    hosts[0].complete_attach(NOW, old.clone(), policy.clone(), |_| ()).unwrap();
    hosts[0].update_tables(NOW);
    restore(&mut hosts);

    let begin_again = |host: &mut NodeState, n: u8| {
        decide(host, |host, now| host.attach(now, &network, &plain, &Id([n; 32]), &attachment("eth0"), CREATED))
    };
    let failed = begin_again(&mut hosts[0], 3);
    hosts[0].abandon_attach(&failed);
    let heir = begin_again(&mut hosts[0], 4);
    hosts[0].complete_attach(NOW, heir.clone(), Default::default(), |_| ()).unwrap();
    hosts[0].update_tables(NOW);
    sync(&mut hosts);

    assert_eq!(hosts[0].attachments[&heir.id].rate, rate);
    for host in &hosts {
        let heir = host.tables.get_endpoint(&heir.id).unwrap();
        assert_eq!((&heir.addresses, &heir.aliases, &heir.service), (&old.addresses, &old.aliases, &old.service));
        assert_eq!(host.policy_of(&heir.id), policy);
        assert_eq!((host.machine.endpoints().count(), host.tables.rule_sets().count()), (1, 1));
    }
}

#[test]
fn rules_that_come_back_before_their_orphan_stay() {
    let (mut hosts, network) = cluster();
    let backup: Vec<SignedEntry> = hosts[0].machine.replica().entries().cloned().collect();
    let subject = Subject::Endpoint(attach(&mut hosts[0], &network, 3).id);
    change(&mut hosts[0], &subject, &["allow a.org"], &[]);
    sync(&mut hosts);

    hosts[0] = start(1, backup);
    send(&mut hosts, 1, |entry| RulesKey::of_entry(&entry.key).is_some());
    assert_eq!(texts(&hosts[0], &subject), ["allow a.org"]);
}

#[test]
fn the_rules_of_a_deleted_orphan_wait_for_its_container_or_are_reported() {
    let (mut hosts, network) = cluster();
    let of_engine = join(&mut hosts[0], &network, 2, Labels::new(), None);
    change(&mut hosts[0], &Subject::Endpoint(of_engine.id), &["allow a.org"], &[]);
    let by_hand = attach(&mut hosts[0], &network, 3);
    change(&mut hosts[0], &Subject::Endpoint(by_hand.id), &["allow b.org"], &[]);
    restore(&mut hosts);

    for orphan in [&of_engine, &by_hand] {
        hosts[0].withdraw_orphan(NOW, &orphan.id);
        hosts[0].update_tables(NOW);
    }
    let lost: Vec<Vec<Rule>> = hosts[0].take_rule_changes().into_iter().map(|change| change.removed).collect();
    assert_eq!(lost, [rules(&["allow b.org"])]);

    let restarted = join(&mut hosts[0], &network, 102, Labels::new(), None);
    assert_eq!(texts(&hosts[0], &Subject::Endpoint(restarted.id)), ["allow a.org"]);
}

#[test]
fn a_label_that_ends_as_a_port_does_gets_a_note() {
    let (mut hosts, network) = cluster();
    let host = &mut hosts[0];
    let cache = join(host, &network, 2, [("image".into(), "redis:7".into())].into(), None);
    let client = join(host, &network, 3, team("video"), None);
    let notes = |host: &NodeState, rule: &str| host.notes_on_rules(&rules(&[rule])).concat();

    assert!(notes(host, "deny image=redis:7").ends_with("use image=redis:7:1-65535"));
    assert_eq!(notes(host, "deny image=redis:8"), "no container has the label image=redis yet");
    assert_eq!(notes(host, "deny team=video:80"), "");

    assert_eq!(notes(host, "deny image=redis:7:1-65535"), "");
    change(host, &Subject::Endpoint(client.id), &["deny image=redis:7:1-65535"], &[]);
    assert!(!reaches(host, &client, cache.addresses[0], 6379));
}

#[test]
fn a_late_rule_stays_if_it_arrives_while_an_earlier_one_is_stored() {
    let (mut hosts, network) = cluster();
    let job = attach(&mut hosts[0], &network, 2);
    sync(&mut hosts);
    hosts[0].record_departure(&job.id);
    hosts[0].detach(NOW, &job);
    hosts[0].update_tables(NOW);

    let [first, both] = ["deny private", "deny internet"].map(|rule| {
        change(&mut hosts[1], &Subject::Endpoint(job.id), &[rule], &[]);
        send(&mut hosts, 1, |_| true);
        hosts[0].late_rules()
    });
    hosts[0].pass_on_rules(NOW, &first[0].1).unwrap();
    hosts[0].update_tables(NOW);

    assert_eq!(hosts[0].late_rules(), both);
}

#[test]
fn a_deny_of_a_subnet_warns_while_the_other_family_leads_around_it() {
    let ([mut host, _], red) = cluster();
    let warning =
        |host: &NodeState, texts: &[&str]| host.warnings_on_rules(&Subject::Network(red), &rules(texts)).concat();
    assert_eq!(warning(&host, &["deny 10.0.0.0/8"]), "");

    let update = NetworkUpdate { subnets_add: vec!["fd01::/64".parse().unwrap()], ..NetworkUpdate::default() };
    decide(&mut host, |host, now| host.update_network(now, &red, &update, &[]));
    let db = attach(&mut host, &red, 2);
    let link_local = db.mac.link_local().to_string();
    for (texts, words) in [
        (&["deny 10.0.0.0/8"][..], "does not cover IPv6"),
        (&["deny 10.0.0.0/8"], "also deny fd01::/64 and fe80::/10"),
        (&["deny ingress fd01::/64"], "can still connect from 10.1.0."),
        (&["deny 10.0.0.0/8", "allow any:5432"], "does not cover IPv6"),
        (&["deny 10.0.0.0/8", "deny fd01::/64"], &link_local),
    ] {
        assert!(warning(&host, texts).contains(words), "{texts:?}: {}", warning(&host, texts));
    }
    for texts in [
        &["deny 192.168.0.0/16"][..],
        &["deny 10.1.0.1"],
        &["allow 10.0.0.0/8"],
        &["deny 10.0.0.0/8", "allow pypi.org"],
        &["deny 10.0.0.0/8:22", "allow any:5432"],
        &["deny 10.0.0.0/8", "deny network:red"],
        &["deny 10.0.0.0/8", "deny fd01::/64", "deny fe80::/10"],
    ] {
        assert_eq!(warning(&host, texts), "", "{texts:?}");
    }
}
