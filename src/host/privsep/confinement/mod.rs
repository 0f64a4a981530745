//! Confines the daemon for `--user`: another uid, four capabilities, Landlock and seccomp. What then fails is left to
//! the root helper. Also confines the process behind Docker's context.

pub(crate) mod data_dir;
pub(crate) mod landlock;
mod seccomp;

use std::io;
use std::path::Path;

use nix::unistd::{Group, User};
use rustix::process::{Gid, Uid, parent_process_death_signal, set_parent_process_death_signal};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::api;
use crate::host::error::Error;

/// CAP_SYS_ADMIN is for setns(2). The seccomp filter refuses all else that it would allow.
const DAEMON_CAPABILITIES: CapabilitySet = CapabilitySet::NET_ADMIN
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_ADMIN);

/// Looks up the user that the daemon is to become.
pub(crate) fn find_user(name: &str) -> Result<User, Error> {
    match User::from_name(name) {
        Ok(Some(user)) if user.uid.is_root() || user.gid.as_raw() == 0 => Err(Error::Setup(format!(
            "user {name:?} has root's user id or group id: choose a different user, or omit --user"
        ))),
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(Error::Setup(format!(
            "there is no user {name:?} on this host: create one with `useradd --system --user-group {name}`, or omit \
             --user"
        ))),
        Err(e) => Err(Error::Setup(format!("cannot look up user {name:?} ({e}): see /etc/nsswitch.conf"))),
    }
}

/// Looks up the id of the API socket's group.
pub(crate) fn find_group(name: &str) -> Result<u32, Error> {
    match Group::from_name(name) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => Err(Error::Setup(format!(
            "there is no group {name:?} on this host: create one with `groupadd {name}`, or omit --socket-group"
        ))),
        Err(e) => Err(Error::Setup(format!("cannot look up group {name:?} ({e}): see /etc/nsswitch.conf"))),
    }
}

/// Confines the calling thread, and all threads that it starts afterwards. It can then write only in the
/// directories `writable`. A kernel without Landlock or seccomp is no error: the result says what is missing.
pub fn confine(user: &User, writable: &[&Path]) -> io::Result<api::Confinement> {
    // First, because the user may be unable to open the paths of the rules.
    let rules = landlock::rules(writable);
    become_user(Uid::from_raw(user.uid.as_raw()), Gid::from_raw(user.gid.as_raw()))?;
    thread::set_no_new_privs(true)?;
    Ok(api::Confinement {
        user: user.name.clone(),
        landlock_error: rules.and_then(landlock::restrict_self).err().map(|e| e.to_string()),
        seccomp_error: seccomp::apply().err().map(|e| e.to_string()),
    })
}

/// Confines the context process, which has one thread, to unix sockets. It keeps its user, and the capabilities that
/// only let it reach the socket of another user's dockerd. A kernel without seccomp is no error.
pub(crate) fn confine_context_process() -> io::Result<()> {
    let kept = thread::capabilities(None)?.permitted & (CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH);
    keep_capabilities(kept)?;
    thread::set_no_new_privs(true)?;

    match seccomp::apply_for_context_process() {
        Err(seccompiler::Error::Seccomp(_)) => Ok(()),
        applied => applied.map_err(io::Error::other),
    }
}

/// Drops all other capabilities of the calling thread.
fn keep_capabilities(kept: CapabilitySet) -> io::Result<()> {
    let inheritable = CapabilitySet::empty();
    Ok(thread::set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })?)
}

fn become_user(uid: Uid, gid: Gid) -> io::Result<()> {
    // A container may lack some. The daemon then does without them, as root would.
    let kept = thread::capabilities(None)?.permitted & DAEMON_CAPABILITIES;
    // The kernel clears this at a change of user.
    let death_signal = parent_process_death_signal()?;
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    thread::set_thread_res_uid(uid, uid, uid)?;
    keep_capabilities(kept)?;
    Ok(set_parent_process_death_signal(death_signal)?)
}
