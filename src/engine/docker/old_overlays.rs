//! Finds networks that stay on Docker's overlay driver although their stack was deployed in the context `vxmesh`.
//! `docker stack deploy` creates only missing networks, and the context shows both drivers as `overlay`.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use super::api::{DockerApi, DockerApiError};
use super::proxy::stacks::CONTEXT_LABEL;
use crate::core::compact::CollectBTree;
use crate::daemon::problem::{ActiveProblem, codes};

/// Networks of Docker's own driver: `{"driver":["overlay"]}`.
const OVERLAY_NETWORKS_PATH: &str = "/networks?filters=%7B%22driver%22%3A%5B%22overlay%22%5D%7D";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct OverlayNetwork {
    name: String,
    id: String,
    #[serde(default)]
    ingress: bool,
}

/// A problem for each such network. Only a manager can ask.
pub(super) async fn problems(api: &DockerApi) -> Result<Vec<ActiveProblem>, DockerApiError> {
    let mut networks: Vec<OverlayNetwork> = api.get(OVERLAY_NETWORKS_PATH).await?;
    networks.retain(|network| !network.ingress);
    if networks.is_empty() {
        return Ok(Vec::new());
    }
    let path = format!("/services?filters=%7B%22label%22%3A%5B%22{CONTEXT_LABEL}%22%5D%7D");
    let services: Vec<Value> = api.get(&path).await?;
    // Older clients write the networks beside the template.
    let lists = services.iter().flat_map(|s| [&s["Spec"]["TaskTemplate"]["Networks"], &s["Spec"]["Networks"]]);
    let used: BTreeSet<&str> =
        lists.filter_map(Value::as_array).flatten().filter_map(|to| to["Target"].as_str()).into_set();
    let names: BTreeSet<String> =
        networks.into_iter().filter(|n| used.contains(n.id.as_str())).map(|n| n.name).into_set();
    Ok(names.into_iter().map(codes::overlay_left_behind).collect())
}
