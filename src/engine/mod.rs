//! Container engine integration: the Docker network and IPAM drivers, the CNI plug-in, and Podman's netavark plug-in.
//! Each translates its engine's requests into commands of [`crate::daemon`].

pub(crate) mod behind_nat;
pub mod cni;
mod containers;
mod declared;
pub mod docker;
pub(crate) mod dual_stack;
pub mod features;
mod labels;
pub mod netavark;
pub mod podman;
mod podman_command;
mod podman_labels;
pub(crate) mod podman_report;
mod podman_watch;
mod settings;
pub mod steps;
mod typos;
mod user_unit;
pub mod wireshark;

use std::sync::Arc;

use crate::daemon::Control;
use crate::host::Error;
use crate::host::process::context_process;

/// Starts the check of Podman's labels, and the Docker plug-in if it is configured. Call this inside the tokio runtime.
pub fn start(control: &Arc<Control>) -> Result<(), Error> {
    tokio::spawn(podman_watch::run(control.clone()));
    if let Some(socket) = control.docker() {
        return docker::start(control.clone(), socket.clone());
    }

    // As after `vxmesh uninstall docker`.
    if let Err(e) = context_process::dismiss(control.data_dir()) {
        tracing::warn!(
            "cannot stop `vxmesh hold --listener`, which served the Docker context for a previous daemon: {e}"
        );
    }
    Ok(())
}
