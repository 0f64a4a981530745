//! Applies a container's labels to its endpoints. Docker has started the container by then, so a wrong label cannot be
//! refused: the container stays paused, and `status` says why.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{BACKEND_OF_LABEL, Id, SERVICE_LABEL};
use vxmesh_datapath::core::limits::abridge::abridge;

use super::api::DockerApiError;
use super::ids::ContainerId;
use super::inspect::{ContainerConfig, ContainerInspect, service_of_label};
use super::state::DockerDriver;
use crate::daemon::endpoints::engine::description::ContainerLabels;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::labels;
use crate::engine::settings::{EngineSettings, SettingSource, pairs};

/// Compose keeps a container whose file has not changed.
const RECREATE: &str = "recreate the container, as with `docker compose up -d --force-recreate`";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageInspect {
    config: Option<ContainerConfig>,
}

/// What the label `vxmesh.service` does to a container.
pub(super) enum ServiceLabel {
    /// The container has none, or is of a kind that never joins.
    Unused,
    Joins(String),
    /// An image must not take a service's clients.
    OfImage,
    /// The label may be the image's.
    ImageRemoved(String),
}

impl DockerDriver {
    /// Reads a container's Docker labels for `endpoint`, its interface on `network`: the labels themselves, by which
    /// rules can select it, and the firewall rules and the bandwidth limit that they ask for.
    ///
    /// Also returns a problem, for `status` to show, if a label was left out. An error says why the labels are refused.
    pub(super) async fn read_labels(
        &self,
        container: &ContainerInspect,
        network: Id,
        endpoint: Id,
    ) -> Result<(ContainerLabels, Option<ActiveProblem>), String> {
        let name = container.name.trim_start_matches('/');
        let mut accepted = container.config.labels.clone();
        let mut problem = None;

        // Docker mixes an image's labels with the user's, but only the user may widen a container's access.
        for key in self.widening_labels_of_image(container, &network).await? {
            accepted.remove(&key);
            problem = Some(codes::label_of_image(name, abridge(&key)));
        }

        let EngineSettings { rules, rate } = EngineSettings::read(SettingSource::Label, pairs(&accepted))?;
        accepted.remove(BACKEND_OF_LABEL);
        match self.service_label(container).await? {
            ServiceLabel::Unused => {}
            ServiceLabel::Joins(service) => drop(accepted.insert(BACKEND_OF_LABEL.to_owned(), service)),
            ServiceLabel::OfImage => problem = Some(codes::label_of_image(name, SERVICE_LABEL)),
            ServiceLabel::ImageRemoved(service)
                if self.control.would_get_service_rules(&endpoint, &network, &service) =>
            {
                return Err(format!(
                    "its image was removed, so it cannot get the rules of service {service}: {RECREATE}"
                ));
            }
            ServiceLabel::ImageRemoved(_) => problem = Some(codes::label_image_removed(name)),
        }

        // An endpoint has limited room for labels. Those left out matter only if some rule selects by label.
        let (labels, left_out) = labels::of_endpoint(&accepted);
        if let Some(key) = left_out.first()
            && self.control.has_label_rules()
        {
            problem = Some(codes::labels_too_many(name, abridge(&format!("{key:?}"))));
        }

        Ok((ContainerLabels::Accepted { labels, rules, rate }, problem))
    }

    pub(super) async fn service_label(&self, container: &ContainerInspect) -> Result<ServiceLabel, String> {
        let Some(service) = service_of_label(&container.config.labels) else { return Ok(ServiceLabel::Unused) };
        let is_own_label = || self.known().containers.get(&container.id).is_some_and(|it| it.has_own_service_label);
        match self.labels_of_image(container).await {
            Ok(Some(keys)) if keys.contains(SERVICE_LABEL) => Ok(ServiceLabel::OfImage),
            Ok(Some(_)) => Ok(ServiceLabel::Joins(service.clone())),
            _ if is_own_label() => Ok(ServiceLabel::Joins(service.clone())),
            Ok(None) => Ok(ServiceLabel::ImageRemoved(service.clone())),
            Err(e) => Err(e.to_string()),
        }
    }

    /// The keys of the `allow` labels that a container has from its image, and that would open the host or what the
    /// rules of `network` close.
    async fn widening_labels_of_image(
        &self,
        container: &ContainerInspect,
        network: &Id,
    ) -> Result<Vec<String>, String> {
        let labels = container.config.labels.iter();
        let widening = labels.filter(|(key, value)| self.widens_access(key, value, network));
        let mut widening: Vec<String> = widening.map(|(key, _)| key.clone()).collect();
        let Some(first) = widening.first() else { return Ok(widening) };

        let Some(of_image) = self.labels_of_image(container).await.map_err(|e| e.to_string())? else {
            return Err(format!("its image was removed, so the label {first} may be the image's: {RECREATE}"));
        };
        widening.retain(|key| of_image.contains(key));
        Ok(widening)
    }

    /// Whether a label allows something that may be closed otherwise: the host, or what a network's rules close.
    fn widens_access(&self, key: &str, value: &str, network: &Id) -> bool {
        labels::is_allow(key) && (labels::opens_host(value) || self.control.network_has_rules(network))
    }

    /// The keys of the settings and the service among a container's labels that are its image's. `None` if the image
    /// was removed before it could be read.
    ///
    /// The answer is stored, because the container can outlive its image: Docker 29 removes that at each build.
    pub(super) async fn labels_of_image(
        &self,
        container: &ContainerInspect,
    ) -> Result<Option<BTreeSet<String>>, DockerApiError> {
        let stored = self.known().containers.get(&container.id).and_then(|record| record.image_labels.clone());
        if stored.is_some() {
            return Ok(stored);
        }

        let Some(image) = self.read_image_labels(&container.image_path()).await? else { return Ok(None) };
        let inherited = container.config.labels.iter().filter(|(key, value)| image.get(*key) == Some(value));
        let is_ours = |key: &String| key == SERVICE_LABEL || SettingSource::Label.setting(key).is_some();
        let keys: BTreeSet<String> = inherited.map(|(key, _)| key.clone()).filter(is_ours).into_set();

        self.update_record(&container.id, |record| record.image_labels = Some(keys.clone()));
        self.store_labelled().await;
        Ok(Some(keys))
    }

    /// All labels of the image at an API path. `None` if the image was removed.
    pub(super) async fn read_image_labels(
        &self,
        path: &str,
    ) -> Result<Option<BTreeMap<String, String>>, DockerApiError> {
        let image: Option<ImageInspect> = self.api.find(path).await?;
        Ok(image.map(|image| image.config.map(|config| config.labels).unwrap_or_default()))
    }

    /// The containers with a problem, whose cause may pass: a full disk, or a member that is too old.
    pub(super) fn containers_with_label_problems(&self) -> Vec<ContainerId> {
        let local = self.control.engine_endpoints();
        let containers = &mut self.known().containers;
        for record in containers.records_mut() {
            record.label_problems.retain(|endpoint, _| local.contains(endpoint));
        }
        containers.ids_where(|record| !record.label_problems.is_empty())
    }
}
