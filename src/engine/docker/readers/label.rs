//! Who is a reader: a container whose own label asks for it, and that has an endpoint in a namespace of its own.

use std::sync::Arc;

use vxmesh_datapath::core::limits::abridge::abridge;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::container_records::{ContainerRecord, ReaderLabel};
use crate::engine::docker::ids::ContainerId;
use crate::engine::docker::state::DockerDriver;
use crate::engine::docker::summary::ContainerSummary;
use crate::engine::settings::READER_LABEL;

const READ_ONLY: &str = "read-only";

/// Where dockerd describes the container's image, if that must be read to know whose the label is.
pub(super) fn unchecked_image(record: &ContainerRecord) -> Option<&str> {
    let summary = record.summary.as_ref().filter(|_| record.reader_label == ReaderLabel::Unchecked)?;
    let has_label = summary.details.labels.get(READER_LABEL).is_some_and(|value| value == READ_ONLY);
    summary.inspected.as_ref().filter(|_| has_label).map(|inspected| inspected.image_path.as_str())
}

impl DockerDriver {
    /// Finds out whether a container's label is its own. Docker mixes an image's labels with the user's. The answer is
    /// stored, because the container can outlive its image.
    pub(super) async fn check_reader_label(&self, id: &ContainerId) -> Result<(), DockerApiError> {
        let path = self.known().containers.get(id).and_then(unchecked_image).map(str::to_owned);
        let Some(path) = path else { return Ok(()) };

        let label = match self.read_image_labels(&path).await? {
            Some(of_image) if of_image.get(READER_LABEL).is_some_and(|value| value == READ_ONLY) => {
                ReaderLabel::OfImage
            }
            Some(_) => ReaderLabel::Own,
            None => ReaderLabel::ImageRemoved,
        };
        self.update_record(id, |record| record.reader_label = label);
        self.store_labelled().await;
        Ok(())
    }
}

/// Why a running container with the label gets no listener. `None` if it shares the namespace of one that `is_served`.
pub(super) fn why_unserved(
    container: &ContainerSummary,
    label: ReaderLabel,
    all: &[Arc<ContainerSummary>],
    is_served: impl Fn(&str) -> bool,
) -> Option<ActiveProblem> {
    let problem = |why: &str, remedy: &str| Some(codes::docker_api_unserved(&container.details.name, why, remedy));
    let value = container.details.labels.get(READER_LABEL)?;
    if value != READ_ONLY {
        let why = format!("its label {READER_LABEL} has the value {}", abridge(&format!("{value:?}")));
        return problem(&why, &format!("recreate it with the value {READ_ONLY}"));
    }
    if is_served(&container.network_owner(all).details.id) {
        return None;
    }

    match label {
        _ if container.network_mode == "host" => problem("it is on the host's network", "run it on a vxmesh network"),
        _ if container.network_mode.starts_with("container:") => {
            problem("it shares another container's network", &format!("put the label {READER_LABEL} on that container"))
        }
        ReaderLabel::Unchecked => {
            problem("dockerd has not described its image", "check whether `docker images` responds")
        }
        ReaderLabel::OfImage => problem(
            &format!("it inherits the label {READER_LABEL} from its image"),
            "remove the label from the image, and set it on the container",
        ),
        ReaderLabel::ImageRemoved => {
            problem("its image was removed, so the label may be the image's", "recreate the container")
        }
        ReaderLabel::Own => problem("it is not on a vxmesh network", "connect it to one"),
    }
}
