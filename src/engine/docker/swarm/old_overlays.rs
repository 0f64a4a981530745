//! Finds networks that stay on Docker's overlay driver although their stack was deployed in the context `vxmesh`, or
//! although their virtual IPs cannot work. `docker stack deploy` creates only missing networks, and the context shows
//! both drivers as `overlay`. Also finds those that a network of vxmesh hides from workers.

use std::fs;
use std::io;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use vxmesh_controlplane::tables::{AddressAllocator, NetworkRecord, listed};

use super::swarm_role::SwarmInfo;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::engine::docker::proxy::stacks::CONTEXT_LABEL;
use crate::host::thread_pools::blocking;

/// Networks of Docker's own driver: `{"driver":["overlay"]}`.
const OVERLAY_NETWORKS_PATH: &str = "/networks?filters=%7B%22driver%22%3A%5B%22overlay%22%5D%7D";

/// Exists once the kernel's IPVS is loaded. Docker's own virtual IPs and routing mesh need it, unless dockerd
/// balances with nftables.
pub(crate) const IP_VS: &str = "/proc/net/ip_vs";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct OverlayNetwork {
    name: String,
    id: String,
    #[serde(default)]
    ingress: bool,
}

/// A problem for each such network. `ours` are the cluster's networks. Only a manager can ask.
pub(crate) async fn problems(
    api: &DockerApi,
    swarm: &SwarmInfo,
    ours: &[NetworkRecord],
) -> Result<Vec<ActiveProblem>, DockerApiError> {
    let mut networks: Vec<OverlayNetwork> = api.get(OVERLAY_NETWORKS_PATH).await?;
    let mut problems = namesakes(api, &networks, ours).await?;

    networks.retain(|network| !network.ingress);
    if networks.is_empty() {
        return Ok(problems);
    }
    let services: Vec<Value> = api.get("/services").await?;
    // An error does not show that the module is missing.
    let can_balance =
        swarm.balances_with_nftables || blocking(|| Ok(can_have_ip_vs().unwrap_or(true))).await.unwrap_or(true);
    problems.extend(networks.iter().filter_map(|network| problem(network, &services, can_balance)));
    Ok(problems)
}

/// A worker's dockerd learns of an overlay only with its first task. By then, it has given the name to our network.
async fn namesakes(
    api: &DockerApi,
    overlays: &[OverlayNetwork],
    ours: &[NetworkRecord],
) -> Result<Vec<ActiveProblem>, DockerApiError> {
    let standalone = ours.iter().filter(|network| network.allocator == AddressAllocator::Vxmesh);
    let clashing = standalone.filter(|network| overlays.iter().any(|overlay| overlay.name == network.name));
    let mut problems: Vec<ActiveProblem> = clashing.map(|network| codes::overlay_namesake(&network.name)).collect();

    // A lone manager suffers no harm, since its dockerd has refused our network.
    if !problems.is_empty() && api.get::<Vec<Value>>("/nodes").await?.len() == 1 {
        problems.clear();
    }
    Ok(problems)
}

/// `can_balance` says whether Docker's own virtual IPs can work on this host.
fn problem(network: &OverlayNetwork, services: &[Value], can_balance: bool) -> Option<ActiveProblem> {
    if services.iter().any(|service| is_left_behind(&service["Spec"], &network.id)) {
        return Some(codes::overlay_left_behind(&network.name));
    }
    if can_balance {
        return None;
    }

    let with_vip = services.iter().filter(|it| has_item(&it["Endpoint"]["VirtualIPs"], "NetworkID", &network.id));
    let unreachable: Vec<&str> = with_vip.filter_map(|service| service["Spec"]["Name"].as_str()).collect();
    if unreachable.is_empty() {
        return None;
    }
    Some(codes::overlay_without_ip_vs(&network.name, listed(unreachable)))
}

/// Whether a service was deployed in the context `vxmesh`, and is on this network of Docker's driver.
fn is_left_behind(spec: &Value, network: &str) -> bool {
    // Older clients write the networks beside the template.
    let is_on = has_item(&spec["TaskTemplate"]["Networks"], "Target", network)
        || has_item(&spec["Networks"], "Target", network);
    is_on && spec["Labels"].get(CONTEXT_LABEL).is_some()
}

fn has_item(list: &Value, key: &str, value: &str) -> bool {
    list.as_array().into_iter().flatten().any(|item| item[key] == value)
}

/// dockerd loads the module only for the first task on this host. Blocks.
fn can_have_ip_vs() -> io::Result<bool> {
    if Path::new(IP_VS).try_exists()? {
        return Ok(true);
    }

    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    match fs::read_to_string(format!("/lib/modules/{}/modules.dep", release.trim())) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        modules => Ok(modules?.contains("/ip_vs.ko")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_virtual_ip_on_dockers_overlay_is_a_problem_without_ip_vs() {
        let network = OverlayNetwork { name: "public".to_owned(), id: "n1".to_owned(), ingress: false };
        let service = |name: &str, vips: Value| json!({"Spec": {"Name": name}, "Endpoint": {"VirtualIPs": vips}});
        let services = [service("db", json!([{"NetworkID": "n1"}])), service("peers", Value::Null)];
        assert_eq!(problem(&network, &services, false), Some(codes::overlay_without_ip_vs("public", "db")));
        assert_eq!([problem(&network, &services, true), problem(&network, &services[1..], false)], [None, None]);
    }
}
