//! The replacement for Swarm's `ingress` network, for services that publish ports but are on no vxmesh network.
//!
//! Docker puts each service with published ports on its network `ingress`, and does not show that with the service. The
//! proxy does the same with a vxmesh network, unless the service is on one already.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use vxmesh_controlplane::tables::{ENCRYPTED_INGRESS_NETWORK, INGRESS_NETWORK};

use super::dockerd::DockerdUpstream;
use super::error::ProxyError;
use super::fields::{at, remove_label, set_label};
use super::networks;
use crate::engine::docker::ids::SWARM_DRIVER;

/// The label of a service that the proxy has put on the network. Its value is the network's id.
pub(super) const INGRESS_LABEL: &str = "vxmesh.ingress";

/// From API 1.44 on, dockerd may ignore the `Networks` beside a service's template.
const FIRST_MINOR_WITHOUT_OLD_NETWORKS: u32 = 44;

/// Swarm allocates a network within milliseconds, unless it has no leader or no free subnet.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(10);
const ALLOCATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How clients from outside reach a service.
#[derive(Debug, PartialEq, Eq)]
enum IngressReachability {
    /// Through a vxmesh network.
    Open,
    /// Not at all: the service has no network, or only some that no client can come through.
    Missing,
    /// Replies leave through a network that each host has for itself, such as `bridge`. Only Docker's own ports work
    /// with it.
    OfDocker,
}

/// Puts a service on the network, if clients from outside cannot reach the service otherwise.
/// Returns whether vxmesh can open the service's ports.
pub(super) async fn join(dockerd: &DockerdUpstream, version: &str, spec: &mut Value) -> Result<bool, ProxyError> {
    move_networks_into_template(version, spec);
    let known = read_allocated_networks(dockerd, version, spec, Instant::now() + ALLOCATION_TIMEOUT).await?;
    let known = known.as_array().map_or(&[][..], Vec::as_slice);
    match reachability(spec, known) {
        IngressReachability::Open => return Ok(true),
        IngressReachability::OfDocker => return Ok(false),
        IngressReachability::Missing => {}
    }
    let wanted = stand_in(known);
    let id = match known.iter().find(|network| network["Name"] == wanted["Name"]) {
        Some(network) => network["Id"].clone(),
        None => create(dockerd, version, wanted).await?,
    };
    add(spec, &id);
    Ok(true)
}

/// Whether a service has networks, and none of them is vxmesh's. Fails for a network that services cannot use.
pub(super) async fn has_only_foreign_networks(
    dockerd: &DockerdUpstream,
    version: &str,
    spec: &Value,
) -> Result<bool, ProxyError> {
    if !has_items(spec, list(spec)) {
        return Ok(false);
    }

    let known = read_allocated_networks(dockerd, version, spec, Instant::now() + ALLOCATION_TIMEOUT).await?;
    let own = networks_of(spec, known.as_array().map_or(&[][..], Vec::as_slice));
    own.iter().flatten().try_for_each(|network| networks::check_takes_services(network))?;
    Ok(own.iter().flatten().all(|network| network["Driver"] != SWARM_DRIVER))
}

/// Lists the networks, once Swarm has allocated the service's own and `ingress`.
///
/// Until then, dockerd shows a network without its driver and options. `docker stack deploy` creates a service right
/// after its network, which would then seem to be none of vxmesh's. A guess could put a service of an encrypted network
/// on a plain one, so the service is refused at the `deadline`.
async fn read_allocated_networks(
    dockerd: &DockerdUpstream,
    version: &str,
    spec: &Value,
    deadline: Instant,
) -> Result<Value, ProxyError> {
    loop {
        let listed = dockerd.read(version, "/networks").await?;
        let known = listed.as_array().map_or(&[][..], Vec::as_slice);

        let own = networks_of(spec, known).into_iter().flatten();
        let ingress = known.iter().filter(|network| network["Ingress"] == true);
        let Some(pending) = own.chain(ingress).find(|network| network["Driver"] == "") else {
            return Ok(listed);
        };
        if Instant::now() >= deadline {
            return Err(not_allocated(pending));
        }

        sleep(ALLOCATION_POLL_INTERVAL).await;
    }
}

fn not_allocated(network: &Value) -> ProxyError {
    let name = network["Name"].as_str().unwrap_or_default();
    let message =
        format!("Swarm has not allocated network {name}: check that the swarm has a leader and a free subnet");
    ProxyError(StatusCode::SERVICE_UNAVAILABLE, message)
}

/// The network that stands in for Docker's `ingress`. It is encrypted if Docker's is.
fn stand_in(known: &[Value]) -> Value {
    // Docker does not look at the option's value.
    let is_encrypted =
        known.iter().any(|network| network["Ingress"] == true && network["Options"].get("encrypted").is_some());
    let (name, options) = match is_encrypted {
        true => (ENCRYPTED_INGRESS_NETWORK, json!({ "encrypted": "" })),
        false => (INGRESS_NETWORK, json!({})),
    };
    json!({ "Name": name, "Driver": "overlay", "CheckDuplicate": true, "Options": options })
}

async fn create(dockerd: &DockerdUpstream, version: &str, mut network: Value) -> Result<Value, ProxyError> {
    networks::replace_overlay_driver(&mut network);
    match dockerd.post(version, "/networks/create", &network).await {
        // Another manager was faster.
        Err(ProxyError(StatusCode::CONFLICT, _)) => {
            let name = network["Name"].as_str().unwrap_or_default();
            Ok(dockerd.read(version, &format!("/networks/{name}")).await?["Id"].take())
        }
        made => Ok(made?["Id"].take()),
    }
}

fn reachability(spec: &Value, known: &[Value]) -> IngressReachability {
    let networks = networks_of(spec, known);
    if networks.iter().flatten().any(|network| network["Driver"] == SWARM_DRIVER && network["Internal"] != true) {
        return IngressReachability::Open;
    }

    // Swarm has ids of its own for the hosts' networks, which no list has.
    let are_of_swarm = networks.iter().all(|network| network.is_some_and(|network| network["Scope"] == "swarm"));
    if are_of_swarm { IngressReachability::Missing } else { IngressReachability::OfDocker }
}

/// The networks that a specification names. `None` for one that is not `known`.
fn networks_of<'a>(spec: &Value, known: &'a [Value]) -> Vec<Option<&'a Value>> {
    let attachments = spec.pointer(list(spec)).and_then(Value::as_array).into_iter().flatten();
    attachments.map(|attachment| find_network(known, attachment["Target"].as_str()?)).collect()
}

/// Docker takes a name, an id, or an id's prefix.
fn find_network<'a>(known: &'a [Value], target: &str) -> Option<&'a Value> {
    // The name `db` may also be the start of another network's id.
    let named = known.iter().find(|network| network["Name"] == target);
    named.or_else(|| known.iter().find(|network| network["Id"].as_str().is_some_and(|id| id.starts_with(target))))
}

/// Where a specification has its networks. Older clients write them beside the template.
fn list(spec: &Value) -> &'static str {
    let is_of_old_client = has_items(spec, "/Networks") && !has_items(spec, "/TaskTemplate/Networks");
    if is_of_old_client { "/Networks" } else { "/TaskTemplate/Networks" }
}

/// Puts the networks where dockerd reads them in this version of its API. The service would otherwise show its ports,
/// and have no network for them. A call without a version gets dockerd's latest.
fn move_networks_into_template(version: &str, spec: &mut Value) {
    let minor = version.strip_prefix("/v1.").and_then(|minor| minor.parse::<u32>().ok());
    if list(spec) != "/Networks" || minor.is_some_and(|minor| minor < FIRST_MINOR_WITHOUT_OLD_NETWORKS) {
        return;
    }
    let networks = spec["Networks"].take();
    if let Some(place) = at(spec, &["TaskTemplate", "Networks"]) {
        *place = networks;
    }
}

fn has_items(spec: &Value, pointer: &str) -> bool {
    spec.pointer(pointer).and_then(Value::as_array).is_some_and(|list| !list.is_empty())
}

fn add(spec: &mut Value, id: &Value) {
    let path: Vec<&str> = list(spec).split('/').skip(1).collect();
    match at(spec, &path) {
        Some(Value::Array(networks)) => networks.push(json!({ "Target": id })),
        Some(networks @ Value::Null) => *networks = json!([{ "Target": id }]),
        _ => return,
    }
    set_label(spec, INGRESS_LABEL, id.clone());
}

/// Takes the network out of a specification that is shown.
pub(super) fn hide(spec: &mut Value) {
    let Some(id) = remove_label(spec, INGRESS_LABEL) else { return };
    for place in ["", "/TaskTemplate"] {
        let Some(Value::Object(fields)) = spec.pointer_mut(place) else { continue };
        let Some(Value::Array(networks)) = fields.get_mut("Networks") else { continue };
        networks.retain(|attachment| attachment["Target"] != id);
        if networks.is_empty() {
            fields.remove("Networks");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Answers one request with each of `answers`.
    fn serve(listener: &UnixListener, answers: &[Value]) {
        for answer in answers {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());

            let body = answer.to_string();
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    }

    /// Returns the networks of a service on `own`, if dockerd lists `pending` first and `allocated` afterwards.
    async fn networks_after_join(own: &Value, pending: Value, allocated: Value) -> Value {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let plain = json!({"Name": INGRESS_NETWORK, "Id": "plain"});
        let encrypted = json!({"Name": ENCRYPTED_INGRESS_NETWORK, "Id": "encrypted"});
        let answers = [pending, allocated].map(|network| json!([network, plain, encrypted]));
        std::thread::spawn(move || serve(&listener, &answers));

        let mut spec = json!({"TaskTemplate": {"Networks": own}});
        let joined = join(&DockerdUpstream::new(socket), "/v1.41", &mut spec).await;
        assert!(matches!(joined, Ok(true)));
        spec["TaskTemplate"]["Networks"].take()
    }

    #[tokio::test]
    async fn a_network_that_swarm_has_not_allocated_yet_is_awaited() {
        let own = json!([{"Target": "shop"}]);
        let pending = json!({"Name": "shop", "Scope": "swarm", "Driver": ""});
        let allocated = json!({"Name": "shop", "Scope": "swarm", "Driver": SWARM_DRIVER});
        assert_eq!(networks_after_join(&own, pending, allocated).await, own);

        let pending = json!({"Ingress": true, "Driver": "", "Options": null});
        let allocated = json!({"Ingress": true, "Driver": "overlay", "Options": {"encrypted": ""}});
        assert_eq!(networks_after_join(&json!([]), pending, allocated).await, json!([{"Target": "encrypted"}]));
    }

    #[tokio::test]
    async fn a_service_is_refused_if_its_network_is_never_allocated() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let pending = json!([{"Name": "shop", "Scope": "swarm", "Driver": ""}]);
        std::thread::spawn(move || serve(&listener, &[pending]));

        let spec = json!({"TaskTemplate": {"Networks": [{"Target": "shop"}]}});
        let refused = read_allocated_networks(&DockerdUpstream::new(socket), "/v1.41", &spec, Instant::now()).await;

        let ProxyError(status, message) = refused.unwrap_err();
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(message.starts_with("Swarm has not allocated network shop"), "{message}");
    }

    #[test]
    fn clients_come_through_networks_of_vxmesh_that_are_not_internal() {
        let network = |name: &str, id: &str, driver: &str, internal: bool, scope: &str| {
            json!({
                "Name": name, "Id": id, "Driver": driver, "Internal": internal, "Scope": scope,
            })
        };
        let known = [
            network("my-net", "abc123", SWARM_DRIVER, false, "swarm"),
            network("inner", "def456", SWARM_DRIVER, true, "swarm"),
            network("stock", "ghi789", "overlay", false, "swarm"),
            network("bridge", "0123", "bridge", false, "local"),
        ];
        for (targets, expected) in [
            (&["my-net"][..], IngressReachability::Open),
            (&["inner", "abc123"], IngressReachability::Open),
            (&["abc"], IngressReachability::Open),
            (&[], IngressReachability::Missing),
            (&["inner"], IngressReachability::Missing),
            (&["stock", "def456"], IngressReachability::Missing),
            (&["bridge"], IngressReachability::OfDocker),
            (&["inner", "id-of-the-host"], IngressReachability::OfDocker),
        ] {
            let networks: Vec<Value> = targets.iter().map(|t| json!({ "Target": t })).collect();
            let spec = json!({"TaskTemplate": {"Networks": networks.clone()}});
            assert_eq!(reachability(&spec, &known), expected, "{targets:?}");
            let old = json!({"Networks": networks, "TaskTemplate": {"Networks": null}});
            assert_eq!(reachability(&old, &known), expected, "{targets:?} of an older client");
        }
        assert_eq!(reachability(&json!({"Name": "web"}), &known), IngressReachability::Missing);
    }

    #[test]
    fn the_client_does_not_see_the_network() {
        let inner = json!([{"Target": "def456"}]);
        for spec in [
            json!({"Name": "web", "Labels": {}, "TaskTemplate": {"ForceUpdate": 1}}),
            json!({"Labels": {"a": "b"}, "TaskTemplate": {"Networks": inner.clone()}}),
            json!({"Labels": {}, "Networks": inner, "TaskTemplate": {}}),
        ] {
            let mut changed = spec.clone();
            add(&mut changed, &json!("id"));
            assert_eq!(changed["Labels"][INGRESS_LABEL], "id");
            assert!(changed.to_string().contains(r#"{"Target":"id"}"#), "{changed}");
            hide(&mut changed);
            assert_eq!(changed, spec);
        }
    }

    #[tokio::test]
    async fn networks_beside_the_template_move_into_it_from_api_1_44_on() {
        let in_template = "/TaskTemplate/Networks";
        for (version, place) in [("/v1.43", "/Networks"), ("/v1.44", in_template), ("", in_template)] {
            let directory = tempfile::tempdir().unwrap();
            let socket = directory.path().join("docker.sock");
            let listener = UnixListener::bind(&socket).unwrap();
            std::thread::spawn(move || serve(&listener, &[json!([{"Name": "shop", "Driver": SWARM_DRIVER}])]));

            let mut spec = json!({"Networks": [{"Target": "shop"}], "TaskTemplate": {}});
            assert!(join(&DockerdUpstream::new(socket), version, &mut spec).await.unwrap());
            assert_eq!(spec.pointer(place), Some(&json!([{"Target": "shop"}])), "{version}");
        }
    }
}
