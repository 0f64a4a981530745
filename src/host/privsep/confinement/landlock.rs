//! The files that a confined daemon may open, enforced by landlock(7). File permissions apply as well.
//!
//! From Linux 6.12 on, the daemon also cannot signal other processes, nor connect to their abstract unix sockets, which
//! have no permissions.

use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetError, RulesetStatus, Scope, make_bitflags, path_beneath_rules,
};

const READ: BitFlags<AccessFs> = make_bitflags!(AccessFs::{ReadFile | ReadDir});
const OVERWRITE: BitFlags<AccessFs> = make_bitflags!(AccessFs::{WriteFile | Truncate});

/// Resolvers keep their files in /run.
const READABLE_DIRS: [&str; 4] = ["/etc", "/proc", "/run", "/sys"];
/// glibc loads its NSS modules at the first lookup. The last two have all libraries of Guix and NixOS.
const LIBRARY_DIRS: [&str; 5] = ["/lib", "/lib64", "/usr", "/gnu/store", "/nix/store"];
const NETWORK_SYSCTLS: &str = "/proc/sys/net";

/// Makes the landlock(7) ruleset that confines the daemon: it may read the system's directories, set network sysctls,
/// and change files only below `writable`. Paths that this host lacks are left out. The caller enforces the ruleset.
pub(super) fn rules(writable: &[&Path]) -> anyhow::Result<RulesetCreated> {
    // Later rights would close the ioctls of TAPs, and the engines' sockets. What the kernel lacks is left out.
    let handled = AccessFs::from_all(ABI::V3);
    let mut ruleset =
        Ruleset::default().handle_access(handled)?.scope(Scope::AbstractUnixSocket | Scope::Signal)?.create()?;

    // Keep this directory open forever. A rule belongs to an inode, and procfs would make a new inode once the
    // directory has left the dentry cache.
    std::mem::forget(PathFd::new(NETWORK_SYSCTLS));

    for (path, rights) in rights_by_path(writable) {
        ruleset = ruleset.add_rules(path_beneath_rules([path], rights))?;
    }
    Ok(ruleset)
}

/// What the daemon may do with each file, or below each directory.
fn rights_by_path(writable: &[&Path]) -> Vec<(PathBuf, BitFlags<AccessFs>)> {
    let mut rules: Vec<(PathBuf, BitFlags<AccessFs>)> = Vec::new();
    rules.extend(READABLE_DIRS.map(|dir| (dir.into(), READ)));
    rules.extend(LIBRARY_DIRS.map(|dir| (dir.into(), READ)));
    // resolv.conf may be a symbolic link out of /etc, as on WSL. The rule is for the target's directory, since one for
    // the file would be lost when the file is replaced.
    let resolv_conf = Path::new("/etc/resolv.conf").canonicalize().ok();
    rules.extend(resolv_conf.as_deref().and_then(Path::parent).map(|dir| (dir.into(), AccessFs::ReadFile.into())));
    rules.push(("/proc/self/exe".into(), READ));
    rules.push(("/dev/null".into(), READ | OVERWRITE));
    // In a static binary, the getrandom crate does not find getrandom(2), and reads these.
    rules.extend(["/dev/random", "/dev/urandom"].map(|device| (device.into(), READ)));
    rules.push((NETWORK_SYSCTLS.into(), OVERWRITE));
    rules.extend(writable.iter().map(|dir| (dir.into(), READ | OVERWRITE | AccessFs::RemoveFile | AccessFs::MakeReg)));
    rules
}

pub(super) fn restrict_self(ruleset: RulesetCreated) -> anyhow::Result<()> {
    // no_new_privs is left to the caller: it would break su(1) in the command of `run`.
    let status = ruleset.no_new_privs(false).restrict_self()?.ruleset;
    anyhow::ensure!(status != RulesetStatus::NotEnforced, "the kernel does not support Landlock, or it is disabled");
    Ok(())
}

/// Whether the kernel has LANDLOCK_ACCESS_FS_RESOLVE_UNIX, which came with the ninth ABI.
pub(crate) fn can_close_unix_sockets() -> bool {
    unix_socket_ruleset().is_ok()
}

fn unix_socket_ruleset() -> Result<Ruleset, RulesetError> {
    let all_or_nothing = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    all_or_nothing.handle_access(AccessFs::ResolveUnix | AccessFs::Refer)
}

/// For `vxmesh run`: the calling thread and its children reach only the `kept` unix sockets, and those that they bind
/// themselves. As under any ruleset for files, they cannot mount.
pub(crate) fn close_unix_sockets(kept: &[PathBuf]) -> anyhow::Result<()> {
    // Unless it is granted, every ruleset forbids to move a file into another directory.
    let mut ruleset =
        unix_socket_ruleset()?.create()?.add_rule(PathBeneath::new(PathFd::new("/")?, AccessFs::Refer))?;
    for socket in kept {
        ruleset = ruleset.add_rule(PathBeneath::new(PathFd::new(socket)?, AccessFs::ResolveUnix))?;
    }
    restrict_self(ruleset)
}
