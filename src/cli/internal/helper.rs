//! `vxmesh helper`: runs the root helper of a daemon with `--user`.

use std::io::stdin;
use std::os::fd::AsFd;

use anyhow::Context;
use clap::Args;

use crate::cli::output::log;
use crate::host::config::LogFormat;
use crate::root_helper;

/// Perform privileged operations for a daemon running with --user
///
/// The daemon starts this process before dropping root, and sends requests over the socket on stdin. The process exits
/// with the daemon.
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh daemon --user vxmesh"
)]
pub(in crate::cli) struct HelperArgs {
    /// The log format
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text)]
    log_format: LogFormat,
}

impl HelperArgs {
    pub(in crate::cli) fn run(self, verbose: u8) -> anyhow::Result<()> {
        log::start(verbose, "warn", self.log_format);
        let daemon = stdin().as_fd().try_clone_to_owned()?;
        root_helper::run(daemon.into(), self.log_format)
            .context("the root helper must be started by a daemon: run `vxmesh daemon --user NAME`")
    }
}
