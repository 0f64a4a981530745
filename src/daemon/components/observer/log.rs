//! The flow log (`daemon --flow-log`): one line of JSON per connection. A thread of its own writes the file, so that a
//! slow disk blocks nothing else.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

use super::parties::NamedFlow;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::locked;
use crate::host::error::{Error, failed};
use crate::host::storage::flow_log_file;

/// At this size, the file is rotated to `FILE.1`, which replaces the previous one.
const FLOW_LOG_ROTATE_BYTES: u64 = 64 << 20;
/// Beyond this many queued connections, further ones are dropped.
const MAX_FLOW_LOG_BACKLOG: usize = 100_000;
/// How often an idle writer reopens the file, and how long `status` reports dropped lines.
const FLOW_LOG_RETRY: Duration = Duration::from_secs(5);

enum FlowLogJob {
    Write(Vec<NamedFlow>, SystemTime),
    Flush(mpsc::Sender<()>),
}

/// The handle to the writer thread.
#[derive(Debug)]
pub(super) struct FlowLog {
    path: PathBuf,
    jobs: mpsc::Sender<FlowLogJob>,
    state: Arc<FlowLogState>,
}

#[derive(Debug, Default)]
struct FlowLogState {
    waiting: AtomicUsize,
    failure: Mutex<Option<String>>,
    /// When lines were last dropped.
    behind: Mutex<Option<Instant>>,
}

impl FlowLog {
    /// Starts the writer thread. An unwritable file is not an error here, but a problem in `status`.
    pub(super) fn start(path: PathBuf) -> Result<FlowLog, Error> {
        let (jobs, taken) = mpsc::channel();
        let state = Arc::new(FlowLogState::default());
        let log = FlowLog { path: path.clone(), jobs, state: state.clone() };
        let thread = std::thread::Builder::new().name("vxmesh-flow-log".to_owned());
        thread.spawn(move || work(&path, &taken, &state)).map_err(failed("cannot start the flow log's thread"))?;
        log.add(Vec::new(), 0, SystemTime::UNIX_EPOCH);
        Ok(log)
    }

    /// Queues connections. `left_out` counts those that did not fit into their reports.
    pub(super) fn add(&self, flows: Vec<NamedFlow>, left_out: u64, epoch: SystemTime) {
        let has_room = self.state.waiting.load(Relaxed) < MAX_FLOW_LOG_BACKLOG;
        if left_out > 0 || !has_room {
            *locked(&self.state.behind) = Some(Instant::now());
        }
        if has_room {
            self.state.waiting.fetch_add(flows.len(), Relaxed);
            // Cannot fail: the thread runs until `self` is dropped.
            let _ = self.jobs.send(FlowLogJob::Write(flows, epoch));
        }
    }

    /// Flushes the queue, waiting for at most `timeout`.
    pub(super) fn finish(&self, timeout: Duration) {
        let (tell, told) = mpsc::channel();
        let _ = self.jobs.send(FlowLogJob::Flush(tell));
        let _ = told.recv_timeout(timeout);
    }

    /// Why lines are missing at present.
    pub(super) fn problems(&self) -> impl Iterator<Item = ActiveProblem> {
        let path = self.path.display();
        let failure = locked(&self.state.failure).as_ref().map(|why| codes::flow_log_unwritable(&path, why));
        let is_behind = locked(&self.state.behind).is_some_and(|at| at.elapsed() < FLOW_LOG_RETRY);
        let backlog = if is_behind { Some(codes::flow_log_behind(&path)) } else { None };
        failure.into_iter().chain(backlog)
    }
}

fn work(path: &Path, jobs: &mpsc::Receiver<FlowLogJob>, state: &FlowLogState) {
    loop {
        let (flows, epoch) = match jobs.recv_timeout(FLOW_LOG_RETRY) {
            Ok(FlowLogJob::Write(flows, epoch)) => (flows, epoch),
            Ok(FlowLogJob::Flush(tell)) => {
                let _ = tell.send(());
                continue;
            }
            Err(mpsc::RecvTimeoutError::Timeout) => (Vec::new(), SystemTime::UNIX_EPOCH),
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        };

        let lines = flows.iter().map(|flow| serde_json::to_vec(&flow.show(epoch)).unwrap_or_default());
        let appended = append(path, FLOW_LOG_ROTATE_BYTES, lines);

        let mut known = locked(&state.failure);
        // A full disk still lets the file be opened, so an empty batch does not prove that the failure is over.
        if !flows.is_empty() || !matches!(appended, Ok(1..)) {
            *known = appended.err().map(|e| e.to_string());
        }
        state.waiting.fetch_sub(flows.len(), Relaxed);
    }
}

/// Reopens the file on each call, since logrotate may have moved it. Returns the file's length.
fn append(path: &Path, largest: u64, lines: impl Iterator<Item = Vec<u8>>) -> io::Result<u64> {
    let (mut file, mut len) = open(path, false)?;
    for line in lines {
        if len + line.len() as u64 >= largest {
            file.flush()?;
            (file, len) = open(path, true)?;
        }
        file.write_all(&line).and_then(|()| file.write_all(b"\n"))?;
        len += line.len() as u64 + 1;
    }
    file.flush().map(|()| len)
}

fn open(path: &Path, rotate: bool) -> io::Result<(BufWriter<File>, u64)> {
    let file = flow_log_file::open(path, rotate)?;
    let len = file.metadata()?.len();
    Ok((BufWriter::with_capacity(64 << 10, file), len))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn lines(numbers: std::ops::Range<u32>) -> impl Iterator<Item = Vec<u8>> {
        numbers.map(|n| format!(r#"{{"time":{n:03}}}"#).into_bytes())
    }

    #[test]
    fn two_files_keep_the_latest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("flows");
        append(&path, 40, lines(0..4)).unwrap();
        append(&path, 40, lines(4..8)).unwrap();
        let read = |name| fs::read(dir.path().join(name)).unwrap();
        let text = |numbers| lines(numbers).flat_map(|l| [l, b"\n".to_vec()]).flatten().collect();
        assert_eq!((read("flows.1"), read("flows")), (text(3..6), text(6..8)));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn files_of_others_stay_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        for (other, log) in [("a", "a"), ("b.1", "b")] {
            fs::write(dir.path().join(other), "mine").unwrap();
            let error = append(&dir.path().join(log), 40, lines(0..8)).unwrap_err();
            assert!(error.to_string().ends_with(" was not created by vxmesh"), "{error}");
            assert_eq!(fs::read_to_string(dir.path().join(other)).unwrap(), "mine");
        }
        std::os::unix::fs::symlink(dir.path().join("new"), dir.path().join("link")).unwrap();
        assert!(append(&dir.path().join("link"), 40, lines(0..1)).is_err());
    }
}
