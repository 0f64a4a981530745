//! Obtains the capabilities to make namespaces and TAPs by a user namespace, or explains what is missing.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{anyhow, bail};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, Uid, getegid, geteuid};

/// For links and TAPs, raw sockets, and namespaces. The numbers are those of linux/capability.h.
const NETWORK_CAPABILITIES: [u32; 3] = [CAP_NET_ADMIN, CAP_NET_RAW, CAP_SYS_ADMIN];
const CAP_NET_ADMIN: u32 = 12;
const CAP_NET_RAW: u32 = 13;
const CAP_SYS_ADMIN: u32 = 21;

const TUN_DEVICE: &str = "/dev/net/tun";

/// All that Docker withholds, so that the user need not find one lack after the other.
pub(crate) const CONTAINER_ADVICE: &str = "if this is a container, start it with --device /dev/net/tun --security-opt \
    seccomp=unconfined --security-opt apparmor=unconfined --security-opt systempaths=unconfined";

/// Gives this process, which must have a single thread, a new user namespace. The user and the group have these ids
/// inside, and no others exist.
pub(crate) fn enter_user_namespace(uid: u32, gid: u32) -> anyhow::Result<()> {
    let own_uid = geteuid();
    let own_gid = getegid();
    unshare_and_map(uid, gid, own_uid, own_gid).map_err(|e| match restriction() {
        // Root without CAP_SYS_ADMIN, as in Docker.
        Some((why, remedy)) if own_uid.is_root() => {
            anyhow!("cannot create a user namespace ({why}): on the host, {remedy}; {CONTAINER_ADVICE}")
        }
        None if own_uid.is_root() => anyhow!("cannot create a user namespace ({e}): {CONTAINER_ADVICE}"),
        Some((why, remedy)) => {
            anyhow!("an unprivileged user namespace is not allowed here ({why}): run this as root, or {remedy}")
        }
        None => anyhow!("cannot create a user namespace ({e}): run this as root, or {CONTAINER_ADVICE}"),
    })
}

fn unshare_and_map(uid: u32, gid: u32, outer_uid: Uid, outer_gid: Gid) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWUSER)?;
    // An unprivileged process may write gid_map only after it has denied setgroups(2); see user_namespaces(7).
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {outer_uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {outer_gid} 1"))
}

pub(crate) fn check_tun() -> anyhow::Result<()> {
    let Err(e) = File::options().read(true).write(true).open(TUN_DEVICE) else { return Ok(()) };
    match e.kind() {
        io::ErrorKind::PermissionDenied if geteuid().is_root() => {
            bail!("cannot open {TUN_DEVICE} ({e}): give this service access to device 10:200, or {CONTAINER_ADVICE}")
        }
        io::ErrorKind::PermissionDenied => bail!(
            "this user is not allowed to open {TUN_DEVICE}: run this as root, or allow everyone to use the device with \
             \"chmod 0666 {TUN_DEVICE}\""
        ),
        _ => bail!(
            "the TUN driver is missing: cannot open {TUN_DEVICE} ({e}); load it with \"modprobe tun\", or \
             {CONTAINER_ADVICE}"
        ),
    }
}

pub(crate) fn has_capabilities() -> io::Result<bool> {
    let status = fs::read_to_string("/proc/thread-self/status")?;
    Ok(effective(&status).is_some_and(|have| NETWORK_CAPABILITIES.iter().all(|bit| have >> bit & 1 == 1)))
}

/// The effective capabilities in the text of a `/proc/PID/status`.
fn effective(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

/// The sysctl that forbids unprivileged user namespaces, if one does, and the remedy.
fn restriction() -> Option<(String, String)> {
    let profile = apparmor_remedy(&std::env::current_exe().unwrap_or_else(|_| "/usr/bin/vxmesh".into()));
    let restrictions = [
        ("user.max_user_namespaces", "0", "change that setting"),
        ("kernel.unprivileged_userns_clone", "0", "change that setting"),
        ("kernel.apparmor_restrict_unprivileged_userns", "1", profile.as_str()),
    ];

    for (name, value, remedy) in restrictions {
        let path = format!("/proc/sys/{}", name.replace('.', "/"));
        if fs::read_to_string(path).is_ok_and(|text| text.trim() == value) {
            return Some((format!("sysctl {name} is {value}"), remedy.to_owned()));
        }
    }
    None
}

/// The command that installs the profile of dist/apparmor-profile for the binary at this path. The profile and its file
/// are named after the path, so that they replace none of another copy.
fn apparmor_remedy(binary: &Path) -> String {
    // A `?` matches any one byte, and leaves nothing to escape for AppArmor or for the shell.
    let plain =
        |byte: &u8| if byte.is_ascii_alphanumeric() || b"/._-".contains(byte) { char::from(*byte) } else { '?' };
    let pattern: String = binary.as_os_str().as_bytes().iter().map(plain).collect();
    let name = format!("vxmesh{}", pattern.replace(['/', '.', '?'], "-"));

    format!(
        "give this binary an AppArmor profile: echo 'abi <abi/4.0>, profile {name} {pattern} flags=(unconfined) \
         {{ userns, }}' | sudo tee /etc/apparmor.d/{name} | sudo apparmor_parser --replace"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_effective_capabilities() {
        let status = "Name:\tx\nCapPrm:\t0000000000000000\nCapEff:\t0000000000203000\n";
        let have = effective(status).unwrap();
        assert!(NETWORK_CAPABILITIES.iter().all(|bit| have >> bit & 1 == 1));
        assert_eq!(effective("CapEff:\t0000000000000000\n"), Some(0));
        assert_eq!(effective("Name:\tx\n"), None);
    }

    #[test]
    fn the_advised_profile_is_for_the_given_binary_whatever_its_path() {
        let remedy = apparmor_remedy(Path::new("/home/zoë/it's *.d/vxmesh"));
        let name = "vxmesh-home-zo---it-s---d-vxmesh";
        assert!(remedy.contains(&format!("profile {name} /home/zo??/it?s??.d/vxmesh flags=")), "{remedy}");
        assert!(remedy.contains(&format!("tee /etc/apparmor.d/{name} ")), "{remedy}");
    }
}
