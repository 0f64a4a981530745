//! What Podman needs beyond its plug-ins, which are [`super::cni`] and [`super::netavark`].
//!
//! | module | what it does |
//! | --- | --- |
//! | `install` | `vxmesh install podman` |
//! | `labels` | asks for a container's labels and options, which Podman passes to no plug-in |
//! | `watch`, `report` | compares the labels of the running containers with what is in force; asks for them |
//! | `command` | runs one of Podman's commands |

mod command;
mod install;
pub(super) mod labels;
pub(crate) mod report;
pub(super) mod watch;

pub use self::install::{install, uninstall};
