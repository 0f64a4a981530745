//! Updates of networks and services: concurrent ones, and ones that are too large.

use serde_json::{Value, json};
use vxmesh_datapath::core::balance::BackendHealth;

use super::*;
use crate::cluster::allocate::unique_local_subnet;
use crate::cluster::owned::{NumberRange, RangeSet};
use crate::tables::{Published, ServiceCreate, ServiceRecord};

const SHOP: Id = Id([5; 32]);

/// Exchanges entries until both hosts have the same.
pub(super) fn sync(hosts: &mut [NodeState; 2]) {
    for from in [0, 1, 0, 1, 0, 1] {
        let (me, entries) = (hosts[from].machine.me(), hosts[from].machine.replica().entries().cloned().collect());
        hosts[1 - from].machine.merge_entries(NOW, me, RpcResponse::Entries(entries)).unwrap();
        hosts[1 - from].update_tables(NOW);
    }
    assert!(hosts[0].machine.replica().digests().eq(hosts[1].machine.replica().digests()));
}

/// Two hosts with a network and a service. The second owns 10.3.0.0/16.
pub(super) fn shop() -> ([NodeState; 2], Id) {
    let mut hosts = pair();
    let network = create(&mut hosts[0], "web", "10.1.0.0/24");
    let service = ServiceCreate { name: "shop".into(), aliases: vec!["old".into()], ..ServiceCreate::default() };
    let service = service.record(SHOP, String::new(), vec![network]);
    decide(&mut hosts[0], |host, now| host.create_service(now, &service));
    let want = RangeRequest::Exactly(range("10.3.0.0/16"));
    hosts[0].machine.request(
        NOW,
        identity(2).id(),
        RpcRequest::Share { resource: IpamResource::Ipv4, want, entries: vec![] },
    );
    sync(&mut hosts);
    (hosts, network)
}

fn range(subnet: &str) -> NumberRange {
    subnet.parse::<ipnet::IpNet>().unwrap().into()
}

fn update_network(host: &mut NodeState, id: Id, update: Value) {
    let update: NetworkUpdate = serde_json::from_value(update).unwrap();
    decide(host, |host, now| host.update_network(now, &id, &update, &[]));
}

fn update_service(host: &mut NodeState, update: Value) -> Result<ServiceRecord, IpamError> {
    let update: ServiceUpdate = serde_json::from_value(update).unwrap();
    let updated = host.update_service(NOW, &SHOP, &ServiceNetworkChange::default(), &update);
    host.update_tables(NOW);
    updated
}

/// The owner of each subnet's addresses, by the subnet.
fn owners(host: &NodeState, network: Id) -> BTreeMap<String, String> {
    let record = host.tables.get_network(&network).unwrap();
    assert_eq!(host.machine.networks().next().unwrap().pools, record.pools, "IPAM reads the entry");
    let owner = |(index, pool): (usize, &vxmesh_datapath::core::ipam::IpamPool)| {
        let all = host.machine.owned_ranges(IpamResource::Pool(network, index as u8));
        let all: Vec<_> = all.filter(|(_, owned)| !owned.ranges.is_empty()).collect();
        let [(node, owned)] = all[..] else { panic!("{}: {all:?}", pool.net) };
        assert_eq!(owned.ranges, RangeSet::from(NumberRange::from(pool.net)));
        (pool.net.to_string(), host.machine.name_of(&node))
    };
    record.pools.iter().enumerate().map(owner).collect()
}

#[test]
fn concurrent_updates_of_a_network_all_hold() {
    for (last_writer, both_add) in [(0, true), (1, true), (1, false)] {
        let (mut hosts, web) = shop();
        update_network(&mut hosts[0], web, json!({"labels_add": {"gone": ""}}));
        sync(&mut hosts);
        let mut expected = BTreeMap::from([("10.1.0.0/24", "n1"), ("10.2.0.0/24", "n1")]);
        update_network(&mut hosts[0], web, json!({"subnets_add": ["10.2.0.0/24"], "labels_rm": ["gone"]}));
        update_network(&mut hosts[1], web, json!({"labels_add": {"team": "shop"}}));
        if both_add {
            update_network(&mut hosts[1], web, json!({"subnets_add": ["10.3.0.0/24"]}));
            expected.insert("10.3.0.0/24", "n2");
        }
        (0..9).for_each(|n| update_network(&mut hosts[last_writer], web, json!({"labels_add": {"n": n.to_string()}})));
        sync(&mut hosts);
        let restarted = start(2, hosts[1].machine.replica().entries().cloned().collect());
        for host in hosts.iter().chain([&restarted]) {
            assert_eq!(json!(host.tables.get_network(&web).unwrap().labels), json!({"n": "8", "team": "shop"}));
            assert_eq!(json!(owners(host, web)), json!(expected));
        }
    }
}

#[test]
fn concurrent_updates_of_a_service_all_hold() {
    for last_writer in [0, 1] {
        let (mut hosts, _) = shop();
        let port = |port: u16| json!([{"published": port, "target": port}]);
        let first = json!({"aliases_add": ["a"], "aliases_rm": ["old"], "affinity": 5, "published_add": port(80)});
        update_service(&mut hosts[0], first).unwrap();
        let second = json!({"aliases_add": ["b"], "scheduler": "maglev", "published_add": port(81)});
        update_service(&mut hosts[1], second).unwrap();
        update_service(&mut hosts[1 - last_writer], json!({"drain": 99})).unwrap();
        (0..9).for_each(|drain| _ = update_service(&mut hosts[last_writer], json!({"drain": drain})).unwrap());
        sync(&mut hosts);
        let mut shop = hosts[0].tables.get_service(&SHOP).unwrap().clone();
        assert_eq!(hosts[1].tables.get_service(&SHOP), Some(&shop));
        shop.aliases.sort();
        shop.published.sort();
        assert_eq!(
            json!([shop.aliases, shop.affinity, shop.scheduler, shop.drain]),
            json!([["a", "b"], 5, "maglev", 8])
        );
        assert_eq!(shop.published, [Published::tcp(80, 80), Published::tcp(81, 81)]);

        hosts[0].remove_service(NOW, &SHOP).unwrap();
        update_service(&mut hosts[1], json!({"aliases_add": ["late"]})).unwrap();
        sync(&mut hosts);
        let is_edit = |e: &&SignedEntry| matches!(e.key, EntryKey::Extension(_)) && e.body.is_some();
        assert_eq!(hosts[0].machine.replica().entries().filter(is_edit).count(), 0, "edits go with their service");
    }
}

#[test]
fn a_range_of_ports_that_was_closed_in_parts_can_be_published_again() {
    let ([mut host, _], _) = shop();
    let all: Vec<Published> = (80..90).map(|port| Published::tcp(port, port)).collect();
    for _ in 0..2 {
        update_service(&mut host, json!({"published_add": all})).unwrap();
        assert_eq!(host.tables.get_service(&SHOP).unwrap().published, all);
        for part in all.chunks(4) {
            let targets: Vec<Value> = part.iter().map(|port| json!({"target": port.target})).collect();
            update_service(&mut host, json!({"published_rm": targets})).unwrap();
        }
        assert_eq!(host.tables.get_service(&SHOP).unwrap().published, []);
    }
}

#[test]
fn edits_are_few_and_yield_to_a_stored_update_from_before_edits() {
    let (mut hosts, web) = shop();
    for n in 0..200 {
        update_network(&mut hosts[0], web, json!({"labels_add": {n.to_string(): "new"}}));
    }
    let edits = |host: &NodeState| {
        host.machine.replica().entries().filter(|e| matches!(e.key, EntryKey::Extension(_)) && e.body.is_some()).count()
    };
    assert_eq!((edits(&hosts[0]), hosts[0].tables.get_network(&web).unwrap().labels.len()), (128, 200));
    run_version(&mut hosts[1], "0.2.0");
    sync(&mut hosts);
    // Version 0.2 writes the entry alone.
    let mut network = hosts[1].tables.get_network(&web).unwrap().entry();
    network.labels.insert("199".into(), "old".into());
    hosts[1].machine.publish_network(NOW, &network);
    sync(&mut hosts);
    assert_eq!(hosts[0].tables.get_network(&web).unwrap().labels["199"], "old");
    assert_eq!(edits(&hosts[0]), 0);
}

/// After an upgrade with all daemons stopped, a host that is still off has its old description.
#[test]
fn concurrent_updates_merge_beside_a_description_that_is_too_old() {
    let (mut hosts, web) = shop();
    run_version(&mut hosts[1], "0.3.0");
    sync(&mut hosts);

    update_network(&mut hosts[0], web, json!({"labels_add": {"first": "1"}}));
    update_network(&mut hosts[1], web, json!({"labels_add": {"other": "2"}}));
    update_network(&mut hosts[1], web, json!({"labels_add": {"second": "3"}}));
    sync(&mut hosts);

    assert!(hosts[0].tables.get_network(&web).unwrap().labels.keys().eq(["first", "other", "second"]));
}

#[test]
fn long_lists_are_refused_before_anything_else() {
    let ([mut host, _], web) = shop();
    let names: Vec<String> = (0..5000).map(|n| format!("a{n}")).collect();
    let map = |value: Value| -> Value { names.iter().map(|name| (name.clone(), value.clone())).collect() };
    let mut refusals = Vec::new();
    for update in [json!({"aliases_add": names}), json!({"aliases_rm": names}), json!({"weights": map(json!(1))})] {
        refusals.push(update_service(&mut host, update).unwrap_err());
    }
    let service =
        ServiceRecord { id: Id([6; 32]), aliases: names.clone(), ..host.tables.get_service(&SHOP).unwrap().clone() };
    refusals.push(host.create_service(NOW, &service).unwrap_err());
    let update = serde_json::from_value(json!({"labels_add": map(json!(""))})).unwrap();
    refusals.push(host.update_network(NOW, &web, &update, &[]).unwrap_err());
    let new = serde_json::from_value(json!({"name": "db", "labels": map(json!(""))})).unwrap();
    refusals.push(host.create_network(NOW, &new, [7; 32], CREATED, &[]).unwrap_err());
    let new = NewEndpoint { aliases: names.clone(), ..NewEndpoint::default() };
    refusals.push(host.attach(NOW, &web, &new, &Id([8; 32]), &attachment("eth0"), CREATED).unwrap_err());
    for refusal in refusals {
        assert!(format!("{refusal:?}").contains("the request lists 5000"), "{refusal:?}");
    }
    let ports = vec![json!({"published": 80, "target": 80, "mode": "host"}); 300];
    let refusal = update_service(&mut host, json!({"published_add": ports})).unwrap_err();
    assert!(format!("{refusal:?}").contains("more than 256 times"), "{refusal:?}");
}

#[test]
fn the_backends_of_a_drained_node_get_no_new_flows_on_any_host() {
    let (mut hosts, web) = shop();
    let mut backend = attach(&mut hosts[0], &web, 1);
    backend.service = Some(hosts[0].service_membership(&web, &SHOP, None).unwrap());
    hosts[0].publish_endpoint(NOW, &backend);
    hosts[0].tables.bind(&backend.id, PortId::FIRST);
    // With a published port, the network is in both hosts' plans.
    update_service(&mut hosts[0], json!({"published_add": [{"target": 80}]})).unwrap();
    for (drained, standing) in [(true, BackendHealth::Draining), (false, BackendHealth::Ready)] {
        hosts[0].set_drained(NOW, drained).unwrap();
        sync(&mut hosts);
        for host in &mut hosts {
            let (plan, vip) = (host.tables.plan(), *host.tables.vips(&SHOP, &web).next().unwrap());
            let network = plan.network(host.tables.get_network(&web).unwrap().vni).unwrap();
            assert_eq!(network.vip(vip).unwrap().backends[0].standing, standing);
        }
    }
}

#[test]
fn only_the_ipv6_subnet_from_a_networks_own_id_needs_no_owner() {
    let (mut hosts, network) = shop();
    let adding = |subnet| NetworkUpdate { subnets_add: vec![subnet], ..NetworkUpdate::default() };

    let foreign = unique_local_subnet(&Id(std::array::from_fn(|index| index as u8 + 1)));
    assert_eq!(foreign.to_string(), "fd01:203:405:607::/64");
    let refused = hosts[1].update_network(NOW, &network, &adding(foreign), &[]).unwrap_err();
    assert!(matches!(refused, IpamError::Share(_)), "{refused:?}");

    let own = unique_local_subnet(&network);
    hosts[1].update_network(NOW, &network, &adding(own), &[]).unwrap();
    sync(&mut hosts);
    assert_eq!(owners(&hosts[0], network)[&own.to_string()], hosts[1].machine.own().name);
}

#[test]
fn a_new_networks_automatic_ipv6_subnet_needs_no_owner() {
    let (mut hosts, _) = shop();
    let drawn = hosts[1].draw_ipv6_subnet([9; 32]);
    let [own, named] = [3, 8].map(|byte| unique_local_subnet(&Id([byte; 32])));

    for (byte, subnet, needs_owner) in [(3, own, false), (4, drawn, false), (5, named, true)] {
        let new = NewNetwork { name: format!("net{byte}"), subnets: vec![subnet], ..NewNetwork::default() };
        let create = |host: &mut NodeState, now| host.create_network(now, &new, [byte; 32], CREATED, &[]);
        let mut allocation = Allocation::new(create);
        while let AllocationStep::Ask(call) = allocation.next(&mut hosts[1], NOW).unwrap() {
            let asker = hosts[1].machine.me();
            let answer = hosts[0].machine.request(NOW, asker, call.request);
            allocation.answered(&mut hosts[1], NOW, Ok(answer));
        }

        let ranges = hosts[1].machine.view(NOW, crate::cluster::entry::IpamResource::Ipv6).owned_ranges;
        let is_owned = ranges.get(&hosts[1].machine.me()).is_some_and(|own| own.ranges.covers(subnet.into()));
        assert_eq!(is_owned, needs_owner, "{subnet}");
    }
}

#[test]
fn an_engines_endpoint_gets_no_address_in_a_subnet_that_the_engine_does_not_know() {
    let (mut hosts, network) = shop();
    let host = &mut hosts[0];
    let update = NetworkUpdate { subnets_add: vec![unique_local_subnet(&network)], ..NetworkUpdate::default() };
    decide(host, |host, now| host.update_network(now, &network, &update, &[]));
    let pool = host.tables.get_network(&network).unwrap().pools[0].net;

    for (number, engine, families) in [(101, true, 1), (102, false, 2)] {
        let ip = decide(host, |host, now| host.reserve_address(now, pool, None));
        host.release_address(ip);
        let new = NewEndpoint { name: Some(format!("box{number}")), ips: vec![ip], ..NewEndpoint::default() };
        let interface = Attachment { engine, ..attachment(&format!("eth{number}")) };
        let endpoint =
            decide(host, |host, now| host.attach(now, &network, &new, &Id([number; 32]), &interface, CREATED));
        assert_eq!(endpoint.addresses.len(), families);
    }
}
