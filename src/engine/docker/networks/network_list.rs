//! What dockerd lists of its networks without Swarm. Only this list has their names and labels.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::OPTION_LABEL_PREFIX;
use vxmesh_controlplane::tables::NetworkRecord;

use super::network_settings::NetworkSettings;
use super::options;
use crate::engine::containers::nullable;
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::engine::docker::driver::messages::DriverNetworkRequest;
use crate::engine::docker::driver::pending_pools::PendingPools;
use crate::engine::docker::ids::{BRIDGE_DRIVER, DockerNetworkId, STANDALONE_DRIVER, SWARM_DRIVER};

/// Docker's networks of this driver: `{"driver":["vxmesh"]}`.
const OWN_NETWORKS_PATH: &str = "/networks?filters=%7B%22driver%22%3A%5B%22vxmesh%22%5D%7D";
/// How long `network create` waits for dockerd. The network exists by then, and only a warning is at stake.
const NAMESAKE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The subnets that the user has chosen, which dockerd lists like automatic ones. A record has this label only until it
/// gets its name.
pub(crate) const NAMED_SUBNETS_LABEL: &str = "vxmesh.named-subnets";
/// The context gives this label to a network of Compose that it would refuse. No container starts while the conflict
/// lasts.
pub(crate) const MUST_MATCH_LABEL: &str = "vxmesh.must-match";

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NetworkListItem {
    pub(crate) name: String,
    pub(crate) id: DockerNetworkId,
    #[serde(default)]
    driver: String,
    #[serde(default)]
    scope: String,
    #[serde(default)]
    internal: bool,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
    #[serde(default, rename = "IPAM")]
    ipam: Value,
}

pub(crate) async fn list_networks(api: &DockerApi) -> Result<Vec<NetworkListItem>, DockerApiError> {
    let mut listed: Vec<NetworkListItem> = api.get(OWN_NETWORKS_PATH).await?;
    // `--scope swarm` makes a network Swarm's, whatever its driver. Removing it here would remove it everywhere.
    listed.retain(|network| network.scope != "swarm");
    Ok(listed)
}

/// The driver of Docker's network `name`, unless there is none, or it is one of ours. Conflicts among those have
/// problems of their own.
pub(crate) async fn driver_of_namesake(api: &DockerApi, name: &str) -> Result<Option<String>, DockerApiError> {
    let listed: Vec<NetworkListItem> = api.get("/networks").await?;
    let mut drivers = listed.into_iter().filter(|network| network.name == name).map(NetworkListItem::acting_driver);
    // Swarm lists no driver for a network that it has not allocated yet.
    Ok(drivers.find(|driver| !["", STANDALONE_DRIVER, SWARM_DRIVER].contains(&driver.as_str())))
}

/// [`driver_of_namesake`] for the warning of `network create`, which does without it if dockerd is away or slow.
pub(crate) fn look_up_namesake(socket: PathBuf, name: String) -> BoxFuture<'static, Option<String>> {
    let api = DockerApi::new(&socket).with_timeout(NAMESAKE_LOOKUP_TIMEOUT);
    Box::pin(async move { driver_of_namesake(&api, &name).await.ok().flatten() })
}

impl NetworkListItem {
    /// A network that dockerd is creating, as it will list it, but without its name and labels. Nothing tells
    /// an automatic subnet from a named one here, so a network with one matches no existing network.
    pub(crate) fn of_request(new: &DriverNetworkRequest, pending: &PendingPools) -> NetworkListItem {
        let mut pools = Vec::new();
        for pool in new.pools() {
            let gateway = pool.gateway.map(|gateway| gateway.addr());
            let range = pending.get(pool.pool).and_then(|pending| pending.range);
            pools.push(json!({ "Subnet": pool.pool, "Gateway": gateway, "IPRange": range }));
        }
        NetworkListItem {
            id: new.id.clone(),
            internal: new.internal(),
            options: new.options(),
            ipam: json!({ "Config": pools }),
            ..NetworkListItem::default()
        }
    }

    /// What the user has asked for. `record` is the cluster's record of this network. Each network with an automatic
    /// subnet has one.
    pub(crate) fn settings(&self, record: Option<&NetworkRecord>) -> NetworkSettings {
        NetworkSettings {
            name: self.name.clone(),
            internal: self.internal,
            options: self.options.clone(),
            subnets: record.map_or_else(|| self.subnets(), named_subnets),
        }
    }

    /// The network's driver, or for a stand-in the one that it replaces.
    fn acting_driver(self) -> String {
        if self.options.contains_key(options::STAND_IN_OPTION) { BRIDGE_DRIVER.to_owned() } else { self.driver }
    }

    pub(crate) fn subnets(&self) -> Vec<IpNet> {
        let pools = self.ipam["Config"].as_array().into_iter().flatten();
        pools.filter_map(|pool| pool["Subnet"].as_str()?.parse().ok()).collect()
    }

    /// How `older` differs in the gateway or the address range of a subnet that both have.
    pub(crate) fn pool_difference(&self, older: &NetworkRecord) -> Option<String> {
        for wanted in self.ipam["Config"].as_array()? {
            let text = |field: &str| wanted[field].as_str().unwrap_or_default();
            let Some(pool) = older.pools.iter().find(|pool| text("Subnet").parse() == Ok(pool.net)) else { continue };
            if text("Gateway").parse().is_ok_and(|gateway: IpAddr| gateway != pool.gateway) {
                return Some(format!("has the gateway {}", pool.gateway));
            }
            if text("IPRange").parse().ok().map(|range: IpNet| range.trunc()) != pool.range {
                return Some(format!("has the address range {}", pool.range.unwrap_or(pool.net)));
            }
        }
        None
    }

    /// The labels of the cluster's record, with the options that vxmesh ignores.
    pub(crate) fn cluster_labels(&self) -> BTreeMap<String, String> {
        let ignored = self.options.iter().filter(|(key, _)| options::is_only_in_docker(key));
        let ignored = ignored.map(|(key, value)| (format!("{OPTION_LABEL_PREFIX}{key}"), value.clone()));
        self.labels.clone().into_iter().filter(|(key, _)| key != MUST_MATCH_LABEL).chain(ignored).into_map()
    }
}

pub(crate) fn named_subnets(record: &NetworkRecord) -> Vec<IpNet> {
    let named = record.labels.get(NAMED_SUBNETS_LABEL).into_iter().flat_map(|list| list.split(','));
    named.filter_map(|subnet| subnet.parse().ok()).collect()
}

/// A network's name until Docker tells the real one.
pub(crate) fn provisional(id: &DockerNetworkId) -> String {
    format!("docker.{id:.12}")
}

pub(crate) fn is_provisional(name: &str) -> bool {
    let digits = name.strip_prefix("docker.");
    digits.is_some_and(|d| d.len() == 12 && d.bytes().all(|b| b.is_ascii_hexdigit()))
}
