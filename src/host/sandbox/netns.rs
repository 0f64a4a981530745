//! Opens, identifies and enters network namespaces (sandboxes, in Docker's terms).
//!
//! setns(2) moves only the calling thread. Work inside a namespace therefore runs on a new thread, which ends with the
//! work. No other thread leaves the daemon's namespace.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{Attachment, NamespaceId, Sandbox};
use vxmesh_controlplane::tables::Refusal;

use crate::host::error::{Error, failed};
use crate::host::helper::protocol::HelperError;
use crate::host::helper::{self, HelperRequest};
use crate::host::net::netlink::Netlink;
use crate::host::os::descriptors;

/// So many paths of PATH_MAX bytes fit a request to the root helper.
const MAX_PATHS_PER_REQUEST: usize = 256;

/// The namespace that is at the path now.
pub(crate) fn id_at(path: &Path) -> io::Result<NamespaceId> {
    ids_at(&[path.to_owned()]).remove(0)
}

/// As [`id_at`]. A confined daemon asks its helper about all paths together that it cannot follow itself.
pub(crate) fn ids_at(paths: &[PathBuf]) -> Vec<io::Result<NamespaceId>> {
    let mut ids: Vec<_> = paths.iter().map(|path| fs::metadata(path).map(|meta| id_of(&meta))).collect();
    let Some(helper) = helper::client() else { return ids };

    // Not only after EACCES: with hidepid, other users' processes seem to be missing.
    let unseen: Vec<usize> = (0..ids.len()).filter(|at| ids[*at].is_err() && !is_of_caller(&paths[*at])).collect();
    for batch in unseen.chunks(MAX_PATHS_PER_REQUEST) {
        let request = HelperRequest::NamespacesAt(batch.iter().map(|at| paths[*at].clone()).collect());
        match helper.ask::<Vec<Result<NamespaceId, HelperError>>>(&request) {
            Ok(seen) => {
                for (at, id) in batch.iter().zip(seen) {
                    ids[*at] = id.map_err(Into::into);
                }
            }
            Err(e) => {
                for at in batch {
                    ids[*at] = Err(io::Error::other(e.to_string()));
                }
            }
        }
    }
    ids
}

/// Whether a path would mean something else to the root helper.
fn is_of_caller(path: &Path) -> bool {
    path.starts_with("/proc/self") || path.starts_with("/proc/thread-self")
}

fn id_of(meta: &fs::Metadata) -> NamespaceId {
    NamespaceId { dev: meta.dev(), ino: meta.ino() }
}

/// Namespaces that only the daemon holds: see [`Namespace::keep`].
static KEPT_NAMESPACES: Mutex<Vec<Namespace>> = Mutex::new(Vec::new());

fn kept() -> MutexGuard<'static, Vec<Namespace>> {
    KEPT_NAMESPACES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The namespaces that [`Namespace::keep`] holds open.
pub(crate) fn all_kept() -> BTreeSet<NamespaceId> {
    kept().iter().map(|namespace| namespace.id).into_set()
}

/// Closes kept namespaces, except those that are `needed`.
pub(crate) fn keep_only(needed: impl Fn(&NamespaceId) -> bool) {
    kept().retain(|namespace| needed(&namespace.id));
}

/// An open network namespace, which exists at least as long as this value.
#[derive(Debug)]
pub struct Namespace {
    file: File,
    id: NamespaceId,
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl From<Namespace> for OwnedFd {
    fn from(namespace: Namespace) -> OwnedFd {
        namespace.file.into()
    }
}

impl Namespace {
    /// Creates a namespace without a name, with its loopback interface up. The kernel removes it with its
    /// last descriptor and process, also after a crash. Needs CAP_SYS_ADMIN.
    pub fn new() -> io::Result<Namespace> {
        Namespace::own()?.run_io(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Netlink::open()?.set_up("lo")?;
            Ok(Namespace::open(Path::new("/proc/thread-self/ns/net"))?)
        })
    }

    /// A path to the namespace for other processes of this user, while this value lives.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }

    /// The namespace that the daemon runs in.
    pub fn own() -> Result<Namespace, Error> {
        Namespace::open(Path::new("/proc/self/ns/net"))
    }

    /// Opens the network namespace at a path.
    pub fn open(path: &Path) -> Result<Namespace, Error> {
        // O_NONBLOCK: a FIFO must not keep us waiting for its writer.
        let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
        let file = match (opened, helper::client()) {
            (Err(_), Some(helper)) if !is_of_caller(path) => {
                let opened = helper.open(&HelperRequest::OpenNamespace(path.to_owned()));
                opened.map(File::from).map_err(|e| match e.kind() {
                    io::ErrorKind::InvalidInput => no_namespace(path),
                    _ => unopened(path, e),
                })?
            }
            (opened, _) => opened.map_err(|e| unopened(path, e))?,
        };

        descriptors::check_room(&file)?;
        let meta = file.metadata().map_err(|e| unopened(path, e))?;
        if !is_nsfs(&file) || !is_network_namespace(&file)? {
            return Err(no_namespace(path));
        }
        Ok(Namespace { id: id_of(&meta), file })
    }

    /// Opens a namespace that a process has open.
    pub(crate) fn of_process(pid: i32, descriptor: i32) -> Result<Namespace, Error> {
        Namespace::open(Path::new(&format!("/proc/{pid}/fd/{descriptor}")))
    }

    /// Keeps the namespace open if the daemon sees neither its path nor a process inside. An engine starts
    /// the container's first process after the attach.
    pub fn keep(&self, sandbox: &Sandbox) {
        if !matches!(find(sandbox, self.id), Ok(Some(_)))
            && let Ok(copy) = self.try_clone()
        {
            kept().push(copy);
        }
    }

    pub fn try_clone(&self) -> Result<Namespace, Error> {
        let file = self.file.try_clone().map_err(failed("cannot reopen a network namespace"))?;
        Ok(Namespace { file, id: self.id })
    }

    pub fn id(&self) -> NamespaceId {
        self.id
    }

    /// Whether the namespace belongs to a user namespace outside of this process's, so that no capability counts there.
    pub(crate) fn is_foreign(&self) -> bool {
        // SAFETY: the descriptor is open, and this request takes no argument.
        let owner = unsafe { libc::ioctl(self.file.as_raw_fd(), libc::NS_GET_USERNS) };
        if owner < 0 {
            // ioctl_ns(2). Before Linux 4.9, the error is ENOTTY.
            return nix::Error::last() == nix::Error::EPERM;
        }
        // SAFETY: the request has returned a new descriptor, which nothing else owns.
        drop(unsafe { OwnedFd::from_raw_fd(owner) });
        false
    }

    /// Does the work on a new thread inside the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
        let mut result = None;
        self.run_boxed(Box::new(|| result = Some(work())))?;
        result.unwrap_or_else(|| unreachable!("the thread has done the work"))
    }

    /// As [`Namespace::run`], for work whose errors keep their kind.
    pub fn run_io<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        self.run(|| Ok(work()))?
    }

    /// The part of [`Namespace::run`] that is not generic, so that it is compiled only once.
    fn run_boxed(&self, work: Box<dyn FnOnce() + Send + '_>) -> Result<(), Error> {
        thread::scope(|scope| {
            let spawned = thread::Builder::new().name("netns".to_owned()).spawn_scoped(scope, || {
                self.enter()?;
                work();
                Ok(())
            });
            let thread = spawned.map_err(failed("cannot start a thread"))?;
            thread.join().map_err(|_panic| Error::Failed("a task in the network namespace panicked".to_owned()))?
        })
    }

    /// Moves the calling thread into the namespace.
    pub fn enter(&self) -> Result<(), Error> {
        // No capability is needed if the thread is already there.
        if id_at(Path::new("/proc/thread-self/ns/net")).ok() == Some(self.id) {
            return Ok(());
        }
        setns(&self.file, CloneFlags::CLONE_NEWNET)
            .map_err(failed("cannot enter the network namespace; the daemon needs CAP_SYS_ADMIN"))
    }
}

/// Nearly everywhere, so that [`path`] has no choice to make. It runs for each container each second.
static IS_VAR_RUN_A_LINK_TO_RUN: LazyLock<bool> =
    LazyLock::new(|| fs::read_link("/var/run").is_ok_and(|to| to == Path::new("/run") || to == Path::new("../run")));

/// Where a sandbox's namespace is found. `None` for the daemon's own.
pub fn path(sandbox: &Sandbox) -> Result<Option<PathBuf>, Error> {
    match sandbox {
        Sandbox::Tap(_) => Ok(None),
        Sandbox::Pid(pid) => Ok(Some(format!("/proc/{pid}/ns/net").into())),
        Sandbox::Netns(name) if name.starts_with('/') => Ok(Some(name.into())),
        Sandbox::Netns(name) if name.is_empty() || name.contains('/') || name.starts_with('.') => Err(Error::invalid(
            format!("{name:?} is not a valid namespace name: use a name under /run/netns, or an absolute path"),
        )),
        Sandbox::Netns(name) if *IS_VAR_RUN_A_LINK_TO_RUN => Ok(Some(Path::new("/run/netns").join(name))),
        Sandbox::Netns(name) => {
            let [first, second] = ["/run/netns", "/var/run/netns"].map(|d| Path::new(d).join(name));
            // Where neither exists, the first makes the better error.
            Ok(Some(if !first.exists() && second.exists() { second } else { first }))
        }
    }
}

/// The namespaces of all processes, with a path through which each can be opened.
pub(crate) fn of_processes() -> io::Result<Vec<(NamespaceId, PathBuf)>> {
    // A confined daemon gets EACCES for every container, which would all seem to have ended.
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::ProcessNamespaces);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let path = entry.path().join("ns/net");
        match id_at(&path) {
            Ok(id) => found.push((id, path)),
            Err(e) if is_nowhere(&e) || e.kind() == io::ErrorKind::PermissionDenied => {}
            Err(e) => return Err(e),
        }
    }
    Ok(found)
}

/// Whether an error says that nothing is at a path, or that the process there has ended.
pub(crate) fn is_nowhere(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ESRCH))
}

/// Opens a namespace that was seen before: at its path, as a kept one, or through a process inside.
/// `None` if the namespace is gone for certain.
pub fn find(sandbox: &Sandbox, wanted: NamespaceId) -> Result<Option<Namespace>, Error> {
    let Some(path) = path(sandbox)? else {
        return Namespace::own().map(|own| Some(own).filter(|n| n.id == wanted));
    };

    if let Some(found) = open_at(&path)?.filter(|n| n.id == wanted) {
        return Ok(Some(found));
    }
    if let Some(held) = kept().iter().find(|namespace| namespace.id == wanted) {
        return held.try_clone().map(Some);
    }

    let processes = of_processes().map_err(failed("cannot search for a network namespace"))?;
    for (_, path) in processes.into_iter().filter(|(id, _)| *id == wanted) {
        if let Some(found) = open_at(&path)?.filter(|n| n.id == wanted) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Opens the namespace that an endpoint's interface is in. `None` if the namespace is gone for certain.
pub fn of(attachment: &Attachment) -> Result<Option<Namespace>, Error> {
    of_engine(attachment)?.map_or_else(|| find(&attachment.sandbox, attachment.namespace), |made| Ok(Some(made)))
}

/// Opens the sandbox of an engine's endpoint. The engine makes it after the interface, at a path that it never uses
/// again.
pub(crate) fn of_engine(attachment: &Attachment) -> Result<Option<Namespace>, Error> {
    let path = if attachment.engine { path(&attachment.sandbox)? } else { None };
    path.map_or(Ok(None), |path| open_at(&path))
}

/// Opens the network namespace at a path. `None` if there is none.
pub(crate) fn open_at(path: &Path) -> Result<Option<Namespace>, Error> {
    match Namespace::open(path) {
        Err(Error::Refused(_)) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Whether an nsfs file is a network namespace, rather than a mount or user namespace, say.
fn is_network_namespace(file: &File) -> Result<bool, Error> {
    // SAFETY: the descriptor is open, and this request takes no argument.
    let kind = unsafe { libc::ioctl(file.as_raw_fd(), libc::NS_GET_NSTYPE) };
    if kind >= 0 {
        return Ok(kind == libc::CLONE_NEWNET);
    }
    // NS_GET_NSTYPE came with Linux 4.11. setns(2) checks the type too, and does so before the privileges.
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, || setns(file, CloneFlags::CLONE_NEWNET) != Err(nix::Error::EINVAL));
        Ok(thread.map_err(failed("cannot start a thread"))?.join().unwrap_or(false))
    })
}

pub(crate) fn is_nsfs(file: &impl AsFd) -> bool {
    nix::sys::statfs::fstatfs(file).is_ok_and(|fs| fs.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

fn no_namespace(path: &Path) -> Error {
    Error::invalid(format!(
        "{} is not a network namespace: use a name under /run/netns, or a path such as /proc/PID/ns/net",
        path.display()
    ))
}

fn unopened(path: &Path, e: io::Error) -> Error {
    match is_nowhere(&e) {
        true => Refusal::NotFound(format!(
            "there is no network namespace {}: check `ip netns list`, or whether the process has exited",
            path.display()
        ))
        .into(),
        false => Error::Failed(format!("cannot open the network namespace {}: {e}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_namespaces_are_opened() {
        let own = Namespace::own().unwrap();
        assert_eq!(own.id(), id_at(Path::new("/proc/self/ns/net")).unwrap());
        for wrong in ["/proc/self/ns/mnt", "/etc/passwd", "/dev/null", "/proc/self/ns"] {
            let message = Namespace::open(Path::new(wrong)).unwrap_err().to_string();
            assert!(message.contains("is not a network namespace"), "{message}");
        }
        let message = Namespace::open(Path::new("/run/netns/none")).unwrap_err().to_string();
        assert!(message.contains("there is no network namespace"), "{message}");
    }

    #[test]
    fn names_stay_below_their_directory() {
        for bad in ["", "..", "a/b", "../x"] {
            assert!(path(&Sandbox::Netns(bad.into())).is_err(), "{bad}");
        }
        let named = path(&Sandbox::Netns("c1".into())).unwrap();
        assert_eq!(named, Some("/run/netns/c1".into()));
    }

    #[test]
    fn this_process_is_found_by_its_namespace() {
        let own = Namespace::own().unwrap().id();
        assert!(of_processes().unwrap().iter().any(|(id, _)| *id == own));
        assert!(find(&Sandbox::Netns("gone".into()), own).unwrap().is_some());
    }

    #[test]
    fn only_a_path_that_leads_nowhere_says_that_a_namespace_is_gone() {
        let gone = NamespaceId { dev: 0, ino: 0 };
        for nowhere in ["/run/netns/none", "/proc/0/ns/net", "/etc/passwd/net", "/etc/passwd"] {
            assert!(find(&Sandbox::Netns(nowhere.into()), gone).unwrap().is_none(), "{nowhere}");
        }
        let too_long = format!("/{}", "x".repeat(300));
        find(&Sandbox::Netns(too_long), gone).unwrap_err();
    }
}
