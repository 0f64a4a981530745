//! A blocking client of the Docker Engine API, for the command line.

use std::path::Path;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::client::encode;
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::engine::steps::wait_for;

/// dockerd unpacks and compresses a new plug-in before it answers, which takes a slow or busy host more than 30 s.
const DOCKER_CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct BlockingDockerApi {
    api: DockerApi,
    runtime: Runtime,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerNetworkName {
    name: String,
}

impl BlockingDockerApi {
    pub(super) fn new(socket: &Path) -> anyhow::Result<BlockingDockerApi> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(BlockingDockerApi { api: DockerApi::new(socket), runtime })
    }

    /// The object at a path of Docker's API, if it exists.
    pub(super) fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerApiError> {
        wait_for("dockerd to answer", || self.runtime.block_on(self.api.find(path)))
    }

    /// Has dockerd make a change. If that is slow, the user reads that dockerd has yet to do `task`.
    pub(super) fn tell(
        &self,
        task: &str,
        method: Method,
        path: &str,
        kind: &str,
        body: Vec<u8>,
    ) -> Result<(), DockerApiError> {
        let api = self.api.with_timeout(DOCKER_CHANGE_TIMEOUT);
        let what = format!("dockerd to {task}, up to {} s", DOCKER_CHANGE_TIMEOUT.as_secs());
        wait_for(&what, || self.runtime.block_on(api.ask(method, path, kind, Bytes::from(body)))).map(drop)
    }

    pub(super) fn is_in_swarm(&self) -> Result<bool, DockerApiError> {
        let info: Option<Value> = self.find("/info")?;
        Ok(info.is_some_and(|info| info["Swarm"]["LocalNodeState"] != "inactive"))
    }

    /// The names of the networks of a driver.
    pub(super) fn networks(&self, driver: &str) -> Result<Vec<String>, DockerApiError> {
        let filters = encode(&format!(r#"{{"driver":["{driver}"]}}"#));
        let networks: Option<Vec<DockerNetworkName>> = self.find(&format!("/networks?filters={filters}"))?;
        Ok(networks.unwrap_or_default().into_iter().map(|network| network.name).collect())
    }
}
