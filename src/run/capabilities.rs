//! The capabilities of `vxmesh run`. They count in its own user namespace only, so that even root's private daemon
//! cannot change the host's interfaces. The inits and the daemon inherit them, and the command does not.

use std::fs;
use std::io::{self, Read};
use std::process::Stdio;

use anyhow::{Context, bail, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getegid, geteuid, getppid};
use rustix::thread::{self, CapabilitySet};

use super::child::init_command;
use crate::host::privsep::privilege;

/// What root keeps: Docker's default set, without device nodes. None of them leads out of a namespace.
const COMMAND_CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::SETFCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::AUDIT_WRITE);

/// Call this while there is a single thread. `by_hosts_daemon`: no user namespace is made.
pub(super) fn obtain(by_hosts_daemon: bool) -> anyhow::Result<()> {
    let is_privileged = privilege::has_capabilities()?;
    if by_hosts_daemon {
        ensure!(is_privileged, "--network needs root: use sudo, or replace --network with --allow");
    } else {
        privilege::check_tun()?;
        match is_privileged && geteuid().is_root() {
            true => enter_with_all_ids()?,
            false => privilege::enter_user_namespace(geteuid().as_raw(), getegid().as_raw())?,
        }
    }
    // Other users than root keep only ambient capabilities over execve(2).
    let mut sets = thread::capabilities(None)?;
    sets.inheritable = sets.permitted;
    thread::set_capabilities(None, sets)?;
    let mut all = each_capability().filter(|one| sets.permitted.contains(*one));
    Ok(all.try_for_each(|one| thread::configure_capability_in_ambient_set(one, true))?)
}

/// The variable that keeps fakeroot from trying a real chown(2). It expects EPERM for another user's id, but gets
/// EINVAL in a user namespace that maps only one user. Call this after [`obtain`].
pub(super) fn fakeroot_variable() -> Option<(&'static str, String)> {
    let map = fs::read_to_string("/proc/self/uid_map").ok()?;
    let has_one_user = map.split_whitespace().skip(2).eq(["1"]);
    if has_one_user { Some(("FAKEROOTDONTTRYCHOWN", "1".to_owned())) } else { None }
}

fn each_capability() -> impl Iterator<Item = CapabilitySet> {
    (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit))
}

/// Root must go on seeing all users' files. Only a process outside of the namespace may map more than one id.
fn enter_with_all_ids() -> anyhow::Result<()> {
    let mut helper = init_command().arg("--map-ids").stdin(Stdio::piped()).spawn()?;
    if let Err(e) = unshare(CloneFlags::CLONE_NEWUSER) {
        _ = helper.kill().and_then(|()| helper.wait());
        bail!("cannot create a user namespace ({e}): raise the sysctl user.max_user_namespaces, or use --network");
    }
    // This closes the helper's standard input.
    ensure!(helper.wait()?.success(), "cannot map users into a user namespace: run this as a user other than root");
    Ok(())
}

/// The helper's part: gives the parent's new user namespace all ids of this one.
pub(super) fn map_parents_ids() -> anyhow::Result<()> {
    io::stdin().read_to_end(&mut Vec::new())?;
    for map in ["uid_map", "gid_map"] {
        let own_map = fs::read_to_string(format!("/proc/self/{map}"))?;
        let ranges: String = own_map.lines().filter_map(identity_mapping).collect();
        fs::write(format!("/proc/{}/{map}", getppid()), ranges).with_context(|| format!("cannot write {map}"))?;
    }
    Ok(())
}

/// For a line of `uid_map` or `gid_map`, a line that maps its ids to themselves; see user_namespaces(7).
fn identity_mapping(range: &str) -> Option<String> {
    let mut numbers = range.split_whitespace();
    let first_id = numbers.next()?;
    let count = numbers.nth(1)?;
    Some(format!("{first_id} {first_id} {count}\n"))
}

/// Limits what the programs get that this thread starts. The thread keeps its own, so the command cannot trace it.
pub(super) fn withhold() -> io::Result<()> {
    let mut sets = thread::capabilities(None)?;
    // This clears the ambient set too.
    sets.inheritable = CapabilitySet::empty();
    thread::set_capabilities(None, sets)?;

    for capability in each_capability().filter(|capability| !COMMAND_CAPABILITIES.contains(*capability)) {
        // The kernel refuses the question for capabilities that it does not have.
        if thread::capability_is_in_bounding_set(capability) == Ok(true) {
            thread::remove_capability_from_bounding_set(capability)?;
        }
    }
    Ok(())
}
