//! `vxmesh tap-socket`: a VM's TAP on a Unix socket.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use nix::net::if_::if_nametoindex;
use vxmesh_datapath::workers::vm_socket::VmSocketBridge;

use crate::cli::output;
use crate::host::os::socket_file;

/// Serve a virtual machine's TAP on a Unix socket
///
/// Use this for hypervisors that connect to a socket instead of a TAP, such as libkrun, or QEMU with `-netdev stream`.
/// The command serves one VM at a time until the endpoint is detached. It keeps running when the daemon restarts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh attach web --tap vm0
  vxmesh tap-socket vm0 /run/vm0.sock")]
pub(in crate::cli) struct TapSocketArgs {
    /// The TAP created by `vxmesh attach --tap`
    #[arg(value_name = "IFNAME")]
    tap: String,
    /// The socket that the hypervisor connects to
    #[arg(value_name = "PATH")]
    path: PathBuf,
}

impl TapSocketArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        if if_nametoindex(self.tap.as_str()).is_err() {
            bail!("there is no TAP {0}: create it with `vxmesh attach NETWORK --tap {0}`", self.tap);
        }
        let monitor = VmSocketBridge::open(&self.tap)?;
        let path = self.path.display();
        let (listener, _file) =
            socket_file::listen(&self.path, None).with_context(|| format!("cannot listen on {path}"))?;
        output::print(&format!("{} is available at {path}\n", self.tap))?;
        monitor.serve(&listener).with_context(|| format!("cannot serve {path}"))
    }
}
