//! What `vxmesh run` says of refusals: the lines of `--log`, and the summary.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::SystemTime;

use serde::Serialize;

use super::refusal_log::RefusalLog;
use crate::host::os::stderr::escape_control;

/// A scan would fill the screen.
pub(super) const MAX_REFUSAL_LINES: usize = 20;
/// Further refusals are only counted. It bounds the log too.
const MAX_DISTINCT_REFUSALS: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Refusal {
    /// Whether it fails no job. This field comes first, so that such refusals are listed last.
    pub(super) is_ignored: bool,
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
        let ignored = if self.is_ignored { ", ignored" } else { "" };
        format!("refused: {} ({}, {times}{ignored}){remedy}", self.server, self.protocol)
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ignored: bool,
}

/// All refusals of a run.
#[derive(Debug, Default)]
pub(super) struct RefusalTally {
    counts: BTreeMap<Refusal, u64>,
    /// Attempts that were too many to be told apart.
    pub(super) unlisted: u64,
    /// They get no answer either, but fail no job.
    pub(super) reverse_lookups: usize,
    /// The refusal for each port of the command's localhost.
    at_localhost: BTreeMap<u16, Refusal>,
    log: Option<RefusalLog>,
    log_error: Option<io::Error>,
    /// Whether a job that goes by the file of `--log` could be misled.
    pub(super) is_log_file_wrong: bool,
}

impl RefusalTally {
    pub(super) fn new(log: Option<RefusalLog>) -> RefusalTally {
        RefusalTally { log, ..RefusalTally::default() }
    }

    pub(super) fn add(&mut self, refusal: Refusal) {
        self.count(refusal, 1, None);
    }

    /// Adds calls to a port of the command's localhost, which [`RefusalTally::finish`] may take back.
    pub(super) fn add_at_localhost(&mut self, port: u16, refusal: Refusal, count: u64) {
        self.at_localhost.insert(port, refusal.clone());
        self.count(refusal, count, Some(port));
    }

    fn count(&mut self, refusal: Refusal, count: u64, local_port: Option<u16>) {
        let is_full = self.counts.len() >= MAX_DISTINCT_REFUSALS;
        match self.counts.entry(refusal) {
            Entry::Occupied(known) => *known.into_mut() += count,
            Entry::Vacant(new) if is_full && new.key().is_ignored => {}
            Entry::Vacant(_) if is_full => self.unlisted += count,
            Entry::Vacant(new) => {
                if let Some(log) = &mut self.log
                    && let Ok(line) = log_line(new.key())
                {
                    log.append(line, local_port);
                }
                new.insert(count);
            }
        }
    }

    /// Takes back the calls to `own_ports`, with which the command has waited for its own servers, and ends the log.
    pub(super) fn finish(&mut self, own_ports: &BTreeSet<u16>) {
        for refusal in own_ports.iter().filter_map(|port| self.at_localhost.get(port)) {
            self.counts.remove(refusal);
        }

        if let Some(log) = self.log.take() {
            let is_file = log.is_file();
            self.log_error = log.finish(own_ports).err();
            self.is_log_file_wrong = is_file && self.log_error.is_some();
        }
    }

    /// Ignored refusals do not count.
    pub(super) fn has_refusals(&self) -> bool {
        self.counts.keys().any(|refusal| !refusal.is_ignored) || self.unlisted > 0
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let listed = self.counts.iter().take(MAX_REFUSAL_LINES);
        let mut lines: Vec<String> = listed.map(|(refusal, count)| refusal.line(*count)).collect();

        if self.counts.len() > MAX_REFUSAL_LINES {
            let more = self.counts.len() - MAX_REFUSAL_LINES;
            let attempts: u64 = self.counts.values().skip(MAX_REFUSAL_LINES).sum();
            lines.push(format!("refused: {more} more, {attempts} times in total; use --log to list them all"));
        }
        if self.unlisted > 0 {
            lines.push(format!("{} more attempts failed, too many to list individually", self.unlisted));
        }
        if self.reverse_lookups > 0 {
            lines.push("reverse DNS lookups were not answered: most programs do not need them".to_owned());
        }
        if let Some(error) = &self.log_error {
            lines.push(format!("some refusals are missing from the --log file: {error}"));
        }
        lines
    }

    pub(super) fn remedies(&self) -> impl Iterator<Item = &Remedy> {
        self.counts.keys().filter(|refusal| !refusal.is_ignored).map(|refusal| &refusal.remedy)
    }
}

fn log_line(Refusal { is_ignored, server, protocol, remedy }: &Refusal) -> serde_json::Result<String> {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let logged = LoggedRefusal {
        time,
        server,
        protocol,
        advice: remedy.option(),
        reason: remedy.reason(),
        ignored: *is_ignored,
    };
    Ok(serde_json::to_string(&logged)? + "\n")
}

/// Unlike an error, a long list of targets is not abridged.
pub(super) fn print(lines: &[String]) {
    for line in lines {
        // The terminal may be gone, and the command's status must still be passed on.
        _ = writeln!(io::stderr(), "vxmesh: {}", escape_control(line));
    }
}
