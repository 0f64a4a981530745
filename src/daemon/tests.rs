//! The API through its socket, with the real data plane on loopback. Nothing
//! here needs root: no interface is made.

mod descriptions;
mod jobs;
mod large_network;
mod swarms;

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::UNIX_EPOCH;

use nix::sys::stat::{self, SFlag, mknod};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::RpcResponse;
use vxmesh_controlplane::node::{NamespaceId, Sandbox, TapKind};
use vxmesh_controlplane::tables::{Id, NetworkRecord, NewEndpoint, ServiceRecord};
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::wire::vxlan::Vni;
use vxmesh_datapath::workers::DataplaneEvent;

use super::Control;
use super::server::ApiSocket;
use crate::host::config::{DaemonOptions, DaemonSettings};
use crate::host::error::Error;
use crate::host::storage::store::Store;

/// A daemon without signals.
struct Daemon {
    socket: PathBuf,
    end: oneshot::Sender<()>,
    serving: JoinHandle<Result<(), Error>>,
}

/// Returns a free port that nobody else takes: one below the ports that the kernel gives out and
/// those that the data plane sends from. Each port is returned once only.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    loop {
        let first = 10_000 + (std::process::id() % 10_000) as u16;
        let port = first + NEXT.fetch_add(1, Ordering::Relaxed) % 10_000;
        if UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

fn options(dir: &Path) -> DaemonOptions {
    let settings = DaemonSettings {
        data_dir: Some(dir.join("data")),
        socket: Some(dir.join("run/s")),
        name: Some("n1".into()),
        advertise: Some("127.0.0.1".into()),
        data_port: Some(free_port()),
        ..DaemonSettings::default()
    };
    settings.resolve().unwrap()
}

/// A daemon without its tasks and its API.
pub(crate) fn control(dir: &Path) -> (Arc<Control>, Receiver<DataplaneEvent>) {
    let options = options(dir);
    // The networks' resolv.conf files go beside the API's socket.
    std::fs::create_dir_all(options.socket.parent().unwrap()).unwrap();
    let store = Store::open(&options.data_dir).unwrap();
    let (control, events) = super::lifecycle::build_control(options, store, None).unwrap();
    (Arc::new(control), events)
}

/// Adds an engine's endpoint without an interface. Unless it `is_moved`, the daemon has not seen it arrive in its
/// container. Blocks.
pub(crate) fn add_engine_endpoint(control: &Control, network: &Id, id: Id, is_moved: bool) {
    let attachment = json!({
        "sandbox": Sandbox::Netns(control.data_dir().join(id.short()).display().to_string()),
        "namespace": if is_moved { NamespaceId { dev: 4, ino: 1 } } else { control.own.id() },
        "ifname": id.short(), "kind": TapKind::Fast, "engine": true,
    });
    let attachment = serde_json::from_value(attachment).unwrap();
    let new = NewEndpoint { default_name: Some(id.short()), ..NewEndpoint::default() };

    let endpoint = control.decide(|node, now| node.attach(now, network, &new, &id, &attachment, UNIX_EPOCH)).unwrap();
    control
        .change(|state| Ok(state.node.complete_attach(control.now(), endpoint, Default::default(), |_| {})?))
        .unwrap();
}

impl Daemon {
    fn start(dir: &Path) -> Daemon {
        let options = options(dir);
        let store = Store::open(&options.data_dir).unwrap();
        let bound = ApiSocket::bind(&options.socket).unwrap();
        let socket = options.socket.clone();
        let (control, _) = super::lifecycle::build_control(options, store, None).unwrap();
        let (end, ended) = oneshot::channel();
        let serving = tokio::spawn(bound.serve(Arc::new(control), async {
            let _ = ended.await;
        }));
        Daemon { socket, end, serving }
    }

    async fn end(self) {
        self.end.send(()).unwrap();
        self.serving.await.unwrap().unwrap();
        assert!(!self.socket.exists(), "the socket's file is removed");
    }

    /// Status and body; `null` for none.
    async fn call(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        let mut stream = UnixStream::connect(&self.socket).await.unwrap();
        let request = format!(
            "{method} /v1{path} HTTP/1.1\r\nhost: vxmesh\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        // The server may answer, and close, before it has read a large body.
        let _ = stream.write_all(request.as_bytes()).await;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, if body.is_empty() { Value::Null } else { serde_json::from_str(body).unwrap() })
    }

    async fn refused(&self, method: &str, path: &str, body: &str, status: u16, part: &str) {
        let (got, body) = self.call(method, path, body).await;
        let message = body["message"].as_str().unwrap();
        assert_eq!(got, status, "{method} {path}: {message}");
        assert!(message.contains(part), "{message:?} does not say {part:?}");
    }
}

#[tokio::test]
async fn networks_and_what_is_on_them_outlive_the_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let body = json!({"name": "web", "subnets": ["172.31.255.0/24"], "mtu": 1300}).to_string();
    let (status, made) = daemon.call("POST", "/networks", &body).await;
    assert_eq!((status, &made["VNI"]), (201, &json!(4096)));
    let spare = daemon.call("POST", "/networks", r#"{"name": "spare"}"#).await.1;
    assert_eq!(spare["VNI"], 4097);
    assert_eq!(daemon.call("PUT", "/networks/web/vteps/192.0.2.9", "").await.0, 204);
    daemon.end().await;

    let daemon = Daemon::start(dir.path());
    assert_eq!(daemon.call("GET", "/networks/spare", "").await.1["Id"], spare["Id"]);
    let pruned = daemon.call("POST", "/networks/prune", "").await;
    assert_eq!(pruned, (200, json!({"networks": ["spare"]})), "web has a foreign VTEP");
    let web = daemon.call("GET", "/networks/web", "").await.1;
    assert_eq!((&web["Id"], &web["MTU"]), (&made["Id"], &json!(1300)));
    assert_eq!(daemon.call("GET", "/networks/web/vteps", "").await.1, json!(["192.0.2.9"]));
    assert_eq!(daemon.call("DELETE", "/networks/web", "").await.0, 204);
    daemon.end().await;

    let daemon = Daemon::start(dir.path());
    assert_eq!(daemon.call("GET", "/networks", "").await.1, json!([]));
    assert_eq!(daemon.call("GET", "/status", "").await.1["networks"], 0);
    daemon.end().await;
}

#[tokio::test]
async fn each_error_has_a_code() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    assert_eq!(daemon.call("POST", "/networks", r#"{"name": "web"}"#).await.0, 201);

    for (method, path, body, status, code) in [
        ("POST", "/networks", r#"{"name": "a b"}"#, 400, "invalid"),
        ("POST", "/networks", "{", 400, "invalid"),
        ("POST", "/networks", r#"{"name": "web"}"#, 409, "conflict"),
        ("GET", "/networks/db", "", 404, "not_found"),
        ("GET", "/bridges", "", 404, "unknown_request"),
        ("PUT", "/status", "", 405, "unknown_request"),
        ("POST", "/networks", r#"{"name": "db", "colour": 1}"#, 400, "unknown_request"),
        ("GET", "/endpoints?colour=1", "", 400, "unknown_request"),
    ] {
        let answer = daemon.call(method, path, body).await;
        assert_eq!((answer.0, answer.1["code"].as_str()), (status, Some(code)), "{method} {path}: {answer:?}");
    }
    daemon.end().await;
}

/// Other hosts refuse entries that are too long. This host would refuse them at its next start.
#[tokio::test]
async fn what_is_too_long_to_be_kept_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let labelled = |name, length| json!({"name": name, "labels": {"a": "x".repeat(length)}});
    let long = labelled("long", 20_000).to_string();
    daemon.refused("POST", "/networks", &long, 400, "fewer or shorter labels").await;
    let short = labelled("short", 15_000).to_string();
    assert_eq!(daemon.call("POST", "/networks", &short).await.0, 201);
    let aliases: Vec<String> = (0..400).map(|n| format!("{n:063}")).collect();
    let service = json!({"name": "web", "networks": ["short"], "aliases": aliases}).to_string();
    assert_eq!(daemon.call("POST", "/services", &service).await.0, 400);
    daemon.end().await;

    let daemon = Daemon::start(dir.path());
    let networks = daemon.call("GET", "/networks", "").await.1;
    assert_eq!(networks.as_array().unwrap().len(), 1, "{networks}");
    assert_eq!(daemon.call("GET", "/services", "").await.1, json!([]));
    daemon.end().await;
}

#[tokio::test]
async fn a_host_alone_allocates_from_all_there_is() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let pools = json!({"default_addr_pool": ["172.31.0.0/16"], "default_addr_pool_mask_length": 20});
    let (status, _) = daemon.call("POST", "/cluster/init", &pools.to_string()).await;
    assert_eq!(status, 200);
    let create = async |body: Value| daemon.call("POST", "/networks", &body.to_string()).await.1;
    let subnet = |network: &Value| network["IPAM"]["Config"][0]["Subnet"].clone();
    let taken = create(json!({"name": "a", "subnets": ["172.31.16.0/21"], "vni": 4097})).await;
    assert_eq!(taken["VNI"], 4097);
    let first = create(json!({"name": "b"})).await;
    assert_eq!((&first["VNI"], subnet(&first)), (&json!(4096), json!("172.31.0.0/20")));
    let second = create(json!({"name": "c"})).await;
    assert_eq!((&second["VNI"], subnet(&second)), (&json!(4098), json!("172.31.32.0/20")));
    let same = r#"{"name": "d", "vni": 4096}"#;
    daemon.refused("POST", "/networks", same, 409, "VNI 4096 is taken by network b").await;
    let same = r#"{"name": "d", "subnets": ["172.31.32.0/24"]}"#;
    daemon.refused("POST", "/networks", same, 409, "overlaps 172.31.32.0/20").await;
    assert_eq!(daemon.call("DELETE", "/networks/b", "").await.0, 204);
    let again = create(json!({"name": "d"})).await;
    assert_eq!((&again["VNI"], subnet(&again)), (&json!(4096), json!("172.31.0.0/20")));
    daemon.end().await;
}

#[tokio::test]
async fn the_underlay_profile_is_written_with_the_nodes_entry_and_needs_no_job() {
    let dir = tempfile::tempdir().unwrap();
    let trusted_underlay = vec!["192.0.2.0/24".parse().unwrap()];
    let options = DaemonOptions { trusted_underlay: trusted_underlay.clone(), ..options(dir.path()) };
    let store = Store::open(&options.data_dir).unwrap();

    let (control, _) = super::lifecycle::build_control(options, store, None).unwrap();

    let machine = &control.lock().node.machine;
    assert_eq!(machine.underlay_profile_of(&machine.me()).trusted, trusted_underlay);
}

#[tokio::test]
async fn a_new_key_is_named_before_it_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let (status, cluster) = daemon.call("POST", "/cluster/key/rotate", "").await;
    assert_eq!((status, &cluster["key"], &cluster["next_key"]), (200, &json!(1), &json!(2)));
    daemon.end().await;
}

#[tokio::test]
async fn encrypted_networks_are_so_for_good_and_say_so() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let encrypted = json!({"name": "red", "options": {"encrypted": ""}, "mtu": 1300});
    let red = daemon.call("POST", "/networks", &encrypted.to_string()).await.1;
    assert_eq!(red["Options"], json!({"encrypted": ""}), "as given");
    assert!(red["Id"].as_str().unwrap().ends_with("5ea1"));
    let plain = json!({"name": "web", "options": {"encrypted": "false"}}).to_string();
    let web = daemon.call("POST", "/networks", &plain).await.1;
    assert!(!web["Id"].as_str().unwrap().ends_with("5ea1"));
    let foreign = "/networks/red/vteps/192.0.2.9";
    daemon.refused("PUT", foreign, "", 409, "network red is encrypted").await;
    daemon.end().await;

    let daemon = Daemon::start(dir.path());
    let status = daemon.call("GET", "/status", "").await.1;
    let shown = json!([{
        "name": "red", "id": red["Id"], "sealed": 0, "opened": 0, "clear_refused": 0,
        "clear_sent": 0, "clear_accepted": 0, "unreachable": [],
    }]);
    assert_eq!(status["encrypted"]["networks"], shown);
    assert_eq!(status["encrypted"]["sessions"], json!([]));
    let ciphers = status["encrypted"]["ciphers"].as_array().unwrap();
    assert!(ciphers.iter().any(|c| c["name"] == "ChaCha20-Poly1305"), "{ciphers:?}");
    assert_eq!(daemon.call("GET", "/nodes/n1", "").await.1["seal"], Value::Null);
    daemon.end().await;
}

#[tokio::test]
async fn bad_requests_get_a_sentence_and_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    daemon.call("POST", "/networks", r#"{"name": "web", "subnets": ["172.31.255.0/24"]}"#).await;
    let large = " ".repeat(5 << 20);
    for (method, path, body, status, part) in [
        ("POST", "/networks", "{", 400, "not valid JSON"),
        ("POST", "/networks", r#"{"name": "x", "foo": 1}"#, 400, "unknown field `foo`"),
        ("POST", "/networks", r#"{"name": 5}"#, 400, "invalid type"),
        ("POST", "/networks", r#"{"name": "x", "vni": 16777216}"#, 400, "24 bits"),
        ("POST", "/networks", &large, 413, "too large"),
        ("POST", "/networks", r#"{"name": "web"}"#, 409, "already exists"),
        ("PUT", "/networks/web/vteps/x", "", 400, "not a valid address"),
        ("PUT", "/networks/web/vteps/127.0.0.1", "", 400, "own VTEP"),
        ("DELETE", "/networks/web/vteps/192.0.2.9", "", 404, "no foreign VTEP"),
        ("GET", "/networks/none", "", 404, "there is no network \"none\""),
        ("GET", "/endpoints?net=web", "", 400, "unknown field `net`"),
        ("GET", "/nothing", "", 404, "nothing at /v1/nothing"),
        ("PATCH", "/networks", "", 405, "does not support PATCH"),
        ("GET", "/networks/%ff", "", 400, "cannot parse the request path"),
    ] {
        daemon.refused(method, path, body, status, part).await;
    }
    let attach = |sandbox: Value| json!({"network": "web", "sandbox": sandbox, "ifname": "eth0"}).to_string();
    let own = json!({"pid": std::process::id()});
    for (body, status, part) in [
        (attach(json!({"netns": "vxmesh-none"})), 404, "/run/netns/vxmesh-none"),
        (attach(json!({"netns": "../x"})), 400, "not a valid namespace name"),
        (attach(json!({"netns": "/etc/passwd"})), 400, "is not a network namespace"),
        (attach(own), 400, "daemon's own network namespace"),
        (attach(json!({"tap": "vm0"})), 400, "given two names"),
        (attach(json!({"tap": "eth0", "pid": 1})), 400, "no"),
    ] {
        daemon.refused("POST", "/endpoints", &body, status, part).await;
    }
    let status = daemon.call("GET", "/status", "").await.1;
    assert_eq!((&status["networks"], &status["endpoints"]), (&json!(1), &json!(0)));
    daemon.end().await;
}

#[tokio::test]
async fn the_socket_is_for_its_group_and_for_one_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/s");
    let first = ApiSocket::bind(&path).unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
    let message = ApiSocket::bind(&path).unwrap_err().to_string();
    assert!(message.contains("is already listening on"), "{message}");
    drop(first);
    assert!(!path.exists());

    mknod(&path, SFlag::S_IFSOCK, stat::Mode::S_IRWXU, 0).unwrap();
    assert!(path.exists(), "left by a daemon that was killed");
    drop(ApiSocket::bind(&path).unwrap());

    std::fs::write(&path, "").unwrap();
    let message = ApiSocket::bind(&path).unwrap_err().to_string();
    assert!(message.contains("cannot listen"), "{message}");
    assert!(path.exists(), "a file that is no socket is not ours to remove");
}

#[tokio::test]
async fn only_the_host_that_holds_an_endpoint_drains_it() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let store = Store::open(&options.data_dir).unwrap();
    let (control, _) = super::lifecycle::build_control(options, store, None).unwrap();
    let [holder, other] = [NodeId([1; 32]), NodeId([2; 32])];
    control.lock().node.remote_nodes.insert(Id([7; 32]), holder);
    for reset in [false, true] {
        assert_eq!(control.drains.answer(holder, Id([7; 32]), reset).await, RpcResponse::Flows(0));
        let refused = control.drains.answer(other, Id([7; 32]), reset).await;
        assert!(matches!(refused, RpcResponse::Refused(_)), "{refused:?}");
        assert_eq!(control.drains.answer(other, Id([8; 32]), reset).await, RpcResponse::Flows(0), "unknown");
    }
}

/// Two services name one virtual IP. Each says which of them has it.
#[tokio::test]
async fn services_that_name_one_address_say_which_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let store = Store::open(&options.data_dir).unwrap();
    let (control, _) = super::lifecycle::build_control(options, store, None).unwrap();
    let (net, gateway) = ("10.1.0.0/24".parse().unwrap(), "10.1.0.1".parse().unwrap());
    let web = NetworkRecord {
        id: Id([1; 32]),
        name: "web".into(),
        created: String::new(),
        vni: Vni::new(4096).unwrap(),
        mtu: None,
        pools: vec![IpamPool { net, gateway, range: None }],
        allocator: Default::default(),
        internal: false,
        options: Default::default(),
        labels: Default::default(),
    };
    let shop = ServiceRecord {
        id: Id([3; 32]),
        name: "shop".into(),
        created: "2026-01-01T00:00:00Z".into(),
        mode: Default::default(),
        scheduler: Default::default(),
        affinity: None,
        health: None,
        drain: 10,
        aliases: Vec::new(),
        published: Vec::new(),
        networks: vec![web.id],
        weights: Default::default(),
        prefer_local: false,
        engine: Default::default(),
    };
    let created = "2026-01-02T00:00:00Z".to_owned();
    let cart = ServiceRecord { id: Id([2; 32]), name: "cart".into(), created, ..shop.clone() };
    {
        let tables = &mut control.lock().node.tables;
        for service in [cart, shop] {
            tables.put_vips(&service.id, &web.id, ["10.1.0.9".parse().unwrap()].into());
            tables.put_service(service);
        }
        tables.put_network(web);
    }
    let shown = control.services();
    let said = |name: &str, words: &str| {
        let warnings = &shown.iter().find(|s| s.name == name).unwrap().warnings;
        assert!(warnings.iter().any(|w| w.contains(words)), "{name}: {warnings:?}");
    };
    said("shop", "virtual IP 10.1.0.9 of service shop on network web is also claimed by service cart, which has it");
    said("cart", "is also claimed by service shop, which does not have it");
}
