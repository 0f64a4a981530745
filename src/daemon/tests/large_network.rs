//! Counts the records that a daemon visits or copies for another host's attach.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use serde_json::json;
use vxmesh_controlplane::cluster::entry::{EndpointBody, EntryBody, EntryKey, EntryVersion, NodeBody};
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::IdentityOrigin;
use vxmesh_controlplane::tables::{Id, NetworkRecord, NewEndpoint, NewNetwork, ServiceCreate, ServiceMembership};
use vxmesh_datapath::core::collections::work;
use vxmesh_datapath::core::plan::{BackendHealth, PortId};
use vxmesh_datapath::wire::mac::Mac;

use super::options;
use crate::daemon::shared::state::{ClusterRuntime, StoredIdentity};
use crate::daemon::status::problem_scan;
use crate::daemon::{Control, lifecycle};
use crate::host::storage::store::Store;

const CREATED: SystemTime = SystemTime::UNIX_EPOCH;
const SERVICE: Id = Id([5; 32]);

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
            // Members count as up until some seconds after the start, which is here a day ahead.
            let (own, now) = (state.node.machine.own().clone(), Duration::from_secs(86_400));
            let identity = StoredIdentity::new().unwrap();
            let cluster = ClusterRuntime::start(identity, IdentityOrigin::Made, Vec::new(), own.clone(), now);
            state.replace_cluster(cluster.unwrap());
            let (host, vtep) = (&mut state.node, IpAddr::from([127, 0, 0, 2]));
            let node = NodeBody { name: "n2".into(), vtep, control: (vtep, 7946).into(), ..own };
            host.machine.admit(now, peer.id(), RpcRequest::to_join(&peer, &node));
            let new =
                json!({"name": "red", "subnets": ["10.1.0.0/16"], "internal": true, "options": {"encrypted": ""}});
            let new: NewNetwork = serde_json::from_value(new).unwrap();
            let network = host.create_network(now, &new, [1; 32], CREATED, &[]).unwrap();
            let shop = ServiceCreate { name: "shop".into(), ..ServiceCreate::default() };
            host.create_service(now, &shop.record(SERVICE, String::new(), vec![network.id])).unwrap();
            host.update_tables(now);
            let place =
                json!({"sandbox": {"pid": 1}, "namespace": {"dev": 1, "ino": 1}, "ifname": "a", "kind": "fast"});
            let (new, place) = (NewEndpoint::default(), serde_json::from_value(place).unwrap());
            let own = host.attach(now, &network.id, &new, &Id([3; 32]), &place, CREATED).unwrap();
            host.complete_attach(now, own.clone(), Default::default(), |_| {}).unwrap();
            host.tables.bind(&own.id, PortId::FIRST);
            network
        });
        Watcher { control, peer, network, version: 100, _dir: dir }
    }

    /// Receives the entries of endpoints, by number. Each tenth of the first hundred, and of the last, is a backend.
    fn receive(&mut self, numbers: std::ops::Range<u32>, is_attached: bool) {
        let entries = numbers.map(|n| {
            let is_backend = n % 10 == 0 && !(100..20_000).contains(&n);
            let membership = ServiceMembership { service: SERVICE, weight: 1, standing: BackendHealth::Ready };
            let body = EndpointBody {
                name: format!("Box{n}"),
                mac: Mac::for_ip(address(n)),
                addresses: vec![address(n)],
                aliases: Vec::new(),
                created: String::new(),
                service: is_backend.then_some(membership),
                default_route: false,
                container: None,
                published: Vec::new(),
            };
            let id = Id(std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
            let key = EntryKey::Endpoint(self.peer.id(), self.network.id, id);
            self.version += 1;
            self.peer.sign_entry(key, EntryVersion(self.version), is_attached.then_some(EntryBody::Endpoint(body)))
        });
        let request = RpcRequest::Exchange { entries: entries.collect(), want: Vec::new() };
        self.control.change_nowait(|state| state.node.machine.request(self.control.now(), self.peer.id(), request));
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
