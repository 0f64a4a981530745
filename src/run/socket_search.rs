//! Finds the files of the unix sockets that are bound on this host. It connects to none of them.
//!
//! The kernel lists only the name that a server gave to bind(2), and only within a network namespace.
//!
//! | the socket | is found |
//! | --- | --- |
//! | has another name by now, as that of ssh's ControlMaster | in the directory of its first name |
//! | has a relative name | below the working directory of some process, or a container's volume |
//! | is a container's | by the tables of a process in that container |
//! | has further paths by bind mounts | by the mount table |
//! | has a server that is out of sight, as in a dev container | as a mount point, or by the environment |
//!
//! A file that a dead server has left stays visible: the command may have to replace it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::env;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::host::inspect::sock_diag;
use crate::host::os::proc_tables::{Location, MountTable, socket_names};

/// A container can make any number of sockets, mounts and files. These bound what it adds to the search.
const MAX_FOREIGN_TABLE_SIZE: u64 = 4 << 20;
const MAX_FOREIGN_SOCKETS_PER_NAMESPACE: usize = 1_000;
const MAX_FOREIGN_MOUNT_TABLES_PER_NAMESPACE: usize = 100;
const MAX_ENTRIES_PER_DIRECTORY: usize = 100_000;

/// The sockets that are bound in the calling thread's network namespace.
pub(super) struct BoundSockets {
    inodes: BTreeSet<u32>,
    devices: BTreeSet<Vec<u8>>,
}

impl BoundSockets {
    /// `None` on a kernel without `unix_diag`.
    pub(super) fn list() -> Option<BoundSockets> {
        let files = sock_diag::unix_socket_files().ok()?;
        let inodes = files.iter().map(|file| file.inode).collect();
        let devices = files.into_iter().map(|file| file.device.into_bytes()).collect();
        Some(BoundSockets { inodes, devices })
    }

    /// Devices are not compared: on Btrfs, stat(2) reports another one.
    pub(super) fn contains(&self, file: &Metadata) -> bool {
        self.inodes.contains(&(file.ino() as u32))
    }
}

/// The metadata of the socket at a path, if there is one.
pub(super) fn socket_at(path: &Path) -> Option<Metadata> {
    fs::metadata(path).ok().filter(|file| file.file_type().is_socket())
}

/// Returns every path at which a bound unix socket of this host can be reached, so that `run` can hide the sockets from
/// its command by mounting over them. The kernel lists only the name that was given to bind(2), which may be relative,
/// renamed since, or a path inside a container. So this gathers possible paths, and keeps the sockets.
///
/// Call this before entering a new user namespace: from there, /proc/PID/cwd of other processes cannot be read.
pub(super) fn find() -> io::Result<BTreeSet<PathBuf>> {
    let mounts = MountTable::parse(&fs::read("/proc/self/mountinfo")?);
    let table = fs::read("/proc/self/net/unix")?;
    let names: BTreeSet<PathBuf> = socket_names(&table).map(Path::to_owned).collect();
    let absolute_names: BTreeSet<PathBuf> = names.iter().filter(|name| name.is_absolute()).cloned().collect();

    // A socket whose server is out of sight may be bind-mounted here, or named by a variable such as `SSH_AUTH_SOCK`.
    let mut possible_paths = absolute_names.clone();
    possible_paths.extend(mounts.bind_mounts().map(|(point, _)| point.to_owned()));
    possible_paths.extend(named_by_environment());

    // Resolve the names of each network namespace as its processes would, and look for sockets there.
    let namespaces = visit_processes(names)?;
    let bound = BoundSockets::list();
    possible_paths.extend(own_sockets(absolute_names, &namespaces, &mounts, bound.as_ref()));
    possible_paths.extend(foreign_sockets(&namespaces, &mounts));

    Ok(all_paths_of_sockets(&possible_paths, &mounts, bound.as_ref()))
}

/// Finds the sockets that are bound in this network namespace. `candidates` are paths to try besides those that the
/// processes have led to. Without `bound`, as on a kernel without `unix_diag`, each socket file counts as bound.
fn own_sockets(
    mut candidates: BTreeSet<PathBuf>,
    namespaces: &[NamespaceSockets],
    mounts: &MountTable,
    bound: Option<&BoundSockets>,
) -> Vec<PathBuf> {
    let own = namespaces.iter().filter(|namespace| namespace.is_own);
    for file in own.flat_map(|namespace| &namespace.locations) {
        // Only file systems with a bound socket are searched. Otherwise a shell whose working directory is on a dead
        // NFS mount would make the search hang.
        if bound.is_none_or(|bound| bound.devices.contains(&file.device)) {
            candidates.extend(mounts.paths_of(file));
        }
    }
    sockets_near(&candidates, &|file| bound.is_none_or(|bound| bound.contains(file)))
}

/// Finds the sockets of other network namespaces, such as containers'. `unix_diag` does not list these, so each socket
/// file counts as bound.
fn foreign_sockets(namespaces: &[NamespaceSockets], mounts: &MountTable) -> Vec<PathBuf> {
    let foreign = namespaces.iter().filter(|namespace| !namespace.is_own);
    let mut candidates = BTreeSet::new();
    for file in foreign.flat_map(|namespace| &namespace.locations) {
        candidates.extend(mounts.paths_of(file));
    }
    sockets_near(&candidates, &|_| true)
}

/// Returns the canonical paths of the sockets among `paths`, and all further paths at which bind mounts show them.
fn all_paths_of_sockets(
    paths: &BTreeSet<PathBuf>,
    mounts: &MountTable,
    bound: Option<&BoundSockets>,
) -> BTreeSet<PathBuf> {
    let mut sockets = BTreeSet::new();
    for path in paths {
        let Some(socket) = socket_at(path) else { continue };
        // A bind mount keeps a deleted socket file visible after its server has restarted. Skip it: nobody listens
        // there, and nothing can be mounted on a deleted file.
        let is_abandoned = socket.nlink() == 0 && !bound.is_some_and(|bound| bound.contains(&socket));
        if is_abandoned {
            continue;
        }

        let Ok(path) = fs::canonicalize(path) else { continue };
        if let Some(file) = mounts.locate(&path) {
            sockets.extend(mounts.paths_of(&file));
        }
        sockets.insert(path);
    }
    sockets
}

/// Such as `SSH_AUTH_SOCK=/ssh-agent` and `DOCKER_HOST=unix:///docker.sock`.
fn named_by_environment() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (name, value) in env::vars_os() {
        if let Some(path) = value.to_str().and_then(|url| url.strip_prefix("unix://")) {
            paths.push(path.into());
        } else if name.as_bytes().ends_with(b"SOCK") || name.as_bytes().ends_with(b"SOCKET") {
            paths.push(value.into());
        }
    }
    paths
}

/// The sockets at these paths. Where one is missing or has a second link, also those beside it: it may have been
/// renamed.
fn sockets_near(candidates: &BTreeSet<PathBuf>, is_bound: &dyn Fn(&Metadata) -> bool) -> Vec<PathBuf> {
    let mut sockets = Vec::new();
    let mut directories = BTreeSet::new();
    for path in candidates {
        let socket = socket_at(path).filter(is_bound);
        if socket.is_some() {
            sockets.push(path.clone());
        }
        if socket.is_none_or(|socket| socket.nlink() > 1) {
            directories.extend(path.parent());
        }
    }

    for directory in directories {
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries.take(MAX_ENTRIES_PER_DIRECTORY).flatten() {
            let is_socket = entry.file_type().is_ok_and(|kind| kind.is_socket());
            if is_socket && entry.metadata().is_ok_and(|file| is_bound(&file)) {
                sockets.push(entry.path());
            }
        }
    }
    sockets
}

/// The start of a process's mountinfo, with the id of its first mount. Unlike ns/mnt, all users can read it.
type MountNamespaceId = [u8; 12];

/// The sockets of one network namespace.
#[derive(Default)]
struct NamespaceSockets {
    is_own: bool,
    absolute_names: Vec<PathBuf>,
    relative_names: Vec<PathBuf>,
    /// What these names mean to the namespace's processes. Any of them may have bound the socket.
    locations: HashSet<Location>,
    mount_tables: BTreeMap<MountNamespaceId, MountTable>,
    working_directories: BTreeSet<(MountNamespaceId, PathBuf)>,
}

impl NamespaceSockets {
    fn new(names: BTreeSet<PathBuf>, is_own: bool) -> NamespaceSockets {
        let (absolute_names, relative_names) = names.into_iter().partition(|name| name.is_absolute());
        NamespaceSockets { is_own, absolute_names, relative_names, ..Default::default() }
    }

    /// Adds to `self.locations` the files that this network namespace's unix socket names mean to one of its processes.
    /// `process` is its directory in /proc. The kernel does not say who bound a name, so each name is resolved with the
    /// mounts and the working directory of every process. A location is a device and a path on it.
    fn visit(&mut self, process: &Path) -> io::Result<()> {
        let has_sockets = !self.absolute_names.is_empty() || !self.relative_names.is_empty();
        if !has_sockets || self.has_reached_foreign_limits() {
            return Ok(());
        }

        // The first bytes of mountinfo identify the mount namespace, and are cheap to read. The whole table is read
        // only for the first process of each mount namespace.
        let mountinfo = process.join("mountinfo");
        let mut id = MountNamespaceId::default();
        File::open(&mountinfo)?.read_exact(&mut id)?;
        if !self.mount_tables.contains_key(&id) {
            let mounts = MountTable::parse(&read_foreign_table(&mountinfo)?);
            self.add_mount_namespace(id, mounts);
        }

        if !self.relative_names.is_empty() {
            self.add_working_directory(id, &fs::read_link(process.join("cwd"))?);
        }
        Ok(())
    }

    /// A container could make the search endless, so namespaces other than this program's own have limits.
    fn has_reached_foreign_limits(&self) -> bool {
        let is_full = self.locations.len() >= MAX_FOREIGN_SOCKETS_PER_NAMESPACE
            || self.mount_tables.len() >= MAX_FOREIGN_MOUNT_TABLES_PER_NAMESPACE;
        is_full && !self.is_own
    }

    /// Resolves the absolute names in a new mount namespace, and keeps its table.
    fn add_mount_namespace(&mut self, id: MountNamespaceId, mounts: MountTable) {
        self.locations.extend(self.absolute_names.iter().filter_map(|name| mounts.locate(name)));
        if !self.is_own {
            // Other users cannot read the working directory of a process in root's container. So try the relative names
            // below each of the container's volumes.
            let names = &self.relative_names;
            let paths = mounts.bind_mounts().flat_map(|(volume, _)| names.iter().map(move |name| volume.join(name)));
            let paths = paths.take(MAX_FOREIGN_SOCKETS_PER_NAMESPACE);
            self.locations.extend(paths.filter_map(|path| mounts.locate(&path)));
        }
        self.mount_tables.insert(id, mounts);
    }

    /// Resolves the relative names below a working directory in the mount namespace `id`, unless that was done before.
    fn add_working_directory(&mut self, id: MountNamespaceId, directory: &Path) {
        let Some(mounts) = self.mount_tables.get(&id) else { return };
        if self.working_directories.insert((id, directory.to_owned())) {
            let paths = self.relative_names.iter().map(|name| directory.join(name));
            self.locations.extend(paths.filter_map(|path| mounts.locate(&path)));
        }
    }
}

/// Walks /proc to find the unix sockets of each network namespace, and the files that their names mean to its
/// processes. `own_names` are the sockets' names in our own namespace. Skips processes that end meanwhile, or that this
/// user may not inspect.
fn visit_processes(own_names: BTreeSet<PathBuf>) -> io::Result<Vec<NamespaceSockets>> {
    // The inode of /proc/PID/net/unix identifies the network namespace. Unlike ns/net, all users can stat it.
    let own_id = fs::metadata("/proc/self/net/unix")?.ino();
    let mut namespaces = BTreeMap::from([(own_id, NamespaceSockets::new(own_names, true))]);

    for entry in fs::read_dir("/proc")?.flatten() {
        if !entry.file_name().as_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let process = entry.path();
        let table = process.join("net/unix");
        let Ok(file) = fs::metadata(&table) else { continue };

        let namespace = match namespaces.entry(file.ino()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let Ok(table) = read_foreign_table(&table) else { continue };
                let names: BTreeSet<&Path> = socket_names(&table).collect();
                let names = names.into_iter().take(MAX_FOREIGN_SOCKETS_PER_NAMESPACE).map(Path::to_owned);
                new.insert(NamespaceSockets::new(names.collect(), false))
            }
        };
        _ = namespace.visit(&process);
    }
    Ok(namespaces.into_values().collect())
}

fn read_foreign_table(path: &Path) -> io::Result<Vec<u8>> {
    let mut table = Vec::new();
    File::open(path)?.take(MAX_FOREIGN_TABLE_SIZE).read_to_end(&mut table)?;
    Ok(table)
}
