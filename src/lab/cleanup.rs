//! Lab cleanup: kills the lab's child processes and removes its temporary directory.
//!
//! The kernel frees an unnamed namespace with its last reference. Children get PR_SET_PDEATHSIG, so they die even if
//! this process gets SIGKILL. That signal is sent when the *thread* that forked them exits (prctl(2)).

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getppid, mkdtemp};
use socket2::{Domain, SockAddr, Socket, Type};
use vxmesh_datapath::core::edge::message::{self, EdgeOrder};

use crate::host::process::fd_store::PreviousHolder;

/// How long an edge process may take to exit.
const LAB_EDGE_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Kills the processes and removes the directory when the last clone is dropped, or when `LabGuard::clean` is called.
#[derive(Clone, Debug)]
pub struct LabGuard {
    held: Arc<Mutex<LabResources>>,
    /// The binary of the hosts' daemons.
    pub(super) binary: PathBuf,
}

#[derive(Debug)]
struct LabResources {
    directory: PathBuf,
    children: BTreeMap<u32, Child>,
}

impl LabGuard {
    /// Creates the temporary directory, with mode 0700.
    pub fn new() -> io::Result<LabGuard> {
        let directory = mkdtemp(&std::env::temp_dir().join("vxmesh-lab-XXXXXX"))?;
        let held = Arc::new(Mutex::new(LabResources { directory, children: BTreeMap::new() }));
        Ok(LabGuard { held, binary: "/proc/self/exe".into() })
    }

    /// A clone whose hosts run another binary of vxmesh.
    pub(super) fn with_binary(&self, binary: &Path) -> LabGuard {
        LabGuard { held: self.held.clone(), binary: binary.to_owned() }
    }

    /// The private directory.
    pub fn directory(&self) -> PathBuf {
        self.held().directory.clone()
    }

    /// Spawns a process in a network namespace and returns its PID. It is killed when the calling thread exits. It has
    /// its own process group, so Ctrl-C in the terminal does not reach it.
    pub fn spawn(&self, command: &mut Command, namespace: BorrowedFd<'_>) -> io::Result<u32> {
        let parent = Pid::this();
        let fd = namespace.as_raw_fd();
        let prepare = move || {
            // SAFETY: the descriptor is borrowed for as long as `spawn` runs
            // below, and the fork has a copy of it.
            setns(unsafe { BorrowedFd::borrow_raw(fd) }, CloneFlags::CLONE_NEWNET)?;
            // The signal mask survives exec, and `BlockedSignals::hold` has blocked SIGTERM.
            SigSet::empty().thread_set_mask()?;
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            // No signal comes if the parent has died before PR_SET_PDEATHSIG was set.
            if getppid() == parent { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
        };
        // SAFETY: between fork and exec, `prepare` makes system calls only: no
        // allocation, no lock.
        unsafe { command.pre_exec(prepare) };

        let mut held = self.held();
        let child = command.process_group(0).spawn()?;
        let pid = child.id();
        held.children.insert(pid, child);
        Ok(pid)
    }

    /// The exit status of a process. `None` while the process runs. After the status was returned
    /// once, the process is forgotten.
    pub fn ended(&self, pid: u32) -> io::Result<Option<ExitStatus>> {
        let mut held = self.held();
        let child = held.children.get_mut(&pid).ok_or(io::ErrorKind::NotFound)?;
        let status = child.try_wait()?;
        if status.is_some() {
            held.children.remove(&pid);
        }
        Ok(status)
    }

    /// Sends a signal to one of the processes and waits for it to exit.
    pub fn end(&self, pid: u32, signal: Signal, timeout: Duration) -> io::Result<ExitStatus> {
        if self.held().children.contains_key(&pid) {
            // The child is not reaped yet, so its PID cannot have been reused.
            kill(Pid::from_raw(pid as i32), signal)?;
        }
        until(timeout, || self.ended(pid).transpose()).unwrap_or_else(|| {
            let seconds = timeout.as_secs();
            let text = format!("process {pid} is still running {seconds} s after {signal}");
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        })
    }

    /// Kills the processes and removes the directory. Ignores errors, since no caller could do
    /// more.
    pub(crate) fn clean(&self) {
        self.held().clean();
    }

    /// Calls [`LabGuard::clean`], and exits. The lock stays held, so no child can be spawned in between.
    pub(crate) fn clean_and_exit(&self, code: i32) -> ! {
        let mut held = self.held();
        held.clean();
        std::process::exit(code)
    }

    fn held(&self) -> MutexGuard<'_, LabResources> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LabResources {
    fn clean(&mut self) {
        for child in self.children.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        self.children.clear();
        stop_edges(&self.directory);
        stop_holders(&self.directory);
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Drop for LabResources {
    fn drop(&mut self) {
        self.clean();
    }
}

/// Stops the edge processes of all hosts with data in this directory; killing the daemons leaves them running.
fn stop_edges(directory: &Path) {
    let mut stop = Vec::new();
    message::encode(&EdgeOrder::Stop, &mut stop);
    for host in fs::read_dir(directory).into_iter().flatten().flatten() {
        // Most hosts have none.
        let _ = stop_edge(&host.path().join("data/edge.sock"), &stop);
    }
}

/// Sends the encoded order, and waits until the edge process has exited.
fn stop_edge(socket: &Path, stop_order: &[u8]) -> io::Result<()> {
    let edge = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    edge.connect(&SockAddr::unix(socket)?)?;
    edge.set_read_timeout(Some(LAB_EDGE_EXIT_TIMEOUT))?;
    edge.send(stop_order)?;

    // The edge process may still send reports. EOF means that it has exited.
    while io::Read::read(&mut &edge, &mut [0; 64])? > 0 {}
    Ok(())
}

/// Ends the processes that hold the killed daemons' interfaces and sockets, by taking these as a next daemon would.
fn stop_holders(directory: &Path) {
    for host in fs::read_dir(directory).into_iter().flatten().flatten() {
        drop(PreviousHolder::connect(&host.path().join("data")).map(PreviousHolder::take));
    }
}

/// Polls `ask` every 3 ms until it returns `Some`. Returns `None` after the timeout `patience`.
pub fn until<T>(timeout: Duration, mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        if let Some(answer) = ask() {
            return Some(answer);
        }
        if start.elapsed() > timeout {
            return None;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
}
