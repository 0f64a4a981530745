//! `--allow-file`: an allowlist that lives in the project. It is read once, before the command can change it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};

use super::learning::LearnedList;
use super::output_file::OutputFile;
use super::summary;
use super::target_list::{FileLists, lists_in_file};
use crate::host::os::text;

/// Enough for as many rules as an endpoint can have.
const MAX_ALLOW_FILE_LEN: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct AllowFile {
    text: String,
    pub(super) lists: FileLists,
}

impl AllowFile {
    pub(super) fn read(path: &Path) -> anyhow::Result<AllowFile> {
        let name = path.display();
        let mut bytes = Vec::new();
        File::open(path).and_then(|file| file.take(MAX_ALLOW_FILE_LEN + 1).read_to_end(&mut bytes)).map_err(|e| {
            anyhow!("cannot read {name} ({e}): pass an existing list to --allow-file, or add --learn to create one")
        })?;
        ensure!(
            bytes.len() as u64 <= MAX_ALLOW_FILE_LEN,
            "{name} is larger than 1 MiB: --allow-file expects a list of targets"
        );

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
    pub(super) fn open(path: &Path, before: AllowFile) -> anyhow::Result<LearnedFile> {
        let output = OutputFile::new(path).map_err(|error| unwritable(path, &error))?;
        Ok(LearnedFile { path: path.to_owned(), output, before })
    }

    /// Writes the file as it was before the command, so that no line is the command's own, and the new targets below.
    pub(super) fn write(&self, list: &LearnedList) -> anyhow::Result<()> {
        let mut text = self.before.text.clone();
        let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };

        for line in &list.new_lines {
            if !text.is_empty() && !text.ends_with('\n') {
                text += newline;
            }
            text += line;
            text += newline;
        }

        let written = self.output.open().and_then(|mut file| {
            file.set_len(0)?;
            file.write_all(text.as_bytes())
        });
        written.map_err(|error| unwritable(&self.path, &error))?;

        // The command has chosen these ports, and the next `--learn` lets it through to them.
        let file = self.path.display();
        for port in &list.new_host_ports {
            summary::print(&[format!(
                "added {port} to {file}: this entry allows access to a port on this host, so review it before you run \
                 --learn again"
            )]);
        }
        Ok(())
    }
}

fn unwritable(path: &Path, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot write to {} ({error}): pass a different file to --allow-file", path.display())
}

/// A warning if the value of `--allow` or `--deny` looks like a file's name. It stays a target, since the command could
/// write a file with the name of any.
pub(super) fn mistaken_file_warning(list: &str) -> Option<String> {
    if list.ends_with(".txt") || (list.contains('.') && Path::new(list).is_file()) {
        return Some(format!("{list} is treated as a domain, not as a file: use --allow-file to read a file"));
    }
    None
}
