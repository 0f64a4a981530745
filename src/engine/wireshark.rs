//! `vxmesh install wireshark`: an extcap symlink, through which Wireshark lists containers as capture interfaces.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use super::steps::{InstallSteps, is_own_link, link, remove};

/// The binary acts as an extcap if it is invoked under this name.
pub(crate) const EXTCAP_LINK_NAME: &str = "vxmesh-extcap";

/// Makes the link, unless it is there.
pub fn install(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    link(&place()?, steps)
}

pub fn uninstall(steps: &InstallSteps<'_>) -> anyhow::Result<()> {
    let link = place()?;
    if is_own_link(&link) {
        remove(&link, steps)?;
    }
    Ok(())
}

/// The symlink's path in Wireshark's global extcap directory.
fn place() -> anyhow::Result<PathBuf> {
    let output = Command::new("tshark").args(["-G", "folders"]).output();
    let output =
        output.context("cannot run tshark, which is needed to find Wireshark's directories: install it first")?;

    let directory = directory(&String::from_utf8_lossy(&output.stdout));
    let directory =
        directory.context("`tshark -G folders` reports no extcap path: this Wireshark build cannot capture packets")?;
    Ok(directory.join(EXTCAP_LINK_NAME))
}

fn directory(folders: &str) -> Option<PathBuf> {
    let path = folders.lines().find_map(|line| line.trim_start_matches("Global ").strip_prefix("Extcap path:"))?;
    Some(path.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_that_of_all_users() {
        let later = "Personal Extcap path:\t/root/extcap\nGlobal Extcap path:\t/usr/libexec/extcap\n";
        assert_eq!(directory(later), Some("/usr/libexec/extcap".into()));
        assert_eq!(directory("Temp: \t/tmp\nExtcap path:   \t/usr/lib/extcap\n"), Some("/usr/lib/extcap".into()));
        assert_eq!(directory("Temp: \t/tmp\n"), None);
    }
}
