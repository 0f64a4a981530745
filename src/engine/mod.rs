//! Container engine integration: the Docker network and IPAM drivers, the CNI plug-in, and Podman's netavark plug-in.
//! Each translates its engine's requests into commands of [`crate::daemon`].

pub(crate) mod behind_nat;
pub mod cni;
mod confirmation;
mod containers;
mod declared;
pub mod docker;
pub(crate) mod dual_stack;
pub mod features;
mod labels;
pub mod netavark;
pub mod podman;
mod settings;
pub mod steps;
mod typos;
mod user_unit;
pub mod wireshark;

use std::sync::Arc;

use self::docker::DockerPlugin;
use crate::daemon::Control;
use crate::daemon::lifecycle::Engines;
use crate::host::Error;
use crate::host::process::context_process;

/// The check of Podman's labels, and the Docker plug-in if it is configured.
#[derive(Default)]
pub(crate) struct EngineServices {
    docker: Option<DockerPlugin>,
}

impl Engines for EngineServices {
    fn prepare(&mut self, control: &Arc<Control>) -> Result<(), Error> {
        self.docker = control.docker().map(|socket| DockerPlugin::prepare(control.clone(), socket)).transpose()?;
        Ok(())
    }

    fn start(&mut self, control: &Arc<Control>) -> Result<(), Error> {
        tokio::spawn(podman::watch::run(control.clone()));
        if let Some(docker) = &self.docker {
            docker.start();
            return Ok(());
        }

        // Without Docker, as after `vxmesh uninstall docker`, the process that served the Docker context must end.
        if let Err(e) = context_process::dismiss(control.data_dir()) {
            tracing::warn!(
                "cannot stop `vxmesh hold --listener`, which served the Docker context for a previous daemon: {e}"
            );
        }
        Ok(())
    }
}

/// Starts the check of Podman's labels, and the Docker plug-in if it is configured. Call this inside the tokio runtime.
pub fn start(control: &Arc<Control>) -> Result<(), Error> {
    let mut services = EngineServices::default();
    services.prepare(control)?;
    services.start(control)
}
