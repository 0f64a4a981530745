//! Counts the records that a daemon visits or copies for another host's attach.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use hickory_proto::rr::RecordType;
use serde_json::json;
use vxmesh_controlplane::cluster::entry::{EndpointBody, EntryBody, EntryKey, EntryVersion, NodeBody};
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::IdentityOrigin;
use vxmesh_controlplane::dns::{DnsTransport, DnsVerdict, stub};
use vxmesh_controlplane::node::{NamespaceId, NodeState};
use vxmesh_controlplane::tables::{Id, NetworkRecord, NewEndpoint, NewNetwork, ServiceCreate, ServiceMembership};
use vxmesh_datapath::core::collections::work;
use vxmesh_datapath::core::plan::{BackendHealth, PortId};
use vxmesh_datapath::wire::mac::Mac;

use super::options;
use crate::daemon::shared::state::{ClusterRuntime, StoredIdentity};
use crate::daemon::status::problem_scan;
use crate::daemon::{Control, lifecycle};
use crate::host::dns::DnsClient;
use crate::host::storage::store::Store;

const CREATED: SystemTime = SystemTime::UNIX_EPOCH;
/// Members count as up until some seconds after the start, which is here a day ahead.
const START: Duration = Duration::from_secs(86_400);
const SERVICE: Id = Id([5; 32]);
const MEMBERSHIP: ServiceMembership = ServiceMembership { service: SERVICE, weight: 1, standing: BackendHealth::Ready };
const PEER_VTEP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

/// A daemon with a container on an encrypted network, and a member that holds all other endpoints.
struct Watcher {
    control: Control,
    peer: NodeIdentity,
    network: NetworkRecord,
    version: u64,
    _dir: tempfile::TempDir,
}

impl Watcher {
    /// Builds the daemon's state with the second member, the network `red`, the service `shop` and the local container.
    /// The member has no endpoints yet.
    fn start() -> Watcher {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        let store = Store::open(&options.data_dir).unwrap();
        let (control, _) = lifecycle::build_control(options, store, None).unwrap();
        let peer = NodeIdentity::from_seed(&[2; 32]);
        let network = control.change_nowait(|state| {
            let (own, now) = (state.node.machine.own().clone(), START);
            let identity = StoredIdentity::new().unwrap();
            let cluster = ClusterRuntime::start(identity, IdentityOrigin::Made, Vec::new(), own.clone(), now);
            state.replace_cluster(cluster.unwrap());
            let (host, vtep) = (&mut state.node, PEER_VTEP);
            let node = NodeBody { name: "n2".into(), vtep, control: (vtep, 7946).into(), ..own };
            host.machine.admit(now, peer.id(), RpcRequest::to_join(&peer, &node));
            let new =
                json!({"name": "red", "subnets": ["10.1.0.0/16"], "internal": true, "options": {"encrypted": ""}});
            let new: NewNetwork = serde_json::from_value(new).unwrap();
            let network = host.create_network(now, &new, [1; 32], CREATED, &[]).unwrap();
            let shop = ServiceCreate { name: "shop".into(), ..ServiceCreate::default() };
            host.create_service(now, &shop.record(SERVICE, String::new(), vec![network.id])).unwrap();
            host.update_tables(now);
            attach(host, &network.id, 1);
            network
        });
        Watcher { control, peer, network, version: 100, _dir: dir }
    }

    /// Receives the entries of endpoints, by number. Each tenth of the first hundred, and of the last, is a backend.
    fn receive(&mut self, numbers: std::ops::Range<u32>, is_attached: bool) {
        let bodies = numbers.map(|n| {
            let is_backend = n % 10 == 0 && !(100..20_000).contains(&n);
            let body = EndpointBody { service: is_backend.then_some(MEMBERSHIP), ..endpoint(n, address(n)) };
            (n, is_attached.then_some(body))
        });
        self.receive_on(self.network.id, bodies);
    }

    /// Receives the entries of endpoints on a network, each with its number. `None` deletes one.
    fn receive_on(&mut self, network: Id, bodies: impl IntoIterator<Item = (u32, Option<EndpointBody>)>) {
        let entries = bodies.into_iter().map(|(n, body)| {
            let id = Id(std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
            let key = EntryKey::Endpoint(self.peer.id(), network, id);
            self.version += 1;
            self.peer.sign_entry(key, EntryVersion(self.version), body.map(EntryBody::Endpoint))
        });
        let request = RpcRequest::Exchange { entries: entries.collect(), want: Vec::new() };
        self.control.change_nowait(|state| state.node.machine.request(self.control.now(), self.peer.id(), request));
    }

    /// Creates an encrypted network with the subnet 10.NUMBER.0.0/24, on which this host has no container.
    fn add_network(&self, name: &str, number: u8) -> Id {
        let new = json!({"name": name, "subnets": [format!("10.{number}.0.0/24")], "options": {"encrypted": ""}});
        let new: NewNetwork = serde_json::from_value(new).unwrap();
        self.control
            .change_nowait(|state| state.node.create_network(START, &new, [number; 32], CREATED, &[]).unwrap().id)
    }

    /// What the daemon's tasks do after a change, and each second.
    fn follow(&self) {
        let control = &self.control;
        while let Some(later) = control.observer.snapshot_names() {
            std::thread::sleep(later.saturating_duration_since(tokio::time::Instant::now()));
        }
        control.edge.reconcile();
        control.update_reachability();
        let mut state = control.lock();
        state.update_served(control.now());
        problem_scan::present(control, &state);
    }

    /// The work for twenty attaches and detaches, from endpoint `first` on.
    fn churn(&mut self, first: u32) -> usize {
        self.follow();
        work::of(|| {
            for (n, is_attached) in (first..first + 20).flat_map(|n| [(n, true), (n, false)]) {
                self.receive(n..n + 1, is_attached);
                let plan = self.control.plan.load();
                assert_eq!(plan.network(self.network.vni).unwrap().mac_of(address(n)).is_some(), is_attached);
                self.follow();
            }
        })
    }
}

/// Attaches this host's container number `n`, counted from 1.
fn attach(host: &mut NodeState, network: &Id, n: u8) {
    let place = json!({"sandbox": {"pid": n}, "namespace": {"dev": 1, "ino": n}, "ifname": "a", "kind": "fast"});
    let (new, place) = (NewEndpoint::default(), serde_json::from_value(place).unwrap());
    let mut id = Id([3; 32]);
    id.0[0] = n;

    let own = host.attach(START, network, &new, &id, &place, CREATED).unwrap();
    host.complete_attach(START, own.clone(), Default::default(), |_| {}).unwrap();
    host.tables.bind(&own.id, PortId(PortId::FIRST.0 + u32::from(n) - 1));
}

fn endpoint(n: u32, ip: IpAddr) -> EndpointBody {
    EndpointBody {
        name: format!("Box{n}"),
        mac: Mac::for_ip(ip),
        addresses: vec![ip],
        aliases: Vec::new(),
        created: String::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
    }
}

fn address(n: u32) -> IpAddr {
    Ipv4Addr::from_bits(0x0a01_0100 + n).into()
}

#[test]
#[ignore = "slow: the gate runs it"]
fn an_attach_costs_another_host_the_same_in_a_large_network() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let mut watcher = Watcher::start();
    watcher.receive(0..100, true);
    let small = watcher.churn(20_000);
    watcher.receive(100..10_000, true);
    assert_eq!(watcher.control.lock().node.tables.endpoints().count(), 10_001);
    let large = watcher.churn(30_000);
    println!("records for a change: {} among 100 endpoints, {} among 10,000", small / 40, large / 40);
    assert!(small > 0 && large <= 2 * small, "{small} records among 100 endpoints, {large} among 10,000");
}

#[tokio::test]
async fn a_change_on_an_unused_network_costs_the_same_with_ten_times_the_containers() {
    let mut watcher = Watcher::start();
    let blue = watcher.add_network("blue", 2);
    let red = watcher.network.id;

    let [few, many] = [2..=10, 11..=100].map(|numbers| {
        watcher.control.change_nowait(|state| numbers.for_each(|n| attach(&mut state.node, &red, n)));
        watcher.follow();
        let backend = EndpointBody { service: Some(MEMBERSHIP), ..endpoint(1, [10, 2, 0, 9].into()) };
        work::of(|| {
            for body in [Some(backend), None] {
                watcher.receive_on(blue, [(1, body)]);
                assert_eq!(watcher.control.observer.snapshot_names(), None);
            }
        })
    });

    assert!(few > 0 && many <= 2 * few, "{few} records with 10 containers, {many} with 100");
}

#[tokio::test]
async fn a_new_name_on_an_unused_network_is_not_forwarded_upstream() {
    let mut watcher = Watcher::start();
    let [blue, green] = [("blue", 2), ("green", 3)].map(|(name, number)| watcher.add_network(name, number));
    watcher.control.change_nowait(|state| attach(&mut state.node, &green, 2));
    let is_forwarded = |watcher: &Watcher| {
        let client = DnsClient::Sandbox(NamespaceId { dev: 1, ino: 2 });
        let query = stub::query(1, "box1.blue", RecordType::A).unwrap();
        matches!(watcher.control.dns.service.decide(&client, DnsTransport::Tcp, &query), DnsVerdict::Forward(_))
    };
    assert!(is_forwarded(&watcher));

    watcher.receive_on(blue, [(1, Some(endpoint(1, [10, 2, 0, 9].into())))]);

    assert!(!is_forwarded(&watcher));
}

#[tokio::test]
async fn a_port_on_an_unused_network_reaches_the_plan_and_so_do_its_clients_on_another() {
    let mut watcher = Watcher::start();
    let [blue, green] = [("blue", 2), ("green", 3)].map(|(name, number)| watcher.add_network(name, number));
    let [server, client] = [[10, 2, 0, 9], [10, 3, 0, 9]].map(IpAddr::from);
    let published = serde_json::from_value(json!([{"published": 8080, "target": 80}])).unwrap();

    watcher.receive_on(blue, [(1, Some(EndpointBody { published, default_route: true, ..endpoint(1, server) }))]);
    assert!(watcher.control.plan.load().is_hairpin_client(server, PEER_VTEP));

    for is_attached in [true, false] {
        watcher.receive_on(green, [(2, is_attached.then(|| endpoint(2, client)))]);
        assert_eq!(watcher.control.plan.load().is_hairpin_client(client, PEER_VTEP), is_attached);
    }
}
