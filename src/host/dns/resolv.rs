//! resolv.conf(5): reads the host's resolvers, and sets the resolver of sandboxes to 127.0.0.11.
//!
//! A sandbox's file is written in place, because engines and `ip netns exec` bind-mount its inode over
//! /etc/resolv.conf. The daemon stores the old text before overwriting it, and restores it when the last endpoint goes,
//! unless somebody has changed the file meanwhile. If a crash has left a record without its file, the next daemon
//! rolls that write back, and begins anew.
//!
//! A namespace under /run/netns has its file in a [`etc_netns`] under /etc/netns. Other files may
//! be in a container's own directories, so [`nofollow`] opens them.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};

use nix::net::if_::if_nametoindex;
use serde::{Deserialize, Serialize};
use vxmesh_controlplane::dns::{CLUSTER_DOMAIN, forward};

use super::address::RESOLVER_IP;
use super::{etc_netns, nofollow};
use crate::api::{self, Sandbox};
use crate::host::error::{Error, failed};
use crate::host::helper;
use crate::host::helper::protocol::SystemFile;
use crate::host::privsep::system_files;
use crate::host::storage::store::{self, Store};

/// Where systemd-resolved, NetworkManager and Debian's dnsmasq list the resolvers that they ask.
const STUB_UPSTREAM_FILES: [SystemFile; 3] =
    [SystemFile::ResolvedUpstreams, SystemFile::NetworkManagerUpstreams, SystemFile::DnsmasqUpstreams];
/// The first line of each file that the daemon writes.
pub(crate) const RESOLV_CONF_HEADER: &str = "# By vxmesh, while the namespace is attached.";
/// The most resolvers that are used, more than anybody has.
const MAX_HOST_RESOLVERS: usize = 8;

/// The stored record of a resolv.conf that the daemon has overwritten.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResolvConfRecord {
    /// The old text; `None` if there was no file.
    before: Option<String>,
    /// The new text.
    text: String,
    /// Whether the directory of the namespace was made for the file.
    made_directory: bool,
    /// Whether the write is known to have finished. It is not for a record that an earlier daemon has stored.
    #[serde(skip)]
    is_finished: bool,
}

/// The host's resolvers, in order. One on a loopback address works too, because the daemon asks from the host's
/// namespace. If no resolver listens there, the query fails at once with ECONNREFUSED.
pub(crate) fn of_host() -> io::Result<Vec<SocketAddr>> {
    let text = system_files::read(SystemFile::ResolvConf)?;
    Ok(resolvers_in(&text.unwrap_or_default()))
}

/// The addresses of the host's resolvers, and of those behind a stub resolver on its loopback.
pub(crate) fn host_resolvers() -> Vec<IpAddr> {
    with_stub_upstreams(&resolvers_in(&hosts_text()))
}

pub(super) fn with_stub_upstreams(direct: &[SocketAddr]) -> Vec<IpAddr> {
    let mut resolvers = direct.to_vec();
    if direct.iter().any(|at| at.ip().is_loopback()) {
        for file in STUB_UPSTREAM_FILES {
            match system_files::read(file) {
                Ok(text) => resolvers.extend(resolvers_in(&text.unwrap_or_default())),
                // Queries go to the stub, and still work.
                Err(e) => tracing::debug!("cannot read {}: {e}", file.path()),
            }
        }
    }
    resolvers.iter().map(SocketAddr::ip).collect()
}

fn resolvers_in(text: &str) -> Vec<SocketAddr> {
    text.lines()
        .filter_map(|line| words(line, "nameserver")?.next())
        .filter_map(resolver)
        .take(MAX_HOST_RESOLVERS)
        .collect()
}

/// The file for a sandbox that would otherwise have the host's.
pub(crate) fn sandbox_resolv_conf() -> String {
    text(&hosts_text())
}

/// The host's file, or nothing. Containers need their own file even then, and `DnsServer::reload_resolvers` reports the
/// error.
pub(super) fn hosts_text() -> String {
    system_files::read(SystemFile::ResolvConf).ok().flatten().unwrap_or_default()
}

/// Parses a resolver's address, with its scope if it is link-local.
fn resolver(text: &str) -> Option<SocketAddr> {
    let (ip, scope) = text.split_once('%').unwrap_or((text, ""));
    let at = forward::at(ip.parse().ok()?);
    match (at, scope) {
        (_, "") => Some(at),
        (SocketAddr::V6(at), scope) => {
            let index = scope.parse().ok().or_else(|| if_nametoindex(scope).ok())?;
            Some(SocketAddrV6::new(*at.ip(), at.port(), 0, index).into())
        }
        (SocketAddr::V4(_), _) => None,
    }
}

/// The words after a keyword, if the line has it.
fn words<'a>(line: &'a str, keyword: &str) -> Option<impl Iterator<Item = &'a str>> {
    let mut words = line.split_whitespace();
    if words.next()? == keyword { Some(words) } else { None }
}

/// Chooses the resolv.conf to write for an attach: the file that it asks for, or that of a namespace under /run/netns.
/// `None` if there is neither. Fails if the requested file cannot be used.
pub(crate) fn resolv_conf_path(request: &api::Attach) -> Result<Option<PathBuf>, Error> {
    let Some(path) = &request.resolv_conf else { return Ok(of_namespace(&request.sandbox)) };
    if matches!(request.sandbox, Sandbox::Tap(_)) {
        return Err(Error::invalid(
            "a virtual machine's TAP has no resolv.conf: omit --resolv-conf, and configure the resolver inside the \
             virtual machine",
        ));
    }

    let path = PathBuf::from(path);
    if !path.is_absolute() {
        return Err(invalid_path(&path, "is not an absolute path"));
    }
    match nofollow::read(&path) {
        // This case comes first: a daemon with `--user` may be unable to see the directory, and would call it missing.
        Ok(None) if helper::client().is_some() && etc_netns::of(&path).is_none() => Err(Error::invalid(format!(
            "{} does not exist, and a daemon with --user cannot create files outside /etc/netns: create it first with \
             `touch`",
            path.display()
        ))),
        Ok(None) if !path.parent().is_some_and(Path::is_dir) => {
            Err(invalid_path(&path, "is in a directory that does not exist"))
        }
        Ok(_) => Ok(Some(path)),
        Err(e) => Err(invalid_path(&path, &format!("cannot be written ({e})"))),
    }
}

fn invalid_path(path: &Path, why: &str) -> Error {
    Error::invalid(format!("{} {why}: specify the path of a resolv.conf, without symbolic links", path.display()))
}

/// As [`resolv_conf_path`], for a followed container that has restarted. It needs its network even if the file cannot
/// be written now: [`write()`] tries again, and `status` says why it fails.
pub(crate) fn followed_resolv_conf_path(request: &api::Attach) -> Option<PathBuf> {
    request.resolv_conf.as_ref().map(PathBuf::from).or_else(|| of_namespace(&request.sandbox))
}

fn of_namespace(sandbox: &Sandbox) -> Option<PathBuf> {
    let Sandbox::Netns(path) = sandbox else { return None };
    let below = ["/run/netns/", "/var/run/netns/"].iter().find_map(|d| path.strip_prefix(d));
    let name = below.unwrap_or(path);
    if name.contains('/') || name.starts_with('.') {
        return None;
    }
    Some(Path::new(etc_netns::ETC_NETNS).join(name).join("resolv.conf"))
}

/// Writes a sandbox's file, and stores what it was before.
pub(crate) fn write(store: &Store, path: &Path, files: &mut BTreeMap<PathBuf, ResolvConfRecord>) -> Result<(), Error> {
    let before = match nofollow::read(path).map_err(|e| write_error(path, e))? {
        Some(text) => original(path, text).map_err(|e| write_error(path, e))?,
        None => None,
    };
    // Without a file of its own, the sandbox has used the host's.
    let used_so_far = before.clone().unwrap_or_else(hosts_text);
    let made_directory = etc_netns::of(path).is_some_and(|dir| !dir.exists());
    let record = ResolvConfRecord { before, text: text(&used_so_far), made_directory, is_finished: false };

    // Store the record first, so that a crash cannot lose the old text.
    let key = path.to_string_lossy();
    store.commit(|changes| changes.put(store::RESOLV_CONFS, &key, &record))?;

    if let Err(e) = record.apply(path) {
        // A full disk still has room for the old text.
        let _ = record.undo(path);
        record.remove_directory(path);
        store.commit(|changes| changes.delete(store::RESOLV_CONFS, &key))?;
        return Err(write_error(path, e));
    }
    files.insert(path.to_owned(), ResolvConfRecord { is_finished: true, ..record });
    Ok(())
}

fn write_error(path: &Path, e: io::Error) -> Error {
    failed(format!("cannot write nameserver {RESOLVER_IP} to {}", path.display()))(e)
}

fn restore_error(path: &Path, e: io::Error) -> Error {
    failed(format!("cannot restore {}, which still points to {RESOLVER_IP}", path.display()))(e)
}

/// The text to restore later, if the file has `text` now. If an earlier daemon has lost its state, `text`
/// is that daemon's, and the original is unknown. The sandbox will then use the host's resolvers.
fn original(path: &Path, text: String) -> io::Result<Option<String>> {
    Ok(match (text.starts_with(RESOLV_CONF_HEADER), etc_netns::of(path)) {
        (false, _) => Some(text),
        (true, Some(_)) => None,
        // An engine has mounted the file.
        (true, None) => Some(system_files::read(SystemFile::ResolvConf)?.unwrap_or_default()),
    })
}

/// Puts a container's resolv.conf back as it was before we wrote it, and deletes its record from `files` and the store.
/// If somebody has changed the file since, it stays as it is. After an error, the record stays for another attempt.
pub(crate) fn restore(
    store: &Store,
    path: &Path,
    files: &mut BTreeMap<PathBuf, ResolvConfRecord>,
) -> Result<(), Error> {
    let Some(written) = files.get(path) else { return Ok(()) };

    let is_ours = match nofollow::read(path) {
        // An empty file counts as ours, because an interrupted write in place leaves one.
        Ok(text) => text.is_some_and(|text| text == written.text || text.is_empty()),
        // Something else, such as a symbolic link, has taken the file's place.
        Err(e) if is_replaced(&e) => false,
        Err(e) => return Err(restore_error(path, e)),
    };
    if is_ours {
        written.undo(path).map_err(|e| restore_error(path, e))?;
    }
    // This removes /etc/netns/NAME only if we have made it and it is empty.
    written.remove_directory(path);

    // Delete the record last: after a crash before this line, the next daemon repeats all of it.
    files.remove(path);
    if let Err(e) = store.commit(|c| c.delete(store::RESOLV_CONFS, &path.to_string_lossy())) {
        tracing::warn!("{e}");
    }
    Ok(())
}

/// Whether an error of [`nofollow::read`] proves that something else is in the place of our file.
fn is_replaced(e: &io::Error) -> bool {
    match e.raw_os_error() {
        // A symbolic link, or a socket.
        Some(number) => matches!(number, libc::ELOOP | libc::ENXIO),
        // The root helper refuses a file of another name that has lost our header.
        None => matches!(
            e.kind(),
            ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
        ),
    }
}

impl ResolvConfRecord {
    /// Whether an earlier daemon has ended in the middle of [`write()`] or [`restore`]: the file is as it was before,
    /// or empty. Once the answer is no, the file is not read again, since later changes are somebody else's.
    pub(super) fn check_interrupted(&mut self, path: &Path) -> bool {
        if self.is_finished {
            return false;
        }

        let is_interrupted = match nofollow::read(path) {
            Ok(text) => text == self.before || text.is_some_and(|text| text.is_empty()),
            Err(e) if is_replaced(&e) => false,
            // Unknown, so a container's working file must not be rolled back. The next call looks again.
            Err(_) => return false,
        };
        self.is_finished = !is_interrupted;
        is_interrupted
    }

    /// Writes the new text, and makes the namespace's directory for it if need be.
    fn apply(&self, path: &Path) -> io::Result<()> {
        if let Some(dir) = etc_netns::of(path) {
            etc_netns::make(dir)?;
        }
        nofollow::write(path, &self.text)
    }

    /// Makes the file what it was before.
    fn undo(&self, path: &Path) -> io::Result<()> {
        match &self.before {
            Some(before) => nofollow::write(path, before),
            None => nofollow::remove(path),
        }
    }

    /// Removes the file's directory if it was made for the file, and is empty.
    fn remove_directory(&self, path: &Path) {
        if let (true, Some(dir)) = (self.made_directory, etc_netns::of(path)) {
            etc_netns::remove(dir);
        }
    }
}

fn text(seen: &str) -> String {
    format!("{RESOLV_CONF_HEADER}\n{}", text_with(&[RESOLVER_IP.into()], seen))
}

/// Makes the new text for a sandbox that has used `seen` so far: these servers, the same search
/// domains, and options by which a container's name means the same in every C library.
///
/// | library | reads | a name without a dot is looked up |
/// | --- | --- | --- |
/// | musl | the first `ndots` | in the search domains, then as it is; with `ndots:0`, only as it is |
/// | others | the last `ndots` | as it is, then in the search domains |
///
/// The cluster's search domain comes first. musl never uses the search domains for a name with `ndots` dots or more, so
/// the first `ndots` is the user's, if that is higher than 1. The other libraries try them for every name that is not
/// found as it is.
pub(super) fn text_with(servers: &[IpAddr], seen: &str) -> String {
    // The last line with search domains counts, as in the C library.
    let last = seen.lines().rev().find_map(|line| words(line, "search").or(words(line, "domain")));
    let mut domains: Vec<&str> = last.into_iter().flatten().collect();

    let given = seen.lines().filter_map(|line| words(line, "options")).flatten();
    let (ndots, others): (Vec<&str>, Vec<&str>) = given.partition(|o| o.starts_with("ndots:"));
    let ndots = ndots.iter().filter_map(|option| option["ndots:".len()..].parse::<u32>().ok());
    let for_musl = format!("ndots:{}", ndots.fold(1, u32::max));

    let mut search = String::new();
    let mut options = vec!["ndots:0"];
    if !domains.is_empty() {
        // The host may itself be a container.
        domains.retain(|domain| *domain != CLUSTER_DOMAIN);
        search = format!("search {CLUSTER_DOMAIN} {}\n", domains.join(" "));
        options.insert(0, &for_musl);
    }
    options.extend(others);

    format!("{}{search}options {}\n", nameserver_lines(servers), options.join(" "))
}

pub(super) fn nameserver_lines(servers: &[IpAddr]) -> String {
    servers.iter().map(|server| format!("nameserver {server}\n")).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn search_domains_and_options_stay() {
        let seen = "# of the host\nnameserver 192.0.2.1\nsearch a.example\nsearch b.example c.example\n\
                    options ndots:5 timeout:1\noptions rotate\n";
        let text = text(seen);
        assert!(text.lines().any(|l| l == "nameserver 127.0.0.11"), "{text}");
        assert!(text.lines().any(|l| l == "search vxmesh.internal b.example c.example"), "{text}");
        // musl reads the first `ndots`.
        assert!(text.lines().any(|l| l == "options ndots:5 ndots:0 timeout:1 rotate"), "{text}");
        assert_eq!(super::text(&text), text, "in a container, too");
        assert_eq!(text.matches("nameserver").count(), 1);
        assert!(super::text("domain x.example").contains("search vxmesh.internal x.example\n"));
        assert!(!super::text("").contains("search"));
        for low in ["", "options ndots:0", "options ndots:x"] {
            assert!(super::text(&format!("search a\n{low}")).ends_with("ndots:1 ndots:0\n"));
        }
    }

    #[test]
    fn resolvers_are_addresses() {
        assert_eq!(resolver("192.0.2.1"), Some("192.0.2.1:53".parse().unwrap()));
        assert_eq!(resolver("2001:db8::1"), Some("[2001:db8::1]:53".parse().unwrap()));
        let Some(SocketAddr::V6(scoped)) = resolver("fe80::1%lo") else { panic!() };
        assert_ne!(scoped.scope_id(), 0);
        for bad in ["", "x", "192.0.2.1%lo", "fe80::1%no-such-interface"] {
            assert_eq!(resolver(bad), None, "{bad}");
        }
    }

    fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("data")).unwrap();
        (dir, store)
    }

    #[test]
    fn a_file_is_put_back_as_it_was() {
        let (dir, store) = store();
        let (there, new) = (dir.path().join("there"), dir.path().join("new"));
        fs::write(&there, "search a.example\n").unwrap();
        let mut files = BTreeMap::new();
        for path in [&there, &new] {
            write(&store, path, &mut files).unwrap();
            assert!(fs::read_to_string(path).unwrap().contains("nameserver 127.0.0.11"));
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o644);
        }
        let stored = store.all::<ResolvConfRecord>(store::RESOLV_CONFS).unwrap();
        assert_eq!(stored.len(), 2);
        for path in [&there, &new] {
            restore(&store, path, &mut files).unwrap();
        }
        assert_eq!(fs::read_to_string(&there).unwrap(), "search a.example\n");
        assert!(!new.exists());
        assert!(store.all::<ResolvConfRecord>(store::RESOLV_CONFS).unwrap().is_empty());
    }

    /// A daemon that has lost its state does not know what was there before.
    #[test]
    fn text_of_an_earlier_daemon_does_not_come_back() {
        let (dir, store) = store();
        let path = dir.path().join("file");
        fs::write(&path, text("search a.example")).unwrap();
        let mut files = BTreeMap::new();
        write(&store, &path, &mut files).unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("nameserver 127.0.0.11"));
        restore(&store, &path, &mut files).unwrap();
        assert!(!fs::read_to_string(&path).unwrap().contains("nameserver 127.0.0.11"));
    }

    #[test]
    fn a_file_that_somebody_changed_is_theirs() {
        let (dir, store) = store();
        let path = dir.path().join("file");
        let mut files = BTreeMap::new();
        write(&store, &path, &mut files).unwrap();
        fs::write(&path, "nameserver 192.0.2.9\n").unwrap();
        restore(&store, &path, &mut files).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "nameserver 192.0.2.9\n");
        assert!(files.is_empty());
    }

    #[test]
    fn a_link_leads_nowhere() {
        let (dir, store) = store();
        let (secret, link) = (dir.path().join("secret"), dir.path().join("link"));
        fs::write(&secret, "secret").unwrap();
        std::os::unix::fs::symlink(&secret, &link).unwrap();
        let mut files = BTreeMap::new();
        write(&store, &link, &mut files).unwrap_err();
        assert_eq!(fs::read_to_string(&secret).unwrap(), "secret");
        assert!(files.is_empty());
        assert!(store.all::<ResolvConfRecord>(store::RESOLV_CONFS).unwrap().is_empty());
    }
}
