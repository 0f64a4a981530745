//! Binds unix sockets, and cleans up their files. A killed process leaves a stale socket file, which the next process
//! must remove. Other files, and sockets that a process has open, stay.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, fchmod};
use socket2::{Domain, SockAddr, Socket, Type};

/// The file of a listener. Dropping this value removes the file, unless another file has taken its place.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: Option<(u64, u64)>,
}

impl SocketFile {
    /// The file of a listener that another process has bound.
    pub(crate) fn adopt(path: &Path) -> SocketFile {
        SocketFile { path: path.to_owned(), inode: inode(path) }
    }

    /// Leaves the file to another process.
    pub(crate) fn keep(mut self) {
        self.inode = None;
    }

    /// Whether clients still reach the listener by its path.
    pub(crate) fn is_in_place(&self) -> bool {
        self.inode.is_some() && inode(&self.path) == self.inode
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.is_in_place() {
            remove(&self.path);
        }
    }
}

/// Listens at a path, and replaces only a socket that no process has open. Without `mode`, the umask decides who may
/// connect. The listener blocks.
///
/// # Errors
/// `AddrInUse` if a process has a socket there, and `AlreadyExists` if another kind of file is there.
pub(crate) fn listen(path: &Path, mode: Option<u32>) -> io::Result<(UnixListener, SocketFile)> {
    make_room(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The mode is set before the socket has a name, so that the file is never open to more users.
    if let Some(mode) = mode {
        fchmod(&socket, Mode::from_bits_truncate(mode))?;
    }
    socket.bind(&SockAddr::unix(path)?)?;
    let file = SocketFile::adopt(path);
    // The umask has taken permissions away.
    if let Some(mode) = mode {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    socket.listen(1024)?;
    Ok((socket.into(), file))
}

/// As [`listen`], for this user and a group: by default, the user's own.
pub(crate) fn listen_for_group(path: &Path, group: Option<u32>) -> io::Result<(UnixListener, SocketFile)> {
    let bound = listen(path, Some(0o660))?;
    group.map_or(Ok(()), |group| lchown(path, None, Some(group)))?;
    Ok(bound)
}

/// Makes the missing directories above a socket. With a group, all may search those, whatever the umask: the socket's
/// own mode decides who connects.
pub(crate) fn create_directories(socket: &Path, group: Option<u32>) -> io::Result<()> {
    let above = socket.ancestors().skip(1).filter(|directory| !directory.as_os_str().is_empty());
    let missing: Vec<&Path> = above.take_while(|directory| !directory.exists()).collect();

    for directory in missing.into_iter().rev() {
        match fs::create_dir(directory) {
            Ok(()) if group.is_some() => fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?,
            Ok(()) => {}
            Err(e) if e.kind() == ErrorKind::AlreadyExists && directory.is_dir() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Removes a file if it is a socket, also one that is open. Use this only for names in the data directory.
pub(crate) fn remove(path: &Path) {
    if inode(path).is_some() {
        // The next `bind` reports a file that stays.
        let _ = fs::remove_file(path);
    }
}

/// Whether a file is a socket that no process has open.
pub(crate) fn is_dead(path: &Path) -> bool {
    inode(path).is_some() && probe(path).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
}

/// Whether a connection leads to the socket that was bound with this file name. A confined daemon can rename sockets in
/// the data directory, but getpeername(2) returns the original path.
pub(crate) fn is_peer_bound_as(socket: &Socket, name: &str) -> io::Result<bool> {
    Ok(socket.peer_addr()?.as_pathname().is_some_and(|path| path.ends_with(name)))
}

/// Connects a datagram socket. A stream listener neither notices nor blocks that: the kernel returns EPROTOTYPE if a
/// listener is there, and ECONNREFUSED for a stale file.
fn probe(path: &Path) -> io::Result<()> {
    UnixDatagram::unbound()?.connect(path)
}

fn make_room(path: &Path) -> io::Result<()> {
    // `bind` reports what is wrong with the path.
    let Ok(file) = fs::symlink_metadata(path) else { return Ok(()) };
    if !file.file_type().is_socket() {
        return Err(io::Error::new(ErrorKind::AlreadyExists, "the path exists and is not a socket"));
    }
    match probe(path) {
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) if e.raw_os_error() != Some(libc::EPROTOTYPE) => Err(e),
        _ => Err(io::Error::new(ErrorKind::AddrInUse, "another process is listening on it")),
    }
}

/// The device and the inode of a socket's file. `None` for other files.
fn inode(path: &Path) -> Option<(u64, u64)> {
    let file = fs::symlink_metadata(path).ok()?;
    if file.file_type().is_socket() { Some((file.dev(), file.ino())) } else { None }
}
