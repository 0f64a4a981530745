//! CNI results, in the format of the configuration's `cniVersion`.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::request::{CNI_VERSIONS, CniConfig, CniEnv};
use crate::api;

pub(super) fn versions(asked: &str) -> Value {
    json!({ "cniVersion": asked, "supportedVersions": CNI_VERSIONS })
}

/// The result of ADD.
pub(super) fn added(config: &CniConfig, endpoint: &api::Endpoint, call: &CniEnv, resolvers: &[IpAddr]) -> Value {
    let version = &config.version;
    let gateway = |ipv4: bool| endpoint.gateways.iter().find(|ip| ip.is_ipv4() == ipv4);
    let ip = |address: &ipnet::IpNet| {
        let ipv4 = address.addr().is_ipv4();
        let mut ip = json!({ "address": address, "interface": 0 });
        if let Some(gateway) = gateway(ipv4) {
            ip["gateway"] = json!(gateway);
        }
        // CNI 1.0.0 dropped this field.
        if version.starts_with("0.") {
            ip["version"] = json!(if ipv4 { "4" } else { "6" });
        }
        ip
    };
    let routes = endpoint.gateways.iter().filter(|_| endpoint.default_route);
    let routes = routes.map(|gw| {
        let everything = if gw.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
        json!({ "dst": everything, "gw": gw })
    });
    json!({
        "cniVersion": version,
        "interfaces": [{ "name": call.ifname, "mac": endpoint.mac, "sandbox": call.netns }],
        "ips": endpoint.addresses.iter().map(ip).collect::<Vec<_>>(),
        "routes": routes.collect::<Vec<_>>(),
        "dns": dns(config, resolvers),
    })
}

/// DNS servers from the engine's `runtimeConfig` take precedence over vxmesh's.
pub(super) fn dns(config: &CniConfig, resolvers: &[IpAddr]) -> Value {
    let mut servers = config.dns("servers");
    if servers.is_empty() {
        servers.extend(resolvers.iter().map(IpAddr::to_string));
    }
    let mut dns = json!({ "nameservers": servers });
    for (key, given) in [("search", config.dns("searches")), ("options", config.dns("options"))] {
        if !given.is_empty() {
            dns[key] = json!(given);
        }
    }
    dns
}
