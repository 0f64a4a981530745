//! `install --behind-nat`: sets that key in the daemon's configuration, and restarts the daemon's unit.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::steps::{InstallSteps, put, read_if_present};
use super::user_unit;
use crate::client::Client;
use crate::host::config::DaemonSettings;
use crate::host::config::user_dirs::{UserDirs, default_config};

const BEHIND_NAT_KEY: &str = "behind-nat";

/// Idempotent. A daemon that does not run yet gets the key at its start.
pub(crate) fn install(daemon: &Client, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let file = default_config();
    set_key(&file, steps)?;
    if is_hidden(daemon) != Some(false) {
        return Ok(());
    }

    steps.take("the daemon runs behind NAT", false, || {
        let scope = if UserDirs::find().is_some() { "--user" } else { "--system" };
        // Without a unit this fails, and the daemon's answer shows that.
        let _ = Command::new("systemctl").args([scope, "try-restart", "vxmesh.service"]).stdin(Stdio::null()).output();
        ensure!(
            is_hidden(daemon) == Some(true),
            "the daemon has not loaded the settings in {}: restart it, then run this command again",
            file.display()
        );
        Ok(())
    })
}

/// Whether the daemon runs behind NAT. `None` if it does not answer.
fn is_hidden(daemon: &Client) -> Option<bool> {
    user_unit::status(daemon).map(|status| status.underlay.behind_nat.is_some())
}

fn has_key(line: &str) -> bool {
    line.split('=').next().is_some_and(|key| key.trim() == BEHIND_NAT_KEY)
}

fn set_key(file: &Path, steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let old = read_if_present(file)?;
    let settings = if old.is_some() { DaemonSettings::load(file)? } else { DaemonSettings::default() };
    let is_set = settings.behind_nat == Some(true);

    // The daemon would not start with `advertise` beside the key.
    let hidden = DaemonSettings { behind_nat: Some(true), ..settings };
    hidden.resolve().with_context(|| format!("cannot set {BEHIND_NAT_KEY} in {}", file.display()))?;

    steps.take(&format!("{BEHIND_NAT_KEY} = true in {}", file.display()), is_set, || {
        let old = old.unwrap_or_default();
        // The file has no TOML tables, so a key can be appended.
        let lines: Vec<&str> = old.lines().filter(|line| !has_key(line)).chain(["behind-nat = true\n"]).collect();
        put(file, &lines.join("\n"))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_key_is_set_once_and_never_beside_an_address() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("vxmesh/vxmesh.toml");
        let set = |dry_run| set_key(&file, &InstallSteps { dry_run, say: &|_| () });
        set(true).unwrap();
        assert!(!file.exists());
        set(false).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "behind-nat = true\n");
        fs::write(&file, "behind-nat = false\n#behind-nat = false\nname = 'a'").unwrap();
        for _ in 0..2 {
            set(false).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), "#behind-nat = false\nname = 'a'\nbehind-nat = true\n");
        }
        fs::write(&file, "advertise = 'eth0'").unwrap();
        assert!(format!("{:#}", set(false).unwrap_err()).contains("remove --advertise"));
        assert_eq!(fs::read_to_string(&file).unwrap(), "advertise = 'eth0'");
    }
}
