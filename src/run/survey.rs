//! What the command's init must know of the host, and cannot see from within its namespaces.
//!
//! A child process collects it while the daemon starts. A thread would not do: `vxmesh run` must have a single one
//! when it enters its user namespace, and from there other processes are closed to it.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use super::account::{self, MissingRow};
use super::child::init_command;
use super::{socket_search, ssh_config};

/// Within the state's directory.
const SURVEY_FILE: &str = "survey";

/// Paths are `OsString`s, since serde refuses a `PathBuf` that is not UTF-8.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostSurvey {
    pub(super) sockets: Vec<OsString>,
    pub(super) ssh_files_of_root: Vec<OsString>,
    pub(super) missing_rows: Vec<MissingRow>,
}

impl HostSurvey {
    /// The child's part.
    pub(super) fn print() -> anyhow::Result<()> {
        let sockets = socket_search::find().context("cannot list the unix sockets in /proc")?;
        let survey = HostSurvey {
            sockets: sockets.into_iter().map(Into::into).collect(),
            ssh_files_of_root: ssh_config::files_of_root().into_iter().map(Into::into).collect(),
            missing_rows: account::missing_rows(),
        };

        let mut stdout = io::stdout();
        stdout.write_all(&postcard::to_vec(&survey)?)?;
        Ok(stdout.flush()?)
    }

    pub(super) fn load(state: &Path) -> anyhow::Result<HostSurvey> {
        let bytes = fs::read(state.join(SURVEY_FILE))?;
        postcard::from_bytes(&bytes).map_err(|_| anyhow::anyhow!("the survey of the host is incomplete"))
    }
}

#[derive(Debug)]
pub(super) struct SurveyChild(Child);

impl SurveyChild {
    /// Call this before any namespace is entered.
    pub(super) fn spawn() -> anyhow::Result<SurveyChild> {
        let mut command = init_command();
        command.arg("--survey").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map(SurveyChild).context("cannot scan for unix sockets")
    }

    /// Waits for the survey, and leaves it for [`HostSurvey::load`].
    pub(super) fn save(self, state: &Path) -> anyhow::Result<()> {
        let output = self.0.wait_with_output()?;
        ensure!(
            output.status.success(),
            "the scan for unix sockets failed with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("vxmesh: ")
        );
        Ok(fs::write(state.join(SURVEY_FILE), output.stdout)?)
    }
}
