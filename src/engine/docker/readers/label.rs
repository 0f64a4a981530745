//! Says why a container with the label is no reader. That needs the label to be its own, and an endpoint in a namespace
//! of its own.

use std::sync::Arc;

use vxmesh_datapath::core::limits::abridge::abridge;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::containers::tracker::ReaderLabel;
use crate::engine::settings::{READ_ONLY, READER_LABEL};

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
