//! Rewrites the network driver: `overlay` to vxmesh's in requests, and back in responses.

use form_urlencoded::Serializer;
use hyper::StatusCode;
use serde_json::{Value, json};
use vxmesh_controlplane::tables::COMPOSE_HASH_LABEL;

use super::error::ProxyError;
use super::fields::{at, remove_label, set_label};
use crate::engine::docker::ids::{STANDALONE_DRIVER, SWARM_DRIVER};
use crate::engine::docker::networks::network_list::MUST_MATCH_LABEL;
use crate::engine::docker::networks::network_settings::NetworkSettings;

const OVERLAY_DRIVER: &str = "overlay";
const DEFAULT_IPAM_DRIVER: &str = "default";

/// The label of a network that has [`SWARM_DRIVER`] instead of the driver that the user named. Its value
/// is that driver.
const ORIGINAL_DRIVER_LABEL: &str = "vxmesh.driver";

/// Changes the driver of a network that is about to be created. The network `ingress` can only be
/// Docker's own.
pub(super) fn replace_overlay_driver(network: &mut Value) {
    if network["Driver"] == OVERLAY_DRIVER && network["Ingress"] != true {
        network["Driver"] = SWARM_DRIVER.into();
        set_label(network, ORIGINAL_DRIVER_LABEL, OVERLAY_DRIVER.into());
    }
}

/// Whether a network is for vxmesh, in a form that depends on whether there is a swarm.
pub(super) fn is_ours(network: &Value) -> bool {
    network["Labels"].get(ORIGINAL_DRIVER_LABEL).is_some() || network["Driver"] == STANDALONE_DRIVER
}

/// Gives such a network the drivers for a dockerd without Swarm. Docker's own IPAM knows only one host.
pub(super) fn use_standalone_drivers(network: &mut Value) {
    network["Driver"] = STANDALONE_DRIVER.into();
    if let Some(ipam) = at(network, &["IPAM", "Driver"])
        && matches!(ipam.as_str(), None | Some("" | DEFAULT_IPAM_DRIVER))
    {
        *ipam = STANDALONE_DRIVER.into();
    }
}

/// What a request asks of a network without Swarm. `None` for other networks.
pub(super) fn standalone_settings(network: &Value) -> Option<NetworkSettings> {
    if network["Driver"] != STANDALONE_DRIVER {
        return None;
    }
    let pools = network["IPAM"]["Config"].as_array().into_iter().flatten();
    Some(NetworkSettings {
        name: network["Name"].as_str()?.to_owned(),
        internal: network["Internal"] == true,
        options: serde_json::from_value(network["Options"].clone()).unwrap_or_default(),
        subnets: pools.filter_map(|pool| pool["Subnet"].as_str()?.parse().ok()).collect(),
    })
}

/// Leaves the refusal of a network to the start of its first container, if Compose may be recreating it. Compose has
/// disconnected the containers, and connects them again only if the creation succeeds. Returns whether it has done so.
pub(super) fn defer_refusal(network: &mut Value) -> bool {
    let is_of_compose = network["Labels"].get(COMPOSE_HASH_LABEL).is_some();
    if is_of_compose {
        set_label(network, MUST_MATCH_LABEL, "true".into());
    }
    is_of_compose
}

/// Refuses a service on a network that was made without Swarm. The context shows it as an overlay, so dockerd's own
/// "not found" would be a riddle.
pub(super) fn check_takes_services(network: &Value) -> Result<(), ProxyError> {
    if network["Driver"] != STANDALONE_DRIVER || network["Scope"] == "swarm" {
        return Ok(());
    }
    let name = network["Name"].as_str().unwrap_or_default();
    let message = format!(
        "network {name} was created without Swarm, so services cannot use it: remove it with \
         `vxmesh network rm {name}`, then create it again with `-d overlay` (after `docker swarm init` if there is no \
         swarm yet)"
    );
    Err(ProxyError(StatusCode::FORBIDDEN, message))
}

/// Shows a network with the driver that the user named.
pub(super) fn show(network: &mut Value) {
    if let Some(named) = remove_label(network, ORIGINAL_DRIVER_LABEL) {
        network["Driver"] = named;
        if let Some(ipam) = network.pointer_mut("/IPAM/Driver").filter(|ipam| **ipam == STANDALONE_DRIVER) {
            *ipam = DEFAULT_IPAM_DRIVER.into();
        }
    }
}

/// Shows a task's networks with the driver that the user named.
pub(super) fn show_attachments(task: &mut Value) {
    let attachments = task.get_mut("NetworksAttachments").and_then(Value::as_array_mut);
    for attachment in attachments.into_iter().flatten() {
        let Some(network) = attachment.get_mut("Network") else { continue };
        let Some(spec) = network.get_mut("Spec") else { continue };
        let Some(named) = remove_label(spec, ORIGINAL_DRIVER_LABEL) else { continue };
        for driver in ["/Spec/DriverConfiguration/Name", "/DriverState/Name"] {
            if let Some(driver) = network.pointer_mut(driver) {
                driver.clone_from(&named);
            }
        }
    }
}

/// The query of `GET /networks` in which a filter for `overlay` finds vxmesh's drivers too.
pub(super) fn query(query: &str) -> String {
    let mut changed = Serializer::new(String::new());
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        let value = if name == "filters" { filters(&value) } else { value.into_owned() };
        changed.append_pair(&name, &value);
    }
    changed.finish()
}

/// Docker takes the values of a filter as `{"overlay": true}` and as `["overlay"]`.
fn filters(text: &str) -> String {
    let Ok(mut filters) = serde_json::from_str::<Value>(text) else { return text.to_owned() };
    match filters.get_mut("driver") {
        Some(Value::Object(drivers)) if drivers.get(OVERLAY_DRIVER) == Some(&json!(true)) => {
            drivers.extend([STANDALONE_DRIVER, SWARM_DRIVER].map(|driver| (driver.to_owned(), json!(true))));
        }
        Some(Value::Array(drivers)) if drivers.contains(&json!(OVERLAY_DRIVER)) => {
            drivers.extend([json!(STANDALONE_DRIVER), json!(SWARM_DRIVER)]);
        }
        _ => return text.to_owned(),
    }
    filters.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlay_network_gets_our_driver_and_keeps_the_rest() {
        let mut network = json!({
            "Name": "my-net", "Driver": "overlay", "Attachable": true, "Ingress": false,
            "Options": {"encrypted": ""}, "Something": {"New": [1, 2.5, null]},
        });
        let mut expected = network.clone();
        expected["Driver"] = json!("vxmesh:swarm");
        expected["Labels"] = json!({"vxmesh.driver": "overlay"});
        replace_overlay_driver(&mut network);
        assert_eq!(network, expected);
    }

    #[test]
    fn a_network_is_shown_with_the_driver_that_the_user_named() {
        for driver in ["overlay", "vxmesh:swarm", "bridge"] {
            let mut network = json!({"Name": "a", "Driver": driver, "Labels": {"team": "blue"}});
            let typed = network.clone();
            replace_overlay_driver(&mut network);
            show(&mut network);
            assert_eq!(network, typed);
        }
    }

    #[test]
    fn a_task_names_the_same_driver() {
        let task = |driver: &str, labels: Value| {
            json!({"NetworksAttachments": [{"Network": {
                "Spec": {"Labels": labels, "DriverConfiguration": {"Name": driver}},
                "DriverState": {"Name": driver, "Options": {}},
            }}]})
        };
        let mut shown = task(SWARM_DRIVER, json!({"a": "b", "vxmesh.driver": "overlay"}));
        show_attachments(&mut shown);
        assert_eq!(shown, task("overlay", json!({"a": "b"})));
        let mut typed = task(SWARM_DRIVER, json!({}));
        show_attachments(&mut typed);
        assert_eq!(typed, task(SWARM_DRIVER, json!({})));
    }

    #[test]
    fn other_networks_stay() {
        for network in [
            json!({"Name": "a", "Driver": "bridge"}),
            json!({"Name": "a"}),
            json!({"Name": "ingress", "Driver": "overlay", "Ingress": true}),
            json!(["overlay"]),
        ] {
            let mut changed = network.clone();
            replace_overlay_driver(&mut changed);
            assert_eq!(changed, network);
        }
    }

    #[test]
    fn a_filter_for_overlay_finds_ours_too() {
        let changed = |filters: &str| {
            let query = query(&Serializer::new(String::new()).append_pair("filters", filters).finish());
            form_urlencoded::parse(query.as_bytes()).next().unwrap().1.into_owned()
        };
        for (filters, expected) in [
            (r#"{"driver":{"overlay":true}}"#, r#"{"driver":{"overlay":true,"vxmesh":true,"vxmesh:swarm":true}}"#),
            (r#"{"driver":["overlay"]}"#, r#"{"driver":["overlay","vxmesh","vxmesh:swarm"]}"#),
            (r#"{"driver":{"bridge":true}}"#, r#"{"driver":{"bridge":true}}"#),
            (r#"{"label":["a=b&c"]}"#, r#"{"label":["a=b&c"]}"#),
            ("no json", "no json"),
        ] {
            assert_eq!(changed(filters), expected);
        }
    }
}
