//! The calls for a network that the context has made of a bridge.

use vxmesh_controlplane::manifest::export;
use vxmesh_controlplane::tables::{STAND_IN_LABEL, ServiceCreate};

use super::*;
use crate::engine::docker::networks::options::{STAND_IN_OPTION, STAND_IN_PROJECT_OPTION};
use crate::engine::docker::networks::stand_ins::LISTING_TIMEOUT;

const OTHER_SUBNET: &str = "10.202.0.0/24";

impl MockDockerHost {
    /// Creates the stand-in `shop` of the project `shop`, with the user's `options`. Returns the id of its pool.
    fn create_stand_in(&self, subnet: &str, mut options: Value) -> Result<Value, String> {
        options[STAND_IN_OPTION] = json!("shop");
        options[STAND_IN_PROJECT_OPTION] = json!("shop");
        self.create_network("shop", subnet, &options)
    }

    fn stand_ins(&self) -> Vec<NetworkRecord> {
        self.docker.control.all_networks().into_iter().filter(NetworkRecord::is_stand_in).collect()
    }

    /// Gives the cluster the stand-in `name` of a host that is not this one.
    fn add_foreign_stand_in(&self, name: &str, subnet: &str) {
        let labels =
            [(STAND_IN_LABEL, name), ("vxmesh.stand-in-on", &"ab".repeat(32)), (COMPOSE_PROJECT_LABEL, "shop")];
        let new = NewNetwork {
            name: format!("{name}-0a0b0c0d"),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            subnets: vec![subnet.parse().unwrap()],
            ..NewNetwork::default()
        };
        self.docker.control.provide_network(&new, [8; 32], &[]).unwrap();
    }

    /// Gives the cluster this host's stand-in `shop`, which dockerd lacks. Its `rules` count as given by command.
    fn add_lost_stand_in(&self, rules: &[RuleSpec]) -> Id {
        let bridge = NewNetwork {
            name: "shop".into(),
            labels: [(COMPOSE_PROJECT_LABEL.to_owned(), "shop".to_owned())].into(),
            subnets: vec![OTHER_SUBNET.parse().unwrap()],
            ..NewNetwork::default()
        };
        let new = self.docker.control.read_node(|node, _| node.stand_in_for(bridge));
        self.docker.control.provide_network(&new, [8; 32], rules).unwrap().id
    }

    fn rules_of_stand_in(&self) -> Vec<String> {
        let subject = Subject::Network(self.stand_ins()[0].id);
        self.docker
            .control
            .read_node(|node, _| node.tables.rules_of(&subject).iter().map(ToString::to_string).collect())
    }

    /// Reconciles as if dockerd had lacked all stand-ins for a long time.
    fn reconcile_much_later(&self) {
        let long_ago = Instant::now().checked_sub(LISTING_TIMEOUT).unwrap();
        let stand_ins = self.stand_ins();
        self.docker.known().unlisted_since.extend(stand_ins.iter().map(|network| (network.id, Some(long_ago))));
        self.reconcile();
    }
}

#[tokio::test]
async fn a_stand_in_is_a_stranger_to_the_clusters_network_of_its_name() {
    for options in [json!({}), json!({ "deny": "private" })] {
        with_host(move |mut host| {
            let pool = host.create_stand_in(AUTOMATIC, options).unwrap();
            let first = host.start_container(&pool).unwrap();
            host.reconcile();
            assert_eq!(host.docker.known().name_conflicts, []);
            assert!(host.lists.lock().unwrap().deleted.is_empty());

            host.restart();
            let second = host.start_container(&pool).unwrap();

            assert_eq!([first.network, second.network], [host.stand_ins()[0].id; 2]);
            // Join finds the containers that may have labels by this name.
            assert_eq!(host.docker.network_for_container(&DockerNetworkId::new(NEW)).unwrap().unwrap().name, "shop");
        })
        .await;
    }
}

#[tokio::test]
async fn a_stand_in_borrows_no_subnet_and_lends_none() {
    with_host(|host| {
        host.add_foreign_stand_in("shop", OTHER_SUBNET);

        let of_cluster = host.create_stand_in(SHOP_SUBNET, json!({})).unwrap_err();
        assert!(of_cluster.contains("overlaps 10.201.0.0/24 of network shop: choose"), "{of_cluster}");
        let of_other_host = host.create_stand_in(OTHER_SUBNET, json!({})).unwrap_err();
        assert!(of_other_host.contains("overlaps that of network shop on host"), "{of_other_host}");
        let for_cluster = host.create_network("blog", OTHER_SUBNET, &json!({})).unwrap_err();
        assert!(for_cluster.contains("of network shop-0a0b0c0d: choose"), "{for_cluster}");
    })
    .await;
}

#[tokio::test]
async fn another_hosts_stand_in_is_neither_offered_nor_removed_and_names_no_peer() {
    with_host(|host| {
        host.list_shop();
        host.add_foreign_stand_in("db", OTHER_SUBNET);

        host.reconcile_much_later();

        assert_eq!(host.lists.lock().unwrap().offer_count, 0);
        assert_eq!(host.stand_ins().len(), 1);
        let deny = [RuleSpec::new(Action::Deny, Direction::Egress, "db")];
        let resolved = host.docker.control.read_node(|node, _| node.resolve_rules(&deny)).unwrap();
        assert_eq!(resolved[0].to_string(), "deny db");
    })
    .await;
}

#[tokio::test]
async fn only_docker_removes_or_uses_a_stand_in() {
    with_host(|host| {
        let control = &host.docker.control;
        host.create_stand_in(AUTOMATIC, json!({ "deny": "private" })).unwrap();

        let exported = control.read_node(|node, _| export(&node.tables)).manifest;
        assert_eq!((exported.networks.len(), exported.rules.len()), (1, 1));
        assert_eq!(control.prune().unwrap().networks, ["shop"]);
        let web = ServiceCreate { name: "web".into(), ..Default::default() };
        let web = web.record(Id([5; 32]), String::new(), vec![host.stand_ins()[0].id]);
        let refusal = control.read_node(|node, _| node.tables.check_service(&web)).unwrap_err();
        assert!(refusal.to_string().contains("cannot have services"), "{refusal}");

        host.delete_network();
        assert_eq!(control.all_networks(), []);
    })
    .await;
}

#[tokio::test]
async fn a_stand_in_that_dockerd_has_lost_is_removed_but_not_while_dockerd_may_be_creating_it() {
    with_host(|host| {
        host.create_stand_in(AUTOMATIC, json!({})).unwrap();
        host.reconcile_much_later();
        assert_eq!(host.stand_ins().len(), 1);

        host.lists.lock().unwrap().networks.clear();
        host.reconcile();
        assert_eq!(host.stand_ins().len(), 1);

        host.reconcile_much_later();
        assert_eq!(host.stand_ins(), []);
    })
    .await;
}

#[tokio::test]
async fn a_new_stand_in_replaces_the_lost_one_of_its_name() {
    with_host(|host| {
        let lost = host.add_lost_stand_in(&[]);

        host.create_stand_in(OTHER_SUBNET, json!({})).unwrap();

        assert!(matches!(&host.stand_ins()[..], [new] if new.id != lost));
    })
    .await;
}

#[tokio::test]
async fn rules_by_command_return_to_the_next_stand_in_but_those_of_the_file_do_not() {
    with_host(|host| {
        host.add_lost_stand_in(&[RuleSpec::new(Action::Deny, Direction::Egress, "command.org")]);

        host.create_stand_in(AUTOMATIC, json!({ "deny": "file.org" })).unwrap();
        assert_eq!(host.rules_of_stand_in(), ["deny command.org", "deny file.org"]);

        host.delete_network();
        host.create_stand_in(AUTOMATIC, json!({})).unwrap();
        assert_eq!(host.rules_of_stand_in(), ["deny command.org"]);
    })
    .await;
}

#[tokio::test]
async fn an_option_of_the_bridge_driver_is_accepted_unless_it_closes_something() {
    for (key, value, is_accepted) in [
        ("com.docker.network.bridge.name", "br-shop", true),
        ("com.docker.network.bridge.enable_icc", "true", true),
        ("com.docker.network.driver.mtu", "1400", true),
        ("com.docker.network.driver.mtu", "9000", true),
        ("com.docker.network.bridge.enable_icc", "false", false),
        ("com.docker.network.bridge.enable_ip_masquerade", "false", false),
        ("com.docker.network.bridge.host_binding_ipv4", "127.0.0.1", false),
    ] {
        with_host(move |host| {
            match host.create_stand_in(AUTOMATIC, json!({ key: value })) {
                Ok(_) => assert!(is_accepted && host.stand_ins()[0].multicast(), "{key}"),
                Err(why) => assert!(!is_accepted && why.contains(key) && why.contains("kernel cannot run"), "{why}"),
            }
            assert_eq!(host.stand_ins().len(), usize::from(is_accepted));
        })
        .await;
    }
}
