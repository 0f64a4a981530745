//! Which Docker and which Compose a host has.

use std::env;
use std::path::{Path, PathBuf};

use crate::ability::{self, INSTALLED};

/// Where `tests/install` puts Compose 5.
pub const COMPOSE: &str = "/usr/local/lib/vxmesh-tests/compose/bin/docker-compose";
/// Debian 12's. It never recreates a network, and connects a container's further networks before its start.
pub const COMPOSE_1: &str = "docker-compose";
/// The release of Debian that has [`Docker::Current`].
const CURRENT_RELEASE: &str = "unstable";

/// The Docker that a test asks for. Variables override it:
///
/// | variable | effect |
/// | --- | --- |
/// | `VXMESH_OPPOSITE_DOCKER=1` | each host has the other of the two |
/// | `VXMESH_SECOND_DOCKER=RELEASE` | the second host has the Docker of this Debian release |
/// | `VXMESH_DOCKER_FROM=RELEASE` | all hosts have that |
#[derive(Clone, Copy, PartialEq)]
pub enum Docker {
    /// Docker 20.10, the oldest that vxmesh supports, with Compose 1.
    Oldest,
    /// What users install: Docker 28 or later, with the image store of Docker 29, and Compose 5.
    Current,
}

impl Docker {
    /// The directory with the programs for the host of this number. `None` means this machine's own Docker, which also
    /// stands in for one that `tests/install` could not get.
    pub(super) fn directory(self, number: u8) -> Option<PathBuf> {
        let is_opposite = env::var("VXMESH_OPPOSITE_DOCKER").is_ok_and(|value| !value.is_empty());
        let is_current = (self == Docker::Current) != is_opposite;

        let for_all = env::var("VXMESH_DOCKER_FROM").ok();
        let for_second = env::var("VXMESH_SECOND_DOCKER").ok().filter(|_| number == 2);
        let for_test = is_current.then(|| CURRENT_RELEASE.to_owned());
        let release = for_all.or(for_second).or(for_test)?;
        Some(directory_of(&release)).filter(|directory| directory.exists())
    }
}

fn directory_of(release: &str) -> PathBuf {
    Path::new(INSTALLED).join(format!("dockerd-{release}"))
}

/// Whether a directory has [`Docker::Current`].
pub(super) fn is_current(directory: &Path) -> bool {
    directory == directory_of(CURRENT_RELEASE)
}

pub fn has_current_docker() -> Result<(), String> {
    ability::installed(directory_of(CURRENT_RELEASE))
}

/// Whether the second host has a later Docker than this machine's own.
pub fn has_second_docker() -> Result<(), String> {
    let missing = || "it needs `tests/install long`, and VXMESH_SECOND_DOCKER=trixie".to_owned();
    Docker::Oldest.directory(2).map(drop).ok_or_else(missing)
}

pub fn has_compose() -> Result<(), String> {
    ability::installed(COMPOSE)
}
