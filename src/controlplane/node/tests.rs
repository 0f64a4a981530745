//! Two hosts without a network between them: the tests carry the messages.

mod additions;
mod block_mtu;
mod claims;
mod compose_rules;
mod container_model;
mod endpoint_owners;
mod first_rules;
mod labelled_backends;
mod manifest;
mod parked_rules;
mod rules;
mod updates;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::plan::PortId;

use super::*;
use crate::cluster::entry::{EntryVersion, IpamResource, NodeBody, NodeId, SignedEntry};
use crate::cluster::owned::RangeRequest;
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::cluster::secret::identity::NodeIdentity;
use crate::cluster::state::{ClusterOutput, ClusterStart, IdentityOrigin};
use crate::dns::{self, DnsTransport, DnsVerdict, DnsView};
use crate::tables::{EndpointLocation, EndpointRecord, LocalUnderlay, NetworkRecord, NewEndpoint, NewNetwork};

const NOW: Now = Duration::from_secs(100);
const CREATED: SystemTime = SystemTime::UNIX_EPOCH;

fn identity(n: u8) -> NodeIdentity {
    NodeIdentity::from_seed(&[n; 32])
}

fn node(n: u8) -> NodeBody {
    let control = SocketAddr::from(([192, 0, 2, n], 7946));
    NodeBody {
        name: format!("n{n}"),
        vtep: control.ip(),
        control,
        mtu: 1500,
        program: env!("CARGO_PKG_VERSION").into(),
        floor: EntryVersion(0),
        exchange: [0; 32],
        start: 0,
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    }
}

fn start(n: u8, entries: Vec<SignedEntry>) -> NodeState {
    let start =
        ClusterStart { identity: identity(n), origin: IdentityOrigin::Made, node: node(n), generation: 1, entries };
    let machine = ClusterState::new(NOW, start, [n; 32], [n; 16]);
    let underlay = LocalUnderlay { vtep: node(n).vtep, mtu: 1500 };
    let mut host = NodeState::new(machine, Tables::new(7, underlay), BTreeMap::new());
    host.rebuild_tables(NOW);
    host
}

/// Starts a host that founds a cluster, and a second one that joins.
fn pair() -> [NodeState; 2] {
    let (mut first, alone) = (start(1, Vec::new()), start(2, Vec::new()));
    let request = RpcRequest::to_join(&identity(2), alone.machine.own());
    let admitted = first.machine.admit(NOW, identity(2).id(), request);
    assert!(matches!(admitted, RpcResponse::Entries(_)), "{admitted:?}");
    first.update_tables(NOW);
    let entries = first.machine.replica().entries().cloned().collect();
    [first, start(2, entries)]
}

/// Lets a host announce another version of its program.
fn run_version(host: &mut NodeState, program: &str) {
    host.machine.describe(NodeBody { program: program.into(), ..host.machine.own().clone() });
    host.update_tables(NOW);
}

/// Runs both hosts' timers, and carries their datagrams, until the first host sees the second as up.
fn bring_up(hosts: &mut [NodeState; 2]) {
    for step in 0..100 {
        let now = NOW + step * Duration::from_millis(50);
        for from in [0, 1] {
            hosts[from].machine.tick(now);
            while let Some(output) = hosts[from].machine.output() {
                if let ClusterOutput::Datagram { mut bytes, .. } = output {
                    hosts[1 - from].machine.datagram(now, &mut bytes);
                }
            }
        }
        if hosts[0].machine.is_up(&hosts[1].machine.me()) {
            return;
        }
    }
    panic!("the second host is not up");
}

/// Makes a decision for which the host needs nobody else.
fn decide<T>(host: &mut NodeState, decide: impl FnMut(&mut NodeState, Now) -> IpamResult<T>) -> T {
    let Ok(AllocationStep::Done(made)) = Allocation::new(decide).next(host, NOW) else { panic!("not decided") };
    host.update_tables(NOW);
    made
}

fn create(host: &mut NodeState, name: &str, subnet: &str) -> Id {
    let subnets = vec![subnet.parse().unwrap()];
    let new = NewNetwork { name: name.into(), subnets, ..NewNetwork::default() };
    let seed = [name.as_bytes()[0]; 32];
    decide(host, |host, now| host.create_network(now, &new, seed, CREATED, &[])).id
}

fn attachment(ifname: &str) -> Attachment {
    Attachment {
        sandbox: Sandbox::Netns("c1".into()),
        namespace: NamespaceId { dev: 4, ino: 1 },
        ifname: ifname.into(),
        index: None,
        kind: TapKind::Fast,
        reason: None,
        resolv_conf: None,
        guest: None,
        engine: false,
        engine_bridge: false,
        bridge_ports: Vec::new(),
        addresses_on_other_drivers: Vec::new(),
        pauses_bridges: false,
        neighbour_effect: Default::default(),
        host_gateway: false,
        backend: None,
        resolvers: Vec::new(),
        rate: Default::default(),
        labels: Default::default(),
        given: None,
        origin: None,
    }
}

/// Begins to attach endpoint `n` of a container.
fn begin(host: &mut NodeState, network: &Id, n: u8) -> EndpointRecord {
    let new = NewEndpoint { default_name: Some(format!("c{n}")), ..NewEndpoint::default() };
    let attachment = attachment(&format!("eth{n}"));
    decide(host, |host, now| host.attach(now, network, &new, &Id([n; 32]), &attachment, CREATED))
}

fn attach(host: &mut NodeState, network: &Id, n: u8) -> EndpointRecord {
    let endpoint = begin(host, network, n);
    host.complete_attach(NOW, endpoint.clone(), Default::default(), |made| made.index = Some(n.into())).unwrap();
    host.update_tables(NOW);
    host.tables.get_endpoint(&endpoint.id).unwrap().clone()
}

/// Writes or deletes an endpoint's entry without an attach, as a captured member can.
fn forge_endpoint(machine: &mut ClusterState, network: Id, id: Id, endpoint: Option<&EndpointRecord>) {
    let body = endpoint.map(|endpoint| crate::cluster::entry::EntryBody::Endpoint(endpoint.entry()));
    machine.write(NOW, EntryKey::Endpoint(machine.me(), network, id), body);
}

/// Asks a host for an address, as the other host.
fn ask(host: &mut NodeState, by: NodeId, network: &Id, ip: IpAddr) -> RpcResponse {
    let want = RangeRequest::Exactly(ipnet::IpNet::from(ip).into());
    let resource = IpamResource::Pool(*network, 0);
    host.machine.request(NOW, by, RpcRequest::Share { resource, want, entries: Vec::new() })
}

#[test]
fn nobody_else_gets_the_address_of_an_endpoint_that_is_being_attached() {
    let [mut host, other] = pair();
    let network = create(&mut host, "web", "10.1.0.0/24");
    let endpoint = begin(&mut host, &network, 1);
    let by = other.machine.me();
    let answer = ask(&mut host, by, &network, endpoint.addresses[0]);
    assert!(matches!(answer, RpcResponse::Refused(_)), "{answer:?}");
    assert_ne!(begin(&mut host, &network, 2).addresses, endpoint.addresses);
    assert_eq!(host.machine.endpoints().count(), 0);
    host.abandon_attach(&endpoint);
    let answer = ask(&mut host, by, &network, endpoint.addresses[0]);
    assert!(matches!(answer, RpcResponse::Entries(_)), "{answer:?}");
}

#[test]
fn the_address_of_a_lost_hosts_container_is_refused_by_the_containers_name() {
    let [mut first, _] = pair();
    let network = create(&mut first, "web", "10.1.0.0/24");
    let endpoint = attach(&mut first, &network, 1);
    let mut host = start(2, first.machine.replica().entries().cloned().collect());
    assert_eq!(host.endpoints_of_silent_nodes(NOW).count(), 0);
    let later = NOW + Duration::from_secs(60);
    host.show_nodes(later);
    assert_eq!(host.tables.endpoints().count(), 0);
    let away: Vec<_> = host.endpoints_of_silent_nodes(later).map(|(host, e)| (host, e.id)).collect();
    assert_eq!(away, [("n1".to_owned(), endpoint.id)]);
    let other = EndpointRecord { id: Id([0xc1; 32]), name: "other".into(), ..endpoint.clone() };
    host.tables.put_endpoint(other);
    assert_eq!(host.endpoint(later, "c1c").unwrap().name, "other");
    let why = host.endpoint(later, "c1").unwrap_err().to_string();
    assert_eq!(why, "endpoint c1 is on host n1, which does not answer");
    host.tables.remove_endpoint(&Id([0xc1; 32]));
    let ips = endpoint.addresses.clone();
    let new = NewEndpoint { default_name: Some("c2".into()), ips, ..NewEndpoint::default() };
    let attached = host.attach(later, &network, &new, &Id([2; 32]), &attachment("eth0"), CREATED);
    let Err(IpamError::Refused(why)) = attached else { panic!("{attached:?}") };
    assert!(why.to_string().contains("taken by endpoint c1 on host n1, which does not answer"));
}

/// Another host has deleted a network with an endpoint here, and a new network has the same subnet.
#[test]
fn an_endpoint_of_a_deleted_network_releases_no_address_of_the_next_one() {
    let mut host = start(1, Vec::new());
    let old = create(&mut host, "old", "10.1.0.0/24");
    let left = attach(&mut host, &old, 1);
    host.withdraw_network(NOW, &old).unwrap();
    host.update_tables(NOW);
    let new = create(&mut host, "new", "10.1.0.0/24");
    let begun = begin(&mut host, &new, 2);
    assert_eq!(begun.addresses, left.addresses);
    host.detach(NOW, &left);
    assert_ne!(begin(&mut host, &new, 3).addresses, begun.addresses);
}

#[test]
fn a_host_without_a_free_range_asks_for_a_share() {
    let [mut first, mut host] = pair();
    let new = NewNetwork { name: "web".into(), ..NewNetwork::default() };
    let mut allocation =
        Allocation::new(|host: &mut NodeState, now| host.create_network(now, &new, [3; 32], CREATED, &[]));
    let mut asked = 0;
    let network = loop {
        match allocation.next(&mut host, NOW).unwrap() {
            AllocationStep::Done(network) => break network,
            AllocationStep::Ask(call) => {
                assert_eq!(call.at, node(1).control);
                asked += 1;
                let answer = first.machine.request(NOW, identity(2).id(), call.request);
                allocation.answered(&mut host, NOW, Ok(answer));
            }
        }
    };
    assert_eq!(asked, 2, "a VNI and a subnet");
    host.update_tables(NOW);
    assert_eq!(host.tables.networks().next(), Some(&network));
}

#[test]
fn an_errand_ends_with_the_answers_of_the_others() {
    let [_, mut host] = pair();
    let new = NewNetwork { name: "web".into(), ..NewNetwork::default() };
    let mut allocation =
        Allocation::new(|host: &mut NodeState, now| host.create_network(now, &new, [3; 32], CREATED, &[]));
    assert!(matches!(allocation.next(&mut host, NOW), Ok(AllocationStep::Ask(_))));
    allocation.answered(&mut host, NOW, Err("connection refused".into()));
    let why = allocation.next(&mut host, NOW).unwrap_err().to_string();
    assert!(why.contains("(n1: no answer: connection refused)"), "{why}");
}

#[test]
fn a_refused_change_leaves_nothing_behind() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let kept = attach(&mut host, &network, 1);
    let before = (host.attachments.clone(), host.machine.endpoints().count());
    host.begin();
    let vtep = IpAddr::from([203, 0, 113, 9]);
    host.add_vtep(&network, vtep).unwrap();
    host.detach(NOW, &kept);
    let undo = host.end();
    host.update_tables(NOW);
    assert_eq!((host.tables.endpoints().count(), host.tables.foreign(&network).len()), (0, 1));
    host.put_back(NOW, undo);
    let changes = host.update_tables(NOW);
    assert!(host.has_made(&changes), "the old records are written again");
    assert_eq!((host.attachments.clone(), host.machine.endpoints().count()), before);
    assert_eq!(host.tables.get_endpoint(&kept.id), Some(&kept));
    assert!(host.tables.foreign(&network).is_empty());
}

#[test]
fn the_oldest_endpoint_inherits_the_default_route() {
    let mut host = start(1, Vec::new());
    let networks = ["a", "b", "c"].map(|n| create(&mut host, n, &format!("10.{}.0.0/24", n.as_bytes()[0])));
    let endpoints = [1, 2, 3].map(|n| attach(&mut host, &networks[usize::from(n) - 1], n));
    assert_eq!(endpoints.each_ref().map(|e| e.default_route), [true, false, false]);
    let heir = host.detach(NOW, &endpoints[0]).unwrap();
    host.update_tables(NOW);
    assert_eq!(heir.id, endpoints[1].id);
    assert!(host.tables.get_endpoint(&heir.id).unwrap().default_route);
    assert_eq!(host.detach(NOW, &endpoints[2]), None);
}

#[test]
fn only_dockers_calls_give_its_endpoints_the_default_route() {
    let mut host = start(1, Vec::new());
    let networks = ["a", "b"].map(|n| create(&mut host, n, &format!("10.{}.0.0/24", n.as_bytes()[0])));
    let ids = [1, 2].map(|n| {
        let endpoint = begin(&mut host, &networks[usize::from(n) - 1], n);
        host.complete_attach(NOW, endpoint.clone(), Default::default(), |made| made.engine = true).unwrap();
        endpoint.id
    });
    let marks = |host: &mut NodeState| {
        host.update_tables(NOW);
        ids.map(|id| host.tables.get_endpoint(&id).unwrap().default_route)
    };
    assert_eq!(marks(&mut host), [false, false]);

    host.open_gateway(NOW, &ids[1], Vec::new()).unwrap();
    assert_eq!(marks(&mut host), [false, true]);
}

#[test]
fn an_endpoint_without_an_interface_waits_for_its_container() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let (lost, kept) = (attach(&mut host, &network, 1), attach(&mut host, &network, 2));
    host.attachments.remove(&lost.id);
    host.attachments.insert(Id([9; 32]), attachment("eth9"));
    host.rebuild_tables(NOW);
    host.release_incomplete();
    let changes = host.update_tables(NOW);
    assert_eq!(changes.attachments, [Id([9; 32])].into());
    assert_eq!(host.attachments.keys().collect::<Vec<_>>(), [&kept.id]);
    let here: Vec<&EndpointRecord> = host.tables.endpoints().collect();
    assert_eq!(here, [&kept]);
    assert_eq!(here[0].holder, EndpointLocation::Here);
    assert_eq!(host.orphaned_endpoints().map(|(_, id, _)| id).collect::<Vec<_>>(), [lost.id]);
    assert_eq!(attach(&mut host, &network, 1).addresses, lost.addresses);
    assert_eq!((host.orphaned_endpoints().count(), host.machine.endpoints().count()), (0, 2));
}

/// A resolver outside could have the names of other parties' machines.
#[test]
fn nobody_outside_is_asked_for_names_on_a_silent_host() {
    let mut silent = start(1, Vec::new());
    let network = create(&mut silent, "web", "10.1.0.0/24");
    let there = attach(&mut silent, &network, 1);
    let mut host = start(2, silent.machine.replica().entries().cloned().collect());
    let id = Id([9; 32]);
    host.tables.put_endpoint(EndpointRecord { id, name: "own".into(), ..there });
    host.tables.bind(&id, PortId::FIRST);
    host.show_nodes(NOW + Duration::from_secs(3600));
    assert_eq!(host.tables.endpoints().count(), 1, "the other is hidden");
    let view = DnsView::new(host.tables.zones().into_values().collect(), host.tables.subnets());
    let view = view.with_names(host.tables.known_names());
    let asked = |name: &[u8]| {
        let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let query = [&header[..], name, &[0, 0, 1, 0, 1]].concat();
        dns::answer(&view, DnsTransport::Tcp, &query, 1)
    };
    for name in [&b"\x02c1"[..], b"\x02c1\x03web"] {
        let DnsVerdict::Answer(answer) = asked(name) else { panic!("{name:?} is asked outside") };
        assert_eq!(answer[3] & 0xf, 3, "NXDOMAIN");
    }
    assert!(matches!(asked(b"\x02c2\x03web"), DnsVerdict::Forward(_)), "a name of nobody");
}

#[test]
fn stored_names_that_differ_only_in_case_stay() {
    let mut host = start(1, Vec::new());
    let network = create(&mut host, "web", "10.1.0.0/24");
    let stored = host.tables.get_network(&network).unwrap().clone();
    host.tables.put_network(NetworkRecord { id: Id([8; 32]), name: "WEB".into(), ..stored });
    host.revise_network(NOW, &network, |network| network.internal = true).unwrap();
    let renamed = host.revise_network(NOW, &network, |network| network.name = "Web".into());
    assert!(renamed.unwrap_err().to_string().contains("network WEB already exists"));
    assert_eq!(host.tables.network_name_conflicts().len(), 1);
}

#[test]
fn an_entry_with_the_id_of_another_hosts_endpoint_does_not_remove_it() {
    let [mut first, _] = pair();
    let network = create(&mut first, "web", "10.1.0.0/24");
    let endpoint = attach(&mut first, &network, 1);
    first.tables.bind(&endpoint.id, PortId(1));
    let mut other = start(2, first.machine.replica().entries().cloned().collect());
    let copy = EndpointRecord { name: "copy".into(), ..endpoint.clone() };
    for written in [Some(&copy), None] {
        forge_endpoint(&mut other.machine, network, endpoint.id, written);
        let entries = other.machine.replica().entries().cloned().collect();
        first.machine.merge_entries(NOW, other.machine.me(), RpcResponse::Entries(entries)).unwrap();
        assert_eq!(first.machine.endpoints().count(), 1 + usize::from(written.is_some()));
        first.update_tables(NOW);
        assert_eq!(first.tables.get_endpoint(&endpoint.id), Some(&endpoint));
        assert_eq!(first.tables.port(&endpoint.id), Some(PortId(1)));
        // Nor does a host remove the record of another host's endpoint for such an entry.
        other.update_tables(NOW);
        assert_eq!(other.tables.get_endpoint(&endpoint.id).unwrap().name, "c1");
    }
}

#[test]
fn another_hosts_endpoints_are_one_container_if_the_engine_says_so() {
    let [mut first, _] = pair();
    let networks = [("a", "10.1.0.0/24"), ("b", "10.2.0.0/24")];
    let networks = networks.map(|(name, subnet)| create(&mut first, name, subnet));
    let endpoints = [1, 2].map(|n| attach(&mut first, &networks[usize::from(n) - 1], n));
    for (containers, count) in [([Some("x"), Some("x")], Some(2)), ([Some("x"), Some("y")], None), ([None, None], None)]
    {
        for (endpoint, container) in endpoints.iter().zip(containers) {
            let (name, container) = ("web".to_owned(), container.map(str::to_owned));
            first.publish_endpoint(NOW, &EndpointRecord { name, container, ..endpoint.clone() });
        }
        let other = start(2, first.machine.replica().entries().cloned().collect());
        assert_eq!(other.endpoints_meant(NOW, "web").ok().map(|all| all.len()), count);
    }
}

#[test]
fn beside_docker_automatic_subnets_avoid_those_of_other_engines() {
    for (serves_docker, pool, routes, expected) in [
        (false, "10.0.0.0/8", "", "10.0.0.0/24"),
        (true, "10.0.0.0/8", "", "10.93.0.0/24"),
        (true, "10.0.0.0/8", "10.93.0.0/16", "10.94.0.0/24"),
        (true, "10.0.0.0/8", "10.64.0.0/11", "10.112.0.0/24"),
        (true, "10.0.0.0/8", "10.64.0.0/10 10.128.0.0/9", "10.0.0.0/24"),
        (true, "10.0.0.0/9", "", "10.0.0.0/24"),
    ] {
        let mut host = start(1, Vec::new());
        host.serves_docker = serves_docker;
        let pools = crate::cluster::entry::DefaultPools { pools: vec![pool.parse().unwrap()], length: 24 };
        host.machine.write(NOW, EntryKey::Pools, Some(crate::cluster::entry::EntryBody::Pools(pools)));

        let routes: Vec<_> = routes.split_whitespace().map(|net| net.parse().unwrap()).collect();
        assert_eq!(host.find_subnet(NOW, &routes).unwrap().to_string(), expected, "{pool} beside {routes:?}");
    }
}
