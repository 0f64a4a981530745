//! What Compose's containers and networks inherit.

use vxmesh_datapath::core::policy::{Labels, Rule, Subject};

use super::rules::{change, cluster, join, sync, texts};
use super::*;
use crate::node::kept_networks::MAX_KEPT_NETWORKS;
use crate::tables::COMPOSE_PROJECT_LABEL;

const OPENS_HOST: &str = "allow host:self:11434";
const NONE: [&str; 0] = [];

/// A host with the service `web` of the project `shop`.
struct Project {
    host: NodeState,
    network: Id,
    working_dir: &'static str,
    /// The rules among the service's labels.
    declared: Vec<Rule>,
    /// Of the last container.
    serial: u8,
}

impl Project {
    fn new() -> Project {
        let ([host, _], network) = cluster();
        Project { host, network, working_dir: "/srv/shop", declared: Vec::new(), serial: 1 }
    }

    /// Starts a new replica, or without a number the container of `compose run`.
    fn start(&mut self, number: Option<u32>) -> EndpointRecord {
        self.serial += 1;
        let new = NewEndpoint { default_name: Some(format!("c{}", self.serial)), ..NewEndpoint::default() };
        let namespace = NamespaceId { dev: 4, ino: self.serial.into() };
        let attachment = Attachment { namespace, ..attachment("eth0") };
        let (network, id) = (self.network, Id([self.serial; 32]));
        let endpoint = decide(&mut self.host, |host, now| host.attach(now, &network, &new, &id, &attachment, CREATED));
        self.host.complete_attach(NOW, endpoint.clone(), EndpointPolicy::default(), |_| ()).unwrap();
        self.host.update_tables(NOW);

        let endpoint = EndpointRecord { container: Some(format!("engine-{}", self.serial)), ..endpoint };
        self.describe(&endpoint, number);
        endpoint
    }

    fn member(&self, number: Option<u32>) -> ComposeMember {
        let role = if number.is_some() { ComposeRole::Replica } else { ComposeRole::OneOff };
        let (project, service) = ("shop".to_owned(), "web".to_owned());
        ComposeMember { project, service, number, working_dir: self.working_dir.to_owned(), role }
    }

    fn describe(&mut self, endpoint: &EndpointRecord, number: Option<u32>) {
        let member = self.member(number);
        let (id, name) = (endpoint.container.as_ref().unwrap(), format!("shop-web-{}", number.unwrap_or_default()));
        let told = ComposeContainer { id, name: &name, member: &member, declared: self.declared.clone() };

        let rules = [self.host.inherit_compose_rules(endpoint, &told).unwrap(), self.declared.clone()].concat();
        self.host.derive_endpoint(NOW, endpoint, EndpointPolicy { labels: Labels::new(), rules }).unwrap();
        self.host.update_tables(NOW);
    }

    fn start_with(&mut self, number: u32, rules: &[&str]) -> EndpointRecord {
        let endpoint = self.start(Some(number));
        let subject = Subject::Endpoint(endpoint.id);
        let inherited = texts(&self.host, &subject);
        change(&mut self.host, &subject, rules, &Vec::from_iter(inherited.iter().map(String::as_str)));
        endpoint
    }

    fn stop(&mut self, endpoint: &EndpointRecord) {
        self.host.detach(NOW, endpoint);
        self.host.update_tables(NOW);
    }

    fn remove(&mut self, endpoint: &EndpointRecord) {
        self.stop(endpoint);
        let id = endpoint.container.as_ref().unwrap();
        self.host.park_rules(NOW, id, None, &[]);
        self.host.note_container_removal(id);
        self.host.update_tables(NOW);
    }

    fn rules(&self, endpoint: &EndpointRecord) -> Vec<String> {
        texts(&self.host, &Subject::Endpoint(endpoint.id))
    }

    fn rules_of_next(&mut self, number: Option<u32>) -> Vec<String> {
        let endpoint = self.start(number);
        self.rules(&endpoint)
    }
}

#[test]
fn a_replica_inherits_by_its_number_whether_its_predecessor_runs_or_is_removed() {
    for is_removed in [false, true] {
        let mut shop = Project::new();
        let replicas = [(1, &["deny a.org"][..]), (2, &[]), (3, &["deny b.org"])];
        let old = replicas.map(|(number, rules)| shop.start_with(number, rules));
        if is_removed {
            old.iter().for_each(|endpoint| shop.remove(endpoint));
        }

        for (number, rules) in replicas {
            assert_eq!(shop.rules_of_next(Some(number)), rules, "replica {number}, {is_removed}");
        }
    }
}

#[test]
fn a_new_number_and_compose_run_get_what_all_replicas_have() {
    let mut shop = Project::new();
    shop.start_with(1, &["deny a.org", "deny b.org"]);
    shop.start_with(2, &["deny a.org"]);

    let one_off = shop.start(None);
    assert_eq!(shop.rules(&one_off), ["deny a.org"]);

    change(&mut shop.host, &Subject::Endpoint(one_off.id), &[], &["deny a.org"]);
    assert_eq!(shop.rules_of_next(Some(3)), ["deny a.org"]);
}

#[test]
fn replicas_with_different_allowlists_leave_no_heir_open() {
    let mut shop = Project::new();
    shop.start_with(1, &["allow ingress api"]);
    shop.start_with(2, &["allow ingress admin"]);

    assert_eq!(shop.rules_of_next(Some(3)), ["allow ingress 0.0.0.0"]);
}

#[test]
fn down_and_up_after_rolling_updates_bring_back_the_last_rules() {
    let mut shop = Project::new();
    let first = shop.start_with(1, &["deny a.org"]);
    let second = shop.start(Some(2));
    shop.remove(&first);
    change(&mut shop.host, &Subject::Endpoint(second.id), &["deny b.org"], &["deny a.org"]);
    shop.remove(&second);

    assert_eq!(shop.rules_of_next(Some(1)), ["deny b.org"]);
    assert_eq!((shop.host.kept_rules(), shop.host.compose.rows.len()), (Vec::new(), 1));
}

#[test]
fn a_deleted_label_takes_its_rule_along() {
    let mut shop = Project::new();
    shop.declared = vec!["deny label.org".parse().unwrap()];
    let old = shop.start(Some(1));
    change(&mut shop.host, &Subject::Endpoint(old.id), &["deny command.org", "deny label.org dry-run"], &[]);
    shop.remove(&old);

    shop.declared.clear();
    assert_eq!(shop.rules_of_next(Some(1)), ["deny command.org"]);
}

#[test]
fn a_container_inherits_only_once() {
    let mut shop = Project::new();
    shop.start_with(1, &["deny a.org"]);
    let opened = shop.start_with(2, &[]);

    shop.describe(&opened, Some(2));

    assert_eq!(shop.rules(&opened), NONE);
}

#[test]
fn containers_from_before_the_upgrade_pass_rules_on_and_inherit_none() {
    let mut shop = Project::new();
    let ids = [50, 51].map(|n| join(&mut shop.host, &shop.network, n, Labels::new(), None).id);
    let [closed, open] = ids.map(|id| shop.host.tables.get_endpoint(&id).unwrap().clone());
    change(&mut shop.host, &Subject::Endpoint(closed.id), &["deny a.org"], &[]);

    shop.describe(&closed, Some(1));
    shop.describe(&open, Some(2));

    assert_eq!(shop.rules(&open), NONE);
    assert_eq!(shop.rules_of_next(Some(1)), ["deny a.org"]);
}

#[test]
fn a_container_that_has_stopped_before_the_upgrade_passes_its_rules_on() {
    let mut shop = Project::new();
    shop.host.park_rules(NOW, "old", Some(shop.network), &["deny a.org".parse().unwrap()]);

    let member = shop.member(Some(1));
    let told = ComposeContainer { id: "old", name: "shop-web-1", member: &member, declared: Vec::new() };
    shop.host.record_stopped_compose_container(&told).unwrap();

    assert_eq!(shop.rules_of_next(Some(1)), ["deny a.org"]);
}

#[test]
fn a_project_in_another_directory_stays_closed_and_does_not_get_the_host() {
    let mut shop = Project::new();
    let old = shop.start_with(1, &[OPENS_HOST, "deny host:self:22"]);
    shop.remove(&old);
    let same_directory = shop.start(Some(1));
    assert_eq!(shop.rules(&same_directory), [OPENS_HOST, "deny host:self:22"]);
    shop.remove(&same_directory);

    shop.working_dir = "/tmp/shop";
    let stranger = shop.start(Some(1));

    assert_eq!(shop.rules(&stranger), ["allow 0.0.0.0", "deny host:self:22"]);
    assert!(matches!(&shop.host.withheld_rule_notes()[..], [note] if note.contains("/srv/shop")));
    change(&mut shop.host, &Subject::Endpoint(stranger.id), &[OPENS_HOST], &[]);
    assert_eq!(shop.host.withheld_rule_notes(), NONE);
}

#[test]
fn a_kept_rule_that_is_removed_returns_neither_with_a_restart_nor_with_a_successor() {
    let mut shop = Project::new();
    let stopped = shop.start_with(1, &["deny a.org", "deny b.org"]);
    shop.stop(&stopped);

    let [kept] = &shop.host.kept_rules()[..] else { panic!("one container has kept rules") };
    assert!(kept.is_named("shop-web-1") && kept.is_named("container:shop-web-1"));
    shop.host.reduce_kept_rules(NOW, kept, &kept.rules[1..]);
    shop.host.update_tables(NOW);

    let restarted = join(&mut shop.host, &shop.network, 100 + shop.serial, Labels::new(), None);
    assert_eq!(shop.rules(&restarted), ["deny b.org"]);
    assert_eq!(shop.rules_of_next(Some(1)), ["deny b.org"]);
}

#[test]
fn a_container_whose_description_is_undone_still_inherits() {
    let mut shop = Project::new();
    let old = shop.start_with(1, &["deny a.org"]);
    shop.remove(&old);
    let member = shop.member(Some(1));
    let rows = shop.host.compose.rows.clone();

    shop.host.begin();
    let told = ComposeContainer { id: "new", name: "shop-web-1", member: &member, declared: Vec::new() };
    shop.host.record_compose_container(&told, Vec::new()).unwrap();
    let before = shop.host.end();
    shop.host.put_back(NOW, before);

    assert_eq!(shop.host.compose.rows, rows);
}

/// Gives a network the labels of `project` and the option `deny=file.org`, with these rules besides, and removes it.
fn take_down(host: &mut NodeState, network: &Id, project: &str, by_command: &[&str]) {
    let labels = [(COMPOSE_PROJECT_LABEL, project), ("vxmesh.option.deny", "file.org")];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    host.revise_network(NOW, network, |record| record.labels = labels).unwrap();
    change(host, &Subject::Network(*network), &[by_command, &["deny file.org"]].concat(), &[]);
    host.remove_network(NOW, network).unwrap();
    host.update_tables(NOW);
}

#[test]
fn a_networks_rules_by_command_return_on_any_host_to_its_project_only() {
    let (mut hosts, _) = cluster();
    let [old, new] = [("old", "10.2.0.0/24"), ("new", "10.3.0.0/24")].map(|(n, net)| create(&mut hosts[0], n, net));
    // These fill several entries.
    let by_command: Vec<String> = (1000..2000).map(|n| format!("deny site-{n}.example.org")).collect();
    take_down(&mut hosts[0], &old, "shop", &Vec::from_iter(by_command.iter().map(String::as_str)));
    sync(&mut hosts);

    for (project, expected) in [("blog", &[][..]), ("shop", &by_command)] {
        hosts[1].return_network_rules(NOW, new, project, "old").unwrap();
        hosts[1].update_tables(NOW);
        assert_eq!(texts(&hosts[1], &Subject::Network(new)), expected, "{project}");
    }
    sync(&mut hosts);
    assert_eq!(hosts[0].kept_rules(), []);
}

#[test]
fn a_network_gets_the_host_back_only_with_a_container_from_the_same_directory() {
    let mut shop = Project::new();
    let replica = shop.start(Some(1));
    shop.remove(&replica);
    let old = create(&mut shop.host, "old", "10.2.0.0/24");
    take_down(&mut shop.host, &old, "shop", &[OPENS_HOST]);
    shop.host.return_network_rules(NOW, shop.network, "shop", "old").unwrap();
    shop.start(None);

    for (working_dir, expected, note_count) in [("/tmp/shop", "allow 0.0.0.0", 1), ("/srv/shop", OPENS_HOST, 0)] {
        shop.working_dir = working_dir;
        shop.host.return_host_rules(NOW, shop.network, &shop.member(Some(1))).unwrap();
        shop.host.update_tables(NOW);

        assert_eq!(texts(&shop.host, &Subject::Network(shop.network)), [expected]);
        assert_eq!(shop.host.withheld_rule_notes().len(), note_count);
    }
}

#[test]
fn a_network_for_each_job_does_not_fill_the_cluster() {
    let ([mut host, _], id) = cluster();
    change(&mut host, &Subject::Network(id), &["deny private"], &[]);
    let mut network = host.tables.get_network(&id).unwrap().clone();

    for job in 0..=MAX_KEPT_NETWORKS {
        network.labels.insert(COMPOSE_PROJECT_LABEL.to_owned(), format!("job{job}"));
        host.keep_network_rules(NOW, &network).unwrap();
    }

    assert_eq!(host.kept_rules().len(), MAX_KEPT_NETWORKS);
    assert_eq!(["job0", "job1"].map(|project| host.has_kept_network_rules(project, "red")), [false, true]);
}
