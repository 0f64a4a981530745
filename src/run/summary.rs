//! What `vxmesh run` says of refusals: the lines of `--log`, and the summary.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::SystemTime;

use anyhow::anyhow;
use serde::Serialize;

use crate::host::os::stderr::escape_control;

/// A scan would fill the screen.
pub(super) const MAX_REFUSAL_LINES: usize = 20;
/// Further refusals are only counted. It bounds the log too.
const MAX_DISTINCT_REFUSALS: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Refusal {
    pub(super) server: String,
    pub(super) protocol: String,
    pub(super) remedy: Remedy,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remedy {
    /// Targets for `--allow`. Never empty.
    Allow(Vec<String>),
    HostPort(u16),
    /// Why no option is advised.
    Reason(String),
}

impl Remedy {
    /// As it is typed into a shell.
    pub(super) fn option(&self) -> Option<String> {
        match self {
            Remedy::Allow(targets) => match targets.join(",") {
                list if list.contains('[') => Some(format!("--allow '{list}'")),
                list => Some(format!("--allow {list}")),
            },
            Remedy::HostPort(port) => Some(format!("--host-port {port}")),
            Remedy::Reason(_) => None,
        }
    }

    fn reason(&self) -> Option<&str> {
        if let Remedy::Reason(reason) = self { Some(reason) } else { None }
    }
}

impl Refusal {
    fn line(&self, count: u64) -> String {
        let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
        let remedy = match self.remedy.option() {
            Some(option) => format!(". To allow it, add: {option}"),
            None => format!(": {}", self.remedy.reason().unwrap_or_default()),
        };
        format!("refused: {} ({}, {times}){remedy}", self.server, self.protocol)
    }
}

/// A line of `--log`.
#[derive(Serialize)]
struct LoggedRefusal<'a> {
    time: String,
    server: &'a str,
    protocol: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    advice: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

/// `-` is stderr.
pub(super) fn open_log(path: &Path) -> anyhow::Result<File> {
    let opened = match path.to_str() {
        Some("-") => io::stderr().as_fd().try_clone_to_owned().map(File::from),
        _ => File::options().append(true).create(true).open(path),
    };
    // Some files can be opened, and refuse every write.
    let tried = opened.and_then(|file| rustix::io::write(&file, &[]).map(|_| file).map_err(Into::into));
    tried.map_err(|e| anyhow!("cannot write to {} ({e}): give --log another file, or - for stderr", path.display()))
}

/// All refusals of a run.
#[derive(Debug, Default)]
pub(super) struct RefusalTally {
    counts: BTreeMap<Refusal, u64>,
    /// Attempts that were too many to be told apart.
    pub(super) unlisted: u64,
    log: Option<File>,
    log_error: Option<io::Error>,
}

impl RefusalTally {
    pub(super) fn new(log: Option<File>) -> RefusalTally {
        RefusalTally { log, ..RefusalTally::default() }
    }

    pub(super) fn add(&mut self, refusal: Refusal, count: u64) {
        let is_full = self.counts.len() >= MAX_DISTINCT_REFUSALS;
        match self.counts.entry(refusal) {
            Entry::Occupied(known) => *known.into_mut() += count,
            Entry::Vacant(_) if is_full => self.unlisted += count,
            Entry::Vacant(new) => {
                if let Some(log) = &self.log
                    && let Err(error) = append(log, new.key())
                {
                    self.log_error = Some(error);
                }
                new.insert(count);
            }
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let listed = self.counts.iter().take(MAX_REFUSAL_LINES);
        let mut lines: Vec<String> = listed.map(|(refusal, count)| refusal.line(*count)).collect();

        if self.counts.len() > MAX_REFUSAL_LINES {
            let more = self.counts.len() - MAX_REFUSAL_LINES;
            let attempts: u64 = self.counts.values().skip(MAX_REFUSAL_LINES).sum();
            lines.push(format!("refused: {more} more, {attempts} times in all; --log lists each"));
        }
        if self.unlisted > 0 {
            lines.push(format!("{} further attempts have failed, too many to tell apart", self.unlisted));
        }
        if let Some(error) = &self.log_error {
            lines.push(format!("the file of --log lacks refusals: {error}"));
        }
        lines
    }

    pub(super) fn remedies(&self) -> impl Iterator<Item = &Remedy> {
        self.counts.keys().map(|refusal| &refusal.remedy)
    }
}

fn append(mut log: &File, Refusal { server, protocol, remedy }: &Refusal) -> io::Result<()> {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let logged = LoggedRefusal { time, server, protocol, advice: remedy.option(), reason: remedy.reason() };
    // One write, since several runs may share the file.
    log.write_all((serde_json::to_string(&logged)? + "\n").as_bytes())
}

/// Unlike an error, a long list of targets is not abridged.
pub(super) fn print(lines: &[String]) {
    for line in lines {
        // The terminal may be gone, and the command's status must still be passed on.
        _ = writeln!(io::stderr(), "vxmesh: {}", escape_control(line));
    }
}
