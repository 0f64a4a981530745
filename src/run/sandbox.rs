//! Closes the ways around the rules that a network namespace leaves open. All of it runs in the command's init.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use nix::mount::{MntFlags, umount2};

use super::hosts_file::HOSTS_COPY;
use super::survey::HostSurvey;
use super::{capabilities, hidden_directories, hidden_sockets, mounts, resolv_conf, seccomp};
use crate::host::dns::sandbox_resolv_conf;
use crate::host::privsep::confinement::landlock;

/// Lets `vxmesh run` refuse `--strict-sockets` before anything starts.
pub(super) fn check_strict_sockets() -> anyhow::Result<()> {
    if !landlock::can_close_unix_sockets() {
        bail!(
            "--strict-sockets needs Landlock 9, which this kernel does not have: boot Linux 7.1 or newer with Landlock \
             enabled, or omit the option"
        );
    }
    Ok(())
}

/// Makes the command's mounts, and starts the threads that keep them up. Hides the `state` too.
pub(super) fn mount(state: &Path, kept_sockets: &[PathBuf]) -> anyhow::Result<()> {
    let survey = HostSurvey::load(state)?;
    let resolv_conf = sandbox_resolv_conf();
    mount_copies(state, &survey)?;
    resolv_conf::mount_from_state(state, &resolv_conf)?;
    umount2(state, MntFlags::MNT_DETACH)?;

    let sockets: Vec<PathBuf> = survey.sockets.into_iter().map(Into::into).collect();
    hidden_sockets::hide(&sockets, kept_sockets)?;
    hidden_directories::hide(kept_sockets)?;

    mounts::share_with_nested_namespaces().context("cannot share the command's mounts")?;
    hidden_sockets::keep_hidden(sockets)?;
    resolv_conf::keep_mounted(resolv_conf)
}

fn mount_copies(state: &Path, survey: &HostSurvey) -> anyhow::Result<()> {
    let mut copies: Vec<(&Path, Vec<u8>)> = Vec::new();
    for file in &survey.ssh_files_of_root {
        // ssh cannot read the others either.
        if let Ok(content) = fs::read(file) {
            copies.push((file.as_ref(), content));
        }
    }
    for missing in &survey.missing_rows {
        let rows = fs::read(&missing.file).with_context(|| format!("cannot read {}", missing.file.display()))?;
        // At the top, because the last row may lack its newline, or be NIS's `+`.
        copies.push((&missing.file, [&missing.row[..], &rows].concat()));
    }
    match fs::read(state.join(HOSTS_COPY)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        content => copies.push(("/etc/hosts".as_ref(), content?)),
    }

    for (number, (target, content)) in copies.into_iter().enumerate() {
        mount_copy(&state.join(format!("copy-{number}")), target, &content)
            .with_context(|| format!("cannot give the command its own {}", target.display()))?;
    }
    Ok(())
}

fn mount_copy(copy: &Path, target: &Path, content: &[u8]) -> io::Result<()> {
    fs::write(copy, content)?;
    // A write fails, as it does on the host, and is not lost in silence.
    fs::set_permissions(copy, Permissions::from_mode(0o444))?;
    mounts::bind(copy, target)
}

/// Restricts the programs that the calling thread starts. The threads of [`mount`] can go on mounting.
pub(super) fn restrict(has_strict_sockets: bool, kept_sockets: &[PathBuf]) -> anyhow::Result<()> {
    if has_strict_sockets {
        landlock::close_unix_sockets(kept_sockets).context("cannot block unix sockets with Landlock")?;
    }
    seccomp::apply().context("cannot filter the command's system calls")?;
    capabilities::withhold().context("cannot drop the command's capabilities")
}
