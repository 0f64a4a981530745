//! Decides which of a container's labels count. Docker has started the container by then, so a wrong label cannot be
//! refused: the container stays paused, and `status` says why.

use std::collections::BTreeMap;

use vxmesh_controlplane::tables::{BACKEND_OF_LABEL, Id, SERVICE_LABEL};
use vxmesh_datapath::core::limits::abridge::abridge;
use vxmesh_datapath::core::policy::RuleSpec;

use super::inspect::service_of_label;
use super::tracker::{DescribedContainer, ImageLabels, ServiceContainer};
use crate::daemon::endpoints::engine::description::ContainerLabels;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::state::DockerDriver;
use crate::engine::labels;
use crate::engine::settings::{EngineSettings, SettingSource, pairs};

/// Compose keeps a container whose file has not changed.
const RECREATE: &str = "recreate the container, as with `docker compose up -d --force-recreate`";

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

/// Decides whether a container's label `vxmesh.service` makes it a backend. Fails if it has that label and dockerd has
/// failed to describe its image.
pub(super) fn service_label(described: &DescribedContainer) -> Result<ServiceLabel, String> {
    let Some(service) = service_of_label(&described.container.config.labels) else { return Ok(ServiceLabel::Unused) };
    match &described.image {
        ImageLabels::Inherited(keys) if keys.contains(SERVICE_LABEL) => Ok(ServiceLabel::OfImage),
        ImageLabels::Inherited(_) => Ok(ServiceLabel::Joins(service.clone())),
        _ if described.has_own_service_label => Ok(ServiceLabel::Joins(service.clone())),
        ImageLabels::ImageRemoved => Ok(ServiceLabel::ImageRemoved(service.clone())),
        ImageLabels::Unknown(why) => Err(why.clone()),
    }
}

impl DockerDriver {
    /// Decides which labels, rules and rate `endpoint` gets, a container's interface on `network`. Also returns a
    /// problem for `status` if the labels are refused, or one is left out.
    pub(super) fn judge_labels(
        &self,
        described: &DescribedContainer,
        service: &ServiceLabel,
        network: &Id,
        endpoint: &Id,
    ) -> (ContainerLabels, Option<ActiveProblem>) {
        self.accept_labels(described, service, network, endpoint).unwrap_or_else(|why| {
            (ContainerLabels::Refused, Some(codes::labels_refused(described.container.name(), abridge(&why))))
        })
    }

    /// The labels, rules and rate for `endpoint`, and a problem if a label is left out. An error says why the labels
    /// are refused.
    fn accept_labels(
        &self,
        described: &DescribedContainer,
        service: &ServiceLabel,
        network: &Id,
        endpoint: &Id,
    ) -> Result<(ContainerLabels, Option<ActiveProblem>), String> {
        let name = described.container.name();
        let mut accepted = described.container.config.labels.clone();
        let mut problem = None;

        // Docker mixes an image's labels with the user's, but only the user may widen a container's access.
        for key in self.widening_labels_of_image(described, network)? {
            accepted.remove(&key);
            problem = Some(codes::label_of_image(name, abridge(&key)));
        }

        // A hook obeys all that its service's container does. Its labels come last, so no dry run replaces their rules.
        let mut rules = Vec::new();
        if let Some(found) = &described.service_container {
            take_service_labels(&mut accepted, &described.image, self.labels_for_hook(found, network)?);
            rules = self.service_rules_for_hook(found, network)?;
        }
        let EngineSettings { rules: of_labels, rate } = EngineSettings::read(SettingSource::Label, pairs(&accepted))?;
        rules.extend(of_labels);

        accepted.remove(BACKEND_OF_LABEL);
        match service {
            ServiceLabel::Unused => {}
            ServiceLabel::Joins(service) => drop(accepted.insert(BACKEND_OF_LABEL.to_owned(), service.clone())),
            ServiceLabel::OfImage => problem = Some(codes::label_of_image(name, SERVICE_LABEL)),
            ServiceLabel::ImageRemoved(service) if self.control.would_get_service_rules(endpoint, network, service) => {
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

    /// The labels that count for the container for which a hook runs, without Compose's own and that of a service.
    fn labels_for_hook(&self, found: &ServiceContainer, network: &Id) -> Result<BTreeMap<String, String>, String> {
        let mut labels = found.described.container.config.labels.clone();
        labels.retain(|key, _| !key.starts_with("com.docker.") && key != SERVICE_LABEL);
        for key in self.widening_labels_of_image(&found.described, network)? {
            labels.remove(&key);
        }

        if !found.shares_volumes && labels.iter().any(|(key, value)| self.widens_access(key, value, network)) {
            return Err(format!(
                "it has the labels of a Compose hook, but not the volumes of {}, so it cannot get that container's \
                 access: remove the label com.docker.compose.hook",
                found.described.container.name()
            ));
        }
        Ok(labels)
    }

    /// The rules of the service of vxmesh that the container for which a hook runs will join. The hook itself does not.
    fn service_rules_for_hook(&self, found: &ServiceContainer, network: &Id) -> Result<Vec<RuleSpec>, String> {
        match service_label(&found.described)? {
            ServiceLabel::Joins(service) | ServiceLabel::ImageRemoved(service) => {
                self.control.rules_of_service(network, &service)
            }
            ServiceLabel::Unused | ServiceLabel::OfImage => Ok(Vec::new()),
        }
    }

    /// The keys of the `allow` labels that come from a container's image and would widen its access. Fails if it has
    /// such a label and the image cannot be read, since the label may then be the image's.
    fn widening_labels_of_image(&self, described: &DescribedContainer, network: &Id) -> Result<Vec<String>, String> {
        let labels = described.container.config.labels.iter();
        let widening = labels.filter(|(key, value)| self.widens_access(key, value, network));
        let mut widening: Vec<String> = widening.map(|(key, _)| key.clone()).collect();
        let Some(first) = widening.first() else { return Ok(widening) };

        match &described.image {
            ImageLabels::Inherited(keys) => widening.retain(|key| keys.contains(key)),
            ImageLabels::ImageRemoved => {
                return Err(format!("its image was removed, so the label {first} may be the image's: {RECREATE}"));
            }
            ImageLabels::Unknown(why) => return Err(why.clone()),
        }
        Ok(widening)
    }

    /// Whether a label allows something that may be closed otherwise: the host, or what a network's rules close.
    fn widens_access(&self, key: &str, value: &str, network: &Id) -> bool {
        labels::is_allow(key) && (labels::opens_host(value) || self.control.network_has_rules(network))
    }
}

/// Adds the labels `of_service` to a hook's. Only a setting that the user has given the hook itself stays: one from its
/// `image`, such as `vxmesh.allow=any`, must not replace the service's.
fn take_service_labels(hook: &mut BTreeMap<String, String>, image: &ImageLabels, of_service: BTreeMap<String, String>) {
    for (key, value) in of_service {
        let is_setting = hook.contains_key(&key) && SettingSource::Label.setting(&key).is_some();
        let is_own = is_setting && matches!(image, ImageLabels::Inherited(keys) if !keys.contains(&key));
        if !is_own {
            hook.insert(key, value);
        }
    }
}
