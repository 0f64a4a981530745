//! Idempotent steps of `vxmesh install` and `vxmesh uninstall`, each reported on one line.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use crate::host::os::text;

/// How long a step may take before it says what it waits for.
const SILENT_WAIT_TIME: Duration = Duration::from_secs(2);

/// Runs and reports installation steps.
pub struct InstallSteps<'a> {
    /// Only tell what would be done.
    pub dry_run: bool,
    /// Prints one line of the report.
    pub say: &'a dyn Fn(&str),
}

/// Does `work`, and says on stderr what it waits for if it is slow. Scripts read the report on stdout.
pub(super) fn wait_for<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel::<()>();
    let line = format!("{:<10}for {what}", "waiting");

    // Without a thread, only the line is missing.
    let _ = thread::Builder::new().spawn(move || {
        if ended.recv_timeout(SILENT_WAIT_TIME) == Err(RecvTimeoutError::Timeout) {
            let _ = writeln!(std::io::stderr(), "{line}");
        }
    });

    let result = work();
    drop(running);
    result
}

/// Creates a symlink to this binary, unless it exists.
pub(super) fn link(link: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let program = std::env::current_exe().context("cannot find the path of the vxmesh binary")?;
    check_own(link, is_own_link(link))?;
    let is_there = fs::read_link(link).is_ok_and(|to| to == program);
    steps.take(&link.display().to_string(), is_there, || {
        fs::create_dir_all(link.parent().unwrap_or(link))
            .with_context(|| format!("cannot create the directory for {}", link.display()))?;
        clear(link)?;
        symlink(&program, link).with_context(|| format!("cannot create {}", link.display()))
    })
}

/// Whether a file is a symlink to this binary, or to a vxmesh binary elsewhere.
pub(super) fn is_own_link(link: &Path) -> bool {
    fs::read_link(link).is_ok_and(|to| {
        to.file_name().is_some_and(|name| name.to_string_lossy().starts_with("vxmesh"))
            || std::env::current_exe().is_ok_and(|program| program == to)
    })
}

/// Writes a file, unless the file has this text. Replaces only a file that has `mark` in it.
pub(super) fn write(file: &Path, text: &str, mark: &str, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let before = read_if_present(file)?;
    // A full disk leaves an empty file.
    check_own(file, before.as_deref() == Some("") || has_mark(file, mark)?)?;
    steps.take(&file.display().to_string(), before.as_deref() == Some(text), || put(file, text))
}

/// Writes a file, and makes its directory first.
pub(super) fn put(file: &Path, text: &str) -> anyhow::Result<()> {
    fs::create_dir_all(file.parent().unwrap_or(file))
        .and_then(|()| fs::write(file, text))
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Whether a file contains the marker by which vxmesh recognizes its own files.
pub(super) fn has_mark(file: &Path, mark: &str) -> anyhow::Result<bool> {
    Ok(read_if_present(file)?.is_some_and(|text| text.contains(mark)))
}

/// Reads a text file as an editor has saved it. `None` only if there is no such file.
pub(super) fn read_if_present(file: &Path) -> anyhow::Result<Option<String>> {
    let bytes = match fs::read(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };

    let decoded = text::decode(&bytes).map_err(|why| anyhow!("cannot read {}: {why}", file.display()))?;
    Ok(Some(decoded.into_owned()))
}

/// Removes a file if it has the marker of vxmesh.
pub(super) fn remove_if_marked(file: &Path, mark: &str, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    if has_mark(file, mark)? { remove(file, steps) } else { Ok(()) }
}

/// Refuses to replace somebody else's file.
fn check_own(file: &Path, is_own: bool) -> anyhow::Result<()> {
    let is_free = is_own || file.symlink_metadata().is_err();
    ensure!(is_free, "{} was not created by vxmesh: move the file out of the way", file.display());
    Ok(())
}

/// Removes a file that vxmesh has made.
pub(super) fn remove(file: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    steps.take(&format!("{} removed", file.display()), false, || clear(file))
}

/// Removes a file, if there is one.
fn clear(file: &Path) -> anyhow::Result<()> {
    match fs::remove_file(file) {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(e).with_context(|| format!("cannot remove {}", file.display()))
        }
        _ => Ok(()),
    }
}

impl InstallSteps<'_> {
    /// Does `work` unless its result is there already.
    pub(super) fn take(
        &self,
        result: &str,
        is_there: bool,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let state = match (is_there, self.dry_run) {
            (true, _) => "is there",
            (false, true) => "to do",
            (false, false) => {
                work()?;
                "done"
            }
        };
        (self.say)(&format!("{state:<10}{result}"));
        Ok(())
    }

    /// Tells something that the user should know.
    pub(super) fn note(&self, sentence: &str) {
        (self.say)(&format!("{:<10}{sentence}", "note"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_file_counts_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("vxmesh.toml");
        assert_eq!(read_if_present(&file).unwrap(), None);

        let utf16: Vec<u8> = "\u{feff}a = 1".encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&file, utf16).unwrap();
        assert_eq!(read_if_present(&file).unwrap().as_deref(), Some("a = 1"));

        fs::write(&file, b"# by vxmesh, f\xfcr Docker").unwrap();
        let steps = InstallSteps { dry_run: false, say: &|_| {} };
        let refused = remove_if_marked(&file, "vxmesh", &steps).unwrap_err().to_string();
        assert!(refused.contains("vxmesh.toml: line 1 is not valid UTF-8"), "{refused}");
        assert!(read_if_present(dir.path()).is_err());
    }
}
