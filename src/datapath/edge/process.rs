//! Drops privileges (user, groups, capabilities, seccomp) before the process handles any traffic, and reads its
//! resource limits.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::process;

use nix::sys::prctl::set_dumpable;
use nix::unistd::User;
use rustix::process::{Gid, Resource, Rlimit, Uid, getgid, getrlimit, getuid, setrlimit};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::seccomp;

/// The system user that the package creates.
const EDGE_USER_NAME: &str = "vxmesh-edge";
/// Neither distributions nor systemd allocate the ids from 65520 on. 65534 is the user `nobody`, as whom other services
/// may run.
const HIGHEST_EDGE_UID: u32 = 65533;

/// The user that the process becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EdgeUser {
    uid: Uid,
    gid: Gid,
}

impl EdgeUser {
    /// Looks up a user by name. The default is a dedicated user, because processes of one user can kill each other.
    pub(super) fn of(name: Option<&str>) -> Result<EdgeUser, String> {
        let Some(name) = name else { return Ok(EdgeUser::own()) };
        let user = User::from_name(name).map_err(|e| format!("user {name:?}: {e}"))?;
        let user = user.ok_or_else(|| format!("there is no user {name:?} on this host"))?;
        Ok(EdgeUser::new(user.uid.as_raw(), user.gid.as_raw()))
    }

    fn new(uid: u32, gid: u32) -> EdgeUser {
        EdgeUser { uid: Uid::from_raw(uid), gid: Gid::from_raw(gid) }
    }

    /// The package's user, or an unused uid and gid.
    fn own() -> EdgeUser {
        // getpwnam(3) would load NSS modules, which a static binary cannot.
        let users = read_ids("/etc/passwd");
        let groups = read_ids("/etc/group");
        let line = users.lines().find(|line| line.split(':').next() == Some(EDGE_USER_NAME));
        if let Some([uid, gid]) = line.and_then(|line| Some([id(line, 2)?, id(line, 3)?])) {
            return EdgeUser::new(uid, gid);
        }
        let uid = free(&read_ids("/proc/self/uid_map"), &users);
        let gid = free(&read_ids("/proc/self/gid_map"), &groups);
        if uid.is_none() {
            tracing::warn!(
                "the edge process has no dedicated user: other processes that run as the same user can kill it"
            );
        }
        EdgeUser::new(uid.unwrap_or_else(|| getuid().as_raw()), gid.unwrap_or_else(|| getgid().as_raw()))
    }
}

/// Reads a file with user or group ids. A missing one has none.
fn read_ids(path: &str) -> String {
    match fs::read(path) {
        // A user's full name may be in Latin-1.
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(e) if e.kind() == ErrorKind::NotFound => String::new(),
        Err(e) => {
            tracing::warn!("cannot read {path}, so the edge process's user id may already be in use: {e}");
            String::new()
        }
    }
}

/// A number in a line of /etc/passwd or /etc/group.
fn id(line: &str, field: usize) -> Option<u32> {
    line.split(':').nth(field)?.parse().ok()
}

/// The highest unused id that is mapped in this user namespace. `map` is /proc/self/uid_map, and `names` is
/// /etc/passwd; or the same for groups.
fn free(map: &str, names: &str) -> Option<u32> {
    let ranges = map.lines().filter_map(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u32>().ok());
        let first = numbers.next()??;
        let _first_outside = numbers.next()??;
        let count = numbers.next()??;
        Some(first..first.saturating_add(count))
    });
    let mapped: Vec<_> = ranges.collect();
    let taken: BTreeSet<u32> = names.lines().filter_map(|line| id(line, 2)).collect();

    (1..=HIGHEST_EDGE_UID).rev().find(|id| mapped.iter().any(|range| range.contains(id)) && !taken.contains(id))
}

/// The host's memory in bytes. One gigabyte if the kernel does not say.
pub(super) fn memory() -> usize {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = total.and_then(|rest| rest.split_whitespace().next()?.parse::<usize>().ok());
    kilobytes.unwrap_or(1 << 20).saturating_mul(1024)
}

/// Raises RLIMIT_NOFILE as far as the kernel allows, and returns it.
pub(super) fn raise_descriptors() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Some(1 << 20);
    // Raising the hard limit needs CAP_SYS_RESOURCE.
    if setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum: wanted }).is_err() {
        let raised = Rlimit { current: limit.maximum, ..limit };
        report("raise the open file limit", setrlimit(Resource::Nofile, raised));
    }
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize)
}

/// Changes the calling thread's user, drops its capabilities, and installs the seccomp filter. Every thread must call
/// it: the kernel keeps all of this for each thread.
pub(super) fn drop_privileges(user: EdgeUser) {
    let EdgeUser { uid, gid } = user;
    report("drop its supplementary groups", thread::set_thread_groups(&[]));
    report("change its group", thread::set_thread_res_gid(gid, gid, gid));
    report("change its user", thread::set_thread_res_uid(uid, uid, uid));
    // Other processes of the same user could otherwise ptrace this one.
    report("clear its dumpable flag", set_dumpable(false));
    let none = CapabilitySet::empty();
    let none = CapabilitySets { effective: none, permitted: none, inheritable: none };
    report("drop its capabilities", thread::set_capabilities(None, none));
    report("set no_new_privs", thread::set_no_new_privs(true));
    report("install its seccomp filter", seccomp::apply());
    let left = thread::capabilities(None).map(|sets| sets.permitted);
    if left.is_ok_and(|left| !left.is_empty()) {
        tracing::error!("the edge process still has capabilities: start it as root");
        process::exit(1);
    }
}

fn report<E: std::fmt::Display>(step: &str, result: Result<(), E>) {
    if let Err(e) = result {
        tracing::warn!("the edge process cannot {step}: {e}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_gets_an_id_that_exists_and_is_nobodys() {
        let users = "root:x:0:0::/root:/bin/sh\nbeta:x:65533:65533::/:/bin/sh\n";
        let whole = "         0          0 4294967295\n";
        assert_eq!(free(whole, ""), Some(65533));
        assert_eq!(free(whole, users), Some(65532));
        // Containers may have few ids, or only one.
        assert_eq!(free("0 1000 1\n1 100000 65536\n", users), Some(65532));
        assert_eq!(free("0 231072 1024\n", users), Some(1023));
        assert_eq!(free("0 1000 1\n", users), None);
    }

    #[test]
    fn a_name_in_latin_1_hides_no_user() {
        let file = std::env::temp_dir().join(format!("vxmesh-passwd-{}", process::id()));
        fs::write(&file, b"beta:x:65533:65533:J\xfcrgen:/:/bin/sh\n").unwrap();
        let users = read_ids(file.to_str().unwrap());
        fs::remove_file(file).unwrap();

        assert_eq!(free("0 0 4294967295\n", &users), Some(65532));
    }
}
