//! Parses /proc/PID/net/unix and /proc/PID/mountinfo. A container chooses the paths in its own.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Num, RefCount, Protocol, Flags, Type, St and Inode.
const FIELDS_BEFORE_SOCKET_NAME: usize = 7;

/// The names that sockets were given by bind(2), without the abstract ones. A name repeats for each connection.
pub(crate) fn socket_names(table: &[u8]) -> impl Iterator<Item = &Path> {
    let rows = table.split(|byte| *byte == b'\n').skip(1);
    rows.filter_map(socket_name)
}

fn socket_name(row: &[u8]) -> Option<&Path> {
    let mut rest = row;
    for _ in 0..FIELDS_BEFORE_SOCKET_NAME {
        // The inode is padded.
        rest = rest.trim_ascii_start();
        let blank = rest.iter().position(|byte| *byte == b' ')?;
        rest = &rest[blank + 1..];
    }

    let is_path = rest.first().is_some_and(|first| *first != b'@');
    if is_path { Some(Path::new(OsStr::from_bytes(rest))) } else { None }
}

/// A file as its file system knows it, wherever that is mounted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Location {
    /// `major:minor`.
    pub(crate) device: Vec<u8>,
    path: PathBuf,
}

/// The mounts that one process sees.
#[derive(Debug)]
pub(crate) struct MountTable {
    /// What is mounted, by mount point.
    roots: HashMap<OsString, Location>,
}

impl MountTable {
    /// See proc_pid_mountinfo(5). Of several mounts at one point, the last is on top.
    pub(crate) fn parse(mountinfo: &[u8]) -> MountTable {
        let mut roots = HashMap::new();
        for row in mountinfo.split(|byte| *byte == b'\n') {
            let mut fields = row.split(|byte| *byte == b' ').skip(2);
            if let (Some(device), Some(root), Some(point)) = (fields.next(), fields.next(), fields.next()) {
                roots.insert(unescape(point), Location { device: device.to_owned(), path: unescape(root).into() });
            }
        }
        MountTable { roots }
    }

    /// Follows no symbolic links.
    pub(crate) fn locate(&self, path: &Path) -> Option<Location> {
        path.ancestors().find_map(|point| {
            let root = self.roots.get(point.as_os_str())?;
            Some(Location { device: root.device.clone(), path: rebase(path, point, &root.path)? })
        })
    }

    /// Each bind mount gives a file one more path.
    pub(crate) fn paths_of(&self, file: &Location) -> impl Iterator<Item = PathBuf> {
        let same_device = self.roots.iter().filter(|(_, root)| root.device == file.device);
        same_device.filter_map(|(point, root)| rebase(&file.path, &root.path, point.as_ref()))
    }

    /// The points at which a part of a file system is mounted, which may be a single file, each with that part.
    pub(crate) fn bind_mounts(&self) -> impl Iterator<Item = (&Path, &Path)> {
        let parts = self.roots.iter().filter(|(_, root)| root.path != Path::new("/"));
        parts.map(|(point, root)| (Path::new(point), root.path.as_path()))
    }
}

fn rebase(path: &Path, from: &Path, to: &Path) -> Option<PathBuf> {
    let mut rebased = to.to_owned();
    // Unlike `join`, this appends no slash if nothing is left.
    rebased.extend(path.strip_prefix(from).ok()?);
    Some(rebased)
}

/// The kernel writes blanks, tabs, newlines and backslashes in octal, as `\040`.
fn unescape(mut field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                bytes.push(((high - b'0') << 6) | ((middle - b'0') << 3) | (low - b'0'));
                field = rest;
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                field = rest;
            }
            [] => return OsString::from_vec(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_and_relative_names_are_listed_and_abstract_ones_are_not() {
        let mut table = "Num       RefCount Protocol Flags    Type St Inode Path\n".to_owned();
        for name in [" /run/a b.sock", " @/tmp/.X11-unix/X0", "", " rel/ative"] {
            table += &format!("0000000000000000: 00000002 00000000 00010000 0001 01   817{name}\n");
        }

        let names: Vec<&Path> = socket_names(table.as_bytes()).collect();
        assert_eq!(names, ["/run/a b.sock", "rel/ative"].map(Path::new));
    }

    #[test]
    fn a_path_in_a_volume_leads_to_all_paths_on_the_host() {
        let container = MountTable::parse(b"9 8 0:50 / / rw\n10 9 8:1 /ada/my\\040db /data rw\n");
        let host = MountTable::parse(
            b"1 0 8:2 / / rw\n2 1 8:1 / /home rw\n3 1 8:1 /ada/my\\040db/s /db.sock rw\n4 1 8:1 /ada/my /other rw\n",
        );

        let file = container.locate("/data/s".as_ref()).unwrap();
        let mut paths: Vec<OsString> = host.paths_of(&file).map(Into::into).collect();
        paths.sort();
        assert_eq!(paths, ["/db.sock", "/home/ada/my db/s"]);

        let private = container.locate("/tmp/s".as_ref()).unwrap();
        assert_eq!(host.paths_of(&private).count(), 0);
    }
}
