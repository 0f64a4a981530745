//! An account from a directory service, such as SSSD or systemd-homed, has no name once /run is hidden, and ssh then
//! refuses to start. The service's socket must stay closed: nscd's would also resolve host names. So the command gets
//! an /etc/passwd and an /etc/group with the user's own rows.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::unistd::{getegid, geteuid};
use serde::{Deserialize, Serialize};

/// A row that only a directory service has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MissingRow {
    pub(super) file: PathBuf,
    /// With its newline.
    pub(super) row: Vec<u8>,
}

pub(super) fn missing_rows() -> Vec<MissingRow> {
    let user = missing_row("passwd", geteuid().as_raw());
    let group = missing_row("group", getegid().as_raw());
    user.into_iter().chain(group).collect()
}

fn missing_row(database: &str, id: u32) -> Option<MissingRow> {
    let file = Path::new("/etc").join(database);
    let id = id.to_string();
    let rows = fs::read(&file).ok()?;
    if String::from_utf8_lossy(&rows).lines().any(|row| row.split(':').nth(2) == Some(&id)) {
        return None;
    }

    // A static binary cannot load the host's NSS modules.
    let answer = Command::new("getent").args([database, &id]).stdin(Stdio::null()).output().ok()?;
    if answer.status.success() { Some(MissingRow { file, row: answer.stdout }) } else { None }
}
