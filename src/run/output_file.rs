//! A file that `vxmesh run` writes where the command can write too.
//!
//! The command can delete the file, or put a link in its place or in that of a directory above it. Under bubblewrap,
//! that link may lead to a file that only vxmesh can write. So the path is resolved before the command starts, and no
//! link is followed afterwards.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Stat, fstat, mkdirat, openat, statat, unlinkat};
use rustix::io::Errno;

const DIRECTORY_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

#[derive(Debug)]
pub(super) struct OutputFile {
    /// The working directory or /. It is of the host's mount namespace, in which the state's tmpfs covers nothing.
    base: OwnedFd,
    /// From `base` to the file.
    directories: PathBuf,
    name: OsString,
}

impl OutputFile {
    /// Makes the file if it is missing, and fails if it is a link or no regular file. Call this before any namespace is
    /// entered.
    pub(super) fn new(path: &Path) -> io::Result<OutputFile> {
        let path = std::path::absolute(path)?;
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::IsADirectory)?;

        // The directories above the working directory may be closed to this user.
        let working_directory = env::current_dir()?;
        let parent = if parent == working_directory { parent.to_owned() } else { parent.canonicalize()? };
        let (base, directories) = match parent.strip_prefix(&working_directory) {
            Ok(below) => (".", below.to_owned()),
            Err(_) => ("/", parent.iter().skip(1).collect()),
        };

        let base = openat(CWD, base, DIRECTORY_FLAGS, Mode::empty())?;
        let file = OutputFile { base, directories, name: name.to_owned() };
        let directory = file.open_directory()?;
        if file.is_replaced(&directory) {
            return Err(no_plain_file());
        }
        file.open().map(|_| file)
    }

    /// Opens the file to read and to append. Makes it again if it is gone, or if a link or a FIFO has taken its place.
    pub(super) fn open(&self) -> io::Result<File> {
        let directory = self.open_directory()?;
        if self.is_replaced(&directory) {
            unlinkat(&directory, &self.name, AtFlags::empty())?;
        }

        // A running command can replace it again at this moment.
        let flags =
            OFlags::RDWR | OFlags::APPEND | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = openat(&directory, &self.name, flags, Mode::from_raw_mode(0o666))?;
        if is_plain_file(&fstat(&file)?) { Ok(file.into()) } else { Err(no_plain_file()) }
    }

    fn is_replaced(&self, directory: &OwnedFd) -> bool {
        statat(directory, &self.name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|found| !is_plain_file(&found))
    }

    /// Makes the directories that are gone, as after `git clean`.
    fn open_directory(&self) -> io::Result<OwnedFd> {
        let mut directory = self.base.try_clone()?;
        for name in &self.directories {
            directory = match openat(&directory, name, DIRECTORY_FLAGS, Mode::empty()) {
                Err(Errno::NOENT) => {
                    mkdirat(&directory, name, Mode::from_raw_mode(0o777))?;
                    openat(&directory, name, DIRECTORY_FLAGS, Mode::empty())?
                }
                opened => opened?,
            };
        }
        Ok(directory)
    }
}

/// Whether it is a regular file without a second name.
fn is_plain_file(file: &Stat) -> bool {
    FileType::from_raw_mode(file.st_mode) == FileType::RegularFile && file.st_nlink <= 1
}

fn no_plain_file() -> io::Error {
    io::Error::other("it is a link, or not a regular file")
}
