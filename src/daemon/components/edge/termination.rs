//! Stops edge processes and kills stale ones, so that there is only one.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nix::poll::PollTimeout;
use socket2::Socket;
use vxmesh_datapath::core::edge::message::EdgeOrder;

use super::orders::order;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::error::{Error, failed};
use crate::host::os::socket_file;
use crate::host::process::edge_process;
use crate::host::process::liveness::hangs_up_within;
use crate::host::storage::data_path;

/// How long an edge process may take to end.
const EDGE_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the edge process has closed the connection.
pub(super) fn wait_for_hangup(control: &Socket) {
    hangs_up_within(control, PollTimeout::try_from(EDGE_EXIT_TIMEOUT).unwrap_or(PollTimeout::MAX));
}

/// Stops the process that listens at `path`, with SIGKILL if it ignores the order.
pub(super) fn end(path: &Path, control: &Socket) -> Result<(), Error> {
    order(control, &EdgeOrder::Stop, None);
    wait_for_hangup(control);
    kill_all_but(None, path)?;
    // The process may not do this itself, for lack of privileges.
    socket_file::remove(&data_path::resolve(path));
    Ok(())
}

/// Kills the edge processes of this daemon, except one. A process whose socket is gone would keep
/// the published ports.
pub(super) fn kill_all_but(kept: Option<i32>, path: &Path) -> Result<(), Error> {
    let until = Instant::now() + EDGE_EXIT_TIMEOUT;
    loop {
        let others = find(path)?;
        let Some(other) = others.into_iter().find(|pid| Some(*pid) != kept) else { return Ok(()) };
        match edge_process::kill(other).map_err(|e| e.raw_os_error()) {
            Ok(()) | Err(Some(libc::ESRCH)) if Instant::now() < until => {
                // Old kernels have no pidfd to wait on, and this is no child.
                thread::sleep(Duration::from_millis(5));
            }
            _ => {
                let what = format!("cannot stop an old edge process: run \"kill -9 {other}\" as root");
                return Err(Error::Failed(what));
            }
        }
    }
}

fn find(path: &Path) -> Result<Vec<i32>, Error> {
    edge_process::find(path).map_err(failed("cannot scan for edge processes"))
}

/// Whether an edge process of this daemon exists, and is not stopped by a signal.
pub(super) fn is_running(path: &Path) -> Result<bool, Error> {
    Ok(find(path)?.into_iter().any(|pid| !is_stopped(pid)))
}

fn is_stopped(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The field `comm` before the state is in parentheses, and may contain some (proc(5)).
    stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with('T'))
}

/// The problem that the process is stopped by a signal such as SIGSTOP.
pub(super) fn stopped_problem(pid: Option<i32>) -> Option<ActiveProblem> {
    pid.filter(|pid| is_stopped(*pid)).map(codes::edge_stopped)
}

pub(super) fn hang_problem(pid: Option<i32>) -> ActiveProblem {
    codes::edge_hangs(pid.map_or("killing vxmesh-edge".to_owned(), |pid| format!("\"kill -9 {pid}\"")))
}
