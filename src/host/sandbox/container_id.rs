//! Tells which container of Docker runs in a network namespace. Docker names each container's cgroup after its id.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use super::netns;
use crate::host::helper::{self, HelperRequest};

/// In hexadecimal digits.
const CONTAINER_ID_LEN: usize = 64;

/// The id of the only container that has processes in the namespace at `path`. `None` if there is no namespace yet, if
/// its processes are hidden from the daemon, or if their cgroups show several ids.
pub(crate) fn find(path: &Path) -> Option<String> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::ContainerInNamespace(path.to_owned())).ok().flatten();
    }
    match read_cgroups(path) {
        Ok(cgroups) => sole_id(&cgroups).map(str::to_owned),
        Err(e) => {
            tracing::debug!("cannot tell which container runs in {}: {e}", path.display());
            None
        }
    }
}

/// The contents of /proc/PID/cgroup, for all processes in the namespace.
fn read_cgroups(path: &Path) -> io::Result<String> {
    let wanted = netns::id_at(path)?;
    let mut cgroups = String::new();
    for (_, namespace_file) in netns::of_processes()?.into_iter().filter(|(id, _)| *id == wanted) {
        // From /proc/PID/ns/net.
        match fs::read(namespace_file.with_file_name("../cgroup")) {
            Ok(bytes) => cgroups.push_str(&String::from_utf8_lossy(&bytes)),
            Err(e) if netns::is_nowhere(&e) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(cgroups)
}

/// Of several ids, none can be trusted: `--cgroup-parent` puts any name before a container's own, and a container that
/// may write its cgroup puts any name after it.
fn sole_id(cgroups: &str) -> Option<&str> {
    let words = cgroups.split(|c: char| !c.is_ascii_hexdigit());
    let mut ids = BTreeSet::new();
    ids.extend(words.filter(|word| word.len() == CONTAINER_ID_LEN));
    ids.pop_first().filter(|_| ids.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_name_a_container_only_if_they_show_one_id() {
        let (id, other) = ("0a".repeat(32), "1b".repeat(32));
        for (cgroups, is_named) in [
            (format!("0::/system.slice/docker-{id}.scope\n"), true),
            (format!("2:cpu:/docker/{id}\n1:memory:/docker/{id}\n0::/\n"), true),
            (format!("0::/../docker-{id}.scope\n0::/user.slice\n"), true),
            (format!("0::/docker/{other}/docker/{id}\n"), false),
            (format!("0::/docker/{id}\n0::/docker/{other}\n"), false),
            (format!("0::/docker/{id}0\n"), false),
            (String::new(), false),
        ] {
            assert_eq!(sole_id(&cgroups), is_named.then_some(id.as_str()), "{cgroups}");
        }
    }

    #[test]
    fn a_namespace_that_does_not_exist_yet_names_no_container() {
        assert_eq!(find(Path::new("/run/docker/netns/none")), None);
    }
}
