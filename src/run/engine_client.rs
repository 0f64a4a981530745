//! Tells why a container engine's client has failed. The client itself says only that it cannot connect.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use super::hidden_sockets::without_kept;

/// The names of the sockets that a program uses, if it is an engine's client.
fn sockets_of(program: &str) -> &'static [&'static str] {
    match program {
        "docker" | "docker-compose" | "docker-buildx" => &["docker.sock", "podman.sock"],
        "podman" | "podman-remote" | "podman-compose" => &["podman.sock"],
        "nerdctl" | "ctr" => &["containerd.sock"],
        _ => &[],
    }
}

/// The summary's line for a failed `program` whose engine's socket is among the hidden `sockets`. It does not advise
/// `--keep-socket`, because the engine's containers would have no rules.
pub(super) fn advice(program: &OsStr, sockets: &[PathBuf], kept: &[PathBuf]) -> Option<String> {
    let program = Path::new(program).file_name()?.to_str()?;
    let is_engines = |socket: &&PathBuf| sockets_of(program).iter().any(|name| socket.ends_with(name));
    // The client then had an engine, and has failed for another reason.
    if kept.iter().any(|socket| is_engines(&socket)) {
        return None;
    }

    // The shortest path is the engine's default, and not that of a context or of a container's mount.
    let socket = without_kept(sockets, kept).filter(is_engines).min_by_key(|socket| socket.as_os_str().len())?;
    Some(format!(
        "{} was hidden from {program}, because containers that it starts would bypass the rules. To run containers \
         under an allowlist, see docs/engines/docker-in-jobs.md in vxmesh's manual",
        socket.display()
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_a_client_whose_own_engine_was_hidden_is_pointed_to_the_page() {
        let directory = tempfile::tempdir().unwrap();
        let sockets = ["agent.sock", "docker.sock"].map(|name| directory.path().join(name));
        let _servers = sockets.each_ref().map(|path| UnixListener::bind(path).unwrap());
        let (agent, docker) = sockets.split_at(1);

        let said = advice("/usr/bin/docker".as_ref(), &sockets, agent).unwrap();
        assert!(said.contains("docker.sock was hidden from docker") && said.contains("docker-in-jobs.md"), "{said}");

        assert_eq!(advice("make".as_ref(), &sockets, &[]), None);
        assert_eq!(advice("nerdctl".as_ref(), &sockets, &[]), None);
        assert_eq!(advice("docker".as_ref(), agent, &[]), None);
        assert_eq!(advice("docker".as_ref(), &sockets, docker), None);
    }
}
