//! Calls as engines make them.

use serde_json::json;

use super::error::{CNI_ERR_INCOMPATIBLE_VERSION, CNI_ERR_INVALID_CONFIG, CNI_ERR_INVALID_ENV};
use super::*;
use crate::api::{Bind, Protocol};
use crate::engine::settings::EngineSettings;

/// The environment of a call.
fn variables(command: &'static str, args: &'static str) -> impl Fn(&str) -> Option<String> {
    move |name| {
        let value = match name {
            "CNI_COMMAND" => command,
            "CNI_CONTAINERID" => "0d6c3d2aa2a0",
            "CNI_IFNAME" => "eth0",
            "CNI_NETNS" => "/run/netns/netns-2c40",
            "CNI_ARGS" => args,
            _ => return None,
        };
        Some(value.to_owned())
    }
}

fn attach(args: &'static str, runtime: Value) -> Result<api::Attach, CniError> {
    let config = json!({
        "cniVersion": "0.4.0", "name": "web", "type": CNI_PLUGIN_NAME, "network": "blue",
        "capabilities": { "portMappings": true }, "runtimeConfig": runtime,
    });
    let call = CniEnv::of(&variables("ADD", args))?;
    CniConfig::parse(&config.to_string())?.attach(&call)
}

/// Podman 4.3 passes the address and the MAC as arguments.
#[test]
fn podman_is_understood() {
    let args = "IgnoreUnknown=1;K8S_POD_NAME=p1;MAC=02:11:22:33:44:55;IP=10.66.0.5";
    let runtime = json!({
        "aliases": { "web": ["foo", "0d6c3d2aa2a0"], "other": ["bar"] },
        "portMappings": [{ "hostPort": 8088, "containerPort": 80, "protocol": "tcp" }],
    });
    let request = attach(args, runtime).unwrap();
    assert_eq!((request.network.as_str(), request.name), ("blue", None));
    assert_eq!(request.default_name.as_deref(), Some("p1"));
    assert_eq!(request.ips, ["10.66.0.5".parse::<std::net::IpAddr>().unwrap()]);
    assert_eq!(request.mac.unwrap().to_string(), "02:11:22:33:44:55");
    assert_eq!(request.aliases, ["foo", "0d6c3d2aa2a0"]);
    assert_eq!(request.container.as_deref(), Some("0d6c3d2aa2a0"));
    let port = &request.published[0];
    assert_eq!((port.published, port.target, port.protocol), (Some(8088), 80, Protocol::Tcp));
}

#[test]
fn a_pod_may_use_further_addresses() {
    let annotated = |text: &str| {
        let annotations = json!({ "vxmesh/allow-address": text });
        attach("", json!({ "io.kubernetes.cri.pod-annotations": annotations }))
    };
    let allowed = annotated("10.66.0.100, 172.16.0.0/16").unwrap().allowed;
    let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
    assert_eq!(allowed, ["10.66.0.100/32", "172.16.0.0/16"]);
    assert!(annotated("10.66").is_err());
}

/// `ctr run --cni` names its containers by their ids only.
#[test]
fn short_ids_are_names() {
    let request = attach("", json!({})).unwrap();
    assert_eq!(request.default_name.as_deref(), Some("0d6c3d2aa2a0"));
}

/// containerd writes the keys in capitals, and lists ports that are not published.
#[test]
fn containerd_is_understood() {
    let runtime = json!({
        "portMappings": [
            { "HostPort": 18080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "192.0.2.1" },
            { "HostPort": 0, "ContainerPort": 81, "Protocol": "tcp", "HostIP": "" },
        ],
        "io.kubernetes.cri.pod-annotations": {
            "vxmesh/network": "green", "vxmesh/service": "shop", "vxmesh/aliases": "a, b",
        },
    });
    let request = attach("K8S_POD_NAMESPACE=default;K8S_POD_NAME=web-0", runtime).unwrap();
    assert_eq!((request.network.as_str(), request.service.as_deref()), ("green", Some("shop")));
    assert_eq!(request.aliases, ["a", "b", "web-0.default"]);
    assert_eq!(request.origin.unwrap().domain.as_deref(), Some("default"));
    let [port] = &request.published[..] else { panic!("{:?}", request.published) };
    let at = Bind::Address("192.0.2.1".parse().unwrap());
    assert_eq!((port.protocol, &port.bind), (Protocol::Udp, &Some(at)));
    let nothing = json!({ "portMappings": null, "io.kubernetes.cri.pod-annotations": null });
    assert_eq!(attach("", nothing).unwrap().network, "blue");
}

#[test]
fn the_engines_choice_of_a_resolver_is_passed_on() {
    let dns = |runtime: Value| {
        let config = json!({ "cniVersion": "1.1.0", "network": "a", "runtimeConfig": runtime });
        result::dns(&CniConfig::parse(&config.to_string()).unwrap(), &[[127, 0, 0, 11].into()])
    };
    assert_eq!(dns(json!({ "dns": null })), json!({ "nameservers": ["127.0.0.11"] }));
    let given = json!({ "dns": { "Servers": ["10.96.0.10"], "Searches": ["a.b"], "Options": null } });
    assert_eq!(dns(given), json!({ "nameservers": ["10.96.0.10"], "search": ["a.b"] }));
}

fn settings(args: &'static str, runtime: Value) -> Result<EngineSettings, CniError> {
    attach(args, runtime.clone())?;
    let config = json!({ "cniVersion": "1.0.0", "network": "web", "runtimeConfig": runtime });
    CniConfig::parse(&config.to_string())?.settings(&CniEnv::of(&variables("ADD", args))?)
}

#[test]
fn bandwidth_is_read_as_containerd_and_cri_o_write_it() {
    let rate = |bandwidth: Value| settings("", json!({ "bandwidth": bandwidth })).map(|s| s.rate.to_string());
    let containerd = json!({ "IngressRate": 1_000_000, "IngressBurst": u32::MAX, "EgressRate": 0, "EgressBurst": 0 });
    assert_eq!(rate(containerd).unwrap(), "unlimited out, 1mbit in");
    assert_eq!(rate(json!({ "egressRate": 64_000 })).unwrap(), "64kbit out, unlimited in");
    assert!(rate(json!({ "egressRate": -1 })).is_err() && rate(json!({ "egressRate": 5 })).is_err());
}

#[test]
fn rules_come_from_annotations_and_arguments() {
    let annotated = |key: &str| json!({ "io.kubernetes.cri.pod-annotations": { key: "pypi.org" } });
    let rules = settings("IgnoreUnknown=1;vxmesh.deny=team=video", annotated("vxmesh/allow")).unwrap().rules;
    assert_eq!(Vec::from_iter(rules.iter().map(|rule| &rule.target)), ["pypi.org", "team=video"]);
    for key in ["vxmesh/alow", "vxmesh.allow", "vxmesh.io/allow"] {
        let page = settings("", annotated(key)).unwrap_err().to_json("1.0.0");
        assert!(page["msg"].as_str().unwrap().contains("use \"vxmesh/allow\""), "{page}");
    }
}

#[test]
fn a_pod_chooses_only_networks_that_its_host_allows() {
    let network = |annotated: &str, allowed: Value| {
        let config = json!({
            "cniVersion": "1.0.0", "network": "web", "allowedNetworks": allowed,
            "runtimeConfig": {
                "io.kubernetes.cri.pod-annotations": { "vxmesh/network": annotated },
            },
        });
        // DEL must succeed for a pod that has the network from before.
        let config = CniConfig::parse(&config.to_string()).unwrap();
        config.attach(&CniEnv::of(&variables("ADD", ""))?).map(|request| request.network)
    };
    assert_eq!(network("inner", Value::Null).unwrap(), "inner", "a file of version 0.1");
    assert_eq!(network("blue", json!(["blue", "web"])).unwrap(), "blue");
    assert_eq!(network("web", json!([])).unwrap(), "web");
    let refused = format!("{:?}", network("inner", json!(["blue", "web"])).unwrap_err());
    assert!(refused.contains("vxmesh install cni web --allow inner"), "{refused}");
}

/// The request for a pod that asks for network `vault`, with one more key in the configuration.
fn with_key(key: &str, value: Value) -> Result<api::Attach, CniError> {
    let config = json!({
        "cniVersion": "1.0.0", "name": "web", "type": CNI_PLUGIN_NAME, "network": "web", key: value,
        "runtimeConfig": { "io.kubernetes.cri.pod-annotations": { "vxmesh/network": "vault" } },
    });
    // DEL needs only this step, and must succeed.
    let config = CniConfig::parse(&config.to_string()).unwrap();
    config.attach(&CniEnv::of(&variables("ADD", ""))?)
}

#[test]
fn a_misspelt_key_is_refused_by_name() {
    let lists = "allowed_networks allowed-networks AllowedNetworks allowednetworks allowedNetwork \
                 allowNetworks alowedNetwroks allowedNets allowed allow allowList networks";
    let lists = lists.split_whitespace().map(|key| (key, json!(["web"]), "allowedNetworks"));
    let others = [
        ("allowedNetwork", json!("web"), "allowedNetworks"),
        ("Socket", json!("/run/v.sock"), "socket"),
        ("sokcet", json!("/run/v.sock"), "socket"),
        ("netwrok", json!("blue"), "network"),
    ];
    for (key, value, meant) in lists.chain(others) {
        let page = with_key(key, value).unwrap_err().to_json("1.0.0");
        let why = page["msg"].as_str().unwrap();
        assert!(why.contains(&format!("{key:?}: use {meant:?}")), "{why}");
        assert_eq!(page["code"], CNI_ERR_INVALID_CONFIG);
    }
}

#[test]
fn keys_of_the_specification_and_of_others_are_accepted() {
    let keys = "cniVersions args ipMasq ipam dns capabilities disableCheck disableGC mtu comment \
                loadOnlyInlinedPlugins cni.dev/attachments example.com/networks kubernetes deviceID";
    for key in keys.split_whitespace() {
        for value in [json!(["a"]), json!({}), json!(null), json!(1)] {
            assert_eq!(with_key(key, value).unwrap().network, "vault", "{key}");
        }
    }
}

#[test]
fn a_misspelt_annotation_is_refused_by_name() {
    let annotated = |key: &str| attach("", json!({ "io.kubernetes.cri.pod-annotations": { key: "a" } }));
    for (key, meant) in [
        ("vxmesh/netwrok", "vxmesh/network"),
        ("vxmesh.io/network", "vxmesh/network"),
        ("vxmesh-service", "vxmesh/service"),
        ("vxmesh/alias", "vxmesh/aliases"),
        ("vxmesh/allow_address", "vxmesh/allow-address"),
    ] {
        let page = annotated(key).unwrap_err().to_json("1.0.0");
        assert!(page["msg"].as_str().unwrap().contains(&format!("{key:?}: use {meant:?}")));
    }
    for key in ["appmesh/service", "k8s.v1.cni.cncf.io/networks", "vxmesh/team", "network"] {
        assert!(annotated(key).is_ok(), "{key}");
    }
}

#[test]
fn mistakes_have_the_codes_of_the_specification() {
    let code = |done: Result<Option<Value>, CniError>| done.unwrap_err().to_json("1.0.0")["code"].clone();
    let none = |_: &str| None;
    assert_eq!(code(run(&none, "{}")), CNI_ERR_INVALID_ENV);
    assert_eq!(
        code(run(&variables("ADD", ""), r#"{"cniVersion": "9.0", "network": "a"}"#)),
        CNI_ERR_INCOMPATIBLE_VERSION
    );
    assert_eq!(code(run(&variables("ADD", ""), r#"{"cniVersion": "1.0.0"}"#)), CNI_ERR_INVALID_CONFIG);
    let away = r#"{"cniVersion": "1.0.0", "network": "a", "socket": "/no/vxmesh.sock"}"#;
    assert_eq!(code(run(&variables("ADD", ""), away)), 11, "try again when the daemon runs");
    let port = json!({ "portMappings": [{ "hostPort": 99999, "containerPort": 80 }] });
    assert!(format!("{:?}", attach("", port).unwrap_err()).contains("99999"));
}

#[test]
fn versions_are_told_without_a_daemon() {
    let told = run(&variables("VERSION", ""), r#"{"cniVersion": "1.0.0"}"#).unwrap().unwrap();
    assert_eq!(told["supportedVersions"], json!(["0.3.1", "0.4.0", "1.0.0", "1.1.0"]));
}
