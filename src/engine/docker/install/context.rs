//! The Docker context in which `overlay` means vxmesh. Docker keeps contexts in each user's home.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use nix::unistd::{Uid, User};

use crate::engine::steps::InstallSteps;

const CONTEXT_NAME: &str = "vxmesh";

/// Makes the context for the user who runs this, and for the one who has called sudo. `socket` is the daemon's proxy.
pub(super) fn install(socket: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let host = format!("host=unix://{}", socket.display());
    for_each_owner(steps, |owner| {
        let endpoint = owner.endpoint()?;
        let verb = if endpoint.is_some() { "update" } else { "create" };
        let is_there = endpoint.is_some_and(|endpoint| host.ends_with(&endpoint));
        steps.take(&owner.title(), is_there, || owner.succeed(&["context", verb, CONTEXT_NAME, "--docker", &host]))
    })?;

    steps.note(&format!("other users can add the context with `docker context create {CONTEXT_NAME} --docker {host}`"));
    Ok(())
}

/// Removes the contexts that [`install`] has made.
pub(super) fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    for_each_owner(steps, |owner| {
        // Without Docker's command line there is no context.
        if !owner.endpoint().is_ok_and(|endpoint| endpoint.is_some()) {
            return Ok(());
        }
        let step = format!("{} removed", owner.title());
        steps.take(&step, false, || owner.succeed(&["context", "rm", "--force", CONTEXT_NAME]))
    })
}

/// The caller of sudo comes first: `sudo -E` keeps HOME, where root would leave files that the user cannot change. A
/// failure for that user is only a note, since an account for automation may have no home.
fn for_each_owner(steps: &InstallSteps<'_>, work: impl Fn(&ContextOwner) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(caller) = ContextOwner::caller_of_sudo()
        && let Err(e) = work(&caller)
    {
        steps.note(&format!("{} was left unchanged: {e:#}", caller.title()));
    }
    work(&ContextOwner::ThisUser)
}

enum ContextOwner {
    ThisUser,
    CallerOfSudo(User),
}

impl ContextOwner {
    /// `None` also if only a directory service knows the user, which a static binary cannot ask.
    fn caller_of_sudo() -> Option<ContextOwner> {
        let uid = Uid::from_raw(std::env::var("SUDO_UID").ok()?.parse().ok()?);
        if uid.is_root() || !Uid::effective().is_root() {
            return None;
        }
        User::from_uid(uid).ok()?.map(ContextOwner::CallerOfSudo)
    }

    fn title(&self) -> String {
        match self {
            ContextOwner::ThisUser => format!("Docker context {CONTEXT_NAME}"),
            ContextOwner::CallerOfSudo(user) => format!("Docker context {CONTEXT_NAME} of user {}", user.name),
        }
    }

    /// The context's endpoint, if the context exists.
    fn endpoint(&self) -> anyhow::Result<Option<String>> {
        let output = self.docker(&["context", "inspect", "--format", "{{.Endpoints.docker.Host}}", CONTEXT_NAME])?;
        if !output.status.success() {
            return Ok(None);
        }
        Ok(Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()))
    }

    fn succeed(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let output = self.docker(arguments)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`docker {}` says: {}", arguments.join(" "), stderr.trim());
        Ok(())
    }

    fn docker(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new("docker");
        if let ContextOwner::CallerOfSudo(user) = self {
            // The user can read the process's environment, and root's may hold the cluster's token.
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            command.env("HOME", &user.dir).current_dir("/").uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        command.args(arguments).output().context("creating a Docker context requires the `docker` command: install it")
    }
}
