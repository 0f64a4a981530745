//! A member signs extensions of its endpoint and of a service, with any content. The tables, the plan and the
//! published ports follow, and stay within their bounds.
//!
//! Input: the kind, the subject (the endpoint, the service, the network, the node, the cluster or the
//! network's rules), then the content. The content is also read as a rule.
#![no_main]

use std::collections::BTreeMap;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, EntryVersion, ExtensionKey, Realm};
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::tables::{
    AddressAllocator, EndpointBody, Id, MAX_ALLOWED_PREFIXES, MAX_PUBLISHED_PORTS, Mode, NetworkBody, ServiceBody,
};
use vxmesh_datapath::core::balance::Scheduler;
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::core::policy::{Rule, Subject};
use vxmesh_fuzz::member::{cluster, go_on};
use vxmesh_fuzz::wire::mac::Mac;
use vxmesh_fuzz::wire::vxlan::Vni;

// The last bytes of a network's id say that it is not encrypted.
const NETWORK: Id = Id([1; 32]);
const ENDPOINT: Id = Id([2; 32]);
const SERVICE: Id = Id([3; 32]);
const CREATED: &str = "2026-01-01T00:00:00Z";

fuzz_target!(|input: &[u8]| {
    let [kind, subject, content @ ..] = input else { return };
    // Entries have rules as text, so a rule must mean the same once it is printed.
    if let Some(rule) = str::from_utf8(content).ok().and_then(|text| text.parse::<Rule>().ok()) {
        assert_eq!(rule.to_string().parse(), Ok(rule));
    }
    let (mut host, peer) = cluster();
    let (owner, realm, id) = match subject % 6 {
        0 => (Some(peer.id()), Realm::Network(NETWORK), ENDPOINT),
        1 => (None, Realm::Cluster, SERVICE),
        2 => (None, Realm::Network(NETWORK), NETWORK),
        3 => (Some(peer.id()), Realm::Cluster, peer.id().id()),
        4 => (None, Realm::Cluster, Id::FIRST),
        _ => (None, Realm::Network(NETWORK), first_rule_page()),
    };
    let extension = ExtensionKey { owner, realm, kind: (*kind).into(), id };
    let entries = [
        (EntryKey::Network(NETWORK), EntryBody::Network(network())),
        (EntryKey::Service(SERVICE), EntryBody::Service(service())),
        (EntryKey::Endpoint(peer.id(), NETWORK, ENDPOINT), EntryBody::Endpoint(endpoint())),
        (EntryKey::Extension(extension), EntryBody::Extension(content.to_vec())),
    ];
    let entries = entries.map(|(key, body)| peer.sign_entry(key, EntryVersion(3), Some(body))).to_vec();
    let request = RpcRequest::Exchange { entries, want: Vec::new() };
    host.machine.request(Duration::from_secs(1), peer.id(), request);
    go_on(&mut host);
    host.tables.published_port_states(&[]);
    host.machine.profile_of(&peer.id());
    host.machine.protections();
    host.machine.other_cluster_report_of(peer.id());

    let endpoint = host.tables.get_endpoint(&ENDPOINT).expect("no extension removes its endpoint");
    assert!(endpoint.allowed.len() <= MAX_ALLOWED_PREFIXES && endpoint.published.len() <= MAX_PUBLISHED_PORTS);
    let service = host.tables.service("web").expect("no extension removes its service");
    assert!(service.published.len() <= MAX_PUBLISHED_PORTS && service.entry().check().is_ok());
    let network = host.tables.get_network(&NETWORK).expect("no extension removes its network");
    assert!(network.pools.iter().all(|pool| pool.net.contains(&pool.gateway)));
});

fn first_rule_page() -> Id {
    let mut id = Subject::Network(NETWORK).digest();
    id[24..].fill(0);
    Id(id)
}

fn network() -> NetworkBody {
    let net = "10.0.0.0/24".parse().expect("a subnet");
    NetworkBody {
        id: NETWORK,
        name: "blue".to_owned(),
        created: CREATED.to_owned(),
        vni: Vni::new(4096).expect("it fits"),
        mtu: None,
        pools: vec![IpamPool { net, gateway: [10, 0, 0, 1].into(), range: None }],
        allocator: AddressAllocator::Engine,
        internal: false,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
    }
}

fn service() -> ServiceBody {
    ServiceBody {
        id: SERVICE,
        name: "web".to_owned(),
        created: CREATED.to_owned(),
        mode: Mode::Vip,
        scheduler: Scheduler::RoundRobin,
        affinity: None,
        health: None,
        drain: 0,
        aliases: Vec::new(),
        published: Vec::new(),
        networks: vec![NETWORK],
        weights: BTreeMap::new(),
    }
}

fn endpoint() -> EndpointBody {
    let ip = [10, 0, 0, 2].into();
    EndpointBody {
        name: "db".to_owned(),
        mac: Mac::for_ip(ip),
        addresses: vec![ip],
        aliases: Vec::new(),
        created: CREATED.to_owned(),
        service: None,
        default_route: true,
        container: None,
        published: Vec::new(),
    }
}
