//! Rewrites the network driver: `overlay` to vxmesh's in requests, and back in responses. The same goes for `bridge`
//! where the kernel cannot run one.

use std::collections::BTreeSet;

use form_urlencoded::Serializer;
use hyper::StatusCode;
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL};

use super::error::ProxyError;
use super::fields::{at, object, remove_label, set_label};
use crate::daemon::endpoints::engine::bridge_subnet::GATEWAY_BRIDGE;
use crate::engine::docker::ids::{BRIDGE_DRIVER, STANDALONE_DRIVER, SWARM_DRIVER};
use crate::engine::docker::networks::network_list::MUST_MATCH_LABEL;
use crate::engine::docker::networks::network_settings::NetworkSettings;
use crate::engine::docker::networks::options::{STAND_IN_OPTION, STAND_IN_PROJECT_OPTION};

const OVERLAY_DRIVER: &str = "overlay";
const DEFAULT_IPAM_DRIVER: &str = "default";

/// The label of a network that has one of vxmesh's drivers instead of the one that the user named. Its value is that
/// driver.
const ORIGINAL_DRIVER_LABEL: &str = "vxmesh.driver";

/// Changes the driver of a network that is about to be created. The network `ingress` can only be
/// Docker's own.
pub(super) fn replace_overlay_driver(network: &mut Value) {
    if network["Driver"] == OVERLAY_DRIVER && network["Ingress"] != true {
        network["Driver"] = SWARM_DRIVER.into();
        set_label(network, ORIGINAL_DRIVER_LABEL, OVERLAY_DRIVER.into());
    }
}

/// Whether a request is for an ordinary bridge, which a stand-in can replace.
pub(super) fn is_plain_bridge(network: &Value) -> bool {
    let is_default = |field: &Value, default: &str| field.as_str().is_none_or(|text| ["", default].contains(&text));
    let has_default_drivers =
        is_default(&network["Driver"], BRIDGE_DRIVER) && is_default(&network["IPAM"]["Driver"], DEFAULT_IPAM_DRIVER);
    // A network with `--config-from` may have no options, and Swarm would take them to other hosts.
    let is_template_or_copy = network["ConfigOnly"] == true || !is_default(&network["ConfigFrom"]["Network"], "");
    let is_of_swarm = !is_default(&network["Scope"], "local") || network["Ingress"] == true;
    // dockerd itself connects containers to this one.
    let has_users_name = network["Name"].as_str().is_some_and(|name| name != GATEWAY_BRIDGE);

    has_default_drivers && has_users_name && !is_template_or_copy && !is_of_swarm
}

/// Turns a request that [`is_plain_bridge`] into one for a stand-in. That is a local network, in a swarm too.
pub(super) fn replace_bridge_driver(network: &mut Value) {
    let (name, project) = (network["Name"].clone(), network["Labels"].get(COMPOSE_PROJECT_LABEL).cloned());
    if let Some(options) = at(network, &["Options"]).and_then(object) {
        options.insert(STAND_IN_OPTION.to_owned(), name);
        options.extend(project.map(|project| (STAND_IN_PROJECT_OPTION.to_owned(), project)));
    }
    set_label(network, ORIGINAL_DRIVER_LABEL, BRIDGE_DRIVER.into());
    use_standalone_drivers(network);
}

fn is_stand_in(network: &Value) -> bool {
    network["Options"].get(STAND_IN_OPTION).is_some()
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

/// What a request asks of a network without Swarm. `None` for other networks, and for stand-ins.
pub(super) fn standalone_settings(network: &Value) -> Option<NetworkSettings> {
    if network["Driver"] != STANDALONE_DRIVER || is_stand_in(network) {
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
    if network["Driver"] != STANDALONE_DRIVER || network["Scope"] == "swarm" || is_stand_in(network) {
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
        // Compose 1 refuses a network with an option that its file lacks.
        if let Some(options) = network.get_mut("Options").and_then(Value::as_object_mut) {
            options.remove(STAND_IN_OPTION);
            options.remove(STAND_IN_PROJECT_OPTION);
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

/// The drivers that the query of `GET /networks` asks for. Without any, it asks for all.
pub(super) struct DriverFilter(BTreeSet<String>);

impl DriverFilter {
    pub(super) fn of(query: &str) -> DriverFilter {
        let text = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "filters").unwrap_or_default().1;
        let filters: Value = serde_json::from_str(&text).unwrap_or_default();

        // Docker takes the values of a filter as `{"overlay": true}` and as `["overlay"]`.
        DriverFilter(match &filters["driver"] {
            Value::Object(drivers) => drivers.iter().filter(|(_, on)| **on == true).map(|it| it.0.clone()).into_set(),
            Value::Array(drivers) => drivers.iter().filter_map(Value::as_str).map(str::to_owned).into_set(),
            _ => BTreeSet::new(),
        })
    }

    /// The query for dockerd, in which a filter for `overlay` or `bridge` finds the drivers that replace them too.
    pub(super) fn widen(&self, query: &str) -> String {
        let mut changed = Serializer::new(String::new());
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let value = if name == "filters" { self.widen_filters(&value) } else { value.into_owned() };
            changed.append_pair(&name, &value);
        }
        changed.finish()
    }

    fn widen_filters(&self, text: &str) -> String {
        let ours: &[&str] = match (self.0.contains(OVERLAY_DRIVER), self.0.contains(BRIDGE_DRIVER)) {
            (true, _) => &[STANDALONE_DRIVER, SWARM_DRIVER],
            (false, true) => &[STANDALONE_DRIVER],
            (false, false) => return text.to_owned(),
        };
        let Ok(mut filters) = serde_json::from_str::<Value>(text) else { return text.to_owned() };
        match filters.get_mut("driver") {
            Some(Value::Object(drivers)) => drivers.extend(ours.iter().map(|it| ((*it).to_owned(), json!(true)))),
            Some(Value::Array(drivers)) => drivers.extend(ours.iter().map(|it| json!(it))),
            _ => {}
        }
        filters.to_string()
    }

    /// Whether the client has asked for a network that dockerd has listed. dockerd cannot tell stand-ins from the
    /// other networks of their driver.
    pub(super) fn admits(&self, network: &Value) -> bool {
        if self.0.is_empty() || network["Driver"] != STANDALONE_DRIVER {
            return true;
        }
        match is_stand_in(network) {
            true => self.0.contains(BRIDGE_DRIVER),
            false => self.0.contains(OVERLAY_DRIVER) || self.0.contains(STANDALONE_DRIVER),
        }
    }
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
    fn a_bridge_becomes_a_stand_in_and_is_shown_as_it_was_typed() {
        let typed = json!({
            "Name": "shop_default", "Driver": "bridge", "IPAM": {"Driver": "default"},
            "Options": {"com.docker.network.driver.mtu": "1400"}, "Labels": {COMPOSE_PROJECT_LABEL: "shop"},
        });
        let mut network = typed.clone();

        replace_bridge_driver(&mut network);
        assert_eq!((&network["Driver"], &network["IPAM"]["Driver"]), (&json!("vxmesh"), &json!("vxmesh")));
        assert_eq!(network["Options"][STAND_IN_OPTION], "shop_default");
        assert_eq!(network["Options"][STAND_IN_PROJECT_OPTION], "shop");
        assert_eq!(standalone_settings(&network), None);
        assert!(check_takes_services(&network).is_ok());

        show(&mut network);
        assert_eq!(network, typed);
    }

    #[test]
    fn only_an_ordinary_bridge_is_replaced() {
        for (network, is_replaced) in [
            (json!({"Name": "a"}), true),
            (json!({"Name": "a", "Driver": "", "Scope": "", "IPAM": null, "ConfigFrom": null}), true),
            (json!({"Name": "a", "Driver": "bridge", "Scope": "local", "IPAM": {"Driver": "default"}}), true),
            (json!({"Name": "a", "Driver": "macvlan"}), false),
            (json!({"Name": "a", "IPAM": {"Driver": "null"}}), false),
            (json!({"Name": "a", "Scope": "swarm"}), false),
            (json!({"Name": "a", "ConfigOnly": true}), false),
            (json!({"Name": "a", "ConfigFrom": {"Network": "b"}}), false),
            (json!({"Name": "docker_gwbridge"}), false),
            (json!(["a"]), false),
        ] {
            assert_eq!(is_plain_bridge(&network), is_replaced, "{network}");
        }
    }

    fn query_with(filters: &str) -> String {
        Serializer::new(String::new()).append_pair("filters", filters).finish()
    }

    #[test]
    fn a_filter_takes_a_stand_in_for_a_bridge_and_for_nothing_else() {
        let stand_in = json!({"Driver": "vxmesh", "Options": {STAND_IN_OPTION: "a"}});
        let of_cluster = json!({"Driver": "vxmesh", "Options": {}});
        for (filters, expected) in [
            (r#"{"label":["a"]}"#, [true, true]),
            (r#"{"driver":{"bridge":true}}"#, [true, false]),
            (r#"{"driver":["bridge","overlay"]}"#, [true, true]),
            (r#"{"driver":["overlay"]}"#, [false, true]),
            (r#"{"driver":["vxmesh"]}"#, [false, true]),
        ] {
            let filter = DriverFilter::of(&query_with(filters));
            assert_eq!([filter.admits(&stand_in), filter.admits(&of_cluster)], expected, "{filters}");
        }
    }

    #[test]
    fn a_filter_for_overlay_or_bridge_finds_ours_too() {
        let changed = |filters: &str| {
            let asked = query_with(filters);
            let query = DriverFilter::of(&asked).widen(&asked);
            form_urlencoded::parse(query.as_bytes()).next().unwrap().1.into_owned()
        };
        for (filters, expected) in [
            (r#"{"driver":{"overlay":true}}"#, r#"{"driver":{"overlay":true,"vxmesh":true,"vxmesh:swarm":true}}"#),
            (r#"{"driver":["overlay"]}"#, r#"{"driver":["overlay","vxmesh","vxmesh:swarm"]}"#),
            (r#"{"driver":{"bridge":true}}"#, r#"{"driver":{"bridge":true,"vxmesh":true}}"#),
            (r#"{"driver":{"macvlan":true}}"#, r#"{"driver":{"macvlan":true}}"#),
            (r#"{"label":["a=b&c"]}"#, r#"{"label":["a=b&c"]}"#),
            ("no json", "no json"),
        ] {
            assert_eq!(changed(filters), expected);
        }
    }
}
