//! Runs a command of Podman that prints JSON, with limits on its time and its output.

use std::io::{self, Read};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use vxmesh_datapath::core::limits::abridge::abridge;

const MAX_PODMAN_ANSWER_SIZE: u64 = 16 << 20;
/// How long the end of stderr may lag behind the exit. A process that Podman leaves behind can keep the pipe open.
const STDERR_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct PodmanOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    /// The last line of stderr, if the command has failed.
    pub(crate) error: String,
}

/// `line` names the command in errors. After a timeout, the error is a [`mpsc::RecvTimeoutError`].
pub(crate) fn output(command: &mut Command, line: &str, timeout: Duration) -> anyhow::Result<PodmanOutput> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {line}"))?;
    let stdout = read_in_background(child.stdout.take().context("no pipe")?);
    let stderr = read_in_background(child.stderr.take().context("no pipe")?);

    let answer = stdout.recv_timeout(timeout).inspect_err(|_| drop(child.kill()));
    let status = child.wait()?;
    let stdout = answer.with_context(|| format!("{line} does not answer"))??;

    let mut error = String::new();
    if !status.success()
        && let Ok(Ok(bytes)) = stderr.recv_timeout(STDERR_TIMEOUT)
    {
        error += &abridge(String::from_utf8_lossy(&bytes).trim_end().lines().next_back().unwrap_or_default());
    }
    Ok(PodmanOutput { status, stdout, error })
}

/// If no thread can be started, the channel closes.
fn read_in_background(pipe: impl Read + Send + 'static) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (tell, told) = mpsc::channel();
    let _ = thread::Builder::new().name("podman".to_owned()).spawn(move || {
        let mut bytes = Vec::new();
        let _ = tell.send(pipe.take(MAX_PODMAN_ANSWER_SIZE).read_to_end(&mut bytes).map(|_| bytes));
    });
    told
}
