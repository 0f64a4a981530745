//! Symlink-safe access to files in directories that a container's owner controls.
//!
//! Root opens them, so a symlink in place of the file, or of a directory above it, could lead to any file of the
//! host. No symlink is followed: the path is walked from `/` with openat(2) and O_NOFOLLOW. The owner can still replace
//! the file with another of its own files.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, openat, unlinkat};

use crate::host::helper::{self, HelperRequest};

/// A larger file is no resolv.conf.
const MAX_RESOLV_CONF_SIZE: u64 = 1 << 16;

/// A file's directory, open, and the file's name in it.
struct NofollowPath<'a> {
    directory: OwnedFd,
    name: &'a OsStr,
}

impl NofollowPath<'_> {
    fn find(path: &Path) -> io::Result<NofollowPath<'_>> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let (Some(name), Some(parent)) = (path.file_name(), path.parent()) else {
            return Err(wrong("it is not a file path"));
        };
        let mut directory = openat(CWD, "/", flags, Mode::empty())?;
        let mut so_far = PathBuf::from("/");
        for part in parent.components() {
            match part {
                Component::RootDir => continue,
                Component::Normal(part) => so_far.push(part),
                _ => return Err(wrong("it contains \"..\"")),
            }
            directory = match openat(&directory, part.as_os_str(), flags, Mode::empty()) {
                Err(e) if e == rustix::io::Errno::NOTDIR => {
                    let why = format!("{} is a symbolic link or is not a directory", so_far.display());
                    return Err(io::Error::new(ErrorKind::NotADirectory, why));
                }
                opened => opened?,
            };
        }
        Ok(NofollowPath { directory, name })
    }

    fn open(&self, flags: OFlags) -> io::Result<File> {
        // O_NONBLOCK: open(2) of a FIFO would block.
        let flags = flags | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(&self.directory, self.name, flags, Mode::empty())?);
        match file.metadata()?.is_file() {
            true => Ok(file),
            false => Err(wrong("it is not a regular file")),
        }
    }

    /// Makes a file that all may read.
    fn create(&self) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&self.directory, self.name, flags, Mode::RUSR | Mode::WUSR)?;
        rustix::fs::fchmod(&file, Mode::from_raw_mode(0o644))?;
        Ok(file.into())
    }
}

/// A file's text; `None` if there is no such file.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::ReadResolverFile(path.to_owned()));
    }
    let file = match NofollowPath::find(path).and_then(|place| place.open(OFlags::RDONLY)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    // Only the beginning of such a file could be put back.
    if file.metadata()?.len() > MAX_RESOLV_CONF_SIZE {
        return Err(wrong("it is too large for a resolv.conf"));
    }
    text(file).map(Some)
}

/// The first [`MAX_RESOLV_CONF_SIZE`] bytes of a file.
fn text(file: File) -> io::Result<String> {
    let mut text = String::new();
    file.take(MAX_RESOLV_CONF_SIZE).read_to_string(&mut text)?;
    Ok(text)
}

/// Writes a file in place, or makes it.
pub(crate) fn write(path: &Path, text: &str) -> io::Result<()> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::WriteResolvConf(path.to_owned(), text.to_owned()));
    }
    let place = NofollowPath::find(path)?;
    let mut file = match place.open(OFlags::WRONLY) {
        Err(e) if e.kind() == ErrorKind::NotFound => place.create()?,
        file => file?,
    };
    file.set_len(0)?;
    file.write_all(text.as_bytes())
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::RemoveResolvConf(path.to_owned()));
    }
    let place = NofollowPath::find(path)?;
    Ok(unlinkat(&place.directory, place.name, AtFlags::empty())?)
}

fn wrong(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, why)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_link_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let [secret, etc] = ["secret", "etc"].map(|name| root.join(name));
        fs::create_dir(&secret).unwrap();
        fs::write(secret.join("file"), "secret").unwrap();
        symlink(&secret, &etc).unwrap();
        symlink(secret.join("file"), secret.join("link")).unwrap();
        for path in [etc.join("file"), secret.join("link"), etc.join("../secret/file")] {
            read(&path).unwrap_err();
            write(&path, "x").unwrap_err();
        }
        remove(&etc.join("file")).unwrap_err();
        let why = write(&etc.join("new"), "x").unwrap_err().to_string();
        assert!(why.contains("etc is a symbolic link"), "{why}");
        assert_eq!(fs::read_to_string(secret.join("file")).unwrap(), "secret");
        assert!(!secret.join("new").exists());
    }

    #[test]
    fn files_are_made_written_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join("file");
        assert_eq!(read(&path).unwrap(), None);
        for text in ["a longer text", "short"] {
            write(&path, text).unwrap();
            assert_eq!(read(&path).unwrap().as_deref(), Some(text));
        }
        remove(&path).unwrap();
        assert!(!path.exists());
    }
}
