//! `--allow-file`: an allowlist that lives in the project. It is read once, before the command can change it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use vxmesh_datapath::core::policy::{Peer, Target, parse_targets};

use super::learning::LearnedList;
use super::output_file::OutputFile;
use super::target_list::{allowed_targets, covers_domain, lists_in_file};
use crate::host::os::text;

/// Enough for as many rules as an endpoint can have.
const MAX_ALLOW_FILE_LEN: u64 = 1 << 20;

pub(super) struct AllowFile {
    text: String,
    /// Each as a value of `--allow`.
    pub(super) lists: Vec<String>,
}

impl AllowFile {
    pub(super) fn read(path: &Path) -> anyhow::Result<AllowFile> {
        let name = path.display();
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_ALLOW_FILE_LEN + 1).read_to_end(&mut bytes))
            .map_err(|e| anyhow!("cannot read {name} ({e}): give --allow-file a list, or add --learn to write one"))?;
        ensure!(bytes.len() as u64 <= MAX_ALLOW_FILE_LEN, "{name} has over 1 MiB: give --allow-file a list of targets");

        let text = text::decode(&bytes).map_err(|why| anyhow!("{name}: {why}"))?.into_owned();
        let lists = lists_in_file(&text).map_err(|why| anyhow!("{name}, {why}"))?;
        Ok(AllowFile { text, lists })
    }
}

/// The file to which `--learn` adds its list.
pub(super) struct LearnedFile {
    path: PathBuf,
    output: OutputFile,
    before: AllowFile,
}

impl LearnedFile {
    /// Call this before any namespace is entered.
    pub(super) fn open(path: &Path) -> anyhow::Result<LearnedFile> {
        let output = OutputFile::new(path).map_err(|error| unwritable(path, &error))?;
        Ok(LearnedFile { path: path.to_owned(), output, before: AllowFile::read(path)? })
    }

    /// Writes the file as it was before the command, so that no line is the command's own, and the new targets below.
    pub(super) fn write(&self, list: &LearnedList) -> anyhow::Result<()> {
        let mut text = self.before.text.clone();
        let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };

        let known: Vec<Target> = self.before.lists.iter().flat_map(|list| parse_targets(list)).flatten().collect();
        let host_ports = list.host_ports.iter().map(|port| format!("localhost:{port}"));
        for line in list.targets.iter().cloned().chain(host_ports).filter(|line| !is_among(line, &known)) {
            if !text.is_empty() && !text.ends_with('\n') {
                text += newline;
            }
            text += &line;
            text += newline;
        }

        let written = self.output.open().and_then(|mut file| {
            file.set_len(0)?;
            file.write_all(text.as_bytes())
        });
        written.map_err(|error| unwritable(&self.path, &error))
    }
}

fn unwritable(path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot write to {} ({error}): give --allow-file another file", path.display())
}

/// Whether a learned target adds nothing to the `known` ones.
fn is_among(learned: &str, known: &[Target]) -> bool {
    let target = allowed_targets(learned).and_then(|text| text.parse::<Target>());
    target.is_ok_and(|new| known.iter().any(|old| covers(old, &new)))
}

/// Whether `old` is `new`, or a wildcard above it. Wider ports do not count: DNS and QUIC pass only if they are named.
fn covers(old: &Target, new: &Target) -> bool {
    let has_peer = old.peer == new.peer || matches!(&new.peer, Peer::Domain(name) if covers_domain(&old.peer, name));
    has_peer && old.ports == new.ports
}

/// A warning if the value of `--allow` or `--deny` looks like a file's name. It stays a target, since the command could
/// write a file with the name of any.
pub(super) fn mistaken_file_warning(list: &str) -> Option<String> {
    if list.ends_with(".txt") || (list.contains('.') && Path::new(list).is_file()) {
        return Some(format!("{list} counts as a domain, not as a file: only --allow-file reads one"));
    }
    None
}
