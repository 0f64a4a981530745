//! Enters the user namespace of rootless Podman, which owns the network namespaces of a user's containers.
//!
//! `podman unshare vxmesh daemon` has the same effect, but Podman stays the daemon's parent, and passes no signal on.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, setns};

use crate::host::error::{Error, failed};

/// Podman's user and mount namespaces. The second has the mounts that keep containers' network namespaces.
#[derive(Debug)]
pub(crate) struct PodmanNamespaces {
    user: File,
    mount: File,
}

impl PodmanNamespaces {
    /// Opens the user and mount namespaces of rootless Podman, in which a user's containers live. It finds them through
    /// a shell under `podman unshare`, which also creates them if need be. `None` if Podman is not installed.
    pub(crate) fn open() -> Result<Option<PodmanNamespaces>, Error> {
        let mut podman = match spawn_waiting_shell() {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            spawned => spawned.map_err(failed("cannot run podman"))?,
        };

        // Open the namespaces while the shell lives: `wait_with_output` closes its input, and so ends it.
        let shell_pid = read_shell_pid(&mut podman);
        let opened = shell_pid.map(PodmanNamespaces::of_process);
        let output = podman.wait_with_output().map_err(failed("cannot wait for podman"))?;

        match opened {
            Some(Ok(namespaces)) => Ok(Some(namespaces)),
            Some(Err(e)) => Err(failed("cannot open Podman's namespaces")(e)),
            // There was no PID, so Podman has not started the shell.
            None => Err(unshare_error(&output.stderr)),
        }
    }

    fn of_process(pid: u32) -> io::Result<PodmanNamespaces> {
        let user = File::open(format!("/proc/{pid}/ns/user"))?;
        let mount = File::open(format!("/proc/{pid}/ns/mnt"))?;
        Ok(PodmanNamespaces { user, mount })
    }

    /// Runs this program anew in the namespaces, with the same PID and arguments. setns(2) needs a process with a
    /// single thread. Returns only if it fails.
    pub(crate) fn restart_inside(self) -> Error {
        let program = match self.enter().and_then(|()| std::env::current_exe()) {
            Ok(program) => program,
            Err(e) => return failed("cannot enter Podman's user namespace")(e),
        };
        // Without execve(2), /proc/self of a process that is not dumpable would belong to the host's root.
        let error = Command::new(&program).args(std::env::args_os().skip(1)).exec();
        failed(format!("cannot run {} in Podman's user namespace", program.display()))(error)
    }

    fn enter(&self) -> io::Result<()> {
        // Entering a mount namespace changes to its root directory, and options may have relative paths.
        let directory = std::env::current_dir();
        setns(&self.user, CloneFlags::CLONE_NEWUSER)?;
        setns(&self.mount, CloneFlags::CLONE_NEWNS)?;
        // After `su`, the directory can be one that this user may not enter.
        let _ = directory.and_then(std::env::set_current_dir);
        Ok(())
    }
}

/// Starts a shell under `podman unshare` that prints its PID, and then stays in the namespaces until its input ends.
fn spawn_waiting_shell() -> io::Result<Child> {
    let mut command = Command::new("podman");
    command.args(["unshare", "/bin/sh", "-c", "echo $$; read -r _"]);
    // systemd's notification socket is for the daemon, not for Podman.
    command.env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

fn read_shell_pid(podman: &mut Child) -> Option<u32> {
    let stdout = podman.stdout.take()?;
    let first_line = BufReader::new(stdout).lines().next()?.ok()?;
    first_line.parse().ok()
}

/// Quotes the last line of Podman's error output.
fn unshare_error(stderr: &[u8]) -> Error {
    let stderr = String::from_utf8_lossy(stderr);
    let why = stderr.trim().lines().last().unwrap_or("no error message");
    Error::Failed(format!("rootless Podman is not working: `podman unshare` says: {why}"))
}
