//! `vxmesh completion`: prints shell completion scripts.

use anyhow::Context;
use clap::Args;
use clap_complete::Shell;
use clap_complete::env::Shells;

use crate::cli::args::completers::COMPLETION_ENV_VAR;
use crate::cli::output;

/// Print a completion script for a shell
///
/// The script completes commands, options, and the names of networks, endpoints, services, hosts and network
/// namespaces. It gets the names from the daemon at VXMESH_SOCKET.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(vxmesh completion bash)
  vxmesh completion zsh > ~/.zfunc/_vxmesh
  vxmesh completion fish > ~/.config/fish/completions/vxmesh.fish")]
pub(in crate::cli) struct CompletionArgs {
    /// The target shell
    shell: Shell,
}

impl CompletionArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        let shells = Shells::builtins();
        let shell = shells.completer(&self.shell.to_string()).context("this shell is not supported")?;
        let mut script = Vec::new();
        shell.write_registration(COMPLETION_ENV_VAR, "vxmesh", "vxmesh", "vxmesh", &mut script)?;
        output::print(&String::from_utf8(script)?)
    }
}
