//! State on disk: one redb file in the data directory, JSON values, and a lock
//! that keeps a second daemon out.
//!
//! A change is atomic, and durable when [`Store::commit`] returns.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use redb::backends::FileBackend;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, ReadableTableMetadata, StorageError, TableDefinition,
    TableHandle, WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::{EntryBody, EntryKey, NodeBody, NodeId, SignedEntry};
use vxmesh_controlplane::tables::Id;

use super::disk_reserve::{self, ReserveBackend};
use super::{data_path, flows};
use crate::host::error::{Error, failed};
use crate::host::helper;

/// A table of JSON records by id.
pub type StoreTable = TableDefinition<'static, &'static str, &'static [u8]>;

/// The cluster's [`SignedEntry`]s by their keys: networks, endpoints and everything else that hosts
/// gossip. Keys and values are postcard.
const ENTRIES: TableDefinition<'static, &'static [u8], &'static [u8]> = TableDefinition::new("entries");
/// [`Attachment`](vxmesh_controlplane::node::Attachment) by endpoint id.
pub(crate) const ATTACHMENTS: StoreTable = TableDefinition::new("attachments");
/// Foreign VTEPs, a list of addresses by network id.
pub const VTEPS: StoreTable = TableDefinition::new("vteps");
/// [`EndpointOwner`](vxmesh_controlplane::node::EndpointOwner)s in their order, by each endpoint id that has several.
pub(crate) const ENDPOINT_OWNERS: StoreTable = TableDefinition::new("endpoint_owners");
/// The old and the new text of each resolv.conf that vxmesh has written, by path.
pub(crate) const RESOLV_CONFS: StoreTable = TableDefinition::new("resolv_confs");
/// Networks of this host's container engine: our id by the engine's.
pub(crate) const ENGINE_NETWORKS: StoreTable = TableDefinition::new("engine_networks");
/// How the user of this host's Docker has last described a network that is adopted or has no name, by our id.
pub(crate) const ENGINE_NETWORK_SETTINGS: StoreTable = TableDefinition::new("engine_network_settings");
/// What else the daemon must know of this host's container engine before that answers.
pub(crate) const ENGINE_STATE: StoreTable = TableDefinition::new("engine_state");
/// Containers whose endpoints come back after a restart, by the last endpoint's id.
pub(crate) const FOLLOWED: StoreTable = TableDefinition::new("followed");
/// The copies that 0.4 to 0.10 keep of records of [`FOLLOWED`]. A daemon merges them at its start, and writes none.
pub(crate) const FOLLOWED_POLICY: StoreTable = TableDefinition::new("followed_policy");
/// [`DepartedEndpoint`](vxmesh_controlplane::node::DepartedEndpoint) by endpoint id.
pub(crate) const DEPARTED: StoreTable = TableDefinition::new("departed");
/// [`ParkedContainer`](vxmesh_controlplane::node::ParkedContainer) by a hash of the container's id.
pub(crate) const PARKED_RULES: StoreTable = TableDefinition::new("parked_rules");
/// [`ComposeRow`](vxmesh_controlplane::node::ComposeRow) by a hash of the container's id.
pub(crate) const COMPOSE_CONTAINERS: StoreTable = TableDefinition::new("compose_containers");
/// The cluster's tag, and the hosts that `vxmesh cluster join` was given for it, under `hosts`.
pub(crate) const JOIN_HOSTS: StoreTable = TableDefinition::new("join_hosts");
/// The id of each service that has had a backend, by that id.
pub(crate) const SERVED_SERVICES: StoreTable = TableDefinition::new("served_services");
/// This host's identity, under `self`.
pub const NODE: StoreTable = TableDefinition::new("node");
/// The format of the state, under `state`, the first version that reads the format, under `reader`, and the number of
/// the last commit, under `commit`.
///
/// A later version writes `reader` if it raises the format, so that this one can say what to run.
const FORMATS_TABLE: StoreTable = TableDefinition::new("formats");
/// The format that is written. Its entries may be extensions.
const STATE_FORMAT: u8 = 3;
/// The same without extensions, as 0.1 to 0.10 begin a state. Only its number changes when it is opened.
const FORMAT_WITHOUT_EXTENSIONS: u8 = 2;

/// The thread that opens the database. redb may panic over a damaged file, and such a panic becomes
/// an error.
pub(crate) const STORE_OPENER_THREAD: &str = "state";

/// How long a start waits for the lock. The kernel takes a moment to end a killed daemon, and keeps
/// the lock until then.
const STORE_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const STORE_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The open data directory. Other daemons cannot open it while this value exists.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    /// `None` after an error, until the database is opened again.
    database: Mutex<Option<Database>>,
    /// See [`Store::stage`].
    staged: Mutex<StagedRecords>,
    /// Repeats the number of the last commit, without a sync. After a power cut, redb cannot tell a torn commit from a
    /// finished one that was damaged since, and silently goes back to the one before.
    last_commit: File,
    has_lost_commit: bool,
    /// Keeps the data directory locked.
    _lock: File,
}

/// JSON by the table's name and the record's id.
type StagedRecords = BTreeMap<(String, Id), Vec<u8>>;

pub(crate) const LOCK_FILE: &str = "lock";
const STATE_FILE: &str = "state.redb";
const LAST_COMMIT_FILE: &str = "last-commit";
/// The files that a store opens for writing. Empty ones count as missing.
pub(crate) const STORE_FILES: [&str; 3] = [LOCK_FILE, STATE_FILE, LAST_COMMIT_FILE];

/// A write transaction.
pub struct StoreTransaction<'a>(&'a WriteTransaction);

impl Store {
    /// Locks the data directory, and opens the database with the daemon's state. Makes the directory and its files if
    /// they are missing. Also detects whether the database has lost its last commit, as it can after a power cut.
    pub fn open(dir: &Path) -> Result<Store, Error> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(data_path::resolve(dir));
        created.map_err(failed(format!("cannot create the data directory {}", dir.display())))?;
        let (lock, was_used) = lock(dir)?;

        let path = dir.join(STATE_FILE);
        let database = open_at_start(dir, &path, was_used)?;
        // The PID in the lock file marks the directory as used: a later start that finds no database then fails, and
        // does not make a new one. So it is written only now that the database exists.
        write_pid(&lock).map_err(failed(format!("cannot write {}", dir.join(LOCK_FILE).display())))?;

        let counter = dir.join(LAST_COMMIT_FILE);
        let last_commit = open_private(&counter).map_err(failed(format!("cannot open {}", counter.display())))?;
        let mut store = Store {
            path,
            database: Mutex::new(Some(database)),
            staged: Mutex::default(),
            last_commit,
            has_lost_commit: false,
            _lock: lock,
        };

        // Commits are numbered, and each one's number is kept both in the database and in the file `last_commit`. Read
        // the file first, since `prepare_tables` makes a commit of its own.
        let number_in_file = store.commit_number_in_file();
        let number_in_database = store.prepare_tables(dir)?;
        store.has_lost_commit = is_commit_lost(number_in_database, number_in_file);
        Ok(store)
    }

    /// The number of the last finished commit, as noted outside the database. `None` if the file is new or unreadable.
    fn commit_number_in_file(&self) -> Option<u64> {
        let mut bytes = [0; 8];
        self.last_commit.read_exact_at(&mut bytes, 0).ok()?;
        Some(u64::from_le_bytes(bytes))
    }

    /// Creates the missing tables and upgrades the format, in one commit. Returns the number of the commit before it.
    fn prepare_tables(&self, dir: &Path) -> Result<u64, Error> {
        let mut previous_commit = 0;
        self.commit(|changes| {
            changes.create_tables()?;
            previous_commit = changes.commit_number()?;
            changes.upgrade_format(dir)
        })?;
        Ok(previous_commit)
    }

    /// Whether the last change before this start was finished, and is gone.
    pub(crate) fn has_lost_commit(&self) -> bool {
        self.has_lost_commit
    }

    /// Runs `work` on the database. After an error of the disk, redb refuses everything, so the
    /// next call opens the database again.
    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, Error>) -> Result<T, Error> {
        let mut place = self.database.lock().unwrap_or_else(PoisonError::into_inner);
        let database = match place.take() {
            Some(database) => database,
            None => open(&self.path).map_err(write_error)?,
        };
        let result = work(&database);
        if result.is_ok() {
            *place = Some(database);
        }
        result
    }

    /// All records of a table, in the order of their ids.
    pub fn all<T: DeserializeOwned>(&self, table: StoreTable) -> Result<Vec<(String, T)>, Error> {
        self.with(|database| {
            let transaction = database.begin_read().map_err(read_error)?;
            let records = transaction.open_table(table).map_err(read_error)?;
            let mut out = Vec::new();
            for record in records.iter().map_err(read_error)? {
                let (key, value) = record.map_err(read_error)?;
                let value = serde_json::from_slice(value.value())
                    .map_err(|e| read_error(format!("record {} of {}: {e}", key.value(), table.name())))?;
                out.push((key.value().to_owned(), value));
            }
            Ok(out)
        })
    }

    /// As [`StoreTransaction::set`], as the first step of every commit until one succeeds. A nearly full disk may
    /// refuse one commit and take the next, which must not overtake this record.
    pub(crate) fn stage<T: Serialize>(&self, table: StoreTable, id: &Id, record: &T) -> Result<(), Error> {
        let json = serde_json::to_vec(&(id, record)).map_err(write_error)?;
        self.lock_staged().insert((table.name().to_owned(), *id), json);
        Ok(())
    }

    fn lock_staged(&self) -> MutexGuard<'_, StagedRecords> {
        self.staged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes all changes at once, or none on an error.
    pub fn commit(&self, change: impl FnOnce(&StoreTransaction<'_>) -> Result<(), Error>) -> Result<(), Error> {
        self.with(|database| {
            let transaction = database.begin_write().map_err(write_error)?;
            let changes = StoreTransaction(&transaction);
            let staged = self.lock_staged().clone();
            changes.write_staged(&staged)?;
            change(&changes)?;
            let number = changes.commit_number()?.wrapping_add(1);
            changes.put(FORMATS_TABLE, "commit", &number)?;
            transaction.commit().map_err(write_error)?;
            self.lock_staged().retain(|key, json| staged.get(key) != Some(&*json));
            // A number that lags behind only hides a loss.
            let _ = disk_reserve::write_all_at(&self.last_commit, &number.to_le_bytes(), 0);
            Ok(())
        })
    }

    /// All entries, in the order of their keys' bytes.
    pub fn entries(&self) -> Result<Vec<SignedEntry>, Error> {
        self.with(|database| {
            let transaction = database.begin_read().map_err(read_error)?;
            let records = transaction.open_table(ENTRIES).map_err(read_error)?;
            let mut out = Vec::new();
            for record in records.iter().map_err(read_error)? {
                let (_, value) = record.map_err(read_error)?;
                out.push(decode_entry(value.value())?);
            }
            Ok(out)
        })
    }

    /// The nodes' descriptions of themselves. Reads no other entries, of which there can be megabytes.
    pub(crate) fn nodes(&self) -> Result<Vec<(NodeId, NodeBody)>, Error> {
        let first = postcard::to_vec(&EntryKey::Node(NodeId([0; 32]))).map_err(read_error)?;
        let last = postcard::to_vec(&EntryKey::Node(NodeId([u8::MAX; 32]))).map_err(read_error)?;

        self.with(|database| {
            let transaction = database.begin_read().map_err(read_error)?;
            let records = transaction.open_table(ENTRIES).map_err(read_error)?;
            let mut out = Vec::new();
            for record in records.range(first.as_slice()..=last.as_slice()).map_err(read_error)? {
                let (_, value) = record.map_err(read_error)?;
                let entry = decode_entry(value.value())?;
                if let (EntryKey::Node(id), Some(EntryBody::Node(node))) = (entry.key, entry.body) {
                    out.push((id, node));
                }
            }
            Ok(out)
        })
    }
}

/// Whether the database is exactly one commit behind the file that repeats the number. A database that is further
/// behind was restored from a backup, and one at 0 has no numbered commit yet.
fn is_commit_lost(number_in_database: u64, number_in_file: Option<u64>) -> bool {
    number_in_database > 0 && number_in_file == number_in_database.checked_add(1)
}

impl StoreTransaction<'_> {
    /// Creates the missing tables, which readers need to exist.
    fn create_tables(&self) -> Result<(), Error> {
        for table in [ATTACHMENTS, VTEPS, RESOLV_CONFS, ENGINE_NETWORKS, ENGINE_STATE, FOLLOWED, NODE] {
            self.0.open_table(table).map_err(write_error)?;
        }
        for table in [ENDPOINT_OWNERS, FOLLOWED_POLICY, DEPARTED, JOIN_HOSTS, SERVED_SERVICES, PARKED_RULES] {
            self.0.open_table(table).map_err(write_error)?;
        }
        for table in [ENGINE_NETWORK_SETTINGS, COMPOSE_CONTAINERS] {
            self.0.open_table(table).map_err(write_error)?;
        }
        self.0.open_table(ENTRIES).map_err(write_error)?;
        Ok(())
    }

    /// Of the last commit. 0 for a state without a number.
    fn commit_number(&self) -> Result<u64, Error> {
        let formats = self.0.open_table(FORMATS_TABLE).map_err(write_error)?;
        let number = formats.get("commit").map_err(read_error)?;
        Ok(number.and_then(|number| serde_json::from_slice(number.value()).ok()).unwrap_or_default())
    }

    /// Fails if this version cannot read the state. Otherwise notes that it has [`STATE_FORMAT`] from now on.
    fn upgrade_format(&self, dir: &Path) -> Result<(), Error> {
        let is_new = self.0.open_table(NODE).map_err(write_error)?.is_empty().map_err(read_error)?;
        let mut formats = self.0.open_table(FORMATS_TABLE).map_err(write_error)?;
        let format = formats.get("state").map_err(read_error)?;
        let is_known =
            format.is_some_and(|format| matches!(format.value(), [FORMAT_WITHOUT_EXTENSIONS | STATE_FORMAT]));
        if !is_known && !is_new {
            let reader = formats.get("reader").map_err(read_error)?;
            let reader = reader.map(|reader| String::from_utf8_lossy(reader.value()).into_owned());
            return Err(unknown_format(dir, reader));
        }

        formats.insert("state", &[STATE_FORMAT][..]).map_err(write_error)?;
        Ok(())
    }

    pub fn put<T: Serialize>(&self, table: StoreTable, key: &str, value: &T) -> Result<(), Error> {
        let json = serde_json::to_vec(value).map_err(write_error)?;
        let mut table = self.0.open_table(table).map_err(write_error)?;
        table.insert(key, json.as_slice()).map_err(write_error)?;
        Ok(())
    }

    /// Stores a record together with its id, or deletes it.
    pub(crate) fn set<T: Serialize>(&self, table: StoreTable, id: &Id, record: Option<&T>) -> Result<(), Error> {
        match record {
            Some(record) => self.put(table, &id.to_string(), &(id, record)),
            None => self.delete(table, &id.to_string()),
        }
    }

    fn write_staged(&self, staged: &StagedRecords) -> Result<(), Error> {
        for ((table, id), json) in staged {
            let mut table = self.0.open_table(TableDefinition::<&str, &[u8]>::new(table)).map_err(write_error)?;
            table.insert(id.to_string().as_str(), json.as_slice()).map_err(write_error)?;
        }
        Ok(())
    }

    pub fn put_entry(&self, entry: &SignedEntry) -> Result<(), Error> {
        let key = postcard::to_vec(&entry.key).map_err(write_error)?;
        let value = postcard::to_vec(entry).map_err(write_error)?;
        let mut table = self.0.open_table(ENTRIES).map_err(write_error)?;
        table.insert(key.as_slice(), value.as_slice()).map_err(write_error)?;
        Ok(())
    }

    pub(crate) fn forget_entries(&self) -> Result<(), Error> {
        self.0.delete_table(ENTRIES).map_err(write_error)?;
        self.0.open_table(ENTRIES).map_err(write_error)?;
        Ok(())
    }

    /// Deletes an entry; it need not exist.
    pub(crate) fn delete_entry(&self, key: &EntryKey) -> Result<(), Error> {
        let key = postcard::to_vec(key).map_err(write_error)?;
        let mut table = self.0.open_table(ENTRIES).map_err(write_error)?;
        table.remove(key.as_slice()).map_err(write_error)?;
        Ok(())
    }

    /// Deletes a record; it need not exist.
    pub fn delete(&self, table: StoreTable, key: &str) -> Result<(), Error> {
        let mut table = self.0.open_table(table).map_err(write_error)?;
        table.remove(key).map_err(write_error)?;
        Ok(())
    }
}

/// `reader` is the first version that can read the state, if the state says so.
fn unknown_format(dir: &Path, reader: Option<String>) -> Error {
    let reader = match reader {
        Some(version) => format!("vxmesh {version} or later"),
        None => "the version that wrote it".to_owned(),
    };
    Error::Setup(format!(
        "vxmesh {} cannot read the state in {}: run {reader}, or move the whole directory aside to start as a new host",
        env!("CARGO_PKG_VERSION"),
        dir.display()
    ))
}

/// The size of redb's cache, in bytes. Entries are read at the start only.
const REDB_CACHE_SIZE: usize = 4 << 20;

/// Opens the database at `path`, with advice for the user if it is lost or damaged. If `dir` was used before, a new
/// database would silently make this host another node.
fn open_at_start(dir: &Path, path: &Path, was_used: bool) -> Result<Database, Error> {
    if was_used && size_of_file(path)?.unwrap_or(0) == 0 {
        return Err(Error::Setup(format!(
            "the state in {} is missing or empty, but a daemon has used {} before: restore the state from a backup, or \
             move the whole directory aside to start as a new host",
            path.display(),
            dir.display()
        )));
    }

    open(path).map_err(|why| match why {
        // The kernel's error numbers are about the disk, not about what the file contains.
        DatabaseError::Storage(StorageError::Io(e)) if e.raw_os_error().is_some() => write_error(e),
        why => Error::Setup(format!(
            "the state in {} cannot be read ({why}): restore it from a backup, or move the whole directory aside to \
             start as a new host",
            path.display()
        )),
    })
}

/// Opens the database and checks every page, so that damage is found before anything is read. If
/// the last change was torn, the one before it counts.
fn open(path: &Path) -> Result<Database, DatabaseError> {
    let path = data_path::resolve(path);
    let opener = thread::Builder::new().name(STORE_OPENER_THREAD.to_owned()).spawn(move || {
        let file = open_private(&path).map_err(StorageError::Io)?;
        let mut builder = Database::builder();
        builder.set_cache_size(REDB_CACHE_SIZE);
        builder.set_repair_callback(|_| tracing::debug!("the state was not closed cleanly: checking it"));
        let mut database = match helper::client() {
            Some(_) => builder.create_with_backend(ReserveBackend(file))?,
            None => builder.create_with_backend(FileBackend::new(file))?,
        };
        if !database.check_integrity()? {
            tracing::warn!("the state was damaged: continuing from the last complete change");
        }
        Ok(database)
    });
    let opened = opener.map_err(StorageError::Io)?.join();
    opened.unwrap_or_else(|_panic| Err(StorageError::Corrupted("damaged pages".to_owned()).into()))
}

/// Opens a file that only its owner can open, and makes it if it is missing. The state holds keys,
/// and whoever can open the lock can take it.
fn open_private(path: &Path) -> io::Result<File> {
    let path = data_path::resolve(path);
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // Root owns the files of a confined daemon, and has set their mode.
    if helper::client().is_none() {
        file.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// postcard's own errors, such as "Pop", would tell a user nothing.
fn decode_entry(bytes: &[u8]) -> Result<SignedEntry, Error> {
    postcard::from_bytes(bytes).map_err(|_| read_error("an entry is damaged"))
}

fn read_error(why: impl std::fmt::Display) -> Error {
    Error::Setup(format!(
        "the stored state cannot be read ({why}): restore it from a backup, or move the whole data directory aside to \
         start as a new host"
    ))
}

fn write_error(why: impl std::fmt::Display) -> Error {
    Error::Failed(format!(
        "the state cannot be written to the data directory ({why}): check whether the disk is full or read-only"
    ))
}

/// The free space below which a disk counts as full, in bytes.
const MIN_FREE_DISK_SPACE: u64 = 1 << 20;

/// Whether the disk of a directory is full, or nearly so.
pub fn is_full(dir: &Path) -> bool {
    let disk = rustix::fs::statvfs(data_path::resolve(dir));
    disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_DISK_SPACE)
}

/// If other users can write to a directory, returns the command that fixes this.
pub(crate) fn exposure(dir: &Path) -> Option<String> {
    let (user, mode) = if helper::client().is_some() { (0, "770") } else { (nix::unistd::geteuid().as_raw(), "700") };
    let found = fs::metadata(data_path::resolve(dir)).ok()?;
    let group = nix::unistd::getegid().as_raw();
    let dir = dir.display();
    match (found.uid(), found.mode() & 0o022) {
        (owner, _) if ![0, user].contains(&owner) => Some(format!("chown -R {user} {dir}")),
        (_, 0) => None,
        // For a daemon with --user, the directory is open to its group.
        (0, 0o020) if found.gid() == group => None,
        (0, 0o020) => Some(format!("chgrp {group} {dir}")),
        _ => Some(format!("chmod {mode} {dir}")),
    }
}

/// Locks the data directory with flock(2): the kernel releases the lock when the process ends.
/// Returns also whether a daemon has had a state in the directory before.
fn lock(dir: &Path) -> Result<(File, bool), Error> {
    let path = dir.join(LOCK_FILE);
    let mut file = open_private(&path).map_err(failed(format!("cannot open {}", path.display())))?;
    acquire_lock(&mut file, dir)?;

    let is_signed = size_of_file(&path)?.is_some_and(|size| size > 0);
    let has_flows = size_of_file(&dir.join(flows::FLOWS_FILE))?.is_some();
    Ok((file, is_signed || has_flows))
}

/// `None` only if there is no such file.
fn size_of_file(path: &Path) -> Result<Option<u64>, Error> {
    match fs::metadata(data_path::resolve(path)) {
        Ok(file) => Ok(Some(file.len())),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(failed(format!("cannot open {}", path.display()))(e)),
    }
}

/// Locks `file`, the open [`LOCK_FILE`] of `dir`, or names the daemon that has it.
pub(crate) fn acquire_lock(file: &mut File, dir: &Path) -> Result<(), Error> {
    match lock_soon(file) {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            // An unreadable pid makes the sentence poorer, not wrong.
            let _ = file.read_to_string(&mut pid);
            Err(Error::conflict(format!(
                "the data directory {} is in use by the daemon with process id {}: stop it, or use a different \
                 --data-dir",
                dir.display(),
                pid.trim()
            )))
        }
        Err(TryLockError::Error(e)) => Err(failed(format!("cannot lock {}", dir.join(LOCK_FILE).display()))(e)),
    }
}

/// Writes the PID into the lock file. A lock file that is not empty also shows that the directory has had a state.
fn write_pid(lock: &File) -> io::Result<()> {
    // In place: on a full disk, a truncated file may not get its block back.
    let line = format!("{}\n", std::process::id());
    disk_reserve::write_all_at(lock, line.as_bytes(), 0)?;
    lock.set_len(line.len() as u64)
}

/// Locks a file, and waits [`STORE_LOCK_TIMEOUT`] for a lock that somebody else has.
fn lock_soon(file: &File) -> Result<(), TryLockError> {
    let end = Instant::now() + STORE_LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < end => thread::sleep(STORE_LOCK_RETRY_INTERVAL),
            locked => return locked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_controlplane::cluster::entry::EntryVersion;
    use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;

    #[test]
    fn what_was_committed_is_there_after_opening_again() {
        let dir = tempfile::tempdir().unwrap();
        {
            let store = Store::open(dir.path()).unwrap();
            let refused = store.commit(|c| {
                c.put(NODE, "half", &1)?;
                Err(Error::invalid("no"))
            });
            assert!(refused.is_err());
            store.commit(|c| c.put(NODE, "b", &2).and(c.put(NODE, "a", &1))).unwrap();
            store.commit(|c| c.delete(NODE, "b").and(c.delete(VTEPS, "none"))).unwrap();
        }
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(store.all::<u32>(NODE).unwrap(), vec![("a".to_owned(), 1)]);
    }

    #[test]
    fn a_state_of_a_later_version_is_refused_with_that_versions_name() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.commit(|c| c.put(NODE, "identity", &1)).unwrap();
        let raise_format = |changes: &StoreTransaction<'_>| {
            let mut formats = changes.0.open_table(FORMATS_TABLE).unwrap();
            formats.insert("state", &[STATE_FORMAT + 1][..]).unwrap();
            formats.insert("reader", &b"7.5"[..]).unwrap();
            Ok(())
        };
        store.commit(raise_format).unwrap();
        drop(store);
        let message = Store::open(dir.path()).unwrap_err().to_string();
        assert!(message.contains("run vxmesh 7.5 or later, or move"), "{message}");
    }

    #[test]
    fn a_lost_state_is_no_first_start() {
        let dir = tempfile::tempdir().unwrap();
        drop(Store::open(dir.path()).unwrap());
        let state = dir.path().join("state.redb");
        fs::write(&state, "").unwrap();
        let empty = Store::open(dir.path()).unwrap_err().to_string();
        fs::remove_file(&state).unwrap();
        let missing = Store::open(dir.path()).unwrap_err().to_string();
        assert!(empty.contains("backup") && missing.contains("backup"), "{empty}; {missing}");
        // A first start that was cut short leaves a lock without a process id.
        fs::write(dir.path().join("lock"), "").unwrap();
        assert!(Store::open(dir.path()).is_ok());
    }

    #[test]
    fn entries_are_kept_whole_until_they_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let identity = NodeIdentity::from_seed(&[7; 32]);
        let sign = |key, version| identity.sign_entry(key, EntryVersion(version), None);
        let [token, secret, network] =
            [EntryKey::Token, EntryKey::Secret(300), EntryKey::Network(vxmesh_controlplane::tables::Id([9; 32]))]
                .map(|key| sign(key, 1));
        {
            let store = Store::open(dir.path()).unwrap();
            let all = [&token, &secret, &network];
            store.commit(|c| all.iter().try_for_each(|e| c.put_entry(e))).unwrap();
            store.commit(|c| c.put_entry(&sign(EntryKey::Token, 2))).unwrap();
            store.commit(|c| c.delete_entry(&network.key)).unwrap();
            store.commit(|c| c.delete_entry(&network.key)).unwrap();
        }
        let store = Store::open(dir.path()).unwrap();
        let mut kept = store.entries().unwrap();
        kept.sort_by_key(|e| e.key);
        assert_eq!(kept, [secret, sign(EntryKey::Token, 2)]);
        store.commit(|c| c.forget_entries()).unwrap();
        assert_eq!(store.entries().unwrap(), []);
        store.commit(|c| c.put_entry(&token)).unwrap();
        assert_eq!(store.entries().unwrap(), [token]);
    }

    #[test]
    fn a_second_daemon_is_told_who_has_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let _first = Store::open(dir.path()).unwrap();
        let message = Store::open(dir.path()).unwrap_err().to_string();
        assert!(message.contains(&format!("process id {}", std::process::id())), "{message}");
    }

    #[test]
    fn a_daemon_that_is_ending_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let ending = Store::open(dir.path()).unwrap();
        let next = thread::scope(|scope| {
            let next = scope.spawn(|| Store::open(dir.path()));
            thread::sleep(10 * STORE_LOCK_RETRY_INTERVAL);
            assert!(!next.is_finished());
            drop(ending);
            next.join().unwrap()
        });
        next.unwrap();
    }

    #[test]
    fn the_state_is_for_its_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("made");
        drop(Store::open(&state).unwrap());
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&state), 0o700);
        fs::set_permissions(state.join("lock"), fs::Permissions::from_mode(0o644)).unwrap();
        drop(Store::open(&state).unwrap());
        for file in ["state.redb", "lock", "last-commit"] {
            assert_eq!(mode(&state.join(file)), 0o600, "{file}");
        }
    }

    #[test]
    fn a_damaged_file_is_a_sentence() {
        let dir = tempfile::tempdir().unwrap();
        drop(Store::open(dir.path()).unwrap());
        let path = dir.path().join("state.redb");
        let whole = fs::read(&path).unwrap();
        for damaged in [vec![0xa5; whole.len()], whole[..100].to_vec(), b"not a database".to_vec()] {
            fs::write(&path, damaged).unwrap();
            let refused = Store::open(dir.path()).unwrap_err();
            assert!(matches!(refused, Error::Setup(_)), "{refused:?}");
            assert!(refused.to_string().contains("state.redb cannot be read"), "{refused}");
        }
    }

    #[test]
    fn a_finished_commit_that_is_damaged_after_a_crash_is_missed() {
        for is_damaged in [false, true] {
            let [running, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let store = Store::open(running.path()).unwrap();
            store.commit(|c| c.put(NODE, "first", &1)).unwrap();
            store.commit(|c| c.put(NODE, "last", &"a rule")).unwrap();
            let mut state = fs::read(&store.path).unwrap();
            let at = state.windows(6).position(|bytes| bytes == b"a rule").unwrap();
            state[at] ^= u8::from(is_damaged);
            fs::write(crashed.path().join("state.redb"), state).unwrap();
            fs::copy(running.path().join("last-commit"), crashed.path().join("last-commit")).unwrap();
            let store = Store::open(crashed.path()).unwrap();
            let records = store.all::<serde_json::Value>(NODE).unwrap().len();
            assert_eq!((records, store.has_lost_commit()), if is_damaged { (1, true) } else { (2, false) });
            drop(store);
            assert!(!Store::open(crashed.path()).unwrap().has_lost_commit());
        }
    }

    #[test]
    fn a_state_whose_last_two_commits_are_damaged_does_not_open_as_empty() {
        // redb's header has two commit slots, each with a version byte first. One bit says which slot is the latest.
        const FLAGS_OFFSET: usize = 9;
        const SLOT_OFFSETS: [usize; 2] = [64, 192];
        const SLOT_LEN: usize = 128;
        let [running, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let store = Store::open(running.path()).unwrap();
        store.commit(|c| c.put(NODE, "last", &"a rule")).unwrap();

        let mut state = fs::read(&store.path).unwrap();
        let in_last_commit = state.windows(6).position(|bytes| bytes == b"a rule").unwrap();
        state[in_last_commit] ^= 1;
        let previous_slot = SLOT_OFFSETS[usize::from(state[FLAGS_OFFSET] & 1 == 0)];
        state[previous_slot + 1..previous_slot + SLOT_LEN].fill(0);
        fs::write(crashed.path().join(STATE_FILE), state).unwrap();

        let refused = Store::open(crashed.path()).unwrap_err().to_string();
        assert!(refused.contains("state.redb cannot be read"), "{refused}");
    }

    #[test]
    fn a_disk_that_fails_may_work_again() {
        let dir = tempfile::tempdir().unwrap();
        drop(Store::open(dir.path()).unwrap());
        let path = dir.path().join("state.redb");
        fs::remove_file(&path).unwrap();
        // The kernel does not open a directory for writing.
        fs::create_dir(&path).unwrap();
        let refused = Store::open(dir.path()).unwrap_err();
        assert!(matches!(refused, Error::Failed(_)), "{refused:?}");
    }

    #[test]
    fn a_staged_record_goes_with_the_first_commit_that_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let count = || store.all::<(Id, u8)>(FOLLOWED).unwrap().len();

        store.stage(FOLLOWED, &Id::FIRST, &7).unwrap();
        store.commit(|_| Err(write_error("full"))).unwrap_err();
        assert_eq!(count(), 0);
        store.commit(|_| Ok(())).unwrap();
        assert_eq!(count(), 1);

        // A later deletion wins for good.
        store.stage(FOLLOWED, &Id::FIRST, &8).unwrap();
        store.commit(|changes| changes.set::<u8>(FOLLOWED, &Id::FIRST, None)).unwrap();
        store.commit(|_| Ok(())).unwrap();
        assert_eq!(count(), 0);
    }
}
