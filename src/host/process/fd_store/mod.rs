//! A file descriptor store: keeps the TAPs, the containers' DNS sockets and the VXLAN sockets open while the daemon
//! restarts. Frames and queries then wait in the kernel, and no interface loses its carrier.
//!
//! Each daemon starts a *holder*, `vxmesh hold`, and gives it a copy of each descriptor at once, so that these also
//! survive a crash. The holder passes them to the next daemon, and exits. systemd's own store would not do, since
//! not every host has systemd.
//!
//! The daemon replaces a holder that ends or hangs. For that, it remembers all that the holder has. It shares
//! these descriptors with their users, since duplicates would count against RLIMIT_NOFILE.
//!
//! | file | what it has |
//! | --- | --- |
//! | this one | the daemon's side |
//! | `holder` | the process, and how long it keeps what |
//! | `key` | the names of descriptors |
//! | `channel` | messages with descriptors (SCM_RIGHTS) |
//!
//! All daemons connect to the same socket in the data directory. Other versions read what the holder sends, so the
//! format is frozen: keys of 32 bytes, with a descriptor for each key. A daemon closes what it does not know.

pub(in crate::host) mod channel;
mod holder;
mod key;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use socket2::{Domain, SockAddr, Socket, Type};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::sys::fd_passing::SharedFd;
use vxmesh_datapath::workers::tap::Tap;

pub(crate) use self::holder::{HOLDER_NAME, hold};
pub(crate) use self::key::{DnsFd, FdKey};
use super::liveness::{ProcessLiveness, is_hung_up};
use crate::host::error::{Error, failed};
use crate::host::helper::{self, HelperRequest};
use crate::host::os::socket_file;

/// The socket in the data directory.
pub(crate) const FD_STORE_SOCKET: &str = "interfaces.sock";
/// How long a daemon waits for its own holder, which may have been swapped out.
const HOLDER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Daemons that were refused the data directory stay in the backlog until the running one ends.
const HOLDER_BACKLOG: i32 = 16;
/// How long a new daemon waits for a holder of 0.10 to unlock the data directory, before it polls the lock.
const HOLDER_WAKEUP_TIMEOUT_MS: u16 = 10;

/// A connection to the holder of the previous daemon.
#[derive(Debug)]
pub(crate) struct PreviousHolder(Socket);

impl PreviousHolder {
    /// Call this before locking the data directory: a holder of 0.10 keeps that lock until the next daemon connects.
    /// Reads nothing, so root may call this before `--user` takes effect.
    pub(crate) fn connect(dir: &Path) -> Option<PreviousHolder> {
        let connection = channel::connect(&dir.join(FD_STORE_SOCKET)).ok()?;

        // A confined daemon can rename other sockets in the data directory.
        let peer = connection.peer_addr().ok()?;
        if !peer.as_pathname()?.ends_with(FD_STORE_SOCKET) {
            return None;
        }

        channel::is_readable(&connection, HOLDER_WAKEUP_TIMEOUT_MS.into());
        Some(PreviousHolder(connection))
    }

    /// Takes all descriptors. On return, the holder has closed its own.
    pub(crate) fn take(self) -> BTreeMap<FdKey, OwnedFd> {
        let mut taken = BTreeMap::new();
        loop {
            match channel::receive(&self.0) {
                Ok(Some((keys, descriptors))) => taken.extend(FdKey::parse(&keys).zip(descriptors)),
                Ok(None) => break,
                Err(e) => {
                    tracing::debug!("cannot take over the previous daemon's descriptors, reopening them: {e}");
                    break;
                }
            }
        }
        tracing::debug!(descriptors = taken.len(), "interfaces and sockets have stayed open");
        taken
    }
}

/// What a daemon has inherited, and its way to the next one.
#[derive(Debug, Default)]
pub(crate) struct FdStore {
    inherited: Mutex<BTreeMap<FdKey, OwnedFd>>,
    /// Locked for one exchange with the holder.
    kept: Mutex<KeptDescriptors>,
    /// Unused with `--user`, where the root helper has the process.
    process: HolderProcess,
}

impl FdStore {
    pub(crate) fn inherit(previous: Option<PreviousHolder>) -> FdStore {
        let inherited = previous.map(PreviousHolder::take).unwrap_or_default();
        FdStore { inherited: Mutex::new(inherited), ..FdStore::default() }
    }

    /// Starts the first holder.
    pub(crate) fn start_holder(&self, dir: &Path) {
        // After an error, `supervise_holder` tries again, and reports it.
        locked(&self.kept).holder = self.spawn_holder(dir).ok();
    }

    /// Replaces a holder that has ended or hangs, and gives the new one all descriptors. Call this once a second.
    ///
    /// A failed exchange leaves the replacement to this function. Its thread may be in a container's network namespace,
    /// which a holder from there would keep alive.
    pub(crate) fn supervise_holder(&self, dir: &Path) -> Result<(), Error> {
        if locked(&self.kept).check_holder() {
            return Ok(());
        }

        let holder = self.spawn_holder(dir).map_err(failed("cannot start `vxmesh hold`"))?;
        // Await one reply. Otherwise, holders that end as soon as they start would never be a problem of `status`.
        holder::request_release(&holder, &[]).map_err(failed("the new `vxmesh hold` does not answer"))?;
        locked(&self.kept).hand_to(holder).map_err(failed("cannot pass the descriptors to `vxmesh hold`"))?;
        tracing::info!("a new `vxmesh hold` is now keeping the interfaces and sockets open");
        Ok(())
    }

    fn spawn_holder(&self, dir: &Path) -> io::Result<Socket> {
        match helper::client() {
            Some(helper) => helper.open(&HelperRequest::StartFdStore).map(Socket::from),
            None => self.process.replace(dir),
        }
    }

    /// Whether [`FdStore::claim`] would return a descriptor.
    pub(crate) fn has_inherited(&self, key: FdKey) -> bool {
        locked(&self.inherited).contains_key(&key)
    }

    /// Takes a descriptor that the previous daemon has left open.
    pub(crate) fn claim(&self, key: FdKey) -> Option<OwnedFd> {
        locked(&self.inherited).remove(&key)
    }

    /// Closes the inherited descriptors that nobody has claimed, such as those of containers that have ended.
    pub(crate) fn close_unclaimed(&self) {
        let unclaimed = std::mem::take(&mut *locked(&self.inherited));
        drop(unclaimed);
    }

    /// Gives the holder copies of a few descriptors, in place of those with the same keys.
    pub(crate) fn keep(&self, descriptors: &[(FdKey, SharedFd)]) {
        let borrowed: Vec<_> = descriptors.iter().map(|(key, descriptor)| (*key, descriptor.as_fd())).collect();
        let mut kept = locked(&self.kept);
        kept.with_holder(|holder| holder::send_descriptors(holder, &borrowed));
        kept.shared.extend(descriptors.iter().cloned());
    }

    /// Forgets descriptors, and waits for the holder to close its copies: one would keep an interface busy, or a port
    /// taken.
    pub(crate) fn release(&self, keys: &[FdKey]) {
        let mut kept = locked(&self.kept);
        let released: Vec<SharedFd> = keys.iter().filter_map(|key| kept.shared.remove(key)).collect();
        kept.with_holder(|holder| holder::request_release(holder, keys));

        // Unlock first: closing a TAP's last descriptor may take seconds.
        drop(kept);
        drop(released);
    }

    pub(crate) fn keep_tap(&self, endpoint: &Id, tap: &Tap) {
        self.keep(&[(FdKey::tap(endpoint), tap.share())]);
    }

    pub(crate) fn release_tap(&self, endpoint: &Id) {
        self.release(&[FdKey::tap(endpoint)]);
    }
}

/// What the next daemon should get, and the connection to the holder that has it.
#[derive(Debug, Default)]
struct KeptDescriptors {
    /// For a new holder. Workers and DNS tasks use the same descriptors.
    shared: BTreeMap<FdKey, SharedFd>,
    /// `None` while there is no holder that answers. The holder takes the end of this connection for the daemon's.
    holder: Option<Socket>,
    liveness: ProcessLiveness,
}

impl KeptDescriptors {
    /// Probes the holder, and gives it up if it has ended or hangs. Returns whether there still is one.
    fn check_holder(&mut self) -> bool {
        let Some(holder) = &self.holder else { return false };
        if is_hung_up(holder) {
            self.give_up_holder("has exited");
        } else if self.liveness.check(Instant::now(), |probe| holder::send_probe(holder, probe)) {
            self.give_up_holder("hangs");
        }
        self.holder.is_some()
    }

    /// Runs an exchange, if there is a holder. One that fails it has missed a message, and is given up.
    fn with_holder(&mut self, exchange: impl FnOnce(&Socket) -> io::Result<()>) {
        if let Some(Err(e)) = self.holder.as_ref().map(exchange) {
            self.give_up_holder(&format!("does not answer ({e})"));
        }
    }

    fn give_up_holder(&mut self, fault: &str) {
        tracing::warn!("`vxmesh hold` {fault}: restarting it");
        self.holder = None;
        self.liveness = ProcessLiveness::default();
    }

    /// Gives a new holder all descriptors.
    fn hand_to(&mut self, holder: Socket) -> io::Result<()> {
        holder::send_all(&holder, &self.shared)?;
        self.holder = Some(holder);
        Ok(())
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The process `vxmesh hold` that was started last.
#[derive(Debug, Default)]
pub(crate) struct HolderProcess(Mutex<Option<Child>>);

impl HolderProcess {
    /// Kills the earlier holder, and spawns one with the listener as its stdin. Returns the first connection.
    pub(crate) fn replace(&self, dir: &Path) -> io::Result<Socket> {
        let mut process = locked(&self.0);
        // One that hangs would keep the VXLAN port from the next daemon.
        if let Some(mut earlier) = process.take() {
            earlier.kill()?;
            earlier.wait()?;
        }

        let (listener, connection) = listen(dir)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("vxmesh").arg("hold").stdin(OwnedFd::from(listener));
        // A pipe that reads the daemon's log must end with the daemon.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        *process = Some(command.process_group(0).spawn()?);
        Ok(connection)
    }
}

/// Returns the holder's listener, and a connection that waits in its backlog.
fn listen(dir: &Path) -> io::Result<(Socket, Socket)> {
    let path = dir.join(FD_STORE_SOCKET);
    // A killed process leaves its socket.
    socket_file::remove(&path);
    let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    listener.bind(&SockAddr::unix(&path)?)?;
    listener.listen(HOLDER_BACKLOG)?;

    let connection = channel::connect(&path)?;
    connection.set_read_timeout(Some(HOLDER_RESPONSE_TIMEOUT))?;
    connection.set_write_timeout(Some(HOLDER_RESPONSE_TIMEOUT))?;
    Ok((listener, connection))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::UdpSocket;
    use std::os::unix::fs::MetadataExt;
    use std::sync::Arc;
    use std::thread;

    use super::*;
    use vxmesh_controlplane::node::NamespaceId;

    /// As [`FdStore::start_holder`], with a thread for the process.
    fn start(dir: &Path) -> (FdStore, thread::JoinHandle<io::Result<()>>) {
        let (listener, connection) = listen(dir).unwrap();
        let store = FdStore::default();
        locked(&store.kept).hand_to(connection).unwrap();
        (store, thread::spawn(move || hold(listener.as_fd())))
    }

    fn endpoint(number: usize) -> Id {
        let mut id = [7; 32];
        id[..size_of::<usize>()].copy_from_slice(&number.to_ne_bytes());
        Id(id)
    }

    fn inode(file: &File) -> u64 {
        file.metadata().unwrap().ino()
    }

    #[test]
    fn the_next_daemon_gets_each_descriptor_that_was_not_released() {
        let dir = tempfile::tempdir().unwrap();
        let (before, holder) = start(dir.path());
        let mut inodes = Vec::new();
        for number in 0..channel::MAX_FDS_PER_MESSAGE + 2 {
            let file = tempfile::tempfile_in(dir.path()).unwrap();
            inodes.push(inode(&file));
            before.keep(&[(FdKey::tap(&endpoint(number)), Arc::new(file))]);
        }
        before.release_tap(&endpoint(0));
        // A daemon that was refused the data directory has left a connection in the backlog.
        drop(PreviousHolder::connect(dir.path()));
        let previous = PreviousHolder::connect(dir.path());
        drop(before);

        let next = FdStore::inherit(previous);
        holder.join().unwrap().unwrap();
        assert!(next.claim(FdKey::tap(&endpoint(0))).is_none());
        for (number, expected) in inodes.into_iter().enumerate().skip(1) {
            assert_eq!(inode(&next.claim(FdKey::tap(&endpoint(number))).unwrap().into()), expected);
        }
        assert!(!dir.path().join(FD_STORE_SOCKET).exists());
    }

    #[test]
    #[ignore = "takes seconds"]
    fn without_a_next_daemon_the_holder_frees_the_vxlan_port() {
        let dir = tempfile::tempdir().unwrap();
        let (before, holder) = start(dir.path());
        let receiver = UdpSocket::bind("127.0.81.1:0").unwrap();
        let at = receiver.local_addr().unwrap();
        before.keep(&[(FdKey::underlay(NamespaceId { dev: 1, ino: 2 }, 0), Arc::new(receiver))]);
        drop(before);

        let ended = Instant::now();
        holder.join().unwrap().unwrap();
        assert!(ended.elapsed() < Duration::from_secs(5), "only TAPs and DNS sockets are held for longer");
        UdpSocket::bind(at).unwrap();
    }
}
